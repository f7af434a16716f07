//! Parses facts for import, from the JSON files of memory servers and from Markdown notes.
//!
//! Parsing is lenient: it accepts the field names of several servers, and reports and skips invalid
//! items instead of failing. This module does not write to the store.

pub mod auto_memory;
mod embeds;
pub mod introductions;
pub mod memory_directories;
mod notes;
mod official;
pub mod project;
pub mod walk;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::iter::from_fn;
use std::ops::Range;
use std::path::{Path, PathBuf};

use consilience::Text;
use itertools::Itertools;
use serde::Deserialize;
use serde_json::{Deserializer, Map, Value};

use self::introductions::{Fact, NamedFacts};
use self::memory_directories::{Authorship, MemoryDirectories};
use self::official::Record;
use self::project::Naming;
use crate::error::{Context, Error, ErrorKind, Result, ensure};
use crate::facts::{check_entity, check_relation, check_text};
use crate::graph::import_episodes::is_note;
use crate::graph::pattern::Relation;
use crate::graph::record;
use crate::graph::secrets::{find_secret, labelled};
use crate::graph::view::Entity;
use crate::support::files::display_name;
use crate::support::text::{bytes, unknown_fields_warning};

/// Maximum number of bytes that one import reads, because the whole input is held in memory. An
/// uncompressed file of the official server may exceed it.
const MAX_IMPORT_BYTES: u64 = 64_000_000;
/// The fields in which different servers keep the facts of an entity.
const FACT_FIELDS: [&str; 4] = ["observations", "facts", "contents", "content"];
/// The fields that hold the messages of a conversation in the exports of Claude and `ChatGPT`.
const MESSAGE_FIELDS: [&str; 2] = ["chat_messages", "mapping"];

/// Opens a file for [`Import::read_with`]. It can decompress the file or report progress.
pub type Opener = fn(&Path) -> io::Result<Box<dyn BufRead>>;

/// The importable content of a file or directory, which [`Memory::import`](crate::Memory::import)
/// adds to a space.
#[derive(Default)]
pub struct Import {
    pub(crate) entities: Vec<Entity>,
    pub(crate) relations: Vec<Relation>,
    /// The files that were read, in the order of their entities.
    pub(crate) files: Vec<SourceFile>,
    /// The canonical path of the input, if it is a directory.
    pub(crate) directory: Option<PathBuf>,
    /// The generic names under which project notes may already be stored, by index into `entities`.
    pub(crate) former_names: BTreeMap<usize, String>,
    /// The texts under which a fact's lines may already be stored, where they differ, by the index
    /// into `entities` and that of the fact.
    pub(crate) former_texts: BTreeMap<(usize, usize), Vec<String>>,
    /// The lines that only introduce others, but may be stored as facts, by index into `entities`.
    pub(crate) introductions: BTreeMap<usize, Vec<String>>,
    /// The lead-ins that have all or part of a block, by the hash of its full text.
    pub(crate) quotations: HashMap<blake3::Hash, BTreeSet<String>>,
    /// The number of entities that have unknown fields instead of a type and facts.
    bare_names: usize,
    has_conversations: bool,
    /// One message for each item that was skipped.
    problems: Vec<String>,
    /// Warnings about items that were read, but possibly altered.
    warnings: Vec<String>,
    /// The lines of notes that were left out because they appear to contain a secret.
    pub(crate) secrets: Vec<Secret>,
    /// The names of unknown fields.
    ignored: BTreeSet<String>,
    /// How many bytes were read.
    size: u64,
    /// How many bytes the lead-ins have added. [`MAX_IMPORT_BYTES`] applies to them separately.
    lead_in_size: u64,
    /// The number of notes that were left out because colleagues write them.
    team_notes: usize,
    memory_directories: MemoryDirectories,
}

impl fmt::Debug for Import {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Import")
            .field("entities", &self.entities.len())
            .field("relations", &self.relations.len())
            .finish_non_exhaustive()
    }
}

