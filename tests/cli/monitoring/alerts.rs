//! Tests the alert rules in `examples/prometheus`.
//!
//! `promtool` checks their delays on invented series. A real Prometheus then runs them without the
//! delays, while each scenario breaks a node and repairs it.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::scope;

use consilience::platform::environment::{self, Environment};
use consilience::spaces::STORED_SPACES_WARNING;
use consilience::{ConnectionSettings, Host, Observation};
use consilience_memory::web;
use itertools::Itertools;
use tempfile::TempDir;

use super::TOKEN;
use crate::mount::Mount;
use crate::operations::damage;
use crate::sync::hostile::member::Target;
use crate::sync::hostile::wire::VERSION;
use crate::{Served, assert_installed, consilience, fails, json, ok, shim, until};

const RULES: &str = include_str!("../../../examples/prometheus/alerts.yml");
const RULE_TESTS: &str = include_str!("../../../examples/prometheus/alerts.test.yml");
const RUNBOOKS: &str = include_str!("../../../docs/operations/runbooks.md");
const MANUAL: &str = include_str!("../../../docs/operations/monitoring.md");

/// Each scenario gets a node, which is scraped, and a second one that can be its peer.
type Scenario = fn(&Node, &Node);

/// The scenarios, with the seconds between two scrapes of their node. That is also the timeout of a
/// scrape. The full page of `many_spaces` has 160,000 series, and gets Prometheus's default.
const SCENARIOS: [(Scenario, u32); 8] = [
    (failing_remote, 1),
    (damaged_log, 1),
    (full_disk, 1),
    (slow_disk, 1),
    (missing_peer, 1),
    (outdated_peer, 1),
    (failing_engine, 1),
    (many_spaces, 10),
];

