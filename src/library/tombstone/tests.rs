//! One case for each rule in the documentation of the module. The stores of `tests/` cover how
//! tombstones come about.

use std::collections::BTreeSet;
use std::sync::Arc;

use consilience_crdt::model::{
    Embedding, EpisodeId, NewDescription, Observation, Pattern, PatternId, Quote, ReplicaId,
    Snapshot, Text,
};

use super::marker::{ERASED_PREFIX, Marker, id_digest, salted};
use super::verdict::Candidate;
use super::{BY_MEANING, Overrides, Related, TombstoneIndex, Verdict};

const RAIN: [f32; 2] = [1.0, 0.0];
const SUN: [f32; 2] = [0.0, 1.0];

fn episodes(ids: &str) -> BTreeSet<EpisodeId> {
    let ids = ids.split_whitespace();
    ids.map(|id| EpisodeId::new(id).unwrap()).collect()
}

fn report(id: &str, cited: &str, meaning: [f32; 2]) -> Observation {
    Observation {
        pattern: PatternId::new(id).unwrap(),
        episodes: episodes(cited),
        description: Some(NewDescription {
            embedding: Some(Embedding::f32(&meaning).unwrap()),
            ..NewDescription::default()
        }),
        opinion: None,
        weight: None,
        at: None,
    }
}

/// A pattern that only engines have written.
fn stored(id: &str, cited: &str, meaning: [f32; 2]) -> Pattern {
    let mut pattern = Pattern::from_observation(report(id, cited, meaning), ReplicaId(1), 0);
    pattern.sources.has_manual_writes = false;
    pattern
}

/// The tombstone of a pattern about rain, without the markers `removed` and `tracked`.
fn untracked(id: &str, old: &str, reported: &str) -> Pattern {
    let markers: Vec<_> = reported.split_whitespace().map(Marker::Reported).collect();
    with(stored(id, old, RAIN), &markers)
}

fn tombstone(id: &str, old: &str, reported: &str) -> Pattern {
    with(
        untracked(id, old, reported),
        &[Marker::Removed, Marker::Tracked],
    )
}

fn with(mut tombstone: Pattern, markers: &[Marker]) -> Pattern {
    let markers = markers.iter().map(|marker| marker.to_episode().unwrap());
    tombstone.episodes.extend(markers);
    tombstone
}

fn survivor(id: &str) -> Marker<'static> {
    Marker::Survivor(id_digest(&id))
}

/// The sentinel of a space that has a feed by meaning.
fn by_meaning() -> Pattern {
    let mut sentinel = stored(BY_MEANING, BY_MEANING, SUN);
    sentinel.embedding = None;
    sentinel
}

fn index(tombstones: &[Pattern]) -> TombstoneIndex {
    let entry = |tombstone: &Pattern| (tombstone.id.clone(), Arc::new(tombstone.clone()));
    let snapshot: Snapshot = Arc::new(tombstones.iter().map(entry).collect());
    TombstoneIndex::new(Some(snapshot.into()))
}

fn related(index: &TombstoneIndex, patterns: &[Pattern]) -> Related {
    let mut related = Related::new();
    for pattern in patterns {
        for tombstone in index.related(pattern) {
            related
                .entry(tombstone)
                .or_default()
                .push(Arc::new(pattern.clone()));
        }
    }
    related
}

/// Returns the verdict on the first of the stored patterns.
fn verdict(tombstones: &[Pattern], patterns: &[Pattern]) -> Verdict {
    let index = index(tombstones);
    let covered = index
        .covered_patterns(&related(&index, patterns))
        .remove(&patterns[0].id);
    covered.map_or(Verdict::Unaffected, |covered| covered.verdict)
}

/// Returns the verdict on a report by id, in a space without patterns.
fn verdict_on_report(tombstones: &[Pattern], report: &Observation) -> Verdict {
    let index = index(tombstones);
    let tombstones = index.applicable_by_id(report, false);
    let candidate = Candidate::Reported(&report.episodes);
    index.judge(&tombstones, &Related::new(), candidate).verdict
}

