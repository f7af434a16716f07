//! A disk model that tracks which bytes are durable and what a power cut can leave of the rest.
//!
//! The model follows POSIX. `fsync` and `fdatasync` make a file's content durable, and `fsync` of a
//! directory makes its entries durable. Each 4 KiB page changed since the last sync survives
//! independently, in any of its versions since then, and may be torn at a sector boundary. File
//! lengths and directory entries survive as they were at any point since the last sync.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use consilience_sim::Random;

use crate::shim::{CREATES, Event, SyncCall, TRUNCATES};

const PAGE_BYTES: usize = 4_096;
const SECTOR_BYTES: usize = 512;
/// One page in this many is torn between its sectors.
const TORN_PAGE_ODDS: usize = 8;
const ROOT: usize = 0;

/// Decides whether a sync takes effect. Ignoring a sync simulates code that omits it.
pub type SyncFilter = fn(path: &str, is_dir: bool, how: SyncCall) -> bool;

enum Change<'a> {
    Write(u64, &'a [u8]),
    Length(u64),
}

#[derive(Default)]
struct FileNode<'a> {
    /// The content as of the last sync.
    certain: Vec<u8>,
    /// The changes since the last sync.
    pending: Vec<Change<'a>>,
}

/// An atomic change to a directory: names with their new nodes, or `None` for a removal.
type Edit = Vec<(String, Option<usize>)>;

#[derive(Default)]
struct DirNode {
    names: BTreeMap<String, usize>,
    /// All edits, each with the number of the event that made it.
    edits: Vec<(usize, Edit)>,
    /// The number of edits that are durable.
    certain: usize,
}

enum Node<'a> {
    File(FileNode<'a>),
    Dir(DirNode),
}

/// How much of the unsynced state a disk image keeps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Keep {
    Nothing,
    Everything,
    /// Keeps directory entries but loses data, as if the file system wrote its journal first.
    Entries,
    /// Keeps a random part. Directory edits survive up to one point for the whole disk.
    SomeInOrder,
    /// Keeps a random part. Directory edits survive up to a separate point for each directory.
    SomeOfEach,
}

/// The state of all files under the watched directory after replaying recorded events.
pub struct Disk<'a> {
    nodes: Vec<Node<'a>>,
    handles: BTreeMap<u32, (usize, &'a str)>,
    sync_filter: SyncFilter,
    events: usize,
    /// The number of the last event that synced a directory.
    journal: usize,
}

impl<'a> Disk<'a> {
    pub fn new(sync_filter: SyncFilter) -> Self {
        let nodes = vec![Node::Dir(DirNode::default())];
        Self {
            nodes,
            handles: BTreeMap::new(),
            sync_filter,
            events: 0,
            journal: 0,
        }
    }

    pub fn apply(&mut self, event: &'a Event) {
        self.events += 1;
        match event {
            Event::Start => self.handles.clear(),
            Event::Open {
                handle,
                flags,
                path,
            } => {
                let node = self.open(path, *flags);
                self.handles.insert(*handle, (node, path));
            }
            Event::Write {
                handle,
                offset,
                data,
            } => {
                self.file(self.handles[handle].0)
                    .pending
                    .push(Change::Write(*offset, data));
            }
            Event::SetLength { handle, length } => {
                self.file(self.handles[handle].0)
                    .pending
                    .push(Change::Length(*length));
            }
            Event::Sync { handle, how } => self.sync(*handle, *how),
            Event::Rename { from, to } => {
                let node = self.find(from).expect("the source of a rename exists");
                let (old, old_name) = self.split(from);
                let (new, new_name) = self.split(to);
                let removal = (old_name, None);
                let insertion = (new_name, Some(node));
                if old == new {
                    self.edit(old, vec![removal, insertion]);
                } else {
                    self.edit(new, vec![insertion]);
                    self.edit(old, vec![removal]);
                }
            }
            Event::Unlink(path) | Event::Rmdir(path) => {
                let (dir, name) = self.split(path);
                self.edit(dir, vec![(name, None)]);
            }
            Event::Mkdir(path) => self.create(path, Node::Dir(DirNode::default())),
            Event::Ack(_) | Event::Fault { .. } => {}
        }
    }

