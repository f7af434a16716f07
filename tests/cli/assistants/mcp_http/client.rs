//! A minimal MCP client for the Streamable HTTP transport, with control over every header.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use serde_json::{Value, json};

use crate::LIMIT;

pub const GRAPH: &str = "memory://knowledge-graph";
const MEDIA_TYPES: &str =
    "Content-Type: application/json\r\nAccept: application/json, text/event-stream\r\n";

/// Where a server listens, and its token.
#[derive(Clone)]
pub struct Endpoint {
    pub address: String,
    pub token: String,
}

impl Endpoint {
    /// Sends a request with only these headers, apart from the length and the media types.
    pub fn send(&self, method_and_path: &str, headers: &str, body: &str) -> Pending {
        let mut stream = TcpStream::connect(&self.address).unwrap();
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        let length = body.len();
        // With HTTP/1.0, responses are not chunked.
        let request = format!(
            "{method_and_path} HTTP/1.0\r\nContent-Length: {length}\r\n{MEDIA_TYPES}{headers}\r\n{body}"
        );
        stream.write_all(request.as_bytes()).unwrap();
        Pending(BufReader::new(stream))
    }

    pub fn authorization(&self) -> String {
        format!("Authorization: Bearer {}\r\n", self.token)
    }

    /// Returns the headers of an authorized request.
    pub fn headers(&self) -> String {
        format!("Host: {}\r\n{}", self.address, self.authorization())
    }

    /// Connects with revision 2025-11-25, which has sessions.
    pub fn session(&self, name: &str) -> Client {
        let mut response = self
            .send("POST /mcp", &self.headers(), &initialize(name))
            .response();
        assert_eq!(
            response.message()["result"]["protocolVersion"],
            "2025-11-25"
        );
        let id = response.header("mcp-session-id").unwrap();
        let client = Client {
            endpoint: self.clone(),
            revision: Revision::Session(id.to_owned()),
        };

        let initialized = json!({ "jsonrpc": "2.0", "method": "notifications/initialized" });
        let response = client.send("POST", "", &initialized.to_string()).response();
        assert_eq!(response.status, 202);
        client
    }

    /// Returns a client of revision 2026-07-28, which names itself in each request.
    pub fn stateless(&self, name: &str) -> Client {
        Client {
            endpoint: self.clone(),
            revision: Revision::Stateless(name.to_owned()),
        }
    }
}

/// Returns the body of an `initialize` request.
pub fn initialize(name: &str) -> String {
    let params = json!({
        "protocolVersion": "2025-11-25",
        "capabilities": {},
        "clientInfo": { "name": name, "version": "1" },
    });
    json!({ "jsonrpc": "2.0", "id": 0, "method": "initialize", "params": params }).to_string()
}

pub struct Client {
    endpoint: Endpoint,
    revision: Revision,
}

enum Revision {
    /// Holds the session id.
    Session(String),
    /// Holds the name of the client.
    Stateless(String),
}

impl Client {
    pub fn send(&self, method: &str, headers: &str, body: &str) -> Pending {
        let revision = match &self.revision {
            Revision::Session(id) => format!("2025-11-25\r\nMcp-Session-Id: {id}"),
            Revision::Stateless(_) => "2026-07-28".to_owned(),
        };
        let common = self.endpoint.headers();
        let headers = format!("{common}MCP-Protocol-Version: {revision}\r\n{headers}");
        self.endpoint
            .send(&format!("{method} /mcp"), &headers, body)
    }

    pub fn request(&self, method: &str, mut params: Value) -> Pending {
        let mut headers = format!("Mcp-Method: {method}\r\n");
        if let Some(tool) = params["name"].as_str() {
            headers = format!("{headers}Mcp-Name: {tool}\r\n");
        }
        if let Revision::Stateless(name) = &self.revision {
            params["_meta"] = json!({
                "io.modelcontextprotocol/protocolVersion": "2026-07-28",
                "io.modelcontextprotocol/clientInfo": { "name": name, "version": "1" },
                "io.modelcontextprotocol/clientCapabilities": {},
            });
        }
        let request = json!({ "jsonrpc": "2.0", "id": 1, "method": method, "params": params });
        self.send("POST", &headers, &request.to_string())
    }

    /// Returns the HTTP status of a request that does not use the memories.
    pub fn status(&self) -> u16 {
        let mut response = self.request("tools/list", json!({})).response();
        response.text();
        response.status
    }

    /// Calls a tool that must succeed, and returns its structured result.
    pub fn call(&self, tool: &str, arguments: &Value) -> Value {
        let params = json!({ "name": tool, "arguments": arguments });
        self.request("tools/call", params).response().tool_result()
    }

    /// Stores a fact about a new entity, and returns the session name that was recorded for it.
    pub fn write(&self, entity: &str) -> String {
        let entities =
            json!([{ "name": entity, "entityType": "note", "observations": ["Exists"] }]);
        self.call("create_entities", &json!({ "entities": entities }));
        let explained = self.call("explain_memories", &json!({ "names": [entity] }));
        let sources = explained["facts"][0]["sources"].as_array().unwrap();
        assert_eq!(sources.len(), 1, "{explained}");
        sources[0].as_str().unwrap().to_owned()
    }

    /// Subscribes to the graph, and opens the stream of notifications.
    pub fn subscribe(&self) -> Response {
        if let Revision::Stateless(_) = self.revision {
            let filter = json!({ "notifications": { "resourceSubscriptions": [GRAPH] } });
            return self.request("subscriptions/listen", filter).response();
        }
        let request = self.request("resources/subscribe", json!({ "uri": GRAPH }));
        assert_eq!(request.response().message()["result"], json!({}));
        self.send("GET", "", "").response()
    }
}

/// A request whose response has not been read.
pub struct Pending(BufReader<TcpStream>);

impl Pending {
    /// Reads the head of the response.
    pub fn response(mut self) -> Response {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            assert_ne!(self.0.read_line(&mut head).unwrap(), 0, "closed: {head}");
        }
        Response {
            status: head.split(' ').nth(1).unwrap().parse().unwrap(),
            head,
            body: self.0,
        }
    }
}

pub struct Response {
    pub status: u16,
    head: String,
    body: BufReader<TcpStream>,
}

impl Response {
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut lines = self.head.lines();
        lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    pub fn text(&mut self) -> String {
        let mut text = String::new();
        self.body.read_to_string(&mut text).unwrap();
        text
    }

    /// Returns the next JSON-RPC message of an event stream.
    pub fn message(&mut self) -> Value {
        assert_eq!(self.status, 200, "{}", self.head);
        loop {
            let mut line = String::new();
            assert_ne!(self.body.read_line(&mut line).unwrap(), 0, "stream ended");
            let data = line.strip_prefix("data:").unwrap_or_default().trim();
            if !data.is_empty() {
                return crate::json(data);
            }
        }
    }

    pub fn tool_result(mut self) -> Value {
        let message = self.message();
        let result = &message["result"]["structuredContent"];
        assert!(result.is_object(), "{message}");
        result.clone()
    }
}
