//! Compares patterns that are stored in tiny blocks with plain entries, and cuts the power after
//! every row that the index writes.

use std::collections::BTreeSet;
use std::error::Error;
use std::sync::{Arc, Mutex};

use consilience::lock;
use consilience::storage::{
    Batch, Detail, Disk, Index, SpaceReplica, SpaceStorage, TemporaryFiles, is_of_episodes,
};
use consilience_crdt::model::{
    Author, Change, Embedding, Entries, EpisodeId, Event, Hash4, NewDescription, Observation,
    Parts, PatternId, Ratio, Removed, ReplicaId, SpaceName,
};
use consilience_crdt::replica::{
    Client, Memory, Next, Replica, Request, Rule, Storage, pull_with, without,
};
use consilience_sim::{CrashingIndex, Random};

use crate::support::{self, episodes, label, pattern, replica, seeds, text};

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;

const PATTERNS: [&str; 3] = ["p", "q", "r"];
/// The key of the index's position, which a cleared index does not have.
const POSITION: &[u8] = &[8, 0, 0];
/// Where the key of a row of episodes has its kind, and the kinds that belong to one pattern.
const KIND_AT: usize = 5;
const BLOCK: u8 = 2;
const SAMPLE: u8 = 3;
/// The length of such a key up to the end of the pattern's key.
const BLOCK_PREFIX: usize = 24;

fn is_block(key: &[u8]) -> bool {
    is_of_episodes(key) && key[KIND_AT] == BLOCK
}

fn space() -> SpaceName {
    SpaceName::new("space").unwrap()
}

/// A replica on the real storage code.
struct Node {
    files: TemporaryFiles,
    index: CrashingIndex,
    disk: Arc<Mutex<Disk>>,
    replica: SpaceReplica,
    was_rebuilt: bool,
}

impl Node {
    fn new() -> Self {
        let mut node = Self::open(TemporaryFiles::default(), CrashingIndex::default(), 1).unwrap();
        node.write(&Change::CiteMissing(pattern("first"), episodes(&["e"])));
        node.index.sync().unwrap();
        node
    }

    fn open(files: TemporaryFiles, index: CrashingIndex, seed: u64) -> Result<Self> {
        let disk = Disk::open(Arc::new(files.clone()), Arc::new(index.clone()))?;
        let was_rebuilt = index.get(POSITION)?.is_none();
        let disk = Arc::new(Mutex::new(disk));
        let storage = SpaceStorage::open(disk.clone(), &space())?;
        let mut random = Random::new(seed);
        let random = Box::new(move || random.number());
        let mut replica = Replica::open("space", ReplicaId(1), storage, random)?;
        replica.merge_all()?;
        lock(&disk).commit()?;
        Ok(Self {
            files,
            index,
            disk,
            replica,
            was_rebuilt,
        })
    }

    fn after_power_cut(&self, rows: usize, seed: u64) -> Result<Self> {
        Self::open(self.files.copy(), self.index.after_crash(rows), seed)
    }

    fn commit(&self) {
        lock(&self.disk).commit().unwrap();
    }

    fn write(&mut self, change: &Change) {
        self.replica.write(change, 1).unwrap();
        self.commit();
    }

    /// Returns the keys and rows of all blocks, samples, tables and shared counts.
    fn rows_of_episodes(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut rows = Vec::new();
        let mut visit = |key: &[u8], row: &[u8]| {
            rows.extend(is_of_episodes(key).then(|| (key.to_vec(), row.to_vec())));
            Ok(true)
        };
        self.index.scan(&[], &[], &mut visit).unwrap();
        rows
    }

    /// Returns the keys and rows of all blocks.
    fn blocks(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut blocks = self.rows_of_episodes();
        blocks.retain(|(key, _)| is_block(key));
        blocks
    }

