//! The process under attack, and the checks that it must pass after each attack.

use std::fs;
use std::future::Future;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Instant;

use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::time::timeout;

use super::SPACE;
use super::member::Target;
use crate::samples::data;
use crate::{LIMIT, Served, json, ok, until};

/// The extra memory that one attack may cost the victim, in KiB.
const MEMORY_MAX: u64 = 64 * 1024;

/// The process under attack.
pub struct Victim {
    pub folder: TempDir,
    pub store: PathBuf,
    pub served: Served,
    pub runtime: Runtime,
}

/// A running attack. Its result is whatever must stay alive during the checks.
type Attack = futures::future::BoxFuture<'static, io::Result<Box<dyn Send>>>;

impl Victim {
    /// Starts a process with a few hundred patterns, and syncs an honest node with it.
    pub fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let store = folder.path().join("victim");
        let patterns = &data(folder.path())[0];
        ok(
            &store,
            &["load", "--as-observations", patterns.to_str().unwrap()],
        );
        let served = Served::start(&store, &[]);
        let victim = Self {
            folder,
            store,
            served,
            runtime: Runtime::new().unwrap(),
        };
        victim.sync("before");
        victim
    }

    /// Syncs an honest node with the victim until both have the same patterns. The node has a
    /// pattern whose event was compacted out of its log, which forces Merkle anti-entropy.
    fn sync(&self, name: &str) {
        let store = self.folder.path().join(name);
        ok(&store, &["cite", "--space", SPACE, name, "episode"]);
        ok(&store, &["compact"]);
        let _honest = self.connect(&store, self.served.address());
    }

    /// Serves another store in the same cluster, and waits until both have the same patterns.
    pub fn connect(&self, store: &Path, address: &str) -> Served {
        let key = self.store.join("cluster.key");
        let args = ["--cluster-key", key.to_str().unwrap(), "--peer", address];
        let other = Served::start(store, &args);
        self.agrees_with(store);
        other
    }

    pub fn agrees_with(&self, store: &Path) {
        let root = |store| json(&ok(store, &["status", "--json"]))["spaces"][0]["root"].clone();
        until("both nodes have the same patterns", || {
            root(store) == root(&self.store)
        });
    }

    /// Runs an attack until the hostile peers give up or are disconnected. The value that the
    /// attack returns is kept alive during the checks. If the victim must refuse a peer, `refusal`
    /// is a substring of the expected reason.
    pub fn survives<F, T>(
        &self,
        name: &str,
        refusal: Option<&str>,
        attack: impl FnOnce(Target) -> F,
    ) where
        F: Future<Output = io::Result<T>> + Send + 'static,
        T: Send + 'static,
    {
        let attack = |target| -> Attack {
            let attack = attack(target);
            Box::pin(async { Ok(Box::new(attack.await?) as Box<dyn Send>) })
        };
        self.survives_boxed(name, refusal, Box::new(attack));
    }

    /// The body of [`Self::survives`]. It and its tokio task are compiled once instead of for every
    /// attack.
    fn survives_boxed(
        &self,
        name: &str,
        refusal: Option<&str>,
        attack: Box<dyn FnOnce(Target) -> Attack + '_>,
    ) {
        let start = Instant::now();
        // Reset the peak memory counter.
        fs::write(
            format!("/proc/{}/clear_refs", self.served.process.id()),
            "5",
        )
        .unwrap();
        let before = self.memory("VmRSS:");
        let refused = refusal.map_or(0, |why| self.refusals(why));
        let attack = self.runtime.spawn(attack(self.target()));
        ok(
            &self.store,
            &["cite", "--space", SPACE, "written-during-an-attack", name],
        );
        let ended = self
            .runtime
            .block_on(async { timeout(LIMIT, attack).await });
        let open = ended.expect("the attack ends").unwrap();
        let taken = self.memory("VmHWM:").saturating_sub(before);
        println!("{:>4} MiB  {name} {:?}", taken / 1024, start.elapsed());
        assert!(taken <= MEMORY_MAX, "{name} took {taken} KiB");
        match refusal {
            Some(why) => {
                until(&format!("the victim refuses {name}"), || {
                    self.refusals(why) > refused
                });
            }
            None => assert!(open.is_ok(), "{name}: {:?}\n{}", open.err(), self.log()),
        }
        self.sync(name);
    }

    /// The number of peers refused for this reason, as reported to the operator.
    fn refusals(&self, why: &str) -> usize {
        let peers = ok(&self.store, &["peers", "--json"]);
        let failures = peers.lines().map(|peer| json(peer)["failure"].to_string());
        failures
            .filter(|text| text.contains("rejected for 10s") && text.contains(why))
            .count()
    }

    fn log(&self) -> String {
        fs::read_to_string(self.store.with_extension("log")).unwrap()
    }

    /// Reads a field of `/proc/PID/status`, in KiB.
    fn memory(&self, line: &str) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.served.process.id()));
        let status = status.unwrap();
        let value = status
            .lines()
            .find_map(|found| found.strip_prefix(line))
            .unwrap();
        value
            .trim_matches(|c: char| !c.is_ascii_digit())
            .parse()
            .unwrap()
    }

    pub fn target(&self) -> Target {
        Target::new(&self.store.join("cluster.key"), self.served.address())
    }
}
