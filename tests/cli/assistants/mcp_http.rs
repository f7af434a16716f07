//! Tests of MCP over HTTP, with real requests to real processes.

mod client;
mod official;

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread;

use consilience::Store;
use consilience_memory::Memory;
use consilience_memory::mcp::{ClientMemories, Opener};
use consilience_memory::web::{Options, Server};
use serde_json::json;
use tempfile::TempDir;

use self::client::{Client, Endpoint, GRAPH, Response, initialize};
use crate::monitoring::{ANY_PORT, TOKEN, get};
use crate::{LIMIT, Served, consilience, ok, signal, until};

/// `serve --http` on a new store.
struct Node {
    served: Served,
    endpoint: Endpoint,
    store: PathBuf,
    _directory: TempDir,
}

impl Node {
    fn start(args: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let store = directory.path().join("store");
        let served = Served::start(&store, &[&ANY_PORT, args].concat());
        let endpoint = Endpoint {
            address: address_of(served.ready["http"].as_str().unwrap()),
            token: fs::read_to_string(store.join("http.token")).unwrap(),
        };
        Self {
            served,
            endpoint,
            store,
            _directory: directory,
        }
    }

    fn spaces(&self) -> Vec<String> {
        let store = Store::options().attached().open(&self.store).unwrap();
        let spaces = store.spaces().unwrap();
        spaces.iter().map(ToString::to_string).collect()
    }
}

fn address_of(url: &str) -> String {
    url.split('/').nth(2).unwrap().to_owned()
}

/// Waits until the server closes a connection on which only `request` is sent.
fn wait_for_the_connection_timeout(endpoint: &Endpoint, request: &str) {
    let mut stream = TcpStream::connect(&endpoint.address).unwrap();
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap(), 0);
}

/// Writes until the stream reports a change, because the server starts watching in the background.
fn assert_notified(mut stream: Response, writer: &Client, prefix: &str) -> Response {
    let reader = thread::spawn(move || {
        while stream.message()["params"]["uri"] != GRAPH {}
        stream
    });
    let mut count = 0;
    until("the stream reports a change", || {
        count += 1;
        writer.write(&format!("{prefix} {count}"));
        reader.is_finished()
    });
    reader.join().unwrap()
}

#[test]
fn every_request_needs_the_token_in_the_authorization_header() {
    let node = Node::start(&[]);
    let endpoint = &node.endpoint;
    assert_eq!(get(&node.served, "/health").0, 200, "other reads are open");

    let in_query = format!("/mcp?token={}", endpoint.token);
    let wrong_token = format!("Authorization: Bearer {TOKEN}\r\n");
    let wrong_scheme = format!("Authorization: Basic {}\r\n", endpoint.token);
    for method in ["GET", "HEAD", "POST", "DELETE", "OPTIONS", "PUT"] {
        for (path, header) in [
            ("/mcp", ""),
            ("/mcp", &wrong_token),
            ("/mcp", &wrong_scheme),
            (&in_query, ""),
        ] {
            let headers = format!("Host: localhost\r\n{header}");
            let request = format!("{method} {path}");
            let mut response = endpoint.send(&request, &headers, "").response();
            assert_eq!(response.status, 401, "{request} {header}");
            assert_eq!(response.header("www-authenticate"), Some("Bearer"));
            assert!(method == "HEAD" || response.text().contains("http.token"));
        }
    }
    assert_eq!(endpoint.session("editor").status(), 200);
}

#[test]
fn a_foreign_origin_is_refused_even_with_the_token() {
    let node = Node::start(&[]);
    let authorization = node.endpoint.authorization();
    for (host, origin, status) in [
        ("localhost:9747", "http://localhost:9747", 200),
        ("[::1]:9747", "http://[::1]:9747", 200),
        ("localhost:9747", "http://localhost:3000", 403),
        ("localhost:9747", "https://example.com", 403),
        ("localhost:9747", "null", 403),
        ("localhost:9747", "", 403),
        // DNS rebinding makes the two headers agree.
        ("example.com:9747", "http://example.com:9747", 403),
    ] {
        let headers = format!("Host: {host}\r\nOrigin: {origin}\r\n{authorization}");
        let request = node
            .endpoint
            .send("POST /mcp", &headers, &initialize("page"));
        assert_eq!(request.response().status, status, "{host} {origin}");
    }
}