/// A line of a note that no import stores.
pub(crate) struct Secret {
    /// The fact that the line would be, which may already be stored.
    pub text: String,
    /// Names its place, and does not repeat it.
    message: String,
}

/// A file that was read for an [`Import`].
pub(crate) struct SourceFile {
    /// The absolute path that identifies the file across imports. `None` for stdin and pipes.
    pub path: Option<PathBuf>,
    /// The indexes of its entities in [`Import::entities`].
    pub entities: Range<usize>,
    /// The indexes of its lines in [`Import::secrets`].
    pub secrets: Range<usize>,
    pub is_note: bool,
    /// The project and date of a note from an assistant's own memory.
    pub record: Option<record::Record>,
    /// Whether the file has nothing but whitespace.
    pub is_blank: bool,
    /// The entity names for the outermost headings of a note, whether or not they have facts.
    pub top_headings: Vec<String>,
    /// Whether nothing in the file was skipped or altered, apart from secrets.
    pub is_intact: bool,
}

impl Import {
    /// Reads a memory server's JSON file, a Markdown note, or all notes in a directory tree
    /// except those that are hidden or that git ignores. Lines of notes that appear to contain a
    /// secret are left out.
    ///
    /// Invalid items are skipped: see [`Import::is_complete`]. Fails if `path` cannot be read, is a
    /// directory without notes, is an export of something other than facts, or is a file above
    /// 64 MB that the official server did not write.
    pub fn read(path: &Path) -> Result<Self> {
        Self::read_with(path, open_file)
    }

    /// Like [`Import::read`], but opens each file with `open`.
    pub fn read_with(path: &Path, open: Opener) -> Result<Self> {
        let mut parsed = Self::default();
        if path.is_dir() {
            parsed.add_directory(path, open)?;
        } else {
            parsed.add_file(path, locate(path), open)?;
        }
        Ok(parsed)
    }

    /// Returns the entities with their facts, in the order of the input.
    pub fn entities(&self) -> &[Entity] {
        &self.entities
    }

    /// Returns the relations, in the order of the input.
    pub fn relations(&self) -> &[Relation] {
        &self.relations
    }

    /// Returns whether no item was skipped for being invalid.
    pub fn is_complete(&self) -> bool {
        self.problems.is_empty()
    }

    /// Returns messages about skipped items, altered items and unknown fields.
    pub fn warnings(&self) -> Vec<String> {
        let messages = self.problems.iter().chain(&self.warnings).cloned();
        let count = self.team_notes;
        let team =
            format!("skipped the team notes of Claude Code, which colleagues write: {count}");
        messages
            .chain(self.secrets.iter().map(|secret| secret.message.clone()))
            .chain((count > 0).then_some(team))
            .chain(unknown_fields_warning(&self.ignored))
            .collect()
    }

    fn skip(&mut self, item: &str, reason: &str) {
        self.problems.push(format!("{item} skipped: {reason}"));
    }

    /// Records the fields that remain in an object after the supported ones have been taken.
    fn ignore_fields(&mut self, fields: Map<String, Value>) {
        self.ignored.extend(fields.into_iter().map(|(key, _)| key));
    }

    fn add_directory(&mut self, path: &Path, open: Opener) -> Result<()> {
        let listing = walk::list_notes(path).context(path.display())?;
        self.problems.extend(listing.problems);
        if listing.ignored > 0 {
            let count = listing.ignored;
            let warning = format!("skipped notes and directories that git ignores: {count}");
            self.warnings.push(warning);
        }

        if listing.notes.is_empty() && self.problems.is_empty() {
            let mut reason = "no .md, .markdown or .txt files in this directory".to_owned();
            if listing.ignored > 0 {
                reason.push_str(", apart from those that git ignores");
            }
            return Err(Error::new(ErrorKind::Io, reason)).context(path.display());
        }

        for note in listing.notes {
            let location = Some(listing.root.join(&note));
            self.add_file(&path.join(note), location, open)
                .unwrap_or_else(|error| self.problems.push(error.to_string()));
        }
        self.directory = Some(listing.root);
        Ok(())
    }

