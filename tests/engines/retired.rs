//! Retired ids, and the erasure that leaves no other hash of an id.

use std::sync::Arc;
use std::time::Duration;

use consilience::erasure::{self, ALL_PATTERNS, Erasure, Review};
use consilience::storage::{MemoryIndex, TemporaryFiles};
use consilience::writer::{Identity, IndexSource, Writer};
use consilience::{PatternId, SpaceName, Store};
use consilience_crdt::model::Change;

use super::tombstones::sync;

#[test]
fn retired_ids_replicate_and_outlast_the_erasure_of_their_space() {
    let stores = [(); 2].map(|()| Store::in_memory().unwrap());
    let [a, b] = stores.each_ref().map(|store| store.space("s").unwrap());
    let retired = a.trash().retired().unwrap();
    a.trash().retire([""; 0]).unwrap();
    assert!(!retired.contains("first-id").unwrap());
    assert!(a.replication().tombstones().unwrap().is_none());

    a.trash().retire(["first-id"]).unwrap();
    b.trash().retire(["second-id"]).unwrap();
    let mut versions = vec![0, retired.version().unwrap()];
    sync(&stores[0], &stores[1]);
    versions.push(retired.version().unwrap());
    a.trash().retire(["third-id"]).unwrap();
    versions.push(retired.version().unwrap());
    assert!(versions.windows(2).all(|pair| pair[0] != pair[1]));
    assert!(a.trash().list().unwrap().is_empty() && a.trash().suppressed().unwrap().is_empty());

    a.cite("first-id", ["1"]).unwrap();
    let nodes = stores[0].maintenance().erase_space("s", Duration::ZERO);
    assert!(nodes.unwrap()[0].is_done);
    let mut dump = Vec::new();
    stores[0].dump(&mut dump).unwrap();
    let copy = Store::from_dump(&mut &*dump).unwrap().space("s").unwrap();
    for id in ["first-id", "second-id", "third-id"] {
        assert!(copy.trash().retired().unwrap().contains(id).unwrap());
        assert!(!String::from_utf8_lossy(&dump).contains(id));
        a.trash().retire([id]).unwrap();
    }
    assert_eq!(retired.version().unwrap(), versions[3]);
    assert!(!retired.contains("another-id").unwrap());
}

#[test]
fn the_episodes_of_a_removed_or_erased_pattern_are_recorded() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    space.trash().retire(["p"]).unwrap();
    space.cite("p", ["erased"]).unwrap();
    space.erase_with_history(["p"], Duration::ZERO).unwrap();
    space.cite("p", ["removed"]).unwrap();
    space.trash().put(["p"], "ada").unwrap();

    space.cite("p", ["erased", "removed", "new"]).unwrap();
    let pattern = space.get("p").unwrap().unwrap();
    let recorded = space.trash().recorded_episodes(&pattern).unwrap();
    assert_eq!(Vec::from_iter(recorded), ["erased", "removed"]);
}

#[cfg(feature = "net")]
#[test]
fn erasing_the_history_of_a_space_or_the_settings_names_no_pattern() {
    let stores = [(); 2].map(|()| Store::in_memory().unwrap());
    for store in &stores {
        let config = consilience::Config {
            listen: vec!["/ip4/127.0.0.1/tcp/0".into()],
            ..Default::default()
        };
        store.cluster().connect(config).unwrap();
    }
    let spaces = |store: &Store| [store.space("s"), store.cluster().settings()].map(Result::unwrap);
    let [here, there] = stores.each_ref().map(spaces);
    for (here, there) in here.iter().zip(&there) {
        here.cite("p", ["1"]).unwrap();
        crate::support::pull(there, here);
    }
    here[0].trash().retire(["p"]).unwrap();

    // The timeout only catches a hang.
    let timeout = Duration::from_secs(180);
    let ticket = stores[0].cluster().invite(&[]).unwrap();
    stores[1].cluster().join(&ticket).unwrap();
    stores[0].cluster().wait(timeout).unwrap();
    for (here, there) in here.iter().zip(&there) {
        let nodes = here.erase_with_history(["p"], timeout).unwrap();
        assert!(nodes.len() == 2 && nodes.iter().all(|node| node.is_done));
        assert_eq!(there.inspect().history("p").unwrap(), []);
    }

    let requests = stores[1].erasures().unwrap();
    let keys: Vec<_> = requests.into_iter().map(|request| request.keys).collect();
    assert_eq!(keys, [[ALL_PATTERNS]; 2]);
    assert!(here[0].inspect().has_traces("p").unwrap());
    assert!(!here[0].inspect().has_traces("q").unwrap());
}

#[test]
fn a_request_that_names_no_pattern_is_due_again_after_each_damage() {
    let files = Arc::new(TemporaryFiles::default());
    let index = IndexSource::Open(Arc::new(MemoryIndex::default()));
    let writer = Writer::open(files, index, Identity::new().unwrap(), 0).unwrap();
    let space = SpaceName::new("s").unwrap();
    writer.create_space(&space).unwrap();
    erasure::add(&mut &writer, &[Erasure::new(vec![ALL_PATTERNS]).unwrap()]).unwrap();
    let review = || Review::of_stored(&mut &writer).unwrap();

    for id in ["p", "q"].map(|id| PatternId::new(id).unwrap()) {
        review().carry_out(&mut &writer, |_, _| Ok(())).unwrap();
        let cite = Change::CiteMissing(id.clone(), ["1".try_into().unwrap()].into());
        writer.write(&space, vec![(cite, 0)]).unwrap();
        assert!(!review().is_due());

        writer
            .run(&space, move |replica| replica.lose(replica.key(&id)))
            .unwrap();
        assert!(review().is_due());
    }
}
