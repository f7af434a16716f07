//! Identifiers, validated strings, dots and digests.
//!
//! The string types check their limits on construction and on deserialization, so every value in
//! memory is valid.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Bound::{Included, Unbounded};
use std::str::FromStr;
use std::sync::Arc;

use serde::de::{self, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use super::invalid::Invalid;

/// Maximum length of an identifier or label, in bytes.
pub(super) const NAME_MAX: usize = 256;

/// A version vector: every event `(actor, n)` with `n <= versions[actor]` has been applied.
pub type Versions = crdts::VClock<Actor>;
/// A unique event id: the actor and its 1-based sequence number.
pub type Dot = crdts::OrdDot<Actor>;

/// Identifies a sequence of writes in one space. Actor ids are random, so dots are unique unless a
/// running process is cloned; see `replica/forks.rs`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Actor(pub u64);

/// The tag in the top 24 bits of an engine's actor id.
const ENGINE: u64 = 0x00e6_e61e << 40;

impl Actor {
    /// Creates an actor for manual writes from a random number.
    pub fn new(random: u64) -> Self {
        // One in 16 million random numbers carries the engine tag by chance.
        if Self(random).is_engine() {
            Self(!random)
        } else {
            Self(random)
        }
    }

    /// Returns the companion actor for engine writes in the same process. Its tag lets every node
    /// distinguish automatic from manual writes.
    #[must_use]
    pub fn engine_actor(self) -> Self {
        Self(ENGINE | self.0 & (u64::MAX >> 24))
    }

    /// Creates an actor under which a restore writes the entries of `author`. Its top 24 bits are
    /// from the author's id.
    pub(crate) fn restoring(author: ReplicaId, random: u64) -> Self {
        Self::new(author.0 << 40 | random >> 24)
    }

    /// Whether this actor is from `Actor::restoring` with `author`.
    pub fn restores(self, author: ReplicaId) -> bool {
        Self::restoring(author, self.0 << 24) == self
    }

    /// Returns whether this actor writes for an engine rather than manually. A tag in the top 24
    /// bits of the id records that.
    pub fn is_engine(self) -> bool {
        self.engine_actor() == self
    }
}

/// Identifies the author of an opinion. Unlike an [`Actor`], it is stable across restarts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct ReplicaId(pub u64);

/// The tag in the top 16 bits of a replica id that is derived from a name.
const NAMED: u64 = 0x4e4d;
/// The tag of the id that a store uses while a clone has its name.
const YIELDED: u64 = NAMED + 1;
/// The bits that a yielded id keeps of the named one. Some stored ids have random ones.
const NAME_BITS: u64 = 0xffff_ff00_0000;
/// The bits that tell the yielded ids of one name apart.
const CLONE_BITS: u64 = 0xff_ffff;

impl ReplicaId {
    /// Creates an id from a random number.
    pub fn new(random: u64) -> Self {
        if Self(random).has_namesakes() {
            Self(!random)
        } else {
            Self(random)
        }
    }

    /// Derives the id that all stores with this replica name have.
    pub fn from_name(name: &str) -> Self {
        let hash = blake3::derive_key("consilience 4 replica name", name.as_bytes());
        let bytes = hash[..6].iter();
        Self(bytes.fold(NAMED, |id, byte| id << 8 | u64::from(*byte)))
    }

    /// Creates the id that a clone with this one takes when it separates.
    #[must_use]
    pub fn separated(self, random: Self) -> Self {
        if self.has_namesakes() {
            Self(YIELDED << 48 | self.0 & NAME_BITS | random.0 & CLONE_BITS)
        } else {
            random
        }
    }

    /// If the store has yielded its replica name, returns a narrow range with the id of that name.
    pub fn yielded_name(self) -> Option<std::ops::RangeInclusive<Self>> {
        let first = NAMED << 48 | self.0 & NAME_BITS;
        (self.0 >> 48 == YIELDED).then_some(Self(first)..=Self(first | CLONE_BITS))
    }

    /// Whether the store has a replica name, or has yielded it.
    pub(crate) fn has_namesakes(self) -> bool {
        matches!(self.0 >> 48, NAMED | YIELDED)
    }

    /// Returns whether this id comes from [`ReplicaId::from_name`]. The id of a store that has
    /// yielded its name to a clone does not.
    pub fn is_named(self) -> bool {
        self.0 >> 48 == NAMED
    }
}

impl fmt::Display for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A 4-byte chained hash of an event and all earlier events of its actor. Detects that two
/// processes used the same actor, but does not protect against forgery.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct Hash4(pub u32);

impl Hash4 {
    /// Placeholder for "no event" and for a hash that could not be read.
    pub const UNKNOWN: Self = Self(0);

    /// Formats the hashes as concatenated groups of 8 hex digits.
    pub fn to_digits(hashes: impl IntoIterator<Item = Self>) -> String {
        hashes.into_iter().fold(String::new(), |text, hash| {
            text + &format!("{:08x}", hash.0)
        })
    }

    /// Parses the output of [`Hash4::to_digits`].
    pub fn from_digits(text: &str) -> Option<Vec<Self>> {
        let (digits, []) = text.as_bytes().as_chunks::<8>() else {
            return None;
        };
        let hash = |digits: &[u8; 8]| u32::from_str_radix(str::from_utf8(digits).ok()?, 16).ok();
        digits.iter().map(|digits| hash(digits).map(Self)).collect()
    }

    /// Returns whether both hashes are known and unequal.
    pub fn differs(self, other: Self) -> bool {
        self != other && self != Self::UNKNOWN && other != Self::UNKNOWN
    }
}

/// The first 16 bytes of a BLAKE3 hash.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct Digest(#[serde(with = "serde_bytes")] pub [u8; 16]);

/// The order of the bytes, without the call to `memcmp` that a derived one makes.
impl Ord for Digest {
    fn cmp(&self, other: &Self) -> Ordering {
        u128::from_be_bytes(self.0).cmp(&u128::from_be_bytes(other.0))
    }
}

impl PartialOrd for Digest {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Parses the `Display` form of a [`Digest`]: 32 hex digits.
impl FromStr for Digest {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let number = u128::from_str_radix(text, 16)
            .ok()
            .filter(|_| text.len() == 32);
        let number = number.ok_or_else(|| Invalid::Text("hash", format!("\"{text}\"")))?;
        Ok(Self(number.to_be_bytes()))
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0[..4]
            .iter()
            .try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// A pattern's key in the Merkle tree: a digest of its space name and id.
pub type Key = Digest;

macro_rules! text {
    ($(#[$doc:meta])* $name:ident, $what:literal, $max:expr, allows_nul: $nul:literal) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
        pub struct $name(Arc<str>);

        impl $name {
            #[doc = concat!("Fails unless `text` is 1 to [`", stringify!($name), "::MAX`] bytes long.")]
            pub fn new(text: &str) -> Result<Self, Invalid> {
                let what = $what;
                let length = text.len();
                let max = Self::MAX;

                if text.is_empty() || length > max {
                    return Err(Invalid::Length { what, length, max });
                }
                if !$nul && text.contains('\0') {
                    return Err(Invalid::Text(what, "contains a NUL character".into()));
                }
                Ok(Self(text.into()))
            }

            /// The maximum length in bytes.
            pub const MAX: usize = $max;

            /// Returns the value as a string slice.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl AsRef<str> for $name {
            fn as_ref(&self) -> &str {
                &self.0
            }
        }

        impl std::borrow::Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }

        impl PartialEq<str> for $name {
            fn eq(&self, other: &str) -> bool {
                *self.0 == *other
            }
        }

        impl PartialEq<&str> for $name {
            fn eq(&self, other: &&str) -> bool {
                *self.0 == **other
            }
        }

        impl FromStr for $name {
            type Err = Invalid;

            fn from_str(text: &str) -> Result<Self, Invalid> {
                Self::new(text)
            }
        }

        impl TryFrom<&str> for $name {
            type Error = Invalid;

            fn try_from(text: &str) -> Result<Self, Invalid> {
                Self::new(text)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                /// Accepts both borrowed and owned strings.
                struct TextVisitor;

                impl Visitor<'_> for TextVisitor {
                    type Value = $name;

                    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                        f.write_str($what)
                    }

                    fn visit_str<E: de::Error>(self, text: &str) -> Result<$name, E> {
                        $name::new(text).map_err(E::custom)
                    }
                }

                deserializer.deserialize_str(TextVisitor)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&self.0, f)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
    };
}
text!(
    /// The name of a space: an isolated set of patterns, and the unit of replication.
    SpaceName, "space name", NAME_MAX, allows_nul: true
);

impl EpisodeId {
    pub(super) fn reference_count(&self) -> usize {
        Arc::strong_count(&self.0)
    }
}

/// Name prefix of a membership space, followed by a digest.
const MEMBERS: &str = ".consilience-members-";
/// Name prefix of a tombstone space, followed by a digest.
const REMOVED: &str = ".consilience-removed-";
/// Name prefix of the space with the records of a feed, followed by `SPACE/ENGINE`.
const FEED: &str = ".feed/";

fn is_digest(text: Option<&str>) -> bool {
    text.is_some_and(|text| text.parse::<Digest>().is_ok())
}

impl SpaceName {
    /// Returns whether the name starts with a dot, which marks local-only and internal spaces.
    pub fn is_local(&self) -> bool {
        self.0.starts_with('.')
    }

    /// Returns whether this is the tombstone space of a replicated space. Such a space is
    /// replicated too.
    pub fn is_of_removed(&self) -> bool {
        is_digest(self.0.strip_prefix(REMOVED))
    }
}

// These methods serve the library, and are not part of its API.
#[doc(hidden)]
impl SpaceName {
    /// Returns the name of a cluster's membership space; see the library's `net/member_list.rs`.
    pub fn membership_space(cluster: Digest) -> Self {
        Self(format!("{MEMBERS}{cluster}").into())
    }

    /// Returns the name of this space's tombstone space; see the library's `tombstone/record.rs`.
    /// `digest` is the digest of this space's name.
    #[must_use]
    pub fn tombstone_space(&self, digest: Digest) -> Self {
        // An extra dot marks the tombstones of a local space, which are not replicated.
        let dot = if self.is_local() { "." } else { "" };
        Self(format!("{dot}{REMOVED}{digest}").into())
    }

    /// Returns the name of a space that every node replicates and hides, because it looks like a
    /// tombstone space.
    fn hidden(digest: Digest) -> Self {
        Self(format!("{REMOVED}{digest}").into())
    }

    /// Returns the name of the space behind the library's `Cluster::settings`.
    pub fn settings() -> Self {
        let hash = blake3::hash(b"\0consilience 2 settings");
        Self::hidden(Digest(
            *hash
                .as_bytes()
                .first_chunk()
                .expect("a hash is longer than a digest"),
        ))
    }

    /// Returns the name under which a dump holds private settings. A load skips them, because the
    /// name looks like that of a membership space.
    pub fn private_settings() -> Self {
        Self::membership_space(Digest(Default::default()))
    }

    /// If this space holds the local records of a feed, returns the name of the space that the feed
    /// reports to.
    pub fn feed_target(&self) -> Option<&str> {
        // The name of an engine contains no slash, but the name of a space may.
        Some(self.0.strip_prefix(FEED)?.rsplit_once('/')?.0)
    }

    /// Returns the names in `spaces` that hold the records of this space's feeds. Visits only the
    /// names that have the same prefix.
    pub fn feeds_in<'a, V>(
        &'a self,
        spaces: &'a BTreeMap<Self, V>,
    ) -> impl Iterator<Item = &'a Self> {
        let prefix = format!("{FEED}{self}/");
        let rest = spaces.range::<str, _>((Included(prefix.as_str()), Unbounded));
        rest.map(|(name, _)| name)
            .take_while(move |name| name.0.starts_with(&prefix))
            .filter(|name| name.feed_target() == Some(self.as_str()))
    }

    pub fn is_membership_space(&self) -> bool {
        is_digest(self.0.strip_prefix(MEMBERS))
    }

    /// Returns whether the store keeps this space for itself: it is hidden, or belongs to a feed.
    pub fn is_internal(&self) -> bool {
        self.is_hidden() || self.feed_target().is_some()
    }

    /// Returns whether this is an internal space that is hidden from applications.
    pub fn is_hidden(&self) -> bool {
        self.is_membership_space()
            || is_digest(self.0.trim_start_matches('.').strip_prefix(&REMOVED[1..]))
    }
}

text!(
    /// The id of a pattern, chosen by the application.
    PatternId, "pattern id", NAME_MAX, allows_nul: true
);
text!(
    /// The id of an episode that supports a pattern.
    EpisodeId, "episode id", NAME_MAX, allows_nul: true
);
text!(
    /// A short human-readable name for a pattern.
    Label, "label", NAME_MAX, allows_nul: true
);
text!(
    /// The full text of a pattern. Must not contain NUL characters.
    Text, "text", 65_536, allows_nul: false
);
