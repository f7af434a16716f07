//! A thread that polls the spaces of a store and embeds their new facts.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use consilience::{Problems, SpaceName, Store, Worker};

use super::embeddings::{Caller, Embeddings};
use super::model::ModelDirectory;
use crate::error::{Error, ErrorKind, Result};

/// How often an idle embedder looks for new facts, spaces and models.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after an error, because each attempt may read the whole model.
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// How long one space is worked on before the other spaces and newer facts get their turn.
const TURN: Duration = Duration::from_secs(5);

/// Keeps the embeddings of the store's spaces up to date on a background thread, until the result
/// is dropped. Notices a model that is installed later.
///
/// The thread uses one core, and logs errors as warnings. Of several processes that share a store,
/// only one works on a space at a time.
pub fn embed_in_background(store: &Store) -> BackgroundEmbedder {
    match ModelDirectory::for_user() {
        Some(directory) if cfg!(feature = "semantic") => {
            BackgroundEmbedder::start(store, directory)
        }
        _ => BackgroundEmbedder { _worker: None },
    }
}

/// The thread that [`embed_in_background`] starts. Keeps the store open. Dropping it waits for the
/// current batch.
#[derive(Debug)]
#[must_use = "the thread stops when this is dropped"]
pub struct BackgroundEmbedder {
    _worker: Option<Worker>,
}

impl BackgroundEmbedder {
    /// Like [`embed_in_background`], with the model in `directory`.
    pub fn start(store: &Store, directory: ModelDirectory) -> Self {
        let stop = Arc::<AtomicBool>::default();
        let mut embedder = Embedder {
            store: store.clone(),
            directory,
            spaces: BTreeMap::new(),
            stop: stop.clone(),
            problems: Problems::default(),
        };
        let builder = Worker::builder("consilience-embed").cancelling(stop);
        let worker = builder
            .start(move |_| embedder.run())
            .inspect_err(|error| tracing::warn!(%error, "cannot embed in the background"));
        Self {
            _worker: worker.ok(),
        }
    }
}

struct Embedder {
    store: Store,
    directory: ModelDirectory,
    spaces: BTreeMap<SpaceName, Embeddings>,
    stop: Arc<AtomicBool>,
    problems: Problems,
}

impl Embedder {
    fn run(&mut self) -> Option<Duration> {
        if self.is_stopped() {
            return None;
        }
        Some(self.round().unwrap_or_else(|error| {
            self.report(&error);
            RETRY_DELAY
        }))
    }

    /// Gives each space a turn, and returns the pause before the next round.
    fn round(&mut self) -> Result<Duration> {
        if self.directory.installed()?.is_none() {
            self.spaces.clear();
            return Ok(POLL_INTERVAL);
        }

        let names = self.store.spaces()?;
        self.spaces.retain(|name, _| names.contains(name));

        let mut pause = POLL_INTERVAL;
        for name in names {
            if self.is_stopped() {
                break;
            }
            match self.turn(name) {
                Ok(true) => pause = Duration::ZERO,
                Ok(false) => {}
                // A space that is damaged or being dropped must not hold up the others.
                Err(error) if matches!(error.kind(), ErrorKind::Store(_)) => self.report(&error),
                Err(error) => return Err(error),
            }
        }
        Ok(pause)
    }

    /// Returns whether anything was embedded.
    fn turn(&mut self, name: SpaceName) -> Result<bool> {
        let embeddings = match self.spaces.entry(name) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let space = self.store.existing_space(entry.key())?;
                match Embeddings::open_with(&space, &self.directory)? {
                    Some(embeddings) => entry.insert(embeddings),
                    None => return Ok(false),
                }
            }
        };
        let mut has_worked = false;
        let progress = &mut |done, _| has_worked = done > 0;
        embeddings.update_all(Some(TURN), Caller::Background(&self.stop), progress)?;
        Ok(has_worked)
    }

    fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// Logs an error, unless it repeats the last one or is part of a shutdown.
    fn report(&mut self, error: &Error) {
        let is_closed = error.kind() == ErrorKind::Store(consilience::ErrorKind::Closed);
        if !is_closed {
            let warn = |_: &str| tracing::warn!(%error, "cannot embed facts");
            self.problems.update([error.to_string()], warn);
        }
    }
}
