//! Seeded histories of a team whose server and pushes fail.

use std::collections::BTreeSet;
use std::fs;
use std::process::Stdio;

use super::{Machine, Repository, World, cluster_key};
use crate::assistants::mcp::Random;
use crate::documentation::shell;
use crate::seeds::seeds;
use crate::until;

#[derive(Clone, Copy, Debug)]
enum Step {
    Sync,
    SimultaneousPushes,
    KillBeforeTheRefMoves,
    KillAfterTheRefMoves,
    RejectedPush,
    DeletedRef,
    Backup,
    Restore,
    Erase,
}

const STEPS: [Step; 9] = [
    Step::Sync,
    Step::SimultaneousPushes,
    Step::KillBeforeTheRefMoves,
    Step::KillAfterTheRefMoves,
    Step::RejectedPush,
    Step::DeletedRef,
    Step::Backup,
    Step::Restore,
    Step::Erase,
];

struct History {
    world: World,
    members: Vec<Machine>,
    random: Random,
    /// The ids of the acknowledged writes that were not erased.
    kept: BTreeSet<String>,
    erased: BTreeSet<String>,
}

impl History {
    fn write(&mut self, member: usize) {
        let id = format!("p{:04}", self.kept.len() + self.erased.len());
        self.members[member].ok(&format!("--memory shop observe {id} --text canary-{id}"));
        self.kept.insert(id);
    }

    fn shell(&self, line: &str) {
        assert!(shell(self.world.path(), line).status().unwrap().success());
    }

    /// Performs every step once, in a random order.
    fn round(&mut self) {
        let mut steps = STEPS.to_vec();
        while !steps.is_empty() {
            let step = steps.swap_remove(self.random.below(steps.len()));
            let member = self.random.below(self.members.len());
            println!("{step:?} on member {member}");
            self.write(member);
            self.perform(step, member);
        }
    }

    fn perform(&mut self, step: Step, member: usize) {
        let machine = &self.members[member];
        let repository = &self.world.repository;
        match step {
            Step::Sync => {
                assert_ne!(machine.remotes()[0]["unsent_changes"], 0);
                machine.ok("sync");
                assert_eq!(machine.remotes()[0]["unsent_changes"], 0);
            }
            Step::SimultaneousPushes => self.push_simultaneously(),
            Step::KillBeforeTheRefMoves => kill_in_hook(machine, repository, "pre-receive"),
            Step::KillAfterTheRefMoves => kill_in_hook(machine, repository, "post-receive"),
            Step::RejectedPush => {
                repository.set_hook("pre-receive", "echo over quota; exit 1");
                machine.says(13, "sync", "over quota");
                repository.set_hook("pre-receive", "");
            }
            Step::DeletedRef => {
                for name in repository.refs().lines() {
                    repository.git(&format!("update-ref -d {name}"));
                }
            }
            Step::Backup => self.shell("rm -rf backup && cp -a memory.git backup"),
            Step::Restore => self.shell("rm -rf memory.git && cp -a backup memory.git"),
            Step::Erase => {
                let listing = machine.ok("--memory shop ls");
                let known: Vec<_> = self
                    .kept
                    .iter()
                    .filter(|id| listing.contains(*id))
                    .collect();
                let id = known[self.random.below(known.len())].clone();
                // The exit code is 1 if another member is a known peer, and offline.
                machine
                    .command(&format!("--memory shop erase {id} --timeout 1"))
                    .output()
                    .unwrap();
                self.kept.remove(&id);
                self.erased.insert(id);
            }
        }
    }

    /// A sync that succeeds has published its writes, whatever the others pushed concurrently.
    fn push_simultaneously(&mut self) {
        let before = self.kept.clone();
        (0..self.members.len()).for_each(|member| self.write(member));
        std::thread::scope(|scope| {
            for machine in &self.members {
                scope.spawn(|| machine.ok("sync"));
            }
        });

        self.members[0].ok("sync");
        for id in self.kept.difference(&before) {
            self.members[0].ok(&format!("--memory shop get {id}"));
        }
    }
}

/// Kills the command, git and the server's process while the server runs a hook.
fn kill_in_hook(machine: &Machine, repository: &Repository, hook: &str) {
    let [reached, killed] = ["reached", "killed"].map(|name| repository.0.join(name));
    let script = "touch reached; for i in $(seq 3000); do rm killed 2>/dev/null && break; sleep 0.02; done; kill -9 0";
    repository.set_hook(hook, script);
    let mut sync = machine
        .command("sync")
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    until("the push has reached the server", || reached.exists());

    sync.kill().unwrap();
    sync.wait().unwrap();
    fs::write(&killed, "").unwrap();
    until("the hook has ended", || !killed.exists());
    fs::remove_file(reached).unwrap();
    fs::remove_file(repository.0.join("hooks").join(hook)).unwrap();
}

fn run_history(seed: u64) {
    let world = World::new();
    let mut history = History {
        members: world.team(["anna", "bob", "carl"]).into(),
        world,
        random: Random(seed),
        kept: BTreeSet::new(),
        erased: BTreeSet::new(),
    };
    for machine in &history.members {
        machine.ok("remember private-canary");
    }
    let old_key = cluster_key(&history.members[0].shared_store());
    history.perform(Step::Backup, 0);
    history.round();

    history.members.pop().unwrap().ok("sync");
    let ticket = history.members[0].ticket("share shop --remove carl --yes");
    history.write(1);
    history.members[1].run(13, "sync");
    history.members[1].join(&ticket);
    history.round();

    let History {
        members,
        kept,
        erased,
        world,
        ..
    } = history;
    for member in [0, 1, 0] {
        members[member].ok("sync");
    }
    assert_eq!(
        members[0].ok("--memory shop root"),
        members[1].ok("--memory shop root")
    );

    let dump = members[0].ok("--memory shop dump");
    let remote = world
        .repository
        .plaintext(&[old_key, cluster_key(&members[0].shared_store())]);
    assert!(!remote.contains("private-canary"));
    for id in kept.union(&erased) {
        let found = [&dump, &remote].map(|text| text.contains(&format!("canary-{id}")));
        assert_eq!(found, [kept.contains(id); 2], "{id}");
    }
}

#[test]
#[ignore = "slow"]
fn no_write_is_lost_and_no_erased_text_stays_at_a_failing_server() {
    seeds(2, 2).for_each(run_history);
}
