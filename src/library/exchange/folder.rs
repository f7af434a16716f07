//! Lists, reads and writes the files in a shared folder.
//!
//! Each file is an encrypted gzip stream holding a JSON header line and a body. It is written under
//! a temporary name, made durable, and renamed to a unique name. Files are immutable, so file sync
//! tools never see two writers of the same file.
//!
//! A file's header is only used after the whole file has been authenticated.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime};

use consilience_crdt::model::{Actor, Digest, Hash4, SpaceName, Versions};
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use serde::{Deserialize, Serialize};

use super::key::KeyFile;
use super::protocol::{Erasures, Header, Kind, Rows, Shared, is_obsolete_after_rotation};
use super::sealed::{Key, Opener, Sealer, Unreadable};
use crate::directory::Incarnation;
use crate::erasure::Erasure;
use crate::error::Result;
use crate::keys::KeyId;
use crate::platform::environment::{Limit, lowered};
use crate::platform::{self, Visibility};
use crate::process::Incarnations;
use crate::spaces::SPACES_MAX;
use crate::transfer::EVENTS_MAX;
use crate::writer::{milliseconds, random};

const SUFFIX: &str = ".consilience";
/// Prefix and suffix of files still being written. Most sync tools ignore such names, and readers
/// skip them because they do not end in `SUFFIX`.
const UNFINISHED: (&str, &str) = ("~consilience-", ".tmp");
/// The most files that a node reads, or lets a folder have. A space and its tombstones usually need
/// far fewer than 16 together, because a file is merged with those of similar size.
pub const FILES_MAX: usize = 16 * SPACES_MAX;
/// A folder with more files is crowded. Every poll lists them all.
const FILES_CROWDED: usize = 4096;
/// The maximum size of one header, in bytes.
const HEADER_MAX: usize = 64 * 1024 * 1024;
/// The limit on the total size of the headers kept in memory, in bytes.
const HEADERS_MAX: usize = 4 * HEADER_MAX;
/// The maximum uncompressed size of a file, in bytes.
const CONTENT_MAX: u64 = 4 * 1024 * 1024 * 1024;
/// Age after which an unfinished file is considered abandoned and deleted.
const ABANDONED: Duration = Duration::from_hours(24);

/// Identifies a space in a file header.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Name {
    pub space: SpaceName,
    /// If the file belongs to the tombstone space of `space`, the name of that tombstone space.
    pub removed: Option<SpaceName>,
}

impl Name {
    /// The name under which the store has the space.
    pub fn local_name(&self) -> &SpaceName {
        self.removed.as_ref().unwrap_or(&self.space)
    }

    /// Whether this is the settings space, which headers name as the tombstones of any other.
    pub fn is_settings(&self) -> bool {
        static SETTINGS: LazyLock<SpaceName> = LazyLock::new(SpaceName::settings);
        self.removed.as_ref() == Some(&SETTINGS)
    }
}

/// The serialized header, which is the first line of a file. `hashes` and the fields after it can
/// be missing from a stored header.
#[derive(Serialize, Deserialize)]
struct HeaderLine {
    #[serde(flatten)]
    name: Name,
    kind: Kind,
    number: u64,
    since: Versions,
    until: Versions,
    /// The event hashes for `since` and `until`, as 8 hex digits per row.
    #[serde(default)]
    hashes: [String; 2],
    #[serde(default)]
    forks: BTreeSet<Actor>,
    #[serde(flatten)]
    writer: Writer,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    erasures: Vec<Erasure>,
    /// See [`Erasures::completed`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    erased: Option<Digest>,
}

/// Header fields that describe the store that wrote a file.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize)]
pub struct Writer {
    /// When the file was written, in Unix milliseconds.
    #[serde(default)]
    pub written: u64,
    /// The store's recent incarnations. A new incarnation starts on a different disk or after a
    /// reboot.
    #[serde(default)]
    pub starts: Vec<Incarnation>,
    /// The store's pseudonym. A header without it leaves only the file name, which is not
    /// authenticated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

impl Writer {
    /// Whether the writer is the store with the incarnations `own`, or a copy of it.
    pub fn is_related(&self, own: &[Incarnation]) -> bool {
        own.iter().any(|start| self.starts.contains(start))
    }

