//! Reads and creates the cluster key file, which holds a 32-byte key as 64 hex digits, or the key
//! of a shared store.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use crate::platform::Visibility;
use crate::process::{
    CLUSTER_KEY, FamilyKey, FormerKey, FormerKeys, NETWORK_KEY, SharedKey, replace_file,
};
use crate::writer::{Error, ErrorKind, Result};

/// Installs the cluster key from `file` in the store directory `store`. Does nothing if the store
/// has already joined a network. Fails if `file` does not hold a valid key, if the store has
/// another key of the same cluster that is at least as new, or if the key cannot be written.
pub fn adopt_key(store: &Path, file: &Path) -> Result<()> {
    let key = read_key(file)?;
    if SharedKey::read(store)?.is_some() {
        return Err(other_key_for_shared_store());
    }

    let path = store.join(CLUSTER_KEY);
    let old = read_key(&path).ok().filter(|old| *old != key);
    if let Some(old) = &old {
        old.check_replacement(&key)?;
        FormerKeys::of(store).check_not_rotated(old, &key)?;
    }
    if store.join(NETWORK_KEY).exists() {
        return Ok(());
    }

    if let Some(old) = &old {
        FormerKeys::of(store).add(old, &key)?;
    }
    write_key(&path, key.bytes, false)
}

/// Returns whether an exchange has shown the store in `directory` that another node has replaced
/// its key. The store then exchanges nothing with any folder, until it joins with a newer key or
/// rotates its own. Returns `false` if the store has no readable key.
pub fn has_outdated_key(directory: &Path) -> Result<bool> {
    let key = match SharedKey::read(directory) {
        Ok(Some(shared)) => Ok(shared.family_key()),
        _ => read_key(&directory.join(CLUSTER_KEY)),
    };
    match key {
        Ok(key) => Ok(key.saved_rival(Some(directory))?.is_some()),
        Err(_) => Ok(false),
    }
}

/// A cluster key, and where to look for a newer one.
#[derive(Clone)]
pub struct KeyFile {
    source: Source,
    key: FamilyKey,
    directory: Option<PathBuf>,
}

#[derive(Clone)]
enum Source {
    /// A file with an ordinary key.
    File(PathBuf),
    /// The directory of a shared store.
    SharedStore(PathBuf),
}

impl KeyFile {
    /// Reads the cluster key from `file`, or else from the store directory, generating a key there
    /// if none exists.
    pub fn find(store: Option<&Path>, file: Option<&Path>) -> Result<Self> {
        let directory = store.map(Into::into);
        if let Some(store) = store
            && let Some(shared) = SharedKey::read(store)?
        {
            if file.is_some() {
                return Err(other_key_for_shared_store());
            }
            return Ok(Self {
                source: Source::SharedStore(store.into()),
                key: shared.family_key(),
                directory,
            });
        }

        let path = file
            .map(Into::into)
            .or_else(|| Some(store?.join(CLUSTER_KEY)));
        let path: PathBuf = path.ok_or_else(|| {
            let message = "an in-memory store needs a cluster key file";
            Error::new(ErrorKind::Invalid, message)
        })?;
        if file.is_none() && !path.exists() {
            let mut key = [0; 32];
            getrandom::fill(&mut key).map_err(io::Error::other)?;
            write_key(&path, key, true)?;
        }
        Ok(Self {
            key: read_key(&path)?,
            source: Source::File(path),
            directory,
        })
    }

    pub fn key(&self) -> &FamilyKey {
        &self.key
    }

    /// Returns the directory of the store, unless the store is in memory.
    pub fn store(&self) -> Option<&Path> {
        self.directory.as_deref()
    }

    pub fn is_shared(&self) -> bool {
        matches!(self.source, Source::SharedStore(_))
    }

    /// Returns the keys that the store has replaced.
    pub fn former_keys(&self) -> io::Result<Vec<FormerKey>> {
        self.store()
            .map_or(Ok(Vec::new()), |store| FormerKeys::of(store).read())
    }

    /// Returns the new key if it has been rotated since it was read.
    pub fn rotated(&self) -> Result<Option<Self>> {
        let key = match &self.source {
            // The user may have deleted a file that was only needed to pass the key.
            Source::File(path) => read_key(path).unwrap_or_else(|_| self.key.clone()),
            Source::SharedStore(directory) => {
                let missing = || Error::new(ErrorKind::NotFound, "the store's key is missing");
                SharedKey::read(directory)?
                    .ok_or_else(missing)?
                    .family_key()
            }
        };
        Ok((key != self.key).then(|| Self {
            key,
            ..self.clone()
        }))
    }

    /// Wraps a file that is being encrypted with this key, so that writing fails after a rotation.
    /// Whoever has only the old key then never sees data that was stored after it.
    pub fn guard<W: Write>(&self, output: W) -> impl Write {
        UntilRotated { key: self, output }
    }
}

struct UntilRotated<'a, W> {
    key: &'a KeyFile,
    output: W,
}

impl<W: Write> Write for UntilRotated<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.key.rotated().map_err(io::Error::other)?.is_some() {
            return Err(io::Error::other("the key was rotated during the exchange"));
        }
        self.output.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

fn other_key_for_shared_store() -> Error {
    let message = "a shared store cannot use another cluster key";
    Error::new(ErrorKind::Invalid, message)
}

fn write_key(path: &Path, key: [u8; 32], is_new: bool) -> Result<()> {
    let text = format!("{}\n", blake3::Hash::from(key).to_hex());
    // The key is secret, so only the owner may read the file.
    match replace_file(path, is_new, Visibility::Private, |_| text.into()) {
        // Another process may have created the file concurrently.
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error.into()),
        _ => Ok(()),
    }
}

fn read_key(file: &Path) -> Result<FamilyKey> {
    let with_path = |error: Error| error.context(&file.display().to_string());
    let mut text = Vec::new();
    let read = File::open(file).and_then(|file| file.take(1024).read_to_end(&mut text));
    read.map_err(|error| with_path(error.into()))?;

    let invalid = Error::new(
        ErrorKind::Invalid,
        "not a cluster key (expected 64 hexadecimal digits)",
    );
    blake3::Hash::from_hex(text.trim_ascii())
        .map(|key| FamilyKey::ordinary(key.into()))
        .map_err(|_| with_path(invalid))
}