    /// Parses a file. `location` becomes its [`SourceFile::path`].
    fn add_file(&mut self, path: &Path, location: Option<PathBuf>, open: Opener) -> Result<()> {
        let name = display_name(path);
        let authorship = match location.as_deref().and_then(Path::parent) {
            Some(directory) if is_note(path) => self.memory_directories.authorship(path, directory),
            _ => Authorship::Plain,
        };
        let secret_name = find_secret(&path.file_name().unwrap_or_default().to_string_lossy());
        // A team note counts as empty, which retracts any stored facts that were imported from it.
        let content = if let Authorship::Team = authorship {
            self.team_notes += 1;
            Vec::new()
        } else if let Some(kind) = secret_name.filter(|_| is_note(path)) {
            // Every fact would cite the name.
            let message = format!("skipped a note whose file name appears to contain {kind}");
            let text = String::new();
            self.secrets.push(Secret { text, message });
            Vec::new()
        } else {
            self.read_file(path, open)?
        };
        let (first_entity, first_secret) = (self.entities.len(), self.secrets.len());
        let earlier_messages = self.problems.len() + self.warnings.len();

        let is_note = is_note(path) && !official::is_file(&String::from_utf8_lossy(&content));
        let text = match String::from_utf8(content) {
            Ok(text) => text,
            Err(_) if is_note => {
                let reason = "not valid UTF-8: convert the file to UTF-8";
                return Err(Error::new(ErrorKind::Io, reason)).context(name);
            }
            Err(error) => self.decode_lines(error.as_bytes(), &name),
        };
        let text = text.trim_start_matches('\u{feff}');
        let mut top_headings = Vec::new();
        let mut record = None;
        if is_note && let Authorship::Assistant(owner) = authorship {
            let (recorded, sections) = owner.read(path, text);
            record = Some(recorded);
            for section in sections {
                top_headings.push(section.name.clone());
                self.add_section(section, &name);
            }
        } else if is_note {
            top_headings = self.add_note(text, location.as_deref().unwrap_or(path), &name);
        } else {
            self.add_json(text, &name);
            // JSON files in a directory have records of the official server, so they pass.
            self.check_supported().context(&name)?;
        }

        self.files.push(SourceFile {
            path: location,
            entities: first_entity..self.entities.len(),
            secrets: first_secret..self.secrets.len(),
            is_note,
            record,
            is_blank: text.trim().is_empty(),
            top_headings,
            is_intact: self.problems.len() + self.warnings.len() == earlier_messages,
        });
        Ok(())
    }

    /// Adds the sections of a note, and returns its [`SourceFile::top_headings`].
    fn add_note(&mut self, text: &str, path: &Path, name: &str) -> Vec<String> {
        let title = path.file_stem().unwrap_or_default().to_string_lossy();
        let note = notes::read(&title, text);
        let naming = Naming::of(path, &note.sections);

        for section in note.sections {
            let plain_name = section.headings.join(": ");
            let (entity_name, kind) = naming.name_and_type(&section.headings);
            let content = introductions::facts(&section.prohibitions, section.blocks);
            self.add_section(
                NamedFacts {
                    name: entity_name,
                    kind,
                    plain_name,
                    content,
                },
                name,
            );
        }

        let top_headings = note.top_headings.iter();
        top_headings
            .map(|headings| naming.name_and_type(headings).0)
            .collect()
    }

