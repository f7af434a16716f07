//! How tombstones are stored: the name of their space, and the text of their markers.
//!
//! All of this is replicated data, so no text may change. A node ignores and replicates the markers
//! that it does not know.

pub(super) mod salt;

use std::fmt;

use consilience_crdt::model::codec::{digest, with_encoding};
use consilience_crdt::model::{
    Actor, DescriptionParts, Digest, Dot, EpisodeId, Invalid, PatternId, SpaceName, Versions,
};
use data_encoding::BASE64;

use super::hints::Hint;

/// The id of a sentinel pattern in the tombstone space. It exists if a feed for the main space
/// matches patterns by embedding similarity: see [`Feed::by_meaning`](crate::Feed).
pub const BY_MEANING: &str = "\0by-meaning";

/// The id of the sentinel pattern that holds the belief threshold.
pub const THRESHOLD_SETTING: &str = "\0belief-threshold";

/// The start of the id of a sentinel pattern that holds digests of erased episodes. The sentinel
/// with exactly this id is the header, which has the markers that concern the whole space.
pub const ERASED_PREFIX: &str = "\0erased-";

/// The start of the id of a sentinel pattern that belongs to the set of retired ids.
pub const RETIRED_PREFIX: &str = "\0retired-";

/// The start of every marker of [`Family::Kept`].
pub const KEPT_PREFIX: &str = "\0kept-";

/// Sorts after all markers. A reader who seeks this id in a large tombstone gets an episode that is
/// no marker, if there is any.
pub const ANY_EVIDENCE: &str = "\u{1}";

/// The start of a [`placeholder`]. It is no marker, so it counts as old evidence.
const PLACEHOLDER_PREFIX: &str = "deleted-";

/// The start of the digest of an episode, under the [salt](salt::Salt) of its space.
pub type EpisodeDigest = [u8; 12];

/// The name of the tombstone space for the space `name`.
pub fn space_of(name: &SpaceName) -> SpaceName {
    name.tombstone_space(id_digest(name))
}

/// Whether a tombstone space with `len` patterns holds no more than what opening a feed writes.
/// Other nodes then have no use for it, unless the main space has events.
pub fn is_blank(len: usize, contains: impl FnOnce(&PatternId) -> bool) -> bool {
    len == 0 || len == 1 && PatternId::new(BY_MEANING).is_ok_and(|id| contains(&id))
}

/// Whether an engine has written to the space that has these `versions`.
pub fn has_engine_writes(versions: &Versions) -> bool {
    versions.dots.keys().any(|actor| actor.is_engine())
}

/// Whether a pattern of the tombstone space holds a setting or salted digests, and nothing that an
/// application has stored.
pub fn is_sentinel(id: &PatternId) -> bool {
    let id = id.as_str();
    id == BY_MEANING
        || id == THRESHOLD_SETTING
        || id.starts_with(ERASED_PREFIX)
        || id.starts_with(RETIRED_PREFIX)
}

/// The digest by which tombstones refer to an id or a space name.
pub fn id_digest(id: &impl AsRef<str>) -> Digest {
    digest(id.as_ref().as_bytes())
}

/// Returns the episode that stands for a deleted one among the old evidence of a tombstone.
pub fn placeholder(deleted: Digest) -> EpisodeId {
    EpisodeId::new(&format!("{PLACEHOLDER_PREFIX}{deleted}")).expect("the id is short")
}

/// Whether an episode of a tombstone is a [`placeholder`].
pub fn is_placeholder(episode: &EpisodeId) -> bool {
    evidence_digest(episode) != id_digest(episode)
}

/// Returns the digest of an episode, or that of the deleted one for which it is a [`placeholder`].
pub fn evidence_digest(episode: &EpisodeId) -> Digest {
    let deleted = episode.as_str().strip_prefix(PLACEHOLDER_PREFIX);
    deleted
        .and_then(|digest| digest.parse().ok())
        .unwrap_or_else(|| id_digest(episode))
}

/// A digest of an id that cannot be looked up without knowing `salt`.
pub fn salted(salt: &impl AsRef<str>, id: &impl AsRef<str>) -> Digest {
    with_encoding(&(salt.as_ref(), id.as_ref()), digest)
}

