//! The directory that holds the user's model, and the loaded copy that a process shares.
//!
//! ```text
//! consilience-model.json   the manifest, which names the installed model
//! model-FINGERPRINT/       model.onnx, tokenizer.json, and the baseline that is derived from them
//! ```
//!
//! The fingerprint is a hash of everything that determines the embeddings. Replacing the manifest
//! switches models atomically.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};

use consilience::lock;
use serde::{Deserialize, Serialize};

use super::embedder::{Embedder, Interface};
use super::encoder::Encoder;
use super::settings::{Pooling, Role};
use crate::error::{Context, Result, ensure};
use crate::support::files;
use crate::support::system::{configured_model_directory, default_model_directory};

pub const MANIFEST: &str = "consilience-model.json";
pub const NETWORK: &str = "model.onnx";
pub const TOKENIZER: &str = "tokenizer.json";
pub const FILES_PREFIX: &str = "model-";
/// The most dimensions of an embedding. Sentence models have up to 1,024.
pub const DIMENSIONS_MAX: usize = 4096;
/// The number of hex digits in a fingerprint.
const FINGERPRINT_LEN: usize = 32;
const MANIFEST_BYTES_MAX: u64 = 64 * 1024;
/// The file in a store directory that holds the path of the model directory.
const LOCATION: &str = "model-location";
const REINSTALL: &str = "run `consilience model install` again, with the same arguments";

/// The model that this process has loaded last.
static LOADED: Mutex<Option<(InstalledModel, Arc<Embedder>)>> = Mutex::new(None);
/// See [`ModelDirectory::use_recorded`].
static RECORDED: OnceLock<PathBuf> = OnceLock::new();

/// A directory that holds at most one model. It need not exist.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ModelDirectory(PathBuf);

impl ModelDirectory {
    /// Refers to the directory at `path`.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    /// Returns `$CONSILIENCE_MODEL_DIR`, or else `consilience-model` next to the default store.
    /// Returns `None` if the user has no home directory.
    pub fn for_user() -> Option<Self> {
        let has_model = |path: &PathBuf| path.join(MANIFEST).exists();
        configured_model_directory()
            .or_else(|| default_model_directory().filter(has_model))
            .or_else(|| RECORDED.get().cloned().filter(has_model))
            .or_else(default_model_directory)
            .map(Self)
    }

    /// Records this directory in a store directory, for [`ModelDirectory::use_recorded`].
    pub fn record_in(&self, store: &Path) -> Result<()> {
        Ok(files::replace(
            &store.join(LOCATION),
            &self.0.to_string_lossy(),
        )?)
    }