    /// Returns whether `fact` or the name of its entity appears to contain a secret, and records
    /// it if so.
    fn withholds(&mut self, name: &str, fact: &Fact, file: &str) -> bool {
        let text = fact.introduce(&fact.block.text);
        let former = fact.block.former.iter().filter(|former| **former != text);
        let found = former
            .chain([&text])
            .find_map(|text| find_secret(&labelled(name, text)));
        let Some(kind) = found else {
            return false;
        };
        let first = fact.block.line;
        let message = match first + count_newlines(&fact.block.text) {
            last if last > first => {
                format!("{file}: lines {first} to {last} skipped: they appear to contain {kind}")
            }
            _ => format!("{file}: line {first} skipped: it appears to contain {kind}"),
        };
        self.secrets.push(Secret { text, message });
        true
    }

    fn add_section(&mut self, section: NamedFacts, file: &str) {
        let has_secret_name = find_secret(&section.name).is_some();
        let shown = if has_secret_name {
            "…"
        } else {
            &section.name
        };
        let item = format!("{file}: \"{shown}\"");
        let mut entity = Entity::new(section.name, section.kind.into(), Vec::new());
        if let Err(error) = check_entity(&entity) {
            return self.skip(&item, &error.to_string());
        }
        let mut facts = section.content.items;
        let added: u64 = facts.iter().map(|fact| fact.lead_in.len() as u64).sum();
        if self.lead_in_size + added > MAX_IMPORT_BYTES {
            return self.skip(&item, "too large with the lines that introduce its items");
        }
        self.lead_in_size += added;
        facts.retain(|fact| !self.withholds(&entity.name, fact, file));
        if has_secret_name {
            return;
        }
        for (source, lead_in) in section.content.quotations {
            self.quotations
                .entry(source)
                .or_default()
                .insert(lead_in.to_string());
        }

        let index = self.entities.len();
        for mut fact in facts {
            let mut former = fact.block.former.take();
            let own = fact.block.text.as_str();
            // A block that only its lead-in makes too long becomes two facts.
            let is_split = own.len() <= Text::MAX && fact.introduce(own).len() > Text::MAX;
            let end = if is_split {
                own.floor_char_boundary(own.len() / 2)
            } else {
                own.len()
            };

            for part in [&own[..end], &own[end..]]
                .into_iter()
                .filter(|part| !part.is_empty())
            {
                let text = fact.introduce(part);
                if let Err(error) = check_text(&text) {
                    self.skip(&format!("{item}: fact"), &error.to_string());
                    continue;
                }
                if let Some(former) = former.take().filter(|former| *former != text) {
                    self.former_texts
                        .insert((index, entity.observations.len()), vec![former]);
                }
                entity.observations.push(text);
            }
        }

        if !section.content.introductions.is_empty() {
            self.introductions
                .insert(index, section.content.introductions);
        }
        if entity.name != section.plain_name {
            self.former_names.insert(index, section.plain_name);
        }
        self.entities.push(entity);
    }

    /// Fails if the input consists of another program's objects, of which only the names were read.
    fn check_supported(&self) -> Result<()> {
        let has_memories = self.entities.len() > self.bare_names || !self.relations.is_empty();
        let found = if self.has_conversations {
            "this is an export of conversations"
        } else {
            "its items have names, but no types or facts"
        };
        ensure(
            has_memories || self.bare_names == 0 && !self.has_conversations,
            format!("unsupported format: {found}. Expected notes or a memory server's file"),
        )
    }

    /// Reads a whole file, and counts it against [`MAX_IMPORT_BYTES`].
    fn read_file(&mut self, path: &Path, open: Opener) -> Result<Vec<u8>> {
        let name = display_name(path);
        let mut reader = open(path).context(&name)?;
        let mut content = Vec::new();
        let mut limit = MAX_IMPORT_BYTES.saturating_sub(self.size);
        reader
            .by_ref()
            .take(limit + 1)
            .read_to_end(&mut content)
            .context(&name)?;

        if content.len() as u64 > limit && official::is_file(&String::from_utf8_lossy(&content)) {
            // Read at most the size on disk, so that pipes and compressed files stay bounded.
            let rest = path
                .metadata()
                .map_or(0, |file| file.len())
                .saturating_sub(limit);
            reader.take(rest).read_to_end(&mut content).context(&name)?;
            limit += rest;
        }
        if content.len() as u64 > limit {
            let reason = format!(
                "too large: an import is limited to {}",
                bytes(MAX_IMPORT_BYTES)
            );
            return Err(Error::new(ErrorKind::Io, reason)).context(name);
        }
        self.size += content.len() as u64;
        Ok(content)
    }