    /// Fails unless the committed patterns are those of `model`, every block has a head, and the
    /// table and the counts agree with the patterns.
    fn compare(&self, model: &Replica<Memory>) -> Result {
        let reader = lock(&self.disk).reader();
        let mut orphans = self.blocks();
        for id in PATTERNS.map(pattern) {
            let key = model.key(&id);
            let expected = model.entries(&id)?;
            let stored = reader.pattern(0, &key, Detail::Entries)?;
            if stored.map_or_default(|stored| stored.entries) != expected {
                return Err(format!("{id} has other entries").into());
            }
            if let Some(head) = reader.head(0, &key)? {
                assert_eq!(head.episode_count, expected.episodes().len());
                orphans.retain(|(block, _)| !block[..BLOCK_PREFIX].ends_with(&key.0));
            }
        }
        if !orphans.is_empty() {
            return Err("a block has no head".into());
        }
        if !reader.has_derived_rows(0, &space())? {
            return Err("a derived row is wrong".into());
        }

        let keys = PATTERNS.map(|id| model.key(&pattern(id))).to_vec();
        let mut cited = BTreeSet::new();
        for id in PATTERNS.map(pattern) {
            cited.extend(model.entries(&id)?.episodes());
        }
        let sought = &cited | &episodes(&["0", "7", "é9", "absent"]);
        assert_eq!(
            reader.cited(0, &space(), &[(keys.clone(), &sought)])?,
            [cited.clone()]
        );
        assert_eq!(reader.count_episodes(0, &space(), &[keys])?, [cited.len()]);
        Ok(())
    }
}

/// A description with which the table lists even a small pattern of an engine.
fn with_embedding() -> NewDescription {
    NewDescription {
        embedding: Embedding::f32(&[1.0, 0.0]).ok(),
        ..label("d")
    }
}

/// A node, the same replica with plain entries, and a peer that writes concurrently.
struct History {
    node: Node,
    model: Replica<Memory>,
    peer: Replica<Memory>,
    random: Random,
    now: u64,
    /// Whether the unsynced rows include a change that recovery may be unable to undo.
    may_rebuild: bool,
}

impl History {
    fn new(seed: u64) -> Self {
        let mut node = Node::new();
        let mut model = replica(2);
        model.pull_from(&mut node.replica).unwrap();
        Self {
            node,
            model,
            peer: replica(3),
            random: Random::new(seed),
            now: 1,
            may_rebuild: false,
        }
    }

    fn change(&mut self) -> Change {
        let random = &mut self.random;
        let id = pattern(PATTERNS[random.pick(&[0, 0, 0, 0, 0, 0, 1, 1, 2])]);
        let count = random.pick(&[0, 1, 1, 2, 2, 3, 5, 8, 24]);
        // Some ids are UUIDs, and some are flags of a tombstone.
        let uuid = "67e55044-10b1-426f-9247-bb680e5fe0c";
        let mut episode = || {
            let prefix = random.pick(&["", "", "", "é", "\0kept-", uuid]);
            EpisodeId::new(&format!("{prefix}{}", random.below(14))).unwrap()
        };
        let named = (0..count).map(|_| episode()).collect();

        match random.below(50) {
            0 => Change::Remove(id),
            1 | 2 => Change::Withdraw(id),
            3 => {
                let entries = self.model.entries(&id).unwrap();
                let dots = entries.iter().map(|(dot, _)| dot.clone());
                Change::Undo(id, dots.filter(|_| random.percent(30)).collect())
            }
            4..16 => Change::Retract(id, named),
            16..28 => Change::CiteMissing(id, named),
            _ => Change::Observe(Observation {
                pattern: id,
                episodes: named,
                description: [text("a"), with_embedding(), label("c")]
                    .get(random.below(6))
                    .cloned(),
                opinion: random.percent(60).then_some((Some(Ratio::ONE), Ratio::ONE)),
                weight: None,
                at: random.percent(20).then(|| random.between(0, 60)),
            }),
        }
    }

