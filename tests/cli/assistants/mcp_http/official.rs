//! Tests with the official TypeScript and Python clients, over stdio and HTTP. `.ci/full` installs
//! both clients.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::Node;
use crate::location_of;

fn script(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../tests/cli/assistants/mcp_http")
        .join(name)
}

/// Runs a client script over each transport, each time with a new store.
fn passes_over_both_transports(client: impl Fn() -> Command) {
    let node = Node::start(&[]);
    let url = format!("http://{}/mcp", node.endpoint.address);
    let mut http = client();
    http.args(["http", &url, &node.endpoint.token]);

    let directory = tempfile::tempdir().unwrap();
    let mut stdio = client();
    stdio
        .args(["stdio", env!("CARGO_BIN_EXE_consilience"), "mcp"])
        .env_remove("CONSILIENCE_SPACE")
        .env("CONSILIENCE_STORE", directory.path().join("store"))
        .env("CONSILIENCE_MODEL_DIR", directory.path().join("no-model"));

    for mut command in [http, stdio] {
        let output = command.output().unwrap();
        assert!(
            output.status.success() && output.stdout == b"passed\n",
            "{command:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
}

#[test]
#[ignore = "needs the official MCP client"]
fn the_typescript_client_works_over_stdio_and_http() {
    // The script reads the variable.
    location_of("the TypeScript MCP client", "CONSILIENCE_MCP_TYPESCRIPT");
    passes_over_both_transports(|| {
        let mut command = Command::new("node");
        command.arg(script("client.mjs"));
        command
    });
}

#[test]
#[ignore = "needs the official MCP client"]
fn the_python_client_works_over_stdio_and_http_with_and_without_sessions() {
    let python = location_of("the Python MCP client", "CONSILIENCE_MCP_PYTHON");
    for revision in ["sessions", "stateless"] {
        passes_over_both_transports(|| {
            let mut command = Command::new(&python);
            command.arg(script("client.py")).arg(revision);
            command
        });
    }
}