    /// Decodes JSON lines with invalid UTF-8. In a record of the official server, the invalid bytes
    /// are replaced. Any other such line becomes invalid JSON, so that it is reported and skipped.
    fn decode_lines(&mut self, content: &[u8], name: &str) -> String {
        let mut text = String::new();
        for (number, line) in (1..).zip(content.split_inclusive(|byte| *byte == b'\n')) {
            match String::from_utf8_lossy(line) {
                Cow::Borrowed(line) => text.push_str(line),
                Cow::Owned(line) if official::is_record(&line) => {
                    let warning = "replaced invalid UTF-8 with U+FFFD";
                    self.warnings
                        .push(format!("{name}: line {number}: {warning}"));
                    text.push_str(&line);
                }
                Cow::Owned(_) => text.push_str("?\n"),
            }
        }
        text
    }

    /// Reads a stream of JSON objects and arrays. A value can span several lines, and a line can
    /// hold several values if two servers wrote concurrently. After invalid JSON, parsing resumes
    /// at the next line that could start a value.
    fn add_json(&mut self, text: &str, name: &str) {
        let mut rest = text;
        let mut line = 1;
        loop {
            let next = rest.trim_start_matches(|c: char| c.is_whitespace() || c == ',');
            line += count_newlines(&rest[..rest.len() - next.len()]);
            rest = next;
            if rest.is_empty() {
                return;
            }

            let mut values = Deserializer::from_str(rest).into_iter::<Value>();
            let value = values.next().and_then(serde_json::Result::ok);
            let end = if let Some(value) = value.filter(|_| is_json(rest)) {
                self.add_value(value, &format!("{name}: line {line}"));
                values.byte_offset()
            } else {
                let end = invalid_prefix_len(rest);
                let item = match line + count_newlines(rest[..end].trim_end()) {
                    last if last > line => format!("lines {line} to {last}"),
                    _ => format!("line {line}"),
                };
                self.problems
                    .push(format!("{name}: {item} skipped: invalid JSON or UTF-8"));
                end
            };
            line += count_newlines(&rest[..end]);
            rest = &rest[end..];
        }
    }

    /// Adds an entity, a relation, a list of either, or a memory server's response.
    fn add_value(&mut self, mut value: Value, location: &str) {
        if value.is_object()
            && let Ok(record) = Record::deserialize(&value)
        {
            return self.add_record(record, location);
        }
        for name in ["result", "structuredContent"] {
            if value[name].is_object() {
                return self.add_value(value[name].take(), location);
            }
        }
        // Older servers respond with JSON embedded in a text block.
        if value["content"][0]["type"] == "text" {
            return self.add_value(value["content"].take(), location);
        }
        if let Some(text) = value["text"].as_str().filter(|_| value["type"] == "text") {
            return self.add_json(text, location);
        }

        match value {
            Value::Array(values) => {
                for (number, value) in (1..).zip(values) {
                    self.add_value(value, &format!("{location}, item {number}"));
                }
            }
            Value::Object(mut fields) => {
                let list = |name| Some((name, fields.remove(name)?));
                let lists = ["entities", "relations"]
                    .into_iter()
                    .filter_map(list)
                    .collect_vec();
                if lists.is_empty() {
                    return self.add_item(fields, location);
                }
                self.ignore_fields(fields);
                for (name, list) in lists {
                    self.add_value(list, &format!("{location}, {name}"));
                }
            }
            _ => self.skip(location, "expected an entity or a relation"),
        }
    }

