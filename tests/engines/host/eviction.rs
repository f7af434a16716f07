//! A host evicts the tenants that exceed its budget, and the next call loads them again.

use std::io;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak};

use consilience::BeliefSummary;
use consilience::platform::environment::{self, Environment, Limit};

use super::*;

/// The tenants that fit into the smallest budget.
const LOADED: usize = 8;

/// A machine whose host has a tiny budget, and does background work only when asked to.
#[derive(Default)]
struct Machine {
    is_full: AtomicBool,
}

impl Environment for Machine {
    fn limit(&self, limit: Limit) -> Option<usize> {
        (limit == Limit::TenantCaches).then_some(8 * 1024)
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
        for other in 0..LOADED {
            report(&host.tenant(other.to_string()).unwrap(), 1).unwrap();
        }
        let tenant = host.tenant("s").unwrap();
        assert_eq!(report(&tenant, 3), Ok(1));
        Self {
            machine,
            host,
            tenant,
            _folder: folder,
        }
    }

    fn use_other_tenants(&self, count: usize) {
        for other in 0..count {
            let other = self.host.tenant(other.to_string()).unwrap();
            assert_eq!(other.beliefs().len(), 1);
        }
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
fn the_least_recently_used_tenant_is_evicted() {
    let server = Server::new();
    let (belief, updated_at) = (server.cached_belief(), server.tenant.updated_at());
    let recall = || server.tenant.recall_text("umbrella", 10).unwrap().len();
    for _ in 0..3 {
        server.use_other_tenants(LOADED - 1);
        assert_eq!((belief.strong_count() > 0, recall()), (true, 1));
    }

    server.use_other_tenants(LOADED);
    assert_eq!(belief.strong_count(), 0);
    assert_eq!((recall(), server.tenant.updated_at()), (1, updated_at));
    assert_eq!(report(&server.tenant, 3), Ok(0));
    until(|| server.has_metric(r#"consilience_feed_reports_total{space="s"} 2"#));
}

#[test]
fn an_evicted_tenant_shows_nothing_that_was_deleted_meanwhile() {
    let server = Server::new();
    let peer = Store::in_memory().unwrap();
    sync(&peer, server.host.store());
    let recall = || server.tenant.recall_text("umbrella", 10).unwrap().len();
    assert_eq!(recall(), 1);
    server.use_other_tenants(LOADED);

    let maintenance = peer.maintenance();
    assert_eq!(maintenance.retract_episodes("s", ["1", "2"]), Ok(true));
    let [_, tombstones] = with_tombstones("s").unwrap();
    pull(server.host.store(), &peer, &tombstones, usize::MAX).unwrap();
    assert_eq!((server.tenant.beliefs()[0].episode_count, recall()), (1, 0));
}

#[test]
fn the_monitor_keeps_its_counts_until_the_tenant_is_used_again() {
    let server = Server::new();
    server.use_other_tenants(LOADED);

    let space = server.host.store().space("s").unwrap();
    space.cite("sun", ["e"]).unwrap();
    until(|| server.has_metric(r#"consilience_patterns{space="s"} 2"#));
    assert!(server.has_metric(r#"consilience_beliefs{space="s"} 1"#));

    // A deletion is a call that loads no beliefs.
    server.tenant.forget(["unknown"]).unwrap();
    assert!(server.has_metric(r#"consilience_beliefs{space="s"} 1"#));
    assert_eq!(server.tenant.beliefs().len(), 2);
    until(|| server.has_metric(r#"consilience_beliefs{space="s"} 2"#));

    server.use_other_tenants(LOADED);
    let maintenance = server.host.store().maintenance();
    maintenance.erase_space("s", Duration::ZERO).unwrap();
    until(|| server.has_metric(r#"consilience_beliefs{space="s"} 0"#));
}

#[test]
fn an_unsaved_report_is_not_evicted() {
    let server = Server::new();
    server.machine.is_full.store(true, SeqCst);
    report(&server.tenant, 5).unwrap_err();
    server.use_other_tenants(LOADED);
    assert_eq!(server.tenant.beliefs()[0].episode_count, 5);
}

#[test]
fn all_episodes_of_a_large_belief_are_read_from_the_store_or_not_at_all() {
    let server = Server::new();
    report(&server.tenant, 300).unwrap();
    let belief = server.tenant.beliefs()[0].clone();
    let count = || belief.episodes().map(|episodes| episodes.len());
    report(&server.tenant, 400).unwrap();
    server.use_other_tenants(LOADED);
    assert_eq!((belief.episode_count, count()), (300, Ok(400)));

    // An engine that knows nothing of a removal keeps the pattern stored.
    let peer = Store::in_memory().unwrap();
    sync(&peer, server.host.store());
    assert_eq!(peer.space("s").unwrap().remove(belief.id()), Ok(true));
    let [_, tombstones] = with_tombstones("s").unwrap();
    pull(server.host.store(), &peer, &tombstones, usize::MAX).unwrap();
    assert_eq!(count(), Ok(0));

    drop(server);
    assert_eq!(count().unwrap_err().kind(), ErrorKind::Closed);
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
