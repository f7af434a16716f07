//! A seeded model of which spaces leave a machine.
//!
//! A laptop's store takes random steps, and at full size every kind of [`Step`]. Before each, it
//! writes to its spaces, their trash, its settings and its shared memories. After each, it syncs
//! with a peer, a saved remote and a folder of `exchange`. What arrives there must be exactly what
//! [`Limits`] says. No process outlives its step, so each limit must also survive a restart.

mod limits;
mod receiver;

use std::fs::File;
use std::io::BufReader;
use std::mem;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use consilience::{Cluster, Config, ConnectionSettings, SpaceName, Store};
use fastrand::Rng;
use tempfile::TempDir;

use self::limits::{Limits, SPACES, Spaces};
use self::receiver::{Items, MEMORIES, Receiver, SETTINGS, entries, items_of};
use crate::seeds::{seeds, size};
use crate::{LIMIT, Served, consilience, ok};

const LOOPBACK: &str = "/ip4/127.0.0.1/tcp/0";

/// A step takes about two seconds without optimizations.
const QUICK_STEPS: usize = 7;

/// The positions in [`World::receivers`].
const PEER: usize = 0;
const REMOTE: usize = 1;
const FOLDER: usize = 2;

/// Whether a command or a call names spaces.
#[derive(Clone, Copy, Debug)]
enum List {
    Named,
    Omitted,
}

/// Whether a step uses the command, or the library.
#[derive(Clone, Copy, Debug)]
enum Through {
    Command,
    Library,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Serve(List),
    ServeOneSpace,
    ServeNoSpaces,
    LiftLimits,
    Invite(List),
    Join(List),
    LeaveAndJoin,
    SetupOneSpace,
    Connect(List),
    ConnectWhenNeeded(List),
    Configure(List),
    Choose(List),
    OpenWithSync,
    /// Commands whose node replicates one space, and must save no list.
    OpenOneSpace,
    Erase,
    Add(Through),
    Pause(Through),
    SyncOneSpace,
    ExchangeOneSpace,
    Share,
    Restore(Through),
    Copy,
}

impl Step {
    /// Returns the steps of a history, which always has a copy and a restore.
    fn history(random: &mut Rng) -> Vec<Self> {
        let mut steps = vec![
            Self::ServeOneSpace,
            Self::ServeNoSpaces,
            Self::LiftLimits,
            Self::LeaveAndJoin,
            Self::SetupOneSpace,
            Self::OpenWithSync,
            Self::OpenOneSpace,
            Self::Erase,
            Self::SyncOneSpace,
            Self::ExchangeOneSpace,
            Self::Share,
        ];
        for list in [List::Named, List::Omitted] {
            steps.extend([
                Self::Serve(list),
                Self::Invite(list),
                Self::Join(list),
                Self::Connect(list),
                Self::ConnectWhenNeeded(list),
                Self::Configure(list),
                Self::Choose(list),
            ]);
        }
        for way in [Through::Command, Through::Library] {
            steps.extend([Self::Add(way), Self::Pause(way)]);
        }
        random.shuffle(&mut steps);
        steps.truncate(size(QUICK_STEPS, steps.len()));

        steps.insert(random.usize(..steps.len()), Self::Copy);
        // A restore can pause most spaces, after which a list would decide little.
        let way = random.choice([Through::Command, Through::Library]);
        steps.insert(steps.len() - 2, Self::Restore(way.unwrap()));
        steps
    }
}

/// Copies the directory of a stopped store, and makes the copy ready to take the original's place.
fn copy_store(original: &Path, copy: &Path) {
    let status = Command::new("cp").arg("-a").args([original, copy]).status();
    assert!(status.unwrap().success());
    ok(copy, &["join", "--accept-key", "--yes"]);
}

/// The options that name `spaces`.
fn options(spaces: Option<&Spaces>) -> Vec<&'static str> {
    match spaces {
        None => Vec::new(),
        Some(spaces) if spaces.is_empty() => vec!["--no-spaces"],
        Some(spaces) => spaces
            .iter()
            .flat_map(|space| ["--replicate", *space])
            .collect(),
    }
}

