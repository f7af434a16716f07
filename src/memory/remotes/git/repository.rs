//! The bare repository that caches one ref of a server. It can be deleted at any time.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;

use consilience::platform;
use jiff::Timestamp;

use super::command::{Git, read_text};
use super::tree::{Blob, PART_MAX, Tree};
use crate::error::{Context, Error, ErrorKind, Result, ensure};

/// The only local ref. It tells the server what a fetch can leave out.
const LOCAL_REF: &str = "refs/tip";
/// Commits name neither the user nor the machine.
const COMMITTER: &str = "consilience <consilience@example.invalid>";
/// Most hosts run no CI for a branch whose commit says so.
const MESSAGE: &str = "sync [skip ci]\n";
/// A file with the first commit of the history that the last pruning has kept.
const PRUNED: &str = "pruned";
/// Each commit and fetch adds a pack of two or three files, and many packs make git slow.
const PACK_FILES_MAX: usize = 128;

pub struct Repository<'a> {
    git: Git<'a>,
}

impl<'a> Repository<'a> {
    pub fn new(url: &'a str, directory: &'a Path, cancelled: &'a AtomicBool) -> Self {
        Self {
            git: Git {
                url,
                directory,
                cancelled,
            },
        }
    }

    /// Returns the commit of each of these refs that the server has.
    pub fn list_remote(&self, refs: &[&str]) -> Result<BTreeMap<String, String>> {
        let listing = self.git.transfer(&["ls-remote"], refs)?;
        let rows = listing.lines().filter_map(|line| line.split_once('\t'));
        Ok(rows
            .map(|(commit, name)| (name.into(), commit.into()))
            .collect())
    }

    /// Returns the tree of `commit`, and fetches the ref `name` unless the commit is cached.
    pub fn fetch(&self, name: &str, commit: &str) -> Result<Tree> {
        self.create_if_missing()?;
        let list = || self.git.local(&["ls-tree", "-r", "--long", commit]);
        let listing = list().or_else(|_| {
            let options = [
                "fetch",
                "--progress",
                "--no-tags",
                "--no-recurse-submodules",
                "--no-write-fetch-head",
            ];
            self.git
                .transfer(&options, &[&format!("+{name}:{LOCAL_REF}")])?;
            list()
        })?;
        Tree::parse(&listing)
    }

    /// Writes the concatenation of each list of blobs to a file.
    pub fn extract(&self, files: &[(PathBuf, &[Blob])]) -> Result<()> {
        let mut ids = self.git.temporary_file()?;
        for blob in files.iter().flat_map(|(_, parts)| *parts) {
            writeln!(ids, "{}", blob.id)?;
        }

        let mut blobs = BufReader::new(self.git.filter(&["cat-file", "--batch"], ids)?);
        for (path, parts) in files {
            let mut file = File::create(path).context(path.display())?;
            for Blob { id, size } in *parts {
                let mut header = String::new();
                blobs.read_line(&mut header)?;
                let why = format!("the git object {id} is missing");
                ensure(header == format!("{id} blob {size}\n"), why)?;

                io::copy(&mut blobs.by_ref().take(*size), &mut file)?;
                blobs.skip_until(b'\n')?;
            }
            platform::make_durable(&file)?;
        }
        Ok(())
    }

    /// Adds `new_files`, given by name and path, to `tree`. Commits it and returns the commit's id.
    pub fn commit(
        &self,
        parent: Option<&str>,
        tree: &mut Tree,
        new_files: &[(String, PathBuf)],
    ) -> Result<String> {
        self.create_if_missing()?;
        let input = self.git.temporary_file()?;
        let mut script = BufWriter::new(&input);

        // Until git has printed their ids, the new blobs go by the marks `:1`, `:2` and so on.
        let mut marks = 0;
        for (name, path) in new_files {
            let file = File::open(path).context(path.display())?;
            let length = file.metadata()?.len();
            for index in 0..length.div_ceil(PART_MAX).max(1) {
                let size = PART_MAX.min(length - index * PART_MAX);
                marks += 1;
                let id = format!(":{marks}");
                writeln!(script, "blob\nmark {id}\ndata {size}")?;
                io::copy(&mut (&file).take(size), &mut script)?;
                writeln!(script, "\nget-mark {id}")?;
                tree.files
                    .entry(name.clone())
                    .or_default()
                    .push(Blob { id, size });
            }
        }

        let mark = marks + 1;
        let time = Timestamp::now().as_second();
        writeln!(script, "commit {LOCAL_REF}\nmark :{mark}")?;
        writeln!(script, "committer {COMMITTER} {time} +0000")?;
        write!(script, "data {}\n{MESSAGE}", MESSAGE.len())?;
        if let Some(parent) = parent {
            writeln!(script, "from {parent}\ndeleteall")?;
        }
        for entry in tree.entries() {
            writeln!(script, "M {entry}")?;
        }
        writeln!(script, "\nget-mark :{mark}")?;
        script.into_inner().map_err(io::Error::from)?;

        let arguments = ["fast-import", "--quiet", "--force", "--depth=0"];
        let ids = read_text(self.git.filter(&arguments, input)?)?;
        let mut ids = ids.lines().map(String::from);
        let mut next_id = || {
            ids.next()
                .ok_or_else(|| "git printed too few ids".to_owned())
        };
        for (name, _) in new_files {
            for blob in tree.files.get_mut(name).into_iter().flatten() {
                blob.id = next_id()?;
            }
        }
        Ok(next_id()?)
    }

