//! The log records of a replica, and the [`Storage`] trait that persists them.
//!
//! A storage consists of an append-only log and an index. The log is the source of truth, and the
//! index can always be rebuilt by replaying it. The serialized types here are part of the disk
//! format, and some are also sent to peers.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use crdts::CmRDT;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::model::codec::{
    content_digest, encoded_length, entries_digest, key, unique_dot, with_encoding,
};
use crate::model::{
    Actor, Content, Digest, Dot, Entries, EpisodeId, Event, Hash4, Key, Omitted, PatternId, Size,
    Versions,
};

/// A log position. Positions increase monotonically, and stay valid until compaction passes them.
pub type Position = u64;

/// A log record. All other state can be rebuilt from the records.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Record {
    /// A local or remote change to one pattern.
    Event {
        /// The event, with the embeddings, texts and metadata that it carries.
        event: Event,
        /// The event's [hash](crate::model::codec::event_hash) in the chain of its actor.
        hash: Hash4,
    },
    /// A state fetched by a catch-up. Has no effect until the `CatchUp` record.
    Fetched(State),
    /// Embeddings and texts for a fetched state. Has no effect until the `CatchUp` record.
    #[serde(rename = "Embeddings")]
    Contents(PatternId, Vec<Content>),
    /// Event hashes fetched by a catch-up. Has no effect until the `CatchUp` record.
    Hashes(Vec<EventHashes>),
    /// Commits the states, contents and hashes that a catch-up has fetched, and starts their merge.
    CatchUp(CatchUp),
    /// The whole state of a pattern, written before older records about it are dropped, or when a
    /// lost pattern is restored.
    Snapshot {
        /// The pattern's key in the index and the Merkle tree.
        key: Key,
        /// The state; `None` if the pattern does not exist.
        state: Option<State>,
        /// The pattern's loss record if it is lost, and otherwise `None`.
        lost: Option<Lost>,
    },
    /// The snapshot before this record has restored a lost pattern. Only watchers need to know.
    Restored(PatternId),
    /// Marks an actor as forked. Contains the hashes of the actor's locally applied events, unless
    /// an earlier record does.
    Fork(EventHashes),
    /// Hashes of compacted events, which are kept for fork detection. An empty list marks the
    /// actor's later events as foreign: see `clones.rs`.
    OldHashes(Vec<EventHashes>),
    /// Placeholder for records that belong to other spaces or to the storage itself. It has no
    /// effect and is never written.
    #[serde(skip)]
    Unrelated,
}

impl Record {
    /// The patterns that the record changes from a peer's point of view. Snapshots and forks carry
    /// nothing new for peers.
    pub fn changed_keys(&self, space: &str) -> Vec<Key> {
        match self {
            Self::Event { event, .. } => vec![key(space, &event.pattern)],
            Self::CatchUp(catch_up) => catch_up.patterns.keys().copied().collect(),
            _ => Vec::new(),
        }
    }

    /// The embeddings and texts in the record. A [`Place`] refers to them by number.
    pub fn contents(&self) -> &[Content] {
        match self {
            Self::Event { event, .. } => &event.contents,
            Self::Fetched(state)
            | Self::Snapshot {
                state: Some(state), ..
            } => &state.contents,
            Self::Contents(_, contents) => contents,
            _ => &[],
        }
    }

    /// Whether replaying the record requires the Merkle tree, which the fast open path does not
    /// load.
    pub(super) fn needs_tree(&self) -> bool {
        !matches!(
            self,
            Self::Event { .. } | Self::OldHashes(_) | Self::Unrelated
        )
    }

    /// The patterns that may depend on the record, now or during crash recovery.
    pub fn referenced_keys(&self, space: &str) -> Vec<Key> {
        match self {
            Self::Fetched(State { pattern, .. }) | Self::Contents(pattern, _) => {
                vec![key(space, pattern)]
            }
            Self::Snapshot { key, .. } => vec![*key],
            _ => self.changed_keys(space),
        }
    }
}

