//! The table of the calls that a store accepts.
//!
//! Local and remote callers use the same [`Call`] type and the same [`dispatch`] function. A result
//! is only serialized when it goes to another process.
//!
//! Processes exchange calls only if they have the same [`VERSION`], so any call or result may
//! change along with that number. A result that omits its empty fields needs the encoder
//! `encode_fields`, which includes their names.

#[cfg(test)]
mod encoding;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use consilience_crdt::model::codec::{encode, encode_fields};
use consilience_crdt::model::{
    Digest, Dot, EpisodeId, Hash4, Key, Metadata, Pattern, PatternId, ReplicaId, SpaceName, Text,
    Versions,
};
use consilience_crdt::replica::{
    BatchOutcome, Client, Next, Position, Response, State, VersionRow,
};
use serde::de::DeserializeOwned;
use serde_bytes::ByteBuf;

use super::local::{Local, Opener};
use super::network::{NetworkCall, NetworkReply, NetworkRequest};
use super::request::Effect::{self, Control, Read, Upkeep, Write};
use super::request::{LONG, SHORT, call_enum, decode};
use super::status::{Incarnations, QuickStatus};
use crate::deletion::{self, EngineWrites, Shows, SpaceErasure};
use crate::erasure::{self, Erasure, Progress, Review};
use crate::error::Result;
use crate::keys::Keyring;
use crate::search::{PatternSelection, SearchHit};
use crate::storage::Detail;
use crate::tombstone::NewMark;
use crate::writer::{
    Changes, CitationQuery, Cursor, Damage, DumpChanges, DumpStart, Keep, Latencies, Loss, Page,
    PastChange, ReadMode, Removed, Reported, Writes,
};

/// The version of the encoding of all calls and results. A test in `calls/encoding.rs` fails if
/// the encoding changes while this number does not.
pub const VERSION: u32 = 11;

/// A call whose result has the type `T`.
pub struct Request<T> {
    pub call: Call,
    take: Take<T>,
}

/// Extracts the result from the variant of a reply that is named after the call.
enum Take<T> {
    Store(fn(Reply) -> Option<T>),
    Network(fn(NetworkReply) -> Option<T>),
}

impl<T: DeserializeOwned> Request<T> {
    /// Executes this request as a [passive](ReadMode::Passive) read.
    pub fn read_passively(&self, local: &Local) -> Result<T> {
        debug_assert_eq!(self.call.effect(), Read);
        let call = self.call.clone();
        self.result(dispatch(
            local,
            &mut Client::default(),
            ReadMode::Passive,
            call,
        )?)
    }

    /// Extracts the result from the reply to this request.
    pub(super) fn result(&self, reply: Reply) -> Result<T> {
        let result = match (reply, &self.take) {
            (Reply::Encoded(bytes), _) => return decode(&bytes),
            (Reply::Network(reply), Take::Network(take)) => take(reply),
            (reply, Take::Store(take)) => take(reply),
            (_, Take::Network(_)) => None,
        };
        Ok(result.expect("a reply is named after its call"))
    }
}

impl Call {
    pub fn network<T>(request: &NetworkRequest<T>) -> Request<T> {
        Request {
            call: Self::Network(request.call.clone()),
            take: Take::Network(request.take),
        }
    }

    /// Whether the call fails on a store that is not writable.
    pub fn is_write(&self) -> bool {
        matches!(self.effect(), Write | Upkeep)
    }
}

