//! Digests of a version vector, which spare a client sending the rows that the server has too.
//!
//! A digest covers whole rows: the actor, its number of events, the hash of its newest event, and
//! the rows that mark forks. Equal digests therefore mean equal histories. Different digests prove
//! nothing, because one replica may not know the hash of an event. The rows themselves decide.
//!
//! To find those rows, both sides divide the vector into about as many **buckets** as a bucket has
//! rows. A difference in one of `n` rows then costs about √`n` digests and √`n` rows.

use super::bitmap;
use super::message::{VersionRow, digest_prefix};
use crate::model::Digest;
use crate::model::codec::{digest, encode};
use crate::replica::error::{Error, Result};
use crate::replica::rules::Rule;
use crate::replica::state::Replica;
use crate::replica::storage::Storage;

/// The most buckets, which is the right number for a million rows.
const BUCKETS_MAX: usize = 1024;

impl<S: Storage + ?Sized> Replica<S> {
    /// The digest of the version vector. Takes linear time after the replica has changed.
    pub(in crate::replica) fn vector_digest(&self) -> Result<u64> {
        if let Some(digest) = self.vector_digest.get() {
            return Ok(digest);
        }
        let digest = u64::from_le_bytes(bucket_digests(&self.rows()?, 1)[0]);
        self.vector_digest.set(Some(digest));
        Ok(digest)
    }

    /// A digest that changes when the replica gains events, or marks a pattern as lost or restored.
    pub fn state_digest(&self) -> Result<Digest> {
        let lost: Vec<_> = self.lost.keys().collect();
        Ok(digest(&encode(&(self.vector_digest()?, lost))))
    }

    /// The first 8 bytes of the Merkle root.
    pub(super) fn short_root(&self) -> Result<u64> {
        Ok(u64::from_le_bytes(digest_prefix(&self.root()?)))
    }
}

/// The server's version vector at the time of a check.
pub(super) struct Buckets(Vec<VersionRow>);

impl Buckets {
    /// `rows` must be sorted by actor.
    pub fn new(rows: Vec<VersionRow>) -> Self {
        debug_assert!(rows.is_sorted_by_key(|row| row.actor));
        Self(rows)
    }

    fn count(&self) -> usize {
        self.0.len().isqrt().clamp(1, BUCKETS_MAX)
    }

    /// The digests of all buckets, one after the other.
    pub fn digests(&self) -> Vec<u8> {
        bucket_digests(&self.0, self.count()).concat()
    }

    /// The rows of the buckets in a bitmap from [`compare_buckets`].
    pub fn select(mut self, equal: &[u8]) -> Result<Vec<VersionRow>> {
        let count = self.count();
        let is_equal = bitmap::unpack(equal, count)?;
        self.0.retain(|row| is_equal[bucket_of(row, count)]);
        Ok(self.0)
    }
}

/// Compares the client's sorted rows with [`Buckets::digests`]. Returns a bitmap of the equal
/// buckets, and the rows of the others.
pub(super) fn compare_buckets(
    mut rows: Vec<VersionRow>,
    digests: &[u8],
) -> Result<(Vec<u8>, Vec<VersionRow>)> {
    debug_assert!(rows.is_sorted_by_key(|row| row.actor));
    let (theirs, rest) = digests.as_chunks::<8>();
    let count = theirs.len();
    if !rest.is_empty() || !(1..=BUCKETS_MAX).contains(&count) {
        return Err(Error::Unexpected("an invalid list of buckets"));
    }

    let pairs = bucket_digests(&rows, count).into_iter().zip(theirs);
    let is_equal: Vec<_> = pairs.map(|(ours, theirs)| ours == *theirs).collect();
    rows.retain(|row| !is_equal[bucket_of(row, count)]);
    Ok((bitmap::pack(is_equal), rows))
}

/// Actors are random, so the buckets fill evenly.
fn bucket_of(row: &VersionRow, count: usize) -> usize {
    usize::try_from(row.actor.0 % count as u64).expect("the remainder is below a `usize`")
}

/// The first 8 bytes of BLAKE3 over the rows of each bucket. A row is its actor, its number of
/// events and its hash, in 8, 8 and 4 little-endian bytes.
fn bucket_digests(rows: &[VersionRow], count: usize) -> Vec<[u8; 8]> {
    debug_assert!(rows.is_sorted());
    let has_hashes = Rule::DigestHashes.holds();
    let has_forks = Rule::DigestForks.holds();

    let mut buckets = vec![Vec::new(); count];
    for row in rows.iter().filter(|row| row.events > 0 || has_forks) {
        let bytes = &mut buckets[bucket_of(row, count)];
        bytes.extend_from_slice(&row.actor.0.to_le_bytes());
        bytes.extend_from_slice(&row.events.to_le_bytes());
        if has_hashes {
            bytes.extend_from_slice(&row.hash.0.to_le_bytes());
        }
    }
    let digests = buckets.iter().map(|bytes| digest_prefix(&digest(bytes)));
    digests.collect()
}
