//! Reconstructs the history of one pattern by scanning the log.
//!
//! Events that are still in the log yield complete changes. Events that were compacted away, or
//! arrived merged into a state during a catch-up, yield partial changes built from the entries that
//! survive.

mod authors;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::Rc;
use std::time::SystemTime;

use consilience_crdt::model::codec::{content_digest, encode, key, unique_dot};
use consilience_crdt::model::{
    Actor, Content, Digest, Dot, Entries, Entry, EpisodeId, Event, FieldValue, Hash4, Label,
    Metadata, Parts, PatternId, Removed, SpaceName, Text, WrittenValue, system_time,
};
use consilience_crdt::replica::{Record, Storage};
use serde::{Deserialize, Serialize};

use self::authors::Authors;
use super::handle::Writer;
use super::shared::View;
use crate::error::Result;
use crate::storage::Detail;
use crate::storage::SpaceReplica;

/// A past change to a pattern: see [`Inspector::history`](crate::Inspector::history).
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PastChange {
    /// The replica that made the change: see [`Status::replica`](crate::Status::replica). Unknown
    /// if the writing process never set a confidence.
    pub replica: Option<String>,
    /// When the change was made. `None` if the change stores no timestamp, for example if it only
    /// cites or removes episodes.
    pub at: Option<SystemTime>,
    /// The episodes that the change cites.
    pub episodes: BTreeSet<EpisodeId>,
    /// The episodes that the change removes, provided the changes that cited them are still in the
    /// log. For a partial change, this may include episodes that other changes removed.
    pub removed: BTreeSet<EpisodeId>,
    /// The confidence that the change sets.
    pub confidence: Option<f64>,
    /// The label, if the change describes the pattern.
    pub label: Option<Label>,
    /// Indexes of earlier changes in the list that are concurrent with this one and overlap it.
    /// Had its replica received them first, this change would have replaced something they wrote.
    /// A removal is listed if this change replaces a write that the removal had already taken.
    /// A change that arrived in a catch-up lists all the changes that its sender did not have.
    pub concurrent: Vec<usize>,
    /// Whether the change was compacted out of the log, or arrived merged into a pattern's state
    /// during a catch-up. Only its surviving parts are known, and earlier changes with no surviving
    /// parts may be missing.
    #[serde(default)]
    pub is_partial: bool,
    /// The text that the change sets, if it is still in the log.
    #[serde(default)]
    pub text: Option<Text>,
    /// Whether the change sets an embedding.
    #[serde(default)]
    pub has_embedding: bool,
    /// Whether the change removes the pattern, rather than retracting some episodes or an opinion.
    /// Concurrent changes survive it, and so do manual ones if it undoes an engine's writes.
    #[serde(default)]
    pub is_removal: bool,
    #[serde(default)]
    embedding: Option<Vec<f32>>,
    #[serde(default)]
    metadata: Option<Metadata>,
    #[serde(default)]
    strength: Option<f64>,
}

impl Writer {
    /// Returns those of `ids` that any record of the log names.
    pub fn logged(
        &self,
        space: &SpaceName,
        ids: &BTreeSet<PatternId>,
    ) -> Result<BTreeSet<PatternId>> {
        let mut logged = BTreeSet::new();
        self.scan_log(space, |record| {
            let id = match record {
                Record::Event { event, .. } => event.pattern,
                Record::Snapshot {
                    state: Some(state), ..
                }
                | Record::Fetched(state) => state.pattern,
                _ => return,
            };
            if ids.contains(&id) {
                logged.insert(id);
            }
        })?;
        Ok(logged)
    }

