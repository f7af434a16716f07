//! [`Table`]: the rows of a catalog, and [`Entry`], which reads one of them.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::hash::Hash;
use std::sync::Arc;

use bytemuck::{Pod, Zeroable};
use consilience::{Cursor, ErrorKind, Pattern, PatternId, Space};
use foldhash::{HashMap, HashSet};
use itertools::Itertools;
use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::TimeZone;

use crate::error::Result;
use crate::graph::group::{fact_key, merge};
use crate::graph::import_episodes::note_date;
use crate::graph::pattern::{
    Kind, Relation, SortKey, entity_name, first_recorded, is_memory, relation, statement, text,
};
use crate::graph::record::{Record, current_records};
use crate::support::time::timestamp;

/// Longer texts are read from the store when they are needed, so that the table loads quickly.
const INLINE_TEXT_MAX: usize = 1024;
/// Stands for a missing time.
const NEVER: i64 = i64::MIN;
/// The values of [`Row::role`] index this list. A greater one marks a pattern outside the memory.
const ROLES: [Option<Kind>; 4] = [
    None,
    Some(Kind::Entity),
    Some(Kind::Observation),
    Some(Kind::Relation),
];

/// A hash of everything that the embeddings of a pattern depend on.
pub type ContentKey = u64;

/// One row for each pattern of a space, ordered by the time of creation and then by id.
#[derive(Clone)]
pub struct Table {
    pub(super) space: Space,
    pub(super) cursor: Option<Cursor>,
    pub(super) rows: Vec<Row>,
    /// The parts of all rows. Those of replaced rows remain until [`Table::compact`].
    pub(super) strings: String,
}

/// The file has this layout too, so a change needs a new version of it.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
pub struct Row {
    key: ContentKey,
    /// In microseconds since the Unix epoch, like `observed`.
    created: i64,
    observed: i64,
    /// Where the first [`Part`] starts in [`Table::strings`].
    start: usize,
    /// The length of the text, whether or not it is inline.
    text_len: u32,
    /// Where each [`Part`] ends, relative to `start`.
    ends: [u32; PARTS],
    role: u32,
}

/// The strings of a row, in the order in which they are stored.
#[derive(Clone, Copy)]
enum Part {
    Id,
    /// Empty if it is the id.
    Name,
    /// Of a relation, its type.
    Text,
    /// The target of a relation.
    Target,
    /// Separated by commas.
    Records,
    NoteDate,
}

const PARTS: usize = Part::NoteDate as usize + 1;

/// The catalog's entry for a fact, an entity or a relation.
#[derive(Clone, Copy)]
pub struct Entry<'a> {
    table: &'a Table,
    row: &'a Row,
}

pub fn content_key(pattern: &Pattern) -> ContentKey {
    let name = pattern.label.as_ref().map_or("", |_| entity_name(pattern));
    statement_key(name, &statement(pattern))
}

pub fn statement_key(name: &str, statement: &str) -> ContentKey {
    let mut hasher = blake3::Hasher::new();
    hasher
        .update(name.as_bytes())
        .update(&[0xff])
        .update(statement.as_bytes());
    let hash = hasher.finalize();
    u64::from_le_bytes(std::array::from_fn(|index| hash.as_bytes()[index]))
}

/// Groups the entries that are one fact, at the position of the first.
pub fn group_entries<'a>(entries: impl IntoIterator<Item = Entry<'a>>) -> Vec<Vec<Entry<'a>>> {
    group_by_key(entries, |entry| {
        (entry.kind() == Some(Kind::Observation)).then_some(entry.key())
    })
}

/// Reads a group of [`group_entries`], and merges the patterns that are `wanted`.
pub fn read_fact(
    group: &[Entry],
    wanted: impl Fn(&Pattern) -> bool,
) -> Result<Option<Arc<Pattern>>> {
    let patterns = group.iter().map(|entry| entry.read()).flatten_ok();
    let patterns: Vec<_> = patterns
        .filter_ok(|pattern| wanted(pattern))
        .try_collect()?;
    // One of them can have been corrected since the table was read.
    let is_same = |other: &&Arc<Pattern>| fact_key(other) == fact_key(&patterns[0]);
    Ok(merge(patterns.iter().filter(is_same)))
}

