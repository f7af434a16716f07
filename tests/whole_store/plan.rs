//! The steps of a history, and how a seed chooses them. Any list of steps is a valid history.

use consilience_sim::Random;

pub const NODES: usize = 3;
pub const TENANTS: [&str; 2] = ["acme", "zenith"];
/// The number of an engine's topics in each tenant, and of the notes that users write there.
pub const TOPICS: usize = 2;

/// A node, a tenant, and what happens there.
pub type Step = (usize, usize, Action);

/// A number selects a topic, a note, another node, or one of the episodes or files that exist.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Action {
    /// The engine finds new episodes of a topic, and reports all that it has.
    Learn(usize),
    /// The engine finds an episode that another engine may have too.
    Overhear(usize),
    /// The engine changes its confidences without finding anything new.
    Reconsider,
    WriteNote(usize),
    /// Cites an episode that a note already has.
    CiteAgain(usize),
    RemoveNote(usize),
    EraseNote(usize),
    RemoveBelief(usize),
    RemoveForever(usize),
    /// Undoes the removals of a belief.
    BringBack(usize),
    EraseBelief(usize),
    /// Retracts an episode from one of the patterns that cite it.
    Retract(usize),
    Forget(usize),
    /// Deletes several episodes in one call, among others that were never stored.
    ForgetMany(usize),
    /// A retention job deletes all but this many of the newest episodes of the topics.
    Retain(usize),
    EraseTenant,
    DropTenant,
    /// Adds a dropped tenant again, and pulls it from a node.
    AddTenant(usize),
    /// Restarts with settings that name only the first tenant, or all tenants again.
    Place,
    Compact,
    Dump,
    /// Another process dumps the store, and the following steps happen between its lines.
    DumpSlowly(usize),
    Load(usize),
    Restore(usize),
    /// Restores one tenant from a backup of all.
    RestoreTenant(usize),
    /// Pulls all tenants from a node, or catches up. Nodes are partitioned unless a step syncs
    /// them.
    Pull(usize),
    /// Like `Pull` for a tenant's patterns or its tombstones, but cut after some responses.
    PullPartly(usize, usize),
    Exchange,
    Check,
    /// The tenant releases its caches as if it were idle. With `true`, it is read again at once.
    Release(bool),
    Restart,
    /// The process is killed after this many more changes to its log.
    Crash(usize),
    /// Leaves this many bytes for the log, or frees a disk that is full.
    FillDisk(usize),
    /// A few of the coming reads of the log fail.
    FailRead(usize),
    LoseIndex,
    LoseLogFile(usize),
    LoseLogFileAndIndex(usize),
    Repair,
    LoseStore,
}

/// One action of each kind, with its weight.
fn actions(random: &mut Random, node: usize) -> [(Action, usize); 39] {
    let topic = usize::from(random.percent(25));
    let peer = (node + 1 + random.below(NODES - 1)) % NODES;
    let any = random.below(60);
    [
        (Action::Pull(peer), 8),
        (Action::Check, 3),
        (Action::Learn(topic), 5),
        (Action::WriteNote(topic), 4),
        (Action::Overhear(any), 5),
        (Action::CiteAgain(any), 2),
        (Action::RemoveNote(topic), 2),
        (Action::EraseNote(topic), 2),
        (Action::RemoveBelief(topic), 2),
        (Action::RemoveForever(topic), 1),
        (Action::BringBack(topic), 2),
        (Action::EraseBelief(topic), 1),
        (Action::Retract(any), 5),
        (Action::Forget(any), 3),
        (Action::ForgetMany(any), 2),
        (Action::Retain(any % 5), 3),
        (Action::Reconsider, 2),
        (Action::EraseTenant, 1),
        (Action::DropTenant, 3),
        (Action::AddTenant(peer), 6),
        (Action::Place, 2),
        (Action::Compact, 2),
        (Action::Dump, 1),
        (Action::DumpSlowly(any % 4), 2),
        (Action::Load(any), 2),
        (Action::Restore(any), 1),
        (Action::RestoreTenant(any), 1),
        (Action::PullPartly(peer, any % 16), 3),
        (Action::Exchange, 4),
        (Action::Restart, 2),
        (Action::Crash(any % 8), 2),
        (Action::FillDisk(any * any), 2),
        (Action::FailRead(any), 3),
        (Action::LoseIndex, 2),
        (Action::LoseLogFile(any), 1),
        (Action::LoseLogFileAndIndex(any), 1),
        (Action::Repair, 1),
        (Action::LoseStore, 1),
        (Action::Release(any.is_multiple_of(3)), 4),
    ]
}