/// The CRDT state of one pattern, with embeddings and texts that the receiver may need.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct State {
    /// The pattern's id, from which its key and the digests of its contents are derived.
    pub pattern: PatternId,
    /// The live entries, which refer to embeddings, texts and metadata by digest.
    pub entries: Entries,
    /// Some or all of the embeddings and texts that the entries reference.
    pub contents: Vec<Content>,
}

impl State {
    /// Drops the embeddings, texts and metadata that no entry refers to. Hashes each of them to
    /// find out.
    pub fn drop_unreferenced_contents(&mut self) {
        let referenced = self.entries.contents();
        self.contents
            .retain(|content| referenced.contains(&content_digest(&self.pattern, content)));
    }

    /// Fails unless the state has each content that its entries refer to.
    pub fn check_all_contents(&self) -> io::Result<()> {
        check_all_contents(&self.pattern, &self.entries, self.contents.len())
    }
}

/// The hashes of the events of one actor that follow the event `after`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EventHashes {
    /// The actor that wrote all of these events.
    pub actor: Actor,
    /// The number of the event before the first hash.
    pub after: u64,
    /// The hashes of consecutive events, starting with the event numbered `after + 1`.
    pub hashes: Vec<Hash4>,
}

impl EventHashes {
    /// Groups hashes, which must be sorted by dot, into runs of consecutive events.
    pub fn lists(hashes: impl IntoIterator<Item = (Dot, Hash4)>) -> Vec<Self> {
        let mut lists = Vec::<Self>::new();
        for (Dot { actor, counter }, hash) in hashes {
            let after = counter.saturating_sub(1);
            match lists.last_mut() {
                Some(list) if list.actor == actor && list.last() + 1 == counter => {
                    list.hashes.push(hash);
                }
                _ => lists.push(Self {
                    actor,
                    after,
                    hashes: vec![hash],
                }),
            }
        }
        lists
    }

    /// The number of the last event.
    pub fn last(&self) -> u64 {
        self.after + self.hashes.len() as u64
    }

    /// Yields each event's original dot, its unique dot after a fork, and its hash.
    pub fn renamed(&self) -> impl Iterator<Item = (Dot, Dot, Hash4)> {
        let dots = (self.after + 1..).map(|counter| Dot {
            actor: self.actor,
            counter,
        });
        dots.zip(&self.hashes)
            .map(|(dot, hash)| (dot.clone(), unique_dot(&dot, *hash), *hash))
    }

    /// The same hashes, listed under the unique dots that the events get after a fork.
    pub fn with_unique_dots(&self) -> Vec<Self> {
        Self::lists(self.renamed().map(|(_, unique, hash)| (unique, hash)))
    }

    /// Replaces these events in a version vector with their unique dots. An event with an unknown
    /// hash has no unique dot, so it no longer counts as applied.
    pub fn rename_in(&self, versions: &mut Versions) {
        let last = versions.dots.remove(&self.actor).unwrap_or(0);
        for (_, unique, hash) in self.renamed().take_while(|(dot, ..)| dot.counter <= last) {
            if hash != Hash4::UNKNOWN {
                versions.apply(unique.into());
            }
        }
    }
}

/// The result of a catch-up. Logging it commits the fetched states and starts the merge.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct CatchUp {
    /// The peer's version vector when it answered `Finish`.
    pub versions: Versions,
    /// Log positions of the records with the peer's event hashes.
    pub hashes: Vec<Position>,
    /// The patterns that differ.
    pub patterns: BTreeMap<Key, Theirs>,
    /// The ids of the differing patterns that the peer does not have, for watchers.
    pub removed: Vec<PatternId>,
    /// The version vectors were equal, so the patterns differ because of corruption. The merge
    /// takes the union of both states.
    pub keeps_both: bool,
    /// The peer's log was damaged, so its version vector may cover events that it has lost. An
    /// entry missing on the peer was not necessarily removed.
    pub has_lost_records: bool,
}

/// The peer's side of a pattern that differs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Theirs {
    /// The pattern was removed on the peer, or never reached it.
    Nothing,
    /// The peer's entries for the pattern are unreadable.
    Lost,
    /// The state at this position of the log.
    Fetched(Position),
}

