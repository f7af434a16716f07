//! The promises of the manual, and the nodes that must keep them.
//!
//! A successful call makes a promise on its node, and a successful sync passes it on. The oracle
//! waives a promise only where the manual does. It predicts values only for a subject that has seen
//! nothing but writes and syncs.

use std::collections::{BTreeMap, BTreeSet};

/// What an episode is about: a topic that engines report, or a note that users write.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Subject {
    Topic(usize),
    Note(usize),
    /// No engine has such an episode. It stands for one removal of a topic's belief.
    Removal(usize),
}

/// Episodes are numbered, and each has an id and words that no other has.
#[derive(Clone, Copy)]
pub struct Episode {
    pub tenant: usize,
    pub subject: Subject,
    pub step: u64,
    /// The node that had it first.
    pub node: usize,
}

/// One node's confidence in a pattern.
#[derive(Clone, Copy, PartialEq, PartialOrd, Debug)]
pub struct Opinion {
    pub confidence: f64,
    pub weight: u32,
}

impl Opinion {
    /// Derives the confidence from `choice`.
    pub fn new(choice: usize, weight: usize) -> Self {
        Self {
            confidence: [0.25, 0.875, 0.5, 0.125, 1.0, 0.625, 0.375][choice % 7],
            weight: weight.try_into().unwrap(),
        }
    }
}

const UUID_END: &str = "-5e1f-4c0d-9a7b-00c0ffee0000";

/// Ids have several forms, up to the greatest length. None contains another.
pub fn id_of(episode: usize) -> String {
    match episode % 7 {
        1 | 4 => format!("{episode:08x}{UUID_END}"),
        2 => format!("épisode {episode}/会話"),
        5 => format!("{:y<256}", format!("long{episode}")),
        _ => format!("episode{episode}x"),
    }
}

/// Whether a tombstone can record an episode as new evidence.
pub fn can_be_evidence(episode: usize) -> bool {
    id_of(episode).len() <= 250
}

pub fn words_of(episode: usize) -> String {
    format!("secret{episode}x")
}

pub fn number_of(id: &str) -> usize {
    match id.strip_suffix(UUID_END) {
        Some(digits) => usize::from_str_radix(digits, 16).unwrap(),
        None => id
            .trim_matches(|c: char| !c.is_ascii_digit())
            .parse()
            .unwrap(),
    }
}

/// A promise about one episode.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Promise {
    /// Its belief or note cites it.
    Kept,
    /// Its note cites it, because it was cited again, and no removal has seen that.
    CitedAgain,
    /// No belief or note cites it, because it was retracted or its note was removed.
    Removed,
    /// No belief cites it, because its belief was removed and has too little new evidence.
    Suppressed,
    /// It stands for such a removal, and no belief has the meaning of its topic.
    BeliefRemoved,
    /// No belief cites it, because its belief was erased.
    Excluded,
    /// If only this node has stored it, no belief cites it, because it is older than an erasure of
    /// its tenant.
    Cleared,
    /// No read shows it or its quote.
    Forgotten,
    /// Once the node also has the request, no file has the words of its note. If it
    /// [is traceless](Oracle::is_traceless), no file has its id or its quote either. Its words in
    /// a concurrent report or in the trash only have to go once all nodes have met.
    Erased,
    /// The node has that request, which outlasts the drop of a tenant.
    ErasureRequested,
}

/// The promises that a stale copy can undo, through a restore or a repair.
pub const REMOVALS: [Promise; 7] = [
    Promise::Cleared,
    Promise::Removed,
    Promise::Suppressed,
    Promise::BeliefRemoved,
    Promise::Excluded,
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
    /// The tenants' subjects that anything but writes and syncs may have changed.
    disturbed: BTreeSet<(usize, Subject)>,
    /// The tenants' subjects that have had deleted episodes. A deletion disturbs a subject less.
    with_deleted_episodes: BTreeSet<(usize, Subject)>,
    /// The only node whose writes may name an episode. `None` if there are several, or if such a
    /// write can have missed the episode's erasure.
    handlers: BTreeMap<usize, Option<usize>>,
    erased: BTreeSet<usize>,
    /// The episodes of the notes that were moved to the trash, which copies their words.
    pub trashed: BTreeSet<usize>,
    /// Whether all nodes have converged, and so have erased the concurrent copies too.
    pub have_all_met: bool,
}

impl Oracle {
    /// Whether the values of a subject follow from its writes alone.
    pub fn is_plain(&self, tenant: usize, subject: Subject) -> bool {
        self.is_plain_but_for_deletions(tenant, subject)
            && !self.with_deleted_episodes.contains(&(tenant, subject))
    }

    pub fn is_plain_but_for_deletions(&self, tenant: usize, subject: Subject) -> bool {
        !self.disturbed.contains(&(tenant, subject))
    }

    pub fn note_deletion(&mut self, episode: usize) {
        let Episode {
            tenant, subject, ..
        } = self.episodes[episode];
        self.with_deleted_episodes.insert((tenant, subject));
    }

    /// Whether only the engine of `node` has written an episode, and that node knows of its writes.
    pub fn is_only_of(&self, node: usize, episode: usize) -> bool {
        self.handlers.get(&episode) == Some(&Some(node))
    }

    pub fn disturb(&mut self, tenant: usize, subject: Subject) {
        self.disturbed.insert((tenant, subject));
    }

    /// The opinion that was written along with an episode of a note.
    pub fn opinion_in_note(&self, number: usize) -> Opinion {
        let Episode {
            tenant,
            subject,
            node,
            ..
        } = self.episodes[number];
        let mut own = self.episodes_of(tenant, Some(subject));
        own.retain(|other| *other <= number && self.episodes[*other].node == node);
        Opinion::new(number, own.len())
    }

    /// Whether an erasure has seen every write that names an episode.
    pub fn is_traceless(&self, episode: usize) -> bool {
        self.handlers.get(&episode) != Some(&None)
    }

    /// Records a write that may name an episode, by a node that does not know of its erasure.
    pub fn handle(&mut self, node: usize, episode: usize) {
        let handler = self.handlers.entry(episode).or_insert(Some(node));
        if *handler != Some(node) || self.erased.contains(&episode) {
            *handler = None;
        }
    }

    pub fn begin_erasure(&mut self, episodes: &[usize]) {
        self.erased.extend(episodes);
    }

    /// Records that any node may have writes that name these episodes.
    pub fn leave_traces(&mut self, episodes: &[usize]) {
        self.handlers
            .extend(episodes.iter().map(|episode| (*episode, None)));
    }

    /// Records that a node may have lost its own writes, which other nodes may still have.
    pub fn lose_writes(&mut self, node: usize) {
        for handler in self.handlers.values_mut() {
            *handler = handler.filter(|handler| *handler != node);
        }
    }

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
