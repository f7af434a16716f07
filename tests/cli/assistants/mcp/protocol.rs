//! Protocol errors, and clients of revision 2026-07-28, which skip `initialize`.

use serde_json::{Value, json};

use super::client::Client;
use super::open;
use crate::{consilience, until};

const RESOURCE: &str = "memory://knowledge-graph";
const SUBSCRIPTION_ID: &str = "io.modelcontextprotocol/subscriptionId";

fn create(client: &mut Client, name: &str) {
    let entity = json!({ "name": name, "entityType": "person", "observations": ["likes tea"] });
    client.data("create_entities", &json!({ "entities": [entity] }));
}

/// Starts a subscription, and returns its id and the filter that the server accepted.
fn listen(client: &mut Client, uris: &[&str]) -> (u64, Value) {
    let filter = json!({ "resourceSubscriptions": uris, "toolsListChanged": true });
    let id = client.request("subscriptions/listen", &json!({ "notifications": filter }));
    let mut reply = client.receive();
    assert_eq!(
        reply["method"], "notifications/subscriptions/acknowledged",
        "{reply}"
    );
    (id, reply["params"]["notifications"].take())
}

#[test]
fn an_unknown_tool_is_a_protocol_error() {
    let directory = tempfile::tempdir().unwrap();
    let mut client = open(&directory.path().join("store"));

    let id = client.request(
        "tools/call",
        &json!({ "name": "remember", "arguments": {} }),
    );
    let error = json!({ "code": -32602, "message": "unknown tool: remember" });
    assert_eq!(client.response(id)["error"], error);

    // The model can correct wrong arguments, so those remain tool results.
    assert_eq!(client.call("open_nodes", &json!({}))["isError"], true);
}

#[test]
fn a_client_without_a_handshake_is_named_as_the_source() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path().join("store");
    let mut client = Client::start_stateless(consilience(&store).arg("mcp"), "editor");
    create(&mut client, "Anna");

    let explained = client.data("explain_memories", &json!({ "names": ["Anna"] }));
    let source = explained["facts"][0]["sources"][0].as_str().unwrap();
    assert!(source.starts_with("editor@"), "{source}");
}

#[test]
fn a_listener_is_notified_of_the_resources_that_it_requested() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path().join("store");
    let mut writer = open(&store);
    let mut reader = Client::start_stateless(consilience(&store).arg("mcp"), "editor");

    assert_eq!(listen(&mut reader, &["memory://other"]).1, json!({}));
    let (id, accepted) = listen(&mut reader, &[RESOURCE, "memory://other"]);
    assert_eq!(accepted, json!({ "resourceSubscriptions": [RESOURCE] }));

    let mut count = 0;
    until("a notification arrives", || {
        count += 1;
        create(&mut writer, &format!("person {count}"));
        reader.ask("resources/list", &json!({}));
        !reader.notified.is_empty()
    });
    for notification in &reader.notified {
        assert_eq!(notification["method"], "notifications/resources/updated");
        assert_eq!(notification["params"]["uri"], RESOURCE);
        assert_eq!(notification["params"]["_meta"][SUBSCRIPTION_ID], id);
    }

    // The server ends the subscription with a result, instead of waiting for a timeout.
    reader.close_input();
    assert!(reader.response(id)["result"].is_object());
    reader.close();
}

#[test]
fn half_an_emoji_becomes_a_replacement_character() {
    let directory = tempfile::tempdir().unwrap();
    let mut client = open(&directory.path().join("store"));
    let entities = json!([{ "name": "Anna", "entityType": "", "observations": ["likes HALF"] }]);
    // Some clients send a list as a string with JSON.
    let as_string = entities.to_string().replace("likes HALF", r"loves \ud83d");

    for (entities, expected) in [
        (entities, "likes \u{fffd}"),
        (as_string.into(), "loves \u{fffd}"),
    ] {
        let params = json!({ "name": "create_entities", "arguments": { "entities": entities } });
        let call = json!({ "jsonrpc": "2.0", "id": 0, "method": "tools/call", "params": params });
        client.send_line(call.to_string().replace("HALF", r"\ud83d").as_bytes());
        until("the call is answered", || {
            client.ask("ping", &json!({}));
            client.notified.iter().any(|answer| answer["id"] == 0)
        });
        let answer = client.notified.pop().unwrap();
        let created = &answer["result"]["structuredContent"]["entities"][0];
        assert_eq!(created["observations"][0], expected, "{answer}");
    }
}

#[test]
fn every_invalid_request_gets_one_error_and_other_invalid_messages_get_none() {
    const PARSE_ERROR: i32 = -32700;
    const INVALID_REQUEST: i32 = -32600;
    let directory = tempfile::tempdir().unwrap();
    let mut client = open(&directory.path().join("store"));
    let id_last = |value: &[u8]| {
        let start = br#"{"jsonrpc":"2.0","method":"ping","params":{"a":"#;
        [start, value, br#"},"id":"x"}"#].concat()
    };
    let id_first = r#"{"jsonrpc":"2.0","id":"x","method":"ping","params":{"a":""#;
    let nested = "[".repeat(200) + &"]".repeat(200);
    let too_long = format!("{id_first}{}\"}}}}", "a".repeat(16 << 20));

    for (line, expected) in [
        (id_last(b"1e999"), Some((Some("x"), PARSE_ERROR))),
        (id_last(b"\"\xff\""), Some((Some("x"), PARSE_ERROR))),
        (id_last(nested.as_bytes()), Some((Some("x"), PARSE_ERROR))),
        (id_first.into(), Some((Some("x"), PARSE_ERROR))),
        (too_long.into(), Some((Some("x"), INVALID_REQUEST))),
        (br#"{"id":"x"}"#.into(), Some((Some("x"), INVALID_REQUEST))),
        (b"hello".into(), Some((None, PARSE_ERROR))),
        (
            br#"{"method":"notifications/other","params":1}"#.into(),
            None,
        ),
        (br#"{"id":"x","error":1}"#.into(), None),
        (b" \r".into(), None),
    ] {
        client.send_line(&line);
        client.ask("ping", &json!({}));
        let answers = client.notified.drain(..);
        let answers = answers.map(|answer| json!([answer["id"], answer["error"]["code"]]));
        let start = String::from_utf8_lossy(&line[..line.len().min(80)]);
        assert_eq!(
            answers.collect::<Value>(),
            json!(expected.as_slice()),
            "{start}"
        );
    }
    client.close();
}