/// Groups the items with equal keys, at the position of the first. One without a key stays alone.
pub fn group_by_key<T, K: Hash + Eq>(
    items: impl IntoIterator<Item = T>,
    key: impl Fn(&T) -> Option<K>,
) -> Vec<Vec<T>> {
    let mut groups = Vec::<Vec<T>>::new();
    let mut positions = HashMap::default();
    for item in items {
        let end = groups.len();
        let position = key(&item).map_or(end, |key| *positions.entry(key).or_insert(end));
        match groups.get_mut(position) {
            Some(group) => group.push(item),
            None => groups.push(vec![item]),
        }
    }
    groups
}

impl Table {
    pub(super) fn new(space: Space) -> Self {
        Self {
            space,
            cursor: None,
            rows: Vec::new(),
            strings: String::new(),
        }
    }

    pub fn space(&self) -> &Space {
        &self.space
    }

    /// The position in the change feed up to which the table is complete.
    pub fn cursor(&self) -> Option<Cursor> {
        self.cursor
    }

    /// Returns the patterns that are [part of the memory](is_memory), oldest first.
    pub fn entries(&self) -> impl DoubleEndedIterator<Item = Entry<'_>> {
        let rows = self
            .rows
            .iter()
            .filter(|row| match ROLES.get(row.role as usize) {
                // A saved file can give this role to textless patterns.
                Some(Some(Kind::Observation)) => row.text_len > 0,
                role => role.is_some(),
            });
        rows.map(|row| Entry { table: self, row })
    }

    /// Like [`Self::entries`], without the entities themselves.
    pub fn statements(&self) -> impl DoubleEndedIterator<Item = Entry<'_>> {
        self.entries()
            .filter(|entry| entry.kind() != Some(Kind::Entity))
    }

    /// Replaces or removes the rows of patterns, and restores the order of all rows.
    pub(super) fn apply(&mut self, changes: &BTreeMap<PatternId, Option<Pattern>>) {
        if !changes.is_empty() {
            let ids: HashSet<&str> = changes.keys().map(PatternId::as_str).collect();
            self.rows
                .retain(|row| !ids.contains(row.part(&self.strings, Part::Id)));
        }
        for pattern in changes.values().flatten() {
            self.push(pattern);
        }
        let id = |row: &Row| row.part(&self.strings, Part::Id);
        self.rows
            .sort_by(|a, b| a.created.cmp(&b.created).then_with(|| id(a).cmp(id(b))));
    }

    /// Appends a pattern that has no row. [`Self::apply`] must follow.
    pub(super) fn push(&mut self, pattern: &Pattern) {
        let kind = Kind::of(pattern);
        let relation = (kind == Some(Kind::Relation))
            .then(|| relation(pattern))
            .flatten();
        let id = pattern.id.as_str();
        let name = entity_name(pattern);
        let text = relation
            .as_ref()
            .map_or(text(pattern), |relation| &relation.kind);
        let is_inline = text.len() <= INLINE_TEXT_MAX || relation.is_some();
        let parts = [
            id,
            if name == id { "" } else { name },
            if is_inline { text } else { "" },
            relation.as_ref().map_or("", |relation| &relation.to),
            &current_records(pattern).iter().join(","),
            &note_date(pattern).map_or_default(|date| date.to_string()),
        ];

        let start = self.strings.len();
        let ends = parts.map(|part| {
            self.strings.push_str(part);
            u32::try_from(self.strings.len() - start).expect("a pattern is smaller than 4 GiB")
        });
        let observed = pattern.last_observed().and_then(timestamp);
        let created = first_recorded(pattern).parse().ok().or(observed);
        let role = (0..)
            .zip(ROLES)
            .find(|(_, role)| *role == kind && is_memory(pattern));
        self.rows.push(Row {
            key: content_key(pattern),
            created: created.map_or(NEVER, Timestamp::as_microsecond),
            observed: observed.map_or(NEVER, Timestamp::as_microsecond),
            start,
            text_len: u32::try_from(text.len()).unwrap_or(u32::MAX),
            ends,
            role: role.map_or(u32::MAX, |(number, _)| number),
        });
    }

    /// Drops the strings of replaced and removed rows.
    pub(super) fn compact(&mut self) {
        let mut strings = String::with_capacity(self.strings.len());
        for row in &mut self.rows {
            let start = std::mem::replace(&mut row.start, strings.len());
            strings.extend(
                self.strings
                    .get(start..start + row.ends[PARTS - 1] as usize),
            );
        }
        self.strings = strings;
    }
}

