//! Bounds the memory for the rows of peers' version vectors that this node does not have.
//!
//! While this node is behind, a peer sends each row only once, so the server keeps it. A node that
//! joins an old cluster can receive more unknown rows than its budget allows. It then **postpones**
//! further spaces: it discards their rows, and answers their pulls as busy. Its own pulls meanwhile
//! make the rows known. Once the rest fit, the stream is reset, so that the peer sends them again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use consilience_crdt::model::SpaceName;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::net::transport::channel::ROWS_MAX;

/// The longest time for which a space stays postponed although its rows are known. The counts of
/// the others can be out of date, if the peer no longer pulls them.
const NEEDLESS_DELAY_MAX: Duration = Duration::from_secs(600);

/// The lengths of the two version vectors of a space.
#[derive(Clone, Copy)]
pub struct Rows {
    pub ours: usize,
    pub theirs: usize,
}

impl Rows {
    fn unknown(self) -> usize {
        self.theirs.saturating_sub(self.ours)
    }
}

/// The share of one inbound stream in the budget.
pub struct RowBudget {
    shared: Arc<Semaphore>,
    /// One permit for each unknown row.
    reserved: BTreeMap<SpaceName, OwnedSemaphorePermit>,
    postponed: BTreeMap<SpaceName, Rows>,
    /// When the stream is reset at the latest.
    deadline: Option<Instant>,
}

impl RowBudget {
    pub fn new(shared: Arc<Semaphore>) -> Self {
        Self {
            shared,
            reserved: BTreeMap::new(),
            postponed: BTreeMap::new(),
            deadline: None,
        }
    }

    pub fn is_postponed(&self, space: &SpaceName) -> bool {
        self.postponed.contains_key(space)
    }

    /// Adjusts the reservation of a space, or postpones the space if its rows do not fit.
    pub fn update(&mut self, space: &SpaceName, rows: Rows) {
        if let Some(postponed) = self.postponed.get_mut(space) {
            postponed.ours = rows.ours;
            if postponed.unknown() == 0 {
                self.deadline
                    .get_or_insert(Instant::now() + NEEDLESS_DELAY_MAX);
            }
            return;
        }

        self.reserved.remove(space);
        let permits = u32::try_from(rows.unknown()).unwrap_or(u32::MAX);
        match self.shared.clone().try_acquire_many_owned(permits) {
            Ok(permit) => drop(self.reserved.insert(space.clone(), permit)),
            Err(_) => drop(self.postponed.insert(space.clone(), rows)),
        }
    }

    /// Whether a new stream could serve the postponed spaces, or a good part of them. Two nodes
    /// that postpone each other's spaces would never have the budget for all.
    pub fn should_reset(&self) -> bool {
        if self
            .deadline
            .is_some_and(|deadline| deadline <= Instant::now())
        {
            return true;
        }
        let needed: usize = self.postponed.values().map(|rows| rows.unknown()).sum();
        !self.postponed.is_empty() && self.shared.available_permits() >= needed.min(ROWS_MAX / 2)
    }
}
