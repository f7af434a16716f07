//! The promises of the manual, and the nodes that must keep them.
//!
//! A successful call makes a promise on its node, and a successful sync passes it on. The oracle
//! never predicts a state. It only waives a promise where the manual does.

use std::collections::BTreeSet;

/// What an episode is about: a topic that engines report, or a note that users write.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Subject {
    Topic(usize),
    Note(usize),
}

/// Episodes are numbered, and each has an id and words that no other has.
#[derive(Clone, Copy)]
pub struct Episode {
    pub tenant: usize,
    pub subject: Subject,
    pub step: u64,
}

pub fn id_of(episode: usize) -> String {
    format!("episode{episode}x")
}

pub fn words_of(episode: usize) -> String {
    format!("secret{episode}x")
}

pub fn number_of(id: &str) -> usize {
    id.trim_matches(char::is_alphabetic).parse().unwrap()
}

/// A promise about one episode.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Promise {
    /// Its belief or note cites it.
    Kept,
    /// No belief or note cites it, because it was retracted or its note was removed.
    Removed,
    /// No belief cites it, because its belief was removed and has no new evidence.
    Suppressed,
    /// No read shows it or its quote.
    Forgotten,
    /// No file has its words, once the node also has the request.
    Erased,
    /// The node has that request, which outlasts the drop of a tenant.
    ErasureRequested,
}

/// The promises that a stale copy can undo, through a restore or a repair.
pub const REMOVALS: [Promise; 4] = [
    Promise::Removed,
    Promise::Suppressed,
    Promise::Erased,
    Promise::ErasureRequested,
];

/// What a node, a backup or the shared folder is known to have received.
pub type Promises = BTreeSet<(Promise, usize)>;

#[derive(Default)]
pub struct Oracle {
    pub episodes: Vec<Episode>,
    /// The promises that no longer hold anywhere, whenever they are made.
    waived: Promises,
    /// Like `waived`, for the past and future episodes of a tenant's subject.
    waived_subjects: BTreeSet<(Promise, usize, Subject)>,
}

impl Oracle {
    /// The episodes so far of a tenant, or of one of its subjects.
    pub fn episodes_of(&self, tenant: usize, subject: Option<Subject>) -> Vec<usize> {
        let matches = |number: &usize| {
            let episode = self.episodes[*number];
            episode.tenant == tenant && subject.is_none_or(|subject| subject == episode.subject)
        };
        (0..self.episodes.len()).filter(matches).collect()
    }

    pub fn waive(&mut self, promises: &[Promise], episodes: &[usize]) {
        for promise in promises {
            self.waived
                .extend(episodes.iter().map(|episode| (*promise, *episode)));
        }
    }

    pub fn waive_subject(&mut self, promise: Promise, tenant: usize, subject: Subject) {
        self.waived_subjects.insert((promise, tenant, subject));
    }

    /// Limits the waivers of subjects to the episodes so far. Returns the tenants and subjects
    /// whose evidence did not have to be kept.
    pub fn end_waivers_of_subjects(&mut self) -> Vec<(usize, Subject)> {
        let mut unkept = Vec::new();
        for (promise, tenant, subject) in std::mem::take(&mut self.waived_subjects) {
            self.waive(&[promise], &self.episodes_of(tenant, Some(subject)));
            if promise == Promise::Kept {
                unkept.push((tenant, subject));
            }
        }
        unkept
    }

    /// Those of `promises` that concern a tenant and still hold.
    pub fn binding(&self, promises: &Promises, tenant: usize) -> Promises {
        let holds = |&(promise, number): &(Promise, usize)| {
            let episode = self.episodes[number];
            episode.tenant == tenant
                && !self.waived.contains(&(promise, number))
                && !self
                    .waived_subjects
                    .contains(&(promise, tenant, episode.subject))
        };
        promises.iter().copied().filter(holds).collect()
    }

    /// Those of `promises` that travel with the patterns and tombstones of a tenant.
    pub fn replicated(&self, promises: &Promises, tenant: usize) -> Promises {
        let mut promises = self.binding(promises, tenant);
        promises.retain(|(promise, _)| *promise != Promise::ErasureRequested);
        promises
    }
}