    /// Adds a record of the official server. Its extra fields never make the import fail: they are
    /// read if they hold valid facts, entities or relations, and are reported as ignored otherwise.
    fn add_record(&mut self, record: Record, location: &str) {
        let extra = match record {
            Record::Entity {
                name,
                kind,
                mut observations,
                mut extra,
            } => {
                for fact_field in FACT_FIELDS {
                    extra.retain(|key, value| {
                        !(key_matches(key, fact_field)
                            && self.try_add_texts(value, &mut observations))
                    });
                }
                self.add_entity(Entity::new(name, kind, observations), location);
                extra
            }
            Record::Relation {
                from,
                to,
                kind,
                extra,
            } => {
                self.add_relation(Relation { from, to, kind }, location);
                extra
            }
        };

        for (key, value) in extra {
            if !(["entities", "relations"].contains(&key.as_str()) && self.try_add_value(value)) {
                self.ignored.insert(key);
            }
        }
    }

    /// Like [`Self::add_texts`], but adds nothing and returns `false` if any fact is invalid.
    fn try_add_texts(&mut self, value: &Value, texts: &mut Vec<String>) -> bool {
        let mut nested = Self::default();
        let mut facts = Vec::new();
        nested.add_texts(value.clone(), &mut facts, "");
        let is_valid =
            nested.problems.is_empty() && facts.iter().all(|fact| check_text(fact).is_ok());
        if is_valid {
            texts.append(&mut facts);
            self.ignored.append(&mut nested.ignored);
        }
        is_valid
    }

    /// Like [`Self::add_value`], but adds nothing and returns `false` if any part is invalid.
    fn try_add_value(&mut self, value: Value) -> bool {
        let mut nested = Self::default();
        nested.add_value(value, "");
        let is_valid = nested.problems.is_empty();
        if is_valid {
            self.entities.append(&mut nested.entities);
            self.relations.append(&mut nested.relations);
            self.ignored.append(&mut nested.ignored);
        }
        is_valid
    }

    /// Adds an entity or a relation, accepting the field names of different servers.
    fn add_item(&mut self, mut fields: Map<String, Value>, location: &str) {
        let mut kind = take_text(&mut fields, &["entitytype", "relationtype"]);
        // `type` is either a tag ("entity" or "relation") or the type of the item.
        let mut is_tagged = false;
        for tag in from_fn(|| take_text(&mut fields, &["type"])) {
            is_tagged = true;
            if !["entity", "relation"].contains(&&*tag) {
                kind.get_or_insert(tag);
            }
        }

        self.has_conversations |= MESSAGE_FIELDS.iter().any(|key| fields.contains_key(*key));

        if let Some(name) = take_text(&mut fields, &["name", "entityname"]) {
            let mut observations = Vec::new();
            let mut is_bare = kind.is_none() && !is_tagged && !fields.is_empty();
            while let Some(value) = take(&mut fields, &FACT_FIELDS) {
                is_bare = false;
                self.add_texts(value, &mut observations, location);
            }

            let count = self.entities.len();
            let kind = kind.unwrap_or_default();
            self.add_entity(Entity::new(name, kind, observations), location);
            self.bare_names += usize::from(is_bare && self.entities.len() > count);
        } else if let Some(from) = take_text(&mut fields, &["from", "fromentity", "source"]) {
            let Some(to) = take_text(&mut fields, &["to", "toentity", "target"]) else {
                return self.skip(
                    location,
                    &format!("the relation from \"{from}\" has no target"),
                );
            };
            let Some(kind) = kind else {
                let reason = format!("the relation from \"{from}\" to \"{to}\" has no type");
                return self.skip(location, &reason);
            };
            self.add_relation(Relation { from, to, kind }, location);
        } else {
            return self.skip(location, "missing entity name");
        }
        self.ignore_fields(fields);
    }

