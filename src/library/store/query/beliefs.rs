//! The two rankings of a search for beliefs. Each hit holds the pattern of a summary.

use std::collections::BTreeSet;

use consilience_crdt::model::codec::content_digest;
use consilience_crdt::model::{Content, Digest, Embedding, Pattern, Quote};

use crate::beliefs::{BeliefSummaries, BeliefSummary};
use crate::search::{PatternSelection, SearchHit, TextMatch};
use crate::writer::Result;

/// Whether a belief may be a result.
pub type Keep<'a> = &'a dyn Fn(&BeliefSummary) -> bool;

/// Returns the beliefs of the best stored patterns. `top` returns a given number of those.
pub fn beliefs_of_hits(
    beliefs: &BeliefSummaries,
    count: usize,
    selection: &PatternSelection,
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
                && selection.includes(member)
                && member
                    .text
                    .iter()
                    .all(|text| Quote::is_allowed(text, |id| belief.cites(id)));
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
    selection: &PatternSelection,
    keep: Keep<'_>,
) -> Result<Vec<SearchHit>> {
    Embedding::f32(vector)?;
    let mut scored = Vec::new();
    for belief in beliefs.iter().filter(|belief| keep(belief)) {
        let selected = belief
            .members
            .iter()
            .filter(|member| selection.includes(member));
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
