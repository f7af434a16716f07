//! What a client remembers about its peer between messages.

use super::message::{Abridgement, Piece, Request, UNEXPECTED, VersionRow};
use super::server::LIST_MAX;
use crate::model::codec::Sequence;
use crate::replica::error::{Error, Result};
use crate::replica::state::AnyReplica;
use crate::replica::storage::{Position, State};

/// A state whose last piece has arrived.
pub(super) enum Received {
    Whole(State),
    Abridged(State, Abridgement),
}

/// Per-connection state, shared by pulls and catch-ups.
#[derive(Default)]
pub(super) struct Peer {
    /// The peer knows the version vector that this replica had at this position of the log.
    sent_until: Option<Position>,
    /// A partly reassembled state. Its size has no limit, because that of a merge has none.
    pub partial: Option<State>,
    /// Whether the peer had the damage flag when it was last asked.
    pub is_damaged: bool,
    /// The events from the peer that were new, until the caller takes the count.
    pub new_events: u64,
    /// The fetched states of committed catch-ups, until the caller takes the count.
    pub fetched_patterns: u64,
    /// Whether a catch-up has stored something that the next one reuses, until the caller asks.
    pub has_fetched: bool,
}

impl Peer {
    /// Whether the peer knows a version vector that this replica has had.
    pub fn knows_vector(&self) -> bool {
        self.sent_until.is_some()
    }

    /// Records that the peer has forgotten this replica's version vector.
    pub fn forget_vector(&mut self) {
        self.sent_until = None;
    }

    /// The rows that have changed since the peer learned the version vector. `None` if any row may
    /// be new to it.
    pub fn changed_rows(&self, replica: &AnyReplica) -> Result<Option<Vec<VersionRow>>> {
        match self.sent_until {
            Some(position) => replica.rows_changed_since(position),
            None => Ok(None),
        }
    }

    /// Splits the rows that the peer does not know into messages. The caller must send them,
    /// because the peer now counts as knowing the version vector.
    pub fn send_rows(&mut self, replica: &AnyReplica, rows: &[VersionRow]) -> Vec<Vec<VersionRow>> {
        self.sent_until = Some(replica.storage.log_end());
        rows.chunks(LIST_MAX).map(<[_]>::to_vec).collect()
    }

    /// Precedes `request` with the rows that the peer does not know.
    pub fn with_rows(&mut self, replica: &AnyReplica, request: Request) -> Result<Vec<Request>> {
        let rows = match self.changed_rows(replica)? {
            Some(rows) => rows,
            None => replica.rows()?,
        };
        let chunks = self.send_rows(replica, &rows).into_iter();
        Ok(chunks.map(Request::Versions).chain([request]).collect())
    }

    /// Decodes pieces and yields each state that they complete.
    pub fn states(&mut self, pieces: &[u8]) -> impl Iterator<Item = Result<Received>> {
        let pieces = Sequence::<Piece>::new(pieces);
        pieces.filter_map(|piece| {
            piece
                .map_err(Error::from)
                .and_then(|piece| self.add(piece))
                .transpose()
        })
    }

    /// Adds a piece to the state being reassembled, and returns the state after its last piece.
    fn add(&mut self, piece: Piece) -> Result<Option<Received>> {
        let Piece {
            state: next,
            continues,
            abridgement,
        } = piece;

        let state = match self.partial.take() {
            None => next,
            Some(state) if state.pattern != next.pattern => return Err(UNEXPECTED),
            Some(mut state) => {
                state.entries.extend(next.entries);
                state.contents.extend(next.contents);
                state
            }
        };

        Ok(match (continues, abridgement) {
            (true, Some(_)) => return Err(UNEXPECTED),
            (true, None) => {
                self.partial = Some(state);
                None
            }
            (false, Some(abridgement)) => Some(Received::Abridged(state, abridgement)),
            (false, None) => Some(Received::Whole(state)),
        })
    }
}
