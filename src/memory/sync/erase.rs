//! The erasure of facts and its report, for all front ends.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use consilience::{ErasedNode, PatternId, Space, Store};

use crate::error::Result;
use crate::facts::edit::Edit;
use crate::facts::import::transfer::ImportLedger;
use crate::facts::{Memory, erase_other_patterns};
use crate::graph::group::fact_key;
use crate::graph::pattern::{Kind, entity_name};
use crate::sync::remotes::Remotes;
use crate::sync::sharing::Membership;

/// The result of [`Memory::erase`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Erased {
    /// The ids that were erased: the named ones, and the other ids of the same facts.
    pub patterns: Vec<String>,
    /// The progress of each known node, except for those of removed members.
    pub nodes: Vec<ErasedNode>,
    /// The patterns that still have erased content. Either a concurrent write has recreated them,
    /// or they are other facts with an erased text as a conflicting version.
    pub remaining: Vec<PatternId>,
    /// Messages for the user, about `remaining`, the files that the facts were imported from, and
    /// the remotes that the erasure does not reach.
    pub messages: Vec<String>,
}

impl Erased {
    /// Runs `erase`, which erases `patterns` from `space`, and reports what is left.
    fn report(
        space: &Space,
        patterns: Vec<String>,
        erase: impl FnOnce(&[String]) -> Result<Vec<ErasedNode>>,
    ) -> Result<Self> {
        let store = space.store();
        // The library checks this only after the pins and ids of the facts have been changed.
        store.cluster().check_released()?;
        let ledger = store
            .directory()
            .map(|directory| ImportLedger::open(store, &directory))
            .transpose()?;
        let mut messages = match &ledger {
            Some(ledger) => ledger.erasure_warnings(space, &patterns),
            None => Vec::new(),
        };

        // After an error, the store may no longer know the files either.
        let mut nodes = erase(&patterns).map_err(|error| {
            messages
                .iter()
                .fold(error, |error, message| error.with_hint(message))
        })?;
        if let Some(ledger) = ledger
            && let Err(error) = ledger.prune(space)
        {
            messages.push(format!(
                "the store still has the paths of imported files: {error}"
            ));
        }
        if space.inspect().is_shared()?
            && let Ok(members) = Membership::read(store, None)
        {
            // The machines of removed members never receive the request.
            for member in members.list().iter().filter(|member| member.is_removed) {
                nodes.retain(|node| node.is_connected || !member.peers.contains(&node.id));
            }
        }

        messages.extend(stale_copy_warnings(space));

        let mut remaining = Vec::new();
        for id in &patterns {
            if let Some(pattern) = space.find(id)? {
                remaining.push(pattern.id);
                messages.push(format!(
                    "\"{id}\" still exists because of a concurrent write: review it and erase it again"
                ));
            }
        }
        Ok(Self {
            patterns,
            nodes,
            remaining,
            messages,
        })
    }

    /// Returns whether all nodes have finished, and nothing remains.
    pub fn is_complete(&self) -> bool {
        self.remaining.is_empty() && self.nodes.iter().all(|node| node.is_done)
    }
}

/// Names the remotes that keep a copy of `space` which syncs do not update. A list or a limit that
/// cannot be read must not fail an erasure, and `status` reports it.
fn stale_copy_warnings(space: &Space) -> Vec<String> {
    let store = space.store();
    let (Some(directory), Ok(policy)) = (store.directory(), store.cluster().space_policy()) else {
        return Vec::new();
    };
    let links = Remotes::of_store(store, &directory, None).links();
    let mut warnings = Vec::new();
    for link in links.unwrap_or_default() {
        let copies = link.stale_copies(store, &policy).unwrap_or_default();
        let own = copies.iter().filter(|copy| copy.space == *space.name());
        warnings.extend(own.map(|copy| link.describe(copy)));
    }
    warnings
}

impl Memory {
    /// Erases live or deleted facts from the disks of all nodes, and waits up to `timeout` for the
    /// connected ones: see [`Space::erase`].
    ///
    /// This covers every pattern with the same entity and text, the pins in the user's `personal`
    /// store, and the history of the whole space. Imports do not bring the facts back. With no ids,
    /// only the history is erased.
    ///
    /// The pin of a shared fact is only removed, so that the personal store keeps its history.
    ///
    /// Like [`Space::erase`], the call ends with an error if this node has no trace of an id.
    pub fn erase<P: AsRef<str>>(
        &self,
        ids: impl IntoIterator<Item = P>,
        personal: &Store,
        timeout: Duration,
    ) -> Result<Erased> {
        let (ids, miss) = self.space().inspect().find_to_erase(ids)?;
        let erased = self.erase_facts(ids.iter().map(ToString::to_string), personal, timeout)?;
        miss.map_or(Ok(erased), |miss| Err(miss.into()))
    }

