//! Plans the change to one configuration file, and applies exactly what was planned.

use std::fmt;
use std::path::PathBuf;

use itertools::Itertools;

use super::assistants::Assistant;
use super::config::Config;
use super::effects::Effects;
use super::invocation::Target;
use super::official::ImportChecker;
use super::{diff, hooks, servers, undo};
use crate::error::{Result, ensure};
use crate::facts::import::parse::Opener;

/// A validated change to one file.
pub struct Plan {
    config: Config,
    new_text: String,
    diff: Vec<String>,
    effects: Effects,
}

impl fmt::Debug for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Plan").finish_non_exhaustive()
    }
}

impl Plan {
    /// Returns whether applying the plan writes the file.
    pub fn has_changes(&self) -> bool {
        !self.diff.is_empty()
    }

    /// Returns the files of the official memory server to import before the plan is applied.
    pub fn imports(&self) -> &[PathBuf] {
        &self.effects.imports
    }

    /// Returns `- path: value` for each removed value, and `+ path: value` for each new one.
    pub fn diff(&self) -> &[String] {
        &self.diff
    }

    /// Returns messages for the user, such as why an entry is kept.
    pub fn messages(&self) -> impl Iterator<Item = &String> {
        self.effects.messages.iter().dedup()
    }

    /// Describes the change in a few words. Scripts compare these values in `setup --json`, so they
    /// must not be reworded.
    pub fn summary(&self) -> &'static str {
        if self.effects.replaces_official {
            "replaces the official memory server"
        } else if self.effects.updates_entry {
            "updates the existing entry"
        } else if self.has_changes() {
            "adds the memory"
        } else if self.effects.keeps_entry {
            "keeps the existing entry"
        } else {
            "is set up already"
        }
    }
}

/// Plans and applies the changes that point assistants to one store.
pub struct Planner {
    target: Target,
    import_checker: ImportChecker,
}

impl fmt::Debug for Planner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Planner")
            .field("target", &self.target)
            .finish_non_exhaustive()
    }
}

impl Planner {
    /// Creates a planner that reads the files of the official memory server with `open`.
    pub fn new(target: Target, open: Opener) -> Self {
        Self {
            target,
            import_checker: ImportChecker::new(open),
        }
    }

    /// Returns the [warnings](crate::Import::warnings) about the memory files that were read since
    /// the last call.
    pub fn take_warnings(&mut self) -> Vec<String> {
        self.import_checker.take_warnings()
    }

    /// Computes the change without writing. Fails if the file cannot be parsed, or needs a change
    /// and is not writable.
    pub fn plan(&mut self, assistant: &Assistant) -> Result<Plan> {
        let config = Config::read(&assistant.file)?;
        let mut settings = config.settings().clone();
        let mut effects = Effects::default();
        if let Some(layout) = assistant.contents.servers {
            servers::add(
                &mut settings,
                &assistant.merged_settings(),
                layout,
                &self.target,
                &mut self.import_checker,
                &mut effects,
            )?;
        }
        match assistant.contents.hooks {
            Some(format) if assistant.adds_hooks => {
                hooks::add(&mut settings, format, &self.target, &mut effects)?;
            }
            Some(format) => hooks::update(&mut settings, format, &self.target, &mut effects),
            None => {}
        }

        let diff = diff::lines(config.settings(), &settings);
        if !diff.is_empty() {
            config.check_writable()?;
        }
        let new_text = config.render(&settings)?;
        Ok(Plan {
            config,
            new_text,
            diff,
            effects,
        })
    }

    /// Writes the change that the user has seen.
    ///
    /// Assistants rewrite their files while they run, so the change is planned again on the
    /// current content. Fails if that gives a different change.
    pub fn apply(&mut self, assistant: &Assistant, shown: &Plan) -> Result<()> {
        if !shown.has_changes() {
            return Ok(());
        }
        let plan = self.plan(assistant)?;
        if !plan.has_changes() {
            // Another assistant shares the file through a symbolic link, and was set up first.
            return Ok(());
        }
        let is_same = plan.diff == shown.diff && plan.imports() == shown.imports();
        ensure(
            is_same,
            "the file changed after the diff was shown: run `setup` again",
        )?;

        let backup = undo::next_backup(
            assistant.contents,
            &plan.config,
            &plan.new_text,
            &self.target,
        )?;
        plan.config.write(&plan.new_text, backup.as_deref())
    }
}
