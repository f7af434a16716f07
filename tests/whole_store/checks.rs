//! Compares what a node serves and stores with the promises that it must keep.

mod copies;
mod files;
mod values;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use consilience::{BeliefSummary, Error, Space, Store};

pub use self::copies::check_dump;
pub use self::files::{check_compacted, check_files};
pub use self::values::{assert_opinions, check_values, opinions};
use super::node::Node;
use super::oracle::{Oracle, Promise, Promises, Subject, id_of, number_of, words_of};
use super::plan::{TENANTS, TOPICS};

/// Each health check waits up to half a second for a new reading.
const HEALTH_CHECKS_MAX: usize = 20;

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
    let mut promises = oracle.binding(promises, tenant);
    // A tenant with an unapplied erasure serves nothing.
    let is_kept = |promise: &Promise| matches!(promise, Promise::Kept | Promise::CitedAgain);
    promises.retain(|(promise, _)| !is_kept(promise) || !beliefs.is_empty());
    assert_kept(node, oracle, &promises, &beliefs, &[shown]);
    assert!(
        beliefs.is_empty() || !node.dropped.contains(&tenant),
        "{node}: a dropped tenant is served"
    );
    Ok(())
}

/// Checks the promises about reads.
pub fn check_reads(
    node: &Node,
    tenant: usize,
    oracle: &Oracle,
    promises: &Promises,
    is_erased: bool,
) -> Result<(), Error> {
    let space = node.space(tenant)?;
    let reads = all_reads(node, tenant, &space)?;
    let beliefs = node.host().tenant(TENANTS[tenant])?.beliefs();
    let promises = oracle.binding(promises, tenant);

    // A tenant serves nothing until it can undo the writes that its erasure covers. The promises
    // then apply to what is stored.
    if is_erased && node.may_have_failed() && beliefs.is_empty() {
        let is_kept = |promise: &Promise| matches!(promise, Promise::Kept | Promise::CitedAgain);
        let (kept, others): (Promises, _) = promises
            .into_iter()
            .partition(|(promise, _)| is_kept(promise));
        for (_, episode) in kept {
            let is_stored = !space.query().citing(id_of(episode)).ids()?.is_empty();
            assert!(is_stored, "{node}: episode {episode} is not stored");
        }
        assert_kept(node, oracle, &others, &beliefs, &reads);
        return Ok(());
    }
    assert_kept(node, oracle, &promises, &beliefs, &reads);

    // A note is its own belief.
    for topic in 0..TOPICS {
        let pattern = space.get(note_id(topic))?;
        let belief = beliefs
            .iter()
            .filter(|belief| belief.id() == note_id(topic));
        let stored = pattern.iter().flat_map(|pattern| &pattern.episodes);
        assert!(
            stored
                .cloned()
                .eq(belief.flat_map(|belief| episodes_of(belief))),
            "{node}: a note is hidden"
        );
    }
    Ok(())
}

/// Returns all episodes of a belief. The test's own read neither meets nor uses up a fault.
pub fn episodes_of(belief: &BeliefSummary) -> BTreeSet<consilience::EpisodeId> {
    super::node::without_failing_reads(|| belief.episodes()).unwrap()
}

