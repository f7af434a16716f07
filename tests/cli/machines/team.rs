//! Three people with two machines each, who share one memory and keep the rest private.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::hosts::Networks;
use super::{Machine, machines};
use crate::assistants::mcp::Random;
use crate::assistants::mcp::client::Client;
use crate::seeds::seeds;
use crate::{json as parse, until};

const PEOPLE: [&str; 3] = ["anna", "bob", "carol"];
/// The person who gets removed. Machines `2 * n` and `2 * n + 1` belong to person `n`.
const CAROL: usize = 2;
/// The number of random steps before and after the removal.
const STEPS: usize = 40;

impl Machine {
    fn consilience(&self, arguments: &str) -> String {
        self.run(&format!("consilience --store memories {arguments}"))
    }

    /// The entry of the shared memory in `status`, or null.
    fn team(&self) -> Value {
        parse(&self.consilience("status --json"))["shared_memories"][0].take()
    }

    fn team_key(&self) -> Value {
        let directory = PathBuf::from(self.team()["store"].as_str().unwrap());
        parse(&fs::read_to_string(directory.join("cluster.key")).unwrap())
    }

    fn has_new_key(&self) -> bool {
        self.team_key()["rotations"] != json!({})
    }

    fn members(&self) -> Vec<String> {
        let team = self.team();
        let members = team["members"].as_array().into_iter().flatten();
        let current = members.filter(|member| member["removed"] == false);
        let describe = |member: &Value| {
            let machines = member["machines"].as_array().unwrap().len();
            format!("{} {machines}", member["name"].as_str().unwrap())
        };
        current.map(describe).collect()
    }

    fn assistant(&self) -> Client {
        Client::start(&mut self.command("consilience --store memories mcp"))
    }

    /// Everything that the user of this machine can read: the bytes of its files, which may be
    /// compressed, their decoded content, and the results of an assistant.
    fn readable_text(&self, store: &str) -> String {
        let mut text = String::new();
        read_files(&self.folder.path().join(store), &mut text);
        for memory in ["personal", "team"] {
            let dump = format!("consilience --store {store} --memory {memory} dump --all");
            text.push_str(&self.run(&dump));
        }

        let mcp = format!("consilience --store {store} mcp");
        let mut assistant = Client::start(&mut self.command(&mcp));
        for (tool, arguments) in [
            ("read_graph", json!({ "limit": 10_000 })),
            ("search_nodes", json!({ "query": "fact", "limit": 10_000 })),
            ("deleted_memories", json!({ "memory": "team" })),
        ] {
            text.push_str(&assistant.data(tool, &arguments).to_string());
        }
        assistant.close();
        text
    }
}

fn read_files(directory: &Path, text: &mut String) {
    for path in fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path())
    {
        if path.is_dir() {
            read_files(&path, text);
        } else if let Ok(bytes) = fs::read(&path) {
            text.push_str(&String::from_utf8_lossy(&bytes));
        }
    }
}

/// Pairs the machines of each person, and then shares a memory with one command per person.
/// Returns the ticket.
fn share(machines: &[Machine]) -> String {
    for pair in machines.chunks(2) {
        let ticket = pair[0].consilience("invite");
        pair[1].consilience(&format!("join {ticket} --yes"));
    }

    let ticket = machines[0].consilience("share team --as anna");
    machines[2].consilience(&format!("join {ticket} --as bob"));
    machines[5].consilience(&format!("join {ticket} --as carol"));
    until("all machines know all members", || {
        let expected = ["anna 2", "bob 2", "carol 2"];
        machines.iter().all(|machine| machine.members() == expected)
    });
    ticket
}

fn wait_for_equal_roots(machines: &[Machine]) {
    until("the roots of the shared memory are equal", || {
        let root = machines[0].team()["root"].take();
        !root.is_null()
            && machines
                .iter()
                .all(|machine| machine.team()["root"] == root)
    });
}

fn write(assistant: &mut Client, memory: Option<&str>, text: &str) {
    let entity = json!({ "name": "Shop", "entityType": "service", "observations": [text] });
    let mut arguments = json!({ "entities": [entity] });
    if let Some(memory) = memory {
        arguments["memory"] = memory.into();
    }
    assistant.data("create_entities", &arguments);
}