    /// Writes to the node, and checks that a plan against all entries has the same effect.
    fn write(&mut self, change: &Change, is_engine: bool) -> Result {
        self.now += 1;
        let mut expected = self.model.entries(change.pattern())?;
        let author = Author {
            is_engine,
            ..ReplicaId(1).into()
        };
        let plan = change.plan(change.digests(), &expected, author, |_| false, self.now)?;
        let events = if is_engine {
            self.node.replica.report(change, self.now)?
        } else {
            self.node.replica.write(change, self.now)?
        };

        assert_eq!(events.len(), usize::from(plan.is_some()), "{change:?}");
        for (event, plan) in events.into_iter().zip(plan) {
            self.may_rebuild |= event.removes.iter().any(|(dot, removed)| {
                removed.parts == Parts::All && !expected.get(dot).unwrap().episodes.is_empty()
            });
            self.model.apply(&event)?;
            let hash = Hash4::UNKNOWN;
            let removes = plan.removes.into_iter();
            let removes = removes.map(|(dot, parts)| (dot, Removed { hash, parts }));
            expected.apply(&Event {
                writes: plan.writes,
                removes: removes.collect(),
                ..event
            });
        }
        assert_eq!(self.model.entries(change.pattern())?, expected);
        Ok(())
    }

    /// Pulls the peer's events, or merges its states with a commit before each step.
    fn pull(&mut self, is_merge: bool) -> Result {
        self.may_rebuild = true;
        if is_merge {
            self.peer.rewrite_log()?;
        }
        self.model.pull_from(&mut self.peer)?;

        let mut client = Client::default();
        pull_with(&mut self.peer, |response| match response {
            None => client.pull(&self.node.replica),
            Some(response) => client.receive(&mut self.node.replica, response),
        })?;
        while self.node.replica.is_merging() {
            self.node.commit();
            self.node.replica.merge_next(1)?;
        }
        Ok(())
    }

    /// Renames the events of the actor that has written the first entry of a pattern.
    fn fork(&mut self) -> Result {
        let entries = self.model.entries(&pattern("p"))?;
        let mut dots = entries.iter().map(|(dot, _)| dot);
        // Renamed events have the counter 1, and are never renamed again.
        let actor = dots.find(|dot| dot.counter > 1).map(|dot| dot.actor);
        self.may_rebuild = true;
        self.node.replica.add_forks(actor)?;
        self.model.add_forks(actor)?;
        Ok(self.peer.add_forks(actor)?)
    }

    /// Rewrites the log as an erasure does. No pattern that is gone or small may then have a row.
    fn erase(&mut self) -> Result {
        let mut rewrite = self.node.replica.cut_log()?;
        self.node.replica.select_until(&mut rewrite, u64::MAX)?;
        while self.node.replica.rewrite_next(&mut rewrite)? {}
        self.cut_power_after_every_row()?;
        self.node.replica.rewrite_log()?;

        self.node.commit();
        let reader = lock(&self.node.disk).reader();
        for id in PATTERNS.map(pattern) {
            let key = self.model.key(&id);
            let is_large = reader.head(0, &key)?.is_some();
            for (row, _) in self.node.rows_of_episodes() {
                let is_own = [BLOCK, SAMPLE].contains(&row[KIND_AT])
                    && row[..BLOCK_PREFIX].ends_with(&key.0);
                assert!(is_large || !is_own, "{row:?}");
            }
        }
        Ok(())
    }

    /// Recovers from every prefix of the unsynced rows, and goes on from one of them.
    fn cut_power_after_every_row(&mut self) -> Result {
        self.node.commit();
        self.node.compare(&self.model)?;
        let rows = self.node.index.unsynced();
        let deletes_blocks = rows.iter().any(|(key, row)| is_block(key) && row.is_none());
        for kept in 0..=rows.len() {
            let recovered = self.node.after_power_cut(kept, 0)?;
            recovered.compare(&self.model)?;
            assert_eq!(recovered.replica.root()?, self.model.root()?);
            if recovered.was_rebuilt && !deletes_blocks && !self.may_rebuild {
                return Err("the index has lost episodes, and had to be rebuilt".into());
            }
        }

        if self.random.percent(50) {
            let kept = self.random.below(rows.len() + 1);
            self.node = self.node.after_power_cut(kept, self.random.number())?;
        }
        self.may_rebuild = false;
        Ok(self.node.index.sync()?)
    }

