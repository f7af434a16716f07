//! Finds, describes and repairs damage.
//!
//! If [`Writer::verify`] finds nothing, the store can be dumped and compacted without a loss.

mod index_check;

use std::collections::BTreeMap;
use std::io;

use consilience_crdt::model::codec::key;
use consilience_crdt::model::{Digest, Key, PatternId, SpaceName};
use consilience_crdt::replica::{DAMAGED_LOG, Excerpt};
use serde::{Deserialize, Serialize};

use super::error::Result;
use super::handle::Writer;
use super::reads::estimated_size;
use super::restrictions::unless_dropped;
use crate::erasure;
use crate::spaces::list_spaces;
use crate::storage::{Detail, Reader, lock};
use crate::tombstone::space_of;

/// The bytes of the log that one job checks for damage.
const VERIFY_STEP_BYTES: u64 = 1024 * 1024;

/// The damage found in a store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Damage {
    /// Damaged records in the log. A missing or truncated file counts as one.
    /// [`repair`](crate::Maintenance::repair) removes them.
    pub records: usize,
    /// Patterns that cannot be read, by space and id. Some have no readable id.
    pub lost: Vec<(SpaceName, Option<PatternId>)>,
    /// The number of patterns for which the index differs from the log.
    /// [`Maintenance::repair`](crate::Maintenance::repair) fixes them.
    // Programs may have stored the serde form, which has no such field.
    #[serde(skip)]
    pub index_mismatches: usize,
}

impl Damage {
    /// Whether nothing is damaged or lost.
    pub fn is_empty(&self) -> bool {
        self.records == 0 && self.lost.is_empty() && self.index_mismatches == 0
    }
}

/// What one space has lost.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Loss {
    /// See [`Replica::loss_id`](consilience_crdt::replica::Replica::loss_id).
    pub id: Option<Digest>,
    /// See [`Writer::has_damaged_log`].
    pub has_damaged_log: bool,
    /// Whether the space has any events. Otherwise accepting the loss affects no other node.
    pub has_events: bool,
}

impl Writer {
    /// Describes the damage to the log and to internal spaces that shows without reading them.
    pub fn known_damage(&self) -> Result<Vec<String>> {
        let of_log = self.inspect_store(|writer| Ok(lock(&writer.disk).describe_damage()?))?;
        let mut found = Vec::from_iter(of_log);

        let mut damaged = self.spaces_with_losses();
        let is_replicated = |name: &&SpaceName| !name.is_local() && self.has_damaged_log(name);
        let quarantined = list_spaces(damaged.iter().filter(is_replicated));
        if !quarantined.is_empty() {
            found.push(format!(
                "until `consilience repair` succeeds, other nodes may refuse the changes to \
                 {quarantined}"
            ));
        }

        damaged.retain(|name| name.is_hidden() || name.feed_target().is_some());
        let owners: BTreeMap<_, _> = if damaged.is_empty() {
            BTreeMap::new()
        } else {
            let names = self.spaces().into_iter();
            names.map(|name| (space_of(&name), name)).collect()
        };
        for name in damaged {
            let content = internal_content(&name, owners.get(&name));
            found.push(format!("the internal space {name} may have lost {content}"));
        }
        Ok(found)
    }

    /// The paths of the log files that do not belong to the log: see `storage/strays.rs`.
    pub fn stray_files(&self) -> Vec<String> {
        let paths = self.reader().stray_files();
        paths
            .iter()
            .map(|path| path.display().to_string())
            .collect()
    }

    /// The spaces that have lost patterns, including internal ones.
    pub fn spaces_with_losses(&self) -> Vec<SpaceName> {
        let damaged = lock(&self.shared.spaces_with_losses);
        damaged.iter().cloned().collect()
    }

    /// Whether any pattern of a space may be incomplete, as of the last commit. Healthy nodes do
    /// not merge the state of such a space.
    pub fn has_damaged_log(&self, space: &SpaceName) -> bool {
        matches!(self.space(space), Some(view) if view.lost.contains(&DAMAGED_LOG))
    }

    /// Describes the loss of each space that has one. Waits for the writer thread only if any has.
    pub fn losses(&self) -> Result<BTreeMap<SpaceName, Loss>> {
        let names = self.spaces_with_losses();
        if names.is_empty() {
            return Ok(BTreeMap::new());
        }
        let losses = self.inspect_each(names, |name, replica| {
            let loss = Loss {
                id: replica.loss_id(),
                has_damaged_log: replica.has_damaged_log(),
                has_events: !replica.versions().is_empty(),
            };
            Ok((!replica.lost().is_empty()).then(|| (name.clone(), loss)))
        })?;
        Ok(losses.into_iter().flatten().collect())
    }

    /// Fails if a pattern refers to contents that the log never had. Reads only the index.
    pub(super) fn check_no_missing_contents(&self) -> Result<()> {
        for name in self.spaces() {
            let check = |_: &Reader, excerpt: Excerpt| excerpt.check_all_contents().map(|()| None);
            unless_dropped(self.find_patterns(&name, Detail::Head, check))?;
        }
        Ok(())
    }