    /// Like [`Memory::erase`], but accepts unknown ids.
    fn erase_facts(
        &self,
        ids: impl IntoIterator<Item = String>,
        personal: &Store,
        timeout: Duration,
    ) -> Result<Erased> {
        let named = BTreeSet::from_iter(ids);
        for id in &named {
            PatternId::new(id).map_err(consilience::Error::from)?;
        }
        let mut batch = self.batch()?;
        batch.apply(Edit::Erase {
            ids: &named,
            timeout,
        })?;
        let patterns = batch.erased_ids();
        batch.apply(Edit::ErasePins {
            ids: &patterns,
            personal,
        })?;
        let conflicts = self.conflicts_with(&patterns)?;

        let mut erased = Erased::report(self.space(), patterns, |_| Ok(batch.commit()?.nodes))?;
        for id in conflicts {
            erased.messages.push(format!(
                "\"{id}\" has an erased text as a conflicting version: review it and erase it too"
            ));
            erased.remaining.push(id);
        }
        Ok(erased)
    }

    /// Returns the ids of the live facts that state one of the deleted facts among `ids` again.
    /// Erasing `ids` erases these too, so a preview must show them.
    #[doc(hidden)] // for the command line
    pub fn restated<'a>(
        &self,
        ids: impl IntoIterator<Item = &'a String>,
    ) -> Result<BTreeSet<String>> {
        let mut restated = BTreeSet::new();
        for id in ids {
            if let Some(deletion) = self.space().trash().get(id)?
                && let Some((entity, text)) = fact_key(&deletion.pattern)
                && let Some(live) = self.get_by_text(entity, text)?
            {
                restated.insert(live.id.to_string());
            }
        }
        Ok(restated)
    }

    /// Erases patterns of any program: with [`Memory::erase`] if there is a fact among them, and
    /// otherwise with [`Space::erase`], which spares the history of nodes that never had them.
    /// The caller reports the ids that are unknown.
    #[doc(hidden)] // for the command line and Python
    pub fn erase_patterns(
        &self,
        ids: Vec<String>,
        personal: &Store,
        timeout: Duration,
    ) -> Result<Erased> {
        if ids.iter().any(|id| Kind::of_id(id).is_some()) {
            return self.erase_facts(ids, personal, timeout);
        }
        let space = self.space();
        Erased::report(space, ids, |ids| erase_other_patterns(space, ids, timeout))
    }

    /// Deletes episodes from the space, and erases them.
    #[doc(hidden)] // for the command line
    pub fn erase_episodes(&self, episodes: &[String], timeout: Duration) -> Result<Erased> {
        let space = self.space();
        let maintenance = space.store().maintenance();
        Erased::report(space, Vec::new(), |_| {
            Ok(maintenance.erase_episodes(space.name(), episodes, timeout)?)
        })
    }

    /// Erases everything that the space has held, along with the pins of its facts in the user's
    /// `personal` store, and the paths of the files that were imported into it.
    #[doc(hidden)] // for the command line and Python
    pub fn erase_all(&self, personal: &Store, timeout: Duration) -> Result<Erased> {
        let space = self.space();
        let live = space.readable().inspect().ids()?;
        let trash = space.readable().trash().list()?;
        let deleted = trash.iter().map(|deletion| &deletion.pattern.id);
        let ids: Vec<String> = live
            .iter()
            .chain(deleted)
            .map(ToString::to_string)
            .collect();

        // A pin also outlives a fact that has expired from the trash, or has bypassed it.
        let mut ever_used = live;
        if let Some(tombstones) = space.replication().tombstones()? {
            ever_used.extend(tombstones.readable().inspect().ids()?);
        }
        let ever_used: Vec<String> = ever_used.iter().map(ToString::to_string).collect();

        let mut batch = self.batch_in(Arc::default())?;
        batch.apply(Edit::ErasePins {
            ids: &ever_used,
            personal,
        })?;
        batch.apply(Edit::EraseSpace { timeout })?;
        Erased::report(space, ids, |_| Ok(batch.commit()?.nodes))
    }

    /// Returns the other live or deleted facts that have the text of one of `ids` as a conflicting
    /// version. The user has not named their own texts, so they stay.
    fn conflicts_with(&self, ids: &[String]) -> Result<Vec<PatternId>> {
        let ids: BTreeSet<&str> = ids.iter().map(String::as_str).collect();
        let live = self.space().readable().snapshot()?;
        let deleted = self.space().readable().trash().list()?;
        let deleted = deleted.iter().map(|deletion| &deletion.pattern);
        let all = live.values().map(AsRef::as_ref).chain(deleted);
        let (erased, mut others): (Vec<_>, Vec<_>) =
            all.partition(|fact| ids.contains(fact.id.as_str()));

        let erased: BTreeSet<_> = erased.into_iter().filter_map(fact_key).collect();
        others.retain(|fact| {
            let mut versions = fact.other_texts.iter();
            versions.any(|text| erased.contains(&(entity_name(fact), text.as_str())))
        });
        Ok(others.into_iter().map(|fact| fact.id.clone()).collect())
    }
}