#[test]
fn a_report_needs_more_new_evidence_than_old() {
    let removed = [tombstone("a", "1 2 3", "4")];
    let judge = |cited| verdict_on_report(&removed, &report("a", cited, RAIN));
    assert_eq!(judge("1 2 3 5 6"), Verdict::Suppressed);
    assert_eq!(judge("5 6 7"), Verdict::Returned);
}

#[test]
fn a_retracted_episode_is_not_new() {
    let removed = with(
        tombstone("a", "1", ""),
        &[Marker::Retracted(id_digest(&"2"))],
    );
    let report = report("a", "2 3", RAIN);
    assert_eq!(verdict_on_report(&[removed], &report), Verdict::Suppressed);
}

#[test]
fn a_report_under_another_id_must_be_similar_and_cite_old_evidence() {
    let removed = [tombstone("a", "1 2", "")];
    let judge = |cited, meaning| verdict_on_report(&removed, &report("b", cited, meaning));
    assert_eq!(judge("1 3", RAIN), Verdict::Suppressed);
    assert_eq!(judge("3", RAIN), Verdict::Unaffected);
    assert_eq!(judge("1 3", SUN), Verdict::Unaffected);
}

#[test]
fn the_episodes_of_a_stored_pattern_only_count_against_an_untracked_tombstone() {
    let pattern = [stored("a", "3 4 5", RAIN)];
    assert_eq!(
        verdict(&[tombstone("a", "1 2", "")], &pattern),
        Verdict::Unconfirmed
    );
    assert_eq!(
        verdict(&[tombstone("a", "1 2 6", "")], &pattern),
        Verdict::Suppressed
    );
    assert_eq!(
        verdict(&[tombstone("a", "1 2", "3 4 5")], &pattern),
        Verdict::Returned
    );
    assert_eq!(
        verdict(&[untracked("a", "1 2", "")], &pattern),
        Verdict::Returned
    );
}

#[test]
fn a_restored_tombstone_or_a_retraction_hides_nothing() {
    let pattern = [stored("a", "1", RAIN)];
    let restored = with(tombstone("a", "1 2", ""), &[Marker::Restored("0")]);
    let retraction = with(
        untracked("a", "", ""),
        &[Marker::Retracted(id_digest(&"2"))],
    );
    assert_eq!(verdict(&[restored], &pattern), Verdict::Unaffected);
    assert_eq!(verdict(&[retraction], &pattern), Verdict::Unaffected);
}

#[test]
fn similar_patterns_are_covered_by_meaning_unless_they_are_survivors() {
    let removed = with(tombstone("a", "1 2", ""), &[survivor("a"), survivor("b")]);
    let tombstones = [removed, by_meaning()];
    let judge = |id| verdict(&tombstones, &[stored(id, "3", RAIN)]);
    assert_eq!(judge("b"), Verdict::Unaffected);
    assert_eq!(judge("c"), Verdict::Suppressed);
    assert_eq!(
        verdict(&tombstones[..1], &[stored("c", "1", RAIN)]),
        Verdict::Unaffected
    );
}

#[test]
fn without_survivors_a_covered_pattern_must_share_an_episode() {
    let tombstones = [tombstone("a", "1 2", ""), by_meaning()];
    let judge = |cited| verdict(&tombstones, &[stored("b", cited, RAIN)]);
    assert_eq!(judge("3"), Verdict::Unaffected);
    assert_eq!(judge("1 3"), Verdict::Suppressed);
}

#[test]
fn a_manual_write_to_any_covered_pattern_overrules_the_tombstone() {
    let tombstones = [
        with(tombstone("a", "1 2", ""), &[survivor("a")]),
        by_meaning(),
    ];
    let mut manual = stored("b", "3", RAIN);
    manual.sources.has_manual_writes = true;
    let patterns = [stored("a", "1", RAIN), manual];
    assert_eq!(verdict(&tombstones, &patterns), Verdict::Unaffected);
}

