//! Performs the steps of a history, and tells the oracle what they have promised.

mod backups;
mod beliefs;
mod edits;
mod retention;
mod syncs;

use std::collections::BTreeMap;
use std::{fs, vec};

use consilience::testing::resume_roots;
use consilience::{ConnectionSettings, Error, ErrorKind, ErrorReason, Versions};
use consilience_sim::Random;
use itertools::{Itertools, iproduct};
use tempfile::TempDir;

use super::checks::{
    assert_opinions, check_compacted, check_dump, check_files, check_health, check_metrics,
    check_reads, check_reload, check_tenant, check_values, summary,
};
use super::node::{FAILING_READS_MAX, Node};
use super::oracle::{Oracle, Promise, Promises, Subject};
use super::plan::{Action, NODES, Step, TENANTS, TOPICS};
use crate::support::files::{delete_path, log_files};

/// Reads and syncs cause further writes, so convergence can take a few rounds.
const ROUNDS_MAX: usize = 8;

pub struct Cluster {
    nodes: [Node; NODES],
    oracle: Oracle,
    promises: [Promises; NODES],
    in_folder: Promises,
    backups: Vec<(Vec<u8>, Promises)>,
    /// Whether a tenant was erased. An engine that has missed that undoes its later writes too.
    is_erased: [bool; TENANTS.len()],
    /// By tenant and topic.
    removals: BTreeMap<(usize, usize), Vec<beliefs::Removal>>,
    /// By tenant and topic, the events of both spaces after each write that can undo a removal.
    /// `None` if that write has failed.
    revivals: BTreeMap<(usize, usize), Vec<Option<[Versions; 2]>>>,
    /// For each episode that was cited again, the events of its space before and after that.
    citations: BTreeMap<usize, Option<[Versions; 2]>>,
    /// Whether the last engine gives each topic the id that the others give to another.
    swaps_ids: bool,
    /// Whether a log file was lost, and the repair has not been completed.
    has_damage: bool,
    /// Whether a log file was ever lost.
    had_damage: bool,
    /// The steps so far, including those of `finish`.
    performed: Vec<Step>,
    upcoming: vec::IntoIter<Step>,
    step: u64,
    root: TempDir,
}