    /// Passes the intact records of a space to `visit`. Returns the view at whose end it stopped.
    fn scan_log(&self, space: &SpaceName, mut visit: impl FnMut(Record)) -> Result<View> {
        let log_start = |replica: &mut SpaceReplica| Ok(replica.storage().log_start());
        let mut position = self.inspect(space, log_start)?;
        let view = self.view_with_own_writes(space)?;
        let reader = self.reader().clone();
        while position < view.end {
            let record;
            (record, position) = match reader.record(view.number, position) {
                // The log was truncated concurrently.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    (None, self.inspect(space, log_start)?)
                }
                Err(error) if error.kind() == io::ErrorKind::InvalidData => (
                    None,
                    self.inspect(space, move |replica| {
                        Ok(replica.storage().after_damage(position)?)
                    })?,
                ),
                Ok((None, next)) => (None, reader.skip_others(view.number, next, view.end)),
                result => result?,
            };

            if let Some(record) = record {
                visit(record);
            }
        }
        Ok(view)
    }

    /// Returns the changes of a pattern in the order in which this replica applied them, skipping
    /// damaged records. If `include_partial` is set, the list includes the partial changes,
    /// whose events are not in the log.
    pub fn history(
        &self,
        space: &SpaceName,
        id: &PatternId,
        include_partial: bool,
    ) -> Result<Vec<PastChange>> {
        let mut history = History::default();
        let view = self.scan_log(space, |record| match record {
            Record::Event { event, hash } => history.read(id, event, hash),
            Record::Snapshot {
                state: Some(state), ..
            }
            | Record::Fetched(state)
                if state.pattern == *id =>
            {
                history.read_state(&state.entries);
                history.add_contents(id, state.contents);
            }
            Record::Snapshot {
                state: Some(state), ..
            }
            | Record::Fetched(state) => {
                history.authors.note_all(&state.entries);
            }
            Record::Contents(pattern, contents) if pattern == *id => {
                history.add_contents(id, contents);
            }
            Record::CatchUp(_) => {
                history.citing.clear();
                history.describing.clear();
            }
            _ => {}
        })?;

        let reader = self.reader().clone();
        let key = key(space.as_str(), id);
        let read = || self.reader().pattern(view.number, &key, Detail::Entries);
        let stored = self.read(space, &view, read, move |replica| {
            Ok(replica.storage().pattern(&key).map(drop)?)
        })?;
        let (entries, contents) = stored.map_or_default(|stored| (stored.entries, stored.contents));
        for (digest, place) in &contents {
            // The scan skips embeddings, and an event may have been compacted away.
            if !history.contents.contains_key(digest) {
                let is_text = entries.descriptions().any(|old| old.text == Some(*digest));
                match reader.content(id, digest, *place) {
                    Err(error) if error.kind() == io::ErrorKind::InvalidData && !is_text => {}
                    content => history
                        .contents
                        .extend(content?.map(|content| (*digest, content))),
                }
            }
        }

        let partial = if include_partial {
            history.partial(&entries)
        } else {
            Vec::new()
        };
        Ok(history.finish(partial, &entries))
    }
}

/// How an entry arrived as part of a whole pattern.
#[derive(Clone)]
struct Arrival {
    /// The number of logged changes before it.
    position: usize,
    /// The live entries that its sender did not have.
    unseen: Rc<[Dot]>,
}

/// The state of a log scan for one pattern.
#[derive(Default)]
struct History {
    /// Each change with its dot and the digests of its text and metadata. The replica id and the
    /// digests are resolved at the end, because they may only appear in later records.
    changes: Vec<(PastChange, Dot, Vec<Digest>)>,
    arrivals: BTreeMap<Dot, Arrival>,
    /// The texts and metadata in the log, and the current embeddings.
    contents: BTreeMap<Digest, Content>,
    /// The digests of each entry's text and metadata in snapshots and fetched states. After log
    /// compaction or a catch-up, these are the only source of a value that a later event replaces.
    snapshot_contents: BTreeMap<Dot, BTreeSet<Digest>>,
    authors: Authors,
    /// The entries that have not been replaced, each with the index of the change that wrote it.
    live_entries: BTreeMap<Dot, (usize, Entry)>,
    /// The entries of snapshots and fetched states that no logged event has written or replaced.
    arrived_entries: BTreeMap<Dot, Entry>,
    /// The live entries that cite each episode, and those that have a description. Both leave out
    /// the entries that a catch-up may have replaced.
    citing: BTreeMap<EpisodeId, Vec<Dot>>,
    describing: BTreeSet<Dot>,
    /// Maps every dot of an event to its original dot. A fork gives an event a second dot.
    original_dots: BTreeMap<Dot, Dot>,
    /// The events whose entries the scanned changes remove, fully or in part.
    replaced: BTreeSet<Dot>,
    /// The index of the removal that has taken each entry. A write that replaces such an entry had
    /// not seen that removal.
    removals: BTreeMap<Dot, usize>,
}