#[test]
fn a_server_on_all_interfaces_accepts_any_host_name_with_the_token() {
    let directory = tempfile::tempdir().unwrap();
    let args = ["--http", "0.0.0.0:0", "--http-token", TOKEN];
    let served = Served::start(&directory.path().join("store"), &args);
    let endpoint = Endpoint {
        address: address_of(served.ready["http"].as_str().unwrap()).replace("0.0.0.0", "127.0.0.1"),
        token: TOKEN.to_owned(),
    };

    for host in ["memory.example:9747", "192.0.2.1:9747"] {
        for (authorization, status) in [(endpoint.authorization(), 200), (String::new(), 401)] {
            let headers = format!("Host: {host}\r\n{authorization}");
            let request = endpoint.send("POST /mcp", &headers, &initialize("editor"));
            assert_eq!(request.response().status, status, "{host}");
        }
    }
}

#[test]
fn each_client_writes_under_its_own_name() {
    let node = Node::start(&[]);
    let clients = [
        ("editor", node.endpoint.session("editor")),
        ("editor", node.endpoint.session("editor")),
        ("chat", node.endpoint.session("chat")),
        ("agent", node.endpoint.stateless("agent")),
        ("script", node.endpoint.stateless("script")),
    ];

    let mut sessions = BTreeSet::new();
    for round in 0..2 {
        for (number, (name, client)) in clients.iter().enumerate() {
            let session = client.write(&format!("note {round} of {number}"));
            assert!(session.starts_with(&format!("{name}@")), "{session}");
            sessions.insert((number, session));
        }
    }
    assert_eq!(sessions.len(), clients.len(), "{sessions:?}");

    // The suffix has 16 bits, so two sessions can collide. Three in a row practically cannot.
    let first = clients[0].1.write("first");
    assert!((0..3).any(|number| {
        let other = node.endpoint.session("editor");
        other.write(&format!("other {number}")) != first
    }));
}

#[test]
fn the_space_is_created_only_when_a_client_uses_it() {
    let node = Node::start(&[]);
    let client = node.endpoint.session("editor");
    assert_eq!(client.status(), 200);
    assert_eq!(node.endpoint.stateless("agent").status(), 200);
    assert_eq!(node.spaces(), [""; 0]);

    client.write("Lisbon");
    assert_eq!(node.spaces(), ["default"]);
}

#[test]
fn clients_use_the_space_that_the_command_names() {
    let node = Node::start(&["--space", "work"]);
    node.endpoint.stateless("agent").write("Lisbon");
    assert!(ok(&node.store, &["ls", "--space", "work"]).contains("Lisbon"));
    assert!(!ok(&node.store, &["ls", "--space", "default"]).contains("Lisbon"));
}

#[test]
fn the_mcp_command_serves_both_transports_and_says_where_the_token_is() {
    let directory = tempfile::tempdir().unwrap();
    let mut process = consilience(&directory.path().join("store"))
        .arg("mcp")
        .args(ANY_PORT)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut messages = BufReader::new(process.stderr.take().unwrap()).lines();
    let line = messages.find(|line| line.as_ref().unwrap().contains("MCP: "));
    let line = line.unwrap().unwrap();
    let (url, file) = line.split_once("/mcp, with the bearer token in ").unwrap();
    let endpoint = Endpoint {
        address: address_of(url),
        token: fs::read_to_string(file).unwrap(),
    };

    let call = json!({
        "jsonrpc": "2.0", "id": 1, "method": "tools/call",
        "params": { "name": "create_entities", "arguments": {
            "entities": [{ "name": "Porto", "entityType": "city", "observations": ["Is hilly"] }],
        } },
    });
    let initialized = json!({ "jsonrpc": "2.0", "method": "notifications/initialized" });
    let mut input = process.stdin.take().unwrap();
    writeln!(input, "{}\n{initialized}\n{call}", initialize("local")).unwrap();
    let mut responses = BufReader::new(process.stdout.take().unwrap()).lines();
    assert!(responses.nth(1).unwrap().unwrap().contains("Porto"));

    let client = endpoint.session("editor");
    assert!(client.write("Lisbon").starts_with("editor@"));
    let explained = client.call("explain_memories", &json!({ "names": ["Porto"] }));
    assert!(explained.to_string().contains("local@"), "{explained}");

    let _stream = client.subscribe();
    drop(input);
    assert!(process.wait().unwrap().success());
}

