//! Reverts the edits of `setup`, and keeps all later changes.
//!
//! The backup beside each file holds the entries that `setup` replaced. A file with no later
//! changes is restored byte for byte.

use std::collections::BTreeMap;
use std::fmt;

use serde_json::Value;

use super::assistants::{Assistant, Contents};
use super::config::{Config, backup_path};
use super::invocation::Target;
use super::{diff, hooks, servers};
use crate::error::{Result, ensure};

/// A configuration without the edits of `setup`.
struct Reverted {
    settings: Value,
    text: String,
    /// Whether reverting discards something that the user added to our entry.
    discards_edits: bool,
}

impl Reverted {
    fn new(
        contents: Contents,
        current: &Config,
        original: &Config,
        target: &Target,
    ) -> Result<Self> {
        let mut settings = current.settings().clone();
        let mut discards_edits = false;
        if let Some(layout) = contents.servers {
            discards_edits |= servers::revert(&mut settings, original.settings(), layout, target);
        }
        if let Some(format) = contents.hooks {
            discards_edits |= hooks::revert(&mut settings, original.settings(), format, target);
        }

        // Equal settings are not enough, because the user may have added comments.
        let is_untouched = !current.text().is_empty()
            && settings == *original.settings()
            && original
                .render(current.settings())
                .is_ok_and(|text| !has_more_words(current.text(), &text));
        let text = if is_untouched {
            original.text().to_owned()
        } else {
            current.render(&settings)?
        };
        Ok(Self {
            settings,
            text,
            discards_edits,
        })
    }
}

/// Whether any word occurs more often in `text` than in `expected`.
///
/// This ignores order, layout and missing comments, which depend on the version of `setup`.
fn has_more_words(text: &str, expected: &str) -> bool {
    let mut surplus = BTreeMap::<&str, i64>::new();
    for (source, step) in [(text, 1), (expected, -1)] {
        let words = source.split(|c: char| c.is_whitespace() || ",{}[]".contains(c));
        for word in words.filter(|word| !word.is_empty()) {
            *surplus.entry(word).or_default() += step;
        }
    }
    surplus.values().any(|count| *count > 0)
}

/// Returns the backup to write before `current` becomes `new_text`, or `None` to keep the old one.
///
/// An existing backup is kept, unless this edit overwrites a setting that the user has added since.
/// The backup is then refreshed, so that undo can restore that setting.
pub fn next_backup(
    contents: Contents,
    current: &Config,
    new_text: &str,
    target: &Target,
) -> Result<Option<String>> {
    let Some(backup) = current.backup()? else {
        return Ok(Some(current.text().to_owned()));
    };
    let new = Config::parse(current.path(), new_text.to_owned())?;
    let expected = Reverted::new(contents, current, &backup, target)?;
    let actual = Reverted::new(contents, &new, &backup, target)?;
    Ok((actual.settings != expected.settings).then_some(expected.text))
}

/// The validated undo of one file.
pub struct Undo<'a> {
    assistant: &'a Assistant,
    config: Config,
    reverted: Reverted,
    diff: Vec<String>,
}

impl fmt::Debug for Undo<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Undo")
            .field("assistant", &self.assistant)
            .finish_non_exhaustive()
    }
}

impl<'a> Undo<'a> {
    /// Computes the change without writing. Returns `None` if `setup` has not changed the file.
    ///
    /// Fails if the file or its backup cannot be parsed, or if the file is not writable.
    pub fn plan(assistant: &'a Assistant, target: &Target) -> Result<Option<Self>> {
        if !backup_path(&assistant.file).exists() {
            return Ok(None);
        }
        let config = Config::read(&assistant.file)?;
        let Some(backup) = config.backup()? else {
            return Ok(None);
        };
        let reverted = Reverted::new(assistant.contents, &config, &backup, target)?;
        if reverted.text != config.text() {
            config.check_writable()?;
        }
        let diff = diff::lines(config.settings(), &reverted.settings);
        Ok(Some(Self {
            assistant,
            config,
            reverted,
            diff,
        }))
    }

    /// Returns the assistant whose file is reverted.
    pub fn assistant(&self) -> &'a Assistant {
        self.assistant
    }

    /// Returns `- path: value` for each removed value, and `+ path: value` for each new one.
    pub fn diff(&self) -> &[String] {
        &self.diff
    }

    /// Returns whether reverting discards something that the user added to the entry.
    pub fn discards_edits(&self) -> bool {
        self.reverted.discards_edits
    }

    /// Returns the names of the entries or hook events that still run `consilience` afterwards.
    pub fn remaining_entries(&self) -> Vec<String> {
        let Contents { servers, hooks } = self.assistant.contents;
        let settings = &self.reverted.settings;
        let names = servers.map(|layout| servers::our_names(settings, layout));
        let events = hooks.map(|format| hooks::our_events(settings, format));
        names.into_iter().chain(events).flatten().collect()
    }

    /// Writes the change that was shown, on top of the current content of the file.
    ///
    /// Fails if that content needs a different change.
    pub fn apply(&self, target: &Target) -> Result<()> {
        let Some(current) = Self::plan(self.assistant, target)? else {
            return Ok(());
        };
        let message = "the file changed after the diff was shown: run `setup --undo` again";
        ensure(current.diff == self.diff, message)?;
        current.config.restore(&current.reverted.text)
    }
}
