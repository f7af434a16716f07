//! Runs a history, and checks each step. In the end the machines must agree and stop writing, and
//! a last erasure must reach all their files, despite a concurrent deletion and a restore.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::catch_unwind;

use consilience::{SharedKey, Store};
use consilience_memory::{Kind, entity_name, recall, text};
use itertools::Itertools;
use tempfile::TempDir;

use crate::expect::Effect;
use crate::fault::{Fault, Result, ensure};
use crate::history::{Action, Change, ENTITIES, Edit, Fact, Site, Source, Step, TEXTS};
use crate::interrupt;
use crate::knowledge::Knowledge;
use crate::replica::Replica;
use crate::traces::Traces;
use crate::view::{View, parse_fact};

/// The rounds of imports and syncs after which writes must have ceased.
const ROUNDS_MAX: usize = 6;
/// The number of steps between two backups.
const BACKUP_INTERVAL: usize = 12;
const EXPORT: &str = "export.jsonl";

struct World {
    /// A store is created by the first step that needs it.
    replicas: BTreeMap<Site, Replica>,
    known: BTreeMap<Site, Knowledge>,
    exported: BTreeSet<Fact>,
    key: SharedKey,
    step_count: usize,
    root: TempDir,
}

pub fn run(steps: &[Step]) -> Result {
    let result = catch_unwind(|| {
        let mut world = World {
            replicas: BTreeMap::new(),
            known: BTreeMap::new(),
            exported: BTreeSet::new(),
            step_count: 0,
            key: SharedKey::generate("team")?,
            // Most of the time would otherwise go to `fsync`.
            root: tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir())?,
        };
        let mut backups = Vec::new();
        for scene in steps.chunks(BACKUP_INTERVAL) {
            scene.iter().try_for_each(|step| world.step(*step))?;
            let site = scene[0].site;
            backups.push((site, world.replicas[&site].backup()?));
        }
        world
            .finish(steps, &backups)
            .map_err(|fault| fault.with("after the end of the history"))
    });
    result.unwrap_or_else(|_| Err(Fault::new("a call panics")))
}

impl World {
    fn open(&mut self, site: Site) -> Result<&mut Replica> {
        if !self.replicas.contains_key(&site) {
            let personal = if site.is_shared {
                Some(self.open(site.personal())?.store.clone())
            } else {
                None
            };
            let shared = personal.map(|personal| (&self.key, personal));
            self.replicas
                .insert(site, Replica::create(self.root.path(), site, shared)?);
            self.known.insert(site, Knowledge::default());
        }
        Ok(self.replicas.get_mut(&site).unwrap())
    }

    fn step(&mut self, step: Step) -> Result {
        let site = step.site;
        self.open(site)?;
        self.step_count += 1;
        let result = match step.action {
            Action::Edit(edit, fact) => self.edit(step, edit, fact),
            Action::Import(source, change) => self.import_notes(step, source, change),
            Action::Export => self.export(site),
            Action::ImportExport => self.import_export(step),
            Action::PullFacts(machine) => self.pull_facts(site, Site { machine, ..site }),
            Action::PullPins(machine) => self.pull_pins(site, Site { machine, ..site }),
            Action::Recall => self.recall(site),
            Action::NewSession => self.open(site).map(Replica::start_session),
        };
        result.map_err(|fault| fault.with(format_args!("in the step {step}")))
    }

    /// Runs a command, and repeats it if the step says so. Checks the effect after each attempt,
    /// and returns the last view.
    fn attempt(
        &mut self,
        step: Step,
        before: &View,
        command: impl Fn(&Self) -> Result,
        check: impl Fn(&Self, &Effect) -> Result,
    ) -> Result<View> {
        let site = step.site;
        let mut crash = step.crash;
        loop {
            let writes = crash.map(|crash| crash.after_writes);
            let is_done = interrupt::after(writes, || command(self))
                .transpose()?
                .is_some();
            let after = self.replicas[&site].view()?;
            let effect = Effect {
                before,
                after: &after,
                known: &self.known[&site],
                is_done,
            };
            effect.check(|effect| {
                if after != *before || !matches!(step.action, Action::Import(..)) {
                    self.check_readers(site, &after)?;
                }
                if !matches!(step.action, Action::Edit(Edit::Unpin | Edit::Erase, _)) {
                    effect.keeps_pins()?;
                }
                check(self, effect)
            })?;

            if !is_done {
                self.open(site)?.start_session();
            }
            if is_done || !crash.take().unwrap().is_repeated {
                self.knowledge(site).record_ids(&after);
                if !matches!(step.action, Action::PullFacts(_)) {
                    let number = self.step_count;
                    self.knowledge(site)
                        .record_writes(number, Some(step.action), before, &after);
                }
                return Ok(after);
            }
        }
    }

    fn knowledge(&mut self, site: Site) -> &mut Knowledge {
        self.known.entry(site).or_default()
    }