/// Returns the values of a key in a YAML text.
fn values(text: &'static str, key: &str) -> BTreeSet<&'static str> {
    let rests = text.split(key).skip(1);
    rests
        .filter_map(|rest| rest.split(['\n', ',', '}']).next())
        .map(str::trim)
        .collect()
}

#[test]
fn each_alert_has_a_runbook_and_each_runbook_an_alert() {
    let section = RUNBOOKS
        .split("\n## ")
        .find(|text| text.starts_with("Alerts\n"));
    let titles = section
        .unwrap()
        .lines()
        .filter_map(|line| line.strip_prefix("### "));
    assert_eq!(values(RULES, "summary:"), titles.collect());
    assert_eq!(values(RULES, "alert:"), values(RULE_TESTS, "alertname:"));
}

#[test]
#[ignore = "needs Prometheus"]
fn each_alert_waits_for_its_delay() {
    assert_installed("promtool");
    let mut promtool = Command::new("promtool");
    promtool.args(["test", "rules", "../../examples/prometheus/alerts.test.yml"]);
    let output = promtool.output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
#[ignore = "needs Prometheus, and root"]
fn each_alert_fires_and_clears_on_both_pages() {
    for page in ["/metrics/summary", "/metrics"] {
        run_scenarios(&Prometheus::start(page));
    }
}

fn run_scenarios(prometheus: &Prometheus) {
    scope(|scope| {
        for (index, (scenario, _)) in SCENARIOS.into_iter().enumerate() {
            let [node, peer] =
                [index, SCENARIOS.len() + index].map(|number| Node { prometheus, number });
            scope.spawn(move || scenario(&node, &peer));
        }
    });
    assert_eq!(*prometheus.fired.lock().unwrap(), values(RULES, "alert:"));
}

fn damaged_log(node: &Node, _: &Node) {
    let served = node.serve(&[]);
    ok(
        &node.store(),
        &["observe", "rain", "--text", "to be damaged"],
    );
    ok(&node.store(), &["cite", "sun", "episode"]);
    node.has_no_alerts();
    served.kill();
    node.fires("ConsilienceDown");

    damage(&node.store(), "to be damaged");
    fails(&node.store(), 1, &["repair"]);
    let _served = node.serve(&[]);
    node.fires("ConsiliencePatternsLost");
    node.fires("ConsilienceUnhealthy");
    ok(&node.store(), &["repair", "--accept-loss"]);
    node.has_no_alerts();
}

fn failing_remote(node: &Node, _: &Node) {
    let store = &node.store();
    let [folder, away] = ["remote", "away"].map(|name| store.with_extension(name));
    fs::create_dir(&folder).unwrap();
    let _served = node.serve(&["--alarm-after", "1"]);
    ok(store, &["remote", "add", folder.to_str().unwrap(), "--yes"]);
    node.has_no_alerts();

    fs::rename(&folder, &away).unwrap();
    ok(store, &["cite", "tea", "episode"]);
    node.fires("ConsilienceRemoteFailing");
    node.fires("ConsilienceUnhealthy");
    fs::rename(&away, &folder).unwrap();
    ok(store, &["sync"]);
    node.has_no_alerts();
}

fn failing_engine(node: &Node, _: &Node) {
    #[derive(Default)]
    struct Disk(AtomicBool);

    impl Environment for Disk {
        fn before_log_change(&self, _: usize) -> io::Result<()> {
            if self.0.load(Ordering::Relaxed) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            Ok(())
        }
    }

    let disk = Arc::new(Disk::default());
    environment::enter(disk.clone());
    let host = Host::open(node.store(), "", &ConnectionSettings::default()).unwrap();
    let mut options = web::Options::new(http_address(node.number).parse().unwrap());
    options.token = Some(TOKEN.into());
    let _server = web::Server::start(host.store(), &node.store(), "engine", options).unwrap();
    let tenant = host.tenant("acme").unwrap();
    let report = |episode: &str| {
        let rain = Observation::new("rain").episodes([episode]).vector(&[1.0]);
        tenant.report([rain], |_| None)
    };
    assert_eq!(report("first").unwrap().changed, 1);
    node.has_no_alerts();

    assert_eq!(report(&"long".repeat(100)).unwrap().refused.len(), 1);
    node.fires("ConsiliencePatternsRefused");
    node.has_no_alerts();

    disk.0.store(true, Ordering::Relaxed);
    report("second").unwrap_err();
    node.fires("ConsilienceReportsFailing");
    disk.0.store(false, Ordering::Relaxed);
    assert_eq!(report("third").unwrap().changed, 1);
    node.has_no_alerts();
}

fn full_disk(node: &Node, _: &Node) {
    let store = node.store();
    fs::create_dir(&store).unwrap();
    let disk = Mount::small_disk(&store, "1g");
    let _served = node.serve(&[]);
    let text = "long ".repeat(12_000);
    let line = |n| format!(r#"{{"pattern":"p{n}","text":"{n}{text}"}}"#);
    let file = store.with_extension("jsonl");
    fs::write(&file, (0..100).map(line).join("\n")).unwrap();
    ok(
        &store,
        &["load", "--as-observations", file.to_str().unwrap()],
    );
    node.has_no_alerts();

    disk.resize("64m");
    node.fires("ConsilienceDiskFilling");

    // This leaves room for a removal, but not for a copy of the log.
    let mut filler = File::create(store.join("filler")).unwrap();
    let bytes = vec![1; 64 << 20];
    filler.write_all(&bytes).unwrap_err();
    filler
        .set_len(filler.metadata().unwrap().len() - (3 << 20))
        .unwrap();
    fails(&store, 3, &["erase", "p99", "--yes"]);
    node.fires("ConsilienceErasureUnfinished");

    filler.write_all(&bytes).unwrap_err();
    let mut count = 0;
    until("a write fails", || {
        count += 1;
        let text = format!("{count:60000}.");
        !crate::run(&store, &["observe", "more", "--text", &text])
            .status
            .success()
    });
    node.fires("ConsilienceWritesFailing");

    disk.resize("1g");
    ok(&store, &["cite", "tea", "episode"]);
    node.has_no_alerts();
}

fn many_spaces(node: &Node, _: &Node) {
    let store = consilience::Store::open(node.store()).unwrap();
    let writer = store.writer().unwrap();
    for number in 0..STORED_SPACES_WARNING - 20 {
        let name = format!(".filler-{number}");
        writer.submit_space(name.as_str().try_into().unwrap(), drop);
    }
    store.space(".last").unwrap();
    drop((writer, store));

    let log = node.store().with_extension("log");
    let _served = Served::run(&mut node.command(), File::create(&log).unwrap().into());
    node.has_no_alerts();
    let tenants = || (0..30).map(|number| format!("tenant-{number}"));
    for tenant in tenants() {
        ok(&node.store(), &["--space", &tenant, "cite", "tea", "chat"]);
    }
    node.fires("ConsilienceSpacesRunningOut");
    let log = fs::read_to_string(log).unwrap();
    assert_eq!(log.matches("running out of space numbers").count(), 1);

    for tenant in tenants() {
        let drop = ["placement", "drop", &tenant, "--force", "--yes"];
        ok(&node.store(), &drop);
    }
    ok(&node.store(), &["compact"]);
    node.has_no_alerts();
}

fn slow_disk(node: &Node, _: &Node) {
    let is_fast = node.store().with_extension("fast");
    File::create(&is_fast).unwrap();
    let mut command = node.command();
    command
        .env("LD_PRELOAD", shim::library())
        .env("SHIM_DIR", node.store())
        .env("SHIM_SYNC_DELAY_MS", "600")
        .env("SHIM_LIFT", &is_fast);
    let _served = Served::run(&mut command, Stdio::null());
    node.has_no_alerts();

    fs::remove_file(&is_fast).unwrap();
    let mut count = 0;
    until("commits are slow", || {
        count += 1;
        ok(&node.store(), &["cite", "tea", &count.to_string()]);
        node.is_firing("ConsilienceCommitsSlow")
    });
    File::create(&is_fast).unwrap();
    node.has_no_alerts();
}

fn missing_peer(node: &Node, peer: &Node) {
    let _served = node.serve(&["--peer", &format!("{}:{}", loopback(), peer.sync_port())]);
    node.fires("ConsiliencePeerNeverReached");
    let other = peer.serve(&[]);
    ok(&node.store(), &["cite", "tea", "first"]);
    node.has_no_alerts();

    other.kill();
    node.fires("ConsiliencePeerOutOfSync");
    ok(&node.store(), &["cite", "tea", "second"]);
    node.fires("ConsilienceChangesUnsent");
    let _other = peer.serve(&[]);
    node.has_no_alerts();
}

/// The peer is a stand-in that speaks only the previous version of the sync protocol.
fn outdated_peer(node: &Node, _: &Node) {
    let served = node.serve(&[]);
    ok(&node.store(), &["observe", "rain", "--text", "a text"]);
    node.has_no_alerts();

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut target = Target::new(&node.key_file(), served.address());
    target.version = VERSION - 1;
    runtime.spawn(async move {
        let _member = target.connect().await.unwrap();
        std::future::pending::<()>().await;
    });
    node.fires("ConsiliencePeerNeedsUpgrade");

    let peer = json(&ok(&node.store(), &["peers", "--json"]));
    ok(
        &node.store(),
        &["revoke", peer["peer_id"].as_str().unwrap()],
    );
    node.has_no_alerts();
}

/// A loopback address that only this process uses, so that ports can be fixed.
fn loopback() -> String {
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    format!("127.{}.{middle}.{low}", high + 1)
}

fn http_address(number: usize) -> String {
    format!("{}:{}", loopback(), 19_700 + number)
}

struct Node<'a> {
    prometheus: &'a Prometheus,
    number: usize,
}

impl Node<'_> {
    fn store(&self) -> PathBuf {
        self.prometheus.folder.path().join(self.number.to_string())
    }

    fn key_file(&self) -> PathBuf {
        self.store()
            .with_file_name(format!("{}.key", self.number % SCENARIOS.len()))
    }

    fn sync_port(&self) -> usize {
        19_800 + self.number
    }

    fn command(&self) -> Command {
        let listen = format!("/ip4/{}/tcp/{}", loopback(), self.sync_port());
        let mut command = consilience(&self.store());
        command
            .args(["serve", "--no-mdns", "--listen", &listen])
            .args(["--http", &http_address(self.number), "--http-token", TOKEN])
            .arg("--cluster-key")
            .arg(self.key_file());
        command
    }

    fn serve(&self, options: &[&str]) -> Served {
        Served::run(self.command().args(options), Stdio::null())
    }

    fn selector(&self) -> String {
        format!("instance='{}'", http_address(self.number))
    }

    fn is_firing(&self, alert: &'static str) -> bool {
        let node = self.selector();
        let is_firing = self.prometheus.finds(&format!(
            "ALERTS{{{node},alertname='{alert}',alertstate='firing'}}"
        ));
        if is_firing {
            self.prometheus.fired.lock().unwrap().insert(alert);
        }
        is_firing
    }

    fn fires(&self, alert: &'static str) {
        until(alert, || self.is_firing(alert));
    }

    /// Waits until the node has been scraped, and free of alerts, for several scrapes.
    fn has_no_alerts(&self) {
        let (_, interval) = SCENARIOS[self.number];
        let range = format!("{{{}}}[{}s]", self.selector(), 4 * interval);
        let query =
            format!("sum_over_time(up{range}) >= 3 unless on () count_over_time(ALERTS{range})");
        until(&query, || self.prometheus.finds(&query));
    }
}

struct Prometheus {
    process: Child,
    folder: TempDir,
    address: String,
    fired: Mutex<BTreeSet<&'static str>>,
}

impl Prometheus {
    /// Starts with the configuration in the manual, but scrapes `page`.
    fn start(page: &str) -> Self {
        assert_installed("prometheus");
        let target = |(number, (_, seconds))| {
            let labels = format!("__scrape_interval__: {seconds}s, __scrape_timeout__: {seconds}s");
            let address = http_address(number);
            format!("{{ targets: ['{address}'], labels: {{ {labels} }} }}")
        };
        let targets = SCENARIOS.into_iter().enumerate().map(target).join(", ");
        let config = MANUAL
            .split("```")
            .find_map(|block| block.strip_prefix("yaml\n"))
            .unwrap();
        let (config, _) = config.split_once("static_configs:").unwrap();
        assert!(config.contains("/metrics/summary"));
        let config = config.replace("/metrics/summary", page);
        let config =
            format!("{config}static_configs: [{targets}]\nglobal: {{ evaluation_interval: 1s }}");
        let rules = RULES
            .lines()
            .filter(|line| !line.contains(" for: "))
            .join("\n");

        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("config.yml"), config).unwrap();
        fs::write(
            folder.path().join("alerts.yml"),
            rules.replace("[5m]", "[10s]").replace("[15m]", "[10s]"),
        )
        .unwrap();
        fs::write(folder.path().join("http.token"), TOKEN).unwrap();

        let address = http_address(2 * SCENARIOS.len());
        let process = Command::new("prometheus")
            .args(["--config.file=config.yml", "--storage.tsdb.path=data"])
            .args(["--log.level=warn", "--web.listen-address", &address])
            .current_dir(&folder)
            .spawn()
            .unwrap();
        Self {
            process,
            folder,
            address,
            fired: Mutex::default(),
        }
    }

    /// Whether Prometheus has started, and a query has a result.
    fn finds(&self, query: &str) -> bool {
        let Ok(mut stream) = TcpStream::connect(&self.address) else {
            return false;
        };
        let query: String = form_urlencoded::byte_serialize(query.as_bytes()).collect();
        write!(stream, "GET /api/v1/query?query={query} HTTP/1.0\r\n\r\n").unwrap();
        let response = io::read_to_string(stream).unwrap();
        assert!(!response.contains("errorType"), "{response}");
        response.contains(r#""result":[{"#)
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
