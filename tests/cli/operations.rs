//! Runs every command of the runbooks in `docs/operations`, in the situation it is meant for.
//!
//! Each `##` section of runbooks has a scenario here, and each `###` section is one runbook. In a
//! runbook, every line of an `sh` block is a command. Inline code in the paragraph right after a
//! block is expected output of the block's last command. Any other inline code must be a reason
//! that `/health` reports or the name of a metric.
//!
//! A machine is a temporary home directory with a node on loopback. Commands run there as printed,
//! except that placeholders in capitals and the HTTP port are substituted and `systemctl` is
//! emulated.

#[cfg(target_os = "linux")]
mod sudo;
#[cfg(target_os = "linux")]
mod units;

use std::collections::VecDeque;
use std::fs::{self, File};
use std::iter::once;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::documentation::shell;
use super::monitoring::get;
use super::{LIMIT, SERVE, Served, fails, json, ok, run, until};

const PAGE: &str = include_str!("../../docs/operations/runbooks.md");
/// Pages that have runbooks only in their first `##` section.
const OTHER_PAGES: [&str; 2] = [
    include_str!("../../docs/operations/upgrading.md"),
    include_str!("../../docs/operations/backup.md"),
];
/// The source files that define the reasons reported by `/health` and the metric names.
const REPORTS: &str = concat!(
    include_str!("../../src/memory/interfaces/web/remote_monitor.rs"),
    include_str!("../../src/library/monitor.rs"),
    include_str!("../../src/library/monitor/metrics.rs")
);
/// The programs that runbooks may call. Code that starts with one of them is a command.
const PROGRAMS: [&str; 7] = [
    "consilience",
    "cp",
    "curl",
    "df",
    "mkdir",
    "mv",
    "systemctl",
];
/// Subcommands that listen on all interfaces when no node is running.
const CONNECTING: [&str; 10] = [
    "admit", "erase", "forget", "invite", "join", "leave", "revoke", "separate", "serve", "sync",
];
/// The HTTP address that the runbooks use.
const HTTP: &str = "127.0.0.1:9747";

#[test]
#[ignore = "slow"]
fn the_runbooks_work_as_printed() {
    let sections = PAGE
        .split("\n## ")
        .skip(1)
        .chain(other_sections())
        .map(|section| section.lines().next().unwrap());
    let mut count = 0;
    scope(|scope| {
        for title in sections {
            let mut runbook = Runbook::new(title);
            count += runbook.steps.len();
            let follow = match title {
                "Deploy and grow" => deploy_and_grow,
                "Place spaces" => place_spaces,
                "Upgrade" => upgrade,
                "Partition" => partition,
                "Back up and restore" => back_up_and_restore,
                "Lose a machine" => lose_a_machine,
                "Alerts" => alerts,
                _ => panic!("no test follows the section {title}"),
            };
            scope.spawn(move || {
                follow(&mut runbook);
                let left: Vec<&str> = runbook.steps.iter().map(|step| step.line).collect();
                assert!(left.is_empty(), "not run: {left:?}");
            });
        }
    });

    let commands_on_page = once(PAGE)
        .chain(other_sections())
        .flat_map(|text| text.lines().chain(inline_code(text)))
        .filter(|code| is_command(code))
        .count();
    assert_eq!(
        count, commands_on_page,
        "there are commands outside of the runbooks"
    );
}

fn deploy_and_grow(runbook: &mut Runbook) {
    let mut first = Machine::new("first");
    runbook.run_all(5, &mut first);
    first.start();

    let mut new = Machine::deployed("new");
    runbook.run(&mut first);
    runbook.run_all(4, &mut new);
    runbook.set("NAME", "new");
    runbook.run(&mut first);
    assert_eq!(ok(&first.store(), &["peers", "--json"]), "");
}

