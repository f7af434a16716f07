//! Compares what a node serves and stores with the promises that it must keep.

use std::collections::BTreeSet;
use std::fs;

use consilience::sim::stores::finish_erasures;
use consilience::{Error, Space, Store};

use super::node::Node;
use super::oracle::{Oracle, Promise, Promises, Subject, id_of, number_of, words_of};
use super::plan::{TENANTS, TOPICS};
use crate::support::files::paths_in;

pub fn note_id(topic: usize) -> String {
    format!("note-{topic}")
}

/// Checks that the reads of a tenant leave the writer thread alone, and show nothing deleted. Call
/// this first, because any other read may retract for them.
pub fn check_tenant(
    node: &Node,
    tenant: usize,
    oracle: &Oracle,
    promises: &Promises,
) -> Result<(), Error> {
    node.machine().reader = Some((std::thread::current().id(), 0));
    let reader = node.host().tenant(TENANTS[tenant])?;
    let mut beliefs = reader.beliefs().to_vec();
    let by_vector = reader.recall_vector(&[1.0; TOPICS + 1], 0.0, 100)?;
    let hits = reader
        .recall_text("said", 100)?
        .into_iter()
        .chain(by_vector);
    beliefs.extend(hits.map(|hit| hit.belief).chain(reader.belief("topic-0")));
    let (_, jobs) = node.machine().reader.take().unwrap();
    assert_eq!(jobs, 0, "{node}: a read has queued a job");

    let shown = format!("{beliefs:?}");
    let served = beliefs.iter().flat_map(|belief| belief.episodes());
    let served: BTreeSet<_> = served.map(|id| number_of(id.as_str())).collect();
    let mut promises = oracle.binding(promises, tenant);
    // A tenant with an unapplied erasure serves nothing.
    promises.retain(|(promise, _)| *promise != Promise::Kept || !beliefs.is_empty());
    assert_kept(node, oracle, promises, &served, &[shown]);
    Ok(())
}

/// Checks the promises about reads.
pub fn check_reads(
    node: &Node,
    tenant: usize,
    oracle: &Oracle,
    promises: &Promises,
) -> Result<(), Error> {
    let space = node.space(tenant)?;
    let reads = all_reads(node, tenant, &space)?;
    let mut served = BTreeSet::new();
    for belief in node.host().tenant(TENANTS[tenant])?.beliefs().iter() {
        served.extend(belief.episodes().map(|id| number_of(id.as_str())));
    }
    for topic in 0..TOPICS {
        let episodes = space
            .get(note_id(topic))?
            .into_iter()
            .flat_map(|stored| stored.episodes);
        served.extend(episodes.map(|id| number_of(id.as_str())));
    }

    assert_kept(
        node,
        oracle,
        oracle.binding(promises, tenant),
        &served,
        &reads,
    );
    Ok(())
}

/// Compares promises with the episodes that are `served`, and with the text of some `reads`.
fn assert_kept(
    node: &Node,
    oracle: &Oracle,
    promises: Promises,
    served: &BTreeSet<usize>,
    reads: &[String],
) {
    for (promise, episode) in promises {
        let shows = |text: String| reads.iter().any(|read| read.contains(&text));
        let is_quoted = matches!(oracle.episodes[episode].subject, Subject::Topic(_));
        let is_broken = match promise {
            Promise::Kept => !served.contains(&episode),
            Promise::Removed | Promise::Suppressed => served.contains(&episode),
            Promise::Forgotten => shows(id_of(episode)) || is_quoted && shows(words_of(episode)),
            Promise::Erased | Promise::ErasureRequested => false,
        };
        assert!(
            !is_broken,
            "{node}: episode {episode} is not {promise:?}\n{}",
            reads.join("\n")
        );
    }
}

