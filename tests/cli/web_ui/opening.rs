//! Tests for `consilience open`, and for the addresses that `--http` accepts.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde_json::json;

use super::browser::Browser;
use crate::monitoring::{get, post};
use crate::{Served, consilience, fails, json as parse, ok, signal, until};

/// A running `consilience open`.
struct Opened {
    served: Served,
    token: String,
}

impl Opened {
    /// Starts the command with these variables, and writes its messages to `open.log`.
    fn start(store: &Path, args: &[&str], variables: &[(&str, &OsStr)]) -> Self {
        let folder = store.parent().unwrap();
        let mut command = consilience(store);
        command
            .args(["open", "--json"])
            .args(args)
            .env_remove("BROWSER")
            .envs([("HOME", folder), ("TMPDIR", folder)])
            .envs(variables.iter().copied());
        let log = File::create(folder.join("open.log")).unwrap();
        let mut served = Served::run(&mut command, log.into());

        let url = served.ready["url"].as_str().unwrap().to_owned();
        let (base, token) = url.split_once("memories?token=").unwrap();
        assert!(base.starts_with("http://127.0.0.1:"), "{url}");
        served.ready["http"] = base.into();
        Self {
            served,
            token: token.into(),
        }
    }

    fn memories(&self) -> (u16, String) {
        get(
            &self.served,
            &format!("/memories.json?token={}", self.token),
        )
    }

    fn add(&self, space: &str, text: &str) {
        let body = json!({ "action": "add", "space": space, "text": text });
        let path = format!("/change.json?token={}", self.token);
        assert_eq!(post(&self.served, &path, "", &body).0, 200);
    }
}

/// Creates a program that records its arguments, one per line, for [`recorded_arguments`].
fn recorder(folder: &Path, name: &str) -> PathBuf {
    let path = folder.join(name);
    fs::write(
        &path,
        "#!/bin/sh\nprintf '%s\\n' \"$@\" > \"$HOME/arguments\"\n",
    )
    .unwrap();
    fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
    path
}

fn recorded_arguments(folder: &Path) -> Vec<String> {
    let read = || fs::read_to_string(folder.join("arguments")).unwrap_or_default();
    until("the browser has started", || read().contains(".html\n"));
    read().lines().map(Into::into).collect()
}

#[test]
fn the_browser_gets_the_token_through_a_private_file_that_is_deleted_on_exit() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    ok(&store, &["remember", "Likes tea"]);
    let program = recorder(folder.path(), "my browser");
    let mut opened = Opened::start(&store, &[], &[("BROWSER", program.as_os_str())]);

    let [page] = &recorded_arguments(folder.path())[..] else {
        panic!("expected one argument")
    };
    assert!(!page.contains(&opened.token));
    assert_eq!(fs::metadata(page).unwrap().permissions().mode() & 0o077, 0);

    signal(&opened.served.process, "-INT");
    assert!(opened.served.process.wait().unwrap().success());
    assert!(!Path::new(page).exists());
}

#[test]
#[ignore = "needs Chromium"]
fn the_private_file_leads_to_a_page_that_can_make_changes() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    ok(&store, &["remember", "Likes tea"]);
    let program = recorder(folder.path(), "browser");
    let _opened = Opened::start(&store, &[], &[("BROWSER", program.as_os_str())]);

    let page = &recorded_arguments(folder.path())[0];
    let mut browser = Browser::open(&format!("file://{page}"));
    browser.wait_for("#memories", "Likes tea");
    browser.click("button", "Delete");
    browser.wait_for("#done", "Deleted: ");
}

#[test]
fn browser_may_list_several_commands_with_arguments() {
    let folder = tempfile::tempdir().unwrap();
    let program = recorder(folder.path(), "browser");
    let list = format!("/no/such/browser:{} --page=%s --new", program.display());
    let _opened = Opened::start(
        &folder.path().join("store"),
        &[],
        &[("BROWSER", list.as_ref())],
    );

    let arguments = recorded_arguments(folder.path());
    assert!(Path::new(arguments[0].strip_prefix("--page=").unwrap()).is_file());
    assert_eq!(arguments[1..], ["--new"]);
}

