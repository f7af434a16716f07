//! Finds, describes and repairs damage.
//!
//! If [`Writer::verify`] finds nothing, the store can be dumped and compacted without a loss.

mod index_check;

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::Ordering;

use consilience_crdt::model::codec::key;
use consilience_crdt::model::{Key, PatternId, SpaceName};
use consilience_crdt::replica::{DAMAGED_LOG, Excerpt, LossId};
use serde::{Deserialize, Serialize};

use super::handle::Writer;
use super::reads::estimated_size;
use super::restrictions::{is_shared, unknown_spaces, unless_dropped};
use crate::concurrency::lock;
use crate::erasure;
use crate::error::{Error, ErrorKind, Result};
use crate::spaces::list_spaces;
use crate::storage::{Detail, Reader};
use crate::tombstone::space_of;

/// The bytes of the log that one job checks for damage.
const VERIFY_STEP_BYTES: u64 = 1024 * 1024;
/// The suspect patterns that one job reads again.
const VERIFY_STEP_PATTERNS: usize = 1024;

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
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Loss {
    /// See [`Replica::loss_id`](consilience_crdt::replica::Replica::loss_id).
    pub id: LossId,
    /// Whether another node may have some of it. Otherwise accepting the loss affects only this
    /// one.
    pub concerns_others: bool,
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
            let mut problem = format!("the internal space {name} may have lost {content}");
            if owners.contains_key(&name) || name == unknown_spaces() {
                problem += ", whose beliefs are withheld until `consilience repair` succeeds";
            }
            found.push(problem);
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

    /// Describes the loss of each space that has one. Waits for the replicas to open only if any
    /// has.
    pub fn losses(&self) -> Result<BTreeMap<SpaceName, Loss>> {
        let names = self.spaces_with_losses();
        if names.is_empty() {
            return Ok(BTreeMap::new());
        }
        self.commits()?;
        let describe = |name: SpaceName| {
            let view = self.space(&name)?;
            let loss = Loss {
                id: view.loss_id?,
                concerns_others: is_shared(&name) && (!view.is_unused || name == unknown_spaces()),
            };
            Some((name, loss))
        };
        Ok(names.into_iter().filter_map(describe).collect())
    }

    /// Whether the log has lost writes of spaces that are not known.
    pub fn has_lost_unknown_spaces(&self) -> bool {
        self.shared.has_unflagged_gap.load(Ordering::Acquire)
            || self.has_damaged_log(&unknown_spaces())
    }

    /// Whether a space may have had patterns of which it does not even know the ids.
    pub fn may_lack_patterns(&self, space: &SpaceName) -> bool {
        self.has_damaged_log(space) || self.has_lost_unknown_spaces()
    }

    /// Whether damage may have taken removals or deletions of a space.
    pub fn may_lack_removals(&self, space: &SpaceName) -> bool {
        let has_losses = || !lock(&self.shared.spaces_with_losses).is_empty();
        self.has_lost_unknown_spaces()
            || has_losses()
                && matches!(self.space(&space_of(space)), Some(view) if !view.lost.is_empty())
    }

    /// Fails if a listing of the space has left out patterns, or may have.
    pub fn check_complete(&self, space: &SpaceName) -> Result<()> {
        let problem = match self.existing(space)?.lost.len() {
            _ if self.may_lack_patterns(space) => {
                "the log is damaged, so patterns may be missing".into()
            }
            0 => return Ok(()),
            lost => format!("damaged patterns skipped: {lost}"),
        };
        let message = format!("space \"{space}\": {problem}. Run `consilience repair`");
        Err(Error::new(ErrorKind::Damaged, message))
    }

    /// Has the writer thread read these patterns again, and mark the unreadable ones as lost.
    pub(super) fn report_damage(&self, space: &SpaceName, keys: Vec<Key>) -> Result<()> {
        let space = space.clone();
        self.inspect_store(move |writer| writer.check_contents(&space, &keys))
    }

    /// Writes back the log files that were deleted while this process had them open.
    pub fn restore_deleted_files(&self) -> Result<()> {
        self.inspect_store(|writer| Ok(writer.files.restore_deleted()?))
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

    /// Finds damaged records, and marks exactly the patterns that cannot be read as lost.
    pub fn verify(&self) -> Result<Damage> {
        let records = self.damaged_records()?;
        for name in self.spaces() {
            let check = || {
                let unreadable = self.unreadable(&name)?;
                let mut keys: Vec<_> = unreadable.iter().map(|id| key(name.as_str(), id)).collect();
                keys.extend(self.existing(&name)?.lost.iter());
                keys.chunks(VERIFY_STEP_PATTERNS)
                    .try_for_each(|keys| self.report_damage(&name, keys.to_vec()))
            };
            unless_dropped(check())?;
        }
        Ok(Damage {
            records,
            lost: self.lost()?,
            ..Damage::default()
        })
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
        for name in self.spaces_with_losses() {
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
        if index.log_is_incomplete || damage.records > 0 {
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
    } else if *name == unknown_spaces() {
        "the newest writes and removals of any space".into()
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
