//! A Model Context Protocol client that talks to a process over stdin and stdout.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use serde_json::{Value, json};

/// A client of a memory server.
pub struct Client {
    pub process: Child,
    input: Option<ChildStdin>,
    output: BufReader<ChildStdout>,
    /// Notifications that arrived while waiting for a response.
    pub notified: Vec<Value>,
    calls: u64,
    /// Sent with each request by clients that skip `initialize`.
    meta: Option<Value>,
}

impl Client {
    fn spawn(command: &mut Command, meta: Option<Value>) -> Self {
        let mut process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let input = process.stdin.take();
        let output = BufReader::new(process.stdout.take().unwrap());
        Self {
            process,
            input,
            output,
            notified: Vec::new(),
            calls: 0,
            meta,
        }
    }

    pub fn start(command: &mut Command) -> Self {
        Self::start_with(command, &json!({}))
    }

    pub fn start_with(command: &mut Command, capabilities: &Value) -> Self {
        let mut client = Self::spawn(command, None);
        let info = json!({ "name": "test", "version": "1" });
        let start = json!({
            "protocolVersion": "2025-06-18", "capabilities": capabilities, "clientInfo": info,
        });
        client.ask("initialize", &start);
        client.send(&json!({ "jsonrpc": "2.0", "method": "notifications/initialized" }));
        client
    }

    /// Starts a client of protocol revision 2026-07-28, which has no handshake.
    pub fn start_stateless(command: &mut Command, name: &str) -> Self {
        let meta = json!({
            "io.modelcontextprotocol/protocolVersion": "2026-07-28",
            "io.modelcontextprotocol/clientInfo": { "name": name, "version": "1" },
            "io.modelcontextprotocol/clientCapabilities": {},
        });
        Self::spawn(command, Some(meta))
    }

    /// Closes the server's stdin. Its remaining output can still be read.
    pub fn close_input(&mut self) {
        self.input = None;
    }

    /// Shuts down the way an assistant does when it is closed.
    pub fn close(mut self) {
        self.close_input();
        assert!(self.process.wait().unwrap().success());
    }

    pub fn send(&mut self, message: &Value) {
        self.send_line(message.to_string().as_bytes());
    }

    /// Sends bytes that need not be valid JSON.
    pub fn send_line(&mut self, line: &[u8]) {
        let input = self.input.as_mut().unwrap();
        input.write_all(&[line, b"\n"].concat()).unwrap();
    }

    pub fn receive(&mut self) -> Value {
        let mut line = String::new();
        assert!(
            self.output.read_line(&mut line).unwrap() > 0,
            "the server has exited"
        );
        serde_json::from_str(&line).unwrap()
    }

    /// Sends a request without waiting for the response, and returns its id.
    pub fn request(&mut self, method: &str, params: &Value) -> u64 {
        self.calls += 1;
        let id = self.calls;
        let mut params = params.clone();
        if let Some(meta) = &self.meta {
            params["_meta"] = meta.clone();
        }
        self.send(&json!({ "jsonrpc": "2.0", "id": id, "method": method, "params": params }));
        id
    }

    /// Waits for the response to a request, which may be an error.
    pub fn response(&mut self, id: u64) -> Value {
        loop {
            let answer = self.receive();
            if answer["id"] == id {
                return answer;
            }
            self.notified.push(answer);
        }
    }

    pub fn ask(&mut self, method: &str, params: &Value) -> Value {
        let id = self.request(method, params);
        let mut answer = self.response(id);
        assert!(answer["error"].is_null(), "{method} {params}: {answer}");
        answer["result"].take()
    }

    pub fn call(&mut self, tool: &str, arguments: &Value) -> Value {
        self.ask(
            "tools/call",
            &json!({ "name": tool, "arguments": arguments }),
        )
    }

    /// Calls a tool that must succeed, and returns its data.
    pub fn data(&mut self, tool: &str, arguments: &Value) -> Value {
        let mut result = self.call(tool, arguments);
        assert!(result["isError"].is_null(), "{tool} {arguments}: {result}");
        result["structuredContent"].take()
    }

    pub fn forget_all(&mut self) {
        let graph = self.data("read_graph", &json!({}));
        self.data(
            "delete_relations",
            &json!({ "relations": graph["relations"] }),
        );
        let names: Vec<&Value> = graph["entities"]
            .as_array()
            .unwrap()
            .iter()
            .map(|entity| &entity["name"])
            .collect();
        self.data("delete_entities", &json!({ "entityNames": names }));
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