/// Kinds of action whose rules interact, and which a random subset would rarely have together.
const THEMES: [fn(Action) -> bool; 14] = {
    use Action::{
        AddTenant, BringBack, CiteAgain, Compact, Crash, DropTenant, Dump, DumpSlowly, EraseBelief,
        EraseNote, EraseTenant, FailRead, Forget, ForgetMany, Learn, LoseIndex,
        LoseLogFileAndIndex, Overhear, Reconsider, RemoveBelief, RemoveForever, RemoveNote,
        Restart, Restore, Retain, Retract, WriteNote,
    };
    [
        |action| matches!(action, Learn(_) | Overhear(_) | Retract(_)),
        |action| matches!(action, Learn(_) | Overhear(_) | Forget(_) | ForgetMany(_)),
        |action| matches!(action, Learn(_) | Overhear(_) | RemoveBelief(_) | Forget(_)),
        |action| {
            matches!(
                action,
                WriteNote(_) | EraseNote(_) | DropTenant | AddTenant(_)
            )
        },
        |action| matches!(action, Learn(_) | Reconsider | Retain(_)),
        |action| {
            matches!(
                action,
                Learn(_) | RemoveBelief(_) | RemoveForever(_) | Retain(_)
            )
        },
        |action| matches!(action, WriteNote(_) | Compact | LoseLogFileAndIndex(_)),
        |action| {
            matches!(
                action,
                Learn(_) | WriteNote(_) | EraseNote(_) | Restart | DumpSlowly(_) | Restore(_)
            )
        },
        |action| {
            matches!(
                action,
                WriteNote(_) | CiteAgain(_) | RemoveNote(_) | Learn(_)
            )
        },
        |action| matches!(action, Learn(_) | EraseBelief(_) | ForgetMany(_) | Compact),
        |action| matches!(action, Learn(_) | RemoveBelief(_) | Dump | Restore(_)),
        |action| {
            matches!(
                action,
                Learn(_) | RemoveBelief(_) | BringBack(_) | EraseBelief(_)
            )
        },
        |action| {
            matches!(
                action,
                Learn(_) | WriteNote(_) | RemoveNote(_) | EraseNote(_) | EraseTenant
            )
        },
        |action| {
            matches!(
                action,
                Learn(_) | WriteNote(_) | FailRead(_) | Restart | LoseIndex | Crash(_)
            )
        },
    ]
};

/// Each history has only some kinds of action, so that those meet often (swarm testing).
pub fn random_steps(seed: u64) -> Vec<Step> {
    let mut random = Random::new(seed);
    let theme = random.pick(&THEMES);
    let share = random.pick(&[5, 5, 25, 50, 80]);
    let mut kinds = Vec::new();
    for (kind, (action, weight)) in actions(&mut random, 0).into_iter().enumerate() {
        let is_enabled = match action {
            Action::Pull(_) | Action::Check => true,
            Action::Release(_) => random.percent(60),
            _ if theme(action) => true,
            Action::AddTenant(_) => kinds.last() == Some(&(kind - 1)),
            _ => random.percent(share),
        };
        if is_enabled {
            kinds.extend([kind].repeat(weight * random.pick(&[1, 1, 3])));
        }
    }

    let second_tenant = random.pick(&[0, 30]);
    let mobility = random.pick(&[15, 50, 50]);
    let mut node = 0;
    let mut steps = Vec::new();
    for _ in 0..random.between(30, 90) {
        if random.percent(mobility) {
            node = random.below(NODES);
        }
        let tenant = usize::from(random.percent(second_tenant));
        let kind = random.pick(&kinds);
        steps.push((node, tenant, actions(&mut random, node)[kind].0));
    }
    steps
}