    fn step(&mut self) -> Result {
        let change = self.change();
        match self.random.below(100) {
            0..30 => self.write(&change, false)?,
            30..45 => self.write(&change, true)?,
            45..65 => drop(self.peer.write(&change, self.now)?),
            65..73 => drop(self.peer.pull_from(&mut self.model)?),
            73..80 => self.pull(false)?,
            80..88 => self.pull(true)?,
            88..92 => self.fork()?,
            92..95 => self.erase()?,
            _ => assert_eq!(self.node.replica.root()?, self.model.root()?),
        }

        match self.random.below(3) {
            0 => self.cut_power_after_every_row()?,
            1 => self.node.commit(),
            // The next step joins the same commit.
            _ => {}
        }
        Ok(())
    }

    /// Compares what applications read.
    fn compare_reads(&mut self) -> Result {
        self.node.commit();
        let writer = support::writer(self.node.files.copy(), self.node.index.copy());
        for id in PATTERNS.map(pattern) {
            let whole = self.model.get(&id)?;
            assert_eq!(writer.get(&space(), &id)?, whole);

            let Some(whole) = whole else { continue };
            for sought in episodes(&["0", "12", "7", "é9", "\u{1}"]) {
                let excerpt = self.node.replica.excerpt(&id, &[sought.clone()].into())?;
                let found = |all: &BTreeSet<EpisodeId>| {
                    let is_flag = |id: &&EpisodeId| id.as_str().starts_with('\0');
                    let flags: Vec<_> = all.iter().filter(is_flag).cloned().collect();
                    let has_evidence = sought == "\u{1}" && all.len() > flags.len();
                    (all.contains(&sought), flags, has_evidence)
                };
                assert_eq!(found(&excerpt.unwrap().episodes), found(&whole.episodes));
            }
        }
        Ok(())
    }
}