impl History {
    /// Processes the next event of the space.
    fn read(&mut self, id: &PatternId, event: Event, hash: Hash4) {
        let Event {
            dot,
            pattern,
            writes,
            removes,
            contents,
            ..
        } = event;
        self.authors.note(dot.actor, &writes);
        if pattern != *id {
            return;
        }

        self.original_dots
            .extend([unique_dot(&dot, hash), dot.clone()].map(|alias| (alias, dot.clone())));
        self.add_contents(id, contents);
        let mut change = PastChange::new(&writes);
        change.is_removal = writes.is_empty() && self.is_removal(&removes);
        let number = self.changes.len();
        let mut unseen_removals = BTreeSet::new();
        for (old, Removed { parts, .. }) in removes {
            let original = self.original_dots.get(&old).unwrap_or(&old).clone();
            change.removed.extend(self.remove(&original, &parts));
            if change.is_removal {
                self.removals.insert(original, number);
            } else if !writes.is_empty() {
                unseen_removals.extend(self.removals.get(&original).copied());
            }
            self.replaced.insert(old);
        }

        // An observation rewrites known episodes and replaces their older entries, which does not
        // count as removing them.
        change
            .removed
            .retain(|episode| !writes.episodes.contains(episode));
        change.concurrent = self.overlapping(dot.actor, &writes);
        change.concurrent.extend(unseen_removals);

        self.changes
            .push((change, dot.clone(), text_and_metadata(&writes).collect()));
        for episode in &writes.episodes {
            let citing = self.citing.entry(episode.clone()).or_default();
            citing.push(dot.clone());
        }
        if writes.description.is_some() {
            self.describing.insert(dot.clone());
        }
        if !writes.is_empty() {
            self.live_entries.insert(dot, (number, writes));
        }
    }

    /// Whether an event removes only whole entries, and either all of them or more than a
    /// retraction or a withdrawal can.
    fn is_removal(&self, removes: &BTreeMap<Dot, Removed>) -> bool {
        let [mut episodes, mut opinions, mut descriptions] = [false; 3];
        for (dot, removed) in removes {
            if removed.parts != Parts::All {
                return false;
            }
            let logged = self.live_entries.get(dot).map(|(_, entry)| entry);
            if let Some(entry) = logged.or(self.arrived_entries.get(dot)) {
                episodes |= !entry.episodes.is_empty();
                opinions |= entry.opinion.is_some();
                descriptions |= entry.description.is_some();
            }
        }
        let mut known = self.live_entries.keys().chain(self.arrived_entries.keys());
        descriptions || episodes && (opinions || known.all(|dot| removes.contains_key(dot)))
    }

    /// Processes a state of the pattern from a snapshot or a catch-up.
    fn read_state(&mut self, entries: &Entries) {
        self.authors.note_all(entries);
        let sent: BTreeSet<Dot> = entries.iter().map(|(dot, _)| dot.clone()).collect();
        let unseen = self.live_entries.keys().filter(|dot| !sent.contains(dot));
        let arrival = Arrival {
            position: self.changes.len(),
            unseen: unseen.cloned().collect(),
        };
        for (dot, entry) in entries.iter() {
            let digests = self.snapshot_contents.entry(dot.clone()).or_default();
            digests.extend(text_and_metadata(entry));
            if !self.original_dots.contains_key(dot) {
                self.arrived_entries.insert(dot.clone(), entry.clone());
            }
        }
        for dot in sent {
            self.arrivals.entry(dot).or_insert_with(|| arrival.clone());
        }
    }

