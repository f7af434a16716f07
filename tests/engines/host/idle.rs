//! An idle tenant releases its caches, and the next call loads them again.

use std::io;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};

use consilience::BeliefSummary;
use consilience::platform::environment::{self, Environment};

use super::*;

/// A machine whose clock can jump, and whose host does background work only when asked to.
#[derive(Default)]
struct Machine {
    minutes_ahead: AtomicU64,
    is_full: AtomicBool,
}

impl Environment for Machine {
    fn now(&self) -> Option<SystemTime> {
        Some(SystemTime::now() + Duration::from_secs(60 * self.minutes_ahead.load(SeqCst)))
    }

    fn before_log_change(&self, _bytes: usize) -> io::Result<()> {
        if self.is_full.load(SeqCst) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    fn allows_upkeep(&self) -> bool {
        false
    }
}

struct Server {
    machine: Arc<Machine>,
    host: Host,
    tenant: Tenant,
    _folder: tempfile::TempDir,
}

impl Server {
    /// Starts a server whose tenant has one belief with three episodes and a quote.
    fn new() -> Self {
        let machine = Arc::<Machine>::default();
        environment::enter(machine.clone());
        let folder = tempfile::tempdir().unwrap();
        let mut settings = ConnectionSettings::default();
        settings.quote_episodes = true;
        let host = Host::new(Store::open(&folder).unwrap(), &settings).unwrap();
        let tenant = host.tenant("s").unwrap();
        assert_eq!(report(&tenant, 3), Ok(1));
        Self {
            machine,
            host,
            tenant,
            _folder: folder,
        }
    }

    fn pass(&self, minutes: u64) {
        self.machine.minutes_ahead.fetch_add(minutes, SeqCst);
        self.host.release_idle();
    }

    /// The result can be upgraded for as long as the belief is cached.
    fn cached_belief(&self) -> Weak<BeliefSummary> {
        Arc::downgrade(&self.tenant.beliefs()[0])
    }

    fn has_metric(&self, line: &str) -> bool {
        let metrics = self.host.metrics().unwrap();
        metrics.lines().any(|each| each == line)
    }
}

#[test]
fn a_tenant_is_released_after_half_an_hour_without_a_call() {
    let server = Server::new();
    let (belief, updated_at) = (server.cached_belief(), server.tenant.updated_at());
    let recall = || server.tenant.recall_text("umbrella", 10).unwrap().len();
    for _ in 0..3 {
        server.pass(29);
        assert_eq!((belief.strong_count() > 0, recall()), (true, 1));
    }

    server.pass(31);
    assert_eq!(belief.strong_count(), 0);
    assert_eq!((recall(), server.tenant.updated_at()), (1, updated_at));
    assert_eq!(report(&server.tenant, 3), Ok(0));
    until(|| server.has_metric(r#"consilience_feed_reports_total{space="s"} 2"#));
}

#[test]
fn a_released_tenant_shows_nothing_that_was_deleted_meanwhile() {
    let server = Server::new();
    let peer = Store::in_memory().unwrap();
    sync(&peer, server.host.store());
    let recall = || server.tenant.recall_text("umbrella", 10).unwrap().len();
    assert_eq!(recall(), 1);
    server.pass(31);

    let maintenance = peer.maintenance();
    assert_eq!(maintenance.retract_episodes("s", ["1", "2"]), Ok(true));
    let [_, tombstones] = with_tombstones("s").unwrap();
    pull(server.host.store(), &peer, &tombstones, usize::MAX).unwrap();
    assert_eq!((server.tenant.beliefs()[0].episode_count, recall()), (1, 0));
}

#[test]
fn the_monitor_keeps_its_counts_until_the_tenant_is_used_again() {
    let server = Server::new();
    until(|| server.has_metric(r#"consilience_beliefs{space="s"} 1"#));
    server.pass(31);

    let space = server.host.store().space("s").unwrap();
    space.cite("sun", ["e"]).unwrap();
    until(|| server.has_metric(r#"consilience_patterns{space="s"} 2"#));
    assert!(server.has_metric(r#"consilience_beliefs{space="s"} 1"#));

    // A deletion is a call that loads no beliefs.
    server.tenant.forget(["unknown"]).unwrap();
    assert!(server.has_metric(r#"consilience_beliefs{space="s"} 1"#));
    assert_eq!(server.tenant.beliefs().len(), 2);
    until(|| server.has_metric(r#"consilience_beliefs{space="s"} 2"#));

    server.pass(31);
    let maintenance = server.host.store().maintenance();
    maintenance.erase_space("s", Duration::ZERO).unwrap();
    until(|| server.has_metric(r#"consilience_beliefs{space="s"} 0"#));
}

#[test]
fn an_unsaved_report_outlasts_the_idle_time() {
    let server = Server::new();
    server.machine.is_full.store(true, SeqCst);
    report(&server.tenant, 5).unwrap_err();
    server.pass(31);
    assert_eq!(server.tenant.beliefs()[0].episode_count, 5);
}

#[test]
fn a_view_that_the_application_reads_is_not_released() {
    let server = Server::new();
    let space = server.host.store().space("s").unwrap();
    server.pass(20);
    let beliefs = space.current_beliefs().unwrap();
    server.pass(20);
    assert!(Arc::ptr_eq(&beliefs, &space.current_beliefs().unwrap()));
}

#[test]
fn no_word_is_recalled_after_an_erasure_or_a_drop() {
    let removals: [fn(&Store); 2] = [
        |store| {
            _ = store
                .maintenance()
                .erase_space("s", Duration::ZERO)
                .unwrap();
        },
        |store| store.cluster().force_drop_space("s").unwrap(),
    ];
    for remove in removals {
        let server = Server::new();
        let recall = || server.tenant.recall_text("umbrella", 10).unwrap().len();
        assert_eq!(recall(), 1);
        remove(server.host.store());
        assert_eq!(recall(), 0);
    }
}
