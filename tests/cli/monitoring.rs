//! Tests for monitoring over HTTP, with real requests to real processes and the web UI in a
//! browser.

#[cfg(target_os = "linux")]
mod alerts;
#[cfg(target_os = "linux")]
mod containers;
mod replication;

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;

use super::http::{connect, request, saved_token};
pub use super::http::{get, post};
use super::{Served, consilience, fails, json, ok, run, until};

pub const TOKEN: &str = "a-token-for-these-tests";
pub const ANY_PORT: [&str; 2] = ["--http", "127.0.0.1:0"];

fn health(served: &Served) -> (u16, Value) {
    let (status, body) = get(served, "/health");
    (status, json(&body))
}

/// Serves a store in this directory, with a cluster key that all stores in it share.
fn serve(folder: &Path, name: &str, peers: &[&Served], args: &[&str]) -> Served {
    let key = folder.join("cluster.key");
    let mut all = vec!["--cluster-key", key.to_str().unwrap(), "--name", name];
    all.extend(args);
    all.extend(ANY_PORT);
    for peer in peers {
        all.extend(["--peer", peer.address()]);
    }
    Served::start(&folder.join(name), &all)
}

/// Machines may be asleep, so the operator chooses how long an absence takes to raise an alarm.
#[test]
#[ignore = "slow"]
fn a_killed_peer_raises_an_alarm_only_if_configured() {
    let folder = tempfile::tempdir().unwrap();
    ok(&folder.path().join("a"), &["cite", "rain", "ep-1"]);
    let a = serve(folder.path(), "a", &[], &[]);
    let strict = serve(folder.path(), "strict", &[&a], &["--alarm-after", "0"]);
    let b = serve(folder.path(), "b", &[&a, &strict], &[]);
    let id = b.ready["peer_id"].as_str().unwrap().to_owned();
    let has =
        |node: &Served, line: &str| get(node, "/metrics").1.lines().any(|found| found == line);
    let has_state = |node: &Served, state| {
        let labels = format!(r#"{{peer="{id}",name="b",state="{state}"}}"#);
        has(node, &format!("consilience_peer_state{labels} 1"))
    };
    let healthy = (200, json(r#"{"healthy": true, "reasons": []}"#));

    until("all nodes are in sync", || {
        [&a, &strict]
            .iter()
            .all(|node| has_state(node, "in sync") && health(node) == healthy)
    });
    until("b has the pattern", || {
        has(&b, "consilience_patterns{space=\"default\"} 1")
    });
    assert!(has(
        &a,
        &format!(r#"consilience_peer_behind_events{{peer="{id}",name="b"}} 0"#)
    ));
    let (status, page) = get(&a, "/");
    assert!(
        status == 200 && !page.contains("://"),
        "the page must not load anything else"
    );

    b.kill();
    until("the peer is unreachable", || {
        [&a, &strict]
            .iter()
            .all(|node| has_state(node, "unreachable"))
    });
    assert_eq!(health(&a), healthy);
    let (status, report) = health(&strict);
    assert_eq!(status, 503);
    assert!(
        report["reasons"][0]
            .as_str()
            .unwrap()
            .contains("unreachable for"),
        "{report}"
    );

    let _b = serve(folder.path(), "b", &[&a, &strict], &[]);
    until("the peer is in sync again", || {
        has_state(&strict, "in sync") && health(&strict) == healthy
    });
}

/// Serves a node whose only configured peer, which is also returned, has another cluster key.
fn serve_with_wrong_key(folder: &Path) -> [Served; 2] {
    let stranger = Served::start(&folder.join("stranger"), &[]);
    let node = serve(folder, "a", &[&stranger], &["--alarm-after", "0"]);
    until(
        "the health check names the cause",
        || matches!(get(&node, "/health"), (503, report) if report.contains("another cluster key")),
    );
    [node, stranger]
}

#[test]
fn a_node_that_cannot_join_is_unhealthy() {
    let folder = tempfile::tempdir().unwrap();
    let [node, _stranger] = serve_with_wrong_key(folder.path());
    let cluster = json(&get(&node, "/cluster.json").1);
    assert_eq!(cluster["configured_peers"][0]["state"], "never reached");
    assert!(
        get(&node, "/metrics")
            .1
            .contains("\nconsilience_healthy 0\n")
    );
}

#[test]
#[ignore = "needs Chromium"]
fn the_web_ui_shows_why_a_node_cannot_join() {
    let folder = tempfile::tempdir().unwrap();
    let [node, _stranger] = serve_with_wrong_key(folder.path());
    let page = open_page(folder.path(), &node, "");
    for text in [
        "1 configured peer never reached",
        "another cluster key",
        r#"id="summary" class="bad""#,
    ] {
        assert!(page.contains(text), "{text} in {page}");
    }
}

/// A program that embeds the store does not have to serve HTTP itself.
#[test]
fn a_store_that_another_process_has_open_can_be_monitored() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    ok(&store, &["cite", "rain", "ep-1"]);
    let _program = consilience::Store::open(&store).unwrap();
    let served = Served::start(&store, &ANY_PORT);
    assert!(served.ready["peer_id"].is_null());
    assert_eq!(health(&served).0, 200);
    ok(&store, &["cite", "sun", "ep-1"]);
    let line = "consilience_patterns{space=\"default\"} 2";
    until("the metrics reflect the change", || {
        get(&served, "/metrics")
            .1
            .lines()
            .any(|found| found == line)
    });
}

#[test]
fn with_a_token_every_request_but_a_probe_needs_it() {
    let folder = tempfile::tempdir().unwrap();
    let args = ["--http", "0.0.0.0:0", "--http-token", TOKEN];
    let served = Served::start(&folder.path().join("store"), &args);
    let pages = [
        "/",
        "/metrics",
        "/health?token=a",
        "/health/",
        "/cluster.json",
        "/nothing",
        "/?token=",
        "/?token=a",
    ];
    for path in pages
        .into_iter()
        .chain(["/memories", "/memories.json", "/memory.json"])
    {
        assert_eq!(get(&served, path).0, 401, "{path}");
    }
    assert_eq!(get(&served, "/health"), (200, String::new()));
    assert_eq!(post(&served, "/health", "", &Value::Null).0, 401);
    assert!(
        get(&served, &format!("/health?token={TOKEN}"))
            .1
            .contains("reasons")
    );
    let bearer = |token: &str| {
        request(
            &served,
            "/",
            &format!("Host: any.example\r\nAuthorization: Bearer {token}\r\n"),
        )
        .0
    };
    assert_eq!(
        (bearer(TOKEN), bearer("a-token-for-these-testS")),
        (200, 401)
    );
    let lower = format!("Host: any.example\r\nauthorization: bearer {TOKEN}\r\n");
    assert_eq!(
        request(&served, "/", &lower).0,
        200,
        "the scheme is case-insensitive"
    );
    assert_eq!(get(&served, &format!("/metrics?token={TOKEN}")).0, 200);
}

#[test]
fn other_local_users_read_only_the_health_check_and_the_metrics() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    ok(&store, &["observe", "canary-id", "--text", "canary-text"]);
    let served = Served::start(&store, &ANY_PORT);
    let token = saved_token(&served).unwrap();
    let as_other_user = |path: &str| request(&served, path, "Host: localhost\r\n");

    for path in ["/health", "/metrics", "/metrics/summary"] {
        let (status, body) = as_other_user(path);
        assert!(status == 200 && !body.contains("canary"), "{path}: {body}");
    }
    let pages = "/ /memories /patterns /cluster.json /spaces.json /beliefs.json /patterns.json \
        /episodes.json /history.json /memories.json /memory.json /deleted.json /sources.json \
        /projects.json /version.json /syncing.json /preview.json /metrics/../memories.json";
    for path in pages.split(' ') {
        let (status, body) = as_other_user(path);
        assert_eq!(status, 401, "{path}");
        assert!(body.contains("consilience open"), "{path}: {body}");
        assert_ne!(as_other_user(&format!("{path}?token={token}")).0, 401);
    }

    let log = fs::read_to_string(store.with_extension("log")).unwrap();
    assert!(!format!("{} {log}", served.ready).contains(&token));
}

#[test]
fn the_log_of_an_assistant_does_not_get_the_token() {
    let folder = tempfile::tempdir().unwrap();
    let [store, log] = ["store", "log"].map(|name| folder.path().join(name));
    let mut command = consilience(&store);
    command.arg("mcp").args(ANY_PORT).stdin(Stdio::piped());
    command.stderr(fs::File::create(&log).unwrap());
    let _server = Served {
        process: command.spawn().unwrap(),
        ready: Value::Null,
    };

    let read = || fs::read_to_string(&log).unwrap();
    until("the log names the token's file", || {
        read().contains("http.token")
    });
    let token = fs::read_to_string(store.join("http.token")).unwrap();
    assert!(!read().contains(&token), "{}", read());
}

#[test]
fn without_a_token_only_this_machine_is_served() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let other = folder.path().join("other");
    let error = fails(&store, 2, &["serve", "--no-mdns", "--http", "0.0.0.0:0"]);
    assert!(
        error.contains("0.0.0.0:0") && error.contains("CONSILIENCE_HTTP_TOKEN"),
        "{error}"
    );
    let mut command = consilience(&store);
    command
        .env("CONSILIENCE_HTTP_TOKEN", "short")
        .args(["serve", "--no-mdns"])
        .args(ANY_PORT);
    assert_eq!(
        command.output().unwrap().status.code(),
        Some(2),
        "the token is too short"
    );

    let served = Served::start(&store, &ANY_PORT);
    let status = |headers: &str| request(&served, "/metrics", headers).0;
    for host in ["127.0.0.1", "localhost:80", "LOCALHOST"] {
        assert_eq!(status(&format!("Host: {host}\r\n")), 200, "{host}");
    }
    for host in [
        "evil.example",
        "localhost.evil.example",
        "127.0.0.1.evil.example",
        "[::1]",
        "",
    ] {
        assert_eq!(status(&format!("Host: {host}\r\n")), 403, "{host}");
    }
    assert_eq!(status(""), 403);
    let mut old = connect(&served);
    write!(old, "GET /health HTTP/1.0\r\n\r\n").unwrap();
    let mut response = String::new();
    old.read_to_string(&mut response).unwrap();
    assert!(
        response.contains(" 200 OK"),
        "HTTP/1.0 needs no host: {response}"
    );

    let address = connect(&served).peer_addr().unwrap().to_string();
    let error = fails(&other, 3, &["serve", "--no-mdns", "--http", &address]);
    assert!(error.contains(&address), "{error}");
}

/// Each metric has its description under its own name, where Prometheus expects it.
#[test]
fn metrics_are_described_in_both_formats() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    ok(&store, &["cite", "tea", "ep-1"]);
    let served = Served::start(&store, &ANY_PORT);
    let metrics = |accept| request(&served, "/metrics", &format!("Host: localhost\r\n{accept}")).1;
    let old = metrics("");
    let described: Vec<&str> = old
        .lines()
        .filter_map(|line| line.strip_prefix("# HELP ")?.split(' ').next())
        .collect();
    for name in old.lines().filter(|line| !line.starts_with('#')) {
        let name = name.split(['{', ' ']).next().unwrap();
        let histogram = ["_bucket", "_sum", "_count"]
            .iter()
            .find_map(|part| name.strip_suffix(part));
        assert!(
            described.contains(&histogram.unwrap_or(name)),
            "{name} in {old}"
        );
    }
    let open = metrics("Accept: application/openmetrics-text\r\n");
    assert!(open.contains("# TYPE consilience_events counter") && open.ends_with("# EOF\n"));
}

