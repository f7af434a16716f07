//! Checks the values that a tenant serves: against each other, and against what was written.

use std::collections::BTreeSet;

use consilience::{BeliefHit, BeliefSummary, Error, Pattern, Space, Tenant, Text};
use itertools::Itertools;

use super::{episodes_of, note_id};
use crate::whole_store::node::Node;
use crate::whole_store::oracle::{Opinion, Oracle, Subject, id_of, number_of, words_of};
use crate::whole_store::plan::{TENANTS, TOPICS};

/// Confidences are stored with fewer digits than an `f64` has.
const TOLERANCE: f64 = 1e-6;

pub fn check_values(node: &Node, tenant: usize, oracle: &Oracle) -> Result<(), Error> {
    let space = node.space(tenant)?;
    let reader = node.host().tenant(TENANTS[tenant])?;
    reader.catch_up();
    let beliefs = reader.beliefs();
    assert!(
        beliefs.is_sorted_by(|a, b| a.id() < b.id()),
        "{node}: beliefs are out of order"
    );

    let mut topics = Vec::new();
    for belief in beliefs.iter() {
        let episodes = episodes_of(belief)
            .iter()
            .map(|id| number_of(id.as_str()))
            .collect_vec();
        let first = oracle.episodes[episodes[0]];
        let belongs = |episode: &usize| {
            let episode = oracle.episodes[*episode];
            (episode.tenant, episode.subject) == (tenant, first.subject)
        };
        assert!(
            episodes.iter().all(belongs),
            "{node}: a belief mixes subjects\n{belief:?}"
        );
        assert_eq!(
            belief.episode_count,
            episodes.len(),
            "{node}: a count is wrong"
        );
        let sample: BTreeSet<_> = belief.sample().cloned().collect();
        assert!(
            sample.len() == episodes.len().min(consilience_crdt::model::sample_size())
                && sample.is_subset(&episodes_of(belief)),
            "{node}: a sample is wrong"
        );
        assert_summary(node, &belief.pattern);
        assert_eq!(
            belief.confidence().to_bits(),
            belief.pattern.confidence.unwrap_or_default().mean.to_bits(),
            "{node}: a confidence is not the mean"
        );

        if let Subject::Topic(topic) = first.subject {
            check_belief(
                node,
                &space,
                &reader,
                belief,
                &episodes,
                oracle.is_plain(tenant, first.subject),
            )?;
            topics.extend((!belief.embedding().is_empty()).then_some((topic, belief.id())));
        }
    }
    topics.sort_unstable();
    let is_merged = topics.iter().tuple_windows().all(|(a, b)| a.0 != b.0);
    assert!(
        is_merged,
        "{node}: one meaning has two beliefs\n{beliefs:?}"
    );

    // This vector is closer to the first topic than to the second.
    let expected = topics.iter().map(|(_, id)| *id).collect_vec();
    for limit in [1, 100] {
        let hits = reader.recall_vector(&[1.0, 0.5, 0.0], 0.1, limit)?;
        assert_eq!(
            ids(&hits),
            expected[..limit.min(expected.len())],
            "{node}: a ranking is wrong"
        );
    }
    let by_id = reader.recall_text("topic", 100)?;
    assert!(
        by_id.is_empty(),
        "{node}: an id is found as text\n{by_id:?}"
    );

    (0..TOPICS).try_for_each(|topic| check_note(node, &space, tenant, topic, oracle))
}

fn ids(hits: &[BeliefHit]) -> Vec<&str> {
    hits.iter().map(|hit| hit.belief.id()).collect()
}

/// `is_plain` is [`Oracle::is_plain`].
fn check_belief(
    node: &Node,
    space: &Space,
    reader: &Tenant,
    belief: &BeliefSummary,
    episodes: &[usize],
    is_plain: bool,
) -> Result<(), Error> {
    if !belief.embedding().is_empty() {
        let hits = reader.recall_vector(belief.embedding(), 0.99, 100)?;
        assert_eq!(
            ids(&hits),
            [belief.id()],
            "{node}: a vector does not find its belief"
        );
    }
    if let Some(text) = belief.text() {
        let mut words = episodes.iter().map(|episode| words_of(*episode));
        let words = words.find(|words| text == format!("said {words}"));
        let words = words.unwrap_or_else(|| panic!("{node}: a quote is foreign\n{belief:?}"));
        let mut hits = reader.recall_text(&words, 100)?;
        // A pattern that has lost its embedding is a belief of its own, and can have the same quote
        // as any member of another.
        hits.retain(|hit| {
            let lacks_embedding =
                hit.belief.embedding().is_empty() || belief.embedding().is_empty();
            let mut cited = episodes_of(&hit.belief).into_iter();
            is_plain
                || !lacks_embedding
                || hit.belief.id() == belief.id()
                || !cited.any(|id| words_of(number_of(id.as_str())) == words)
        });
        // A search skips a pattern that also has a quote which its belief hides.
        let may_be_skipped = hits.is_empty() && !is_plain && has_hidden_quote(space, episodes)?;
        assert!(
            ids(&hits) == [belief.id()] || may_be_skipped,
            "{node}: a quote does not find its belief\n{belief:?}\n{hits:?}"
        );
        assert!(
            node.settings.quote_episodes,
            "{node}: words were copied without consent"
        );
    }
    if is_plain {
        assert!(
            !belief.embedding().is_empty(),
            "{node}: a belief has no embedding"
        );
        assert_eq!(
            belief.text().is_some(),
            node.settings.quote_episodes,
            "{node}: a quote is missing"
        );
        // Each engine reports a strength of one minus its confidence.
        let weakest = opinions(&belief.pattern)
            .into_iter()
            .map(|opinion| opinion.confidence);
        let strength = 1.0 - weakest.fold(1.0, f64::min);
        assert!(
            (belief.strength() - strength).abs() < TOLERANCE,
            "{node}: a strength is wrong"
        );
    }
    Ok(())
}

