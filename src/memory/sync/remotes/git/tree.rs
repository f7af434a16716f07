//! How the files of a folder are laid out in a git tree.
//!
//! A file is a blob under its own name. Hosts limit the size of a blob, so a larger file is a
//! directory of that name with the parts `0000`, `0001` and so on. Anything else in the tree is
//! kept as it is, and never checked out.

use std::collections::BTreeMap;

use consilience::exchange::FILES_MAX;
use itertools::Itertools;
use serde::{Deserialize, Serialize};

use crate::error::{Result, ensure};

/// The largest blob, in bytes. Hosts start to complain at 50 MB.
pub const PART_MAX: u64 = 32 * 1024 * 1024;
/// The most bytes in a tree. A small repository can list one blob any number of times.
const BYTES_MAX: u64 = 8 * 1024 * 1024 * 1024;
const NAME_MAX: usize = 64;
/// The most files in a tree: those of a full folder, and room for the announcements of keys.
pub const ENTRIES_MAX: usize = FILES_MAX + 4096;
/// The bytes of a file in the output of `ls-tree --long`, rounded up: a mode, a type, a SHA-256 id,
/// a size and the longest name.
pub const LISTED_BYTES_MAX: usize = 96 + NAME_MAX;
const FILE_MODE: &str = "100644";

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Blob {
    pub id: String,
    pub size: u64,
}

/// The parts of each file, by its name.
pub type Files = BTreeMap<String, Vec<Blob>>;

#[derive(Default)]
pub struct Tree {
    pub files: Files,
    /// The entries that someone else has added, in the form of [`Tree::entries`].
    foreign: Vec<String>,
}

impl Tree {
    /// Parses the output of `git ls-tree -r --long`, and fails if it exceeds the limits.
    pub fn parse(listing: &str) -> Result<Self> {
        let mut tree = Self::default();
        let mut bytes: u64 = 0;
        for line in listing.lines() {
            let (fields, path) = line.split_once('\t').unwrap_or_default();
            let fields = fields.split_whitespace().collect_tuple();
            let (mode, _, id, size) =
                fields.ok_or_else(|| "cannot parse the git tree".to_owned())?;

            let (name, part) = path.split_once('/').unwrap_or((path, "0"));
            if mode == FILE_MODE && is_exchange_file(name) && part.parse::<u16>().is_ok() {
                let size = size
                    .parse()
                    .map_err(|_| format!("the git object {id} is missing"))?;
                bytes = bytes.saturating_add(size);
                tree.files.entry(name.into()).or_default().push(Blob {
                    id: id.into(),
                    size,
                });
            } else {
                tree.foreign.push(format!("{mode} {id} {path}"));
            }
        }

        let why = format!("the remote has more than {FILES_MAX} files or {BYTES_MAX} bytes");
        ensure(tree.files.len() <= ENTRIES_MAX && bytes <= BYTES_MAX, why)?;
        Ok(tree)
    }

    /// Returns `MODE ID PATH` for each entry, as `git fast-import` takes them.
    pub fn entries(&self) -> Vec<String> {
        let mut entries = self.foreign.clone();
        for (name, parts) in &self.files {
            for (index, Blob { id, .. }) in parts.iter().enumerate() {
                entries.push(match parts.len() {
                    1 => format!("{FILE_MODE} {id} {name}"),
                    _ => format!("{FILE_MODE} {id} {name}/{index:04}"),
                });
            }
        }
        entries
    }
}

/// Whether a name has the form of an exchange's files and key announcements. Such a name is safe to
/// create on every operating system.
pub fn is_exchange_file(name: &str) -> bool {
    let stem = name.trim_suffix(".consilience");
    let is_plain = stem
        .bytes()
        .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
    is_plain && stem.contains('-') && name.len() <= NAME_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_files_are_checked_out_and_the_rest_is_kept() {
        let listing = "120000 blob a 1\tsym-link\n\
                       100644 blob b 1\t../a-b.consilience\n\
                       100644 blob c 1\ta-c/../../x\n\
                       160000 commit d -\tsub-module\n\
                       100644 blob e 1\ta-b.consilience/0000\n\
                       100644 blob f 1\ta-b.consilience/0001\n";
        let tree = Tree::parse(listing).unwrap();
        assert_eq!(tree.files.keys().collect_vec(), ["a-b.consilience"]);
        assert_eq!(tree.entries()[0], "120000 a sym-link");
        assert_eq!(tree.entries()[5], "100644 f a-b.consilience/0001");
    }

    #[test]
    fn the_longest_entry_fits_its_share_of_a_listing() {
        let (id, name) = ("f".repeat(64), format!("a-{}", "b".repeat(NAME_MAX - 2)));
        let entry = format!("{FILE_MODE} blob {id} {PART_MAX}\t{name}/0000\n");
        assert!(Tree::parse(&entry).unwrap().files.contains_key(&name));
        assert!(entry.len() <= LISTED_BYTES_MAX);
    }

    #[test]
    fn a_tree_that_would_fill_the_disk_is_refused() {
        let parse = |size| Tree::parse(&format!("100644 blob a {size}\ta-b\n"));
        assert!(parse(BYTES_MAX).is_ok());
        let message = parse(BYTES_MAX + 1).err().unwrap().to_string();
        assert!(message.contains(&BYTES_MAX.to_string()), "{message}");
    }
}