#[test]
#[ignore = "slow"]
fn slow_clients_and_oversized_requests_are_harmless() {
    let folder = tempfile::tempdir().unwrap();
    let served = Served::start(&folder.path().join("store"), &ANY_PORT);
    let mut long = connect(&served);
    let header = "x".repeat(20_000);
    // The server may close the connection before it has read everything.
    drop(write!(
        long,
        "GET /health HTTP/1.1\r\nHost: localhost\r\nX: {header}\r\n\r\n"
    ));
    let mut response = String::new();
    // The connection may be reset before the response arrives.
    drop(long.read_to_string(&mut response));
    assert!(!response.contains("200 OK"), "{response}");

    // Open more connections than the server accepts at once.
    let silent: Vec<TcpStream> = (0..100).map(|_| connect(&served)).collect();
    assert_eq!(get(&served, "/health").0, 200);
    drop(silent);
}

/// Returns the URL of a page, with the token if the server has saved one.
pub fn page_url(served: &Served, path: &str) -> String {
    let url = format!("{}{path}", served.ready["http"].as_str().unwrap());
    match saved_token(served) {
        Some(token) if path.contains('?') => format!("{url}&token={token}"),
        Some(token) => format!("{url}?token={token}"),
        None => url,
    }
}

/// A page of a node's web UI, as rendered by a browser after its script has run.
pub fn open_page(folder: &Path, served: &Served, path: &str) -> String {
    crate::assert_installed("chromium");
    let mut browser = Command::new("chromium");
    browser.args([
        "--headless",
        "--disable-gpu",
        "--no-first-run",
        "--disable-sync",
    ]);
    browser.args([
        "--disable-background-networking",
        "--disable-component-update",
    ]);
    browser.arg(format!(
        "--user-data-dir={}",
        folder.join("browser").display()
    ));
    if folder.metadata().unwrap().uid() == 0 {
        // The browser's sandbox does not work as root.
        browser.arg("--no-sandbox");
    }
    let url = page_url(served, path);
    browser.args(["--virtual-time-budget=3000", "--dump-dom", &url]);
    let output = browser.output().unwrap();
    let page = String::from_utf8(output.stdout).unwrap();
    assert!(
        page.contains("</html>"),
        "{page}\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
    page
}

#[test]
#[ignore = "needs Chromium"]
fn the_web_ui_shows_the_peers() {
    let folder = tempfile::tempdir().unwrap();
    let a = serve(folder.path(), "a", &[], &[]);
    let b = serve(folder.path(), "<i>b", &[&a], &[]);
    until("both nodes are in sync", || {
        get(&a, "/metrics").1.contains(r#"state="in sync""#)
    });
    let page = open_page(folder.path(), &a, "");
    assert!(page.contains("Everything is in sync"), "{page}");
    assert!(
        page.contains(">&lt;i&gt;b<"),
        "the name of the peer must be shown as text: {page}"
    );

    b.kill();
    until("the peer is unreachable", || {
        get(&a, "/metrics").1.contains(r#"state="unreachable""#)
    });
    let page = open_page(folder.path(), &a, "");
    assert!(page.contains("1 peer is unreachable"), "{page}");
    assert!(
        page.contains(r#"id="summary" class="other""#),
        "expected no alarm: {page}"
    );
}

/// Regression test: the web UI showed everything as in sync while `/health` reported a problem.
#[test]
#[ignore = "needs Chromium"]
fn the_web_ui_shows_lost_patterns() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("a");
    ok(&store, &["observe", "rain", "ep-1", "--embedding", "1"]);
    let log = store.join("log/00000000000000000000.log");
    let mut bytes = fs::read(&log).unwrap();
    let at = bytes.windows(4).position(|found| found == b"rain").unwrap();
    bytes[at] ^= 1;
    fs::write(&log, bytes).unwrap();
    assert_eq!(run(&store, &["repair"]).status.code(), Some(1));
    let a = serve(folder.path(), "a", &[], &[]);
    let reason = health(&a).1["reasons"][0]
        .as_str()
        .unwrap()
        .trim_end_matches('.')
        .to_owned();
    let page = open_page(folder.path(), &a, "");
    assert!(
        page.contains(&reason) && page.contains(r#"id="summary" class="bad""#),
        "{page}"
    );
}