    /// Merges the partial changes into the logged ones. `entries` is the current state.
    fn finish(
        mut self,
        partial: Vec<(Option<Dot>, PastChange)>,
        entries: &Entries,
    ) -> Vec<PastChange> {
        let current: BTreeSet<&Dot> = entries.iter().map(|(dot, _)| dot).collect();
        let mut all = Vec::new();
        for (dot, change) in partial {
            let arrival = dot.as_ref().and_then(|dot| self.arrivals.get(dot));
            // An entry that the catch-up has removed was known to its sender.
            let unseen = arrival.iter().flat_map(|arrival| arrival.unseen.iter());
            let rivals = unseen.filter(|dot| current.contains(dot) || self.replaced.contains(dot));
            let position = arrival.map_or(0, |arrival| arrival.position);
            all.push((position, dot, change, rivals.cloned().collect::<Vec<_>>()));
        }
        if entries.is_empty()
            && self.live_entries.is_empty()
            && let Some((last, ..)) = self.changes.last_mut()
        {
            // The removed entries may be older than the log.
            last.is_removal = true;
        }
        let logged: Vec<Dot> = self.changes.iter().map(|(_, dot, _)| dot.clone()).collect();
        let surviving: BTreeMap<&Dot, &Entry> = entries
            .iter()
            .map(|(dot, entry)| (self.original_dots.get(dot).unwrap_or(dot), entry))
            .collect();
        for (position, (mut change, dot, digests)) in self.changes.drain(..).enumerate() {
            change.set_contents(digests, &self.contents);
            if let Some(entry) = surviving.get(&dot) {
                change.set_contents(entry.contents(), &self.contents);
            }
            let rivals = change
                .concurrent
                .iter()
                .map(|index| logged[*index].clone())
                .collect();
            all.push((position, Some(dot), change, rivals));
        }
        all.sort_by_key(|(position, ..)| *position);

        // Current texts are concurrent, because a new text replaces all that its author has seen.
        let with_text = entries.iter().filter(|(_, entry)| text_of(entry).is_some());
        let with_text: Vec<Dot> = with_text.map(|(dot, _)| dot.clone()).collect();
        let mut indexes = BTreeMap::new();
        let mut changes = Vec::new();
        for (_, dot, mut change, mut rivals) in all {
            if let Some(dot) = dot {
                if change.replica.is_none() {
                    change.replica = self.authors.of(dot.actor).map(|id| id.to_string());
                }
                if with_text.contains(&dot) {
                    rivals.extend(
                        with_text
                            .iter()
                            .filter(|other| other.actor != dot.actor)
                            .cloned(),
                    );
                }
                let earlier: BTreeSet<usize> = rivals
                    .iter()
                    .filter_map(|dot| indexes.get(dot).copied())
                    .collect();
                change.concurrent = earlier.into_iter().collect();
                indexes.insert(dot, changes.len());
            }
            changes.push(change);
        }
        changes
    }

    /// Removes parts of a live entry, and returns the episodes that the entry loses.
    fn remove(&mut self, dot: &Dot, parts: &Parts) -> BTreeSet<EpisodeId> {
        let logged = self.live_entries.get_mut(dot).map(|(_, entry)| entry);
        let Some(entry) = logged.or(self.arrived_entries.get_mut(dot)) else {
            return BTreeSet::new();
        };
        let removed = match parts {
            Parts::All => entry.episodes.clone(),
            Parts::Some { episodes, .. } => episodes & &entry.episodes,
        };
        entry.remove(parts);

        for episode in &removed {
            if let Some(citing) = self.citing.get_mut(episode) {
                citing.retain(|other| other != dot);
            }
        }
        if entry.description.is_none() {
            self.describing.remove(dot);
        }
        if entry.is_empty() {
            self.live_entries.remove(dot);
            self.arrived_entries.remove(dot);
        }
        removed
    }

    /// Returns the sorted indexes of other actors' changes whose entries `writes` would replace.
    fn overlapping(&self, actor: Actor, writes: &Entry) -> Vec<usize> {
        let citing = writes.episodes.iter().filter_map(|id| self.citing.get(id));
        let mut dots: BTreeSet<&Dot> = citing.flatten().collect();
        if let Some(written) = &writes.description {
            let shared_parts = |dot: &Dot| {
                let (_, entry) = self.live_entries.get(dot)?;
                entry.description.as_ref()?.only(written.parts())
            };
            let describing = self.describing.iter();
            dots.extend(describing.filter(|dot| shared_parts(dot).is_some()));
        }

        dots.retain(|dot| dot.actor != actor);
        let live = dots
            .into_iter()
            .filter_map(|dot| self.live_entries.get(dot));
        let mut numbers: Vec<usize> = live.map(|(number, _)| *number).collect();
        numbers.sort_unstable();
        numbers
    }

    /// Indexes the texts and metadata among `contents` by their digests.
    fn add_contents(&mut self, id: &PatternId, contents: impl IntoIterator<Item = Content>) {
        for content in contents {
            if !matches!(content, Content::Embedding(_)) {
                self.contents.insert(content_digest(id, &content), content);
            }
        }
    }