fn strings(spaces: Option<&Spaces>) -> Option<Vec<String>> {
    Some(spaces?.iter().map(ToString::to_string).collect())
}

fn config(spaces: Option<&Spaces>) -> Config {
    Config {
        listen: vec![LOOPBACK.into()],
        spaces: strings(spaces),
        ..Config::default()
    }
}

struct World {
    random: Rng,
    /// The number of the current step.
    step: usize,
    laptop: PathBuf,
    limits: Limits,
    /// What the laptop had before the current step.
    before: Items,
    receivers: [Receiver; 3],
    ticket: String,
    /// Dropped last, because the receivers' stores are in it.
    directory: TempDir,
}

impl World {
    fn new(seed: u64) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let peer = Store::open(path("peer")).unwrap();
        peer.cluster().connect(config(None)).unwrap();
        let ticket = peer.cluster().invite(&[]).unwrap().as_str().to_owned();
        let key = path("peer").join("cluster.key");

        Self {
            random: Rng::with_seed(seed),
            step: 0,
            laptop: path("laptop"),
            limits: Limits::default(),
            before: Items::new(),
            receivers: [
                Receiver::peer(peer),
                Receiver::reader("the remote", path("remote"), &key),
                Receiver::reader("the folder", path("folder"), &key),
            ],
            ticket,
            directory,
        }
    }

    fn space(&mut self) -> &'static str {
        self.random.choice(SPACES).unwrap()
    }

    fn spaces(&mut self, list: List) -> Option<Spaces> {
        match list {
            List::Named => Some(SPACES.into_iter().filter(|_| self.random.bool()).collect()),
            List::Omitted => None,
        }
    }

    fn folder(&self, receiver: usize) -> &str {
        self.receivers[receiver].folder().unwrap().to_str().unwrap()
    }

    fn run(&self, arguments: &[&str]) {
        println!("  {}", arguments.join(" "));
        ok(&self.laptop, arguments);
    }

    fn with_store<T>(&self, action: impl FnOnce(&Store) -> T) -> T {
        let store = Store::open(&self.laptop).unwrap();
        let result = action(&store);
        store.close();
        result
    }

    /// The directories of the laptop's shared memories.
    fn memories(&self) -> Vec<PathBuf> {
        let mut directories = entries(&self.laptop.join("shared"));
        directories.retain(|directory| directory.join("FORMAT").exists());
        directories
    }
}

/// The steps.
impl World {
    fn take(&mut self, step: Step) {
        match step {
            Step::Serve(list) => {
                let spaces = self.spaces(list);
                let folder = self.folder(FOLDER).to_owned();
                let mut arguments: Vec<&str> = options(spaces.as_ref());
                arguments.extend(self.random.bool().then_some("--keep-limits"));
                if self.random.bool() {
                    arguments.extend(["--exchange", &folder]);
                }
                self.limits.name(spaces);
                self.serve(&arguments);
            }
            Step::ServeOneSpace => {
                let space = self.space();
                self.limits.name(Some([space].into()));
                self.serve(&["--space", space]);
            }
            Step::ServeNoSpaces => {
                self.limits.name(Some(Spaces::new()));
                self.serve(&["--no-spaces"]);
            }
            Step::LiftLimits => {
                self.limits.return_to_choice();
                self.limits.chosen = None;
                self.serve(&["--lift-limits"]);
            }
            Step::Invite(list) => {
                let spaces = self.spaces(list);
                self.run(&[vec!["invite"], options(spaces.as_ref())].concat());
                self.limits.name(spaces);
            }
            Step::Join(list) => self.join(list),
            Step::LeaveAndJoin => {
                self.run(&["leave", "--yes"]);
                self.limits.chosen = None;
                self.limits.added.clear();
                let list = self.random.choice([List::Named, List::Omitted]);
                self.enter_cluster(list.unwrap());
            }
            Step::SetupOneSpace => self.setup(),
            Step::Connect(list) | Step::ConnectWhenNeeded(list) => {
                let spaces = self.spaces(list);
                let config = config(spaces.as_ref());
                self.limits.name(spaces);
                self.connect(|cluster| match step {
                    Step::Connect(_) => cluster.connect(config),
                    _ => cluster.connect_when_needed(config),
                });
            }
            Step::Configure(list) => {
                let spaces = self.spaces(list);
                let mut settings = ConnectionSettings::default();
                settings.listen = vec![LOOPBACK.into()];
                settings.spaces = strings(spaces.as_ref());
                self.limits.configure(spaces);
                self.connect(|cluster| cluster.connect_with(&settings));
            }
            Step::Choose(list) => self.choose(list),
            Step::OpenWithSync => {
                self.limits.return_to_choice();
                self.open(&["--sync"]);
            }
            Step::OpenOneSpace => {
                let space = self.space();
                self.open(&["--space", space]);
            }
            Step::Erase => self.erase(),
            Step::Add(way) => {
                let paused = self.random.choice(&self.limits.paused).copied();
                let space = paused.unwrap_or_else(|| self.space());
                self.add(space, way);
            }
            Step::Pause(way) => self.pause(way),
            Step::SyncOneSpace => self.send_once(REMOTE, "sync"),
            Step::ExchangeOneSpace => self.send_once(FOLDER, "exchange"),
            Step::Share => {
                let name = format!("family-{}", self.step);
                self.run(&["share", &name, "--as", "ada", "--yes"]);
            }
            Step::Restore(way) => self.restore(way),
            Step::Copy => {
                let copy = self.directory.path().join(format!("copy-{}", self.step));
                copy_store(&self.laptop, &copy);
                self.laptop = copy;
            }
        }
    }

