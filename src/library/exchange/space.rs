//! Performs the I/O that the exchange protocol asks for, for one space.

use std::io::{self, Read};

use consilience_crdt::model::{SpaceName, Versions};
use consilience_crdt::replica::{self, BatchOutcome, VersionRow};

use super::baseline::Settled;
use super::folder::{FileInfo, Folder, Name, Scan, SharedFile};
use super::outcome::Exchanged;
use super::protocol::{Erasures, ExchangeIo, Header, Kind, exchange};
use crate::error::{Error, ErrorKind, Result};
use crate::store::{self, Space, Store};
use crate::transfer::selection::LoadMode;

/// The maximum size of one batch of events in a file, in bytes.
const BATCH_BYTES_MAX: u64 = 64 * 1024 * 1024;

const CANNOT_APPLY: &str =
    "some files cannot be applied; another node will replace them at its next exchange";
const NOT_RESTORED: &str = "some patterns are lost until another node has synced with this folder: see `consilience repair`";
const NOT_ARRIVED: &str = "some files depend on earlier files that have not arrived yet";

/// Gives the exchange protocol access to one space and its files in the shared folder.
pub struct SharedSpace<'a> {
    pub store: &'a Store,
    pub folder: &'a Folder,
    pub scan: &'a Scan,
    pub space: Space,
    /// The generation of the space when the exchange began.
    pub generation: u32,
    pub name: Name,
    pub may_replace_others: bool,
    /// The number of lost patterns when the exchange began.
    pub lost: usize,
    /// Whether a snapshot was searched for the lost patterns.
    pub has_restored: bool,
    pub problems: Vec<String>,
    /// The versions that the protocol last saw. It writes whatever the folder lacks of them.
    pub compared: store::Versions,
}

impl ExchangeIo for SharedSpace<'_> {
    type File = FileInfo;
    type Error = Error;

    fn node(&self) -> &str {
        &self.folder.node
    }

    fn compare(&mut self, theirs: Vec<VersionRow>) -> Result<Vec<VersionRow>> {
        let rows = self.space.compare(&theirs)?;
        // A row without events marks a fork. The events of that actor have rows of their own.
        let counted = rows.iter().filter(|row| row.events > 0);
        self.compared.0.dots = counted.map(|row| (row.actor, row.events)).collect();
        Ok(rows)
    }

    fn apply_file(&mut self, file: &SharedFile) -> Result<Option<BatchOutcome>> {
        use ErrorKind::{Damaged, Format, Invalid, NotFound};
        match self.apply(file) {
            Err(error) if matches!(error.kind(), NotFound | Invalid | Damaged | Format) => {
                self.problems.push(error.to_string());
                Ok(None)
            }
            outcome => outcome.map(Some),
        }
    }

    fn write(&mut self, header: Header, since: &Versions) -> Result<Option<SharedFile>> {
        let kind = header.kind.clone();
        let until = store::Versions(header.until.versions());

        self.folder
            .write(&self.name, header, |mut output| match kind {
                Kind::Request(_) => Ok(true),
                Kind::Snapshot => {
                    self.space.dump_compactly(&mut output)?;
                    // The snapshot of a new, empty replica must not supersede the files of the
                    // dropped one, whose events the header lists.
                    if self.store.generation(&self.space.name)? != self.generation {
                        return Err(replica::Error::Replaced.into());
                    }
                    Ok(true)
                }
                Kind::Changes => {
                    let mut reached = store::Versions(since.clone());
                    while until.missing_in(&reached) > 0 {
                        let events = match self.space.replication().events_since(&reached) {
                            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
                            events => events?,
                        };
                        if events.is_empty() {
                            return Ok(false);
                        }
                        let length = u32::try_from(events.len()).map_err(io::Error::other)?;
                        output.write_all(&length.to_le_bytes())?;
                        output.write_all(&events)?;
                        reached.add(&events)?;
                    }
                    output.write_all(&[0; 4])?;
                    Ok(true)
                }
            })
    }

    fn delete(&mut self, file: &SharedFile) {
        self.folder.delete(file);
    }

    fn may_replace_others(&self) -> bool {
        self.may_replace_others
    }

    fn has_losses(&self) -> bool {
        self.lost > 0
    }

    fn restore(&mut self, snapshot: &SharedFile) -> Result<()> {
        self.has_restored = self.apply_file(snapshot)?.is_some();
        Ok(())
    }

    fn is_crowded(&self) -> bool {
        self.scan.is_crowded
    }
}

