//! The values that a restore leaves different from the dump, and `load --restore --overwrite`.
//!
//! A restore only adds what is missing. Overwriting follows it, as ordinary writes to the patterns
//! that the user has seen. Such a write cannot delete a value that the dump does not have.

use consilience::{
    Dumps, Field, FieldValue, Observation, Pattern, PatternId, Space, Text, WrittenValue,
};
use consilience_memory::inspect::{Writers, distinct_values};
use itertools::Itertools;

use crate::commands::diff::around_difference;
use crate::failure::{Code, Result, ensure, require};
use crate::stores::source::reach;
use crate::ui::output::printable;
use crate::ui::terminal::{confirm, say};

/// The patterns per write. Even with the longest texts, they fit into a call to another process.
const BATCH_SIZE: usize = 64;
/// The fields that overwriting replaces.
const FIELDS: [Field; 4] = [Field::Label, Field::Text, Field::Embedding, Field::Metadata];

/// The patterns whose descriptions or confidences differ from those in a dump.
#[derive(Default)]
pub struct Differences {
    /// The number of patterns with a changed value that is not going to be overwritten.
    changed: usize,
    /// The number of patterns with a value that is not in the dump.
    extended: usize,
    /// The number of concurrent values that the dump hides, and that have been replaced since.
    resolved: usize,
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
    replaced: Vec<(Field, Vec<FieldValue>)>,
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
    pub fn review(dumps: &Dumps<'_>, writers: &Writers, is_confirmed: bool) -> Result<Self> {
        let target = target(dumps)?;
        let mut differences = Self::default();
        let missing = dumps.compare(&mut |space, dumped, stored| {
            let replaced = differences.compare(space, &dumped, &stored);
            if target != Some(space.name()) {
                differences.changed += usize::from(!replaced.is_empty());
                return;
            }

            let mut observation = Observation::new(&dumped.id);
            let mut conflict = Vec::new();
            for (field, _) in &replaced {
                preview(*field, &dumped, &stored, writers);
                if *field == Field::Text && !dumped.other_texts.is_empty() {
                    conflict.extend(dumped.text.iter().chain(&dumped.other_texts).cloned());
                }
                observation = match shown(*field, &dumped).first() {
                    Some(FieldValue::Label(label)) => observation.label(label),
                    Some(FieldValue::Text(text)) => observation.text(text),
                    Some(FieldValue::Embedding(vector)) => observation.vector(vector),
                    Some(FieldValue::Metadata(fields)) => observation.metadata(fields),
                    _ => observation,
                };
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
                say!("removed patterns that return too, which `diff` lists: {missing}");
            }
            let count = differences.rewrites.len();
            let name = space.name();
            say!(
                "patterns to overwrite in \"{name}\": {count}. Their later edits are lost {}",
                reach(space)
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
    ) -> Vec<(Field, Vec<FieldValue>)> {
        let saved = dumped.values();
        let held = stored.values();
        let mut changed = Vec::new();
        let mut is_extended = false;
        for field in FIELDS {
            let restored = shown(field, dumped);
            let old = distinct_values(&saved, field);
            let current = distinct_values(&held, field);
            let has_new = current
                .iter()
                .any(|value| !old.contains(value) && !restored.contains(value));
            if current.is_empty() {
                continue;
            }
            if !has_new && shown(field, stored) == restored {
                self.resolved += old.iter().filter(|value| !current.contains(value)).count();
                continue;
            }
            if old.is_empty() {
                is_extended = true;
            } else {
                changed.push((field, current.into_iter().cloned().collect()));
            }
        }
        self.extended += usize::from(is_extended);

        // The restore adds the confidences of the nodes that have none.
        let is_confidence = |each: &WrittenValue| each.value.field() == Field::Confidence;
        if saved.iter().any(is_confidence)
            && held
                .iter()
                .any(|each| is_confidence(each) && !saved.contains(each))
        {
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
                    let Some(stored) = space.find(id)? else {
                        continue;
                    };
                    let held = stored.values();
                    if replaced
                        .iter()
                        .all(|(field, seen)| seen.iter().eq(distinct_values(&held, *field)))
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
                    space.set_texts(id, texts)?;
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
                 `load --restore --overwrite` shows and replaces these values, for one --space"
            );
        }
        if self.resolved > 0 {
            say!(
                "{file}: concurrent values that are not restored, which `diff` lists: {}",
                self.resolved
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

/// Returns the space to overwrite: the only replicated one, or else the only local one.
fn target<'a>(dumps: &'a Dumps<'_>) -> Result<Option<&'a str>> {
    let spaces = dumps
        .spaces()
        .map(|(_, to, _)| to)
        .filter(|space| !space.is_internal());
    let (local, replicated): (Vec<_>, Vec<_>) = spaces.partition(|space| space.is_local());
    let count = local.len() + replicated.len();
    let why = format!("--overwrite changes one space, but the dump has {count}: add --space");

    let candidates = if replicated.is_empty() {
        local
    } else {
        replicated
    };
    require(candidates.len() <= 1, Code::Usage, why)?;
    Ok(candidates.first().map(|only| only.as_str()))
}

/// Returns what a pattern shows in a field, which is what overwriting can write: all its texts, but
/// only one value of another field. An embedding can be the mean of several.
fn shown(field: Field, pattern: &Pattern) -> Vec<FieldValue> {
    match field {
        Field::Label => Vec::from_iter(pattern.label.clone().map(FieldValue::Label)),
        Field::Embedding => Vec::from_iter(pattern.embedding.clone().map(FieldValue::Embedding)),
        Field::Metadata => Vec::from_iter(pattern.metadata.clone().map(FieldValue::Metadata)),
        Field::Text => {
            let texts = pattern.text.iter().chain(&pattern.other_texts);
            texts.cloned().map(FieldValue::Text).collect()
        }
        _ => Vec::new(),
    }
}

/// Prints each stored value of a field that is going to be replaced, with its author.
fn preview(field: Field, dumped: &Pattern, stored: &Pattern, writers: &Writers) {
    let restored = shown(field, dumped);
    let mut replaced = stored.values();
    replaced.retain(|each| each.value.field() == field);
    if replaced.iter().any(|each| !restored.contains(&each.value)) {
        replaced.retain(|each| !restored.contains(&each.value));
    }

    let (id, name) = (&dumped.id, field.name());
    let texts = restored.iter().map(ToString::to_string).collect_vec();
    for each in replaced {
        let old = each.value.to_string();
        let new = texts
            .iter()
            .map(|new| around_difference(new, &old))
            .join("\", \"");
        let old = around_difference(&old, &texts.concat());
        let node = writers.describe(each.replica.as_deref());
        let change = format!("{id}: {name} \"{old}\" -> \"{new}\", replacing a write of {node}");
        say!("{}", printable(&change));
    }

    let count = distinct_values(&dumped.values(), field).len();
    if restored.len() > 1 {
        say!("  conflicting texts that are restored: {count}");
    } else if count > 1 {
        say!("  the dump has {count} concurrent values, which `diff` lists: only this one returns");
    }
}