    /// Runs a server until it is in sync. The model must already have the limits of `arguments`.
    fn serve(&mut self, arguments: &[&str]) -> Served {
        println!("  serve {}", arguments.join(" "));
        let served = Served::start(&self.laptop, arguments);
        self.wait_for_server();
        served
    }

    fn wait_for_server(&mut self) {
        self.run(&["wait"]);
        self.permit();
        self.assert_has_sent(PEER, &self.limits.sent());
    }

    /// Runs a node in this process until it is in sync. The model must already have its limits.
    fn connect(&mut self, start: impl FnOnce(&Cluster<'_>) -> Result<(), consilience::Error>) {
        self.with_store(|store| {
            start(&store.cluster()).unwrap();
            store.cluster().wait(LIMIT).unwrap();
        });
        self.assert_has_sent(PEER, &self.limits.sent());
    }

    fn open(&self, arguments: &[&str]) {
        println!("  open {}", arguments.join(" "));
        let mut command = consilience(&self.laptop);
        command.args(["--json", "open", "--no-browser"]);
        Served::run(command.args(arguments), Stdio::null()).kill();
    }

    fn join(&mut self, list: List) {
        let spaces = self.spaces(list);
        self.run(
            &[
                vec!["join", &self.ticket, "--yes"],
                options(spaces.as_ref()),
            ]
            .concat(),
        );
        if let Some(spaces) = spaces {
            self.limits.choose(spaces);
        }
    }

    /// Configures an assistant for one space, and joins with that space.
    fn setup(&mut self) {
        let space = self.space();
        let home = self.directory.path().join(format!("home-{}", self.step));
        std::fs::create_dir_all(home.join(".cursor")).unwrap();

        let mut setup = consilience(&self.laptop);
        setup.args(["--space", space, "setup", "--yes", "--join", &self.ticket]);
        setup.env_clear().env("HOME", home);
        let output = setup.arg("--store").arg(&self.laptop).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        self.limits.choose([space].into());
    }

    /// Joins with a store that is in no cluster, and saves the remote.
    fn enter_cluster(&mut self, list: List) {
        self.limits.enter_cluster();
        self.join(list);
        self.run(&["remote", "add", self.folder(REMOTE), "--yes"]);
    }

    fn choose(&mut self, list: List) {
        let spaces = self.spaces(list);
        let name = |space: &&str| SpaceName::new(space).unwrap();
        let names: Option<Vec<_>> = spaces.as_ref().map(|list| list.iter().map(name).collect());
        self.with_store(|store| store.cluster().choose_spaces(names.as_deref()).unwrap());
        match spaces {
            Some(spaces) => self.limits.choose(spaces),
            None => self.limits.chosen = None,
        }
    }

    fn erase(&mut self) {
        let space = self.space();
        self.run(&["--space", space, "cite", "mistake", "ep-1"]);
        // The exit code says that the readers of the folders have not confirmed the erasure.
        let erase = ["--space", space, "erase", "mistake", "--timeout", "1"];
        crate::run(&self.laptop, &erase);
        let mistake = self.with_store(|store| store.space(space).unwrap().get("mistake"));
        assert_eq!(mistake.unwrap(), None);
    }

    fn add(&mut self, space: &'static str, way: Through) {
        match way {
            Through::Command => {
                let _served = self.serve(&[]);
                self.run(&["placement", "add", space, "--yes"]);
                self.limits.add(space);
                self.wait_for_server();
            }
            Through::Library => {
                self.limits.add(space);
                self.connect(|cluster| {
                    cluster.connect(config(None))?;
                    cluster.add_space(space)
                });
            }
        }
    }

    fn pause(&mut self, way: Through) {
        let space = self.space();
        match way {
            Through::Command => {
                let _served = self.random.bool().then(|| self.serve(&[]));
                self.run(&["placement", "pause", space]);
            }
            Through::Library => {
                self.with_store(|store| store.cluster().pause_space(space).unwrap());
            }
        }
        self.limits.pause(space);
    }

    /// Names a space to `sync` or `exchange`, if possible a withheld one.
    fn send_once(&mut self, receiver: usize, command: &str) {
        let withheld = &Spaces::from(SPACES) - &self.limits.sent();
        let space = self.random.choice(withheld).unwrap_or_else(|| self.space());
        let names_folder = receiver == FOLDER || self.random.bool();
        let mut arguments = vec!["--space", space, command];
        arguments.extend(names_folder.then(|| self.folder(receiver)));
        self.run(&arguments);

        self.receivers[receiver].permitted.insert(space);
        if !names_folder {
            self.receivers[PEER].permitted.insert(space);
        }
        self.assert_has_sent(receiver, &[space].into());
    }

    /// Replaces the laptop with a new store that has loaded its backup.
    fn restore(&mut self, way: Through) {
        let name = format!("restored-{}", self.step);
        let new = self.directory.path().join(name);
        let file = new.with_extension("jsonl");
        let is_restore = self.random.bool();
        match way {
            Through::Command => {
                let file = file.to_str().unwrap();
                self.run(&["dump", "--all", "--output", file]);
                self.laptop = new;
                let mut arguments = vec!["load", file];
                arguments.extend(is_restore.then_some("--restore"));
                self.run(&arguments);
            }
            Through::Library => {
                self.with_store(|store| store.dump(&mut File::create(&file).unwrap()).unwrap());
                self.laptop = new;
                let load = if is_restore {
                    Store::restore
                } else {
                    Store::load
                };
                let mut input = BufReader::new(File::open(file).unwrap());
                self.with_store(|store| load(store, &mut input, None).unwrap());
            }
        }

        // A backup has no settings.
        self.before.retain(|(space, _)| *space != SETTINGS);
        self.limits = self.limits.restored();
        self.stay_on_loopback();
        self.enter_cluster(List::Omitted);
    }

    /// Saves the addresses of a server, which later commands inherit, in a store without peers.
    fn stay_on_loopback(&self) {
        Served::start(&self.laptop, &[]).kill();
    }
}

/// The writes and the checks around each step.
impl World {
    fn step(&mut self, action: impl FnOnce(&mut Self)) {
        self.step += 1;
        self.write();
        action(self);
        println!("  now: {:?}", self.limits);
        self.sync();
        self.check();
    }

