//! Paged iteration over the patterns of a space: with a background thread that prefetches the next
//! page, or in partitions for the caller's own threads.

use std::fmt;
use std::iter::FusedIterator;
use std::mem::take;
use std::panic::resume_unwind;
use std::thread::{self, JoinHandle};

use consilience_crdt::model::codec::key;
use consilience_crdt::model::{Key, Pattern};

use super::space::Space;
use crate::error::Result;
use crate::platform::environment;
use crate::process::Call;
use crate::writer::{Page, key_ranges};

/// An iterator over the patterns of a space, returned by [`Space::iter`].
pub struct Patterns {
    space: Space,
    /// The start key of the next page, unless a thread is reading that page.
    unread: Option<Key>,
    page: std::vec::IntoIter<Pattern>,
    /// The thread that is prefetching the next page.
    next: Option<JoinHandle<Result<Page<Pattern>>>>,
    /// Whether the iterator has yet to check that it has left out nothing.
    must_check: bool,
}

impl fmt::Debug for Patterns {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Patterns")
            .field("space", &self.space)
            .finish_non_exhaustive()
    }
}

impl Space {
    /// Iterates over all patterns, in an order that is the same on every replica.
    ///
    /// Patterns are read in pages, so the iterator may miss concurrent changes, and yields an error
    /// if a page cannot be read. If patterns are lost, the last item is an error of the kind
    /// [`Damaged`](crate::ErrorKind::Damaged), after all patterns that can be read.
    pub fn iter(&self) -> Patterns {
        Patterns {
            must_check: !self.skips_lost,
            space: self.clone(),
            unread: Some(Key::default()),
            page: Vec::new().into_iter(),
            next: None,
        }
    }

    /// Returns a handle whose listings and queries leave out lost patterns without an error. For
    /// the reads that prepare a write, which has to work during a repair, and for callers that show
    /// the rest before they call [`Space::check_complete`].
    #[doc(hidden)]
    #[must_use]
    pub fn readable(&self) -> Self {
        Self {
            skips_lost: true,
            ..self.clone()
        }
    }

    /// Fails if patterns of the space are lost, so that a listing has left them out.
    #[doc(hidden)]
    pub fn check_complete(&self) -> Result<()> {
        self.call(Call::check_complete)
    }

    /// Fails if patterns of the space are lost, so that a deletion by topic or by belief may have
    /// missed some. Call it after that deletion.
    #[doc(hidden)]
    pub fn check_deletion_complete(&self) -> Result<()> {
        self.check_complete().map_err(|error| {
            error.context("deleted only what could be read, so repeat this after the repair")
        })
    }

    /// Returns a listing unless it has left out lost patterns. Reading can find damage, so the
    /// check comes last.
    pub(super) fn if_complete<T>(&self, listing: T) -> Result<T> {
        if !self.skips_lost {
            self.check_complete()?;
        }
        Ok(listing)
    }

    pub(super) fn page(&self, from: Key) -> Result<Page<Pattern>> {
        self.call(|space| Call::page(space, from))
    }
}

/// The patterns in a range of keys, from [`Inspector::partitions`](crate::Inspector::partitions).
pub(super) struct Partition {
    space: Space,
    next: Option<Key>,
    /// The start of the next partition.
    end: Option<Key>,
    /// Whether this is the last partition, and has yet to check that nothing is lost.
    must_check: bool,
    page: std::vec::IntoIter<Pattern>,
}

impl Partition {
    /// Splits a space into `count` partitions of about the same size.
    pub fn split(space: &Space, count: usize) -> Vec<Self> {
        let partition = |(start, end): (Key, Option<Key>)| Self {
            must_check: end.is_none() && !space.skips_lost,
            space: space.clone(),
            next: Some(start),
            end,
            page: Vec::new().into_iter(),
        };
        key_ranges(count).map(partition).collect()
    }
}

impl Iterator for Partition {
    type Item = Result<Pattern>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.page.len() == 0 {
            let Some(from) = self.next.take() else {
                return take(&mut self.must_check)
                    .then(|| self.space.check_complete().err())?
                    .map(Err);
            };
            let (mut page, next) = match self.space.page(from) {
                Ok(read) => read,
                Err(error) => return Some(Err(error)),
            };

            let is_inside = |key: &Key| self.end.is_none_or(|end| *key < end);
            self.next = next.filter(is_inside);
            if self.next.is_none() {
                page.retain(|pattern| is_inside(&key(self.space.name(), &pattern.id)));
            }
            self.page = page.into_iter();
        }
        self.page.next().map(Ok)
    }
}

impl IntoIterator for &Space {
    type Item = Result<Pattern>;
    type IntoIter = Patterns;

    fn into_iter(self) -> Patterns {
        self.iter()
    }
}

impl FusedIterator for Patterns {}

impl Iterator for Patterns {
    type Item = Result<Pattern>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.page.len() == 0 {
            let read = match self.next.take() {
                Some(thread) => thread.join().unwrap_or_else(|panic| resume_unwind(panic)),
                None if let Some(from) = self.unread.take() => self.space.page(from),
                None if take(&mut self.must_check) => {
                    return self.space.check_complete().err().map(Err);
                }
                None => return None,
            };
            let (page, next) = match read {
                Ok(read) => read,
                Err(error) => {
                    self.must_check = false;
                    return Some(Err(error));
                }
            };

            self.page = page.into_iter();
            if let Some(from) = next {
                let space = self.space.clone();
                let read = environment::inherit(move || space.page(from));
                match thread::Builder::new().spawn(read) {
                    Ok(thread) => self.next = Some(thread),
                    Err(_) => self.unread = Some(from),
                }
            }
        }
        self.page.next().map(Ok)
    }
}

impl Drop for Patterns {
    fn drop(&mut self) {
        // Join the prefetch thread so that it does not keep the store open.
        drop(self.next.take().map(JoinHandle::join));
    }
}
