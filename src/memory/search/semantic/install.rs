//! Installing and removing the model.
//!
//! New files are written to a staging directory and tried out. They then get their final name, and
//! the manifest is replaced. An installation that fails before that leaves the previous model in
//! use. Only files that an installation has created are ever deleted.

use std::fmt;
use std::fs::{self, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};

use consilience::platform::{self, Lock, LockFile};
use tempfile::TempDir;

use super::embedder::Embedder;
use super::encoder::Encoder;
use super::model::{
    DIMENSIONS_MAX, FILES_PREFIX, InstalledModel, MANIFEST, Manifest, ModelDirectory, ModelFiles,
    NETWORK, TOKENIZER, is_fingerprint,
};
use super::settings::{Cores, Pooling};
use super::vector::Vector;
use crate::error::{Context, Result, ensure};
use crate::support::files;

const LOCK: &str = ".consilience-lock";
const STAGING_PREFIX: &str = ".consilience-staging-";

/// An installation in progress. Dropping it discards its files.
pub struct Installation {
    directory: ModelDirectory,
    staging: TempDir,
    _lock: LockFile,
}

impl fmt::Debug for Installation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Installation").finish_non_exhaustive()
    }
}

impl ModelDirectory {
    /// Starts to install a model, creating the directory if necessary. Fails if another process is
    /// installing or removing one.
    pub fn begin_install(&self) -> Result<Installation> {
        let cannot_write = || format!("cannot write to {}", self.path().display());
        fs::create_dir_all(self.path()).context(cannot_write())?;
        let lock = self.lock()?;

        // An interrupted installation leaves its staging directory behind.
        self.delete_directories(|name| name.starts_with(STAGING_PREFIX))?;
        let staging = tempfile::Builder::new()
            .prefix(STAGING_PREFIX)
            .tempdir_in(self.path())
            .context(cannot_write())?;
        Ok(Installation {
            directory: self.clone(),
            staging,
            _lock: lock,
        })
    }

    /// Removes the model, even if it is damaged. Returns `false` if none was installed.
    pub fn remove(&self) -> Result<bool> {
        let manifest = self.path().join(MANIFEST);
        if !manifest.exists() && !self.path().join(LOCK).exists() {
            return Ok(false);
        }

        let _lock = self.lock()?;
        let was_installed = match platform::remove_file(&manifest) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            result => result
                .map(|()| true)
                .context(format_args!("cannot delete {}", manifest.display()))?,
        };
        self.delete_directories(|name| {
            name.starts_with(STAGING_PREFIX) || fingerprint_in(name).is_some()
        })?;
        Ok(was_installed)
    }

    fn lock(&self) -> Result<LockFile> {
        let path = self.path().display();
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false);
        let file = platform::open(&options, &self.path().join(LOCK))
            .map(LockFile::new)
            .context(format_args!("cannot write to {path}"))?;
        ensure(
            file.try_lock(Lock::Exclusive)?,
            format!("another process is changing the model in {path}"),
        )?;
        Ok(file)
    }

    fn delete_directories(&self, is_unused: impl Fn(&str) -> bool) -> Result<()> {
        for entry in fs::read_dir(self.path())? {
            let entry = entry?;
            if entry.file_name().to_str().is_some_and(&is_unused) {
                let path = entry.path();
                platform::remove_dir_all(&path)
                    .context(format_args!("cannot delete {}", path.display()))?;
            }
        }
        Ok(())
    }
}

impl Installation {
    /// Returns the path to which the caller writes the ONNX file.
    pub fn network_path(&self) -> PathBuf {
        self.staging.path().join(NETWORK)
    }

    /// Returns the path to which the caller writes `tokenizer.json`.
    pub fn tokenizer_path(&self) -> PathBuf {
        self.staging.path().join(TOKENIZER)
    }

    /// Tries the model out, and then makes it the installed one. Fails, and keeps the previous
    /// model, if the files do not produce usable embeddings.
    pub fn finish(self, name: &str, pooling: Pooling) -> Result<InstalledModel> {
        let files = ModelFiles {
            directory: self.staging.path(),
            pooling,
        };
        let fingerprint = files.fingerprint()?;
        let bytes = files.bytes()?;
        let encoder = files.load()?;
        let manifest = Manifest {
            name: name.into(),
            fingerprint,
            bytes,
            dimensions: try_out(&encoder)?,
            pooling,
        };
        let json = serde_json::to_string_pretty(&manifest).map_err(io::Error::from)?;
        let model = InstalledModel::new(&self.directory, manifest);

        // Move the files one by one, because the directory exists if this is a reinstallation.
        fs::create_dir_all(model.files())?;
        for name in [NETWORK, TOKENIZER] {
            move_durably(&self.staging.path().join(name), &model.files().join(name))?;
        }
        // This saves the baseline, for which the first hook would otherwise wait.
        Embedder::new(encoder, model.interface(), model.files())?;
        platform::if_supported(platform::sync_directory(model.files()))?;
        files::replace_with(
            &self.directory.path().join(MANIFEST),
            platform::Visibility::Default,
            |file, _| io::Write::write_all(file, json.as_bytes()),
        )?;

        let is_previous =
            |name: &str| fingerprint_in(name).is_some_and(|other| other != model.fingerprint());
        if let Err(error) = self.directory.delete_directories(is_previous) {
            tracing::warn!(%error, "cannot delete the previous model");
        }
        Ok(model)
    }
}

/// Returns the fingerprint in the name of a model's directory.
fn fingerprint_in(name: &str) -> Option<&str> {
    name.strip_prefix(FILES_PREFIX)
        .filter(|rest| is_fingerprint(rest))
}

fn move_durably(from: &Path, to: &Path) -> io::Result<()> {
    platform::make_durable(&OpenOptions::new().write(true).open(from)?)?;
    platform::rename(from, to)
}

/// Checks that the model puts similar texts close together and accepts the longest input. Returns
/// its number of dimensions.
fn try_out(encoder: &Encoder) -> Result<usize> {
    let long = "a long text ".repeat(200);
    let texts = [
        "the cat sleeps on the sofa",
        "a cat sleeps on a warm sofa",
        "quarterly revenue fell by three percent",
        &long,
    ];
    let vectors = encoder.embed(&texts, Cores::All)?;

    let dimensions = vectors[0].len();
    ensure(
        dimensions <= DIMENSIONS_MAX,
        format!("the embeddings have {dimensions} dimensions (at most {DIMENSIONS_MAX} allowed)"),
    )?;

    let is_regular = |vector: &Vec<f32>| {
        vector.len() == dimensions && vector.iter().all(|value| value.is_finite())
    };
    let [text, similar, unrelated] = [0, 1, 2].map(|index| Vector::quantize(&vectors[index]));
    ensure(
        vectors.iter().all(is_regular) && text.dot(&similar) > text.dot(&unrelated),
        "in a trial, the model did not tell a similar sentence from an unrelated one",
    )?;
    Ok(dimensions)
}