#[test]
fn tombstones_and_covered_patterns_pool_their_episodes() {
    let a = with(tombstone("a", "1 2", "4 5 6"), &[survivor("a")]);
    let b = with(tombstone("b", "3", ""), &[survivor("b")]);
    let pattern = stored("c", "4", RAIN);
    let patterns = [pattern, stored("d", "7", RAIN)];
    assert_eq!(
        verdict(&[a.clone(), by_meaning()], &patterns),
        Verdict::Returned
    );

    let both = [a, b, by_meaning()];
    assert_eq!(verdict(&both, &patterns[..1]), Verdict::Suppressed);
    assert_eq!(verdict(&both, &patterns), Verdict::Unconfirmed);
}

#[test]
fn what_was_reported_before_a_later_removal_is_old() {
    let round = Marker::Round {
        number: 1,
        pattern: None,
    };
    let removed_again = with(tombstone("a", "1", "2 3"), &[round]);
    let report = report("a", "4 5 6", RAIN);
    assert_eq!(
        verdict_on_report(&[removed_again], &report),
        Verdict::Suppressed
    );
}

/// Returns the episodes that readers see of a pattern, after "1" was retracted from "a".
fn after_retraction(markers: &[Marker], pattern: Pattern) -> Option<BTreeSet<EpisodeId>> {
    let retraction = with(
        untracked("a", "", ""),
        &[Marker::Retracted(id_digest(&"1"))],
    );
    let index = index(&[with(retraction, markers), by_meaning()]);
    let related = related(&index, std::slice::from_ref(&pattern));
    match index
        .overrides(&related, &index.covered_patterns(&related))
        .remove(&pattern.id)
    {
        Some(visible) => Some(visible?.episodes.clone()),
        None => Some(pattern.episodes),
    }
}

fn without_embedding(id: &str, cited: &str) -> Pattern {
    let mut pattern = stored(id, cited, RAIN);
    pattern.embedding = None;
    pattern
}

#[test]
fn a_pattern_loses_a_retracted_episode_and_is_hidden_if_nothing_else_is_left() {
    let bare = |cited| without_embedding("a", cited);
    assert_eq!(after_retraction(&[], bare("1 2")), Some(episodes("2")));
    assert_eq!(
        after_retraction(&[], stored("a", "1", RAIN)),
        Some(episodes(""))
    );
    assert_eq!(after_retraction(&[], bare("1")), None);
}

#[test]
fn without_recorded_citations_a_survivor_keeps_a_retracted_episode() {
    let survivors = [Marker::CitingSurvivor(id_digest(&"b"))];
    let visible = |markers, id| after_retraction(markers, stored(id, "1 2", RAIN)).unwrap();
    assert_eq!(visible(&survivors, "b"), episodes("1 2"));
    assert_eq!(visible(&survivors, "c"), episodes("2"));
    assert_eq!(visible(&[], "c"), episodes("1 2"));
}

#[test]
fn an_erased_episode_takes_only_its_own_quote_from_a_pattern_that_has_others() {
    let id = format!("{ERASED_PREFIX}salt");
    let index = index(&[with(
        stored(&id, "", SUN),
        &[Marker::Erased(salted(&id, &"1"))],
    )]);
    for quoted in ["1", "2"] {
        let mut pattern = stored("a", "1 2", RAIN);
        pattern.text = Some(Text::new(&Quote::format(quoted, "words")).unwrap());
        let mut overrides = Overrides::new();
        index.erased().hide(&pattern, &mut overrides);

        let visible = overrides[&pattern.id].as_ref().unwrap();
        assert_eq!(visible.episodes, episodes("2"));
        assert_eq!(visible.text.is_some(), quoted == "2");
    }
}

#[test]
fn a_removal_covers_a_pattern_whose_embedding_was_deleted_only_if_it_has_no_other_evidence() {
    let id = format!("{ERASED_PREFIX}salt");
    let tombstones = [
        with(tombstone("a", "1 2", ""), &[survivor("a")]),
        with(
            stored(&id, "", SUN),
            &[Marker::EpisodesDeleted(salted(&id, &"b"))],
        ),
        by_meaning(),
    ];
    let judge = |id, cited| verdict(&tombstones, &[without_embedding(id, cited)]);
    assert_eq!(judge("b", "2"), Verdict::Suppressed);
    assert_eq!(judge("b", "2 3"), Verdict::Unaffected);
    assert_eq!(judge("c", "2"), Verdict::Unaffected);
}