#[test]
fn a_server_without_an_opener_does_not_serve_mcp() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path()).unwrap();
    let (server, endpoint) = start_server(&store, &directory, None);

    assert_eq!(server.mcp_url(), None);
    let request = endpoint.send("POST /mcp", &endpoint.headers(), "");
    assert_eq!(request.response().status, 404);
}

/// Starts the server in this process.
fn start_server(store: &Store, directory: &TempDir, mcp: Option<Opener>) -> (Server, Endpoint) {
    let mut options = Options::new((Ipv4Addr::LOCALHOST, 0).into());
    options.token = Some(TOKEN.to_owned());
    options.mcp = mcp;
    let server = Server::start(store, directory.path(), "node", options).unwrap();
    let endpoint = Endpoint {
        address: address_of(server.url()),
        token: TOKEN.to_owned(),
    };
    (server, endpoint)
}

/// Starts a server in which opening a memory blocks until the returned sender is dropped. Drop the
/// sender first, because the server waits for the opener.
fn start_blocked_server(store: &Store, directory: &TempDir) -> (Server, Endpoint, Sender<()>) {
    let space = store.space("default").unwrap();
    let (blocker, released) = channel();
    let released = Mutex::new(released);
    let opener = Opener::new(move || {
        released.lock().unwrap().recv().unwrap_err();
        Ok::<_, String>(Arc::new(ClientMemories::new(
            Memory::new(space.clone()),
            None,
            None,
        )))
    });
    let (server, endpoint) = start_server(store, directory, Some(opener));
    (server, endpoint, blocker)
}

#[test]
fn calls_are_limited_and_do_not_starve_the_health_check() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path()).unwrap();
    let (_server, endpoint, blocker) = start_blocked_server(&store, &directory);
    let clients: Vec<Client> = (0..32).map(|_| endpoint.session("editor")).collect();
    let read = json!({ "name": "read_graph", "arguments": {} });
    // In a session, the head of the response is sent before the call has finished.
    let start_call = |client: &Client| client.request("tools/call", read.clone()).response();
    let calls: Vec<Response> = clients.iter().map(start_call).collect();

    assert_eq!(endpoint.stateless("agent").status(), 503);
    let health = endpoint.send("GET /health", &endpoint.headers(), "");
    assert_eq!(health.response().status, 200);

    drop(blocker);
    for call in calls {
        assert_eq!(call.tool_result()["entities"], json!([]));
    }
    assert_eq!(endpoint.stateless("agent").status(), 200);
}

#[test]
#[ignore = "slow"]
fn calls_and_streams_outlast_the_timeout_that_ends_unfinished_requests() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path()).unwrap();
    let (_server, endpoint, blocker) = start_blocked_server(&store, &directory);

    let clients = [endpoint.session("editor"), endpoint.stateless("agent")];
    let streams = clients.each_ref().map(Client::subscribe);
    let read = json!({ "name": "read_graph", "arguments": {} });
    let calls = clients
        .each_ref()
        .map(|client| client.request("tools/call", read.clone()));

    let headers = endpoint.headers();
    let unfinished = format!("POST /mcp HTTP/1.1\r\n{headers}Content-Length: 10\r\n\r\n{{");
    wait_for_the_connection_timeout(&endpoint, &unfinished);
    drop(blocker);

    for call in calls {
        assert_eq!(call.response().tool_result()["entities"], json!([]));
    }
    for (number, stream) in streams.into_iter().enumerate() {
        assert_notified(stream, &clients[0], &format!("stream {number}"));
    }
}