    /// Whether the writer took its replica name before the store with the incarnations `own`.
    pub fn precedes(&self, own: &[Incarnation]) -> bool {
        let order = |starts: &[Incarnation]| starts.first().map(Incarnation::order_under_name);
        order(&self.starts) < order(own)
    }

    /// Detects a clone by comparing the writer's incarnations with `own`, those of a local store
    /// with the same replica id. If they have diverged and the local store must take a new
    /// identity, returns the time since which both have been in use.
    pub fn diverged_since(&self, own: &[Incarnation]) -> Option<u64> {
        let only_own = own.iter().find(|start| !self.starts.contains(start))?;
        // A writer without incarnations cannot be compared. A file that predates `only_own` may
        // have been written by the local store itself, in an earlier incarnation.
        if self.starts.is_empty() || self.written < only_own.at {
            return None;
        }
        // Only recent incarnations are kept, so any before `own[0]` may be shared history.
        match self
            .starts
            .iter()
            .find(|start| !own.contains(start) && **start > own[0])
        {
            // The clone that started later takes a new identity.
            Some(only_other) => (only_other < only_own).then_some(only_other.at),
            None => Some(only_own.at),
        }
    }
}

impl HeaderLine {
    fn new(name: &Name, header: &Header, writer: &Writer) -> Self {
        let Header {
            kind,
            number,
            since,
            until,
            forks,
            erasures,
        } = header.clone();
        let hashes = [&since, &until].map(|rows| Hash4::to_digits(rows.hashes()));
        let [since, until] = [since, until].map(|rows| rows.versions());
        Self {
            name: name.clone(),
            kind,
            number,
            since,
            until,
            hashes,
            forks,
            writer: writer.clone(),
            erasures: erasures.requests,
            erased: erasures.completed,
        }
    }

    fn read(self) -> Option<(Name, Header, Writer)> {
        let Self {
            name,
            kind,
            number,
            since,
            until,
            hashes,
            forks,
            writer,
            erasures,
            erased,
        } = self;
        let rows = |versions: Versions, digits| {
            let is_valid = versions
                .iter()
                .all(|dot| (1..=EVENTS_MAX).contains(&dot.counter));
            is_valid.then_some(Rows::new(&versions, &Hash4::from_digits(digits)?))
        };
        let since = rows(since, &hashes[0])?;
        let until = rows(until, &hashes[1])?;
        let header = Header {
            kind,
            number,
            since,
            until,
            forks,
            erasures: Erasures {
                requests: erasures,
                completed: erased,
            },
        };

        // Reject files that name a local space, which must never be exchanged.
        let is_removed_valid = name.removed.as_ref().is_none_or(SpaceName::is_of_removed);
        (!name.space.is_local() && is_removed_valid).then_some((name, header, writer))
    }
}

pub type SharedFile = Shared<FileInfo>;

impl SharedFile {
    /// The file's entry in a [`Listing`].
    pub fn listing_entry(&self) -> (OsString, u64, SystemTime) {
        (self.file.name.clone(), self.size, self.file.modified)
    }
}

/// A file's name and the header fields that `exchange/protocol.rs` does not need.
#[derive(Clone, PartialEq, Debug)]
pub struct FileInfo {
    name: OsString,
    modified: SystemTime,
    /// The size of the header in bytes.
    header_bytes: usize,
    pub space: Name,
    pub writer: Writer,
}

/// A reader for the decrypted, decompressed body of a file.
type Content = BufReader<Guarded<GzDecoder<Opener<File>>>>;

/// The result of scanning the shared folder.
#[derive(Default)]
pub struct Scan {
    /// The readable files of each space, in the order of their names.
    pub by_space: BTreeMap<Name, Vec<Arc<SharedFile>>>,
    /// Whether the folder has so many files that superseded ones are deleted at once.
    pub is_crowded: bool,
    /// Whether some files were not read, because the folder is [over its limit](over_limit).
    pub is_truncated: bool,
    /// Files that are damaged or incomplete.
    pub damaged: Vec<OsString>,
    /// The files that are encrypted with other keys.
    pub other_keys: Vec<OtherFile>,
}

/// A file that is encrypted with another key. It is not read even if the store once had that key,
/// because whoever the rotation has excluded can write such files.
pub struct OtherFile {
    name: OsString,
    pub key_id: KeyId,
    /// Whether the name has this node's pseudonym under one of its former keys.
    pub is_own: bool,
    age: Duration,
}

impl Scan {
    /// The readable files of one space, in the order of their names.
    pub fn files_of(&self, name: &Name) -> &[Arc<SharedFile>] {
        self.by_space.get(name).map_or(&[], Vec::as_slice)
    }