impl Cluster {
    pub fn new(seed: u64, steps: &[Step]) -> Self {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("folder")).unwrap();
        fs::write(root.path().join("key"), "ab".repeat(32)).unwrap();
        let mut random = Random::new(!seed);
        let scale = random.pick(&[1, 2, 8]);
        let mut settings = ConnectionSettings::default();
        settings.quote_episodes = random.percent(90);
        settings.belief_threshold = random.percent(30).then_some(0.92);
        let swaps_ids = random.percent(30);
        let node = |number| {
            let directory = root.path().join(format!("node-{number}"));
            Node::new(number, directory, settings.clone(), random.number(), scale)
        };
        Self {
            nodes: std::array::from_fn(node),
            oracle: Oracle::default(),
            promises: Default::default(),
            in_folder: Promises::new(),
            backups: Vec::new(),
            is_erased: Default::default(),
            removals: BTreeMap::new(),
            revivals: BTreeMap::new(),
            citations: BTreeMap::new(),
            swaps_ids,
            has_damage: false,
            had_damage: false,
            performed: Vec::new(),
            upcoming: Vec::from(steps).into_iter(),
            step: 0,
            root,
        }
    }

    /// Returns `false` if no step is left.
    pub fn perform_next(&mut self) -> bool {
        self.upcoming
            .next()
            .map(|step| self.perform(step))
            .is_some()
    }

    fn perform(&mut self, step: Step) {
        self.performed.push(step);
        self.step += 1;
        for node in &self.nodes {
            node.machine().step = self.step;
        }
        self.note_disturbance(step);
        let has_recovered = {
            let machine = self.nodes[step.0].machine();
            machine.has_failed_read && machine.failing_reads.is_empty()
        };
        if let Err(error) = self.try_perform(step) {
            self.disturb(step.1);
            assert!(
                self.explains(step, &error),
                "{step:?} at step {}: {error}",
                self.step
            );
        }
        if has_recovered {
            self.nodes[step.0].machine().has_failed_read = false;
        }
        for node in &mut self.nodes {
            if node.machine().changes_left == Some(0) {
                node.kill();
                node.start();
            }
            // After a failed write, the writer may be unable to open its replicas.
            if let Ok(wrong) = consilience::testing::misderived_spaces(node.store()) {
                assert!(wrong.is_empty(), "{node}: {step:?} misderives {wrong:?}");
            }
            if self.has_damage {
                // The record of a drop may be gone too.
                let is_dropped = |tenant: &usize| {
                    let error = node.store().existing_space(TENANTS[*tenant]).err();
                    error.and_then(|error| error.reason()) == Some(ErrorReason::SpaceDropped)
                };
                node.dropped = (0..TENANTS.len()).filter(is_dropped).collect();
            }
        }
    }

    /// Tells the oracle which values a step may make unpredictable.
    fn note_disturbance(&mut self, (node, tenant, action): Step) {
        match action {
            Action::RemoveNote(topic) | Action::EraseNote(topic) => {
                self.oracle.disturb(tenant, Subject::Note(topic));
            }
            Action::RemoveBelief(topic)
            | Action::RemoveForever(topic)
            | Action::EraseBelief(topic) => {
                self.oracle.disturb(tenant, Subject::Topic(topic));
            }
            Action::EraseTenant => self.disturb(tenant),
            Action::DropTenant
            | Action::LoseStore
            | Action::LoseLogFile(_)
            | Action::LoseLogFileAndIndex(_) => {
                self.oracle.lose_writes(node);
                for tenant in 0..TENANTS.len() {
                    self.disturb(tenant);
                }
            }
            _ => {}
        }
    }

    fn disturb(&mut self, tenant: usize) {
        for topic in 0..TOPICS {
            self.oracle.disturb(tenant, Subject::Topic(topic));
            self.oracle.disturb(tenant, Subject::Note(topic));
        }
    }

    /// Records a write that may name these episodes.
    fn handle(&mut self, node: usize, episodes: &[usize]) {
        for &episode in episodes {
            if !self.promises[node].contains(&(Promise::Erased, episode)) {
                self.oracle.handle(node, episode);
            }
        }
    }

    /// Whether an injected fault or a dropped tenant accounts for an error.
    fn explains(&self, (node, _, action): Step, error: &Error) -> bool {
        let peer = match action {
            Action::Pull(peer) | Action::PullPartly(peer, _) | Action::AddTenant(peer) => peer,
            _ => node,
        };
        let is_failing = self.nodes[node].is_failing() || self.nodes[peer].is_failing();
        match error.kind() {
            _ if error.reason() == Some(ErrorReason::SpaceDropped) => {
                !self.nodes[node].dropped.is_empty()
            }
            ErrorKind::Busy => is_failing || self.nodes[node].was_full || self.has_damage,
            ErrorKind::Damaged => self.has_damage && action != Action::Check,
            // An erasure cannot ask the configured peers for their confirmations.
            ErrorKind::NotConnected => {
                self.nodes[node].is_placed
                    && !matches!(
                        action,
                        Action::Check | Action::Forget(_) | Action::Retain(_)
                    )
            }
            ErrorKind::NotFound => action == Action::EraseTenant,
            _ => is_failing,
        }
    }

    fn try_perform(&mut self, (node, tenant, action): Step) -> Result<(), Error> {
        match action {
            Action::Learn(topic) => self.learn(node, tenant, Subject::Topic(topic), 2)?,
            Action::Overhear(choice) => self.overhear(node, tenant, choice)?,
            Action::Reconsider => {
                self.nodes[node].revision += 1;
                self.report(node, tenant)?;
            }
            Action::WriteNote(topic) => self.write_note(node, tenant, topic)?,
            Action::CiteAgain(choice) => self.cite_again(node, tenant, choice)?,
            Action::RemoveNote(topic) => self.remove_note(node, tenant, topic)?,
            Action::EraseNote(topic) => self.erase_note(node, tenant, topic)?,
            Action::RemoveBelief(topic) => self.remove_belief(node, tenant, topic, false)?,
            Action::RemoveForever(topic) => self.remove_belief(node, tenant, topic, true)?,
            Action::BringBack(topic) => self.bring_back(node, tenant, topic)?,
            Action::EraseBelief(topic) => self.erase_belief(node, tenant, topic)?,
            Action::Retract(choice) => self.retract(node, tenant, choice)?,
            Action::Forget(choice) => self.forget(node, tenant, choice, 1)?,
            Action::ForgetMany(choice) => self.forget(node, tenant, choice, 3)?,
            Action::Retain(count) => self.retain(node, tenant, count)?,
            Action::EraseTenant => self.erase_tenant(node, tenant)?,
            Action::DropTenant => self.drop_tenant(node, tenant)?,
            Action::AddTenant(peer) => self.add_tenant(node, tenant, peer)?,
            Action::Place => {
                self.nodes[node].is_placed ^= true;
                self.restart(node, |_| {});
            }
            Action::Compact => self.compact(node)?,
            Action::Dump => self.dump(node)?,
            Action::DumpSlowly(pace) => self.dump_slowly(node, pace),
            Action::Load(choice) => self.load(node, choice)?,
            Action::Restore(choice) => self.restore(node, None, choice)?,
            Action::RestoreTenant(choice) => self.restore(node, Some(tenant), choice)?,
            Action::Pull(peer) => self.pull(node, peer)?,
            Action::PullPartly(peer, choice) => self.pull_partly(node, tenant, peer, choice)?,
            Action::Exchange => self.exchange(node)?,
            Action::Check => self.check(node)?,
            Action::Release(false) => self.nodes[node].host().tenant(TENANTS[tenant])?.release(),
            Action::Release(true) => check_reload(&self.nodes[node], tenant)?,
            Action::Restart => self.restart(node, |_| {}),
            Action::Crash(changes) => self.nodes[node].machine().changes_left = Some(changes),
            Action::FillDisk(bytes) => {
                self.nodes[node].was_full = true;
                let mut machine = self.nodes[node].machine();
                machine.free = machine.free.xor(Some(bytes));
            }
            Action::FailRead(choice) => {
                let first = choice * choice / 120;
                let count = 1 + choice % FAILING_READS_MAX;
                self.nodes[node].machine().failing_reads = first..first + count;
            }
            Action::LoseIndex => {
                self.restart(node, |node| delete_path(&node.directory.join("index")));
            }
            Action::LoseLogFile(choice) => self.lose_log_file(node, choice, true),
            Action::LoseLogFileAndIndex(choice) => self.lose_log_file(node, choice, false),
            Action::Repair => drop(self.nodes[node].store().maintenance().repair()?),
            Action::LoseStore => {
                self.promises[node].clear();
                self.nodes[node].dropped.clear();
                self.restart(node, |node| delete_path(&node.directory));
            }
        }
        Ok(())
    }

    fn compact(&self, number: usize) -> Result<(), Error> {
        let node = &self.nodes[number];
        node.store().maintenance().compact()?;
        // After a crash, the files no longer change.
        if node.machine().changes_left != Some(0) && !self.has_damage {
            for tenant in 0..TENANTS.len() {
                check_compacted(node, tenant, &self.oracle, &self.promises[number]);
            }
        }
        Ok(())
    }

    fn restart(&mut self, node: usize, while_stopped: impl FnOnce(&Node)) {
        let node = &mut self.nodes[node];
        node.stop();
        while_stopped(node);
        node.start();
    }

    fn lose_log_file(&mut self, node: usize, choice: usize, keeps_index: bool) {
        self.restart(node, |node| {
            let files = log_files(&node.directory);
            delete_path(&files[choice % files.len()]);
            if !keeps_index {
                delete_path(&node.directory.join("index"));
            }
        });
        // A node that reports no damage has to keep its promises.
        if self.passes_verify(node) {
            return;
        }
        self.has_damage = true;
        self.had_damage = true;
        self.promises[node].clear();
    }

    fn passes_verify(&self, node: usize) -> bool {
        let damage = self.nodes[node].store().maintenance().verify();
        matches!(damage, Ok(damage) if damage.is_empty())
    }

    /// Whether a node has no damage, and so can make or pass on a promise.
    fn is_sound(&self, node: usize) -> bool {
        !self.has_damage || self.passes_verify(node)
    }

    /// Records what a successful call on `node` has promised.
    fn promise(&mut self, node: usize, promises: &[Promise], episodes: &[usize]) {
        if self.is_sound(node) {
            let pairs = iproduct!(promises.iter().copied(), episodes.iter().copied());
            self.promises[node].extend(pairs);
        }
    }

    fn check(&self, number: usize) -> Result<(), Error> {
        let node = &self.nodes[number];
        // A read error is temporary, so it must have no effect from here on.
        node.machine().failing_reads = 0..0;
        node.machine().has_failed_read = false;
        let damage = node.store().maintenance().verify()?;
        if !damage.is_empty() {
            assert!(self.has_damage, "{node}: {damage:?}");
            check_health(node, true);
            return Ok(());
        }

        for tenant in 0..TENANTS.len() {
            check_tenant(node, tenant, &self.oracle, &self.promises[number])?;
        }
        for tenant in 0..TENANTS.len() {
            if !node.dropped.contains(&tenant) {
                let promises = &self.promises[number];
                check_reads(node, tenant, &self.oracle, promises, self.is_erased[tenant])?;
            }
            if !node.dropped.contains(&tenant) && !node.may_have_failed() {
                check_values(node, tenant, &self.oracle)?;
            }
            check_files(node, tenant, &self.oracle, &self.promises[number])?;
        }
        if !node.may_have_failed() && !node.is_placed {
            check_health(node, false);
            if !node.dropped.contains(&0) {
                check_metrics(node, 0)?;
            }
        }
        check_dump(node)
    }

    /// Ends all faults. The nodes must then converge and keep each other's promises, also after
    /// every engine has repeated its report.
    pub fn finish(&mut self) {
        for node in 0..NODES {
            self.nodes[node].machine().free = None;
            self.nodes[node].machine().failing_reads = 0..0;
            if self.nodes[node].was_full || self.nodes[node].machine().changes_left.is_some() {
                self.perform((node, 0, Action::Restart));
            }
            self.perform((node, 0, Action::Check));
            if self.nodes[node].is_placed {
                self.perform((node, 0, Action::Place));
            }
        }
        for (node, tenant) in iproduct!(0..NODES, 0..TENANTS.len()) {
            self.perform((node, tenant, Action::AddTenant((node + 1) % NODES)));
        }
        if self.has_damage {
            self.repair_all();
        }
        self.converge();

        self.is_erased = Default::default();
        for (node, tenant) in iproduct!(0..NODES, 0..TENANTS.len()) {
            self.report(node, tenant).unwrap();
        }
        self.converge();
        self.check_opinions();
        for (node, tenant) in iproduct!(0..NODES, 0..TENANTS.len()) {
            self.check_healed(node, tenant).unwrap();
        }

        self.add_evidence_up_to_tie();

        // A removed belief returns once most of its evidence is new.
        let mut removed = self.oracle.end_waivers_of_subjects();
        removed.retain(|(tenant, subject)| !self.is_removed_forever(*tenant, *subject));
        for &(tenant, subject) in &removed {
            let old = self.oracle.episodes_of(tenant, Some(subject)).len();
            // One id in seven is too long to count as evidence.
            self.learn(old % NODES, tenant, subject, old + old / 6 + 2)
                .unwrap();
        }
        if removed.is_empty() {
            return;
        }
        self.converge();

        // It then stays, although retention leaves it with fewer episodes than were removed. Unless
        // the second node pulls, it even deletes all that it has, and has to start the belief again.
        for (node, &(tenant, subject)) in iproduct!(0..2, &removed) {
            self.learn(node, tenant, subject, 2).unwrap();
            if !self.is_removed_by_meaning(tenant, subject) {
                self.perform((node + 1, tenant, Action::Pull(node)));
            }
            self.perform((node + 1, tenant, Action::Retain(2)));
        }
        self.converge();
    }

    /// Checks that the beliefs of nodes that have converged hold the last opinion of each engine.
    fn check_opinions(&self) {
        for (tenant, topic) in iproduct!(0..TENANTS.len(), 0..TOPICS) {
            if !self.oracle.is_plain(tenant, Subject::Topic(topic)) {
                continue;
            }
            let findings = (0..NODES).filter_map(|node| self.finding(node, tenant, topic));
            let expected = findings.map(|(_, opinion)| opinion).collect_vec();
            let node = &self.nodes[0];
            let reader = node.host().tenant(TENANTS[tenant]).unwrap();
            for belief in reader.beliefs().iter() {
                if belief.embedding().get(topic) > Some(&0.5) {
                    assert_opinions(node, &belief.pattern, expected.clone());
                }
            }
        }
    }

    /// Follows the runbook for lost patterns.
    fn repair_all(&mut self) {
        for _ in 0..2 {
            for node in 0..NODES {
                self.perform((node, 0, Action::Repair));
            }
            self.pull_everywhere();
            self.pull_everywhere();
        }
        for node in 0..NODES {
            let maintenance = self.nodes[node].store().maintenance();
            let lost = maintenance.repair().unwrap().lost;
            for (space, _) in &lost {
                maintenance.accept_loss(space).unwrap();
            }
            for (space, id) in lost {
                if let Some(id) = id.filter(|_| space.is_local()) {
                    self.lose_meaning(&id);
                }
            }
        }
        self.has_damage = false;
    }

    fn pull_everywhere(&mut self) {
        for (node, peer) in iproduct!(0..NODES, 0..NODES).filter(|(node, peer)| node != peer) {
            self.perform((node, 0, Action::Pull(peer)));
        }
    }

    fn converge(&mut self) {
        for round in 1.. {
            self.pull_everywhere();
            let of_node = |node| [0, 1].map(|tenant| summary(node, tenant));
            let summaries = self.nodes.each_ref().map(of_node);
            if summaries.iter().all_equal() {
                break;
            }
            assert!(round < ROUNDS_MAX, "the nodes disagree: {summaries:#?}");
            for node in &self.nodes {
                resume_roots(node.store()).unwrap();
            }
        }
        // A node that carries out an erasure can find that it has to repeat the request.
        for node in &self.nodes {
            consilience::testing::finish_erasures(node.store()).unwrap();
        }
        self.pull_everywhere();
        self.oracle.have_all_met = true;
        for node in 0..NODES {
            self.perform((node, 0, Action::Check));
        }
        self.oracle.have_all_met = false;
    }
}

/// Selects one of `items`, unless there are none.
fn choose<T: Clone>(items: &[T], choice: usize) -> Option<T> {
    items.get(choice.checked_rem(items.len())?).cloned()
}