    /// Sets the ref `name` on the server to `new`, if it is still at `expected`. `None` stands for
    /// a ref that does not exist.
    pub fn push(&self, name: &str, expected: Option<&str>, new: Option<&str>) -> Result<()> {
        let lease = format!("--force-with-lease={name}:{}", expected.unwrap_or_default());
        let options = [
            "push",
            "--progress",
            "--no-follow-tags",
            "--no-signed",
            "--recurse-submodules=no",
            &lease,
        ];
        let refspec = format!("{}:{name}", new.unwrap_or_default());
        match self.git.transfer(&options, &[&refspec]) {
            Err(error)
                if error.to_string().contains("[remote rejected]")
                    && !name.starts_with("refs/heads/") =>
            {
                Err(error.with_hint(
                    "if the host accepts only branches, add the remote again with --branch",
                ))
            }
            result => result.map(drop),
        }
    }

    /// The bytes of all objects in the history of `commit`.
    pub fn reachable_size(&self, commit: &str) -> Result<u64> {
        let size = self
            .git
            .local(&["rev-list", "--objects", "--disk-usage", commit])?;
        Ok(size.trim().parse().map_err(io::Error::other)?)
    }

    /// Deletes the objects that `tip` does not reach, if its history was replaced since the last
    /// call or many packs have accumulated.
    pub fn prune(&self, tip: &str) -> Result<()> {
        let path = self.git.repository();
        let root = self.git.local(&["rev-list", "--max-parents=0", tip])?;
        let packs: Vec<_> = fs::read_dir(path.join("objects/pack"))?.collect::<io::Result<_>>()?;
        let is_same_history = fs::read_to_string(path.join(PRUNED)).is_ok_and(|old| old == root);
        if is_same_history && packs.len() <= PACK_FILES_MAX {
            return Ok(());
        }

        // A git that was killed leaves temporary packs, and marks packs as not to be deleted.
        for file in packs {
            let is_finished = file.file_name().as_encoded_bytes().starts_with(b"pack-");
            if !is_finished || file.path().extension() == Some("keep".as_ref()) {
                platform::remove_file(&file.path())?;
            }
        }
        self.git.local(&["update-ref", LOCAL_REF, tip])?;
        self.git.local(&["repack", "-a", "-d", "-n", "-q"])?;
        Ok(fs::write(path.join(PRUNED), root)?)
    }

    /// Starts over with an empty repository, if this one may have caused `error`. Returns whether
    /// it did.
    pub fn rebuild_after(&self, error: &Error) -> Result<bool> {
        // An empty repository on the server reveals its hash function only in such an error.
        if error.to_string().contains("algorithm") {
            let current = self.git.local(&["rev-parse", "--show-object-format"])?;
            self.create(if current.trim() == "sha1" {
                "sha256"
            } else {
                "sha1"
            })?;
            return Ok(true);
        }

        // Fetching everything again is too expensive for a server that merely refuses a push.
        let is_locked = self
            .git
            .repository()
            .join(format!("{LOCAL_REF}.lock"))
            .exists();
        let is_intact = error.kind() == ErrorKind::Unreachable
            && !is_locked
            && self.git.local(&["fsck", "--no-dangling"]).is_ok();
        if !is_intact {
            self.delete()?;
        }
        Ok(!is_intact)
    }

    pub fn delete(&self) -> Result<()> {
        let path = self.git.repository();
        match platform::remove_dir_all(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result.context(path.display()),
        }
    }

    fn create_if_missing(&self) -> Result<()> {
        if self.git.repository().exists() {
            return Ok(());
        }
        self.create("sha1")
    }

    fn create(&self, hash: &str) -> Result<()> {
        self.delete()?;
        let format = format!("--object-format={hash}");
        self.git
            .local(&["init", "--bare", "--quiet", "--template=", &format])
            .map(drop)
    }
}
