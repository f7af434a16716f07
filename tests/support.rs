//! Helpers that the library's tests share.

pub mod child;
pub mod contains;
pub mod files;
mod logs;
pub mod mount;
mod replicas;
mod samples;
mod seeds;

use std::fs::File;
use std::io::BufReader;
use std::path::Path;
use std::sync::Arc;

use consilience::storage::{Files, Index};
use consilience::writer::{Identity, IndexSource, Writer};
use consilience::{Space, Store};
use consilience_crdt::model::ReplicaId;
use consilience_sim::Random;

pub use self::logs::log;
pub use self::replicas::*;
use self::samples::data;
pub use self::seeds::{has_default_seeds, is_soak, seeds, size, variable};

pub const IDENTITY: Identity = Identity {
    replica: ReplicaId(1),
    log: 1,
    is_moved: false,
};

/// Starts a writer thread on the given log and index.
pub fn writer(log: impl Files + 'static, index: impl Index + 'static) -> Writer {
    Writer::open(
        Arc::new(log),
        IndexSource::Open(Arc::new(index)),
        IDENTITY,
        0,
    )
    .unwrap()
}

/// Returns all `cases` at full size, and otherwise every seventh.
pub fn sample<T>(cases: impl IntoIterator<Item = T>) -> Vec<T> {
    cases.into_iter().step_by(size(7, 1)).collect()
}

/// Deletes episodes as stored data of format 4 records that, with a salt for each sentinel.
pub fn delete_with_own_salt(
    space: &Space,
    salt: u64,
    episodes: &[impl AsRef<str>],
) -> Result<(), consilience::Error> {
    let id = format!("\0erased-{salt:016x}");
    let digests = episodes
        .iter()
        .map(|episode| consilience::tombstone::salted(&id, episode));
    let markers =
        digests.flat_map(|digest| ["erased", "deleted"].map(|kind| format!("\0{kind}-{digest}")));
    let sentinel = consilience::Observation::new(&id).episodes(markers);
    let header = consilience::Observation::new("\0erased-").episodes(["\0deletions"]);

    space.trash().create()?;
    let tombstones = space.replication().tombstones()?.unwrap();
    tombstones.observe_all([sentinel, header]).map(drop)
}

/// Sends `to` the events that it is missing, as a custom transport would.
pub fn pull(to: &Space, from: &Space) {
    while to.replication().versions().unwrap() != from.replication().versions().unwrap() {
        let events = from
            .replication()
            .events_since(&to.replication().versions().unwrap())
            .unwrap();
        if events.is_empty() {
            return;
        }
        to.replication().apply(&events).unwrap();
    }
}

/// Returns two spaces with patterns learned from the same texts, before any sync.
pub fn two_nodes() -> [Space; 2] {
    let folder = tempfile::tempdir().unwrap();
    data(folder.path()).map(|file| {
        let store = Store::in_memory().unwrap();
        let mut file = BufReader::new(File::open(file).unwrap());
        store.load_observations(&mut file, None).unwrap();
        store.space("kjv").unwrap()
    })
}

/// Returns the cosine similarity of two vectors.
pub fn cosine(a: &[f32], b: &[f32]) -> f64 {
    let dot = |a: &[f32], b: &[f32]| -> f64 {
        a.iter()
            .zip(b)
            .map(|(a, b)| f64::from(*a) * f64::from(*b))
            .sum()
    };
    dot(a, b) / (dot(a, a) * dot(b, b)).sqrt()
}

/// Compares `text` with a golden file. `CONSILIENCE_GOLDEN=write` updates the file instead.
pub fn assert_golden(name: &str, text: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/golden")
        .join(name);
    if std::env::var("CONSILIENCE_GOLDEN").is_ok_and(|value| value == "write") {
        std::fs::write(&path, text).unwrap();
    }

    let expected = std::fs::read_to_string(&path).unwrap_or_default();
    assert_eq!(
        text,
        expected,
        "{} differs; if the change is intended, run with CONSILIENCE_GOLDEN=write",
        path.display()
    );
}

/// Returns the tenant of a space, in a host without peers that quotes episodes.
#[cfg(feature = "net")]
pub fn tenant(space: &Space) -> consilience::Tenant {
    let mut settings = consilience::ConnectionSettings::default();
    settings.quote_episodes = true;
    let host = consilience::Host::new(space.store().clone(), &settings).unwrap();
    host.tenant(space.name()).unwrap()
}