/// An episode of a tombstone that is no evidence, but records something about the removal. Its id
/// starts with NUL, which applications are unlikely to use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Marker<'a> {
    /// The pattern was removed, as opposed to some of its episodes.
    Removed,
    /// All new evidence is recorded. Every removal must write this marker: see rule 8.
    Tracked,
    /// The time of the removal, in milliseconds since the Unix epoch.
    RemovedAt(u64),
    /// No evidence brings the pattern back.
    Forever,
    /// A feed that matches by id has let the pattern return under another id.
    Renamed,
    /// This episode belongs to an earlier removal, so it is not restored with the pattern.
    Earlier(Digest),
    /// The pattern was restored or written again manually. A random text makes the marker unique,
    /// so that it wins over a concurrent removal.
    Restored(&'a str),
    /// An engine reported this episode on a node that knew of the removal.
    Reported(&'a str),
    /// A further removal has started a round of evidence.
    Round {
        /// The number of the round, from 1.
        number: u32,
        /// The removed pattern, unless it is the tombstone's own.
        pattern: Option<Digest>,
    },
    /// The round in which an episode was reported. Not written for round 0.
    ReportedIn {
        /// The number of the round.
        round: u32,
        /// The episode.
        episode: Digest,
    },
    /// The report of this episode was not dated before the removal. A report without this marker
    /// may be backlog: see rule 10.
    InTime(Digest),
    /// The salted digest of an erased episode.
    Erased(Digest),
    /// The salted digest of a pattern that showed an episode when that was erased.
    Exempt(Digest),
    /// The salted digest of a pattern that is exempt only for its [`Marker::Shared`] episodes.
    /// It accompanies [`Marker::Exempt`], which alone applies to all erased episodes.
    Narrowed(Digest),
    /// The salted digests of a generation of a pattern, and of an episode that the pattern showed
    /// when that was erased. See `exemptions.rs`.
    Shared(Digest, Digest),
    /// The salted digest of a generation of a pattern that was erased.
    Ended(Digest),
    /// The digest of an episode that no pattern may cite: see `marker/salt.rs`.
    Deletion(EpisodeDigest),
    /// Like `Deletion`, but salted with the id of its sentinel. [`Marker::Erased`] accompanies it.
    /// Nodes only read this marker.
    Deleted(Digest),
    /// Where to find an erased or deleted episode: see `hints.rs`.
    Hint(Hint),
    /// The salted digest of a pattern from which a deleted episode was retracted.
    EpisodesDeleted(Digest),
    /// The salted digest of a pattern whose embedding was erased, or lost to damage.
    EmbeddingErased(Digest),
    /// The space has deleted episodes.
    HasDeletions,
    /// The space has marks: see `erased/marks.rs`.
    HasMarks,
    /// The salted digest of an erased pattern's id, in a mark.
    Marked(Digest),
    /// The last event of an actor that the erasure of a mark has seen.
    Seen(Actor, u64),
    /// The random text in the id of a mark's parent.
    Parent(&'a str),
    /// The erasure of a mark includes the history of the space.
    OfHistory,
    /// The erasure of a mark is that of the whole space.
    OfSpace,
    /// The [cluster](crate::keys::Keyring::cluster_id) in which a whole space was erased, in a
    /// mark.
    Cluster(u64),
    /// The erasure of a mark has removed its patterns.
    Complete,
    /// The dot of an entry that the pattern had when it was removed: see `erased/copies.rs`.
    Source(Actor, u64),
    /// The parts of the removed description that users have written. Engines have written the
    /// others. Without this marker, all parts count as manual.
    ManualParts(DescriptionParts),
    /// The time at which the whole space was erased, in milliseconds since the Unix epoch.
    SpaceErasedAt(u64),
    /// The salted digest of a retired id.
    Retired(Digest),
    /// A salt of the retired ids, or that of a mark.
    Salt(&'a str),
    /// A random text that is replaced whenever ids are retired.
    Revision(&'a str),
    /// This episode was retracted.
    Retracted(Digest),
    /// This similar pattern, or one of its series, remained when the tombstone's pattern was
    /// removed.
    Survivor(Digest),
    /// This similar pattern kept citing a retracted episode.
    CitingSurvivor(Digest),
    /// A pattern, which may be the tombstone's own, cited an episode when that was retracted. The
    /// digest is that of the episode, [`salted`] with the id of the pattern.
    Citation(Digest),
    /// The pattern had lost its embedding when this episode was removed or retracted.
    Unmatched(Digest),
    /// A feed has undone this similar pattern because of the tombstone.
    Undone(Digest),
    /// The tombstone keeps the content of the pattern.
    Kept {
        /// The time of the removal, in milliseconds since the Unix epoch.
        at: u64,
        /// Who removed the pattern.
        by: &'a str,
    },
    /// The kept pattern had no embedding.
    KeptWithoutEmbedding,
    /// The label of the kept pattern happens to equal the placeholder label.
    KeptLabel,
    /// A value of the belief threshold.
    Threshold {
        /// The cosine in decimal.
        cosine: &'a str,
        /// A random text that makes the marker unique.
        nonce: &'a str,
    },
    /// A marker of a later version, or a malformed one. Holds the text after the NUL.
    Unknown(&'a str),
}

/// Markers whose sentinel, and thus whose salt, has yet to be chosen. They go into one sentinel.
pub enum Unsalted<'a> {
    /// [`Marker::Erased`] for this episode, and its hint.
    Erased(&'a str),
    /// A kind of marker, and the id whose salted digest it holds.
    Id(fn(Digest) -> Marker<'static>, &'a str),
    /// [`Marker::Shared`], with the name of the generation.
    Shared(String, &'a EpisodeId),
    /// [`Marker::Ended`], with the name of the generation.
    Ended(String),
}

impl Unsalted<'_> {
    /// Returns the markers for the sentinel with the id `salt`, and a hint if there is a `shared`
    /// salt for it.
    pub fn with_salt(&self, salt: &PatternId, shared: Option<u64>) -> Vec<Marker<'static>> {
        match self {
            Self::Erased(episode) => {
                let digest = salted(salt, episode);
                let mut markers = vec![Marker::Erased(digest)];
                markers
                    .extend(shared.map(|shared| Marker::Hint(Hint::new(shared, episode, &digest))));
                markers
            }
            Self::Id(kind, id) => vec![kind(salted(salt, id))],
            Self::Shared(name, episode) => {
                vec![Marker::Shared(salted(salt, name), salted(salt, episode))]
            }
            Self::Ended(name) => vec![Marker::Ended(salted(salt, name))],
        }
    }
}

/// Markers that are deleted together. Unknown markers can be members, so that this version deletes
/// what a later one adds to a family.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Family {
    /// Deleted with the kept content.
    Kept,
    /// Deleted by the next removal, and first when a tombstone is full.
    Reports,
    /// Deleted by the next removal.
    Rounds,
    /// Replaced by the next value of the threshold.
    Threshold,
}

impl<'a> Marker<'a> {
    /// Parses an episode of a tombstone. Returns `None` for an ordinary episode.
    pub fn parse(episode: &'a EpisodeId) -> Option<Self> {
        Self::parse_text(episode.as_str())
    }

    /// Like [`Marker::parse`], for the text of an episode id.
    pub fn parse_text(episode: &'a str) -> Option<Self> {
        let text = episode.strip_prefix('\0')?;
        Some(Self::parse_known(text).unwrap_or(Self::Unknown(text)))
    }

    fn parse_known(text: &'a str) -> Option<Self> {
        if let Some(encoded) = text.strip_prefix('!') {
            let digest = BASE64.decode(encoded.as_bytes()).ok()?;
            return digest.try_into().ok().map(Self::Deletion);
        }
        let Some((kind, value)) = text.split_once('-') else {
            return match text {
                "removed" => Some(Self::Removed),
                "tracked" => Some(Self::Tracked),
                "forever" => Some(Self::Forever),
                "deletions" => Some(Self::HasDeletions),
                "marks" => Some(Self::HasMarks),
                "history" => Some(Self::OfHistory),
                "space" => Some(Self::OfSpace),
                "complete" => Some(Self::Complete),
                "renamed" => Some(Self::Renamed),
                _ => None,
            };
        };

        Some(match (kind, value) {
            ("time", _) => Self::RemovedAt(value.parse().ok()?),
            ("erased", _) => Self::Erased(value.parse().ok()?),
            ("exempt", _) => Self::Exempt(value.parse().ok()?),
            ("narrowed", _) => Self::Narrowed(value.parse().ok()?),
            ("shared", _) => {
                let (generation, episode) = value.split_once('-')?;
                Self::Shared(generation.parse().ok()?, episode.parse().ok()?)
            }
            ("ended", _) => Self::Ended(value.parse().ok()?),
            ("deleted", _) => Self::Deleted(value.parse().ok()?),
            ("hint", _) => Self::Hint(Hint::parse(value)?),
            ("thinned", _) => Self::EpisodesDeleted(value.parse().ok()?),
            ("stripped", _) => Self::EmbeddingErased(value.parse().ok()?),
            ("cleared", _) => Self::SpaceErasedAt(value.parse().ok()?),
            ("retired", _) => Self::Retired(value.parse().ok()?),
            ("marked", _) => Self::Marked(value.parse().ok()?),
            ("seen", _) => parse_event(value, Self::Seen)?,
            ("cluster", _) => Self::Cluster(value.parse().ok()?),
            ("parent", _) => Self::Parent(value),
            ("round", _) if let Some(event) = value.strip_prefix("of-") => {
                parse_event(event, Self::Source)?
            }
            ("round", _) if let Some(bits) = value.strip_prefix("manual") => {
                Self::ManualParts(DescriptionParts::from_bits(bits.parse().ok()?))
            }
            ("salt", _) => Self::Salt(value),
            ("revision", _) => Self::Revision(value),
            ("earlier", _) => Self::Earlier(value.parse().ok()?),
            ("restored", _) => Self::Restored(value),
            ("held", _) => Self::Reported(value),
            ("round", _) => {
                let (number, pattern) = value.split_once('-')?;
                Self::Round {
                    number: number.parse().ok()?,
                    pattern: pattern.parse().ok(),
                }
            }
            ("in", _) => match value.split_once('-')? {
                ("time", episode) => Self::InTime(episode.parse().ok()?),
                (round, episode) => Self::ReportedIn {
                    round: round.parse().ok()?,
                    episode: episode.parse().ok()?,
                },
            },
            ("retracted", _) => Self::Retracted(value.parse().ok()?),
            ("left", _) => Self::Survivor(value.parse().ok()?),
            ("citing", _) => Self::CitingSurvivor(value.parse().ok()?),
            ("citation", _) => Self::Citation(value.parse().ok()?),
            ("unmatched", _) => Self::Unmatched(value.parse().ok()?),
            ("undone", _) => Self::Undone(value.parse().ok()?),
            ("kept", "without-embedding") => Self::KeptWithoutEmbedding,
            ("kept", "label") => Self::KeptLabel,
            ("kept", _) => {
                let (at, by) = value.split_once(' ')?;
                let at = at.parse().ok()?;
                Self::Kept { at, by }
            }
            ("threshold", _) => {
                let (cosine, nonce) = value.split_once(' ')?;
                Self::Threshold { cosine, nonce }
            }
            _ => return None,
        })
    }

    /// Returns the marker as an episode. Fails if a text in it makes the id too long.
    pub fn to_episode(self) -> Result<EpisodeId, Invalid> {
        EpisodeId::new(&self.to_string())
    }
}

fn parse_event<'a>(text: &str, kind: fn(Actor, u64) -> Marker<'a>) -> Option<Marker<'a>> {
    let (actor, counter) = text.split_once('-')?;
    let actor = Actor(u64::from_str_radix(actor, 16).ok()?);
    Some(kind(actor, counter.parse().ok()?))
}

impl Family {
    /// Whether `episode` is a marker of this family.
    pub fn contains(self, episode: &EpisodeId) -> bool {
        let text = episode.as_str().strip_prefix('\0');
        let family = match text.and_then(|text| text.split_once('-')) {
            Some(("kept", _)) => Self::Kept,
            Some(("held" | "in", _)) => Self::Reports,
            Some(("round" | "time", _)) => Self::Rounds,
            Some(("threshold", _)) => Self::Threshold,
            _ => return false,
        };
        family == self
    }
}

impl fmt::Display for Marker<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("\0")?;
        match self {
            Self::Removed => write!(f, "removed"),
            Self::Tracked => write!(f, "tracked"),
            Self::RemovedAt(time) => write!(f, "time-{time}"),
            Self::Forever => write!(f, "forever"),
            Self::InTime(episode) => write!(f, "in-time-{episode}"),
            Self::Erased(episode) => write!(f, "erased-{episode}"),
            Self::Exempt(pattern) => write!(f, "exempt-{pattern}"),
            Self::Narrowed(pattern) => write!(f, "narrowed-{pattern}"),
            Self::Shared(generation, episode) => write!(f, "shared-{generation}-{episode}"),
            Self::Ended(generation) => write!(f, "ended-{generation}"),
            Self::Deletion(episode) => write!(f, "!{}", BASE64.encode_display(episode)),
            Self::Deleted(episode) => write!(f, "deleted-{episode}"),
            Self::Hint(hint) => write!(f, "hint-{hint}"),
            Self::EpisodesDeleted(pattern) => write!(f, "thinned-{pattern}"),
            Self::EmbeddingErased(pattern) => write!(f, "stripped-{pattern}"),
            Self::HasDeletions => write!(f, "deletions"),
            Self::Cluster(id) => write!(f, "cluster-{id}"),
            Self::HasMarks => write!(f, "marks"),
            Self::Marked(pattern) => write!(f, "marked-{pattern}"),
            Self::Seen(actor, counter) => write!(f, "seen-{actor}-{counter}"),
            Self::Parent(nonce) => write!(f, "parent-{nonce}"),
            Self::OfHistory => write!(f, "history"),
            Self::OfSpace => write!(f, "space"),
            Self::Complete => write!(f, "complete"),
            Self::Source(actor, counter) => write!(f, "round-of-{actor}-{counter}"),
            Self::ManualParts(parts) => write!(f, "round-manual{}", parts.bits()),
            Self::SpaceErasedAt(time) => write!(f, "cleared-{time}"),
            Self::Retired(id) => write!(f, "retired-{id}"),
            Self::Salt(salt) => write!(f, "salt-{salt}"),
            Self::Revision(nonce) => write!(f, "revision-{nonce}"),
            Self::Renamed => write!(f, "renamed"),
            Self::Earlier(episode) => write!(f, "earlier-{episode}"),
            Self::Restored(nonce) => write!(f, "restored-{nonce}"),
            Self::Reported(episode) => write!(f, "held-{episode}"),
            Self::Round { number, pattern } => match pattern {
                Some(pattern) => write!(f, "round-{number}-{pattern}"),
                None => write!(f, "round-{number}-"),
            },
            Self::ReportedIn { round, episode } => write!(f, "in-{round}-{episode}"),
            Self::Retracted(episode) => write!(f, "retracted-{episode}"),
            Self::Survivor(pattern) => write!(f, "left-{pattern}"),
            Self::CitingSurvivor(pattern) => write!(f, "citing-{pattern}"),
            Self::Citation(digest) => write!(f, "citation-{digest}"),
            Self::Unmatched(episode) => write!(f, "unmatched-{episode}"),
            Self::Undone(pattern) => write!(f, "undone-{pattern}"),
            Self::Kept { at, by } => write!(f, "kept-{at} {by}"),
            Self::KeptWithoutEmbedding => write!(f, "kept-without-embedding"),
            Self::KeptLabel => write!(f, "kept-label"),
            Self::Threshold { cosine, nonce } => write!(f, "threshold-{cosine} {nonce}"),
            Self::Unknown(text) => write!(f, "{text}"),
        }
    }
}

