//! A host keeps serving on a full or stalled disk, and shows nothing that was deleted.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use consilience::platform::environment::{self, Environment};

use super::*;
use crate::support::files::log_files;
use crate::support::tenant;

#[derive(Default)]
struct Machine {
    has_upkeep: AtomicBool,
    is_stalled: AtomicBool,
    /// Whether the next change of the log finds the disk full.
    is_full_once: AtomicBool,
    stalled_syncs: AtomicUsize,
}

impl Machine {
    fn enter() -> Arc<Self> {
        let machine = Arc::<Self>::default();
        environment::enter(machine.clone());
        machine
    }
}

impl Environment for Machine {
    fn before_sync(&self) {
        if self.is_stalled.load(SeqCst) {
            self.stalled_syncs.fetch_add(1, SeqCst);
            until(|| !self.is_stalled.load(SeqCst));
        }
    }

    fn before_log_change(&self, _bytes: usize) -> std::io::Result<()> {
        if self.is_full_once.swap(false, SeqCst) {
            return Err(std::io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    fn allows_upkeep(&self) -> bool {
        self.has_upkeep.load(SeqCst)
    }
}

/// Returns everything that the reads of a tenant show.
fn shown(tenant: &Tenant) -> String {
    let by_text = tenant.recall_text("umbrella", 10).unwrap();
    let by_vector = tenant.recall_vector(&[1.0, 0.0], 0.0, 10).unwrap();
    format!("{:?}{by_text:?}{by_vector:?}", tenant.beliefs())
}

const NOTHING: &str = "[][][]";

fn log_size(store: &Store) -> u64 {
    store.status_without_roots().unwrap().log_bytes
}

#[test]
fn reads_answer_while_a_deletion_and_a_report_wait_for_the_disk() {
    let machine = Machine::enter();
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(&folder).unwrap();
    let space = store.space("s").unwrap();
    // Enough patterns for the search index to be saved, and checked against the log later.
    let notes = (0..300).map(|number| Observation::new(format!("note-{number}")).text("a note"));
    space.observe_all(notes).unwrap();
    assert_eq!(report(&tenant(&space), 300), Ok(1));
    shown(&tenant(&space));
    store.close();

    let host = Host::open(&folder, "", &ConnectionSettings::default()).unwrap();
    let tenant = host.tenant("s").unwrap();
    let peer = Store::in_memory().unwrap();
    peer.maintenance().retract_episodes("s", ["0"]).unwrap();
    sync(host.store(), &peer);

    machine.is_stalled.store(true, SeqCst);
    thread::scope(|threads| {
        threads.spawn(|| assert_eq!(tenant.forget(["1"]), Ok(true)));
        threads.spawn(|| assert_eq!(report(&tenant, 310), Ok(1)));
        until(|| machine.stalled_syncs.load(SeqCst) > 0);

        assert_eq!(tenant.beliefs()[0].episode_count, 299);
        assert_eq!(tenant.recall_text("umbrella", 10).unwrap().len(), 1);
        assert_eq!(tenant.recall_vector(&[1.0, 0.0], 0.5, 10).unwrap().len(), 1);
        assert_eq!(shown(&host.tenant("new").unwrap()), NOTHING);
        drop((host.health(), host.metrics()));
        machine.is_stalled.store(false, SeqCst);
    });
    assert_eq!(tenant.beliefs()[0].episode_count, 308);
}

#[test]
#[ignore = "slow"]
fn a_stalled_disk_fails_the_health_check_of_an_idle_host() {
    let machine = Machine::enter();
    machine.has_upkeep.store(true, SeqCst);
    let folder = tempfile::tempdir().unwrap();
    let host = Host::open(&folder, "a", &ConnectionSettings::default()).unwrap();
    host.health().unwrap();

    machine.is_stalled.store(true, SeqCst);
    until(|| {
        host.health()
            .is_err_and(|why| why.contains("has not responded"))
    });
    machine.is_stalled.store(false, SeqCst);
    until(|| host.health().is_ok());
}

#[test]
fn a_cached_view_hides_an_emptied_pattern_that_is_removed_only_later() {
    let machine = Machine::enter();
    let [here, peer] = [(); 2].map(|()| Store::in_memory().unwrap());
    let space = here.space("s").unwrap();
    let tenant = tenant(&space);
    assert_eq!(report(&tenant, 2), Ok(1));
    let cites = |id| {
        Observation::new(id)
            .episodes([id])
            .quote("secret", "secret umbrella")
    };
    space
        .observe_all([cites("manual"), cites("restored")])
        .unwrap();
    space.trash().put(["restored"], "a user").unwrap();
    space.trash().restore("restored").unwrap();
    // A member of the same belief that has no other evidence.
    let derived = Observation::new("a")
        .episodes(["secret"])
        .embedding("secret topic", &[1.0, 0.0]);
    assert_eq!(
        space
            .feed("other")
            .unwrap()
            .report([derived])
            .unwrap()
            .changed,
        1
    );
    assert!(shown(&tenant).contains("secret topic"));

    peer.maintenance()
        .retract_episodes("s", ["secret"])
        .unwrap();
    sync(&here, &peer);
    let before = log_size(&here);
    assert!(!shown(&tenant).contains("secret"), "{}", shown(&tenant));
    assert_eq!(tenant.recall_text("secret umbrella", 1).unwrap().len(), 1);
    assert!(tenant.recall_text("secret", 10).unwrap().is_empty());
    assert_eq!((tenant.beliefs().len(), log_size(&here)), (3, before));

    machine.has_upkeep.store(true, SeqCst);
    let name = "s".try_into().unwrap();
    until(|| here.writer().unwrap().all_ids(&name).unwrap().len() == 3);
    assert!(!shown(&tenant).contains("secret"));
}

#[test]
fn a_deletion_and_its_retraction_are_stored_together_or_not_at_all() {
    let machine = Machine::enter();
    let folder = tempfile::tempdir().unwrap();
    let [here, peer] = [Store::open(&folder), Store::in_memory()].map(Result::unwrap);
    let space = here.space("s").unwrap();
    space.trash().create().unwrap();
    space.cite("p", ["kept", "secret"]).unwrap();
    peer.maintenance()
        .retract_episodes("s", ["secret"])
        .unwrap();
    let tombstones = |store: &Store| store.space("s")?.replication().tombstones();
    let [ours, theirs] = [&here, &peer].map(|store| tombstones(store).unwrap().unwrap());
    let versions = ours.replication().versions().unwrap();
    let deletion = theirs.replication().events_since(&versions).unwrap();
    let stored = || {
        let (name, id) = ("s".try_into().unwrap(), "p".try_into().unwrap());
        let pattern = here.writer().unwrap().get(&name, &id).unwrap();
        (pattern.unwrap().episodes.len(), ours.is_empty().unwrap())
    };

    machine.is_full_once.store(true, SeqCst);
    ours.replication().apply(&deletion).unwrap_err();
    assert_eq!(stored(), (2, true));
    ours.replication().apply(&deletion).unwrap();
    assert_eq!(stored(), (1, false));

    here.maintenance().compact().unwrap();
    for file in log_files(folder.path()) {
        let bytes = std::fs::read(file).unwrap();
        assert!(!String::from_utf8_lossy(&bytes).contains("secret"));
    }
}

#[test]
fn a_tenant_serves_nothing_until_its_erasure_is_applied() {
    let machine = Machine::enter();
    let [here, peer] = [(); 2].map(|()| Store::in_memory().unwrap());
    let tenants = [&here, &peer].map(|store| host(store).tenant("s").unwrap());
    assert_eq!(report(&tenants[1], 1), Ok(1));
    sync(&here, &peer);
    assert_eq!(report(&tenants[0], 5), Ok(1));
    assert_ne!(shown(&tenants[0]), NOTHING);

    peer.maintenance().erase_space("s", Duration::ZERO).unwrap();
    peer.space("s").unwrap().cite("later", ["new"]).unwrap();
    sync(&here, &peer);
    let before = log_size(&here);
    assert_eq!(
        (shown(&tenants[0]).as_str(), log_size(&here)),
        (NOTHING, before)
    );

    machine.has_upkeep.store(true, SeqCst);
    until(|| !tenants[0].beliefs().is_empty());
    assert!(matches!(&*tenants[0].beliefs(), [only] if only.id() == "later"));
}

#[test]
fn a_full_disk_serves_a_tenant_from_peers_and_stores_its_report_later() {
    let machine = Machine::enter();
    let disk = TemporaryFiles::default();
    let [here, peer] = [store_with_log(disk.clone()), Store::in_memory()].map(Result::unwrap);
    assert_eq!(report(&host(&peer).tenant("s").unwrap(), 1), Ok(1));
    sync(&here, &peer);

    disk.set_free(Some(0));
    let host = host(&here);
    assert_eq!(shown(&host.tenant("new").unwrap()), NOTHING);
    let tenant = host.tenant("s").unwrap();
    assert_eq!(tenant.beliefs()[0].episode_count, 1);
    report(&tenant, 2).unwrap_err();

    disk.set_free(None);
    let space = here.space("s").unwrap();
    space.cite("snow", ["other"]).unwrap();
    let belief = tenant.beliefs()[0].clone();
    let stored = || space.get(belief.id()).unwrap().unwrap().episodes.len();
    assert_eq!((belief.episode_count, stored()), (2, 1));
    machine.has_upkeep.store(true, SeqCst);
    until(|| stored() == 2);
}