/// Returns the result of each kind of read. They take turns to come first, because one read can
/// clean up for the others.
fn all_reads(node: &Node, tenant: usize, space: &Space) -> Result<Vec<String>, Error> {
    let tenant = node.host().tenant(TENANTS[tenant])?;
    let vector = [1.0; TOPICS + 1];
    let step = node.machine().step;
    let mut reads: [&dyn Fn() -> Result<String, Error>; 9] = [
        &|| Ok(format!("{:?}", tenant.beliefs())),
        &|| Ok(format!("{:?}", tenant.recall_text("said", 100)?)),
        &|| Ok(format!("{:?}", tenant.recall_vector(&vector, 0.0, 100)?)),
        &|| {
            Ok(format!(
                "{:?}",
                space.iter().collect::<Result<Vec<_>, _>>()?
            ))
        },
        // This read unpacks the episodes in memory until the next restart.
        &|| {
            Ok(format!(
                "{:?}",
                step.is_multiple_of(8)
                    .then(|| space.current_beliefs())
                    .transpose()?
            ))
        },
        &|| Ok(format!("{:?}", space.query().text("said").run()?)),
        &|| Ok(format!("{:?}", space.query().vector(&vector).run()?)),
        &|| Ok(format!("{:?}", space.trash().suppressed()?)),
        // `check_dump` says when a dump may fail.
        &|| Ok(String::from_utf8(dump(node.store()).unwrap_or_default()).unwrap()),
    ];
    let first = usize::try_from(step).unwrap() % reads.len();
    reads.rotate_left(first);
    reads.iter().map(|read| read()).collect()
}

/// Checks the promises about erased bytes.
pub fn check_files(
    node: &Node,
    tenant: usize,
    oracle: &Oracle,
    promises: &Promises,
) -> Result<(), Error> {
    let mut erased = oracle.binding(promises, tenant);
    erased.retain(|(promise, episode)| {
        *promise == Promise::ErasureRequested
            && (node.dropped.contains(&tenant) || promises.contains(&(Promise::Erased, *episode)))
    });
    if erased.is_empty() {
        return Ok(());
    }

    finish_erasures(node.store())?;
    for path in paths_in(&node.directory) {
        let bytes = fs::read(node.directory.join(&path)).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        for (_, episode) in &erased {
            let path = path.display();
            assert!(
                !text.contains(&words_of(*episode)),
                "{node}: episode {episode} is in {path}"
            );
        }
    }
    Ok(())
}

pub fn dump(store: &Store) -> Result<Vec<u8>, Error> {
    let mut dump = Vec::new();
    store.dump(&mut dump)?;
    Ok(dump)
}

/// Checks that the dump of a store that passes `verify` loads into an equal store.
pub fn check_dump(node: &Node) -> Result<(), Error> {
    let store = node.store();
    let backup = dump(store)?;
    if backup.is_empty() {
        return Ok(());
    }
    let copy = Store::in_memory().unwrap();
    copy.load(&mut backup.as_slice(), None).unwrap();
    for name in store.spaces()? {
        let patterns = |store: &Store| -> Result<Vec<_>, Error> {
            store.existing_space(&name)?.iter().collect()
        };
        assert_eq!(
            patterns(store)?,
            patterns(&copy).unwrap(),
            "{node}: the dump differs"
        );
    }
    Ok(())
}

/// What synced nodes must agree on: the beliefs that a tenant serves, and the roots of its spaces.
pub fn summary(node: &Node, tenant: usize) -> String {
    node.host().tenant(TENANTS[tenant]).unwrap().catch_up();
    let space = node.space(tenant).unwrap();
    let tombstones = space.replication().tombstones().unwrap().unwrap();
    let roots = [space, tombstones].map(|space| space.replication().root().unwrap());

    let beliefs = node.host().tenant(TENANTS[tenant]).unwrap().beliefs();
    let beliefs = beliefs.iter().map(|belief| {
        let episodes: BTreeSet<_> = belief.episodes().collect();
        (
            belief.id(),
            belief.text(),
            belief.confidence(),
            belief.episode_count,
            episodes,
        )
    });
    format!("{roots:?} {:?}", beliefs.collect::<Vec<_>>())
}
