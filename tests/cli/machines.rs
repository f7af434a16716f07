//! Multi-machine tests. Each machine is a network namespace with its own addresses, and all are
//! attached to the same two networks.
//!
//! These tests need Linux, root, and `ip` from iproute2.

use std::env;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use serde_json::Value;
use tempfile::TempDir;

use self::hosts::{Host, INTERFACES, Networks};
use super::{json, until};

mod assistants;
mod git_server;
pub mod hosts;
mod router;
mod soak;
mod team;

const SERVE: &str = "consilience --store memories serve";
const SERVE_WITHOUT_MDNS: &str = "consilience --store memories serve --no-mdns";
/// The traffic between two connected idle nodes, in bytes per second.
const IDLE_MAX: u64 = 200;
/// Idle nodes compare their stores at intervals that double. This skips the short ones.
const SETTLE_TIME: Duration = Duration::from_secs(30);
/// Long enough to average over the jitter: two comparisons can fall within 20 s of each other, but
/// the third follows at least 45 s later.
const MEASUREMENT_TIME: Duration = Duration::from_secs(45);

/// A machine that runs one node.
struct Machine {
    host: Host,
    folder: TempDir,
    node: Option<Child>,
    peer_id: String,
}

/// Starts machines on the same networks.
fn machines(count: usize) -> (Networks, Vec<Machine>) {
    let networks = Networks::new();
    let machine = |number| Machine {
        host: Host::new(&networks, number),
        folder: tempfile::tempdir().unwrap(),
        node: None,
        peer_id: String::new(),
    };
    let machines = (1..=count).map(machine).collect();
    (networks, machines)
}

impl Machine {
    /// Builds a command as if it were typed in a terminal on this machine.
    fn command(&self, line: &str) -> Command {
        let program = Path::new(env!("CARGO_BIN_EXE_consilience"))
            .parent()
            .unwrap();
        let path = format!("{}:{}", program.display(), env::var("PATH").unwrap());
        let mut command = self.host.command();
        command.args(line.split_whitespace()).env("PATH", path);
        command
            .env_remove("CONSILIENCE_SPACE")
            .env_remove("CONSILIENCE_STORE");
        command.current_dir(&self.folder).stdin(Stdio::null());
        command
    }

    fn output(&self, line: &str) -> (Output, String) {
        let output = self.command(line).output().unwrap();
        let errors = String::from_utf8(output.stderr.clone()).unwrap();
        (output, errors)
    }