fn place_spaces(runbook: &mut Runbook) {
    let mut old = Machine::deployed("old");
    for space in ["tenant", "other"] {
        ok(&old.store(), &["--space", space, "cite", "tea", "episode"]);
    }
    runbook.set("TICKET", ok(&old.store(), &["invite"]).trim());
    runbook.set("SPACE", "tenant");

    let mut new = Machine::new("new");
    runbook.run_all(8, &mut new);

    runbook.run_all(2, &mut new);
    runbook.run_all(2, &mut old);
    ok(&new.store(), &["--space", "tenant", "get", "tea"]);
    fails(&new.store(), 1, &["--space", "other", "get", "tea"]);
    runbook.run_all(2, &mut old);
    ok(&old.store(), &["--space", "tenant", "get", "tea"]);

    let mut elsewhere = Machine::deployed("elsewhere");
    runbook.run_all(2, &mut old);
    let [from, to] = [&old, &elsewhere].map(|machine| machine.home.path().join("tenant.jsonl"));
    fs::rename(from, to).unwrap();
    runbook.run_all(2, &mut elsewhere);
    runbook.run(&mut old);
    fails(&new.store(), 1, &["--space", "tenant", "get", "tea"]);
    ok(&elsewhere.store(), &["--space", "tenant", "get", "tea"]);
    fails(&elsewhere.store(), 1, &["--space", "other", "get", "tea"]);
}

fn upgrade(runbook: &mut Runbook) {
    let [_first, mut second] = cluster(["first", "second"]);
    let store = second.store();
    ok(&store, &["cite", "before", "episode"]);
    runbook.run_all(7, &mut second);
    ok(&store, &["cite", "after", "episode"]);
    ok(&store, &["wait"]);
    runbook.run_all(4, &mut second);
    ok(&store, &["join", "--accept-key", "--yes"]);
    ok(&store, &["get", "before"]);
    until("the peer has sent it back", || {
        ok(&store, &["ls"]).contains("after")
    });
}

fn partition(runbook: &mut Runbook) {
    let [mut first, mut second] = cluster(["first", "second"]);
    second.stop();
    runbook.run(&mut first);
    runbook.run_all(2, &mut second);
    runbook.run_all(2, &mut first);

    // A node reuses its last port if it is free, so occupy both ports to force new addresses.
    let ports = [&first, &second].map(Machine::port);
    first.stop();
    second.stop();
    let _taken = ports.map(|port| TcpListener::bind(("127.0.0.1", port)).unwrap());
    first.start();
    second.start();
    runbook.run(&mut first);
    runbook.run_all(3, &mut second);

    let stores = [&first, &second].map(Machine::store);
    let ids = [&second, &first].map(Machine::peer_id);
    for (store, id) in stores.iter().zip(&ids) {
        ok(store, &["isolate", id]);
    }
    for (store, text) in stores.iter().zip(["one text", "another text"]) {
        ok(store, &["observe", "rain", "--text", text]);
    }
    for store in &stores {
        ok(store, &["isolate"]);
    }
    ok(&stores[0], &["wait"]);
    runbook.set("PATTERN", "rain");
    runbook.set("TEXT", "both texts");
    runbook.run_all(3, &mut first);
    let history = runbook.run(&mut first);
    assert!(
        history.contains("one text") && history.contains("another text"),
        "{history}"
    );
}

fn back_up_and_restore(runbook: &mut Runbook) {
    let [mut first, second] = cluster(["first", "second"]);
    ok(&first.store(), &["cite", "rain", "episode"]);
    ok(&first.store(), &["wait"]);
    runbook.run_all(2, &mut first);

    ok(&second.store(), &["remove", "rain"]);
    ok(&second.store(), &["wait"]);
    runbook.set("PATTERN", "rain");
    runbook.run_with_code(1, &mut first);
    runbook.run_all(2, &mut first);
    until("the pattern is restored on all machines", || {
        ok(&second.store(), &["ls"]).contains("rain")
    });
    runbook.run(&mut first);

    let mut new = Machine::deployed("new");
    let backup = "backup.jsonl";
    fs::copy(first.home.path().join(backup), new.home.path().join(backup)).unwrap();
    runbook.run_all(2, &mut new);
    assert!(ok(&new.store(), &["ls"]).contains("rain"));
    runbook.run_all(3, &mut new);
    assert!(ok(&new.store(), &["status"]).contains("no patterns yet"));
}

