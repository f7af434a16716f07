//! Copies a model's files from a repository, and checks their sizes and checksums.

mod hub;
mod proxy;

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use ring::digest::{self, SHA256};
use serde_json::{Map, Value};

use self::hub::{Content, Hub, is_repository_name};
use super::model::{InstalledModel, ModelDirectory};
use super::settings::Pooling;
use super::source::{InstallProgress, ModelSource};
use crate::error::{Context, Error, ErrorKind, Result, ensure, require};
use crate::support::text::bytes;

const DEFAULT_NAME: &str = "Xenova/all-MiniLM-L6-v2";
/// The commit that the checksums belong to.
const DEFAULT_REVISION: &str = "751bff37182d3f1213fa05d7196b954e230abad9";

const DEFAULT_TOKENIZER: Wanted = Wanted {
    paths: &["tokenizer.json"],
    size_max: 711_661,
    sha256: Some("da0e79933b9ed51798a3ae27893d3c5fa4a201126cef75586296df9b4d2c62a0"),
};
const DEFAULT_NETWORK: Wanted = Wanted {
    paths: &["onnx/model_quantized.onnx"],
    size_max: 22_972_370,
    sha256: Some("afdb6f1a0e45b715d0bb9b11772f032c399babd23bfc31fed1c170afc848bdb1"),
};

const TOKENIZER: Wanted = Wanted {
    paths: &["tokenizer.json", "onnx/tokenizer.json"],
    size_max: 64_000_000,
    sha256: None,
};
/// Quantized files come first, because every process that searches reads the whole file. The
/// CPU-specific files of sentence-transformers are left out: int8 weights that use their full range
/// can saturate in `rten` on x86 CPUs without VNNI.
const NETWORK: Wanted = Wanted {
    paths: &[
        "onnx/model_quantized.onnx",
        "onnx/model.onnx",
        "model_quantized.onnx",
        "model.onnx",
    ],
    size_max: 1_000_000_000,
    sha256: None,
};

/// The pooling settings of sentence-transformers.
const POOLING: &str = "1_Pooling/config.json";
const POOLING_BYTES_MAX: u64 = 64 * 1024;
const COPY_BUFFER_LEN: usize = 64 * 1024;

/// A file that a model needs.
struct Wanted {
    /// The places in a repository where the file may be, in order of preference.
    paths: &'static [&'static str],
    size_max: u64,
    sha256: Option<&'static str>,
}

enum Repository {
    Remote(Hub),
    Local(PathBuf),
}