/// Returns the dot in a [`Marker::Source`].
pub fn source_of(marker: &EpisodeId) -> Option<Dot> {
    match Marker::parse(marker)? {
        Marker::Source(actor, counter) => Some(Dot { actor, counter }),
        _ => None,
    }
}

/// Whether a tombstone would read this id as a marker.
pub fn is_marker(episode: &EpisodeId) -> bool {
    Marker::parse(episode).is_some()
}

/// Whether this is one of the few markers of a tombstone that readers know only by their prefix.
/// Every read of a part of a large tombstone includes them.
pub fn is_flag(episode: &EpisodeId) -> bool {
    let id = episode.as_str();
    id.starts_with(KEPT_PREFIX) || id.starts_with("\0restored-")
}

/// Returns markers as episodes, without those that are too long.
pub fn to_episodes<'a>(
    markers: impl IntoIterator<Item = Marker<'a>>,
) -> impl Iterator<Item = EpisodeId> {
    markers.into_iter().flat_map(Marker::to_episode)
}

/// Formats a random number as the text that makes a marker unique.
pub fn nonce_text(nonce: u64) -> String {
    format!("{nonce:016x}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn episode(text: &str) -> EpisodeId {
        EpisodeId::new(text).unwrap()
    }

    #[test]
    fn every_marker_keeps_its_stored_text() {
        let id = id_digest(&"id");
        let round = |pattern| Marker::Round { number: 2, pattern };
        let reported_in = Marker::ReportedIn {
            round: 3,
            episode: id,
        };
        let hint = Hint {
            salt: 1,
            hash: 2,
            target: 3,
        };
        let threshold = Marker::Threshold {
            cosine: "0.9",
            nonce: "0f",
        };
        for (marker, text) in [
            (Marker::Removed, "removed"),
            (Marker::Tracked, "tracked"),
            (Marker::RemovedAt(7), "time-7"),
            (Marker::Forever, "forever"),
            (Marker::InTime(id), "in-time-ID"),
            (Marker::Erased(id), "erased-ID"),
            (Marker::Exempt(id), "exempt-ID"),
            (Marker::Narrowed(id), "narrowed-ID"),
            (Marker::Shared(id, id), "shared-ID-ID"),
            (Marker::Ended(id), "ended-ID"),
            (Marker::Deletion([0xfb; 12]), "!+/v7+/v7+/v7+/v7"),
            (Marker::Deleted(id), "deleted-ID"),
            (
                Marker::Hint(hint),
                "hint-0000000000000001-00000002-0000000000000003",
            ),
            (Marker::EpisodesDeleted(id), "thinned-ID"),
            (Marker::EmbeddingErased(id), "stripped-ID"),
            (Marker::HasDeletions, "deletions"),
            (Marker::HasMarks, "marks"),
            (Marker::Cluster(7), "cluster-7"),
            (Marker::Marked(id), "marked-ID"),
            (Marker::Seen(Actor(15), 2), "seen-000000000000000f-2"),
            (Marker::Parent("0f"), "parent-0f"),
            (Marker::OfHistory, "history"),
            (Marker::OfSpace, "space"),
            (Marker::Complete, "complete"),
            (Marker::Source(Actor(15), 2), "round-of-000000000000000f-2"),
            (Marker::ManualParts(DescriptionParts::TEXT), "round-manual4"),
            (Marker::SpaceErasedAt(7), "cleared-7"),
            (Marker::Retired(id), "retired-ID"),
            (Marker::Salt("0f"), "salt-0f"),
            (Marker::Revision("0f"), "revision-0f"),
            (Marker::Renamed, "renamed"),
            (Marker::Earlier(id), "earlier-ID"),
            (Marker::Restored("0f"), "restored-0f"),
            (Marker::Reported("ep-1 a"), "held-ep-1 a"),
            (round(None), "round-2-"),
            (round(Some(id)), "round-2-ID"),
            (reported_in, "in-3-ID"),
            (Marker::Retracted(id), "retracted-ID"),
            (Marker::Survivor(id), "left-ID"),
            (Marker::CitingSurvivor(id), "citing-ID"),
            (Marker::Citation(id), "citation-ID"),
            (Marker::Unmatched(id), "unmatched-ID"),
            (Marker::Undone(id), "undone-ID"),
            (Marker::Kept { at: 7, by: "a-b c" }, "kept-7 a-b c"),
            (Marker::KeptWithoutEmbedding, "kept-without-embedding"),
            (Marker::KeptLabel, "kept-label"),
            (threshold, "threshold-0.9 0f"),
            (Marker::Unknown("left-x"), "left-x"),
            (Marker::Unknown("later"), "later"),
        ] {
            let stored = episode(&format!("\0{}", text.replace("ID", &id.to_string())));
            assert_eq!(marker.to_episode().unwrap(), stored);
            assert_eq!(Marker::parse(&stored), Some(marker));
        }
        assert_eq!(Marker::parse(&episode("removed")), None);
    }

    #[test]
    fn a_family_includes_the_markers_of_later_versions() {
        assert!(Family::Kept.contains(&episode("\0kept-later")));
        assert!(!Family::Kept.contains(&episode("kept-later")));
        assert!(!Family::Kept.contains(&episode("\0held-kept-1")));
    }
}