fn lose_a_machine(runbook: &mut Runbook) {
    let [mut first, mut second, mut lost] = cluster(["first", "second", "lost"]);
    runbook.set("NAME", "lost");
    runbook.run_all(2, &mut first);
    runbook.run(&mut second);
    runbook.run_all(3, &mut first);
    runbook.run(&mut lost);

    ok(&first.store(), &["wait"]);
    lost.stop();
    runbook.run(&mut first);
    assert!(!runbook.run(&mut first).contains("lost"));
    lost.start();
    until("the lost machine reappears in the peer list", || {
        ok(&first.store(), &["peers"]).contains("lost")
    });
}

fn alerts(runbook: &mut Runbook) {
    let [mut first, mut second] = cluster(["first", "second"]);
    let store = first.store();
    first.stop();
    runbook.run_all(3, &mut first);

    let observations = first.home.path().join("observations");
    let text = "long ".repeat(12_000);
    let line = |number| format!("{{\"pattern\":\"{number}\",\"text\":\"{number}{text}\"}}\n");
    fs::write(&observations, (0..50).map(line).collect::<String>()).unwrap();
    first.stop();
    first.disk = "2000";
    first.start();
    fails(
        &store,
        3,
        &["load", "--as-observations", observations.to_str().unwrap()],
    );
    first.reports("The last write failed");
    first.disk = "unlimited";
    runbook.run_all(3, &mut first);

    second.stop();
    first.reports("has been unreachable");
    ok(&store, &["observe", "rain", "--text", "in the backup"]);
    ok(
        &store,
        &[
            "dump",
            "--all",
            "--output",
            first.home.path().join("backup.jsonl").to_str().unwrap(),
        ],
    );
    ok(&store, &["observe", "snow", "--text", "not in the backup"]);
    first.stop();
    damage(&store, "the backup");
    first.start();
    runbook.run_with_code(1, &mut first);
    first.reports("are lost");
    second.start();
    until("the machines are in sync", || {
        run(&store, &["wait"]).status.success()
    });
    runbook.run(&mut first);
    runbook.run_with_code(1, &mut first);
    runbook.run_all(6, &mut first);
    ok(&store, &["get", "rain"]);

    runbook.run_all(14, &mut first);
    let metrics = || get(first.node.as_ref().unwrap(), "/metrics").1;
    // Only a server with tenants has the metrics of feeds.
    let is_served = |code: &&str| code.starts_with("consilience_") && !code.contains("_feed_");
    for name in inline_code(PAGE).filter(is_served) {
        until(name, || metrics().contains(&format!("\n{name}")));
    }
}

/// Flips a bit of each record with this text.
pub fn damage(store: &Path, text: &str) {
    for file in fs::read_dir(store.join("log")).unwrap() {
        let path = file.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        let find = |(at, found): (usize, &[u8])| (found == text.as_bytes()).then_some(at);
        let offsets: Vec<usize> = bytes
            .windows(text.len())
            .enumerate()
            .filter_map(find)
            .collect();
        for offset in offsets {
            bytes[offset] ^= 1;
        }
        fs::write(path, bytes).unwrap();
    }
}

/// The sections of `OTHER_PAGES` that hold runbooks.
fn other_sections() -> [&'static str; 2] {
    OTHER_PAGES.map(|page| page.split("\n## ").nth(1).unwrap())
}