/// Compares promises with the `beliefs` that are served, and with the text of some `reads`.
fn assert_kept(
    node: &Node,
    oracle: &Oracle,
    promises: &Promises,
    beliefs: &[Arc<BeliefSummary>],
    reads: &[String],
) {
    let mut served = BTreeSet::new();
    let mut suppressible = BTreeSet::new();
    let mut meanings = BTreeSet::new();
    for belief in beliefs {
        let episodes: Vec<_> = episodes_of(belief)
            .iter()
            .map(|id| number_of(id.as_str()))
            .collect();
        let has_embedding = !belief.embedding().is_empty();
        // A removal reaches a pattern without an embedding only if it has seen all its episodes.
        let was_seen = |episode: &usize| promises.contains(&(Promise::Suppressed, *episode));
        if has_embedding || episodes.iter().all(was_seen) {
            suppressible.extend(episodes.iter().copied());
        }
        meanings.extend(has_embedding.then(|| oracle.episodes[episodes[0]].subject));
        served.extend(episodes);
    }

    for &(promise, episode) in promises {
        let shows = |text: String| reads.iter().any(|read| read.contains(&text));
        let subject = oracle.episodes[episode].subject;
        let is_quoted = matches!(subject, Subject::Topic(_));
        let is_broken = match promise {
            Promise::Kept | Promise::CitedAgain => !served.contains(&episode),
            Promise::Removed | Promise::Excluded => served.contains(&episode),
            Promise::Suppressed => suppressible.contains(&episode),
            Promise::BeliefRemoved => {
                matches!(subject, Subject::Removal(topic) if meanings.contains(&Subject::Topic(topic)))
            }
            Promise::Cleared => {
                oracle.is_only_of(node.number, episode) && served.contains(&episode)
            }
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
    let mut reads: [&dyn Fn() -> Result<String, Error>; 11] = [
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
        &|| Ok(format!("{:?}", space.snapshot()?)),
        &|| {
            let mut changes = Vec::new();
            for id in space.inspect().ids()? {
                changes.extend(space.inspect().history(id)?);
            }
            Ok(format!("{changes:?}"))
        },
        // `check_dump` says when a dump may fail.
        &|| Ok(String::from_utf8(dump(node.store()).unwrap_or_default()).unwrap()),
    ];
    let first = usize::try_from(step).unwrap() % reads.len();
    reads.rotate_left(first);
    reads.iter().map(|read| read()).collect()
}

/// Releases the caches of a tenant, and checks that it then gives the same answers.
pub fn check_reload(node: &Node, tenant: usize) -> Result<(), Error> {
    let tenant = node.host().tenant(TENANTS[tenant])?;
    let answers = || -> Result<_, Error> {
        let hits = [
            tenant.recall_text("said", 100)?,
            tenant.recall_vector(&[1.0; TOPICS + 1], 0.0, 100)?,
        ];
        let hits = hits.map(|hits| {
            let beliefs: Vec<_> = hits.into_iter().map(|hit| hit.belief).collect();
            copies::describe(&beliefs)
        });
        Ok((copies::describe(&tenant.beliefs()), hits))
    };

    tenant.catch_up();
    let before = answers()?;
    tenant.release();
    let after = answers()?;
    assert!(
        before == after || node.may_have_failed(),
        "{node}: a reloaded tenant gives other answers\n{before:?}\n{after:?}"
    );
    Ok(())
}

/// Checks that the health check fails if `is_damaged`, and otherwise passes.
pub fn check_health(node: &Node, is_damaged: bool) {
    // A host that is slow to take a reading answers with its previous one.
    let mut answers = (0..HEALTH_CHECKS_MAX).map(|_| node.host().health());
    let is_right = answers.any(|health| health.is_err() == is_damaged);
    assert!(
        is_right,
        "{node}: the health check is wrong\n{:?}",
        node.host().health()
    );
}

/// Checks the numbers of beliefs and of conflicts in the metrics of a tenant.
pub fn check_metrics(node: &Node, tenant: usize) -> Result<(), Error> {
    let space = node.space(tenant)?;
    let beliefs = space.inspect().belief_summaries()?.len();
    let overlaps = space.inspect().overlaps()?;
    let label = format!("space=\"{}\"", TENANTS[tenant]);
    let expected = [
        format!("consilience_beliefs{{{label}}} {beliefs}\n"),
        format!(
            "{label},kind=\"descriptions\"}} {}\n",
            overlaps.descriptions
        ),
        format!(
            "{label},kind=\"same_meaning\"}} {}\n",
            overlaps.same_meaning
        ),
    ];
    let mut answers = (0..HEALTH_CHECKS_MAX).flat_map(|_| node.host().metrics());
    let is_right = answers.any(|text| expected.iter().all(|line| text.contains(line)));
    assert!(is_right, "{node}: the metrics are wrong\n{expected:?}");
    Ok(())
}

pub fn dump(store: &Store) -> Result<Vec<u8>, Error> {
    let mut dump = Vec::new();
    store.dump(&mut dump)?;
    Ok(dump)
}

/// What synced nodes must agree on: the beliefs that a tenant serves, and the roots of its spaces.
pub fn summary(node: &Node, tenant: usize) -> String {
    node.host().tenant(TENANTS[tenant]).unwrap().catch_up();
    let space = node.space(tenant).unwrap();
    let tombstones = space.replication().tombstones().unwrap().unwrap();
    let roots = [space, tombstones].map(|space| space.replication().root().unwrap());

    let beliefs = node.host().tenant(TENANTS[tenant]).unwrap().beliefs();
    format!("{roots:?} {:?}", copies::describe(&beliefs))
}

/// The patterns and the embedding of each belief that a server lists, by the id of the belief.
pub type Embeddings = BTreeMap<String, (Vec<consilience::PatternId>, Vec<f32>)>;

pub fn embeddings(server: &consilience::Tenant) -> Embeddings {
    let beliefs = server.beliefs();
    let rows = beliefs.iter().map(|belief| {
        let patterns = belief.patterns().cloned().collect();
        (belief.id().into(), (patterns, belief.embedding().into()))
    });
    rows.collect()
}

/// Checks that a report which may have replaced embeddings has hidden no belief, and changed no id.
/// Only a pattern that it has added, or given its first embedding, can do the latter.
pub fn check_replacements(node: &Node, before: &Embeddings, after: &Embeddings) {
    let grouped = |beliefs: &Embeddings| -> BTreeSet<_> {
        let embedded = beliefs.values().filter(|(_, vector)| !vector.is_empty());
        embedded
            .flat_map(|(patterns, _)| patterns.clone())
            .collect()
    };
    let is_same_belief = |id: &String| after.get(id).is_some_and(|new| new.0 == before[id].0);
    let mut embedded = before.iter().filter(|(_, (_, vector))| !vector.is_empty());
    assert!(
        !grouped(after).is_subset(&grouped(before)) || embedded.all(|(id, _)| is_same_belief(id)),
        "{node}: a report changes the beliefs\n{before:?}\n{after:?}"
    );
}
