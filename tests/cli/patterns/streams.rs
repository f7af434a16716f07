//! What the command writes cannot break its reader, and a stalled reader cannot stop the command.

use std::io::{self, BufRead, BufReader, Write};
use std::process::Stdio;
use std::thread;

use serde_json::json;

use crate::assistants::mcp::client::Client;
use crate::{consilience, fails, ok, until};

const TEXT: &str = "Likes tea\u{2028}and\u{2029}rain";

fn assert_is_escaped(output: &str) {
    assert!(output.contains(r"tea\u2028and\u2029rain"), "{output}");
    assert!(!output.contains(['\u{2028}', '\u{2029}']), "{output}");
}

#[test]
fn no_json_has_a_character_at_which_node_ends_a_line() {
    let folder = tempfile::tempdir().unwrap();
    let store = &folder.path().join("store");
    let mut client = Client::start(consilience(store).arg("mcp"));
    let entity = json!({ "name": "Ada", "entityType": "person", "observations": [TEXT] });
    client.data("create_entities", &json!({ "entities": [entity] }));
    client.close();
    assert_is_escaped(&ok(store, &["dump"]));
    assert_is_escaped(&ok(store, &["ls", "--json"]));

    let mut server = consilience(store);
    server.arg("mcp").stdin(Stdio::piped());
    let mut server = server.stdout(Stdio::piped()).spawn().unwrap();
    let mut input = server.stdin.take().unwrap();
    let client = json!({ "name": "test", "version": "1" });
    let hello =
        json!({ "protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": client });
    let read = json!({ "name": "read_graph", "arguments": {} });
    for message in [
        json!({ "jsonrpc": "2.0", "id": 1, "method": "initialize", "params": hello }),
        json!({ "jsonrpc": "2.0", "method": "notifications/initialized" }),
        json!({ "jsonrpc": "2.0", "id": 2, "method": "tools/call", "params": read }),
    ] {
        writeln!(input, "{message}").unwrap();
    }
    let mut lines = BufReader::new(server.stdout.take().unwrap()).lines();
    assert_is_escaped(&lines.nth(1).unwrap().unwrap());
    drop(input);
    server.wait().unwrap();
}

#[test]
fn a_full_stderr_blocks_no_command() {
    let folder = tempfile::tempdir().unwrap();
    let store = &folder.path().join("store");
    let (_unread, stderr) = io::pipe().unwrap();
    let mut filler = stderr.try_clone().unwrap();
    // This ends when the reader is dropped.
    thread::spawn(move || io::copy(&mut io::repeat(0), &mut filler));

    let mut command = consilience(store);
    command.args(["cite", "tea", "ep-1"]);
    command.env("CONSILIENCE_LOG", "trace").stderr(stderr);
    let mut command = command.spawn().unwrap();
    until("the command exits", || {
        command.try_wait().unwrap().is_some()
    });
    assert!(command.wait().unwrap().success());
    fails(store, 0, &["get", "tea"]);
}
