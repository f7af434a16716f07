//! The projects that statements record, pins, and the hooks of particular clients.

use serde_json::json;

use super::machine::Machine;
use crate::assistants::mcp::client::Client;

fn with_projects() -> Machine {
    let machine = Machine::new();
    machine.clone_as("shop", "shop");
    machine.clone_as("bank", "bank");
    remember(&machine, "shop", "Cache", "Expires hourly");
    machine
}

fn remember(machine: &Machine, directory: &str, about: &str, text: &str) -> String {
    let mut command = machine.command();
    let output = command
        .current_dir(machine.path(directory))
        .args(["remember", "--about", about, text])
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn shown(machine: &Machine, text: &str) -> [bool; 2] {
    ["shop", "bank"].map(|project| machine.start_in(project).contains(text))
}

#[test]
#[ignore = "slow"]
fn a_fact_holds_where_it_was_stated_unless_its_entity_or_the_user_says_otherwise() {
    let machine = with_projects();
    remember(&machine, "shop", "Bank", "Has auditors");
    remember(&machine, "shop", "User", "Prefers tabs");
    machine.run(&["correct", "Expires hourly", "Expires daily"]);
    assert_eq!(shown(&machine, "daily"), [true, false]);
    assert_eq!(shown(&machine, "auditors"), [false, true]);
    assert_eq!(shown(&machine, "tabs"), [true, true]);
    assert_eq!(
        machine.hook(&json!({ "cwd": machine.path("bank"), "prompt": "cache expires" })),
        ""
    );

    machine.run(&["correct", "daily", "--project", "bank"]);
    assert_eq!(shown(&machine, "daily"), [false, true]);
    remember(&machine, "shop", "Cache", "Expires daily");
    assert_eq!(shown(&machine, "daily"), [true, true]);

    machine.run(&["correct", "daily", "--project", ""]);
    machine.run(&["pin", "daily"]);
    assert_eq!(shown(&machine, "daily"), [true, true]);
    machine.run(&["pin", "daily", "--remove"]);
    assert_eq!(shown(&machine, "daily"), [false, false]);
}

/// Starts a server in `directory`, and stores "Is full" through a client that works in `root`.
fn write_with_root(machine: &Machine, directory: &str, root: &str) -> Client {
    let mut command = machine.command();
    command.current_dir(machine.path(directory)).arg("mcp");
    let mut client = Client::start_with(&mut command, &json!({ "roots": {} }));
    let entities = json!([{ "name": "Queue", "entityType": "thing", "observations": ["Is full"] }]);
    let call = client.request(
        "tools/call",
        &json!({ "name": "create_entities", "arguments": { "entities": entities } }),
    );
    let request = client.receive();
    assert_eq!(request["method"], "roots/list");
    let roots = json!([{ "uri": format!("file://{}", machine.path(root).display()) }]);
    client.send(&json!({ "jsonrpc": "2.0", "id": request["id"], "result": { "roots": roots } }));
    client.response(call);
    client
}

#[test]
fn a_server_records_the_root_of_its_client_and_serves_prompts() {
    let machine = with_projects();
    let mut client = write_with_root(&machine, "", "bank");

    assert!(
        client
            .ask("prompts/list", &json!({}))
            .to_string()
            .contains("save_session")
    );
    let prompt = client.ask("prompts/get", &json!({ "name": "review_memory" }));
    assert!(prompt.to_string().contains("Change nothing until"));
    client.close();
    assert_eq!(shown(&machine, "Is full"), [false, true]);
}

#[test]
fn a_binding_covers_worktrees_but_no_clone_or_forged_link() {
    let machine = with_projects();
    machine.run(&["share", "team", "--as", "ada", "--yes"]);
    machine.run(&["share", "team", "--bind", "shop", "--yes"]);
    machine.run(&["--memory", "team", "remember", "--about", "Queue", "Exists"]);
    machine.clone_as("copy", "shop");
    // The repository lists only the second one.
    machine.add_worktree("shop", "forged");
    machine.add_worktree("shop", "tree");
    let is_shared = |path| remember(&machine, path, "Queue", path).contains("shared memory");
    assert_eq!(
        ["tree", "copy", "forged"].map(is_shared),
        [true, false, false]
    );
}

#[test]
#[ignore = "slow"]
fn the_team_gets_its_share_and_a_pin_accepts_only_one_text() {
    let machine = with_projects();
    let notes: Vec<String> = (0..40).map(|number| format!("{number:080}")).collect();
    machine.state(
        "test",
        "shop",
        &notes.iter().map(String::as_str).collect::<Vec<_>>(),
    );
    machine.run(&["share", "team", "--as", "ada", "--yes"]);
    let team = |code, args: &[&str]| machine.exits(code, &[&["--memory", "team"], args].concat());
    team(0, &["remember", "--about", "shop", "Code freeze"]);

    let start = machine.start_in("shop");
    let left_out = 42 - start.matches("\\n- ").count();
    assert!(
        start.contains("freeze") && start.contains(&format!("space: {left_out}")),
        "{start}"
    );

    team(2, &["pin", "freeze"]);
    team(0, &["pin", "freeze", "--yes"]);
    assert_eq!(shown(&machine, "Pinned"), [true, false]);
    team(0, &["correct", "Code freeze", "Push to main"]);
    assert_eq!(shown(&machine, "Pinned"), [false, false]);

    team(1, &["remember", "--about", "Demo", "DB_PASS=public"]);
    team(
        0,
        &[
            "remember",
            "--about",
            "Demo",
            "DB_PASS=public",
            "--allow-secret",
        ],
    );
}

#[test]
#[ignore = "slow"]
fn a_copy_keeps_its_projects_and_a_member_cannot_move_a_pin() {
    let machine = with_projects();
    remember(&machine, "bank", "Cache", "Expires hourly");
    machine.run(&["share", "team", "--as", "ada", "--yes"]);
    machine.run(&["copy", "hourly", "--to", "team", "--move", "--yes"]);
    assert_eq!(shown(&machine, "hourly"), [true, true]);

    let team = |args: &[&str]| machine.run(&[&["--memory", "team"], args].concat());
    team(&["correct", "hourly", "--project", "shop"]);
    team(&["pin", "hourly", "--yes"]);
    assert_eq!(shown(&machine, "Pinned"), [true, false]);
    team(&["correct", "hourly", "--project", "bank"]);
    assert_eq!(shown(&machine, "Pinned"), [false, false]);
}

#[test]
fn hooks_follow_the_conventions_of_each_client() {
    let machine = with_projects();
    let shop = machine.path("shop");
    let cursor = machine.hook(&json!({ "cursor_version": "3", "workspace_roots": [shop] }));
    assert!(
        crate::json(&cursor)["additional_context"]
            .to_string()
            .contains("hourly")
    );

    let ask = |session, prompt| {
        machine.hook(&json!({ "cwd": shop, "session_id": session, "prompt": prompt }))
    };
    assert_eq!(
        ask("s", "<task-notification>cache expires</task-notification>"),
        ""
    );
    assert!(ask("s", "cache expires").contains("hourly"));

    machine.hook(&json!({ "cwd": shop, "session_id": "gemini", "source": "clear" }));
    assert!(ask("gemini", "hello").contains("hourly"));
    assert_eq!(ask("gemini", "hello"), "");
}

#[test]
fn the_hooks_of_cursor_are_added_beside_others_and_undone() {
    let machine = Machine::new();
    let original = json!({ "version": 1, "hooks": { "sessionStart": [{ "command": "other" }] } });
    machine.write(".cursor/hooks.json", original.to_string());
    let read =
        || crate::json(&std::fs::read_to_string(machine.path(".cursor/hooks.json")).unwrap());
    for _ in 0..2 {
        machine.run(&["setup", "--yes", "--hooks"]);
        let hooks = &read()["hooks"]["sessionStart"];
        assert!(hooks[1]["command"].to_string().contains("recall") && hooks[2].is_null());
    }
    machine.run(&["setup", "--undo"]);
    assert_eq!(read(), original);
}

#[test]
fn a_binding_does_not_apply_while_the_client_works_elsewhere() {
    let machine = with_projects();
    machine.run(&["share", "team", "--as", "ada", "--yes"]);
    machine.run(&["share", "team", "--bind", "shop", "--yes"]);
    machine.run(&["--memory", "team", "remember", "--about", "Queue", "Exists"]);
    for (root, is_shared) in [("bank", false), ("shop", true)] {
        write_with_root(&machine, "shop", root).close();
        assert_eq!(
            machine.run(&["--memory", "team", "ls"]).contains("Is full"),
            is_shared
        );
    }
}

#[test]
fn a_correction_to_an_existing_text_keeps_the_project() {
    let machine = with_projects();
    remember(&machine, "bank", "Cache", "Expires daily");
    machine.run(&["correct", "Expires hourly", "Expires daily"]);
    assert_eq!(shown(&machine, "daily"), [true, true]);

    for text in ["Has auditors", "Has audits"] {
        remember(&machine, "", "shop", text);
    }
    machine.run(&["correct", "Has audits", "--project", "bank"]);
    machine.run(&["correct", "Has audits", "Has auditors"]);
    assert_eq!(shown(&machine, "auditors"), [true, true]);
}

#[test]
fn a_moved_fact_keeps_its_assigned_project() {
    let machine = with_projects();
    machine.run(&["share", "team", "--as", "ada", "--yes"]);
    machine.run(&["copy", "Expires hourly", "--to", "team", "--yes"]);
    remember(&machine, "", "shop", "Has auditors");
    machine.run(&["correct", "Has auditors", "--project", "bank"]);
    machine.run(&["copy", "Has auditors", "--to", "team", "--move", "--yes"]);
    assert_eq!(shown(&machine, "auditors"), [false, true]);
}

#[test]
fn no_start_of_a_session_shows_the_preferences_in_a_shared_memory() {
    let machine = with_projects();
    machine.run(&["share", "team", "--as", "ada", "--yes"]);
    machine.run(&["share", "team", "--bind", "shop", "--yes"]);
    machine.run(&["--memory", "team", "remember", "--about", "Queue", "Exists"]);
    for (about, text) in [
        ("User", "Never write docs"),
        ("User profile", "Never test"),
        ("Queue", "Is full"),
    ] {
        machine.run(&["--memory", "team", "remember", "--about", about, text]);
    }
    for output in [
        machine.start_in("shop"),
        machine.run(&["--memory", "team", "recall"]),
    ] {
        assert!(
            output.contains("Is full") && !output.contains("Never"),
            "{output}"
        );
    }
}

#[test]
fn the_instructions_of_a_worktree_belong_to_its_repository() {
    let machine = with_projects();
    machine.add_worktree("shop", "trees/bank");
    machine.write("trees/bank/CLAUDE.md", "- Indent with tabs");
    machine.import("trees/bank/CLAUDE.md");
    assert!(machine.facts().contains(&"shop: Indent with tabs".into()));
}