    fn write(&mut self) {
        let pattern = format!("{} by the laptop", self.step);
        let removed = format!("{pattern}, removed");
        let with_removal: Spaces = [self.space(), self.space()].into();
        self.before = self.with_store(|store| {
            for name in SPACES {
                let space = store.space(name).unwrap();
                space.cite(&pattern, ["ep-1"]).unwrap();
                if with_removal.contains(name) {
                    space.cite(&removed, ["ep-1"]).unwrap();
                    space.trash().put([&removed], "ada").unwrap();
                }
            }
            let settings = store.cluster().settings().unwrap();
            settings.cite(&pattern, ["ep-1"]).unwrap();
            items_of(store)
        });

        for directory in self.memories() {
            let store = Store::open(directory).unwrap();
            let space = store.space("default").unwrap();
            space.cite(&pattern, ["ep-1"]).unwrap();
            store.close();
        }
        for receiver in [PEER, REMOTE, FOLDER] {
            let space = self.space();
            self.receivers[receiver].write(space, self.step);
        }
    }

    /// Records that the laptop has synced under the current limits.
    fn permit(&mut self) {
        for receiver in &mut self.receivers {
            receiver.permitted.extend(self.limits.sent());
        }
    }

    fn sync(&mut self) {
        ok(&self.laptop, &["sync"]);
        ok(&self.laptop, &["exchange", self.folder(FOLDER)]);
        self.permit();
    }

