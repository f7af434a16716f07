//! Sets the project that new statements record, and changes that of a stored fact.

use std::path::Path;

use consilience::{Pattern, lock};

use super::edit::{Edit, Inherited};
use super::resolve::Resolution;
use crate::error::{Result, ensure};
use crate::facts::Memory;
use crate::graph::pattern::{entity_name, text};
use crate::graph::record::{Place, REMOTE_SELECTOR, Record, current_records, hash};
use crate::graph::workspace::{Workspace, entity_key};

impl Memory {
    /// Makes later statements record the project of the repository that contains `directory`, so
    /// that hooks show them only there. Facts about the user stay general.
    pub fn work_in(&self, directory: &Path) {
        let workspace = Workspace::new(directory);
        self.set_place(workspace.project().map_or(Place::Unknown, Place::In));

        let store = self.space().store();
        if let (Some(directory), Ok(None)) = (store.directory(), store.cluster().shared_key()) {
            workspace.track_remote(&directory);
        }
    }

    /// Returns the facts that were saved under `remote`, and do not hold in the repository that
    /// contains `directory`. Fails unless `remote` has the form `remote:ID` that hooks print.
    pub fn facts_of_remote(&self, remote: &str, directory: &Path) -> Result<Vec<Pattern>> {
        let digits = remote.strip_prefix(REMOTE_SELECTOR).unwrap_or_default();
        let id = u64::from_str_radix(digits, 16).ok().ok_or(format!(
            "\"{remote}\" is not of the form {REMOTE_SELECTOR}ID"
        ))?;
        let (workspace, _) = repository(directory)?;

        let view = self.view()?;
        let facts = view.observations().filter(|fact| {
            let projects = workspace.other_projects(&current_records(fact));
            projects.iter().any(|project| project.canonical == id)
        });
        Ok(facts.cloned().collect())
    }

    /// Makes facts hold in the repository that contains `directory`, besides where they hold now.
    /// Returns warnings about those that were skipped.
    pub fn add_to_project(&self, facts: &[Pattern], directory: &Path) -> Result<Vec<String>> {
        let (workspace, place) = repository(directory)?;
        let mut batch = self.batch()?;
        for fact in facts {
            let (entity, text) = (entity_name(fact), text(fact));
            // The fact may have been deleted while the user was looking at the list.
            if !matches!(batch.resolver().resolve(entity, text)?, Resolution::Live(_)) {
                continue;
            }

            // Without an assignment, a fact about the project's former name would stay with that.
            let records = current_records(fact);
            let name = hash(&entity_key(entity));
            let is_assigned = records.iter().any(|record| record.is_assigned)
                || workspace
                    .other_projects(&records)
                    .iter()
                    .any(|project| project.name == name);
            let inherited = Inherited {
                records: vec![Record {
                    is_assigned,
                    ..Record::of(place)
                }],
                pinned_in: None,
            };
            batch.apply(Edit::Succeed {
                entity,
                text,
                inherited,
            })?;
        }
        Ok(batch.commit()?.warnings)
    }

    pub(crate) fn place(&self) -> Place {
        *lock(&self.session.place)
    }

    pub(crate) fn set_place(&self, place: Place) {
        *lock(&self.session.place) = place;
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
        self.apply([Edit::Assign { fact, place }]).map(drop)
    }
}

fn repository(directory: &Path) -> Result<(Workspace, Place)> {
    let workspace = Workspace::new(directory);
    let project = workspace.project().ok_or(format!(
        "{} is not in a git repository",
        directory.display()
    ))?;
    Ok((workspace, Place::In(project)))
}