#[test]
fn streams_are_limited_and_do_not_starve_other_requests() {
    let node = Node::start(&[]);
    let client = node.endpoint.stateless("agent");
    let mut streams: Vec<Response> = (0..64).map(|_| client.subscribe()).collect();
    assert!(streams.iter().all(|stream| stream.status == 200));

    for mut refused in [
        client.subscribe(),
        node.endpoint.session("chat").subscribe(),
    ] {
        assert_eq!(refused.status, 503);
        assert!(refused.text().contains("64 notification streams"));
    }
    client.write("Lisbon");
    assert_eq!(get(&node.served, "/health").0, 200);

    streams.pop();
    until("the closed stream frees its slot", || {
        client.subscribe().status == 200
    });
}

#[test]
fn the_least_recently_used_idle_session_is_evicted() {
    let node = Node::start(&[]);
    let listening = node.endpoint.session("listening");
    let _stream = listening.subscribe();
    let active = node.endpoint.session("active");
    let idle: Vec<Client> = (0..126).map(|_| node.endpoint.session("idle")).collect();
    assert_eq!(active.status(), 200);

    let newest = node.endpoint.session("newest");
    assert_eq!(idle[0].status(), 404);
    for client in [&listening, &active, &idle[1], &newest] {
        assert_eq!(client.status(), 200);
    }

    assert_eq!(newest.send("DELETE", "", "").response().status, 202);
    assert_eq!(newest.status(), 404);
}

#[test]
fn oversized_and_malformed_bodies_are_refused() {
    const MAX_BODY_BYTES: usize = 4 * 1024 * 1024;
    let node = Node::start(&[]);
    let endpoint = &node.endpoint;
    let post = |body: &str| {
        endpoint
            .send("POST /mcp", &endpoint.headers(), body)
            .response()
    };

    let mut body = initialize("editor");
    body.push_str(&" ".repeat(MAX_BODY_BYTES - body.len()));
    assert_eq!(post(&body).status, 200);
    body.push(' ');
    let mut response = post(&body);
    assert_eq!(response.status, 413);
    assert!(response.text().contains("larger than 4194304 bytes"));

    for body in ["", "{", "[]", r#"{"jsonrpc": "2.0"}"#] {
        assert!((400..500).contains(&post(body).status), "{body}");
    }
    assert_eq!(endpoint.session("editor").status(), 200);
}

#[test]
fn stopping_the_server_releases_the_store_despite_subscriptions() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path()).unwrap();
    let space = store.space("default").unwrap();
    let opener = Opener::new(move || {
        Ok::<_, String>(Arc::new(ClientMemories::new(
            Memory::new(space.clone()),
            None,
            None,
        )))
    });
    let (server, endpoint) = start_server(&store, &directory, Some(opener));
    let clients = [endpoint.session("editor"), endpoint.stateless("agent")];
    let _session_stream = assert_notified(clients[0].subscribe(), &clients[0], "first");
    let _listen_stream = assert_notified(clients[1].subscribe(), &clients[1], "second");

    drop(server);
    drop(store);
    Store::open(directory.path()).unwrap();
}

#[test]
fn serve_exits_on_a_signal_while_streams_are_open() {
    let mut node = Node::start(&[]);
    let client = node.endpoint.session("editor");
    let _stream = assert_notified(client.subscribe(), &client, "note");

    signal(&node.served.process, "-TERM");
    assert!(node.served.process.wait().unwrap().success());
}

#[test]
fn half_an_emoji_is_accepted_from_an_assistant_and_from_a_browser() {
    let node = Node::start(&[]);
    let endpoint = &node.endpoint;
    let half = |body: serde_json::Value| body.to_string().replace("HALF", r"\ud83d");

    let entities = json!([{ "name": "Anna", "entityType": "", "observations": ["Likes HALF"] }]);
    let params = json!({ "name": "create_entities", "arguments": { "entities": entities } });
    let call = json!({ "jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params });
    let client = endpoint.session("editor");
    client
        .send("POST", "", &half(call))
        .response()
        .tool_result();

    let add = half(json!({ "action": "add", "space": "default", "text": "Loves HALF" }));
    let headers = format!("Host: localhost\r\n{}", endpoint.authorization());
    let mut response = endpoint
        .send("POST /change.json", &headers, &add)
        .response();
    let text = response.text();
    assert_eq!(response.status, 200, "{text}");

    let stored = ok(&node.store, &["ls", "--json"]);
    assert!(stored.contains("Likes \u{fffd}") && stored.contains("Loves \u{fffd}"));
}