fn run(seed: u64) -> Result {
    let mut history = History::new(seed);
    for _ in 0..40 {
        history.step()?;
    }
    history.compare_reads()
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn blocks_equal_plain_entries_after_random_changes_and_power_cuts() {
    for seed in seeds(4, 200) {
        run(seed).unwrap();
    }
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn the_random_changes_catch_a_planted_bug_in_each_rule_of_recovery() {
    for (rule, symptom) in [
        (Rule::BlocksFirst, "had to be rebuilt"),
        (Rule::RepairTorn, "do not match its head"),
        (Rule::VerifyRollback, "has other entries"),
        (Rule::DeriveTorn, "a derived row is wrong"),
    ] {
        let mut errors = (1..30).filter_map(|seed| without(Some(rule), || run(seed)).err());
        let is_caught = errors.any(|error| error.to_string().contains(symptom));
        assert!(is_caught, "{rule:?}");
    }
}

fn cite(id: &PatternId, numbers: impl IntoIterator<Item = usize>) -> Change {
    let episode = |number| EpisodeId::new(&format!("{number:03}")).unwrap();
    Change::CiteMissing(id.clone(), numbers.into_iter().map(episode).collect())
}

#[test]
fn a_conversion_a_new_block_a_merge_and_a_fork_survive_a_power_cut_after_every_row() -> Result {
    let id = pattern("p");
    let mut history = History::new(1);
    let mut blocks = Vec::new();
    for numbers in [vec![10, 50, 90], vec![20, 40, 60, 80], (41..48).collect()] {
        history.write(&cite(&id, numbers), false)?;
        assert!(!history.may_rebuild);
        history.cut_power_after_every_row()?;
        blocks.push(history.node.blocks().len());
    }
    assert!(blocks[0] == 0 && blocks[1] > 1 && blocks[2] > blocks[1]);

    history.peer.write(&cite(&id, (5..100).step_by(10)), 1)?;
    history.pull(true)?;
    history.cut_power_after_every_row()?;
    history.fork()?;
    history.cut_power_after_every_row()?;
    assert_eq!(history.node.replica.forks().len(), 1);
    assert_eq!(history.node.replica.entries(&id)?.episodes().len(), 23);
    Ok(())
}

#[test]
fn a_fork_that_deletes_all_blocks_of_a_pattern_survives_a_power_cut_after_every_row() -> Result {
    let id = pattern("p");
    let mut history = History::new(1);
    history.write(&cite(&id, 0..8), false)?;
    let retracted = episodes(&["001", "002", "003", "004", "005", "006", "007"]);
    history.write(&Change::Retract(id, retracted), false)?;
    history.node.commit();
    history.node.index.sync()?;
    assert_ne!(history.node.blocks(), []);

    // The fork rewrites the pattern, which now fits in one row.
    history.fork()?;
    history.cut_power_after_every_row()?;
    assert_eq!(history.node.blocks(), []);
    Ok(())
}

/// Returns a node with a large pattern whose digest is stale, and the entries of that pattern.
fn with_large_pattern() -> (Node, Entries) {
    let mut node = Node::new();
    node.write(&cite(&pattern("p"), 0..12));
    node.write(&cite(&pattern("p"), [12]));
    let entries = node.replica.entries(&pattern("p")).unwrap();
    (node, entries)
}

/// Rewrites a sealed block by retracting an episode and citing it again. Returns its old row.
fn outdate_last_block(node: &mut Node) -> (Vec<u8>, Vec<u8>) {
    let outdated = node.blocks().pop().unwrap();
    node.write(&Change::Retract(pattern("p"), episodes(&["011"])));
    node.write(&cite(&pattern("p"), [11]));
    assert!(!node.blocks().contains(&outdated));
    outdated
}

#[test]
fn a_deleted_or_outdated_block_reaches_no_peer_as_a_removal() -> Result {
    let (mut node, _) = with_large_pattern();
    let id = pattern("p");
    let outdated = outdate_last_block(&mut node);
    node.write(&cite(&id, [13]));
    let mut peer = replica(2);
    peer.pull_from(&mut node.replica)?;
    // The peer can only get the next episode by merging states.
    node.write(&cite(&id, [14]));
    node.replica.rewrite_log()?;
    let expected = node.replica.entries(&id)?;

    let deletions = node.blocks().into_iter().map(|(key, _)| (key, None));
    for (key, row) in deletions.chain([(outdated.0, Some(outdated.1.into()))]) {
        let mut damaged = Node::open(node.files.copy(), node.index.copy(), 2)?;
        damaged.index.apply(&Batch::from([(key.into(), row)]))?;

        let writer = support::writer(damaged.files.copy(), damaged.index.copy());
        let read = writer.get(&space(), &id)?.unwrap();
        assert_eq!(read.episodes, expected.episodes());

        let mut peer = support::resume(&peer, 3);
        peer.pull_from(&mut damaged.replica).unwrap_err();
        assert_eq!(peer.entries(&id)?.episodes().len(), 14);
        let mut reopened = Node::open(damaged.files, damaged.index, 4)?;
        peer.pull_from(&mut reopened.replica)?;
        assert_eq!(peer.entries(&id)?, expected);
    }
    Ok(())
}

#[test]
fn recovery_does_not_take_a_deleted_or_outdated_block_for_an_interrupted_write() -> Result {
    let id = pattern("p");
    let retraction = Change::Retract(id.clone(), episodes(&["000", "001"]));
    for pending in [cite(&id, [13]), retraction] {
        let (mut node, _) = with_large_pattern();
        let outdated = outdate_last_block(&mut node);
        node.index.sync()?;
        let blocks = node.blocks();
        node.write(&pending);

        let deletions = blocks.into_iter().map(|(key, _)| (key, None));
        for (key, row) in deletions.chain([(outdated.0, Some(outdated.1.into()))]) {
            // The position is the last row, and recovery has nothing to do once it is written.
            for kept in 0..node.index.unsynced().len() {
                let index = node.index.after_crash(kept);
                index.apply(&Batch::from([(key.clone().into(), row.clone())]))?;
                let recovered = support::writer(node.files.copy(), index);
                assert_eq!(recovered.get(&space(), &id)?, node.replica.get(&id)?);
                let entries = recovered.run(&space(), |replica| replica.entries(&pattern("p")))?;
                assert_eq!(entries, node.replica.entries(&id)?);
            }
        }
    }
    Ok(())
}

#[test]
fn a_merge_that_restores_a_lost_pattern_survives_a_power_cut_after_every_row() -> Result {
    let (mut node, _) = with_large_pattern();
    let id = pattern("p");
    let mut peer = replica(2);
    peer.pull_from(&mut node.replica)?;
    peer.write(&cite(&id, [13]), 1)?;
    peer.rewrite_log()?;
    node.replica.lose(peer.key(&id))?;
    node.replica.rewrite_log()?;

    // The first pull sets the damage flag. Its snapshot and the merge end up in one commit.
    node.replica.pull_from(&mut peer)?;
    node.replica.pull_from(&mut peer)?;
    node.commit();
    for kept in 0..=node.index.unsynced().len() {
        let recovered = node.after_power_cut(kept, 2)?;
        recovered.compare(&peer)?;
        assert!(recovered.replica.lost().is_empty());
    }
    Ok(())
}

#[test]
fn pulls_leave_out_a_suspended_root_until_it_is_resumed() -> Result {
    let (mut node, entries) = with_large_pattern();
    let mut peer = replica(2);
    peer.pull_from(&mut node.replica)?;
    assert_eq!(peer.entries(&pattern("p"))?, entries);
    assert!(
        node.after_power_cut(usize::MAX, 2)?
            .replica
            .is_root_suspended()
    );

    let mut sends_root = |client: &mut Client, node: &mut Node| {
        let mut has_root = false;
        pull_with(&mut peer, |response| {
            let next = match response {
                None => client.pull(&node.replica),
                Some(response) => client.receive(&mut node.replica, response),
            };
            if let Ok(Next::Send(requests)) = &next {
                has_root |= matches!(
                    requests[0],
                    Request::Check { root: Some(_), .. } | Request::Pull { root: Some(_), .. }
                );
            }
            next
        })
        .unwrap();
        has_root
    };

    let mut client = Client::default();
    assert!(!sends_root(&mut client, &mut node));
    assert_eq!(node.replica.known_root(), None);
    // Computing the root for another purpose does not resume it.
    node.replica.root()?;
    assert!(!sends_root(&mut client, &mut node));

    // A few pulls carry the root, although the pattern has changed again and the peer is behind.
    node.replica.resume_root();
    node.write(&cite(&pattern("p"), [13]));
    let pulls = [(); 6].map(|()| sends_root(&mut client, &mut node));
    assert_eq!(pulls, [true, true, true, true, false, false]);
    Ok(())
}

#[test]
fn a_server_compares_a_root_although_its_own_is_suspended() -> Result {
    let (mut node, entries) = with_large_pattern();
    let mut peer = replica(2);
    peer.pull_from(&mut node.replica)?;
    let loss = consilience_crdt::replica::IndexChange::Pattern(peer.key(&pattern("p")), None);
    peer.storage_mut().apply(vec![loss])?;

    let mut peer = support::copy(&peer, 2);
    assert!(node.replica.is_root_suspended());
    peer.pull_from(&mut node.replica)?;
    assert_eq!(peer.entries(&pattern("p"))?, entries);
    Ok(())
}
