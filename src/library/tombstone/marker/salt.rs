//! The digests by which the tables of episodes and the markers of deletions refer to episodes.
//!
//! A space, its tombstones and the records of its feeds share one salt. It follows from the name of
//! the space, so nodes need no agreement, and it is no secret. A sentinel of deletions has the id
//! `\0erased-SALT-NONCE`, because a backup can be loaded under another name.

use consilience_crdt::model::codec::{digest, with_encoding};
use consilience_crdt::model::{Digest, EpisodeId, PatternId, SpaceName};

use super::{ERASED_PREFIX, EpisodeDigest, Marker, id_digest, nonce_text, space_of};

/// Returns the tombstone space whose deletions apply to a space of any kind.
pub fn tombstones_of(space: &SpaceName) -> SpaceName {
    if space.is_hidden() {
        return space.clone();
    }
    match space.feed_target().map(SpaceName::new) {
        Some(Ok(target)) => space_of(&target),
        _ => space_of(space),
    }
}

/// The salt of the digests of one space's episodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Salt(Digest);

impl Salt {
    /// Returns the salt of a space of any kind.
    pub fn of(space: &SpaceName) -> Self {
        Self(id_digest(&tombstones_of(space)))
    }

    /// Returns `None` unless `id` is that of a sentinel of deletions.
    pub fn of_sentinel(id: &PatternId) -> Option<Self> {
        let (salt, _nonce) = id.as_str().strip_prefix(ERASED_PREFIX)?.split_once('-')?;
        salt.parse().ok().map(Self)
    }

    /// Returns the id for a new sentinel of deletions. `nonce` is a random number.
    pub fn sentinel(self, nonce: u64) -> PatternId {
        let id = format!("{ERASED_PREFIX}{}-{}", self.0, nonce_text(nonce));
        PatternId::new(&id).expect("the id is short")
    }

    /// Whether `id` is that of a sentinel of deletions with this salt.
    pub fn has_sentinel(self, id: &PatternId) -> bool {
        Self::of_sentinel(id) == Some(self)
    }

    /// Returns the digest of an episode.
    pub fn digest(self, episode: &str) -> EpisodeDigest {
        let whole = with_encoding(&(self.0, episode), digest);
        std::array::from_fn(|index| whole.0[index])
    }

    /// Returns the marker that records the deletion of an episode.
    pub fn marker(self, episode: &str) -> EpisodeId {
        let marker = Marker::Deletion(self.digest(episode));
        marker.to_episode().expect("the marker is short")
    }
}