    /// Makes [`ModelDirectory::for_user`] fall back to the directory that is recorded in `store`.
    /// Assistants start their servers without the environment variables that locate the model.
    /// Only the first call that finds a record has an effect.
    pub fn use_recorded(store: &Path) {
        let file = File::open(store.join(LOCATION));
        if let Ok(path) = file.and_then(|file| io::read_to_string(file.take(MANIFEST_BYTES_MAX))) {
            RECORDED.get_or_init(|| path.into());
        }
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the installed model without loading it. Fails if its manifest is damaged.
    pub fn installed(&self) -> Result<Option<InstalledModel>> {
        if !cfg!(feature = "semantic") {
            return Ok(None);
        }

        let path = self.0.join(MANIFEST);
        let mut json = Vec::new();
        match File::open(&path)
            .and_then(|file| file.take(MANIFEST_BYTES_MAX).read_to_end(&mut json))
        {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            result => result.context(format_args!("cannot read {}", path.display()))?,
        };

        let manifest = serde_json::from_slice(&json)
            .ok()
            .filter(Manifest::is_valid)
            .ok_or_else(|| format!("{} is damaged: {REINSTALL}", path.display()))?;
        Ok(Some(InstalledModel::new(self, manifest)))
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Manifest {
    pub name: String,
    pub fingerprint: String,
    pub dimensions: usize,
    pub pooling: Pooling,
    pub bytes: u64,
}

impl Manifest {
    fn is_valid(&self) -> bool {
        is_fingerprint(&self.fingerprint) && (1..=DIMENSIONS_MAX).contains(&self.dimensions)
    }
}

/// The description of a model in a [`ModelDirectory`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InstalledModel {
    files: PathBuf,
    manifest: Manifest,
}

impl InstalledModel {
    pub(super) fn new(directory: &ModelDirectory, manifest: Manifest) -> Self {
        let name = format!("{FILES_PREFIX}{}", manifest.fingerprint);
        Self {
            files: directory.0.join(name),
            manifest,
        }
    }

    /// Returns the repository name or the path that the model was installed from.
    pub fn name(&self) -> &str {
        &self.manifest.name
    }

    /// Returns the number of dimensions of the model's embeddings.
    pub fn dimensions(&self) -> usize {
        self.manifest.dimensions
    }

    /// Returns the size of the model's files in bytes.
    pub fn bytes(&self) -> u64 {
        self.manifest.bytes
    }

    /// Reads the model's files. Fails if they are missing or have changed since the installation.
    pub fn verify(&self) -> Result<()> {
        let fingerprint = self
            .model_files()
            .fingerprint()
            .context(format_args!("the model is incomplete ({REINSTALL})"))?;
        ensure(
            fingerprint == self.fingerprint(),
            format!("{} is damaged: {REINSTALL}", self.files.display()),
        )
    }

    /// Returns a unit vector for each text, using all cores. Only the start of a long text
    /// counts. Loads the model on first use, and fails if it is damaged.
    pub fn embed(&self, texts: &[&str]) -> Result<Vec<Vec<f32>>> {
        self.embedder()?.embed_exactly(texts, Role::Passage)
    }

    /// Like [`InstalledModel::embed`] for search queries, which some models embed differently.
    pub fn embed_queries(&self, queries: &[&str]) -> Result<Vec<Vec<f32>>> {
        self.embedder()?.embed_exactly(queries, Role::Query)
    }

    pub(super) fn fingerprint(&self) -> &str {
        &self.manifest.fingerprint
    }

    pub(super) fn files(&self) -> &Path {
        &self.files
    }

    pub(super) fn interface(&self) -> Interface {
        // The files of an E5 model do not say that it needs prefixes.
        let name = self.name().to_lowercase();
        let is_e5 = ["e5-small", "e5-base", "e5-large"]
            .iter()
            .any(|family| name.contains(family));
        Interface {
            dimensions: self.dimensions(),
            has_prefixes: is_e5 || Path::new(&name).ends_with("e5"),
        }
    }

    /// Loads the model, unless this process already has.
    pub(super) fn embedder(&self) -> Result<Arc<Embedder>> {
        let mut loaded = lock(&LOADED);
        if let Some((model, embedder)) = &*loaded
            && model == self
        {
            return Ok(embedder.clone());
        }

        *loaded = None;
        self.verify()?;
        let embedder = Arc::new(Embedder::new(
            self.model_files().load()?,
            self.interface(),
            &self.files,
        )?);
        *loaded = Some((self.clone(), embedder.clone()));
        Ok(embedder)
    }

    fn model_files(&self) -> ModelFiles<'_> {
        ModelFiles {
            directory: &self.files,
            pooling: self.manifest.pooling,
        }
    }
}

/// The files of a model in one directory.
pub struct ModelFiles<'a> {
    pub directory: &'a Path,
    pub pooling: Pooling,
}

impl ModelFiles<'_> {
    pub fn bytes(&self) -> io::Result<u64> {
        [NETWORK, TOKENIZER]
            .iter()
            .map(|name| Ok(self.directory.join(name).metadata()?.len()))
            .sum()
    }

    pub fn fingerprint(&self) -> Result<String> {
        let mut hasher = blake3::Hasher::new();
        for path in [NETWORK, TOKENIZER].map(|name| self.directory.join(name)) {
            let hash = File::open(&path)
                .and_then(|file| Ok(blake3::Hasher::new().update_reader(file)?.finalize()));
            hasher.update(
                hash.context(format_args!("cannot read {}", path.display()))?
                    .as_bytes(),
            );
        }
        hasher.update(match self.pooling {
            Pooling::Mean => b"mean",
            Pooling::Cls => b"cls",
        });
        Ok(hasher.finalize().to_hex()[..FINGERPRINT_LEN].into())
    }

    pub fn load(&self) -> Result<Encoder> {
        let tokenizer = fs::read(self.directory.join(TOKENIZER))?;
        Encoder::load(&self.directory.join(NETWORK), &tokenizer, self.pooling)
    }
}

pub fn is_fingerprint(text: &str) -> bool {
    text.len() == FINGERPRINT_LEN && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}