    /// Reads the whole log, in short jobs. Returns how many records are damaged.
    pub(super) fn damaged_records(&self) -> Result<usize> {
        let end = self.inspect_store(|writer| Ok(lock(&writer.disk).log().end()))?;
        let mut position = 0;
        let mut total = 0;
        while position < end {
            let count;
            (count, position) = self.inspect_store(move |writer| {
                Ok(lock(&writer.disk).find_damage(position, VERIFY_STEP_BYTES)?)
            })?;
            total += count;
        }

        // This process can still read a deleted file that it has open, but the next one cannot.
        let gaps = self.inspect_store(|writer| {
            writer.files.check_not_replaced()?;
            Ok(lock(&writer.disk).log().gaps()?)
        })?;
        Ok(total.max(gaps.len()))
    }

    /// Finds damaged records, and patterns that cannot be read.
    pub fn verify(&self) -> Result<Damage> {
        let mut damage = Damage {
            records: self.damaged_records()?,
            lost: self.lost()?,
            ..Damage::default()
        };

        for name in self.spaces() {
            let unreadable = unless_dropped(self.unreadable(&name))?.unwrap_or_default();
            let lost = unreadable.into_iter().map(|id| (name.clone(), Some(id)));
            damage.lost.extend(lost);
        }

        Ok(damage)
    }

    /// The patterns with an embedding or text that is damaged, or missing from the log.
    fn unreadable(&self, space: &SpaceName) -> Result<Vec<PatternId>> {
        let number = self.existing(space)?.number;
        let check = |reader: &Reader, excerpt: Excerpt| {
            if excerpt.check_all_contents().is_err() {
                return Ok(Some(excerpt.pattern));
            }
            let key = key(space.as_str(), &excerpt.pattern);
            for (digest, place) in &excerpt.contents {
                let is_damaged = match reader.content(&excerpt.pattern, digest, *place) {
                    Err(error) if error.kind() == io::ErrorKind::InvalidData => true,
                    Err(error) => return Err(error),
                    Ok(Some(_)) => false,
                    // Compaction moves contents, so a missing value is only damage if the index
                    // still points at it.
                    Ok(None) => {
                        reader
                            .pattern(number, &key, Detail::Head)?
                            .is_some_and(|current| {
                                current.contents.values().any(|other| other == place)
                            })
                    }
                };
                if is_damaged {
                    return Ok(Some(excerpt.pattern));
                }
            }
            Ok(None)
        };

        self.find_patterns(space, Detail::Episodes, check)
    }

    /// Passes each pattern of a space to `check`, and collects the ids that it returns.
    fn find_patterns(
        &self,
        space: &SpaceName,
        detail: Detail,
        check: impl Fn(&Reader, Excerpt) -> io::Result<Option<PatternId>>,
    ) -> Result<Vec<PatternId>> {
        let mut found = Vec::new();
        let mut next_key = Some(Key::default());
        while let Some(from) = next_key {
            let page;
            (page, next_key) = self.read_page(space, from, detail, estimated_size, &check)?;
            for checked in page {
                found.extend(checked?);
            }
        }
        Ok(found)
    }

    fn lost(&self) -> Result<Vec<(SpaceName, Option<PatternId>)>> {
        let mut lost_patterns = Vec::new();
        for name in self.spaces() {
            let lost = self.inspect(&name, |replica| Ok(replica.lost().clone()));
            let lost = unless_dropped(lost)?.unwrap_or_default();
            lost_patterns.extend(lost.into_values().map(|lost| (name.clone(), lost.pattern)));
        }

        Ok(lost_patterns)
    }

    /// Removes damaged records from the log, and marks patterns that depended on them as lost.
    /// Rebuilds the index if it differs from an intact log.
    pub fn repair(&self) -> Result<Damage> {
        let index = self.check_index()?;
        if index.mismatches > 0 && !index.log_is_incomplete {
            self.rebuild_index()?;
            // Caches may have been derived from the wrong rows.
            if let Some(sled) = self.inspect_store(|writer| Ok(writer.sled.clone()))? {
                sled.delete_unused(&[].into())?;
            }
        }

        let mut damage = self.verify()?;
        if index.log_is_incomplete || damage.records > 0 || damage.lost.len() > self.lost()?.len() {
            self.rewrite()?;
            damage.lost = self.lost()?;
        }

        Ok(damage)
    }
}

/// Says what an internal space holds. `owner` is the space whose tombstones it has, if any.
fn internal_content(name: &SpaceName, owner: Option<&SpaceName>) -> String {
    if let Some(owner) = owner {
        format!("the trash, the tombstones or the deleted episodes of space \"{owner}\"")
    } else if let Some(target) = name.feed_target() {
        format!("the record of what an engine has reported to space \"{target}\"")
    } else if *name == SpaceName::settings() {
        "pins, names, or the settings of remotes and shared memories".into()
    } else if *name == erasure::space() {
        "erasure requests".into()
    } else if name.is_membership_space() {
        "admissions and revocations of peers, or erasure requests".into()
    } else {
        "records about erased or dropped spaces".into()
    }
}