    fn edit(&mut self, step: Step, edit: Edit, fact: Fact) -> Result {
        let site = step.site;
        let before = self.replicas[&site].view()?;
        let rows = match edit {
            Edit::Restore => before.trash.of(fact),
            Edit::Erase => before.held().of(fact),
            _ => before.live.of(fact),
        };
        let pattern = rows.first().map(|row| &row.pattern);
        let is_refused = matches!(edit, Edit::Pin | Edit::Move) && rows.texts().len() > 1;
        if is_refused || pattern.is_none() && !matches!(edit, Edit::StateIn(_)) {
            return Ok(());
        }

        let is_copy = matches!(edit, Edit::Copy | Edit::Move);
        let destination = if is_copy { site.other_memory() } else { site };
        let before_copy = is_copy
            .then(|| self.open(destination)?.view())
            .transpose()?;
        let command = |world: &Self| {
            world.replicas[&site].edit(edit, fact, pattern, &world.replicas[&destination])
        };
        let after = self.attempt(step, &before, command, |world, effect| {
            effect.of_edit(edit, fact)?;
            if let Some(before) = &before_copy {
                let after = &world.replicas[&destination].view()?;
                let copy = Effect {
                    before,
                    after,
                    known: &world.known[&destination],
                    ..*effect
                };
                copy.check(|copy| copy.of_copy(edit, fact, effect))?;
            }
            if edit == Edit::Erase && effect.is_done {
                let replica = &world.replicas[&site];
                Traces::of(fact, replica)?.ensure_gone_from(&replica.directory())?;
            }
            Ok(())
        })?;

        self.knowledge(site)
            .record_edit(edit, fact, &before, &after);
        if let Some(before) = before_copy {
            let after = self.replicas[&destination].view()?;
            let number = self.step_count;
            self.knowledge(destination)
                .record_writes(number, None, &before, &after);
            self.knowledge(destination).record_ids(&after);
        }
        Ok(())
    }

    fn import_notes(&mut self, step: Step, source: Source, change: Change) -> Result {
        let site = step.site;
        let replica = self.open(site)?;
        let notes = &mut replica.notes[source as usize];
        notes.change(change)?;
        if !notes.directory.exists() || site.is_shared && source == Source::Followed {
            return Ok(());
        }

        let before = replica.view()?;
        let command = |world: &Self| world.replicas[&site].import_notes(source);
        let after = self.attempt(step, &before, command, |world, effect| {
            effect.of_notes(&world.replicas[&site].notes[source as usize], change)
        })?;
        self.knowledge(site).record_import(&before, &after);
        Ok(())
    }

    fn export(&mut self, site: Site) -> Result {
        let facts = self.replicas[&site].export(&self.root.path().join(EXPORT))?;
        self.exported = facts.into_iter().collect();
        Ok(())
    }

    fn import_export(&mut self, step: Step) -> Result {
        if self.exported.is_empty() {
            return Ok(());
        }
        let before = self.replicas[&step.site].view()?;
        let command = |world: &Self| {
            world.replicas[&step.site].import_export(&world.root.path().join(EXPORT))
        };
        self.attempt(step, &before, command, |world, effect| {
            effect.of_import(&world.exported)?;
            world
                .exported
                .iter()
                .try_for_each(|line| effect.of_line(*line))
        })?;
        Ok(())
    }

    fn pull_facts(&mut self, site: Site, from: Site) -> Result {
        let erasures = self.open(from)?.store.erasures()?;
        self.replicas[&site].store.add_erasures(erasures)?;
        let heard = self.known[&from].clone();
        self.knowledge(site).merge(heard);
        if self.replicas[&site].versions()? == self.replicas[&from].versions()? {
            return Ok(());
        }

        let before = self.replicas[&site].view()?;
        let command = |world: &Self| {
            let spaces = world.replicas[&from].fact_spaces()?;
            spaces
                .iter()
                .try_for_each(|space| world.replicas[&site].pull(space))
        };
        let step = site.step(Action::PullFacts(from.machine));
        self.attempt(step, &before, command, |_, effect| effect.of_sync())?;
        Ok(())
    }

    fn pull_pins(&mut self, site: Site, from: Site) -> Result {
        match self.open(from)?.store.cluster().existing_settings()? {
            Some(settings) => self.replicas[&site].pull(&settings),
            None => Ok(()),
        }
    }