    /// The names of the files that are encrypted with other keys.
    pub fn other_names(&self) -> impl Iterator<Item = &OsString> {
        self.other_keys.iter().map(|file| &file.name)
    }
}

/// The name, size and modification time of each file, used to detect changes.
pub type Listing = Vec<(OsString, u64, SystemTime)>;

/// A shared folder, as accessed by one node.
pub struct Folder {
    pub path: PathBuf,
    /// See [`Exchanger::set_atomic`](super::Exchanger::set_atomic).
    pub is_atomic: bool,
    pub key_file: KeyFile,
    key: Key,
    /// This node's pseudonym in file names.
    pub node: String,
    /// The replica id from which the pseudonym is derived.
    replica: String,
    /// The writer information that this store puts in its file headers.
    pub own: Writer,
    /// Set to cancel reads and writes in progress.
    pub stopped: Arc<AtomicBool>,
    /// Cache of the files that have already been authenticated in full.
    verified: BTreeMap<OsString, Arc<SharedFile>>,
    /// How many more files the folder can take.
    files_left: AtomicUsize,
}

/// The error for a folder that has as many files as a node reads.
pub fn over_limit() -> io::Error {
    io::Error::other(format!(
        "the limit of {FILES_MAX} files or {HEADERS_MAX} bytes of headers is reached, so some \
         spaces are not exchanged"
    ))
}

impl Folder {
    pub fn new(path: PathBuf, key_file: KeyFile) -> Self {
        Self {
            path,
            is_atomic: false,
            key: Key::new(&key_file.key().bytes),
            key_file,
            node: String::new(),
            replica: String::new(),
            own: Writer::default(),
            stopped: Arc::default(),
            verified: BTreeMap::new(),
            files_left: AtomicUsize::new(FILES_MAX),
        }
    }

    /// Switches to the new key after a rotation.
    pub fn reload_key(&mut self) -> Result<()> {
        if let Some(key_file) = self.key_file.rotated()? {
            self.key = Key::new(&key_file.key().bytes);
            self.key_file = key_file;
            self.verified.clear();
        }
        Ok(())
    }

    pub fn key_id(&self) -> KeyId {
        self.key.naming.id
    }

    /// Sets the replica id and incarnations that identify this store in new files.
    pub fn set_identity(&mut self, incarnations: Incarnations) {
        self.replica = incarnations.replica.to_string();
        self.node = self.key.naming.pseudonym(&self.replica);
        self.own.starts = incarnations.starts;
    }

    /// Lists the finished files of all nodes, and deletes abandoned temporary files.
    pub fn list(&self) -> io::Result<Listing> {
        let mut listing = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            let name = entry.file_name();
            let bytes = name.as_encoded_bytes();
            let text = name.to_str().unwrap_or_default();
            let is_unfinished = text.starts_with(UNFINISHED.0) && text.ends_with(UNFINISHED.1);
            // macOS creates "._" sidecar files on file systems without extended attributes.
            if bytes.starts_with(b"._") || !is_unfinished && !bytes.ends_with(SUFFIX.as_bytes()) {
                continue;
            }

            // Does not follow symlinks. Can fail if the file was deleted concurrently.
            let Ok(metadata) = entry.metadata() else {
                continue;
            };
            let modified = metadata.modified()?;
            if is_unfinished {
                if modified.elapsed().is_ok_and(|age| age > ABANDONED) {
                    let _ = fs::remove_file(entry.path());
                }
            } else if metadata.is_file() {
                listing.push((name, metadata.len(), modified));
            }
        }
        listing.sort();
        Ok(listing)
    }