    fn open(&mut self, path: &str, flags: u32) -> usize {
        if self.find(path).is_none() {
            assert!(
                flags & CREATES != 0,
                "{path} is open, but the recording does not show its creation"
            );
            self.create(path, Node::File(FileNode::default()));
        }
        let node = self.find(path).expect("the file was just created");
        if flags & TRUNCATES != 0 {
            self.file(node).pending.push(Change::Length(0));
        }
        node
    }

    fn create(&mut self, path: &str, node: Node<'a>) {
        self.nodes.push(node);
        let (dir, name) = self.split(path);
        self.edit(dir, vec![(name, Some(self.nodes.len() - 1))]);
    }

    fn sync(&mut self, handle: u32, how: SyncCall) {
        let (node, path) = self.handles[&handle];
        let is_dir = matches!(self.nodes[node], Node::Dir(_));
        if how == SyncCall::Range || !(self.sync_filter)(path, is_dir, how) {
            return;
        }
        match &mut self.nodes[node] {
            Node::File(file) => {
                file.certain = file.as_of(file.pending.len());
                file.pending.clear();
            }
            Node::Dir(dir) => {
                dir.certain = dir.edits.len();
                self.journal = self.events;
            }
        }
    }

    fn edit(&mut self, dir: usize, edit: Edit) {
        let Node::Dir(dir) = &mut self.nodes[dir] else {
            panic!("expected a directory, found a file")
        };
        for (name, node) in &edit {
            match node {
                Some(node) => dir.names.insert(name.clone(), *node),
                None => dir.names.remove(name),
            };
        }
        dir.edits.push((self.events, edit));
    }

    fn find(&self, path: &str) -> Option<usize> {
        path.split('/')
            .filter(|name| !name.is_empty())
            .try_fold(ROOT, |dir, name| {
                let Node::Dir(dir) = &self.nodes[dir] else {
                    return None;
                };
                dir.names.get(name).copied()
            })
    }

    fn split(&self, path: &str) -> (usize, String) {
        let (dir, name) = path.rsplit_once('/').unwrap_or(("", path));
        (
            self.find(dir).expect("the parent directory exists"),
            name.to_owned(),
        )
    }

    fn file(&mut self, node: usize) -> &mut FileNode<'a> {
        match &mut self.nodes[node] {
            Node::File(file) => file,
            Node::Dir(_) => panic!("expected a file, found a directory"),
        }
    }

    /// Writes to `dir` a disk image that a power cut at this point could leave.
    pub fn image(&self, dir: &Path, keep: Keep, random: &mut Random) {
        let span = self.events - self.journal;
        let until = match keep {
            Keep::Nothing => self.journal,
            Keep::Everything | Keep::Entries => self.events,
            _ => self.events - random.below(span + 1),
        };
        self.write_out(ROOT, dir, (keep, until), random);
    }

    fn write_out(&self, dir: usize, to: &Path, keep: (Keep, usize), random: &mut Random) {
        let Node::Dir(dir) = &self.nodes[dir] else {
            panic!("a directory")
        };

        let in_order = dir
            .edits
            .partition_point(|(at, _)| *at <= keep.1)
            .max(dir.certain);
        let independent = random.below(dir.edits.len() - dir.certain + 1);
        let surviving = match keep.0 {
            Keep::SomeOfEach => dir.certain + independent,
            Keep::Nothing => dir.certain,
            _ => in_order,
        };

        let mut names = BTreeMap::new();
        for (name, node) in dir.edits[..surviving].iter().flat_map(|(_, edit)| edit) {
            match node {
                Some(node) => names.insert(name, *node),
                None => names.remove(name),
            };
        }

        for (name, node) in names {
            let to = to.join(name);
            match &self.nodes[node] {
                Node::Dir(_) => {
                    fs::create_dir(&to).unwrap();
                    self.write_out(node, &to, keep, random);
                }
                Node::File(file) => {
                    let bytes = match keep.0 {
                        Keep::Nothing | Keep::Entries => file.certain.clone(),
                        Keep::Everything => file.as_of(file.pending.len()),
                        Keep::SomeInOrder | Keep::SomeOfEach => file.surviving_content(random),
                    };
                    fs::write(&to, bytes).unwrap();
                }
            }
        }
    }
}

