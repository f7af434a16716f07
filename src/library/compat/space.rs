//! The deprecated methods of [`Space`].

use std::collections::BTreeMap;

use super::types::{Belief, Query};
use crate::deletion::Shows;
use crate::search::PatternSelection;
use crate::search::over_fetch;
use crate::store::parse_ids;
use crate::writer::Result;
use crate::{
    Conflict, Digest, Filter, Forgotten, HeldBack, Metadata, Overlaps, PastChange, Pattern,
    PatternId, QueryBuilder, Space, Versions,
};

#[doc(hidden)]
impl Space {
    #[deprecated(note = "use `query().vector(..)`")]
    pub fn similar(&self, query: &[f32], count: usize) -> Result<Vec<(Pattern, f32)>> {
        pairs(&self.query().vector(query).limit(count))
    }

    #[deprecated(note = "use `query().text(..)`")]
    pub fn search(&self, question: &str, count: usize) -> Result<Vec<(Pattern, f32)>> {
        pairs(&self.query().text(question).limit(count))
    }

    #[deprecated(note = "use `query().text(..).vector(..)`")]
    pub fn search_with(
        &self,
        question: &str,
        embedding: &[f32],
        count: usize,
    ) -> Result<Vec<(Pattern, f32)>> {
        pairs(&self.query().text(question).vector(embedding).limit(count))
    }

    #[deprecated(note = "use `query()`")]
    pub fn find(&self, query: &Query<'_>, count: usize) -> Result<Vec<(Pattern, f32)>> {
        let mut builder = self.query().text(query.question).vector(query.vector);
        if let Some(metadata) = &query.metadata {
            builder = builder.filter(Filter::fields(metadata));
        }
        pairs(&builder.limit(count))
    }

    #[deprecated(note = "use `query().vector(..).filter(..)`")]
    pub fn similar_among(
        &self,
        query: &[f32],
        count: usize,
        accept: impl Fn(&PatternId) -> bool,
    ) -> Result<Vec<(Pattern, f32)>> {
        let hits = self.read_locally(Shows::content, |local| {
            let all = PatternSelection::of_fields(None);
            local
                .search
                .similar(&self.name, query, count, &all, &accept)
        });
        if let Some(hits) = hits {
            return hits;
        }
        over_fetch(
            count,
            |limit| self.similar(query, limit),
            |hit| Ok(accept(&hit.0.id).then_some(hit)),
        )
    }

    #[deprecated(note = "use `query().citing(..).ids()`")]
    pub fn citing(&self, episode: impl AsRef<str>) -> Result<Vec<PatternId>> {
        self.query().citing(episode).ids()
    }

    #[deprecated(note = "use `query().filter(Filter::fields(..)).ids()`")]
    pub fn matching(&self, metadata: &Metadata) -> Result<Vec<PatternId>> {
        self.query().filter(Filter::fields(metadata)).ids()
    }

    /// Like `Trash::put`, but falls back to irreversible removal in two cases where `put` fails:
    /// the pattern has too many episodes for a tombstone, or the store is open in another process
    /// that runs an older version without trash support.
    #[deprecated(note = "use `trash().put(..)`")]
    pub fn forget<P: AsRef<str>>(
        &self,
        patterns: impl IntoIterator<Item = P>,
        by: &str,
    ) -> Result<usize> {
        let ids = parse_ids(patterns)?;
        match self.trash().put_unchecked(&ids, by) {
            Err(error) if error.is_unsupported() => self.remove_all(ids),
            result => result,
        }
    }

    #[deprecated(note = "use `trash().list()`")]
    pub fn forgotten(&self) -> Result<Vec<Forgotten>> {
        self.trash().list()
    }

    #[deprecated(note = "use `trash().was_removed(..)`")]
    pub fn was_removed(&self, pattern: impl AsRef<str>) -> Result<bool> {
        self.trash().was_removed(pattern)
    }

    #[deprecated(note = "use `trash().suppressed()`")]
    pub fn held_back(&self) -> Result<Vec<HeldBack>> {
        self.trash().suppressed()
    }

    #[deprecated(note = "use `trash().restore(..)`")]
    pub fn bring_back(&self, pattern: impl AsRef<str>) -> Result<bool> {
        self.trash().restore(pattern)
    }

    #[deprecated(note = "use `inspect().logged_history(..)`")]
    pub fn history(&self, pattern: impl AsRef<str>) -> Result<Vec<PastChange>> {
        self.inspect().logged_history(pattern)
    }

    #[deprecated(note = "use `inspect().history(..)`")]
    pub fn full_history(&self, pattern: impl AsRef<str>) -> Result<Vec<PastChange>> {
        self.inspect().history(pattern)
    }

    #[deprecated(note = "use `inspect().has_traces(..)`")]
    pub fn has_traces(&self, pattern: impl AsRef<str>) -> Result<bool> {
        self.inspect().has_traces(pattern)
    }

    #[deprecated(note = "use `inspect().ids()`")]
    pub fn ids(&self) -> Result<Vec<PatternId>> {
        self.inspect().ids()
    }

    #[deprecated(note = "use `inspect().dimensions()`")]
    pub fn dimensions(&self) -> Result<BTreeMap<usize, usize>> {
        self.inspect().dimensions()
    }

    #[deprecated(note = "use `inspect().overlaps()`")]
    pub fn overlaps(&self) -> Result<Overlaps> {
        self.inspect().overlaps()
    }

    #[deprecated(note = "use `inspect().conflicts()`")]
    pub fn conflicts(&self) -> Result<Vec<Conflict>> {
        self.inspect().conflicts()
    }

    #[deprecated(note = "use `current_beliefs()`, or `inspect().groups(..)` to set a threshold")]
    pub fn beliefs(&self, similarity: f64) -> Result<Vec<Belief>> {
        self.inspect().groups(similarity)
    }

    #[deprecated(note = "use `replication().root()`")]
    pub fn root(&self) -> Result<Digest> {
        self.replication().root()
    }

    #[deprecated(note = "use `replication().versions()`")]
    pub fn versions(&self) -> Result<Versions> {
        self.replication().versions()
    }

    #[deprecated(note = "use `replication().events_since(..)`")]
    pub fn events_since(&self, versions: &Versions) -> Result<Vec<u8>> {
        self.replication().events_since(versions)
    }

    #[deprecated(note = "use `replication().apply(..)`")]
    pub fn apply(&self, events: &[u8]) -> Result<()> {
        self.replication().apply(events)
    }

    #[deprecated(note = "use `replication().tombstones()`")]
    pub fn removed(&self) -> Result<Option<Self>> {
        self.replication().tombstones()
    }

    #[deprecated(note = "use `Store::maintenance().accept_loss(..)`")]
    pub fn accept_loss(&self) -> Result<()> {
        self.store.maintenance().accept_loss(self.name())
    }
}

fn pairs(query: &QueryBuilder<'_>) -> Result<Vec<(Pattern, f32)>> {
    let hits = query.run()?.into_iter();
    Ok(hits.map(|hit| (hit.pattern, hit.score)).collect())
}