/// A pattern whose contents or entries could not be read. Lost is not removed: the tree keeps its
/// digest, and a peer can restore it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Lost {
    /// The pattern's id, or `None` if only its key is known.
    pub pattern: Option<PatternId>,
    /// The events that the lost entries contained. Empty if the pattern has all its entries, and
    /// lacks only contents.
    pub versions: Arc<Versions>,
    /// Its digest in the tree. Any state with this digest restores it. If the pattern has changed
    /// since it was lost, this is a random value, which no state has.
    pub digest: Digest,
    /// For the damage flag, the events that healthy peers have put beyond doubt: see
    /// `repair/damaged_log.rs`. It is stored after the row or record, so that the format stays.
    #[serde(skip)]
    pub intact: Option<Arc<Versions>>,
}

/// The location of an embedding or text in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Place {
    /// The log position of the record that contains the embedding or text.
    pub record: Position,
    /// The zero-based index among the record's contents.
    pub number: u32,
    /// The approximate size in bytes.
    pub size: u32,
    /// The distance in bytes from the start of the record, if the storage has looked it up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offset: Option<u32>,
}

impl Place {
    pub(super) fn new(record: Position, number: u32, content: &Content) -> Self {
        Self {
            record,
            number,
            size: u32::try_from(content.size()).unwrap_or(u32::MAX),
            offset: None,
        }
    }
}

/// The log locations of a pattern's embeddings and texts, by digest.
pub type Places = BTreeMap<Digest, Place>;

/// The log locations of the embeddings and texts in the record at position `record`.
pub(super) fn places(pattern: &PatternId, contents: &[Content], record: Position) -> Places {
    let place = |(number, content): (u32, &Content)| {
        (
            content_digest(pattern, content),
            Place::new(record, number, content),
        )
    };
    (0..).zip(contents).map(place).collect()
}

/// The size of a pattern whose id and entries take `length` bytes when encoded.
pub fn pattern_size<'a>(length: usize, places: impl IntoIterator<Item = &'a Place>) -> Size {
    /// The record header, key and tags of a snapshot. An index row has about as much.
    const OVERHEAD: usize = 48;
    Size {
        entries: u32::try_from(OVERHEAD + length).unwrap_or(u32::MAX),
        contents: places
            .into_iter()
            .fold(0, |sum, place| place.size.saturating_add(sum)),
    }
}

/// Returns `content` if it matches `digest`.
///
/// A record's checksum only proves that the record is intact, not that the index points at the
/// right one. So every text and embedding that is read from the log passes through here.
pub fn check_content(
    pattern: &PatternId,
    digest: &Digest,
    content: Content,
) -> io::Result<Content> {
    if content_digest(pattern, &content) == *digest {
        return Ok(content);
    }
    let message = format!(
        "the stored text or embedding of pattern \"{pattern}\" does not match its digest: repair the store"
    );
    Err(io::Error::new(io::ErrorKind::InvalidData, message))
}

/// Fails unless `found` is the number of embeddings, texts and metadata that `entries` refer to.
/// Without all of them, a pattern can be neither dumped nor copied.
pub(super) fn check_all_contents(
    pattern: &PatternId,
    entries: &Entries,
    found: usize,
) -> io::Result<()> {
    if found >= entries.contents().len() {
        return Ok(());
    }
    let message = format!(
        "the text, embedding or metadata of pattern \"{pattern}\" is missing: write it again, or \
         repair the store"
    );
    Err(io::Error::new(io::ErrorKind::InvalidData, message))
}

/// A pattern in the index.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Stored {
    /// The pattern's id, which cannot be recovered from its key.
    pub pattern: PatternId,
    /// The live entries, with all of their episodes.
    pub entries: Entries,
    /// The log locations of the embeddings, texts and metadata that the entries refer to.
    pub contents: Places,
    /// The digest of the entries. Stored separately, before the serialized fields.
    #[serde(skip)]
    pub digest: Digest,
}

