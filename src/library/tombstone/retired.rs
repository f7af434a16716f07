//! How the retired ids of a space are stored: as a grow-only set of salted digests.
//!
//! Each digest is a marker of a **bucket**, a sentinel pattern that is named after the first digits
//! of the digest. One more sentinel, the **header**, holds the salts. There are several only if
//! nodes retired their first ids concurrently. A lookup reads the header, and one bucket per salt.

use std::collections::{BTreeMap, BTreeSet};

use consilience_crdt::model::codec::{digest, encode};
use consilience_crdt::model::{Change, EpisodeId, Invalid, PatternId};

use super::marker::{Marker, RETIRED_PREFIX, nonce_text, salted, to_episodes};

/// The hexadecimal digits that name a bucket. With 4,096 buckets, each stays small up to millions
/// of ids, and readers of all tombstones meet a bounded number of them.
const BUCKET_DIGITS: usize = 3;

/// The markers of the header.
pub struct RetiredHeader(BTreeSet<EpisodeId>);

impl RetiredHeader {
    /// The id of the header in the tombstone space.
    pub const ID: &str = "\0retired-header";

    /// Takes the markers of the header, which is missing until an id is retired.
    pub fn read(header: Option<BTreeSet<EpisodeId>>) -> Self {
        Self(header.unwrap_or_default())
    }

    /// Returns whether `id` is retired. `read` returns the markers of a sentinel.
    pub fn contains<E: From<Invalid>>(
        &self,
        id: &str,
        read: impl Fn(&str) -> Result<Option<BTreeSet<EpisodeId>>, E>,
    ) -> Result<bool, E> {
        for salt in self.salts() {
            let (bucket, marker) = locate(salt, id)?;
            if let Some(bucket) = read(bucket.as_str())?
                && bucket.contains(&marker)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns a number that changes whenever a node retires ids, and is 0 until then.
    pub fn version(&self) -> u64 {
        if self.0.is_empty() {
            return 0;
        }
        let [version @ .., _, _, _, _, _, _, _, _] = digest(&encode(&self.0)).0;
        u64::from_le_bytes(version)
    }

    /// Returns the updates that retire `ids`. `nonce` is a random number.
    ///
    /// The updates replicate as separate events. The header comes last, so that a node has the ids
    /// by the time it reads the new version.
    pub fn updates(&self, ids: &[&PatternId], nonce: u64) -> Result<Vec<Change>, Invalid> {
        let nonce = nonce_text(nonce);
        let salt = self.salts().next().unwrap_or(&nonce);
        let mut buckets = BTreeMap::<_, BTreeSet<_>>::new();
        for id in ids {
            let (bucket, marker) = locate(salt, id.as_str())?;
            buckets.entry(bucket).or_default().insert(marker);
        }
        let cite = |(bucket, markers)| Change::CiteMissing(bucket, markers);
        let mut updates: Vec<_> = buckets.into_iter().map(cite).collect();

        let header = PatternId::new(Self::ID)?;
        let added = to_episodes([Marker::Salt(salt), Marker::Revision(&nonce)]);
        let mut replaced = self.0.clone();
        replaced.retain(|marker| matches!(Marker::parse(marker), Some(Marker::Revision(_))));
        updates.push(Change::CiteMissing(header.clone(), added.collect()));
        if !replaced.is_empty() {
            updates.push(Change::Retract(header, replaced));
        }
        Ok(updates)
    }

    fn salts(&self) -> impl Iterator<Item = &str> {
        self.0
            .iter()
            .filter_map(|marker| match Marker::parse(marker)? {
                Marker::Salt(salt) => Some(salt),
                _ => None,
            })
    }
}

/// Returns the bucket and the marker that stand for `id`.
fn locate(salt: &str, id: &str) -> Result<(PatternId, EpisodeId), Invalid> {
    let digest = salted(&salt, &id);
    let bucket = format!("{RETIRED_PREFIX}{}", &digest.to_string()[..BUCKET_DIGITS]);
    Ok((
        PatternId::new(&bucket)?,
        Marker::Retired(digest).to_episode()?,
    ))
}
