//! Makes a removal take effect once, although its call is repeated after the lock holder's death.
//!
//! The holder may have logged the removal without answering, and another process may have written
//! the pattern again since. So before the first attempt, the caller asks which entries each change
//! would remove. A repeat applies only the changes that still find one of those entries. The others
//! have been applied, and count as they would have in the lost answer.

use std::collections::BTreeSet;
use std::sync::Arc;

use consilience_crdt::model::{Dot, SpaceName};

use super::calls::{Call, Reply, Request};
use crate::error::Result;
use crate::writer::Writes;

/// A batch of changes that only remove, and the state of its attempts.
pub struct Removal<'a> {
    space: &'a SpaceName,
    changes: Writes,
    /// Builds the call that applies changes, and counts those that had an effect.
    request: &'a dyn Fn(SpaceName, Writes) -> Request<usize>,
    /// The entries that each change found before the first attempt in another process.
    first_seen: Option<Vec<BTreeSet<Dot>>>,
}

impl<'a> Removal<'a> {
    pub fn new(
        space: &'a SpaceName,
        changes: Writes,
        request: &'a dyn Fn(SpaceName, Writes) -> Request<usize>,
    ) -> Self {
        Self {
            space,
            changes,
            request,
            first_seen: None,
        }
    }

    /// Makes the first or a further attempt. `call` reaches one lock holder and never retries.
    /// `may_lose_reply` says whether that holder is another process.
    pub(super) fn attempt(
        &mut self,
        may_lose_reply: bool,
        call: &mut dyn FnMut(&Call) -> Result<Reply>,
    ) -> Result<usize> {
        let whole = (self.request)(self.space.clone(), self.changes.clone());
        let look = Call::removable(self.space.clone(), self.changes.clone());
        let Some(first_seen) = &self.first_seen else {
            if may_lose_reply {
                self.first_seen = Some(look.result(call(&look.call)?)?);
            }
            return whole.result(call(&whole.call)?);
        };

        let current = look.result(call(&look.call)?)?;
        // This call also marks the patterns that something else has removed in the meantime.
        let marks_removed = matches!(whole.call, Call::RemoveForever(..));
        let mut pending = Vec::new();
        for ((change, seen), current) in self.changes.iter().zip(first_seen).zip(current) {
            let takes_nothing = current.is_empty() && (seen.is_empty() || marks_removed);
            if takes_nothing || !seen.is_disjoint(&current) {
                pending.push(change.clone());
            }
        }

        let rest = (self.request)(self.space.clone(), Arc::new(pending));
        let found = first_seen.iter().filter(|seen| !seen.is_empty()).count();
        Ok(rest.result(call(&rest.call)?)?.max(found))
    }
}

#[cfg(test)]
mod tests {
    use consilience_crdt::model::{Change, EpisodeId, PatternId};
    use consilience_crdt::replica::Client;
    use itertools::iproduct;

    use super::super::calls::dispatch;
    use super::*;
    use crate::error::{Error, ErrorKind};
    use crate::writer::ReadMode;
    use crate::{Observation, Store};

    #[test]
    fn a_repeat_returns_the_first_answer_and_spares_what_was_written_after_the_removal() {
        let id = PatternId::new("tea").unwrap();
        let episodes = BTreeSet::from([EpisodeId::new("1").unwrap()]);
        let forget = |space, changes| Call::forget(space, changes, "ada".into());
        let kinds: [(_, &dyn Fn(_, _) -> _); 5] = [
            (Change::Remove(id.clone()), &Call::write),
            (Change::Remove(id.clone()), &forget),
            (Change::Remove(id.clone()), &Call::remove_forever),
            (Change::Retract(id.clone(), episodes), &Call::write),
            (Change::Withdraw(id), &Call::write),
        ];
        let flags = [false, true];
        for ((change, request), exists, is_logged, is_written_again) in
            iproduct!(kinds, flags, flags, flags)
        {
            let store = Store::in_memory().unwrap();
            let (space, local) = (store.space("s").unwrap(), store.local().unwrap());
            let observation = Observation::new("tea").episodes(["1"]).confidence(0.5);
            let write = || space.observe(observation.clone()).unwrap();
            let run = |call: &Call| {
                dispatch(
                    &local,
                    &mut Client::default(),
                    ReadMode::MayWrite,
                    call.clone(),
                )
            };
            if exists {
                write();
            }

            let mut removal = Removal::new(&space.name, vec![(change.clone(), 1)].into(), request);
            let mut dying = |call: &Call| {
                if !call.is_write() {
                    return run(call);
                }
                if is_logged {
                    run(call)?;
                }
                Err(Error::new(ErrorKind::Locked, "the holder has died"))
            };
            removal.attempt(true, &mut dying).unwrap_err();
            if is_written_again {
                write();
            }
            let count = removal.attempt(false, &mut |call| run(call)).unwrap();

            let is_whole = matches!(space.get("tea").unwrap(),
                Some(tea) if tea.confidence.is_some() && !tea.episodes.is_empty());
            let is_new = is_written_again && (is_logged || !exists);
            assert_eq!(
                (count, is_whole),
                (usize::from(exists), is_new),
                "{change:?} {exists} {is_logged} {is_written_again}"
            );
        }
    }
}