    /// Checks that an export and the list of deleted facts show each fact once.
    fn check_readers(&self, site: Site, view: &View) -> Result {
        let replica = &self.replicas[&site];
        let live = replica.export(&self.root.path().join("shown.jsonl"))?;
        ensure(
            live.into_iter().sorted().eq(view.live.facts()),
            "a fact is not shown once",
        )?;

        let mut unlisted = &view.trash.facts() - &view.live.facts();
        for deletion in replica.memory.forgotten("")? {
            let pattern = &deletion.pattern;
            if Kind::of(pattern) == Some(Kind::Observation) {
                let is_due = unlisted.remove(&parse_fact(entity_name(pattern), text(pattern))?);
                // Conflicting versions can be restored even if the text itself is live.
                ensure(
                    is_due || !pattern.other_texts.is_empty(),
                    "a deleted fact is listed twice, or is live",
                )?;
            }
        }
        ensure(unlisted.is_empty(), "a deleted fact is not listed")
    }

    /// Checks the personal facts that a hook prints. This fills caches that an erasure must clear.
    fn recall(&self, site: Site) -> Result {
        let replica = &self.replicas[&site.personal()];
        let live = replica.view()?.live;
        let shown = recall(replica.space(), "What smells of anise, basil or cumin?")?;
        for (entity, text) in ENTITIES.into_iter().cartesian_product(TEXTS) {
            let count = shown.matches(&format!("{entity}: {text}")).count();
            if count > usize::from(live.has(Fact { entity, text })) {
                return Err(Fault::new("a hook shows a removed fact or a duplicate").with(shown));
            }
        }
        Ok(())
    }

    /// Syncs and imports until nothing changes.
    fn settle(&mut self) -> Result {
        let sites = self.replicas.keys().copied().collect_vec();
        let pairs = sites.iter().cartesian_product(&sites);
        let pairs = pairs.filter(|(site, from)| site != from && site.is_shared == from.is_shared);
        let versions = |world: &Self| -> Result<Vec<_>> {
            world.replicas.values().map(Replica::versions).collect()
        };

        for _ in 0..ROUNDS_MAX {
            for (site, from) in pairs.clone() {
                self.step(site.step(Action::PullPins(from.machine)))?;
                self.step(site.step(Action::PullFacts(from.machine)))?;
            }
            let synced = versions(self)?;
            for (site, source) in sites
                .iter()
                .cartesian_product([Source::Tracked, Source::Followed])
            {
                self.step(site.step(Action::Import(source, Change::Nothing)))?;
            }
            if versions(self)? == synced {
                for (site, other) in pairs.filter(|(site, other)| site < other) {
                    ensure(
                        self.replicas[site].view()? == self.replicas[other].view()?,
                        "the machines disagree",
                    )?;
                }
                return Ok(());
            }
        }
        Err(Fault::new("the machines keep writing"))
    }

    /// Checks that no old backup brings an erased pattern back, even without the requests.
    fn check_restores(&self, backups: &[(Site, Vec<u8>)]) -> Result {
        for (site, saved) in backups {
            let copy = Store::in_memory()?;
            copy.load(&mut &self.replicas[site].backup()?[..], None)?;
            let space = copy.space(self.replicas[site].space().name())?;
            // A concurrent write can have kept a pattern, with or without its text.
            let with_text = || -> Result<Vec<bool>> {
                let mut found = Vec::new();
                for id in &self.known[site].erased_ids {
                    let trashed = space.trash().get(id)?.map(|deletion| deletion.pattern);
                    let mut patterns = space.get(id)?.into_iter().chain(trashed);
                    found.push(patterns.any(|pattern| pattern.text.is_some()));
                }
                Ok(found)
            };
            let before = with_text()?;
            copy.restore(&mut &saved[..], None)?;
            ensure(with_text()? == before, "a restore undoes an erasure")?;
        }
        Ok(())
    }

    /// Statements that are concurrent with an erasure survive it. The files of other machines are
    /// therefore checked for an erasure that follows all of them: that of the last edited fact.
    fn finish(&mut self, steps: &[Step], backups: &[(Site, Vec<u8>)]) -> Result {
        self.settle()?;
        self.check_restores(backups)?;
        for &Step { site, action, .. } in steps.iter().rev() {
            if let Action::Edit(_, fact) = action
                && self.replicas[&site].view()?.held().has(fact)
            {
                self.recall(site)?;
                let saved = self.replicas[&site].backup()?;
                let other = Site {
                    machine: usize::from(site.machine == 0),
                    ..site
                };
                if self.replicas.contains_key(&other) {
                    self.step(other.step(Action::Edit(Edit::Delete, fact)))?;
                }
                self.step(site.step(Action::Edit(Edit::Erase, fact)))?;
                let traces = Traces::of(fact, &self.replicas[&site])?;
                self.replicas[&site].restore(&saved)?;
                self.settle()?;

                // A store carries out the pending requests when it closes.
                self.replicas
                    .values()
                    .for_each(|replica| replica.store.close());
                let mut sites = self
                    .replicas
                    .keys()
                    .filter(|other| other.is_shared == site.is_shared);
                return sites.try_for_each(|other| {
                    traces.ensure_gone_from(&self.replicas[other].directory())
                });
            }
        }
        Ok(())
    }
}