#[test]
#[ignore = "needs root and iproute2"]
fn a_team_converges_after_writes_corrections_partitions_and_a_removal() {
    let (networks, machines) = machines(6);
    // Only assistants are running. Their first call creates the store.
    let mut assistants: Vec<Client> = machines.iter().map(Machine::assistant).collect();
    for assistant in &mut assistants {
        assistant.data("read_graph", &json!({}));
    }
    share(&machines);

    for (number, assistant) in assistants.iter_mut().enumerate() {
        write(assistant, Some("team"), &format!("fact number{number}"));
    }
    wait_for_equal_roots(&machines);

    // One machine of Bob and one of Anna miss the removal, and correct the same fact.
    for number in [1, 3] {
        networks.set_links(&machines[number].host, "down");
        machines[number].consilience(&format!("--memory team correct number0 version{number}"));
    }
    let ticket = machines[0].consilience("share team --remove carol --yes");
    write(&mut assistants[0], Some("team"), "after the removal");
    machines[2].consilience(&format!("join {ticket}"));
    for number in [1, 3] {
        networks.set_links(&machines[number].host, "up");
    }

    wait_for_equal_roots(&machines[..4]);
    let graph = assistants[3].data("read_graph", &json!({})).to_string();
    for text in ["after the removal", "version1", "version3", "number5"] {
        assert!(graph.contains(text), "{text}: {graph}");
    }
    until("the removal is listed", || {
        machines[3].members() == ["anna 2", "bob 2"]
    });
    for machine in &machines[4..] {
        assert!(
            !machine
                .readable_text("memories")
                .contains("after the removal")
        );
    }

    // Leaving deletes the local copy, and detaches the other machine, which keeps its files.
    let stores =
        [2, 3].map(|number| PathBuf::from(machines[number].team()["store"].as_str().unwrap()));
    machines[2].consilience("--memory team leave --yes");
    until("the other machine detaches", || {
        machines[3].team()["state"] == "detached"
    });
    assert_eq!(stores.map(|store| store.exists()), [false, true]);
    let graph = assistants[3].data("read_graph", &json!({})).to_string();
    assert!(!graph.contains("after the removal"), "{graph}");
}

/// A random history, and the canaries that must stay hidden.
struct History {
    // Dropped before the directories that they use.
    machines: Vec<Machine>,
    networks: Networks,
    /// Has a shared folder for each person.
    folders: TempDir,
    random: Random,
    count: usize,
    /// The canaries of the private facts of each person.
    private: [Vec<String>; 3],
    /// The canaries of shared facts that were written by a node with the new key.
    after_removal: Vec<String>,
}

impl History {
    fn folder(&self, person: usize) -> PathBuf {
        self.folders.path().join(PEOPLE[person])
    }

    fn serve(&mut self, number: usize, options: &str) {
        self.machines[number].kill();
        let line = format!("consilience --store memories serve --no-mdns {options}");
        self.machines[number].serve(&line);
    }

    fn serve_with_folder(&mut self, number: usize) {
        let options = format!("--exchange {}", self.folder(number / 2).display());
        self.serve(number, &options);
    }

    /// Gives all people the same subdirectory for the shared memory, as a file sync tool would.
    fn link_folders(&self) {
        let team = self.folders.path().join("team");
        fs::create_dir(&team).unwrap();
        let name = format!("shared-{}", self.machines[0].team()["id"].as_str().unwrap());
        for person in 0..PEOPLE.len() {
            fs::create_dir(self.folder(person)).unwrap();
            std::os::unix::fs::symlink(&team, self.folder(person).join(&name)).unwrap();
        }
    }

    fn canary(&mut self) -> String {
        self.count += 1;
        let hash = blake3::hash(&self.count.to_le_bytes());
        format!("m{}", &hash.to_hex()[..20])
    }

    fn private_canary(&mut self, number: usize) -> String {
        let canary = self.canary();
        self.private[number / 2].push(canary.clone());
        canary
    }

    fn shared_canary(&mut self, number: usize) -> String {
        let canary = self.canary();
        if self.machines[number].has_new_key() {
            self.after_removal.push(canary.clone());
        }
        canary
    }

