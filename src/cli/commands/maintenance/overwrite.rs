//! The values that a restore leaves different from the dump, and `load --restore --overwrite`.
//!
//! A restore only adds what is missing. Overwriting follows it, as ordinary writes to the patterns
//! that the user has seen. Such a write cannot delete a value that the dump does not have.

use consilience::{Dumps, ErrorReason, Observation, Pattern, PatternId, Space, Text};
use itertools::Itertools;

use crate::commands::diff::around_difference;
use crate::failure::{Code, Result, ensure, require};
use crate::ui::output::printable;
use crate::ui::terminal::{confirm, say};

/// The patterns per write. Even with the longest texts, they fit into a call to another process.
const BATCH_SIZE: usize = 64;

/// The patterns whose descriptions or confidences differ from those in a dump.
#[derive(Default)]
pub struct Differences {
    /// The number of patterns with a changed value that is not going to be overwritten.
    changed: usize,
    /// The number of patterns with a value that is not in the dump.
    extended: usize,
    /// The space and id of each pattern whose confidences differ, which overwriting leaves alone.
    reassessed: Vec<(String, PatternId)>,
    space: Option<Space>,
    rewrites: Vec<Rewrite>,
}

/// The write that takes one pattern back to the dump.
struct Rewrite {
    id: PatternId,
    observation: Observation,
    /// The texts, if there are several. An observation has only one.
    conflict: Vec<Text>,
    /// The values that the user has agreed to lose.
    replaced: Vec<(Field, Vec<String>)>,
}

#[derive(Clone, Copy)]
enum Field {
    Label,
    Text,
    Embedding,
    Metadata,
}

impl Field {
    const ALL: [Self; 4] = [Self::Label, Self::Text, Self::Embedding, Self::Metadata];

    fn name(self) -> &'static str {
        match self {
            Self::Label => "label",
            Self::Text => "text",
            Self::Embedding => "embedding",
            Self::Metadata => "metadata",
        }
    }

    /// Returns the current value, followed by the conflicting ones.
    fn values(self, pattern: &Pattern) -> Vec<String> {
        match self {
            Self::Label => pattern.label.iter().map(ToString::to_string).collect(),
            Self::Text => pattern
                .text
                .iter()
                .chain(&pattern.other_texts)
                .map(ToString::to_string)
                .collect(),
            Self::Embedding => pattern
                .embedding
                .iter()
                .map(|vector| format!("{vector:?}"))
                .collect(),
            Self::Metadata => pattern
                .metadata
                .iter()
                .map(|fields| serde_json::json!(fields).to_string())
                .collect(),
        }
    }

    /// Adds this field of `pattern` to `observation`.
    fn copy(self, pattern: &Pattern, observation: Observation) -> Observation {
        match (self, pattern) {
            (
                Self::Label,
                Pattern {
                    label: Some(label), ..
                },
            ) => observation.label(label),
            (
                Self::Text,
                Pattern {
                    text: Some(text), ..
                },
            ) => observation.text(text),
            (
                Self::Embedding,
                Pattern {
                    embedding: Some(vector),
                    ..
                },
            ) => observation.vector(vector),
            (
                Self::Metadata,
                Pattern {
                    metadata: Some(fields),
                    ..
                },
            ) => observation.metadata(fields),
            _ => observation,
        }
    }
}

impl Differences {
    /// Counts the differences, and plans no writes.
    pub fn count(dumps: &Dumps<'_>) -> Result<Self> {
        let mut differences = Self::default();
        dumps.compare(&mut |space, dumped, stored| {
            let is_changed = !differences.compare(space, &dumped, &stored).is_empty();
            differences.changed += usize::from(is_changed);
        })?;
        Ok(differences)
    }