impl Stored {
    /// Builds an index row, dropping unreferenced embeddings and texts. Returns `None` if `entries`
    /// is empty.
    pub fn new(pattern: &PatternId, entries: Entries, mut contents: Places) -> Option<Self> {
        if entries.is_empty() {
            return None;
        }
        let referenced = entries.contents();
        contents.retain(|digest, _| referenced.contains(digest));
        let digest = entries_digest(&entries);
        Some(Self {
            pattern: pattern.clone(),
            entries,
            contents,
            digest,
        })
    }

    /// About how many bytes the pattern takes.
    pub fn size(&self) -> Size {
        let length = encoded_length(&(&self.pattern, &self.entries));
        pattern_size(length, self.contents.values())
    }

    /// Returns the digest and the size for the Merkle tree. Measures the encoding of the entries,
    /// but does not hash them again.
    pub fn leaf(&self) -> Leaf {
        Leaf {
            digest: Some(self.digest),
            size: self.size(),
        }
    }
}

/// The digest and the size of a pattern in the Merkle tree.
#[derive(Clone, Copy, Debug)]
pub struct Leaf {
    /// `None` if the digest is stale: see `digests.rs`.
    pub digest: Option<Digest>,
    /// About how many bytes the pattern takes in the log. No digest covers the size.
    pub size: Size,
}

impl Leaf {
    /// The leaf of a pattern that is lost or archived, and so takes no space in the log.
    pub(super) fn without_size(digest: Digest) -> Self {
        Self {
            digest: Some(digest),
            size: Size::default(),
        }
    }
}

/// A pattern for reading, with all opinions and descriptions, but perhaps not all episodes. Unlike
/// [`Stored`], it must never be written back.
#[derive(Clone, Debug)]
pub struct Excerpt {
    /// The id of the pattern that was read.
    pub pattern: PatternId,
    /// The live entries, which lack some episodes if `omitted` is set.
    pub entries: Entries,
    /// The log locations of the embeddings, texts and metadata that the entries refer to.
    pub contents: Places,
    /// `None` if `entries` has all episodes.
    pub omitted: Option<Omitted>,
}

impl Excerpt {
    /// The number of distinct episodes, including the omitted ones.
    pub fn episode_count(&self) -> usize {
        match &self.omitted {
            Some(omitted) => omitted.episode_count,
            None => self.entries.episodes().len(),
        }
    }

    /// Fails unless the index has a place for each content that the entries refer to.
    pub fn check_all_contents(&self) -> io::Result<()> {
        check_all_contents(&self.pattern, &self.entries, self.contents.len())
    }
}

impl From<Stored> for Excerpt {
    fn from(stored: Stored) -> Self {
        Self {
            pattern: stored.pattern,
            entries: stored.entries,
            contents: stored.contents,
            omitted: None,
        }
    }
}

/// The result of [`Storage::apply_in_place`].
#[derive(Debug)]
pub enum InPlace {
    /// The pattern is large, and now has the event.
    Applied(Leaf),
    /// The pattern is large and unchanged. The event removes all of it, or episodes that it does
    /// not name.
    NeedsWholePattern,
    /// The unchanged pattern, which is stored in one piece or does not exist.
    Small(Option<Stored>),
}

/// The cursor of a merge in progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Merge {
    /// The log position of the `CatchUp` record.
    pub record: Position,
    /// The merge resumes at the first pattern whose key is at least this.
    pub next: Key,
}

/// One update to the index.
#[derive(Clone, PartialEq, Debug)]
pub enum IndexChange {
    /// A pattern; `None` removes it.
    Pattern(Key, Option<Stored>),
    /// Like `Pattern`, if the pattern was [`InPlace::Small`]. Saves looking for its other pieces.
    SmallPattern(Key, Option<Stored>),
    /// An event has been applied. Its record is at this position of the log.
    Event(Dot, Hash4, Position),
    /// Hashes of events received in a catch-up, or whose records have been compacted away.
    Hashes(EventHashes),
    /// All events in this version vector have been applied, some of them by a catch-up. The log
    /// does not have those.
    Versions(Versions),
    /// A lost pattern; `None` if it is restored.
    Lost(Key, Option<Lost>),
    /// The new cursor of the merge in progress; `None` if the merge has finished.
    Merge(Option<Merge>),
    /// A fetched state whose catch-up has not been committed yet.
    Fetched(Key, Fetched),
    /// These fetched states are not needed any more.
    ForgetFetched(Vec<Key>),
    /// Two processes have used this actor, so none of its events counts as applied under its old
    /// dot. The record is at this position of the log.
    Fork(Actor, Position),
    /// Events of this actor after this counter are foreign: see `clones.rs`.
    Foreign(Actor, u64),
    /// The index contains the effect of all records before this position.
    Position(Position),
}

