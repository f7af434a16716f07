//! The two rankings of a search for beliefs. Each hit holds the pattern of a summary.

use std::collections::BTreeSet;

use consilience_crdt::model::codec::content_digest;
use consilience_crdt::model::{Content, Digest, Embedding, EpisodeId, Pattern, PatternId};

use crate::beliefs::{BeliefSummaries, BeliefSummary, Member, cited};
use crate::error::Result;
use crate::search::{SearchHit, TextMatch};
use crate::store::space::Space;

/// Whether a belief may be a result.
pub type Keep<'a> = &'a dyn Fn(&BeliefSummary) -> bool;

/// Returns the sampled members of `beliefs` that cite all of `episodes`.
pub fn sampled_citing(
    beliefs: &BeliefSummaries,
    episodes: &BTreeSet<EpisodeId>,
    space: &Space,
) -> Result<BTreeSet<PatternId>> {
    if episodes.is_empty() {
        return Ok(BTreeSet::new());
    }

    let members = beliefs.iter().flat_map(|belief| &belief.members);
    let sampled = Vec::from_iter(members.filter(|member| !member.is_whole()));
    let queries = sampled
        .iter()
        .map(|member| ([&*member.pattern], episodes.clone()));
    let answers = sampled
        .iter()
        .zip(cited(queries, &*space.episode_source())?);
    let citing = answers.filter(|(_, cited)| cited == episodes);
    Ok(citing.map(|(member, _)| member.id.clone()).collect())
}

/// Returns the beliefs of the best stored patterns. `top` returns a given number of those.
pub fn beliefs_of_hits(
    beliefs: &BeliefSummaries,
    count: usize,
    is_selected: &dyn Fn(&Member) -> bool,
    keep: Keep<'_>,
    top: impl Fn(usize) -> Result<Vec<TextMatch>>,
) -> Result<Vec<SearchHit>> {
    let mut requested = count;
    loop {
        let hits = top(requested)?;
        let mut seen = BTreeSet::new();
        let visible = hits.iter().filter_map(|stored| {
            let belief = beliefs.get(stored.id.as_str())?;
            // A match must not reveal a text that the belief hides.
            let member = belief
                .members
                .iter()
                .find(|member| member.id == stored.id)?;
            let is_shown = text_digests(member) == stored.texts
                && is_selected(member)
                && member.text.iter().all(|text| belief.shows(text));
            (is_shown && seen.insert(&belief.pattern.id) && keep(belief))
                .then(|| (belief.pattern.clone(), stored.score))
        });

        let found: Vec<_> = visible.take(count).collect();
        if found.len() == count || hits.len() < requested {
            return Ok(found);
        }
        requested = requested.saturating_mul(4);
    }
}

pub fn text_digests(pattern: &Pattern) -> BTreeSet<Digest> {
    let texts = pattern.texts().cloned().map(Content::Text);
    texts
        .map(|text| content_digest(&pattern.id, &text))
        .collect()
}

/// Compares the embeddings in memory. The index would return each continuation with its episodes.
pub fn nearest_beliefs(
    beliefs: &BeliefSummaries,
    vector: &[f32],
    count: usize,
    is_selected: &dyn Fn(&Member) -> bool,
    keep: Keep<'_>,
) -> Result<Vec<SearchHit>> {
    Embedding::f32(vector)?;
    let mut scored = Vec::new();
    for belief in beliefs.iter().filter(|belief| keep(belief)) {
        let selected = belief.members.iter().filter(|member| is_selected(member));
        let cosines = selected.filter_map(|member| cosine(member.embedding.as_ref()?, vector));
        scored.extend(cosines.reduce(f32::max).map(|best| (&belief.pattern, best)));
    }

    scored.sort_by(|(_, a), (_, b)| b.total_cmp(a));
    let best = scored.into_iter().take(count);
    Ok(best
        .map(|(pattern, score)| (pattern.clone(), score))
        .collect())
}

/// Returns `None` if the dimensions differ, or a vector is zero.
fn cosine(a: &[f32], b: &[f32]) -> Option<f32> {
    let dot = |a: &[f32], b: &[f32]| a.iter().zip(b).map(|(a, b)| a * b).sum::<f32>();
    let cosine = dot(a, b) / (dot(a, a).sqrt() * dot(b, b).sqrt());
    (a.len() == b.len() && cosine.is_finite()).then_some(cosine)
}