    fn step(&mut self) {
        let number = self.random.below(self.machines.len());
        let secret = self.private_canary(number);
        let public = self.shared_canary(number);
        let machine = &self.machines[number];
        machine.consilience(&format!("remember --about Shop fact {secret}"));

        match self.random.below(9) {
            0 => {
                let mut assistant = machine.assistant();
                write(&mut assistant, None, &format!("another fact {secret}"));
                write(&mut assistant, Some("team"), &format!("fact {public}"));
                assistant.close();
            }
            // The earlier text of a fact stays private.
            choice @ (1 | 2) => {
                let mode = if choice == 1 { "--move" } else { "" };
                machine.consilience(&format!("correct {secret} {public}"));
                machine.consilience(&format!("copy {public} --to team --yes {mode}"));
            }
            3 => {
                let old = format!("old{}", self.count);
                machine.consilience(&format!("--memory team remember --about Shop {old}"));
                machine.consilience(&format!("--memory team correct {old} {public}"));
            }
            choice => {
                machine.consilience(&format!(
                    "--memory team remember --about Shop fact {public}"
                ));
                match choice {
                    4 => self.networks.set_links(&machine.host, "down"),
                    5 | 6 => self.networks.set_links(&machine.host, "up"),
                    7 => self.serve_with_folder(number),
                    _ => {}
                }
            }
        }
    }

    fn steps(&mut self, count: usize) {
        for _ in 0..count {
            self.step();
        }
    }

    /// Asserts that a person has none of the canaries that are not meant for them.
    fn assert_nothing_leaked(&self, machine: &Machine, store: &str, person: usize) {
        // Take whatever the keys of this machine can decrypt in any folder.
        for owner in 0..PEOPLE.len() {
            let folder = self.folder(owner).display().to_string();
            machine.output(&format!("consilience --store {store} exchange {folder}"));
        }

        let text = machine.readable_text(store);
        let others = self
            .private
            .iter()
            .enumerate()
            .filter(|(owner, _)| *owner != person);
        let mut hidden: Vec<&String> = others.flat_map(|(_, canaries)| canaries).collect();
        if person == CAROL {
            hidden.extend(&self.after_removal);
        }
        for canary in hidden {
            assert!(!text.contains(canary), "{} has {canary}", PEOPLE[person]);
        }
    }
}

fn run_history(seed: u64) {
    let (networks, machines) = machines(6);
    let mut history = History {
        machines,
        networks,
        folders: tempfile::tempdir().unwrap(),
        random: Random(seed),
        count: 0,
        private: Default::default(),
        after_removal: Vec::new(),
    };
    for number in 0..history.machines.len() {
        history.serve(number, "");
        let canary = history.private_canary(number);
        history.machines[number].consilience(&format!("remember fact {canary}"));
    }
    let old_ticket = share(&history.machines);
    history.link_folders();
    for number in 0..history.machines.len() {
        history.serve_with_folder(number);
    }

    // Anna or Bob removes Carol, and the other one joins with the new ticket a while later.
    history.steps(STEPS / 2);
    let remover = history.random.below(4);
    let ticket = history.machines[remover].consilience("share team --remove carol --yes");
    history.steps(STEPS / 4);
    let other = (remover ^ 2) ^ history.random.below(2);
    history.machines[other].consilience(&format!("join {ticket}"));
    // A stale ticket must not undo that.
    history.machines[other].consilience(&format!("join {old_ticket}"));
    history.steps(STEPS / 4);

    let last = history.shared_canary(remover);
    history.machines[remover].consilience(&format!("--memory team remember fact {last}"));
    for machine in &history.machines {
        history.networks.set_links(&machine.host, "up");
    }
    wait_for_equal_roots(&history.machines[..4]);

    // Carol returns with the old ticket, under a new peer id.
    let carol = &history.machines[2 * CAROL];
    carol.run(&format!("consilience --store again join {old_ticket}"));
    history.assert_nothing_leaked(carol, "again", CAROL);
    for (number, machine) in history.machines.iter().enumerate() {
        history.assert_nothing_leaked(machine, "memories", number / 2);
    }

    // The search for canaries finds those that are meant to be there.
    assert!(history.after_removal.contains(&last));
    let text = history.machines[1].readable_text("memories");
    for canary in history.after_removal.iter().chain(&history.private[0][..2]) {
        assert!(text.contains(canary), "anna is missing {canary}");
    }
}

#[test]
#[ignore = "needs root and iproute2"]
fn private_facts_and_writes_after_a_removal_never_reach_other_people() {
    seeds(1, 1).for_each(run_history);
}