    /// Reconstructs the changes that are not in the log, oldest first. `entries` is the current
    /// state of the pattern.
    fn partial(&self, entries: &Entries) -> Vec<(Option<Dot>, PastChange)> {
        let partial = |entry: &Entry| PastChange {
            is_partial: true,
            ..PastChange::new(entry)
        };

        let empty_entry = Entry::default();
        let replaced = self.replaced.iter().map(|dot| (dot, &empty_entry));
        let mut surviving: BTreeMap<&Dot, &Entry> = replaced.collect();
        surviving.extend(entries.iter());
        surviving.retain(|dot, _| !self.original_dots.contains_key(dot));
        let exists = entries.iter().next().is_some();
        let mut changes = Vec::new();
        for (dot, entry) in surviving {
            let mut change = partial(entry);
            change.set_contents(entry.contents(), &self.contents);
            // A replaced value is shown, but the values of a removed pattern are not.
            if exists && let Some(digests) = self.snapshot_contents.get(dot) {
                change.set_contents(digests.iter().copied(), &self.contents);
            }

            changes.push((Some(dot.clone()), change));
        }

        let written = || self.live_entries.values().map(|(_, entry)| entry);
        // Entries are compared by value, because a fork changes their dots.
        let current: BTreeSet<_> = entries.iter().map(|(_, entry)| encode(entry)).collect();
        if written().any(|written| !current.contains(&encode(written))) {
            // An entry that is live according to the log differs from the current state, or is
            // missing from it. The removal must have arrived in a catch-up.
            let cited: BTreeSet<_> = written()
                .flat_map(|entry| &entry.episodes)
                .cloned()
                .collect();
            changes.push((
                None,
                PastChange {
                    removed: &cited - &entries.episodes(),
                    is_removal: !exists,
                    ..partial(&empty_entry)
                },
            ));
        }

        changes.sort_by_key(|(_, change)| change.at);
        changes
    }
}

impl PastChange {
    /// Returns the values that the change sets, like [`Pattern::values`](crate::Pattern::values).
    ///
    /// An embedding is listed only until it is replaced or removed, because an engine can write
    /// thousands of them to one pattern.
    pub fn values(&self) -> Vec<WrittenValue> {
        let values = [
            self.confidence.map(FieldValue::Confidence),
            self.label.clone().map(FieldValue::Label),
            self.embedding.clone().map(FieldValue::Embedding),
            self.text.clone().map(FieldValue::Text),
            self.metadata.clone().map(FieldValue::Metadata),
            self.strength.map(FieldValue::Strength),
        ];
        let values = values.into_iter().flatten();
        let named = values.map(|value| WrittenValue::new(value, self.replica.clone()));
        named.collect()
    }

    fn set_contents(
        &mut self,
        digests: impl IntoIterator<Item = Digest>,
        known: &BTreeMap<Digest, Content>,
    ) {
        for content in digests.into_iter().filter_map(|digest| known.get(&digest)) {
            match content {
                Content::Embedding(embedding) => self.embedding = Some(embedding.to_f32()),
                Content::Text(text) => self.text = Some(text.clone()),
                Content::Metadata(metadata) => self.metadata = Some(metadata.clone()),
            }
        }
    }

    /// Describes the values that `entry` writes.
    fn new(entry: &Entry) -> Self {
        let description = entry.description.as_deref();
        let (at, by) = entry.signature().unzip();
        Self {
            replica: by.map(|replica| replica.to_string()),
            at: at.map(system_time),
            episodes: entry.episodes.clone(),
            removed: BTreeSet::new(),
            confidence: entry
                .opinion
                .and_then(|opinion| Some(opinion.confidence?.get())),
            label: description.and_then(|description| description.label.clone()),
            is_partial: false,
            is_removal: false,
            concurrent: Vec::new(),
            text: None,
            has_embedding: description.is_some_and(|d| d.embedding.is_some()),
            embedding: None,
            metadata: None,
            strength: entry.opinion.and_then(|opinion| opinion.own_strength()),
        }
    }
}

/// The digest of the text that `entry` sets.
fn text_of(entry: &Entry) -> Option<Digest> {
    entry.description.as_ref()?.text
}

/// The digests of the contents of `entry` that the history shows even after they are replaced.
fn text_and_metadata(entry: &Entry) -> impl Iterator<Item = Digest> {
    let description = entry.description.iter();
    description.flat_map(|description| description.text.into_iter().chain(description.metadata))
}