type Progress<'a> = &'a mut dyn FnMut(InstallProgress<'_>);

impl ModelDirectory {
    /// Downloads or copies a model, tries it out, and makes it the installed one. Blocks until it
    /// is done, and calls `progress` on this thread.
    ///
    /// A download uses the system's certificates, the proxy that the environment names, and the
    /// mirror in `HF_ENDPOINT` if that is set.
    ///
    /// Fails with [`ErrorKind::Unreachable`] if the server does not answer, and with
    /// [`ErrorKind::Rejected`] if a file is missing, too large or unusable, or if another process
    /// is changing the model. The previous model then stays in use.
    ///
    /// ```no_run
    /// use consilience_memory::semantic::{ModelDirectory, ModelSource};
    ///
    /// let directory = ModelDirectory::for_user().ok_or("no home directory")?;
    /// let model = directory.install(&ModelSource::Default, |_| {})?;
    /// println!("installed {}", model.name());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn install(
        &self,
        source: &ModelSource,
        mut progress: impl FnMut(InstallProgress<'_>),
    ) -> Result<InstalledModel> {
        let (name, repository) = locate(source)?;
        self.install_from(&name, &repository, &mut progress)
            .context(format_args!("cannot install {name}"))
    }

    fn install_from(
        &self,
        name: &str,
        repository: &Repository,
        progress: Progress,
    ) -> Result<InstalledModel> {
        let installation = self.begin_install()?;
        let (tokenizer, network, pooling) = if name == DEFAULT_NAME {
            (DEFAULT_TOKENIZER, DEFAULT_NETWORK, Pooling::Mean)
        } else {
            (TOKENIZER, NETWORK, repository.pooling()?)
        };
        repository.copy(&tokenizer, &installation.tokenizer_path(), progress)?;
        repository.copy(&network, &installation.network_path(), progress)?;
        installation.finish(name, pooling)
    }
}

/// Returns the name and the repository of a model.
fn locate(source: &ModelSource) -> Result<(String, Repository)> {
    let name = match source {
        ModelSource::Default => DEFAULT_NAME,
        ModelSource::Repository(name) => name,
        ModelSource::Directory(path) => {
            let path = std::path::absolute(path)?;
            return Ok((path.display().to_string(), Repository::Local(path)));
        }
    };

    require(
        is_repository_name(name),
        ErrorKind::Usage,
        format!("{name:?} is neither a directory nor a model name such as {DEFAULT_NAME}"),
    )?;
    // Hugging Face ignores case, so another spelling must not bypass the checksums.
    let (name, revision) = if name.eq_ignore_ascii_case(DEFAULT_NAME) {
        (DEFAULT_NAME, DEFAULT_REVISION)
    } else {
        (name, "main")
    };
    Ok((name.into(), Repository::Remote(Hub::new(name, revision)?)))
}

impl Repository {
    /// Returns `None` if the repository does not have the file.
    fn open(&self, file: &str) -> Result<Option<Content>> {
        let path = match self {
            Self::Remote(hub) => return hub.open(file),
            Self::Local(directory) => directory.join(file),
        };

        let metadata = match fs::metadata(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            result => result.context(file)?,
        };
        ensure(metadata.is_file(), format!("{file} is not a regular file"))?;
        Ok(Some(Content {
            reader: Box::new(File::open(path).context(file)?),
            size: Some(metadata.len()),
        }))
    }

    /// Copies the first of the wanted paths that exists.
    fn copy(&self, wanted: &Wanted, target: &Path, progress: Progress) -> Result<()> {
        for path in wanted.paths {
            if let Some(content) = self.open(path)? {
                return copy_checked(content, path, wanted, target, progress).context(path);
            }
        }
        Err(format!("found no {}", wanted.paths.join(" or ")).into())
    }

    fn pooling(&self) -> Result<Pooling> {
        let Some(content) = self.open(POOLING)? else {
            return Ok(Pooling::Mean);
        };
        let settings: Map<String, Value> =
            serde_json::from_reader(content.reader.take(POOLING_BYTES_MAX))
                .map_err(|error| format!("{POOLING}: {error}"))?;

        let modes: Vec<&str> = settings
            .iter()
            .filter_map(|(key, value)| match value {
                Value::String(mode) if key == "pooling_mode" => Some(mode.as_str()),
                Value::Bool(true) => key.strip_prefix("pooling_mode_"),
                _ => None,
            })
            .collect();
        match modes[..] {
            ["mean" | "mean_tokens"] => Ok(Pooling::Mean),
            ["cls" | "cls_token"] => Ok(Pooling::Cls),
            _ => Err(format!("unsupported pooling {modes:?} (expected mean or CLS)").into()),
        }
    }
}

/// Copies a file. Fails if it is too large, incomplete or not the expected one.
fn copy_checked(
    mut content: Content,
    name: &str,
    wanted: &Wanted,
    target: &Path,
    progress: Progress,
) -> Result<()> {
    let check_size = |size: u64| {
        let limit = bytes(wanted.size_max);
        ensure(
            size <= wanted.size_max,
            format!("the file is larger than the limit of {limit}"),
        )
    };
    check_size(content.size.unwrap_or(0))?;

    let cannot_write = format!("cannot write {}", target.display());
    let mut file = File::create(target).context(&cannot_write)?;
    let mut hasher = digest::Context::new(&SHA256);
    let mut buffer = vec![0; COPY_BUFFER_LEN];
    let mut copied = 0;
    progress(InstallProgress::Started {
        file: name,
        size: content.size,
    });
    loop {
        let count = match content.reader.read(&mut buffer) {
            Ok(0) => break,
            Ok(count) => count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => {
                let why = format!("the transfer ended after {}: {error}", bytes(copied));
                return Err(Error::new(ErrorKind::Io, why));
            }
        };
        copied += count as u64;
        check_size(copied)?;
        hasher.update(&buffer[..count]);
        file.write_all(&buffer[..count]).context(&cannot_write)?;
        progress(InstallProgress::Copied(copied));
    }
    progress(InstallProgress::Finished);

    let actual = HEXLOWER.encode(hasher.finish().as_ref());
    match wanted.sha256 {
        Some(expected) if expected != actual => {
            Err(format!("wrong checksum: expected SHA-256 {expected}, got {actual}").into())
        }
        _ => Ok(()),
    }
}