impl SharedSpace<'_> {
    /// Exchanges this space and adds the results to `outcome`. Adds its name to `searched` if the
    /// folder has given all that it has of the lost patterns, even if the exchange then fails.
    /// Returns `None` if a problem remains.
    pub fn run(
        mut self,
        erasures: &Erasures,
        outcome: &mut Exchanged,
        searched: &mut Vec<SpaceName>,
    ) -> Result<Option<Settled>> {
        let folder = self.folder;
        let mut files = self.scan.files_of(&self.name).to_vec();

        let mut from_before_erasure = files.clone();
        from_before_erasure.retain(|file| {
            let has_body = !matches!(file.header.kind, Kind::Request(_));
            has_body && file.header.erasures.completed != erasures.completed
        });

        let has_no_data = files
            .iter()
            .all(|file| matches!(file.header.kind, Kind::Request(_)));
        let stats = exchange(&mut self, &mut files, erasures);
        if self.has_restored || self.lost > 0 && has_no_data {
            searched.push(self.space.name.clone());
        }
        let stats = stats?;
        let has_losses = self.lost > 0 && {
            let names = [self.space.name.clone()].into();
            let mut spaces = self
                .store
                .quick_status_of(&names)?
                .status
                .spaces
                .into_iter();
            spaces.any(|space| space.name == self.space.name && space.lost > 0)
        };

        outcome.has_purged |= from_before_erasure.iter().any(|old| !files.contains(old));
        outcome.received += stats.received;
        outcome.written += stats.written;
        outcome
            .versions
            .insert(self.space.name.clone(), self.compared.clone());
        outcome.files += files.len();
        outcome.bytes += files.iter().map(|file| file.size).sum::<u64>();

        if stats.failed > 0 {
            self.problems.push(CANNOT_APPLY.into());
        }
        if has_losses {
            self.problems.push(NOT_RESTORED.into());
        }
        if stats.waiting > 0 {
            self.problems.push(NOT_ARRIVED.into());
        }
        for problem in &self.problems {
            outcome
                .problems
                .push(format!("{}: {problem}", folder.path.display()));
        }
        let is_settled = self.problems.is_empty();
        Ok(is_settled.then(|| Settled::new(self.compared, &files)))
    }

    /// Applies a file's body: either a snapshot, or length-prefixed batches of events terminated by
    /// a zero length.
    fn apply(&self, file: &SharedFile) -> Result<BatchOutcome> {
        let mut content = self.folder.open(file)?;
        if file.header.kind == Kind::Snapshot {
            let name = Some(self.space.name());
            self.store
                .read_dumps(&mut content, name, LoadMode::Sync)?
                .store()?;
            return Ok(BatchOutcome::All);
        }

        let mut outcome = BatchOutcome::All;
        loop {
            let mut length = [0; 4];
            content.read_exact(&mut length)?;
            let length = u64::from(u32::from_le_bytes(length));
            if length == 0 {
                return Ok(outcome);
            }

            let mut events = Vec::new();
            content
                .by_ref()
                .take(length.min(BATCH_BYTES_MAX))
                .read_to_end(&mut events)?;
            if events.len() as u64 != length {
                return Err(io::Error::from(io::ErrorKind::InvalidData).into());
            }
            outcome = outcome.max(self.space.apply_available(&events)?);
        }
    }
}
