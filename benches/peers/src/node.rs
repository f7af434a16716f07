//! Node processes, and the protocol through which the measuring process controls them.

use std::io::{BufRead, BufReader, Write, stdin};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};

use crate::automerge_node::AutomergeNode;
use crate::consilience_node::ConsilienceNode;
use crate::iroh_node::IrohNode;
use crate::pattern::{Pattern, Patterns};
use crate::tenants::{TenantCall, Tenants};

/// How many patterns are written and made durable at once.
pub const BATCH: usize = 250;
/// How long a node waits for patterns from its peer.
const TIMEOUT: Duration = Duration::from_mins(2);
/// One in this many received patterns is verified against the original.
const CHECKED: usize = 100;

/// The first argument of a node process.
pub const NODE: &str = "--node";
pub const SYSTEMS: [&str; 3] = ["consilience", "iroh-docs", "automerge"];

/// The operations that each system under test implements.
pub trait Node {
    /// Writes a batch.
    fn write(&mut self, batch: Vec<Pattern>) -> Result<()>;
    /// Makes earlier writes durable, if `write` has not done that.
    fn flush(&mut self) -> Result<()> {
        Ok(())
    }
    /// Creates an invitation with which another node can join this one.
    fn invite(&mut self) -> Result<String>;
    /// Makes the node that has invited the others notice their writes, if it does not already.
    fn watch(&mut self) -> Result<()> {
        Ok(())
    }
    /// Connects to the node that has created the invitation, and stays in sync with it.
    fn join(&mut self, invitation: &str) -> Result<()>;
    /// Computes what identifies these versions of the patterns, before the clock starts.
    fn expect(&mut self, patterns: &Patterns) -> Result<()>;
    /// Returns when the expected patterns can be read. Fails if nothing arrives within `limit`.
    fn wait(&mut self, limit: Duration) -> Result<()>;
    /// Reads one pattern.
    fn read(&mut self, id: &str) -> Result<Option<Pattern>>;
    /// The operations of the workload `tenants`.
    fn tenants(&mut self) -> Result<&mut dyn Tenants> {
        bail!("this system has no tenants")
    }
}

#[derive(Serialize, Deserialize)]
pub enum Call {
    /// Writes patterns in durable batches.
    Load(Patterns),
    /// Writes patterns as one batch, with the system's default durability.
    Write(Patterns),
    Invite,
    Watch,
    Join(String),
    Expect(Patterns),
    /// Waits for the expected patterns, and then verifies a sample of them.
    WaitFor(Patterns),
    /// Like `WaitFor`, but gives up after this time without failing.
    WaitAtMost(Patterns, Duration),
    Tenants(TenantCall),
}

#[derive(Serialize, Deserialize)]
pub struct Answer {
    /// The start of the call, plus the time that it took to generate the patterns to write.
    pub started: SystemTime,
    pub ended: SystemTime,
    /// The result of `Call::Invite` or `Call::Tenants`, otherwise empty.
    pub text: String,
}

/// Serves calls from the measuring process until it exits.
pub fn serve(system: &str, folder: &Path) -> Result<()> {
    let mut node: Box<dyn Node> = match system {
        "consilience" => Box::new(ConsilienceNode::open(folder)?),
        "iroh-docs" => Box::new(IrohNode::open(folder)?),
        _ => Box::new(AutomergeNode::open(folder)?),
    };
    for line in stdin().lines() {
        let call = serde_json::from_str(&line?)?;
        let answer = answer(&mut *node, &call)?;
        println!("{}", serde_json::to_string(&answer)?);
    }
    Ok(())
}

fn answer(node: &mut dyn Node, call: &Call) -> Result<Answer> {
    let mut started = SystemTime::now();
    let mut generate = |patterns: &mut dyn Iterator<Item = Pattern>| {
        let paused = Instant::now();
        let batch: Vec<_> = patterns.collect();
        started += paused.elapsed();
        batch
    };

    let mut text = String::new();
    match call {
        Call::Load(patterns) => {
            // Generating all batches at once would add to the peak memory.
            let mut rest = patterns.iter();
            for _ in patterns.numbers.clone().step_by(BATCH) {
                node.write(generate(&mut rest.by_ref().take(BATCH)))?;
                node.flush()?;
            }
        }
        Call::Write(patterns) => node.write(generate(&mut patterns.iter()))?,
        Call::Invite => text = node.invite()?,
        Call::Tenants(call) => text = call.run(node.tenants()?)?,
        Call::Watch => node.watch()?,
        Call::Join(invitation) => node.join(invitation)?,
        Call::Expect(patterns) => node.expect(patterns)?,
        Call::WaitAtMost(patterns, limit) => {
            let start = Instant::now();
            match node.wait(*limit) {
                Err(_) if start.elapsed() >= *limit => {}
                waited => waited.and_then(|()| verify(node, patterns))?,
            }
        }
        Call::WaitFor(patterns) => {
            node.wait(TIMEOUT)?;
            verify(node, patterns)?;
        }
    }
    let ended = SystemTime::now();
    Ok(Answer {
        started,
        ended,
        text,
    })
}

fn verify(node: &mut dyn Node, patterns: &Patterns) -> Result<()> {
    for mut pattern in patterns.every(CHECKED) {
        pattern.episodes.sort();
        let found = node.read(&pattern.id)?;
        ensure!(
            found.as_ref() == Some(&pattern),
            "{} differs: {found:?}",
            pattern.id
        );
    }
    Ok(())
}

/// A running node process, which is killed on drop.
pub struct Process {
    child: Child,
    answers: BufReader<ChildStdout>,
}

impl Process {
    pub fn start(system: &str, folder: &Path) -> Result<Self> {
        std::fs::create_dir(folder)?;
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args([NODE, system])
            .arg(folder)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = command.spawn()?;
        let answers = BufReader::new(child.stdout.take().context("no output")?);
        Ok(Self { child, answers })
    }

    /// Sends a call without waiting for the answer.
    pub fn send(&mut self, call: &Call) -> Result<()> {
        let input = self.child.stdin.as_mut().context("no input")?;
        Ok(writeln!(input, "{}", serde_json::to_string(call)?)?)
    }

    /// Waits for the answer to the last call.
    pub fn receive(&mut self) -> Result<Answer> {
        let mut line = String::new();
        self.answers.read_line(&mut line)?;
        serde_json::from_str(&line).context("a node failed")
    }

    pub fn call(&mut self, call: &Call) -> Result<Answer> {
        self.send(call)?;
        self.receive()
    }

    /// The peak resident set size of the process so far, in bytes.
    pub fn peak_memory(&self) -> Result<f64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id()))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        let kilobytes = line.and_then(|line| line.trim().strip_suffix(" kB"));
        Ok(kilobytes.context("no VmHWM")?.parse::<f64>()? * 1024.0)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
