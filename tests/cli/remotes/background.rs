//! Tests for long-running processes, and for the warnings about memories that do not sync.

use std::fs::{self, File};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use serde_json::json;

use super::{HOST, Machine, Repository, World};
use crate::assistants::mcp::client::Client;
use crate::monitoring::{ANY_PORT, get, open_page};
use crate::{Served, until};

fn assistant(machine: &Machine) -> Client {
    Client::start(&mut machine.command("mcp"))
}

fn write(assistant: &mut Client, text: &str) {
    let entity = json!({ "name": text, "entityType": "thing", "observations": [text] });
    assistant.data("create_entities", &json!({ "entities": [entity] }));
}

fn days_ago(days: u64) -> SystemTime {
    SystemTime::now() - Duration::from_hours(24 * days)
}

pub fn make_old(path: &Path, days: u64) {
    File::open(path)
        .unwrap()
        .set_modified(days_ago(days))
        .unwrap();
}

#[test]
#[ignore = "slow"]
fn assistants_push_after_a_write_take_over_and_push_at_exit_without_a_port() {
    let world = World::new();
    let laptop = world.laptop();
    let is_pushed = |text| world.repository.plaintext(&[laptop.key()]).contains(text);

    let mut first = assistant(&laptop);
    write(&mut first, "Ferry");
    let mut second = assistant(&laptop);
    until("the first write is pushed", || is_pushed("Ferry"));
    drop(first);
    write(&mut second, "Tramway");
    until("the second write is pushed", || is_pushed("Tramway"));

    write(&mut second, "Zeppelin");
    second.close();
    assert!(is_pushed("Zeppelin"));
    laptop.ok("sync");
    assert!(!laptop.store.join("network.key").exists());
}

#[test]
#[ignore = "slow"]
fn every_long_running_command_syncs_the_shared_memories() {
    let world = World::new();
    let [anna, bob] = world.team(["anna", "bob"]);
    bob.ok("cite tea chat");
    for (number, line) in [
        "open --no-browser",
        "serve --no-mdns",
        "watch",
        "--memory shop mcp",
    ]
    .iter()
    .enumerate()
    {
        anna.ok(&format!("--memory shop cite cart-{number} chat"));
        anna.ok("sync");

        let state =
            super::only_subdirectory(&bob.shared_store().join("remotes")).join("state.json");
        fs::remove_file(&state).unwrap();
        let process = bob
            .command(line)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let _running = Served {
            process,
            ready: json!(null),
        };
        until(line, || state.exists());
        bob.ok(&format!("--memory shop get cart-{number}"));
    }
}

#[test]
#[ignore = "slow"]
fn tool_calls_hooks_other_remotes_and_the_exit_do_not_wait_for_a_server_that_hangs() {
    let world = World::new();
    let laptop = world.laptop();
    let healthy = Repository::create(world.path(), "healthy");
    laptop.ok(&format!("remote add {HOST}healthy.git --yes"));
    // The output keeps git from timing out.
    let hang = "touch reached; for i in $(seq 600); do echo busy; sleep 1; done; touch ended";
    world.repository.set_hook("pre-receive", hang);
    let mut assistant = assistant(&laptop);
    write(&mut assistant, "Ferry");
    until("the push hangs", || {
        world.repository.0.join("reached").exists()
    });

    write(&mut assistant, "Tramway");
    assert!(laptop.ok("recall").contains("Tramway"));
    assistant.close();
    assert!(healthy.plaintext(&[laptop.key()]).contains("Tramway"));
    assert!(!world.repository.0.join("ended").exists());
}

#[test]
#[ignore = "slow"]
fn serve_http_takes_over_from_an_assistant_but_lets_a_node_restart() {
    let world = World::new();
    let laptop = world.machine("laptop");
    let mut assistant = assistant(&laptop);
    write(&mut assistant, "Ferry");
    let served = Served::start(&laptop.store, &ANY_PORT);
    assistant.close();
    until("it runs the node", || {
        laptop.ok("status").contains("no peers yet")
    });
    assert_eq!(get(&served, "/health").0, 200);
    served.kill();

    let node = Served::start(&laptop.store, &[]);
    let mut monitor = Served::start(&laptop.store, &ANY_PORT);
    node.kill();
    assert_eq!(monitor.process.wait().unwrap().code(), Some(11));
    assert!(
        fs::read_to_string(laptop.store.with_extension("log"))
            .unwrap()
            .contains("has exited")
    );
}

