//! Sets the project that new statements record, and changes that of a stored fact.

use std::path::Path;

use consilience::Pattern;

use crate::error::{Result, ensure};
use crate::facts::Memory;
use crate::graph::record::{Place, Record};
use crate::support::sync::lock;
use crate::workspace::Workspace;

impl Memory {
    /// Makes later statements record the project of the repository that contains `directory`, so
    /// that hooks show them only there. Facts about the user stay general.
    pub fn work_in(&self, directory: &Path) {
        self.set_place(
            Workspace::new(directory)
                .project()
                .map_or(Place::Unknown, Place::In),
        );
    }

    pub(crate) fn place(&self) -> Place {
        *lock(&self.place)
    }

    pub(crate) fn set_place(&self, place: Place) {
        *lock(&self.place) = place;
    }

    /// Moves a fact to the project with the name of this repository or directory. `None` makes it
    /// general. Fails if `project` is a path, or has no letter or digit.
    pub fn set_project(&self, fact: &Pattern, project: Option<&str>) -> Result<()> {
        let place = match project {
            None => Place::Everywhere,
            Some(name) => {
                let problem = format!("\"{name}\" is not the name of a project");
                ensure(!name.contains(['/', '\\']), &problem)?;
                Place::In(Workspace::named(name).project().ok_or(problem)?)
            }
        };
        let record = Record {
            is_assigned: true,
            ..Record::of(place)
        };
        Ok(self
            .space
            .cite(&fact.id, self.assignment(fact, &[record]))?)
    }

    /// Returns the episodes that replace the places of a fact with those of `records`. Empty unless
    /// the user has assigned one of them.
    pub(super) fn assignment(&self, fact: &Pattern, records: &[Record]) -> Vec<String> {
        if !records.iter().any(|record| record.is_assigned) {
            return Vec::new();
        }

        // With the same time, none of the episodes replaces another.
        let time = self.time_after(fact);
        let undated = records.iter().map(|record| Record {
            date: None,
            ..*record
        });
        undated
            .map(|record| format!("{record}{}/{time:.6}", self.session()))
            .collect()
    }
}