/// Defines [`Call`], [`Reply`] and [`dispatch`] from rows of the form
/// `constructor = Name(fields) -> Result, effect, timeout, encoder, shows => implementation;`.
///
/// `shows` is a variant or a constructor of [`Shows`], and decides what precedes the read.
macro_rules! calls {
    (|$local:ident, $writer:ident, $search:ident, $client:ident, $mode:ident| $(
        $(#[$meta:meta])* $new:ident = $name:ident $(($($field:ident: $type:ty),*))?
            -> $result:ty, $effect:expr, $timeout:expr, $encode:ident,
            $shows:ident $(($shown:ident))? => $run:expr;
    )*) => {
        call_enum! {
            /// A request to the store, as it is sent to another process.
            Call {
                $($(#[$meta])* $name $(($($field: $type),*))?, $effect, $timeout;)*
                Network(call: NetworkCall), call.effect(), call.timeout().min(LONG);
            }
        }

        impl Call {$(
            pub fn $new($($($field: $type),*)?) -> Request<$result> {
                Request {
                    call: Self::$name $(($($field),*))?,
                    take: Take::Store(|reply| match reply {
                        Reply::$name(value) => Some(value),
                        _ => None,
                    }),
                }
            }
        )*}

        /// The result of the call of the same name. The variant itself is never sent.
        #[cfg_attr(test, derive(serde::Deserialize))]
        pub enum Reply {
            $($name($result),)*
            /// A result from another process.
            Encoded(Vec<u8>),
            #[cfg_attr(test, serde(skip))]
            Network(NetworkReply),
        }

        impl Reply {
            /// Encodes the value for another process.
            pub fn into_bytes(self) -> Vec<u8> {
                match self {
                    $(Self::$name(value) => $encode(&value),)*
                    Self::Encoded(bytes) => bytes,
                    Self::Network(reply) => reply.into_bytes(),
                }
            }
        }

        /// Executes a call. `client` is the state of the pull in progress on this connection.
        pub fn dispatch($local: &Local, $client: &mut Client, $mode: ReadMode, call: Call) -> Result<Reply> {
            if matches!(call, Call::Repair) {
                $local.writer.restore_deleted_files()?;
            }
            if call.is_write() {
                $local.check_writable()?;
            }
            let ($writer, $search) = (&$local.writer, &$local.search);
            Ok(match call {
                $(Call::$name $(($($field),*))? => {
                    let shows: Shows<$result> = Shows::$shows $((&$shown))?;
                    Reply::$name(shows.read(&$local.retractor, $mode, || Ok($run))?)
                })*
                Call::Network(call) => Reply::Network($local.call_network(call)?),
            })
        }
    };
}

calls! {
    |local, writer, search, client, mode|
    spaces = Spaces -> Vec<SpaceName>, Read, SHORT, encode, Nothing => local.spaces();
    create_space = CreateSpace(space: SpaceName) -> (), Control, SHORT, encode, Nothing
        => local.create_space(&space)?;
    view = View(space: SpaceName) -> (Digest, usize), Read, SHORT, encode, state(space)
        => writer.totals(&space)?;
    get = Get(space: SpaceName, id: PatternId)
        -> Option<Pattern>, Read, SHORT, encode_fields, patterns(space)
        => writer.get(&space, &id)?;
    ids = Ids(space: SpaceName, from: Key) -> Page<PatternId>, Read, SHORT, encode, state(space)
        => writer.ids(&space, from)?;
    page = Page(space: SpaceName, from: Key)
        -> Page<Pattern>, Read, SHORT, encode_fields, patterns(space)
        => writer.page(&space, from)?;
    /// Like `get`, but may return only a sample of the episodes.
    get_sampled = GetSampled(space: SpaceName, id: PatternId)
        -> Option<Pattern>, Read, SHORT, encode_fields, patterns(space)
        => writer.get_with(&space, &id, Detail::Sample)?;
    /// Like `page`, but may return only samples of the episodes.
    sampled_page = SampledPage(space: SpaceName, from: Key)
        -> Page<Pattern>, Read, SHORT, encode_fields, patterns(space)
        => writer.page_with(&space, from, Detail::Sample)?;
    /// Like `page` for a tombstone space, but may leave out the markers that hold digests.
    tombstones = Tombstones(space: SpaceName, from: Key)
        -> Page<Pattern>, Read, SHORT, encode_fields, state(space)
        => writer.tombstones(&space, from)?;
    /// Returns those of the episodes that were deleted with the salt of the space.
    deleted_among = DeletedAmong(space: SpaceName, episodes: Vec<String>)
        -> BTreeSet<String>, Read, LONG, encode, Nothing
        => writer.deleted_among_reported(&space, &episodes)?;
    /// Returns the founders of each pattern, given those that it had before.
    founders = Founders(space: SpaceName, patterns: Vec<(PatternId, BTreeSet<EpisodeId>)>)
        -> Vec<Option<BTreeSet<EpisodeId>>>, Read, LONG, encode, Nothing
        => writer.inspect(&space, move |replica| {
            patterns.iter().map(|(id, known)| replica.founders(id, known)).collect()
        })?;
    /// Returns the number of distinct episodes in each group of patterns.
    count_episodes = CountEpisodes(space: SpaceName, groups: Vec<Vec<PatternId>>)
        -> Vec<usize>, Read, SHORT, encode, state(space)
        => writer.count_episodes(&space, &groups)?;
    /// For each query, returns those of its episodes that any of its patterns cites.
    cited = Cited(space: SpaceName, queries: Vec<CitationQuery>)
        -> Vec<BTreeSet<EpisodeId>>, Read, LONG, encode, state(space)
        => writer.cited(&space, queries.iter().map(|(ids, sought)| (&**ids, sought)))?;
    citing = Citing(space: SpaceName, episode: EpisodeId)
        -> Vec<PatternId>, Read, LONG, encode, state(space)
        => search.citing(&space, &[episode].into())?;
    /// With `is_full`, includes the changes that are not in the log.
    history = History(space: SpaceName, id: PatternId, is_full: bool)
        -> Vec<PastChange>, Read, LONG, encode_fields, state(space)
        => {
            let mut changes = writer.history(&space, &id, is_full)?;
            local.retractor.hide_deleted(&space, &mut changes)?;
            changes
        };
    /// Returns those of the patterns that any record of the log names.
    logged = Logged(space: SpaceName, ids: BTreeSet<PatternId>)
        -> BTreeSet<PatternId>, Read, LONG, encode, Raw
        => writer.logged(&space, &ids)?;
    states = States(space: SpaceName, from: Key) -> Page<State>, Read, SHORT, encode, state(space)
        => writer.states(&space, from)?;
    hashes = Hashes(space: SpaceName, dots: Vec<Dot>) -> Vec<Hash4>, Read, SHORT, encode, Nothing
        => writer.hashes(&space, dots)?;
    versions = Versions(space: SpaceName) -> Versions, Read, SHORT, encode, Nothing
        => writer.inspect(&space, |replica| Ok(replica.versions().clone()))?;
    digests = Digests(space: SpaceName) -> BTreeMap<Key, Digest>, Read, SHORT, encode, Raw
        => writer.digests(&space)?;
    events_since = EventsSince(space: SpaceName, versions: Versions)
        -> Option<ByteBuf>, Read, SHORT, encode, Raw
        => writer.inspect(&space, move |replica| replica.events_since(&versions))?.map(ByteBuf::from);
    apply = Apply(space: SpaceName, events: Arc<Vec<u8>>)
        -> BatchOutcome, Write, LONG, encode, Nothing
        => writer.apply(&space, events)?;
    write = Write(space: SpaceName, changes: Writes) -> usize, Write, LONG, encode, Nothing
        => {
            local.record_survivors(&space, &changes)?;
            writer.write(&space, changes)?
        };
    /// Returns the entries from which each change would remove something.
    removable = Removable(space: SpaceName, changes: Writes)
        -> Vec<BTreeSet<Dot>>, Read, LONG, encode, Nothing
        => writer.removable(space, changes)?;
    /// Writes the report of a consolidation engine, and returns the outcome of each change.
    report = Report(space: SpaceName, changes: Writes)
        -> Vec<Reported>, Write, LONG, encode, Nothing
        => writer.report(space, changes)?;
    restore = Restore(space: SpaceName, states: Arc<Vec<State>>)
        -> usize, Write, LONG, encode, Nothing
        => writer.bring_back(space, states)?;
    dimensions = Dimensions(space: SpaceName)
        -> BTreeMap<usize, usize>, Read, LONG, encode, state(space)
        => search.dimensions(&space)?;
    /// Long-polls for changes. The last field is the timeout in milliseconds.
    changes = Changes(space: SpaceName, cursor: Option<Cursor>, wait: u64)
        -> Changes, Read, SHORT, encode, state(space)
        => writer.changes(&space, cursor, Duration::from_millis(wait))?;
    /// One step of a pull. All steps must use the same connection.
    pull = Pull(space: SpaceName, response: Option<Response>) -> Next, Write, LONG, encode, Nothing
        => writer.load_step(&space, client, response)?;
    accept_loss = AcceptLoss(space: SpaceName) -> (), Write, LONG, encode, Nothing
        => deletion::accept_loss(writer, &space)?;
    /// Also returns [`Damage::index_mismatches`], which the serde form of `Damage` omits.
    verify = Verify -> (Damage, usize), Read, LONG, encode, Nothing
        => {
            let index_mismatches = writer.check_index()?.mismatches;
            (writer.verify()?, index_mismatches)
        };
    repair = Repair -> Damage, Write, LONG, encode, Nothing => writer.repair()?;
    compact = Compact -> (), Write, LONG, encode, Nothing => local.compact()?;
    /// The handshake that begins each connection, in which both sides state their [`VERSION`]. It
    /// is the only call that processes of different versions exchange, so it must never change.
    version = Version(_client: u32) -> u32, Read, SHORT, encode, Nothing => VERSION;
    /// Detects forks, and returns this replica's version rows.
    compare = Compare(space: SpaceName, theirs: Vec<VersionRow>)
        -> Vec<VersionRow>, if theirs.is_empty() { Read } else { Control }, SHORT, encode, Nothing
        => {
            // A read-only store cannot record forks.
            let theirs = if local.check_writable().is_ok() { theirs } else { Vec::new() };
            writer.inspect(&space, move |replica| replica.compare(&theirs))?
        };
    /// Returns the replica id and the recent incarnations.
    incarnations = Incarnations -> Incarnations, Read, SHORT, encode, Nothing
        => local.incarnations();
    /// Gives this clone its own replica id. The field is the time of cloning, if known.
    separate = Separate(cloned_at: Option<u64>) -> String, Write, LONG, encode, Nothing
        => local.separate_since(cloned_at)?;
    /// Lists the erasure requests that the store knows.
    erasures = Erasures -> Vec<Erasure>, Upkeep, LONG, encode, Nothing
        => erasure::current(&mut &*writer)?;
    add_erasures = AddErasures(new: Vec<Erasure>) -> (), Write, LONG, encode, Nothing
        => erasure::add(&mut &*writer, &new)?;
    /// Executes the pending erasure requests of other nodes.
    erase_due = EraseDue -> bool, Write, LONG, encode, Nothing => local.eraser.erase_due()?;
    /// Removes patterns and keeps their content in tombstones. The string names who removed them.
    forget = Forget(space: SpaceName, removals: Writes, by: String)
        -> usize, Write, LONG, encode, Nothing
        => local.remove(space, removals, Keep::Content(by))?[0];
    /// Erases patterns that have just been removed. Returns whether the store may have peers.
    erase_now = EraseNow(request: Erasure) -> bool, Write, LONG, encode, Nothing
        => local.erase(request)?;
    matching = Matching(space: SpaceName, fields: Metadata)
        -> Vec<PatternId>, Read, LONG, encode, state(space)
        => search.matching(&space, &fields)?;
    /// Full-text search within a selection.
    search = Search(space: SpaceName, words: String, count: usize, among: PatternSelection)
        -> Vec<SearchHit>, Read, LONG, encode_fields, patterns(space)
        => search.full_text(&space, &words, count, &among)?;
    /// Vector search within a selection.
    similar = Similar(space: SpaceName, query: Vec<f32>, count: usize, among: PatternSelection)
        -> Vec<SearchHit>, Read, LONG, encode_fields, patterns(space)
        => search.similar(&space, &query, count, &among, |_| true)?;
    /// Returns a number that changes when the space is dropped and added again.
    generation = Generation(space: SpaceName) -> u32, Read, SHORT, encode, Nothing
        => writer.generation(&space)?;
    /// Keeps the search indexes up to date until the lock holder closes the store.
    index_in_background = IndexInBackground -> (), Read, SHORT, encode, Nothing
        => search.index_in_background()?;
    /// Returns the percentage of the running search index update that is done, if there is one.
    indexing_progress = IndexingProgress(space: SpaceName)
        -> Option<u8>, Read, SHORT, encode, Nothing
        => search.progress(&space)?;
    /// Erases patterns of a local space, about which other nodes must learn nothing.
    erase_private = ErasePrivate(request: Erasure) -> (), Write, LONG, encode, Nothing
        => local.eraser.erase_private(request)?;
    /// Returns how far the store is with each erasure request.
    erasure_progress = ErasureProgress -> Vec<Progress>, Read, LONG, encode_fields, Nothing
        => Review::of_stored(&mut &*writer)?.progress();
    /// Returns a page of the texts in the log, including removed ones.
    logged_texts = LoggedTexts(space: SpaceName, from: Position)
        -> (Vec<String>, Option<Position>), Read, LONG, encode, Raw
        => writer.inspect(&space, move |replica| replica.logged_texts(from))?;
    /// Returns whether the lock holder has opened the store in shared mode.
    allows_takeover = AllowsTakeover -> bool, Read, SHORT, encode, Nothing
        => local.opener == Opener::Shared;
    /// Writes removals that no evidence undoes.
    remove_forever = RemoveForever(space: SpaceName, removals: Writes)
        -> usize, Write, LONG, encode, Nothing
        => local.remove(space, removals, Keep::Forever)?[1];
    /// Drops a space without waiting for another node.
    force_drop = ForceDrop(space: SpaceName) -> (), Write, LONG, encode, Nothing
        => writer.force_drop(space)?;
    /// Returns whether a space that was added again is still missing its earlier tombstones.
    awaits_tombstones = AwaitsTombstones(space: SpaceName) -> bool, Read, SHORT, encode, Nothing
        => writer.awaits_tombstones(space, mode)?;
    /// Returns the ids of the patterns that may be selected, unless those are many.
    candidates = Candidates(space: SpaceName, among: PatternSelection)
        -> Option<Vec<PatternId>>, Read, LONG, encode, state(space)
        => search.candidates(&space, &among)?;
    /// Returns the continuations of some patterns, including removed ones.
    continuations = Continuations(space: SpaceName, ids: Vec<PatternId>)
        -> Vec<PatternId>, Read, SHORT, encode, Raw
        => local.retractor.continuations(&space, &ids)?;
    /// Returns whether a space has neither patterns nor tombstones.
    is_vacant = IsVacant(space: SpaceName) -> bool, Read, SHORT, encode, Nothing
        => erasure::is_vacant(&mut &*writer, &space)?;
    /// Rewrites the opinions of this store that those of its predecessors hide.
    outrank_predecessors = OutrankPredecessors(space: SpaceName) -> (), Write, LONG, encode, Nothing
        => writer.outrank_predecessors(space)?;
    /// Removes the opinions of some replicas, except for the last one of each pattern.
    remove_opinions = RemoveOpinions(space: SpaceName, ids: Vec<PatternId>, of: BTreeSet<ReplicaId>)
        -> usize, Write, LONG, encode, Nothing
        => writer.remove_opinions(space, ids, of)?;
    commit_latencies = CommitLatencies -> Latencies, Read, SHORT, encode_fields, Nothing
        => writer.commit_latencies();
    /// Deletes episodes from a whole space, for good.
    retract_episodes = RetractEpisodes(space: SpaceName, episodes: BTreeSet<EpisodeId>)
        -> (), Write, LONG, encode, Nothing
        => local.retractor.delete_episodes(&space, episodes)?;
    /// Returns the latest erasure of a whole space.
    space_erasure = SpaceErasure(space: SpaceName)
        -> Option<SpaceErasure>, Read, LONG, encode, Nothing
        => local.retractor.erasure(&space, mode)?;
    /// Returns the patterns that have lost citations of this node's engines since the last call.
    take_overweight = TakeOverweight(space: SpaceName)
        -> BTreeSet<PatternId>, Read, SHORT, encode, Nothing
        => local.retractor.take_overweight(&space)?;
    /// Counts the episodes that this node's engines have cited in some patterns, up to `enough`.
    count_own_citations = CountOwnCitations(space: SpaceName, patterns: Vec<PatternId>, enough: usize)
        -> usize, Read, LONG, encode, Nothing
        => local.retractor.count_own_citations(&space, patterns, enough)?;
    /// Records the actors of a feed, whose writes a missed erasure must undo.
    record_writes = RecordWrites(space: SpaceName, writes: EngineWrites)
        -> (), Write, LONG, encode, Nothing
        => local.retractor.record(&space, writes, &Keyring::of(local.folder()))?;
    /// Returns the status, without the roots for which large patterns would have to be read.
    quick_status = QuickStatus -> QuickStatus, Read, SHORT, encode, Nothing
        => local.quick_status()?;
    /// Returns a digest that changes with the space but needs no pattern, and the pattern count.
    state_digest = StateDigest(space: SpaceName) -> (Digest, usize), Read, SHORT, encode, state(space)
        => writer.inspect(&space, |replica| Ok((replica.state_digest()?, replica.len())))?;
    pattern_count = PatternCount(space: SpaceName) -> usize, Read, SHORT, encode, state(space)
        => writer.pattern_count(&space)?;
    known_damage = KnownDamage -> Vec<String>, Read, SHORT, encode, Nothing
        => writer.known_damage()?;
    has_damaged_log = HasDamagedLog(space: SpaceName) -> bool, Read, SHORT, encode, Nothing
        => writer.has_damaged_log(&space);
    /// Returns whether a pattern that is absent may have been lost.
    may_lack_patterns = MayLackPatterns(space: SpaceName) -> bool, Read, SHORT, encode, Nothing
        => writer.may_lack_patterns(&space);
    may_lack_removals = MayLackRemovals(space: SpaceName) -> bool, Read, SHORT, encode, Nothing
        => writer.may_lack_removals(&space);
    /// Fails if a listing of the space may have left out patterns.
    check_complete = CheckComplete(space: SpaceName) -> (), Read, SHORT, encode, Nothing
        => writer.check_complete(&space)?;
    losses = Losses -> BTreeMap<SpaceName, Loss>, Read, SHORT, encode_fields, Nothing
        => writer.losses()?;
    start_dump = StartDump(space: SpaceName) -> DumpStart, Read, LONG, encode_fields, state(space)
        => writer.start_dump(&space)?;
    /// Compares a space with the digests of the patterns that a dump has written.
    dump_changes = DumpChanges(space: SpaceName, start: DumpStart, of: Arc<BTreeMap<Key, Digest>>)
        -> DumpChanges, Read, LONG, encode, state(space)
        => writer.dump_changes(&space, start, of)?;
    /// Removes patterns from the space and then from its tombstones, and completes their mark.
    remove_with_tombstones
        = RemoveWithTombstones(space: SpaceName, removals: Writes, mark: Option<NewMark>)
        -> Removed, Write, LONG, encode, Nothing
        => {
            let erased = local.erased(&space)?;
            local.remove(space, removals, Keep::Nothing(mark.map(|mark| (mark, erased))))?
        };
    /// Replaces the texts of a pattern with several that conflict.
    set_texts = SetTexts(space: SpaceName, id: PatternId, texts: Vec<Text>)
        -> (), Write, LONG, encode, Nothing
        => writer.set_texts(space, id, texts)?;
    stray_files = StrayFiles -> Vec<String>, Read, SHORT, encode, Nothing
        => writer.stray_files();
    /// Begins or extends the mark of an erasure. Returns whether removals leave tombstones.
    mark = Mark(space: SpaceName, mark: NewMark, ids: Vec<PatternId>)
        -> bool, Write, LONG, encode, Nothing
        => {
            let erased = local.erased(&space)?;
            writer.mark(space, mark, ids, erased)?
        };
    /// Makes later removals leave tombstones.
    track_removals = TrackRemovals(space: SpaceName) -> (), Control, LONG, encode, Nothing
        => local.track_removals(space)?;
    /// Writes patterns back from the trash, with the opinions that their tombstones keep.
    undo_removal = UndoRemoval(space: SpaceName, changes: Writes, states: Vec<State>)
        -> (), Write, LONG, encode, Nothing
        => writer.undo_removal(space, changes, states)?;
    /// Lets a new store continue as the one that has written a backup.
    succeed = Succeed(predecessor: Incarnations) -> (), Write, LONG, encode, Nothing
        => local.succeed(predecessor)?;
}
