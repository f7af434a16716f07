//! Keeps a withheld space from leaving a machine by way of a backup.
//!
//! A store's limits are not part of its backup, and a new store replicates everything. A backup
//! therefore marks each space that its store does not replicate, and a load pauses a marked space
//! that is new to the destination. The pause is saved before any event of the space or of its
//! tombstones is stored. A space that the destination already has keeps its state.

use std::collections::BTreeSet;

use consilience_crdt::model::{PatternId, SpaceName};

use crate::error::{ErrorKind, Result};
use crate::process::Call;
use crate::store::{Space, SpacePolicy, Store};
use crate::tombstone::space_of;

impl Store {
    /// Returns those of `names` that a backup marks. Local spaces need no mark.
    pub(super) fn withheld_among(&self, names: &[SpaceName]) -> Result<BTreeSet<SpaceName>> {
        let policy = SpacePolicy::of(self)?;
        let marks = match self.marks()?.readable().inspect().ids() {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            marks => marks?,
        };
        let marks: BTreeSet<_> = marks.iter().map(PatternId::as_str).collect();

        let is_withheld = |name: &&SpaceName| {
            !name.is_local() && (policy.excludes(name).is_some() || marks.contains(name.as_str()))
        };
        Ok(names.iter().filter(is_withheld).cloned().collect())
    }

    /// Records the mark of a space in an opened backup, so that a backup of that store has it too.
    pub(super) fn keep_mark(&self, name: &SpaceName) -> Result<()> {
        let marks = self.marks()?;
        marks.call(Call::create_space)?;
        marks.cite_missing(name.as_str(), ["withheld"])
    }

    /// Returns the space that lists the marks. The tombstone space of a local space is hidden.
    fn marks(&self) -> Result<Space> {
        Ok(self.handle_of(space_of(&SpaceName::new(".feed/withheld")?)))
    }

    /// Pauses a space that is missing or empty.
    pub(super) fn pause_new_space(&self, name: &SpaceName) -> Result<()> {
        let pause = || self.cluster().pause_space(name.as_str());
        let result = match pause() {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                self.space(name)?;
                pause()
            }
            result => result,
        };
        let context = format!("cannot pause the space \"{name}\", which the backup withholds");
        result.map_err(|error| error.context(&context))
    }
}