impl Change<'_> {
    fn apply(&self, bytes: &mut Vec<u8>) {
        match self {
            Self::Write(offset, data) => {
                let start = usize::try_from(*offset).unwrap();
                let end = start + data.len();
                bytes.resize(bytes.len().max(end), 0);
                bytes[start..end].copy_from_slice(data);
            }
            Self::Length(length) => bytes.resize(usize::try_from(*length).unwrap(), 0),
        }
    }
}

impl FileNode<'_> {
    fn as_of(&self, changes: usize) -> Vec<u8> {
        let mut bytes = self.certain.clone();
        for change in &self.pending[..changes] {
            change.apply(&mut bytes);
        }
        bytes
    }

    /// Maps each page that pending changes may have altered to the 1-based numbers of those
    /// changes.
    fn touched(&self) -> BTreeMap<usize, Vec<usize>> {
        let mut touched: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
        let mut length = self.certain.len();
        for (index, change) in self.pending.iter().enumerate() {
            let (start, end) = match change {
                Change::Write(offset, data) => {
                    let start = usize::try_from(*offset).unwrap();
                    (start, start + data.len())
                }
                Change::Length(to) => (usize::try_from(*to).unwrap(), length),
            };
            for page in start / PAGE_BYTES..end.div_ceil(PAGE_BYTES) {
                touched.entry(page).or_default().push(index + 1);
            }
            length = match change {
                Change::Write(..) => length.max(end),
                Change::Length(_) => start,
            };
        }
        touched
    }

    /// Returns a random content that a power cut could leave.
    fn surviving_content(&self, random: &mut Random) -> Vec<u8> {
        let change_numbers: Vec<usize> = (1..=self.pending.len()).collect();
        let length = self.as_of(pick(&change_numbers, random)).len();

        let mut versions: BTreeMap<usize, Vec<(usize, usize)>> = BTreeMap::new();
        for (page, changes) in self.touched() {
            let start = page * PAGE_BYTES;
            let is_torn = random.below(TORN_PAGE_ODDS) == 0;
            let step = if is_torn { SECTOR_BYTES } else { PAGE_BYTES };
            for from in (start..start + PAGE_BYTES).step_by(step) {
                versions
                    .entry(pick(&changes, random))
                    .or_default()
                    .push((from, from + step));
            }
        }

        let mut bytes = self.certain.clone();
        bytes.resize(bytes.len().max(length), 0);
        let mut version = self.certain.clone();
        let mut applied = 0;
        // Ranges are grouped by version, so one pass over the changes fills all of them.
        for (changes, ranges) in versions {
            for change in &self.pending[applied..changes] {
                change.apply(&mut version);
            }
            applied = changes;

            for (from, to) in ranges {
                let to = to.min(length);
                let from = from.min(length);
                bytes[from..to].fill(0);
                let available = to.min(version.len());
                if from < available {
                    bytes[from..available].copy_from_slice(&version[from..available]);
                }
            }
        }
        bytes.truncate(length);
        bytes
    }
}

/// Picks one of the numbers, or 0 for none. Picking none, picking the last and picking uniformly
/// are equally likely.
fn pick(from: &[usize], random: &mut Random) -> usize {
    let index = random.below(from.len() + 1);
    match random.below(3) {
        0 => 0,
        1 => from.last().copied().unwrap_or(0),
        _ => index.checked_sub(1).map_or(0, |index| from[index]),
    }
}
