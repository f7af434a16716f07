//! The other nodes of the cluster. Each has no limits, and hears from the laptop through one
//! channel only, so whatever it gains has left the laptop that way.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use consilience::Store;
use consilience::exchange::Exchanger;

use super::limits::SPACES;

/// The settings, which hold the keys of shared memories.
pub const SETTINGS: &str = "(settings)";
/// The files of shared memories in a folder.
pub const MEMORIES: &str = "(shared memories)";

/// Patterns and entries of the trash, each with its space, and [`SETTINGS`] and [`MEMORIES`].
pub type Items = BTreeSet<(&'static str, String)>;

pub fn items_of(store: &Store) -> Items {
    let mut items = Items::new();
    let existing = store.spaces().unwrap();
    for name in SPACES {
        if !existing.iter().any(|space| *space == name) {
            continue;
        }
        let space = store.existing_space(name).unwrap();
        let ids = space.inspect().ids().unwrap();
        items.extend(ids.iter().map(|id| (name, id.to_string())));
        let trash = space.trash().list().unwrap();
        items.extend(
            trash
                .iter()
                .map(|each| (name, format!("trash of {}", each.pattern.id))),
        );
    }

    if let Some(settings) = store.cluster().existing_settings().unwrap() {
        let ids = settings.inspect().ids().unwrap();
        items.extend(ids.iter().map(|id| (SETTINGS, id.to_string())));
    }
    items
}

/// The entries of `directory`, which may be missing.
pub fn entries(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten();
    entries.map(|entry| entry.unwrap().path()).collect()
}

pub struct Receiver {
    pub name: &'static str,
    pub store: Store,
    /// The folder that it shares with the laptop, unless it is the laptop's peer.
    folder: Option<(PathBuf, Exchanger)>,
    /// What it had before the current step.
    pub before: Items,
    /// The spaces that the laptop was allowed to send it at some time during the current step.
    pub permitted: BTreeSet<&'static str>,
}

impl Receiver {
    pub fn peer(store: Store) -> Self {
        Self {
            name: "the peer",
            store,
            folder: None,
            before: Items::new(),
            permitted: BTreeSet::new(),
        }
    }

    /// Creates `folder`, and a node that exchanges with it under the cluster key in `key`.
    pub fn reader(name: &'static str, folder: PathBuf, key: &Path) -> Self {
        fs::create_dir(&folder).unwrap();
        let store = Store::open(folder.with_extension("reader")).unwrap();
        let exchanger = Exchanger::new(&store, &folder, Some(key), None).unwrap();
        Self {
            name,
            folder: Some((folder, exchanger)),
            ..Self::peer(store)
        }
    }

    pub fn folder(&self) -> Option<&Path> {
        self.folder.as_ref().map(|(path, _)| path.as_path())
    }

    /// Exchanges with the folder, if there is one, and returns all that the node has.
    pub fn receive(&mut self) -> Items {
        let Some((folder, exchanger)) = &mut self.folder else {
            return items_of(&self.store);
        };
        assert_eq!(exchanger.run().unwrap().problems, [] as [String; 0]);

        let mut items = items_of(&self.store);
        let files = entries(folder).into_iter().flat_map(|path| entries(&path));
        items.extend(files.map(|file| (MEMORIES, file.display().to_string())));
        items
    }

    /// Writes a pattern, and begins a step.
    pub fn write(&mut self, space: &str, step: usize) {
        let space = self.store.space(space).unwrap();
        let pattern = format!("{step} by {}", self.name);
        space.cite(pattern, ["ep-1"]).unwrap();
        self.before = self.receive();
        self.permitted.clear();
    }
}
