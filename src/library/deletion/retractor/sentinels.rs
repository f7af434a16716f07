//! A copy in memory of the sentinels of one tombstone space, apart from the deletions that its
//! table has. Loading them writes nothing.

use std::sync::{Arc, Mutex};

use consilience_crdt::model::{PatternId, SpaceName};
use consilience_crdt::replica::Position;

use crate::concurrency::lock;
use crate::error::Result;
use crate::tombstone::{Erased, ErasedHeader, Salt, Sentinel, holds_digests};
use crate::writer::{Cursor, Writer};

pub struct Sentinels {
    /// The tombstone space, which may not exist.
    pub space: SpaceName,
    loaded: Mutex<Loaded>,
}

#[derive(Default)]
struct Loaded {
    /// The number of the space, which changes when it is dropped and added again.
    number: u16,
    /// The ends of the space and of its local writes when `header` was read.
    read_at: Option<(Position, Position)>,
    header: ErasedHeader,
    /// `erased` reflects all changes before this cursor.
    cursor: Option<Cursor>,
    erased: Arc<Erased>,
}

impl Sentinels {
    pub fn new(space: SpaceName) -> Self {
        Self {
            space,
            loaded: Mutex::default(),
        }
    }

    /// Returns the current header.
    pub fn header(&self, writer: &Writer) -> Result<ErasedHeader> {
        let mut loaded = lock(&self.loaded);
        let Some(view) = writer.space(&self.space) else {
            return Ok(ErasedHeader::default());
        };
        loaded.reset_unless_of(view.number);

        let ends = Some((view.end, view.written_until));
        if loaded.read_at != ends {
            let header = writer.get_readable(&self.space, &PatternId::new(ErasedHeader::ID)?)?;
            loaded.header = ErasedHeader::read(header.as_ref());
            loaded.read_at = ends;
        }
        Ok(loaded.header.clone())
    }

    /// Loads the sentinels. Returns the same `Arc` until a sentinel changes.
    pub fn erased(&self, writer: &Writer) -> Result<Arc<Erased>> {
        let mut loaded = lock(&self.loaded);
        loaded.reset_unless_of(writer.existing(&self.space)?.number);
        loaded.read_changes(writer, &self.space)?;
        Ok(loaded.erased.clone())
    }
}

impl Loaded {
    fn reset_unless_of(&mut self, number: u16) {
        if self.number != number {
            *self = Self::default();
            self.number = number;
        }
    }

    fn read_changes(&mut self, writer: &Writer, space: &SpaceName) -> Result<()> {
        let mut cursor = self.cursor;
        let mut ids = writer.changed_ids(space, &mut cursor)?;
        let salt = Salt::of(space);
        ids.retain(|id| holds_digests(id) && !salt.has_sentinel(id));
        let edits = writer.edits(space, &ids, self.cursor);
        let mut sentinels = Vec::new();
        for id in ids {
            let known = self.erased.sentinel(&id).zip(edits.get(&id));
            if let Some(edited) = known.and_then(|(old, edit)| old.edited(edit)) {
                sentinels.push((id, Some(edited)));
            } else if let Some(pattern) = writer.get_readable(space, &id)? {
                // A sentinel that has become unreadable keeps its effect.
                sentinels.push((id, Some(Sentinel::read(&pattern))));
            }
        }
        if !sentinels.is_empty() {
            self.erased = self.erased.updated(sentinels).into();
        }
        if let Some(cursor) = cursor.filter(|_| !self.erased.is_empty()) {
            writer.share_erased(space, cursor, &self.erased);
        }
        self.cursor = cursor;
        Ok(())
    }
}