/// Whether a pattern with one of a belief's `episodes` quotes an episode that is not among them.
fn has_hidden_quote(space: &Space, episodes: &[usize]) -> Result<bool, Error> {
    let is_shown = |text: &Text| {
        episodes
            .iter()
            .any(|episode| text.as_str().contains(&words_of(*episode)))
    };
    let is_member = |pattern: &Pattern| {
        pattern
            .episodes
            .iter()
            .any(|id| episodes.contains(&number_of(id.as_str())))
    };
    let patterns: Vec<_> = space.iter().try_collect()?;
    let members = patterns
        .iter()
        .filter(|pattern| is_member(pattern) || pattern.episodes.is_empty());
    Ok(members
        .flat_map(|member| member.text.iter().chain(&member.other_texts))
        .any(|text| !is_shown(text)))
}

fn check_note(
    node: &Node,
    space: &Space,
    tenant: usize,
    topic: usize,
    oracle: &Oracle,
) -> Result<(), Error> {
    let subject = Subject::Note(topic);
    let pattern = space.get(note_id(topic))?;
    let mut texts = pattern
        .iter()
        .flat_map(|pattern| pattern.text.iter().chain(&pattern.other_texts));
    let texts = texts.join(" ");
    let written = oracle.episodes_of(tenant, Some(subject));
    for episode in written.iter().rev().take(3) {
        let found = space.query().text(words_of(*episode)).ids()?;
        let expected = pattern
            .iter()
            .filter(|_| texts.contains(&words_of(*episode)));
        assert!(
            found.iter().eq(expected.map(|pattern| &pattern.id)),
            "{node}: words find {found:?}"
        );

        let found = space.query().citing(id_of(*episode)).ids()?;
        let expected = pattern
            .iter()
            .filter(|pattern| pattern.episodes.contains(&*id_of(*episode)));
        assert!(
            found.iter().eq(expected.map(|pattern| &pattern.id)),
            "{node}: an id finds {found:?}"
        );
    }

    let Some(pattern) = pattern else {
        return Ok(());
    };
    let history = space.inspect().history(&pattern.id)?;
    let added: BTreeSet<_> = history.iter().flat_map(|change| &change.episodes).collect();
    assert!(
        pattern.episodes.iter().all(|id| added.contains(id)),
        "{node}: a history has gaps"
    );

    if oracle.is_plain(tenant, subject) {
        let episodes = pattern.episodes.iter().map(|id| number_of(id.as_str()));
        let mut latest = episodes.sorted().rev().collect_vec();
        let newest = latest[0];
        latest.sort_by_key(|episode| oracle.episodes[*episode].node);
        latest.dedup_by_key(|episode| oracle.episodes[*episode].node);
        let expected = latest
            .iter()
            .map(|episode| oracle.opinion_in_note(*episode));
        assert_opinions(node, &pattern, expected.collect());
        assert!(
            texts.contains(&words_of(newest)),
            "{node}: the newest text is lost"
        );
    }
    Ok(())
}

/// The opinions of all nodes on a pattern, in ascending order.
pub fn opinions(pattern: &Pattern) -> Vec<Opinion> {
    let opinions = pattern.contributions().into_iter().filter_map(|each| {
        Some(Opinion {
            confidence: each.confidence?,
            weight: each.weight?,
        })
    });
    opinions
        .sorted_by(|a, b| a.partial_cmp(b).unwrap())
        .collect()
}

pub fn assert_opinions(node: &Node, pattern: &Pattern, mut expected: Vec<Opinion>) {
    expected.sort_by(|a, b| a.partial_cmp(b).unwrap());
    assert_eq!(
        opinions(pattern),
        expected,
        "{node}: the opinions are wrong"
    );
    assert_summary(node, pattern);
}

/// Computes the maximum and the weighted mean of a pattern's opinions.
fn assert_summary(node: &Node, pattern: &Pattern) {
    let (mut max, mut sum, mut weights) = (0.0_f64, 0.0, 0.0);
    for Opinion { confidence, weight } in opinions(pattern) {
        max = max.max(confidence);
        // An opinion without evidence still counts.
        let weight = f64::from(weight.max(1));
        sum += confidence * weight;
        weights += weight;
    }
    let shown = pattern.confidence.unwrap_or_default();
    assert!(
        (shown.max - max).abs() < TOLERANCE,
        "{node}: a maximum is wrong\n{pattern:?}"
    );
    if weights > 0.0 {
        let mean = sum / weights;
        assert!(
            (shown.mean - mean).abs() < TOLERANCE,
            "{node}: a mean is wrong\n{pattern:?}"
        );
    }
}
