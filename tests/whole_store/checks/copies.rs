//! Compares a store with a copy from its dump, which has computed every answer from scratch.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::Arc;

use consilience::{BeliefSummary, Error, Pattern, Space, Store, Versions};
use itertools::Itertools;

use super::dump;
use crate::whole_store::node::Node;
use crate::whole_store::plan::{TENANTS, TOPICS};

type Result<T = ()> = std::result::Result<T, Error>;

/// Checks a store that passes `verify`. The checks take turns to load the dump, to restore it, and
/// to load one tenant into a replica that has its patterns, but not its tombstones.
pub fn check_dump(node: &Node) -> Result {
    let backup = dump(node.store())?;
    let copy = Store::in_memory().unwrap();
    let turn = node.machine().step % 4;
    let restores = turn == 0;
    if turn == 2 && node.store().spaces()?.iter().any(|name| name == TENANTS[0]) {
        check_load_of_one(node, &backup)?;
    }
    if restores {
        copy.restore(&mut backup.as_slice(), None).unwrap();
    } else {
        copy.load(&mut backup.as_slice(), None).unwrap();
    }

    for name in node.store().spaces()? {
        let own = node.store().existing_space(&name)?;
        if name.is_local() {
            assert_same(
                node,
                "a local space",
                [&own, &copy.existing_space(&name).unwrap()],
                ids,
            )?;
            continue;
        }
        let spaces = [&own, &copy.existing_space(&name).unwrap()];
        if restores {
            assert_same(node, "a restored belief", spaces, |space| {
                Ok(contents(&summaries(space)?))
            })?;
        } else {
            compare(node, spaces)?;
        }
        assert_same(node, "a removed belief", spaces, |space| {
            Ok(format!("{:?}", space.trash().suppressed()?))
        })?;
    }
    Ok(())
}

fn check_load_of_one(node: &Node, mut backup: &[u8]) -> Result {
    let own = node.store().existing_space(TENANTS[0])?;
    // A compaction may have dropped the events.
    let Ok(events) = own.replication().events_since(&Versions::default()) else {
        return Ok(());
    };
    let copy = Store::in_memory().unwrap().space(TENANTS[0]).unwrap();
    copy.replication().apply(&events).unwrap();
    copy.store().load(&mut backup, Some(TENANTS[0])).unwrap();
    assert_same(node, "a tombstone of one tenant", [&own, &copy], tombstones)
}

fn tombstones(space: &Space) -> Result<Vec<Pattern>> {
    let tombstones = space.replication().tombstones()?;
    tombstones.as_ref().map_or(Ok(Vec::new()), patterns)
}

fn compare(node: &Node, spaces: [&Space; 2]) -> Result {
    assert_same(node, "a pattern", spaces, patterns)?;
    assert_same(node, "a tombstone", spaces, tombstones)?;
    // A root also covers a pattern that is only hidden, because its removal cannot be stored.
    if !node.may_have_failed() || spaces[0].len()? == patterns(spaces[0])?.len() {
        assert_same(node, "a root", spaces, |space| space.replication().root())?;
    }
    assert_same(node, "a belief", spaces, |space| {
        Ok(describe(&summaries(space)?))
    })?;
    assert_same(node, "a search", spaces, |space| {
        let by_text = space.query().text("said").limit(100).ids()?;
        let by_vector = space.query().vector(&[1.0; TOPICS + 1]).limit(100).ids()?;
        Ok([by_text, by_vector].map(BTreeSet::from_iter))
    })?;

    let [own, copy] = spaces;
    if node.may_have_failed() {
        return Ok(());
    }
    // Until its removal is stored, these reads keep a pattern that has lost its last episode.
    assert_same(node, "a count", spaces, |space| {
        Ok((space.len()?, ids(space)?, space.inspect().dimensions()?))
    })?;
    assert_same(node, "a snapshot", spaces, Space::snapshot)?;
    let tenant = node.host().tenant(own.name())?;
    tenant.catch_up();
    let served = describe(&tenant.beliefs());
    assert_eq!(
        served,
        describe(&summaries(copy).unwrap()),
        "{node}: a tenant is stale"
    );
    Ok(())
}

fn assert_same<T: PartialEq + Debug>(
    node: &Node,
    what: &str,
    [own, copy]: [&Space; 2],
    read: impl Fn(&Space) -> Result<T>,
) -> Result {
    let (own, copy) = (read(own)?, read(copy).unwrap());
    assert!(
        own == copy,
        "{node}: {what} differs in a copy\n{own:?}\n{copy:?}"
    );
    Ok(())
}

fn patterns(space: &Space) -> Result<Vec<Pattern>> {
    space.iter().collect()
}

fn ids(space: &Space) -> Result<Vec<consilience::PatternId>> {
    space.inspect().ids()
}

/// The beliefs that a tenant would serve.
fn summaries(space: &Space) -> Result<Vec<Arc<BeliefSummary>>> {
    let all = space.inspect().belief_summaries()?;
    Ok(all
        .iter()
        .filter(|belief| belief.episode_count > 0)
        .cloned()
        .collect())
}

/// All that beliefs show.
pub fn describe(beliefs: &[Arc<BeliefSummary>]) -> Vec<String> {
    let describe = |belief: &Arc<BeliefSummary>| {
        let scores = (
            belief.pattern.confidence,
            belief.pattern.strength,
            belief.observed_at(),
        );
        let content = (
            belief.id(),
            belief.text().map(str::trim_end),
            belief.embedding(),
        );
        format!(
            "{content:?} {scores:?} {} {}",
            belief.episode_count,
            super::episodes_of(belief).iter().join(" ")
        )
    };
    beliefs.iter().map(describe).collect()
}

/// The parts of beliefs that a restore keeps, although it writes new events.
fn contents(beliefs: &[Arc<BeliefSummary>]) -> BTreeSet<String> {
    let describe = |belief: &Arc<BeliefSummary>| {
        let episodes = super::episodes_of(belief).iter().join(" ");
        format!(
            "{:.4} {:?} {episodes}",
            belief.confidence(),
            belief.text().is_some()
        )
    };
    beliefs.iter().map(describe).collect()
}
