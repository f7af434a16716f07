//! The `model` command: shows, installs and removes the model for semantic search.

use std::path::{Path, PathBuf};

use consilience_memory::semantic::{InstallProgress, InstalledModel, ModelDirectory, ModelSource};
use consilience_memory::support::files::creating_in;
use consilience_memory::support::text::bytes;
use indicatif::ProgressFinish;
use serde_json::{Value, json};

use crate::failure::{Code, Failure, Result};
use crate::options::Cli;
use crate::ui::output::{printable, progress};
use crate::ui::terminal::{Streams, confirm, is_interactive, say};

#[derive(clap::Args)]
pub struct Model {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Download a model from Hugging Face, or copy one from a directory
    ///
    /// The model replaces the installed one after a trial run, and serves all stores of this user.
    /// `CONSILIENCE_MODEL_DIR` sets where it is kept. Only the default model has pinned checksums.
    ///
    /// Another model must be a BERT-style encoder in `model_quantized.onnx` or `model.onnx`, of at
    /// most 1 GB, at the top level or in `onnx/`. Its `tokenizer.json` must be of type `WordPiece`
    /// or `Unigram`, not BPE. Pooling is the mean, or CLS if `1_Pooling/config.json` says so,
    /// unless the model has an output named `sentence_embedding`.
    ///
    /// A model with e5-small, e5-base or e5-large in its name gets the prefixes of E5. Models that
    /// need other prefixes, or layers outside the ONNX file, rank worse than they could.
    ///
    /// `HF_ENDPOINT` selects a mirror, and `HF_TOKEN` gives access to a private repository. A
    /// mirror receives the token too, but never unencrypted over the network. `HTTPS_PROXY`,
    /// `HTTP_PROXY`, `ALL_PROXY` and `NO_PROXY` work as in curl, but SOCKS is not supported.
    /// `SSL_CERT_FILE` and `SSL_CERT_DIR` replace the system's root certificates.
    Install {
        /// An ONNX sentence model: OWNER/NAME on Hugging Face, or a local copy of such a repository
        /// [default: Xenova/all-MiniLM-L6-v2, for English, 24 MB]
        #[arg(value_name = "NAME | DIRECTORY")]
        source: Option<PathBuf>,
    },
    /// Delete the model, so that searches only match words
    ///
    /// The cached vectors stay in each store until the next `compact`, or `erase` in their space.
    Remove,
}

pub fn model(options: &Model, cli: &Cli) -> Result<()> {
    let directory = ModelDirectory::for_user().ok_or_else(|| {
        let why = "cannot find the home directory: set CONSILIENCE_MODEL_DIR";
        Failure::new(Code::Usage, why)
    })?;

    match &options.action {
        None => show(&directory, cli),
        Some(Action::Install { source }) => {
            let model = install(source.as_deref(), &directory)?;
            cli.line(&row(&model, &directory), installed(&model, &directory))
        }
        Some(Action::Remove) => {
            let is_removed = creating_in(directory.path(), || directory.remove())?;
            let line = if is_removed {
                "removed the model"
            } else {
                "no model is installed"
            };
            cli.line(&json!({ "removed": is_removed }), line)
        }
    }
}

/// Offers to download the default model, if there is a terminal and no model is installed. A failed
/// download is reported, but is not an error.
pub fn propose(cli: &Cli) -> Result<()> {
    let can_ask = cfg!(feature = "semantic") && is_interactive(Streams::StdinAndStderr);
    let Some(directory) = ModelDirectory::for_user().filter(|_| can_ask && !cli.json) else {
        return Ok(());
    };
    if matches!(directory.installed(), Ok(Some(_))) {
        return Ok(());
    }

    say!("with a local model, searches also find English facts that use other words");
    if confirm("Download the model (24 MB) from Hugging Face?")? {
        match install(None, &directory) {
            Ok(model) => {
                say!("{}", installed(&model, &directory));
                return Ok(());
            }
            Err(failure) => say!("{failure}"),
        }
    }
    say!("to install the model later, run `consilience model install`");
    Ok(())
}

/// Installs the model that `argument` names, with a progress bar for each file.
fn install(argument: Option<&Path>, directory: &ModelDirectory) -> Result<InstalledModel> {
    let source = argument.map_or_default(ModelSource::parse);
    let mut bar = None;
    let install = || {
        directory.install(&source, |step| match step {
            InstallProgress::Started { file, size, .. } => {
                bar = Some(progress(file, size).with_finish(ProgressFinish::AndClear));
            }
            InstallProgress::Copied(count) => bar.iter().for_each(|bar| bar.set_position(count)),
            InstallProgress::Finished => bar = None,
            _ => {}
        })
    };
    Ok(creating_in(directory.path(), install)?)
}

fn show(directory: &ModelDirectory, cli: &Cli) -> Result<()> {
    let Some(model) = directory.installed()? else {
        let path = directory.path().display().to_string();
        return cli.line(
            &json!({ "installed": false, "directory": path }),
            "no model is installed, so searches only match words: run `consilience model install`",
        );
    };

    model.verify()?;
    let mut row = row(&model, directory);
    if !cli.json {
        row["size"] = json!(bytes(model.bytes()));
    }
    cli.block("name dimensions size directory", &row)
}

fn row(model: &InstalledModel, directory: &ModelDirectory) -> Value {
    json!({
        "installed": true,
        "name": model.name(),
        "dimensions": model.dimensions(),
        "bytes": model.bytes(),
        "directory": directory.path().display().to_string(),
    })
}

fn installed(model: &InstalledModel, directory: &ModelDirectory) -> String {
    printable(&format!(
        "installed {} ({}) in {}",
        model.name(),
        bytes(model.bytes()),
        directory.path().display()
    ))
}