    /// Asserts that a receiver has all that the laptop had in `spaces` before the step. Returns
    /// what the receiver has.
    fn assert_has_sent(&mut self, receiver: usize, spaces: &Spaces) -> Items {
        let receiver = &mut self.receivers[receiver];
        let items = receiver.receive();
        let mut missing = &self.before - &items;
        missing.retain(|(space, id)| spaces.contains(space) && is_permanent(space, id));
        assert!(missing.is_empty(), "{} lacks {missing:?}", receiver.name);
        items
    }

    fn check(&mut self) {
        let sent = self.limits.sent();
        let laptop = self.with_store(items_of);
        let mut lost = &self.before - &laptop;
        lost.retain(|(space, id)| is_permanent(space, id));
        assert!(lost.is_empty(), "the laptop has lost {lost:?}");

        for index in [PEER, REMOTE, FOLDER] {
            let items = self.assert_has_sent(index, &sent);
            let receiver = &self.receivers[index];
            let name = receiver.name;
            let mut leaked = &items - &receiver.before;
            leaked.retain(|(space, _)| !receiver.permitted.contains(space));
            assert!(leaked.is_empty(), "{name} has received {leaked:?}");

            let mut missing = &receiver.before - &laptop;
            missing.retain(|(space, id)| sent.contains(space) && is_permanent(space, id));
            assert!(missing.is_empty(), "the laptop lacks {missing:?} of {name}");

            if sent.contains(SETTINGS) {
                let mut missing = &(&self.before & &laptop) - &items;
                missing.retain(|(space, _)| *space == SETTINGS);
                assert!(missing.is_empty(), "{name} lacks {missing:?}");
            }
            if sent.contains(MEMORIES) && receiver.folder().is_some() {
                for directory in self.memories() {
                    let id = directory.file_name().unwrap().to_str().unwrap();
                    let is_its_file =
                        |(space, file): &(&str, String)| *space == MEMORIES && file.contains(id);
                    assert!(
                        items.iter().any(is_its_file),
                        "{name} lacks the memory {id}"
                    );
                }
            }
        }
    }

    /// Lifts all limits, and asserts that every node then has every write.
    fn converge(&mut self) {
        self.step(|world| {
            world.take(Step::LiftLimits);
            let paused = mem::take(&mut world.limits.paused);
            world.connect(|cluster| {
                cluster.connect(config(None))?;
                paused.iter().try_for_each(|space| cluster.add_space(space))
            });
        });
        self.sync();

        let mut expected = self.with_store(items_of);
        expected.retain(|(space, id)| is_permanent(space, id));
        for receiver in &mut self.receivers {
            let mut items = receiver.receive();
            items.retain(|(space, id)| is_permanent(space, id));
            assert_eq!(items, expected, "{}", receiver.name);
        }
    }
}

/// Whether an item is one of the test's writes. The program replaces its own settings and files.
fn is_permanent(space: &str, id: &str) -> bool {
    space != MEMORIES && id.contains(" by the ")
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn only_withheld_spaces_stay_on_their_machine() {
    for seed in seeds(1, 6) {
        let mut world = World::new(seed);
        world.stay_on_loopback();
        world.take(Step::Share);
        // Unless a limit comes first, the first key leaves before any step.
        world.step(|world| world.enter_cluster(List::Named));

        for step in Step::history(&mut world.random) {
            println!("step {}: {step:?}", world.step + 1);
            world.step(|world| world.take(step));
        }
        world.converge();
    }
}
