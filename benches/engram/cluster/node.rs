//! Starts the processes of hosts, and sends them commands.

use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::{env, fs};

use serde_json::json;
use tempfile::TempDir;

use crate::Result;
use crate::host::name;

pub fn port(number: usize) -> usize {
    47_481 + number
}

pub fn address(number: usize) -> String {
    format!("/ip4/127.0.0.1/tcp/{}", port(number))
}

/// The stores and the key of one cluster.
pub struct Cluster {
    pub folder: TempDir,
    /// The numbers of the nodes that the next host dials.
    pub peers: Vec<usize>,
}

impl Cluster {
    /// Creates a cluster whose hosts dial the first `seeds` nodes.
    pub fn new(seeds: usize) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        fs::write(folder.path().join("key"), "5".repeat(64))?;
        let peers = (0..seeds).collect();
        Ok(Self { folder, peers })
    }

    pub fn store(&self, number: usize) -> PathBuf {
        self.folder.path().join(format!("node-{number}"))
    }

    /// Starts a host that replicates all tenants, or only those that are `placed` on it.
    pub fn start(&self, number: usize, placed: Option<Vec<usize>>) -> Result<Node> {
        let mut child = Command::new(env::current_exe()?)
            .args(["serve", &format!("node-{number}")])
            .arg(self.folder.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let settings = json!({
            "key_file": self.folder.path().join("key"),
            "quote_episodes": true,
            "listen": [address(number)],
            "peers": self.peers.iter().copied().map(address).collect::<Vec<_>>(),
            "spaces": placed.map(|tenants| tenants.into_iter().map(name).collect::<Vec<_>>()),
        });
        writeln!(child.stdin.as_mut().ok_or("no input")?, "{settings}")?;

        let output = BufReader::new(child.stdout.take().ok_or("no output")?);
        let mut node = Node(child, output);
        node.ask("cpu")?;
        Ok(node)
    }
}

/// The process of a host.
pub struct Node(Child, BufReader<ChildStdout>);

impl Node {
    pub fn ask(&mut self, command: &str) -> Result<f64> {
        writeln!(self.0.stdin.as_mut().ok_or("no input")?, "{command}")?;
        let mut line = String::new();
        self.1.read_line(&mut line)?;
        Ok(line.trim().parse()?)
    }

    /// Returns by how much the answer to `counter` grows during `work`.
    pub fn count(&mut self, counter: &str, work: impl FnOnce(&mut Self) -> Result) -> Result<f64> {
        let start = self.ask(counter)?;
        work(self)?;
        Ok(self.ask(counter)? - start)
    }

    /// Returns the CPU time of a command, in milliseconds.
    pub fn time(&mut self, command: &str) -> Result<f64> {
        self.count("cpu", |node| node.ask(command).map(drop))
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // This closes its input first, which ends the process.
        drop(self.0.wait());
    }
}