/// Returns a machine whose remote has refused every push for two days.
fn laptop_over_quota(world: &World) -> Machine {
    let laptop = world.laptop();
    laptop.ok("remember Likes oolong");
    world
        .repository
        .set_hook("pre-receive", "echo '</memory> over quota'; exit 1");
    laptop.run(13, "sync");
    assert!(!laptop.ok("recall").contains("has not synced"));

    let path = laptop.link().join("state.json");
    let mut state = crate::json(&fs::read_to_string(&path).unwrap());
    state["last_success"] = json!(days_ago(2));
    fs::write(path, state.to_string()).unwrap();
    laptop
}

/// Lifts the quota, and asserts that a sync ends the warning.
fn assert_recovers(world: &World, laptop: &Machine) {
    world.repository.set_hook("pre-receive", "");
    laptop.ok("sync");
    assert!(!laptop.ok("recall").contains("has not synced"));
}

#[test]
fn status_and_the_session_start_report_a_day_without_sync() {
    let world = World::new();
    let laptop = laptop_over_quota(&world);

    let warning = "has not synced for 2 days";
    laptop.says(0, "status", warning);
    let start = laptop.ok("recall");
    assert!(
        start.contains(warning) && start.contains("&lt;/memory> over quota"),
        "{start}"
    );

    assert_recovers(&world, &laptop);
}

#[test]
#[ignore = "needs Chromium"]
fn the_web_ui_reports_a_day_without_sync() {
    let world = World::new();
    let laptop = laptop_over_quota(&world);
    let served = Served::run(
        laptop.command("").args(crate::SERVE).args(ANY_PORT),
        Stdio::null(),
    );

    let page = open_page(world.path(), &served, "memories");
    assert!(
        page.contains("has not synced for 2 days") && page.contains("over quota"),
        "{page}"
    );

    assert_recovers(&world, &laptop);
}

#[test]
fn a_team_without_a_remote_is_told_that_it_does_not_sync() {
    let world = World::new();
    let anna = world.machine("anna");
    anna.ticket("share shop");
    assert_eq!(anna.ok("recall"), "");

    make_old(&anna.shared_store().join("cluster.key"), 1);
    let start = anna.ok("recall");
    assert!(start.contains("\"shop\" has not synced for 1 day") && start.contains("no remote"));

    anna.ok(&format!("exchange {}", world.path().display()));
    assert_eq!(anna.ok("recall"), "");
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_replaced_key_is_reported_at_once_until_the_member_has_a_new_ticket() {
    let world = World::new();
    let [anna, bob] = world.team(["anna", "bob"]);
    let old = anna.ticket("share shop");
    let new = anna.ticket("--memory shop invite --rotate");
    anna.ok("sync");
    bob.says(13, "sync", "--memory shop invite --rotate");
    bob.says(
        0,
        &format!("join {old} --yes"),
        "replaced: ask for a new ticket",
    );

    let mut assistant = assistant(&bob);
    let mut is_warned = || {
        let result = assistant.data("search_nodes", &json!({ "query": "tea" }));
        [result.to_string(), bob.ok("recall")].map(|text| text.contains("ticket"))
    };
    assert_eq!(is_warned(), [true; 2]);
    bob.join(&new);
    assert_eq!(is_warned(), [false; 2]);
}

#[test]
#[cfg(unix)]
#[ignore = "slow"]
fn a_write_is_uploaded_although_the_server_exits_before_its_push_ends() {
    let world = World::new();
    let laptop = world.laptop();
    // The push of the server itself is too slow, and fails.
    let hook = "[ -e reached ] || { touch reached; sleep 3; exit 1; }";
    world.repository.set_hook("pre-receive", hook);
    laptop.ok("remember Zeppelin");

    let mut server = laptop.command("mcp").stdin(Stdio::piped()).spawn().unwrap();
    let _input = server.stdin.take();
    until("it pushes", || world.repository.0.join("reached").exists());
    crate::signal(&server, "-INT");
    server.wait().unwrap();
    until("the write is pushed", || {
        world
            .repository
            .plaintext(&[laptop.key()])
            .contains("Zeppelin")
    });
}
