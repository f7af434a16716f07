//! Reads and creates the cluster key file, which holds a 32-byte key as 64 hex digits, or the key
//! of a shared store.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use crate::platform::Visibility;
use crate::process::{
    CLUSTER_KEY, FolderKey, FormerKeys, KeyChange, NETWORK_KEY, SharedKey, replace_file,
};
use crate::writer::{Error, ErrorKind, Result};

/// Installs the cluster key from `file` in the store directory `store`. Does nothing if the store
/// has already joined a network. Fails if `file` does not hold a valid key or the key cannot be
/// written.
pub fn adopt_key(store: &Path, file: &Path) -> Result<()> {
    let key = read_key(file)?;
    if SharedKey::read(store)?.is_some() {
        return Err(other_key_for_shared_store());
    }
    if store.join(NETWORK_KEY).exists() {
        return Ok(());
    }

    let path = store.join(CLUSTER_KEY);
    if let Ok(old) = read_key(&path)
        && old != key
    {
        FormerKeys::of(store).add(&old, KeyChange::Adopted)?;
    }
    write_key(&path, key, false)
}

/// A cluster key, and where to look for a newer one.
#[derive(Clone)]
pub struct KeyFile {
    source: Source,
    key: [u8; 32],
    former: Option<FormerKeys>,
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
        let former = store.map(FormerKeys::of);
        if let Some(store) = store
            && let Some(shared) = SharedKey::read(store)?
        {
            if file.is_some() {
                return Err(other_key_for_shared_store());
            }
            return Ok(Self {
                source: Source::SharedStore(store.into()),
                key: shared.cluster_key(),
                former,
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
            former,
        })
    }

    pub fn key(&self) -> &[u8; 32] {
        &self.key
    }

    /// Returns the keys that the store has replaced.
    pub fn former_keys(&self) -> io::Result<Vec<(FolderKey, KeyChange)>> {
        self.former
            .as_ref()
            .map_or(Ok(Vec::new()), FormerKeys::read)
    }

    /// Returns the new key if it has been rotated since it was read.
    pub fn rotated(&self) -> Result<Option<Self>> {
        let key = match &self.source {
            // The user may have deleted a file that was only needed to pass the key.
            Source::File(path) => read_key(path).unwrap_or(self.key),
            Source::SharedStore(directory) => {
                let missing = || Error::new(ErrorKind::NotFound, "the store's key is missing");
                SharedKey::read(directory)?
                    .ok_or_else(missing)?
                    .cluster_key()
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

fn read_key(file: &Path) -> Result<[u8; 32], Error> {
    let with_path = |error: Error| error.context(&file.display().to_string());
    let mut text = Vec::new();
    let read = File::open(file).and_then(|file| file.take(1024).read_to_end(&mut text));
    read.map_err(|error| with_path(error.into()))?;

    let invalid = Error::new(
        ErrorKind::Invalid,
        "not a cluster key (expected 64 hexadecimal digits)",
    );
    blake3::Hash::from_hex(text.trim_ascii())
        .map(Into::into)
        .map_err(|_| with_path(invalid))
}