    /// Reads the headers of all files. Each new file is read in full once, so that the headers of
    /// incomplete or damaged files are never used.
    pub fn read(&mut self) -> io::Result<Scan> {
        let mut scan = Scan::default();
        let former_keys = self.key_file.former_keys()?;
        let mut header_bytes = 0;
        let mut verified = std::mem::take(&mut self.verified);

        let listing = self.list()?;
        scan.is_crowded = listing.len() > FILES_CROWDED;
        *self.files_left.get_mut() = FILES_MAX.saturating_sub(listing.len());
        for (number, (name, size, modified)) in listing.into_iter().enumerate() {
            if number >= FILES_MAX || header_bytes > HEADERS_MAX {
                // This node would take the unread files for missing, and write them again.
                *self.files_left.get_mut() = 0;
                scan.is_truncated = true;
                break;
            }
            let cached = verified.remove(&name);
            let cached =
                cached.filter(|cached| (cached.size, cached.file.modified) == (size, modified));
            let file = match cached {
                Some(cached) => Ok(Arc::unwrap_or_clone(cached)),
                None => self.read_header(&name, size, modified),
            };
            match file {
                Ok(shared) => {
                    header_bytes += shared.file.header_bytes;
                    // The protocol uses ages only to wait for files that may be in transit.
                    let age = if self.is_atomic {
                        Duration::MAX
                    } else {
                        modified.elapsed().unwrap_or_default()
                    };
                    let file = Arc::new(Shared { age, ..shared });
                    self.verified.insert(name, file.clone());
                    let space = file.file.space.clone();
                    scan.by_space.entry(space).or_default().push(file);
                }
                Err(Unreadable::Damaged) => scan.damaged.push(name),
                Err(Unreadable::OtherKey(key_id)) => {
                    let is_own = former_keys.iter().any(|former| {
                        former.naming.id == key_id
                            && node_of(&name) == Some(former.naming.pseudonym(&self.replica))
                    });
                    scan.other_keys.push(OtherFile {
                        name,
                        key_id,
                        is_own,
                        age: modified.elapsed().unwrap_or_default(),
                    });
                }
            }
        }
        Ok(scan)
    }

    /// Reads a file's header and authenticates the rest of the file.
    fn read_header(
        &self,
        name: &OsStr,
        size: u64,
        at: SystemTime,
    ) -> Result<SharedFile, Unreadable> {
        let (line, header_bytes, content) = self.open_file(name)?;
        let (space, header, writer) = line.read().ok_or(Unreadable::Damaged)?;
        // Authentication only needs decryption, so bypass the decompressor.
        io::copy(
            &mut self.guard(content.into_inner().inner.into_inner()),
            &mut io::sink(),
        )?;
        let file = FileInfo {
            name: name.into(),
            modified: at,
            header_bytes,
            space,
            writer,
        };
        Ok(Shared {
            header,
            size,
            node: node_of(name).map(|named| file.writer.node.clone().unwrap_or(named)),
            age: Duration::ZERO,
            file,
        })
    }

    /// Opens a file and returns its header, the header's length and a reader for the body.
    fn open_file(&self, name: &OsStr) -> Result<(HeaderLine, usize, Content), Unreadable> {
        let input = GzDecoder::new(Opener::new(&self.key, File::open(self.path.join(name))?)?);
        let mut input = BufReader::new(self.guard(input));

        let mut line = Vec::new();
        input
            .by_ref()
            .take(HEADER_MAX as u64)
            .read_until(b'\n', &mut line)?;
        Ok((
            serde_json::from_slice(&line).map_err(io::Error::from)?,
            line.len(),
            input,
        ))
    }

