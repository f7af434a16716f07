//! The bare repository that caches one ref of a server. It can be deleted at any time.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;

use consilience::platform;
use itertools::Itertools;
use jiff::Timestamp;

use super::account::Account;
use super::command::{CACHE, Git, read_text};
use super::failure::Cause;
use super::tree::{Blob, PART_MAX, Tree};
use crate::error::{Context, Error, ErrorKind, Result, ensure};
use crate::support::state_files::ensure_directory;

/// The only lasting ref. It tells the server what a fetch can leave out.
const LOCAL_REF: &str = "refs/tip";
/// The prefix under which a fetch puts the server's refs, until they have been read.
const FETCHED: &str = "refs/fetched/";
/// Commits name neither the user nor the machine.
const COMMITTER: &str = "consilience <consilience@example.invalid>";
/// Most hosts run no CI for a branch whose commit says so.
const MESSAGE: &str = "sync [skip ci]\n";
/// A file with the first commit of the history that the last pruning has kept.
const PRUNED: &str = "pruned";
/// A file with the size that the history had when the server last refused to replace it.
const REFUSED: &str = "refused";
/// Keeps git from searching for deltas between encrypted files, or between their parts.
const ATTRIBUTES: &str = "*.consilience -delta\n*.consilience/* -delta\n";
/// Each commit and fetch adds a pack of two or three files, and many packs make git slow.
const PACK_FILES_MAX: usize = 128;

pub struct Repository<'a> {
    git: Git<'a>,
    account: Account,
}

impl<'a> Repository<'a> {
    /// Reads the user's settings, and contacts no server. Fails if git is too old.
    pub fn open(
        url: &'a str,
        directory: &'a Path,
        cancelled: &'a AtomicBool,
        may_prompt: bool,
    ) -> Result<Self> {
        let mut git = Git {
            url,
            directory,
            cancelled,
            overrides: Vec::new(),
            may_prompt,
        };
        git.check_version()?;
        let account = Account::find(&git);
        git.overrides = account.overrides();
        Ok(Self { git, account })
    }

    /// Fails unless the user can read the server's repository. Creates no cache.
    pub fn check_access(&self) -> Result<()> {
        self.transfer(&["ls-remote", "--heads"], &["HEAD"])
    }

    fn transfer(&self, options: &[&str], refs: &[&str]) -> Result<()> {
        match self.git.transfer(options, refs) {
            Ok(_) => Ok(()),
            Err(error) => Err(self.account.explain(&self.git, error)),
        }
    }

    /// Fetches these refs with one login, and returns the commit of each that the server has. The
    /// cache keeps the first such commit. Unlike `ls-remote`, a fetch does not list all other refs.
    pub fn fetch(&self, names: [&str; 2]) -> Result<[Option<String>; 2]> {
        self.create_if_missing()?;
        // Only a pattern may match nothing. A `*` at its end would also match `personal-backup`.
        let patterns = names.map(|name| name.replacen("consilience", "consil*ience", 1));
        let refspecs = patterns.map(|pattern| format!("+{pattern}:{FETCHED}{pattern}"));
        let options = [
            "fetch",
            "--progress",
            "--prune",
            "--no-tags",
            "--no-recurse-submodules",
            "--no-write-fetch-head",
        ];
        self.transfer(&options, &refspecs.each_ref().map(String::as_str))?;
        self.account.record(&self.git)?;

        let format = "--format=%(refname:lstrip=2) %(objectname)";
        let listing = self.git.local(&["for-each-ref", format, FETCHED])?;
        let fetched: BTreeMap<_, _> = listing.split_ascii_whitespace().tuples().collect();
        let commits = names.map(|name| fetched.get(name).copied().map(String::from));
        if fetched.len() > 1 {
            // The other history may hold erased data.
            fs::write(self.git.repository().join(PRUNED), "")?;
        }

        let mut script = self.git.temporary_file()?;
        if let Some(commit) = commits.iter().flatten().next() {
            writeln!(script, "update {LOCAL_REF} {commit}")?;
        }
        for name in fetched.keys() {
            writeln!(script, "delete {FETCHED}{name}")?;
        }
        self.git.filter(&["update-ref", "--stdin"], script)?;
        Ok(commits)
    }

    /// Returns the tree of a commit that was fetched.
    pub fn tree(&self, commit: &str) -> Result<Tree> {
        // With `-t`, the limit on the output also ends a walk through millions of empty trees.
        let listing = self.git.local(&["ls-tree", "-r", "-t", "--long", commit]);
        let listing = listing.context("cannot list the remote's files")?;
        let mut files = listing
            .lines()
            .filter(|line| !line.starts_with("040000 tree"));
        Tree::parse(&files.join("\n"))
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
            "--no-verify",
            "--recurse-submodules=no",
            &lease,
        ];
        let refspec = format!("{}:{name}", new.unwrap_or_default());
        self.transfer(&options, &[&refspec])
    }

    /// Records that the server has refused to replace the history of `commit`.
    pub fn record_refusal(&self, commit: &str) -> Result<()> {
        let size = self.reachable_size(commit)?.to_string();
        Ok(fs::write(self.git.repository().join(REFUSED), size)?)
    }

    /// The bytes in the history when the server last refused to replace it, or 0.
    pub fn refused_size(&self) -> u64 {
        let size = fs::read_to_string(self.git.repository().join(REFUSED));
        size.unwrap_or_default().parse().unwrap_or_default()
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
        self.repack()?;
        Ok(fs::write(path.join(PRUNED), root)?)
    }

    /// Replaces all packs by one, which has only the reachable objects, and the trees as deltas.
    pub fn repack(&self) -> Result<()> {
        self.git
            .local(&["repack", "-a", "-d", "-n", "-q"])
            .map(drop)
    }

    /// Starts over with an empty repository, if this one may have caused `error`. Returns whether
    /// it did.
    pub fn rebuild_after(&self, error: &Error) -> Result<bool> {
        let cause = Cause::of(error);
        // The server reveals its hash function only in such an error.
        if cause == Cause::HashFunction {
            let current = self.git.local(&["rev-parse", "--show-object-format"])?;
            self.create(if current.trim() == "sha1" {
                "sha256"
            } else {
                "sha1"
            })?;
            return Ok(true);
        }

        // Fetching everything again is too expensive for a server that merely refuses a push.
        let is_intact = error.kind() == ErrorKind::Unreachable
            && cause != Cause::Locked
            && self.git.local(&["fsck", "--no-dangling"]).is_ok();
        if !is_intact {
            self.delete()?;
        }
        Ok(!is_intact)
    }

    pub fn delete(&self) -> Result<()> {
        delete_cache(self.git.directory)
    }

    fn create_if_missing(&self) -> Result<()> {
        if !self.git.repository().exists() {
            self.create("sha1")?;
        }

        // An existing cache may lack the attributes.
        let info = self.git.repository().join("info");
        let path = info.join("attributes");
        if !fs::read_to_string(&path).is_ok_and(|attributes| attributes == ATTRIBUTES) {
            ensure_directory(&info)?;
            fs::write(&path, ATTRIBUTES).context(path.display())?;
        }
        Ok(())
    }

    fn create(&self, hash: &str) -> Result<()> {
        self.delete()?;
        let format = format!("--object-format={hash}");
        self.git
            .local(&["init", "--bare", "--quiet", "--template=", &format])
            .map(drop)
    }
}

/// Deletes the repository in `directory`, if there is one. Works without git.
pub fn delete_cache(directory: &Path) -> Result<()> {
    let path = directory.join(CACHE);
    match platform::remove_dir_all(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.context(path.display()),
    }
}