    fn run(&self, line: &str) -> String {
        let (output, errors) = self.output(line);
        assert!(output.status.success(), "{line}: {errors}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a command in a terminal, and types `answers` at its prompts.
    fn type_into(&self, line: &str, answers: &str) {
        let mut script = self.command("script --quiet --return --command");
        script.args([line, "/dev/null"]).stdin(Stdio::piped());
        let mut process = script.stdout(Stdio::piped()).spawn().unwrap();
        let mut keyboard = process.stdin.take().unwrap();
        std::io::Write::write_all(&mut keyboard, answers.as_bytes()).unwrap();
        let output = process.wait_with_output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
    }

    /// Runs a command that must fail with a message containing the given text, and prints it.
    fn fails(&self, line: &str, problem: &str) {
        let (output, errors) = self.output(line);
        print!("{errors}");
        assert!(!output.status.success(), "{line}");
        assert!(errors.contains(problem), "not \"{problem}\"");
    }

    /// Runs a command that serves the store, and returns when it is ready.
    fn serve(&mut self, line: &str) {
        let log = self.folder.path().join("log");
        let log = File::options().create(true).append(true).open(log).unwrap();
        let node = self
            .command(line)
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()
            .unwrap();
        let output = self.node.insert(node).stdout.take().unwrap();
        let mut ready = String::new();
        BufReader::new(output).read_line(&mut ready).unwrap();
        self.peer_id = json(&ready)["peer_id"].as_str().unwrap().into();
    }

    fn kill(&mut self) {
        if let Some(mut node) = self.node.take() {
            let _ = node.kill();
            let _ = node.wait();
        }
    }

    fn signal(&self, signal: &str) {
        let id = self.node.as_ref().unwrap().id().to_string();
        assert!(
            Command::new("kill")
                .args([signal, &id])
                .status()
                .unwrap()
                .success()
        );
    }

    /// The store's root, and the sync state of the other given machines.
    fn status(&self, machines: &[Self]) -> (Value, Vec<String>) {
        let status = json(&self.run("consilience --store memories status --json"));
        let peers = status["peers"].as_array().unwrap();
        let state = |other: &Self| {
            let peer = peers
                .iter()
                .find(|peer| peer["peer_id"] == other.peer_id.as_str());
            let state = peer.map_or("unknown", |peer| peer["state"].as_str().unwrap());
            let behind = peer.map_or(0, |peer| peer["events_behind"].as_u64().unwrap_or(0));
            if behind == 0 {
                state.into()
            } else {
                format!("{state} by {behind} events")
            }
        };
        let others = machines
            .iter()
            .filter(|other| other.host.number != self.host.number);
        (
            status["spaces"][0]["root"].clone(),
            others.map(state).collect(),
        )
    }

    /// Waits until `status` shows these machines in a state, and prints how long it took.
    fn shows(&self, others: &[Self], state: &str, since: Instant) {
        until(state, || {
            self.status(others)
                .1
                .iter()
                .all(|shown| shown.starts_with(state))
        });
        println!(
            "shown as \"{state}\" after {:.1} s",
            since.elapsed().as_secs_f64()
        );
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            let log = fs::read_to_string(self.folder.path().join("log")).unwrap_or_default();
            println!("log of machine {}:\n{log}", self.host.number);
        }
    }
}

/// Writes a pattern on the first machine, waits until all are in sync, and prints how long it took.
fn agree(what: &str, since: Instant, machines: &[Machine]) {
    let pattern = what.replace(' ', "-");
    machines[0].run(&format!(
        "consilience --store memories cite {pattern} episode"
    ));
    until(what, || are_in_sync(machines));
    println!(
        "in sync {:.1} s after {what}",
        since.elapsed().as_secs_f64()
    );
}

fn are_in_sync(machines: &[Machine]) -> bool {
    let (root, _) = machines[0].status(&[]);
    machines
        .iter()
        .map(|machine| machine.status(machines))
        .all(|(other, states)| other == root && states.iter().all(|state| state == "in sync"))
}

/// Serves all stores, and joins the other machines to the cluster of the first.
fn connect(machines: &mut [Machine], serve: &str) {
    let (first, others) = machines.split_first_mut().unwrap();
    first.serve(serve);
    let ticket = first.run("consilience --store memories invite");
    for machine in others {
        machine.run(&format!("consilience --store memories join {ticket}"));
        machine.serve(serve);
    }
}

/// Like [`connect`], but waits until all machines are in sync.
fn join(machines: &mut [Machine], serve: &str) {
    connect(machines, serve);
    agree("the last join", Instant::now(), machines);
}

/// Kills these nodes, and starts them again.
fn restart(machines: &mut [Machine], serve: &str) {
    for machine in machines.iter_mut() {
        machine.kill();
    }
    for machine in machines.iter_mut() {
        machine.serve(serve);
    }
}

/// The commands in the guide for each of the two machines.
fn guide_commands() -> Vec<Vec<String>> {
    let guide = include_str!("../../docs/operations/machines.md");
    let mut sections = guide.split("\n## ");
    let section = sections
        .find(|section| section.starts_with("On two machines\n"))
        .unwrap();
    let blocks = section.split("```console\n").skip(1);
    let commands = |block: &str| {
        let lines = block.lines().take_while(|line| !line.starts_with("```"));
        lines
            .filter_map(|line| Some(line.strip_prefix("$ ")?.to_owned()))
            .collect()
    };
    blocks.map(commands).collect()
}

#[test]
#[ignore = "needs root and iproute2"]
fn two_machines_follow_the_guide_and_reconnect() {
    let (_networks, mut machines) = machines(2);
    follow_the_guide(&mut machines);
}

fn follow_the_guide(machines: &mut [Machine]) {
    let mut ticket = String::new();
    let guide_commands = guide_commands();
    assert_eq!(guide_commands.len(), machines.len());
    for (machine, lines) in machines.iter_mut().zip(guide_commands) {
        let number = machine.host.number;
        machine.run(&format!(
            "consilience --store memories cite from-{number} episode"
        ));
        for line in lines {
            if line.ends_with(" serve") {
                machine.serve(&line);
            } else if line.ends_with(" join") {
                machine.type_into(&line, &format!("{}\ny\n", ticket.trim()));
            } else {
                ticket = machine.run(&line);
            }
        }
    }
    agree("the recipe", Instant::now(), machines);
    for (what, restarted) in [("the inviter", 0..1), ("the joiner", 1..2), ("both", 0..2)] {
        let start = Instant::now();
        restart(&mut machines[restarted], SERVE);
        agree(&format!("a restart of {what}"), start, machines);
    }
    machines[0].host.set_addresses(100);
    agree("a change of the IP addresses", Instant::now(), machines);
}

#[test]
#[ignore = "needs root and iproute2"]
fn machines_stay_in_sync_when_one_of_two_networks_fails() {
    let (networks, mut machines) = machines(2);
    join(&mut machines, SERVE);
    for interface in INTERFACES {
        networks.set_link(&machines[0].host, interface, "down");
        agree(
            &format!("the end of {interface}"),
            Instant::now(),
            &machines,
        );
        networks.set_link(&machines[0].host, interface, "up");
    }
}

#[test]
#[ignore = "needs root and iproute2"]
fn ipv6_is_enough_to_join_and_to_find_each_other() {
    let (_networks, mut machines) = machines(2);
    for machine in &machines {
        machine.host.remove_ipv4();
    }
    join(&mut machines, SERVE);
    for machine in &mut machines {
        machine.kill();
    }
    // The nodes can now find each other only through mDNS.
    for Machine { host, .. } in &machines {
        host.set_addresses(100 + host.number);
        host.remove_ipv4();
    }
    let start = Instant::now();
    restart(&mut machines, SERVE);
    agree("a change of all addresses", start, &machines);
}

#[test]
#[ignore = "needs root and iproute2"]
fn a_machine_with_420_addresses_can_join_and_be_joined() {
    for number in 0..2 {
        let (_networks, mut machines) = machines(2);
        machines[number].host.add_container_networks(210);
        join(&mut machines, SERVE);
    }
}

#[test]
#[ignore = "needs root and iproute2"]
fn status_names_the_cause_if_large_packets_are_dropped() {
    let (networks, mut machines) = machines(2);
    networks.add_tunnel(&machines[0].host, 1400);
    let episodes: Vec<_> = (0..1000).map(|number| number.to_string()).collect();
    machines[0].run(&format!(
        "consilience --store memories cite pattern {}",
        episodes.join(" ")
    ));
    connect(&mut machines, SERVE);
    until("the cause is reported", || {
        let (_, messages) = machines[1].output("consilience --store memories status");
        messages.contains("MTU")
    });
}

#[test]
#[ignore = "needs root and iproute2"]
fn both_ends_name_the_cause_if_large_packets_are_dropped_both_ways() {
    let (networks, mut machines) = machines(2);
    for machine in &machines {
        networks.add_tunnel(&machine.host, 1400);
    }
    let lines: Vec<_> = (0..2000)
        .map(|n| format!(r#"{{"pattern": "p{n}", "episodes": ["e{n}"], "confidence": 0.5}}"#))
        .collect();
    fs::write(machines[0].folder.path().join("patterns"), lines.join("\n")).unwrap();
    machines[0].run("consilience --store memories load --as-observations patterns");
    connect(&mut machines, SERVE);
    for machine in &machines {
        until("the cause is reported", || {
            machine
                .output("consilience --store memories peers")
                .1
                .contains("MTU")
        });
    }
}

#[test]
#[ignore = "needs root and iproute2"]
fn a_cluster_outlives_the_machine_that_created_it() {
    let (networks, mut machines) = machines(3);
    join(&mut machines, SERVE_WITHOUT_MDNS);
    let first = machines.remove(0);
    networks.set_links(&first.host, "down");
    drop(first);
    agree("the end of the first machine", Instant::now(), &machines);
    for (what, restarted) in [("the second", 0..1), ("the third", 1..2), ("both", 0..2)] {
        let start = Instant::now();
        restart(&mut machines[restarted], SERVE_WITHOUT_MDNS);
        agree(&format!("a restart of {what}"), start, &machines);
    }
}

#[test]
#[ignore = "needs root and iproute2"]
fn status_shows_machines_that_hang_or_are_cut_off() {
    let (networks, mut machines) = machines(3);
    join(&mut machines, SERVE);
    let [first, hanging, cut_off] = &machines[..] else {
        unreachable!()
    };
    let line = r#"{"pattern":"N","episodes":["e"],"confidence":1,"last_consolidated":"2026-01-01T00:00:00Z"}"#;
    let lines: String = (0..1000)
        .map(|n| line.replace('N', &n.to_string()) + "\n")
        .collect();
    fs::write(first.folder.path().join("observations"), lines).unwrap();

    let start = Instant::now();
    hanging.signal("-STOP");
    networks.set_links(&cut_off.host, "down");
    first.run("consilience --store memories load --as-observations observations");
    first.shows(&machines[1..], "behind by 1000 events", start);
    first.shows(&machines[1..], "unreachable", start);
    cut_off.shows(&machines[..2], "unreachable", start);
    hanging.signal("-CONT");
    networks.set_links(&cut_off.host, "up");
    agree("the end of the disturbance", Instant::now(), &machines);
}

#[test]
#[ignore = "needs root and iproute2"]
fn a_failed_join_names_the_problem_and_the_next_step() {
    let (networks, mut machines) = machines(2);
    let (first, second) = machines.split_at_mut(1);
    let first = &mut first[0];
    let second = &second[0];
    let invite = "consilience --store memories invite";
    let join = |ticket: &str| format!("consilience --store memories join {ticket}");

    first.host.remove_addresses();
    first.serve(SERVE);
    let (output, errors) = first.output(invite);
    print!("{errors}");
    assert!(errors.contains("connect the machine to a network"));
    let ticket = String::from_utf8(output.stdout).unwrap();
    second.fails(&join(&ticket), "create a new ticket");

    first.host.set_addresses(first.host.number);
    until("the ticket contains the new address", || {
        first.run(invite) != ticket
    });
    let ticket = first.run(invite);
    second.fails(&join(&ticket[..50]), "copy the whole text again");
    second.fails(&join("hello"), "copy the whole text");
    let new_ticket = first.run(&format!("{invite} --rotate"));
    second.fails(&join(&ticket), "join it with a new ticket");

    // Simulate a firewall that drops all packets to the port.
    let firewall = |state: &str| {
        for family in ["-4", "-6"] {
            first.host.ip(&format!(
                "{family} rule {state} sport 4747 ipproto tcp blackhole"
            ));
        }
    };
    firewall("add");
    second.fails(&join(&new_ticket), "no firewall blocks this port");
    firewall("del");
    first.kill();
    second.fails(&join(&new_ticket), "check that the node there runs");
    networks.set_links(&first.host, "down");
    second.fails(&join(&new_ticket), "check that the node there runs");
}

#[test]
#[ignore = "needs root and iproute2"]
fn idle_nodes_exchange_at_most_200_bytes_per_second() {
    let measure = |serve: &str| {
        let (networks, mut machines) = machines(2);
        join(&mut machines, serve);
        sleep(SETTLE_TIME);
        let before = networks.traffic(&machines[0].host);
        sleep(MEASUREMENT_TIME);
        let rate = (networks.traffic(&machines[0].host) - before) / MEASUREMENT_TIME.as_secs();
        println!("{rate} bytes per second with `{serve}`");
        rate
    };
    scope(|scope| {
        scope.spawn(|| measure(SERVE));
        assert!(measure(SERVE_WITHOUT_MDNS) <= IDLE_MAX);
    });
}
