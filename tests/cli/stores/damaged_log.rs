//! What the commands say and do on a node that has lost records of its log, and on its peers.

use std::fs;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use crate::assistants::mcp::client::Client;
use crate::operations::damage;
use crate::sync::cluster::{contains, has_pattern, messages};
use crate::{Served, consilience, fails, json, ok, run, until};

fn stores<const N: usize>(names: [&str; N]) -> (TempDir, [PathBuf; N]) {
    let folder = tempfile::tempdir().unwrap();
    let paths = names.map(|name| folder.path().join(name));
    (folder, paths)
}

fn write(store: &Path, id: &str) {
    ok(store, &["observe", id, "--text", &format!("text of {id}")]);
}

/// Damages the records with the text of a pattern, and deletes the index.
fn lose(store: &Path, id: &str) {
    damage(store, &format!("text of {id}"));
    fs::remove_dir_all(store.join("index")).unwrap();
}

fn dump(store: &Path) -> String {
    let path = store.with_extension("jsonl").to_str().unwrap().to_owned();
    ok(store, &["dump", "--all", "--output", &path]);
    path
}

fn stderr(store: &Path, arguments: &[&str]) -> String {
    String::from_utf8(run(store, arguments).stderr).unwrap()
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn both_sides_of_a_quarantine_name_the_repair_and_only_one_reports_damage() {
    let (_folder, [laptop, server]) = stores(["laptop", "server"]);
    let running = Served::start(&server, &["--name", "server"]);
    let ticket = ok(&server, &["invite", "--address", running.address()]);
    let node = Served::start(&laptop, &["--name", "laptop"]);
    ok(&laptop, &["join", ticket.trim(), "--yes"]);
    write(&laptop, "precious");
    ok(&laptop, &["wait"]);
    node.kill();
    write(&laptop, "unsent");
    lose(&laptop, "precious");

    let advice = fails(&laptop, 1, &["repair"]);
    assert!(advice.contains("not heard from the peer"), "{advice}");
    let refusal = fails(&laptop, 1, &["repair", "--accept-loss"]);
    assert!(
        refusal.contains("the peer") && refusal.contains("forget"),
        "{refusal}"
    );
    let warning = messages(&laptop, &["cite", "later", "ep-1", "ep-2"]);
    assert!(warning.contains("repair"), "{warning}");
    let warning = messages(&laptop, &["retract", "later", "ep-2"]);
    assert!(warning.contains("repair"), "{warning}");

    let _node = Served::start(&laptop, &["--name", "laptop"]);
    until("the pattern is restored", || {
        has_pattern(&laptop, "default", "precious")
    });
    for store in [&laptop, &server] {
        until("the quarantine is explained", || {
            let waited = run(store, &["wait", "--timeout", "1"]);
            assert!(!waited.status.success());
            String::from_utf8_lossy(&waited.stderr).contains("consilience repair")
        });
    }
    let waited = fails(&laptop, 13, &["wait"]);
    assert!(waited.contains("cannot sync with server"), "{waited}");
    let synced = fails(&laptop, 1, &["sync", running.address()]);
    assert!(synced.contains("consilience repair"), "{synced}");
    assert!(!has_pattern(&server, "default", "unsent"));
    ok(&server, &["verify"]);
    dump(&server);

    let advice = fails(&laptop, 1, &["repair"]);
    assert!(!advice.contains("not heard"), "{advice}");
    ok(&laptop, &["repair", "--accept-loss"]);
    ok(&laptop, &["wait"]);
    for id in ["precious", "unsent", "later"] {
        assert!(has_pattern(&server, "default", id), "{id}");
    }
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_revocation_on_a_damaged_node_applies_there_and_fails() {
    let (_folder, [damaged, other]) = stores(["damaged", "other"]);
    let running = [&damaged, &other].map(|store| Served::start(store, &[]));
    let ticket = ok(&damaged, &["invite", "--address", running[0].address()]);
    ok(&other, &["join", ticket.trim(), "--yes"]);
    write(&damaged, "tea");
    ok(&damaged, &["wait"]);
    let peer = json(&ok(&damaged, &["--json", "peers"]))["peer_id"].clone();
    drop(running);
    write(&damaged, "later");
    lose(&damaged, "tea");

    let _served = Served::start(&damaged, &[]);
    let revoked = run(&damaged, &["revoke", peer.as_str().unwrap()]);
    let message = String::from_utf8(revoked.stderr).unwrap();
    assert!(!revoked.status.success());
    assert!(
        message.contains("repeat this on a healthy node"),
        "{message}"
    );
    assert!(ok(&damaged, &["peers"]).contains("revoked"));
}

#[test]
fn repair_names_a_remote_until_it_has_answered() {
    let (folder, [first, second]) = stores(["first", "second"]);
    let remote = folder.path().join("remote");
    fs::create_dir(&remote).unwrap();
    let remote = remote.to_str().unwrap();
    let key = first.join("cluster.key");
    let exchange = [
        "exchange",
        remote,
        "--cluster-key",
        key.to_str().unwrap(),
        "--yes",
    ];
    write(&first, "tea");
    ok(&first, &["remote", "add", remote, "--yes"]);
    write(&first, "precious");
    ok(&first, &["sync"]);
    ok(&second, &exchange);
    write(&first, "unsent");
    lose(&first, "precious");

    let is_unheard = || fails(&first, 1, &["repair"]).contains("not heard from the remote");
    assert!(is_unheard());
    let synced = stderr(&first, &["sync"]);
    assert!(synced.contains("consilience repair"), "{synced}");
    assert!(is_unheard(), "the folder has no recent snapshot");

    ok(&second, &exchange);
    run(&first, &["sync"]);
    assert!(!is_unheard() && has_pattern(&first, "default", "precious"));
}

#[test]
fn an_unheard_remote_must_be_removed_and_an_unheard_folder_confirmed() {
    for is_saved in [false, true] {
        let (_folder, [store, remote]) = stores(["store", "remote"]);
        fs::create_dir(&remote).unwrap();
        let remote = remote.to_str().unwrap();
        write(&store, "precious");
        let verb: &[_] = if is_saved {
            &["remote", "add"]
        } else {
            &["exchange"]
        };
        ok(&store, &[verb, &[remote, "--yes"]].concat());
        write(&store, "unsent");
        lose(&store, "precious");

        let accept = ["repair", "--accept-loss", "--yes"];
        assert!(!run(&store, &accept[..2]).status.success());
        if is_saved {
            assert!(fails(&store, 1, &accept).contains("remote remove"));
            ok(&store, &["remote", "remove", remote]);
        }
        ok(&store, &accept);
        ok(&store, &["verify"]);
    }
}

#[test]
fn the_commands_report_a_lost_pattern_and_still_change_it() {
    let (_folder, [store]) = stores(["store"]);
    let ids = ["cited", "removed", "erased"];
    for id in ids.into_iter().chain(["intact"]) {
        write(&store, id);
    }
    ok(&store, &["compact"]);
    for id in ids {
        damage(&store, &format!("text of {id}"));
    }

    let listed = run(&store, &["ls", "--match", "text"]);
    assert!(!listed.status.success() && String::from_utf8_lossy(&listed.stdout).contains("intact"));
    for listing in [
        &["search", "text"][..],
        &["beliefs"],
        &["conflicts"],
        &["get", "--belief", "intact"],
    ] {
        let message = stderr(&store, listing);
        assert!(message.contains("damaged"), "{listing:?}: {message}");
        assert!(!run(&store, listing).status.success(), "{listing:?}");
    }
    assert!(String::from_utf8_lossy(&run(&store, &["search", "text"]).stdout).contains("intact"));
    assert!(stderr(&store, &["get", "cited"]).contains("damaged"));
    assert!(fails(&store, 1, &["search", "intact"]).contains("consilience repair"));
    ok(&store, &["cite", "cited", "ep-1"]);
    write(&store, "cited");
    ok(&store, &["remove", "removed"]);
    run(&store, &["erase", "erased", "--yes"]);
    assert_eq!(ok(&store, &["--json", "ls"]).lines().count(), 2);
}

#[test]
fn a_deletion_by_topic_or_belief_says_that_it_has_missed_lost_patterns() {
    let (_folder, [store]) = stores(["store"]);
    for (about, fact) in [
        ("Ada", "likes green"),
        ("Ada", "likes blue"),
        ("Ben", "likes red"),
    ] {
        ok(&store, &["remember", fact, "--about", about]);
    }
    write(&store, "tea");
    damage(&store, "likes green");
    fails(&store, 1, &["verify"]);

    let mut client = Client::start(consilience(&store).arg("mcp"));
    let found = client.call("search_nodes", &serde_json::json!({ "query": "likes" }));
    let deleted = client.call(
        "delete_entities",
        &serde_json::json!({ "entityNames": ["Ben"] }),
    );
    client.close();
    assert!(found.to_string().contains("likes blue") && found.to_string().contains("damaged"));
    assert!(deleted.to_string().contains("repeat this after the repair"));

    for deletion in [["--about", "Ada"], ["--belief", "tea"]] {
        let output = run(&store, &[&["remove", "--yes"], &deletion[..]].concat());
        let message = String::from_utf8(output.stderr).unwrap();
        assert!(
            !output.status.success() && message.contains("after the repair"),
            "{message}"
        );
    }
    assert_eq!(run(&store, &["--json", "ls"]).stdout, b"");
}

#[test]
fn a_repair_restores_no_erased_tenant_from_a_backup() {
    let (_folder, [store]) = stores(["store"]);
    let tenant = |arguments: &[&str]| ok(&store, &[&["--space", "tenant"], arguments].concat());
    tenant(&["observe", "door", "--text", "code 4711"]);
    let backup = dump(&store);
    tenant(&["erase", "--all", "--yes"]);
    tenant(&["observe", "unlucky", "--text", "text of unlucky"]);
    tenant(&["cite", "later", "ep-1"]);
    lose(&store, "unlucky");

    fails(&store, 1, &["repair"]);
    tenant(&["load", &backup]);
    assert!(!contains(&store, "code 4711"));
    ok(&store, &["repair", "--accept-loss"]);
    assert!(!has_pattern(&store, "tenant", "door") && has_pattern(&store, "tenant", "later"));
}

#[test]
fn a_restore_brings_back_an_erased_pattern_only_on_request() {
    let (_folder, [store]) = stores(["store"]);
    for id in ["door", "tea"] {
        write(&store, id);
    }
    let backup = dump(&store);
    ok(&store, &["erase", "door"]);
    ok(&store, &["remove", "tea"]);

    let warning = messages(&store, &["load", "--restore", &backup]);
    assert!(warning.contains("after this dump: 1."), "{warning}");
    ok(&store, &["get", "tea"]);
    fails(&store, 1, &["get", "door"]);
    ok(&store, &["load", "--restore", "--include-erased", &backup]);
    ok(&store, &["get", "door"]);

    // This backup has seen the erasure.
    let backup = dump(&store);
    ok(&store, &["remove", "door"]);
    assert!(!messages(&store, &["load", "--restore", &backup]).contains("erased"));
}

#[test]
fn neither_a_restore_nor_a_repair_brings_back_an_erased_fact() {
    let (_folder, [store]) = stores(["store"]);
    ok(&store, &["remember", "--about", "Ada", "Has asthma"]);
    let backup = dump(&store);
    let erase = || {
        let id = json(&ok(&store, &["--json", "search", "asthma"]))["pattern"].clone();
        ok(&store, &["erase", id.as_str().unwrap(), "--yes"]);
    };
    erase();
    let said = messages(&store, &["load", "--restore", &backup]);
    assert!(said.contains("skipped the patterns"), "{said}");
    assert!(!ok(&store, &["ls"]).contains("asthma"));

    ok(&store, &["load", "--restore", "--include-erased", &backup]);
    erase();
    write(&store, "unlucky");
    write(&store, "later");
    lose(&store, "unlucky");
    fails(&store, 1, &["repair"]);
    ok(&store, &["load", &backup]);
    assert!(!crate::sync::cluster::contains(&store, "asthma"));
}