impl Row {
    fn part<'a>(&self, strings: &'a str, part: Part) -> &'a str {
        let end_of = |index: usize| self.start + self.ends[index] as usize;
        let start = (part as usize).checked_sub(1).map_or(self.start, end_of);
        strings
            .get(start..end_of(part as usize))
            .unwrap_or_default()
    }
}

impl<'a> Entry<'a> {
    fn part(self, part: Part) -> &'a str {
        self.row.part(&self.table.strings, part)
    }

    pub fn id(self) -> &'a str {
        self.part(Part::Id)
    }

    /// See [`Kind::of`].
    pub fn kind(self) -> Option<Kind> {
        ROLES[self.row.role as usize]
    }

    pub fn key(self) -> ContentKey {
        self.row.key
    }

    /// See [`entity_name`].
    pub fn name(self) -> &'a str {
        match self.part(Part::Name) {
            "" => self.id(),
            name => name,
        }
    }

    /// The length of the text in bytes.
    pub fn text_len(self) -> usize {
        self.row.text_len as usize
    }

    /// The text of a fact, the type of an entity, or a relation as a sentence. A long text is read
    /// from the store, and is empty if that fails.
    pub fn text(self) -> Cow<'a, str> {
        let inline = self.part(Part::Text);
        if let Some(relation) = self.relation() {
            relation.to_string().into()
        } else if inline.len() < self.text_len()
            && let Ok(Some(pattern)) = self.read()
        {
            text(&pattern).to_owned().into()
        } else {
            inline.into()
        }
    }

    /// The names at both ends, if this is a relation.
    pub fn endpoints(self) -> Option<[&'a str; 2]> {
        let target = self.part(Part::Target);
        (!target.is_empty()).then(|| [self.name(), target])
    }

    pub fn relation(self) -> Option<Relation> {
        let [from, to] = self.endpoints()?.map(Into::into);
        Some(Relation {
            from,
            to,
            kind: self.part(Part::Text).into(),
        })
    }

    pub fn sort_key(self) -> Option<SortKey> {
        let created = Timestamp::from_microsecond(self.row.created).map(|at| format!("{at:.6}"));
        Some((created.unwrap_or_default(), PatternId::new(self.id()).ok()?))
    }

    /// See [`current_records`].
    pub fn records(self) -> Vec<Record> {
        self.part(Part::Records)
            .split(',')
            .map(|text| Record::split(text).0)
            .collect()
    }

    pub fn has_records(self) -> bool {
        !self.part(Part::Records).is_empty()
    }

    /// A number that grows with the time of the last observation.
    pub fn recency(self) -> i64 {
        self.row.observed
    }

    /// See [`date`](crate::date).
    pub fn date(self, zone: &TimeZone) -> Option<Date> {
        match self.part(Part::NoteDate) {
            "" => Some(
                zone.to_datetime(Timestamp::from_microsecond(self.row.observed).ok()?)
                    .date(),
            ),
            date => date.parse().ok(),
        }
    }

    /// Reads the pattern. Returns `None` if it is damaged, or has just been removed.
    pub fn read(self) -> Result<Option<Arc<Pattern>>> {
        match self.table.space.find(self.id()) {
            Err(error) if error.kind() == ErrorKind::Damaged => Ok(None),
            pattern => Ok(pattern?.map(Arc::new)),
        }
    }
}