    /// Plans the writes, shows them, and fails unless the user agrees or `is_confirmed` is set.
    pub fn review(dumps: &Dumps<'_>, is_confirmed: bool) -> Result<Self> {
        let spaces = dumps.spaces().filter(|(_, to, _)| !to.is_local()).count();
        let why = format!("--overwrite changes one space, but the dump has {spaces}: add --space");
        require(spaces <= 1, Code::Usage, why)?;

        let mut differences = Self::default();
        let missing = dumps.compare(&mut |space, dumped, stored| {
            let replaced = differences.compare(space, &dumped, &stored);
            let mut observation = Observation::new(&dumped.id);
            let mut conflict = Vec::new();
            for (field, values) in &replaced {
                let restored = field.values(&dumped);
                let new = restored.join("\", \"");
                let mut old = values
                    .iter()
                    .filter(|old| !restored.contains(old))
                    .join("\", \"");
                if old.is_empty() {
                    old = values.join("\", \"");
                }
                let [old, new] = [around_difference(&old, &new), around_difference(&new, &old)];
                let change = format!("{}: {} \"{old}\" -> \"{new}\"", dumped.id, field.name());
                say!("{}", printable(&change));
                if restored.len() > 1 {
                    say!("  conflicting texts that are restored: {}", restored.len());
                    conflict.extend(dumped.text.iter().chain(&dumped.other_texts).cloned());
                }
                observation = field.copy(&dumped, observation);
            }
            if !replaced.is_empty() {
                differences.space = Some(space.clone());
                differences.rewrites.push(Rewrite {
                    id: dumped.id,
                    observation,
                    conflict,
                    replaced,
                });
            }
        })?;

        if let Some(space) = &differences.space {
            for (from, to, _) in dumps.spaces().filter(|(from, to, _)| *from != to.as_str()) {
                say!("warning: these values are those of the space \"{from}\", not of \"{to}\"");
            }
            if missing > 0 {
                say!("removed or erased patterns that return too, which `diff` lists: {missing}");
            }
            let count = differences.rewrites.len();
            let name = space.name();
            say!(
                "patterns to overwrite in \"{name}\": {count}. Their later edits are lost on all nodes"
            );
            ensure(
                is_confirmed || confirm("Overwrite?")?,
                "the file was not loaded",
            )?;
        }
        Ok(differences)
    }

    /// Returns the stored values of the fields that the dump can replace, and counts the others.
    fn compare(
        &mut self,
        space: &Space,
        dumped: &Pattern,
        stored: &Pattern,
    ) -> Vec<(Field, Vec<String>)> {
        let mut changed = Vec::new();
        let mut is_extended = false;
        for field in Field::ALL {
            // Formatting every embedding would take longer than the restore.
            if matches!(field, Field::Embedding) && dumped.embedding == stored.embedding {
                continue;
            }
            let old = field.values(dumped);
            let current = field.values(stored);
            if current.is_empty() || current == old {
                continue;
            }
            if old.is_empty() {
                is_extended = true;
            } else {
                changed.push((field, current));
            }
        }
        self.extended += usize::from(is_extended);

        // The restore adds the confidences of the nodes that have none.
        let saved = confidences(dumped);
        if !saved.is_empty() && confidences(stored).iter().any(|held| !saved.contains(held)) {
            self.reassessed
                .push((space.name().into(), dumped.id.clone()));
        }
        changed
    }

    /// Performs the planned writes, and reports what still differs from the dump in `file`.
    pub fn finish(mut self, file: &str) -> Result<()> {
        if let Some(space) = &self.space {
            let mut overwritten = 0;
            for batch in self.rewrites.chunks(BATCH_SIZE) {
                let mut observations = Vec::new();
                let mut conflicts = Vec::new();
                for Rewrite {
                    id,
                    observation,
                    conflict,
                    replaced,
                } in batch
                {
                    // The pattern may have been removed or edited while the user was deciding.
                    let Some(stored) = space.get(id)? else {
                        continue;
                    };
                    if replaced
                        .iter()
                        .all(|(field, seen)| field.values(&stored) == *seen)
                    {
                        observations.push(observation.clone());
                        if !conflict.is_empty() {
                            conflicts.push((id.clone(), conflict.clone()));
                        }
                    } else {
                        self.changed += 1;
                    }
                }
                overwritten += observations.len();
                space.observe_all(observations)?;
                for (id, texts) in conflicts {
                    match space.set_texts(id, texts) {
                        Err(error) if error.reason() == Some(ErrorReason::ProcessTooOld) => {
                            say!("warning: only the first text of a conflict is restored: {error}");
                            break;
                        }
                        result => result?,
                    }
                }
            }

            say!("{file}: overwritten patterns: {overwritten}");
        }

        let Self {
            changed, extended, ..
        } = self;
        let fields = "label, text, embedding or metadata";
        if changed > 0 {
            say!(
                "{file}: patterns whose {fields} still differs from the dump: {changed}. \
                 `load --restore --overwrite` shows and replaces these values"
            );
        }
        if extended > 0 {
            say!("{file}: patterns that keep a {fields} that is not in the dump: {extended}");
        }
        if let Some((space, first)) = self.reassessed.iter().min() {
            say!(
                "{file}: patterns whose confidence still differs from the dump: {}, including \
                 \"{}\" in the space \"{}\". `diff` lists them. To bring a confidence back, `remove` \
                 its pattern and restore again, which also discards its later episodes and edits",
                self.reassessed.len(),
                printable(first.as_str()),
                printable(space)
            );
        }
        Ok(())
    }
}

/// Returns the confidence of each node that has one.
fn confidences(pattern: &Pattern) -> Vec<(String, f64)> {
    let nodes = pattern.contributions().into_iter();
    nodes
        .filter_map(|node| node.replica.zip(node.confidence))
        .collect()
}