/// The index row of a fetched state that has not been merged yet.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Fetched {
    /// The log position of the [`Record::Fetched`] that contains the state.
    pub position: Position,
    /// The digest of its entries.
    pub digest: Digest,
    /// Log locations of the embeddings and texts received so far. A catch-up holds one list per
    /// differing pattern, and [`Places`] would take three times as much memory.
    #[serde(serialize_with = "to_map", deserialize_with = "from_map")]
    pub contents: Box<[(Digest, Place)]>,
    /// The encoded length of its id and entries, or 0 if the stored row has no such field.
    #[serde(default)]
    pub length: usize,
}

/// Serializes the list as a map, which is its format in the index.
fn to_map<S: Serializer>(list: &[(Digest, Place)], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(list.iter().map(|(digest, place)| (digest, place)))
}

fn from_map<'a, D: Deserializer<'a>>(deserializer: D) -> Result<Box<[(Digest, Place)]>, D::Error> {
    Ok(Places::deserialize(deserializer)?.into_iter().collect())
}

/// The parts of the index that a replica keeps in memory.
#[derive(Clone, Debug, Default)]
pub struct Loaded {
    /// Every event that has been applied.
    pub versions: Versions,
    /// The digest and the size of each pattern that is not lost.
    pub digests: Vec<(Key, Leaf)>,
    /// Set on the fast open path, which skips the slow read of the digests. The replica then
    /// supports only writes.
    pub is_fast_path: bool,
    /// The loss records of the lost patterns. The record under the highest key is the damage flag,
    /// which means that the log was damaged, so any pattern may be incomplete.
    pub lost: BTreeMap<Key, Lost>,
    /// The cursor of an unfinished merge, or `None` if no merge is in progress.
    pub merge: Option<Merge>,
    /// The states that a catch-up has fetched, and that have not been merged yet.
    pub fetched: BTreeMap<Key, Fetched>,
    /// The actors that two processes are known to have used.
    pub forks: BTreeSet<Actor>,
    /// For each actor, the counter after which its events are foreign: their opinions have this
    /// replica's id, but a clone wrote them.
    pub foreign: BTreeMap<Actor, u64>,
    /// The index contains the effect of all records before this position.
    /// [`Replica::open`](super::Replica::open) replays the log from here.
    pub position: Position,
}