    /// Collects the texts of facts. Some servers store each fact as an object with a timestamp.
    fn add_texts(&mut self, value: Value, texts: &mut Vec<String>, location: &str) {
        match value {
            Value::Null => {}
            Value::String(text) => texts.push(text),
            Value::Array(values) => {
                for value in values {
                    self.add_texts(value, texts, location);
                }
            }
            Value::Object(mut fields) => match take(&mut fields, &["text", "content"]) {
                Some(value) => {
                    self.ignore_fields(fields);
                    self.add_texts(value, texts, location);
                }
                None => self.skip(&format!("{location}: fact"), "missing text"),
            },
            other => texts.push(other.to_string()),
        }
    }

    fn add_relation(&mut self, relation: Relation, location: &str) {
        match check_relation(&relation) {
            Ok(()) => self.relations.push(relation),
            Err(error) => self.skip(location, &error.to_string()),
        }
    }

    fn add_entity(&mut self, mut entity: Entity, location: &str) {
        if let Err(error) = check_entity(&entity) {
            return self.skip(location, &error.to_string());
        }
        let mut skip = |error: Error| self.skip(&format!("{location}: fact"), &error.to_string());
        entity
            .observations
            .retain(|text| check_text(text).map_err(&mut skip).is_ok());
        self.entities.push(entity);
    }
}

fn open_file(path: &Path) -> io::Result<Box<dyn BufRead>> {
    Ok(Box::new(BufReader::new(File::open(path)?)))
}

/// Returns the absolute path that identifies a regular file across imports.
fn locate(path: &Path) -> Option<PathBuf> {
    if path == Path::new("-") || !path.is_file() {
        return None;
    }
    if !is_note(path) {
        // A link such as `/dev/stdin` stands for a different file each time.
        return path.canonicalize().ok();
    }

    // A linked note keeps its own name and project, as it does when its directory is imported.
    let path = std::path::absolute(path).ok()?;
    Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?))
}

/// Removes and returns the first of these fields that exists, matching keys with [`key_matches`].
fn take(fields: &mut Map<String, Value>, names: &[&str]) -> Option<Value> {
    let key = names
        .iter()
        .find_map(|name| fields.keys().find(|key| key_matches(key, name)))?
        .clone();
    fields.remove(&key)
}

/// Compares a key with a field name, ignoring letter case and underscores.
fn key_matches(key: &str, name: &str) -> bool {
    key.replace('_', "").eq_ignore_ascii_case(name)
}

fn take_text(fields: &mut Map<String, Value>, names: &[&str]) -> Option<String> {
    take(fields, names)?.as_str().map(Into::into)
}

fn is_json(text: &str) -> bool {
    text.trim_start().starts_with(['{', '['])
}

/// Returns the length of the unparsable prefix of a text: up to the next line that could start a
/// JSON value.
fn invalid_prefix_len(text: &str) -> usize {
    let mut lines = text.split_inclusive('\n');
    let first = lines.next().map_or(0, str::len);
    first
        + lines
            .take_while(|line| !is_json(line))
            .map(str::len)
            .sum::<usize>()
}

fn count_newlines(text: &str) -> usize {
    text.matches('\n').count()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_files_of_the_official_server_may_exceed_the_size_limit() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("memory.jsonl");
        let official = r#"{"type":"entity","name":"Anna","entityType":"","observations":[]}"#;
        for (line, expected) in [(official, Some(20)), (r#"{"name":"Anna"}"#, None)] {
            fs::write(&path, [line; 20].join("\n")).unwrap();
            let mut parsed = Import {
                size: MAX_IMPORT_BYTES - 100,
                ..Import::default()
            };
            assert_eq!(
                parsed
                    .add_file(&path, None, open_file)
                    .ok()
                    .map(|()| parsed.entities.len()),
                expected
            );
        }
    }
}