    /// Opens a file's body. Fails if the file is unreadable or its header has changed since the
    /// scan.
    pub fn open(&self, shared: &SharedFile) -> io::Result<impl BufRead + use<>> {
        let opened = self
            .open_file(&shared.file.name)
            .ok()
            .and_then(|(line, _, content)| {
                line.read()
                    .filter(|(_, header, _)| *header == shared.header)
                    .map(|_| content)
            });
        opened.ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                "the file changed or became unreadable during the exchange",
            )
        })
    }

    /// Writes a file and publishes it atomically once complete. If `write` returns `false`,
    /// discards the file and returns `None`. Fails if the folder has no room for another file.
    pub fn write(
        &self,
        space: &Name,
        header: Header,
        write: impl FnOnce(&mut dyn Write) -> Result<bool>,
    ) -> Result<Option<SharedFile>> {
        if self.files_left.load(Ordering::Relaxed) == 0 {
            return Err(over_limit().into());
        }
        let mut builder = tempfile::Builder::new();
        builder.prefix(UNFINISHED.0).suffix(UNFINISHED.1);
        // Other users of a network drive must be able to read the file.
        let file = platform::temporary_file(&builder, &self.path, Visibility::Default);
        // Keep only the error kind. The message contains the random temporary name, so the
        // background thread would report every retry as a new problem.
        let file = file.map_err(|error| io::Error::from(error.kind()))?;

        let writer = Writer {
            written: milliseconds(SystemTime::now()),
            node: Some(self.node.clone()),
            ..self.own.clone()
        };
        {
            let output = io::BufWriter::new(self.key_file.guard(file.as_file()));
            let sealer = Sealer::new(&self.key, output)?;
            let mut output = self.guard(GzEncoder::new(sealer, Compression::fast()));
            let line = HeaderLine::new(space, &header, &writer);
            output.write_all(&serde_json::to_vec(&line).map_err(io::Error::from)?)?;
            output.write_all(b"\n")?;
            if !write(&mut output)? {
                return Ok(None);
            }
            output.inner.finish()?.finish()?;
        }

        platform::make_durable(file.as_file())?;
        let name = format!("{}-{:016x}{SUFFIX}", self.node, random()?);
        let metadata = file.as_file().metadata()?;
        platform::persist(file, &self.path.join(&name))?;
        self.files_left.fetch_sub(1, Ordering::Relaxed);

        let modified = metadata.modified()?;
        let file = FileInfo {
            name: name.into(),
            modified,
            header_bytes: 0,
            space: space.clone(),
            writer,
        };
        Ok(Some(Shared {
            header,
            size: metadata.len(),
            node: Some(self.node.clone()),
            age: Duration::ZERO,
            file,
        }))
    }

    /// Returns whether the file's authenticated header carries this node's pseudonym.
    pub fn is_own(&self, shared: &SharedFile) -> bool {
        shared.file.writer.node.as_ref() == Some(&self.node)
    }

    pub fn delete(&self, shared: &SharedFile) {
        // If this fails, the next exchange tries again.
        let _ = fs::remove_file(self.path.join(&shared.file.name));
    }

    /// Deletes this node's files under its former keys, and the obsolete files of other nodes under
    /// the `replaced` keys. Call this only after the spaces have been published under the current
    /// key. Unless that was done for `all_spaces`, the files of other nodes stay, because they may
    /// belong to a space that this node does not have.
    ///
    /// Any of the files may hold erased data, so an atomic folder keeps none if the node
    /// `has_erased` something. Returns whether a file was obsolete.
    pub fn delete_former(
        &self,
        scan: &Scan,
        replaced: &BTreeSet<KeyId>,
        all_spaces: bool,
        has_erased: bool,
    ) -> bool {
        let is_obsolete = |file: &&OtherFile| {
            let is_due = is_obsolete_after_rotation(file.is_own, file.age);
            let may_delete = file.is_own || all_spaces && replaced.contains(&file.key_id);
            may_delete && (is_due || self.is_atomic && has_erased)
        };
        let obsolete: Vec<_> = scan.other_keys.iter().filter(is_obsolete).collect();
        for file in &obsolete {
            // If this fails, the next exchange tries again.
            let _ = fs::remove_file(self.path.join(&file.name));
        }
        !obsolete.is_empty()
    }

    fn guard<T>(&self, inner: T) -> Guarded<T> {
        Guarded {
            inner,
            remaining: lowered(Limit::SharedFile).map_or(CONTENT_MAX, |limit| limit as u64),
            stopped: self.stopped.clone(),
        }
    }
}