#[test]
fn without_the_variable_the_default_browser_is_started() {
    let folder = tempfile::tempdir().unwrap();
    recorder(folder.path(), "xdg-open");
    recorder(folder.path(), "open");
    let path = [("PATH", folder.path().as_os_str())];
    let opened = Opened::start(&folder.path().join("store"), &[], &path);

    let page = fs::read_to_string(&recorded_arguments(folder.path())[0]).unwrap();
    assert!(
        page.contains(opened.served.ready["url"].as_str().unwrap()),
        "{page}"
    );
}

#[test]
fn a_browser_that_fails_is_reported_and_the_url_still_works() {
    for (browser, message) in [
        ("/no/such/browser", "cannot start /no/such/browser"),
        ("false", "false failed"),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let variables = [("BROWSER", browser.as_ref())];
        let opened = Opened::start(&folder.path().join("store"), &[], &variables);
        until(message, || {
            let log = fs::read_to_string(folder.path().join("open.log"));
            log.unwrap().contains(message)
        });
        assert_eq!(opened.memories().0, 200);
    }
}

#[test]
fn reading_needs_a_token_that_is_valid_for_one_run() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let first = Opened::start(&store, &["--no-browser"], &[]).token;
    let second = Opened::start(&store, &["--no-browser"], &[]);

    assert_eq!(second.memories().0, 200);
    for path in ["/memories.json", &format!("/memories.json?token={first}")] {
        assert_eq!(get(&second.served, path).0, 401, "{path}");
    }
}

#[test]
#[ignore = "slow"]
fn open_attaches_to_a_node_and_takes_over_syncing_only_its_spaces() {
    let folder = tempfile::tempdir().unwrap();
    let [store, peer] = ["store", "peer"].map(|name| folder.path().join(name));
    let other = Served::start(&peer, &[]);
    let ticket = ok(&peer, &["invite", "--address", other.address()]);
    ok(&store, &["join", ticket.trim()]);
    ok(&store, &["remember", "--space", "diary", "Sleeps badly"]);
    let owner = Served::start(&store, &["--space", "default"]);

    let opened = Opened::start(&store, &["--no-browser"], &[]);
    assert!(opened.memories().1.contains("Sleeps badly"));
    owner.kill();
    opened.add("default", "Likes tea");
    until("the peer has the new fact", || {
        ok(&peer, &["dump", "--all"]).contains("Likes tea")
    });
    ok(&store, &["wait"]);
    assert!(!ok(&peer, &["dump", "--all"]).contains("Sleeps badly"));
}

#[test]
fn open_syncs_the_spaces_that_join_has_saved() {
    let folder = tempfile::tempdir().unwrap();
    let [store, peer] = ["store", "peer"].map(|name| folder.path().join(name));
    let other = Served::start(&peer, &[]);
    let ticket = ok(&peer, &["invite", "--address", other.address()]);
    ok(&store, &["join", ticket.trim(), "--replicate", "default"]);
    ok(&store, &["remember", "--space", "diary", "Sleeps badly"]);

    for (options, text) in [
        (&["--no-browser"][..], "Likes tea"),
        (&["--no-browser", "--sync"], "Likes jazz"),
    ] {
        let opened = Opened::start(&store, options, &[]);
        assert!(opened.memories().1.contains("Sleeps badly"));
        opened.add("default", text);
        ok(&store, &["wait"]);
        let dump = ok(&peer, &["dump", "--all"]);
        assert!(dump.contains(text) && !dump.contains("Sleeps badly"));
    }
}

#[test]
fn the_named_space_is_proposed_for_new_memories_unless_it_is_local() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let error = fails(&store, 2, &["open", "--no-browser", "--space", ".private"]);
    assert!(error.contains("local spaces"), "{error}");

    let opened = Opened::start(&store, &["--no-browser", "--space", "shop"], &[]);
    assert_eq!(parse(&opened.memories().1)["space_for_additions"], "shop");
}

#[test]
fn http_accepts_a_port_or_localhost_and_binds_them_to_loopback() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    for address in ["0", "localhost:0", "LOCALHOST:0", "127.0.0.1:0"] {
        let served = Served::start(&store, &["--http", address]);
        let url = served.ready["http"].as_str().unwrap();
        assert!(url.starts_with("http://127.0.0.1:"), "{address}: {url}");
        assert_eq!(get(&served, "/memories").0, 200);
    }
    for address in ["65536", "localhost", "localhost:", "laptop:9747", ""] {
        let error = fails(&store, 2, &["serve", "--http", address]);
        assert!(error.contains("localhost:PORT"), "{error}");
    }
}