/// A log, and an index that can be rebuilt from it.
pub trait Storage {
    /// Appends a record to the log, and returns its position.
    fn append(&mut self, record: &Arc<Record>) -> io::Result<Position>;
    /// A number that changes when the space is dropped and added again.
    fn generation(&self) -> u32 {
        0
    }
    /// The first position that the log still has.
    fn log_start(&self) -> Position;
    /// The position of the next record.
    fn log_end(&self) -> Position;
    /// The record at a position, and the position after it.
    fn read(&self, at: Position) -> io::Result<(Arc<Record>, Position)>;
    /// Passes the dot and the encoding of each event in `range` to `visit`. The start of `range`
    /// advances to the first record that cannot be read, or for which `visit` returns `false`.
    /// `visit` must not call the storage, which may be locked.
    fn visit_events(
        &self,
        range: &mut Range<Position>,
        visit: &mut dyn FnMut(&Dot, &[u8]) -> bool,
    ) -> io::Result<()> {
        while !range.is_empty() {
            let (record, next) = self.read(range.start)?;
            if let Record::Event { event, .. } = &*record
                && !with_encoding(event, |bytes| visit(&event.dot, bytes))
            {
                break;
            }
            range.start = next;
        }
        Ok(())
    }
    /// The position of the next intact record after a damaged one. From then on, the log no longer
    /// serves missing events, so peers use catch-up instead.
    fn after_damage(&self, at: Position) -> io::Result<Position> {
        Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("log record {at} is damaged"),
        ))
    }
    /// Whether the damage at `at` has only cut off writes that nothing else depends on. A replay
    /// that skips it gives an earlier state, in which no pattern is incomplete.
    fn is_missing_tail(&self, _at: Position) -> bool {
        false
    }
    /// A version vector that covers all events up to the damaged record at `at`, if the log has
    /// recorded one after it.
    fn versions_after(&self, _at: Position) -> io::Result<Option<Versions>> {
        Ok(None)
    }
    /// A lower bound for the position of the first event that is not included in `versions`.
    fn first_missing(&self, versions: &Versions) -> Position;
    /// Whether the log has every event that a peer is missing. `has` returns whether the peer has
    /// the event with a given actor and counter.
    fn is_complete_for(&self, has: &dyn Fn(&Actor, u64) -> bool) -> bool;
    /// Reads an embedding or text from the log. Returns `None` if it has been compacted away.
    fn content(&self, place: Place) -> io::Result<Option<Content>>;
    /// Drops the records before `until`, although some may be retained. The caller must already
    /// have rewritten any data that is still needed.
    #[cfg(feature = "internals")]
    fn truncate(&mut self, _until: Position) -> io::Result<()> {
        Ok(())
    }
    /// Starts a new log file, so that all records before the current end can be dropped.
    #[cfg(feature = "internals")]
    fn start_file(&mut self) -> io::Result<()> {
        Ok(())
    }

    /// Loads the parts of the index that a replica keeps in memory.
    fn load(&self) -> io::Result<Loaded>;
    /// The hash of an applied event, even if its record has been compacted away.
    fn hash(&self, dot: &Dot) -> io::Result<Hash4>;
    /// Reads a whole pattern from the index, or returns `None` if the index has no such pattern. An
    /// error of the kind [`io::ErrorKind::InvalidData`] means that the stored pattern is damaged.
    fn pattern(&self, key: &Key) -> io::Result<Option<Stored>>;
    /// Reads a pattern with at least those of the `sought` episodes that it cites.
    fn excerpt(&self, key: &Key, _sought: &BTreeSet<EpisodeId>) -> io::Result<Option<Excerpt>> {
        Ok(self.pattern(key)?.map(Excerpt::from))
    }
    /// Returns what the Merkle tree keeps for a pattern, without hashing the pattern.
    fn leaf(&self, key: &Key) -> io::Result<Option<Leaf>> {
        Ok(self.pattern(key)?.as_ref().map(Stored::leaf))
    }
    /// Returns the digest and the size of an existing pattern, and hashes it if necessary. The
    /// next commit then saves the digest in the index.
    fn digest(&self, key: &Key) -> io::Result<(Digest, Size)> {
        let stored = self.pattern(key)?.ok_or(io::ErrorKind::NotFound)?;
        Ok((stored.digest, stored.size()))
    }
    /// Applies an event to a large pattern without reading all of it, as part of the next batch.
    /// `contents` has the places of the event's embeddings and texts.
    fn apply_in_place(
        &mut self,
        key: &Key,
        _event: &Event,
        _contents: &Places,
    ) -> io::Result<InPlace> {
        self.pattern(key).map(InPlace::Small)
    }
    /// Learns that an event or a merge takes episodes out of an entry of this engine actor.
    fn note_retraction(&mut self, _pattern: &PatternId, _actor: Actor) {}
    /// Applies changes to the index. The changes are written in order of row kind, and a crash
    /// preserves a prefix of that order: see the library's `storage/index/rows.rs`.
    fn apply(&mut self, rows: Vec<IndexChange>) -> io::Result<()>;
    /// Blocks until all earlier index changes are durable.
    fn sync_index(&mut self) -> io::Result<()>;
}