/// Extracts the writer's pseudonym from a file name. Returns `None` if the file was renamed.
fn node_of(name: &OsStr) -> Option<String> {
    let (node, random) = name.to_str()?.strip_suffix(SUFFIX)?.split_once('-')?;
    let is_hex = |text: &str, length| {
        text.len() == length
            && text
                .bytes()
                .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
    };
    (is_hex(node, 8) && is_hex(random, 16)).then(|| node.to_owned())
}

/// An I/O wrapper that enforces a byte limit and fails once `stopped` is set.
struct Guarded<T> {
    inner: T,
    remaining: u64,
    stopped: Arc<AtomicBool>,
}

impl<T> Guarded<T> {
    fn count(&mut self, bytes: usize) -> io::Result<usize> {
        if self.stopped.load(Ordering::Relaxed) {
            return Err(io::Error::other("the exchange was cancelled"));
        }
        let too_long = || {
            io::Error::new(
                io::ErrorKind::InvalidData,
                "the file exceeds the limit of 4 GiB, uncompressed",
            )
        };
        self.remaining = self
            .remaining
            .checked_sub(bytes as u64)
            .ok_or_else(too_long)?;
        Ok(bytes)
    }
}

impl<R: Read> Read for Guarded<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.inner.read(buffer)?;
        self.count(bytes)
    }
}

impl<W: Write> Write for Guarded<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let bytes = self.inner.write(bytes)?;
        self.count(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

#[cfg(test)]
mod tests {
    use consilience_crdt::model::{Dot, PatternId};

    use super::*;

    /// The fields of a stored header.
    #[derive(Serialize, Deserialize)]
    struct Fields {
        space: String,
        removed: Option<String>,
        kind: Kind,
        number: u64,
        since: Versions,
        until: Versions,
        hashes: [String; 2],
        forks: BTreeSet<Actor>,
        written: u64,
        starts: Vec<Incarnation>,
        erasures: Vec<Erasure>,
    }

    #[test]
    fn header_line_keeps_its_fields_and_their_order() {
        let versions = Versions {
            dots: [(Actor(u64::MAX), 3), (Actor(7), 8)].into(),
        };
        let rows = Rows::new(&versions, &[Hash4(5), Hash4(6)]);
        let mut header = Header {
            kind: Kind::Request("a".into()),
            number: 4,
            since: rows.clone(),
            until: rows,
            forks: BTreeSet::from([Actor(9)]),
            erasures: Erasures::default(),
        };
        let event = (
            Digest([200; 16]),
            Dot {
                actor: Actor(u64::MAX),
                counter: 2,
            },
        );
        let id = PatternId::new("e").unwrap();
        let erasure = Erasure {
            id,
            at: 5,
            keys: vec![Digest([3; 16])],
            events: vec![event],
        };
        let starts = vec![Incarnation {
            at: 1,
            number: u64::MAX,
        }];
        header.erasures.requests.push(erasure);
        let writer = Writer {
            written: 6,
            starts,
            node: None,
        };
        let name = Name {
            space: SpaceName::new("s").unwrap(),
            removed: None,
        };
        let text = serde_json::to_string(&HeaderLine::new(&name, &header, &writer)).unwrap();
        let fields: Fields = serde_json::from_str(&text).unwrap();
        assert_eq!(serde_json::to_string(&fields).unwrap(), text);
        let read: HeaderLine = serde_json::from_str(&text).unwrap();
        assert_eq!(read.read(), Some((name, header, writer)));
    }
}