/// The inline code spans of a Markdown text, without its fenced blocks.
fn inline_code(text: &'static str) -> impl Iterator<Item = &'static str> {
    text.split("```")
        .step_by(2)
        .flat_map(|prose| prose.split('`').skip(1).step_by(2))
}

fn is_command(code: &str) -> bool {
    code.split_once(' ')
        .is_some_and(|(program, _)| PROGRAMS.contains(&program))
}

/// A command and the output that the page documents for it.
struct Step {
    line: &'static str,
    shows: Vec<&'static str>,
}

/// Parses the commands of one runbook, and checks the alerts and metrics that it quotes.
fn parse_steps(runbook: &'static str) -> Vec<Step> {
    let mut steps = Vec::<Step>::new();
    let mut follows_block = false;
    for paragraph in runbook.split("\n\n").map(str::trim) {
        if let Some(block) = paragraph.strip_prefix("```sh\n") {
            for line in block.strip_suffix("\n```").unwrap().lines() {
                assert!(is_command(line), "unknown program: {line}");
                steps.push(Step {
                    line,
                    shows: Vec::new(),
                });
            }
            follows_block = true;
            continue;
        }

        assert!(!paragraph.contains("```"), "not an sh block: {paragraph}");
        for code in inline_code(paragraph) {
            if follows_block {
                steps.last_mut().unwrap().shows.push(code);
            } else {
                let name = code.trim_start_matches("consilience_");
                let is_reported = name.split(" … ").all(|part| REPORTS.contains(part));
                assert!(is_reported, "no node reports \"{code}\"");
            }
        }
        follows_block = false;
    }
    steps
}

/// The commands of one section that have not run yet, in page order.
struct Runbook {
    steps: VecDeque<Step>,
    /// Placeholders and their values.
    words: Vec<(&'static str, String)>,
}

impl Runbook {
    fn new(title: &str) -> Self {
        let mut sections = PAGE.split("\n## ").skip(1).chain(other_sections());
        let section = sections
            .find(|section| section.lines().next() == Some(title))
            .unwrap();
        let steps = section
            .split("\n### ")
            .skip(1)
            .flat_map(parse_steps)
            .collect();
        Self {
            steps,
            words: Vec::new(),
        }
    }

    fn set(&mut self, word: &'static str, value: &str) {
        self.words.retain(|(known, _)| *known != word);
        self.words.push((word, value.into()));
    }

    fn run_all(&mut self, count: usize, machine: &mut Machine) {
        for _ in 0..count {
            self.run(machine);
        }
    }

    /// Runs the next command, and returns what it prints.
    fn run(&mut self, machine: &mut Machine) -> String {
        self.run_with_code(0, machine)
    }

    /// Retries the next command until it prints the documented output. Every attempt must exit
    /// with the `expected` code.
    fn run_with_code(&mut self, expected: i32, machine: &mut Machine) -> String {
        let Step { line, shows } = self.steps.pop_front().unwrap();
        let replace = |line: String, (word, value): &(&str, String)| line.replace(word, value);
        let typed = self.words.iter().fold(line.to_owned(), replace);
        let start = Instant::now();
        loop {
            let (code, printed) = machine.run(&typed);
            let name = machine.name;
            assert_eq!(code, Some(expected), "{typed} on {name}: {printed}");
            if shows.iter().all(|text| printed.contains(text)) {
                if line.starts_with("consilience invite") {
                    let ticket = printed
                        .lines()
                        .find(|line| line.starts_with("consilience1"));
                    self.set("TICKET", ticket.unwrap());
                }
                return printed;
            }
            assert!(
                start.elapsed() < LIMIT,
                "{typed} on {name} does not show {shows:?}: {printed}"
            );
            sleep(Duration::from_millis(100));
        }
    }
}

/// A user's home directory, with the node that systemd would run there.
struct Machine {
    name: &'static str,
    home: TempDir,
    node: Option<Served>,
    /// The node's file size limit in KiB. Takes effect at the next start.
    disk: &'static str,
}

/// Deploys a cluster and waits until all its machines are in sync.
fn cluster<const N: usize>(names: [&'static str; N]) -> [Machine; N] {
    let machines = names.map(Machine::deployed);
    let ticket = ok(&machines[0].store(), &["invite"]);
    for machine in &machines[1..] {
        ok(&machine.store(), &["join", ticket.trim()]);
    }
    for machine in &machines {
        let are_all_connected = || {
            let peers = ok(&machine.store(), &["peers", "--json"]);
            peers
                .lines()
                .filter(|peer| json(peer)["state"] == "in sync")
                .count()
                == N - 1
        };
        until("all machines are in sync", are_all_connected);
    }
    machines
}

impl Machine {
    fn new(name: &'static str) -> Self {
        Self {
            name,
            home: tempfile::tempdir().unwrap(),
            node: None,
            disk: "unlimited",
        }
    }

    /// Follows the steps for a first machine.
    fn deployed(name: &'static str) -> Self {
        let mut machine = Self::new(name);
        Runbook::new("Deploy and grow").run_all(3, &mut machine);
        assert!(machine.node.is_some());
        machine
    }

    fn store(&self) -> PathBuf {
        self.home.path().join("memories")
    }

    fn peer_id(&self) -> String {
        self.node.as_ref().unwrap().ready["peer_id"]
            .as_str()
            .unwrap()
            .into()
    }

    fn port(&self) -> u16 {
        self.node
            .as_ref()
            .unwrap()
            .address()
            .split('/')
            .nth(4)
            .unwrap()
            .parse()
            .unwrap()
    }

    /// Waits until `/health` gives this reason.
    fn reports(&self, reason: &str) {
        let node = self.node.as_ref().unwrap();
        until(
            reason,
            || matches!(get(node, "/health"), (503, report) if report.contains(reason)),
        );
    }

    /// A command in a terminal of this machine.
    fn shell(&self, line: &str) -> Command {
        let setup: String = PAGE
            .lines()
            .filter_map(|line| line.strip_prefix("$ "))
            .collect();
        let mut command = shell(self.home.path(), &format!("{setup}\n{line}"));
        command
            .env("HOME", self.home.path())
            .env("no_proxy", "127.0.0.1");
        command
    }

    /// Returns the exit code and all output.
    fn run(&mut self, line: &str) -> (Option<i32>, String) {
        if let Some(action) = line.strip_prefix("systemctl --user ") {
            return (Some(0), self.systemctl(action));
        }
        let mut words = line.split(' ');
        let is_connecting =
            words.next() == Some("consilience") && words.any(|word| CONNECTING.contains(&word));
        let node = self.node.as_mut();
        let is_running = node.is_some_and(|node| node.process.try_wait().unwrap().is_none());
        assert!(
            is_running || !is_connecting,
            "{line} would listen on all interfaces"
        );
        let mut line = line.to_owned();
        if line.starts_with("curl ") {
            let url = self.node.as_ref().unwrap().ready["http"].as_str().unwrap();
            line = line.replace(&format!("http://{HTTP}/"), url);
        }
        let output = self.shell(&line).output().unwrap();
        let printed = [output.stdout, output.stderr].concat();
        (output.status.code(), String::from_utf8(printed).unwrap())
    }

    /// Emulates a `systemctl` action on the unit, and returns the journal.
    fn systemctl(&mut self, action: &str) -> String {
        match action.strip_suffix(" consilience") {
            Some("enable --now" | "start") => self.start(),
            Some("disable --now" | "stop") => self.stop(),
            Some("restart") => {
                self.stop();
                self.start();
            }
            Some("status") => {}
            _ => panic!("unknown action: {action}"),
        }
        fs::read_to_string(self.home.path().join("journal")).unwrap()
    }

    fn start(&mut self) {
        assert!(self.node.is_none());
        let unit = self
            .home
            .path()
            .join(".config/systemd/user/consilience.service");
        let unit = fs::read_to_string(unit).unwrap();
        let command = unit
            .lines()
            .find_map(|line| line.strip_prefix("ExecStart="))
            .unwrap();
        // Raise peer alerts immediately instead of after an hour.
        let command = command.replace(HTTP, "127.0.0.1:0").replace("3600", "0");
        let disk = self.disk;
        let options = SERVE[1..].join(" ");
        let name = self.name;
        let line =
            format!("trap '' XFSZ; ulimit -S -f {disk}; exec {command} {options} --name {name}");
        let journal = self.home.path().join("journal");
        let journal = File::options()
            .create(true)
            .append(true)
            .open(journal)
            .unwrap();
        self.node = Some(Served::run(&mut self.shell(&line), journal.into()));
    }

    fn stop(&mut self) {
        let Some(mut node) = self.node.take() else {
            return;
        };
        let id = node.process.id().to_string();
        assert!(Command::new("kill").arg(id).status().unwrap().success());
        assert!(node.process.wait().unwrap().success());
    }
}
