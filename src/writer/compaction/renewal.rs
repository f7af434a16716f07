//! Replaces the files of the index, which keep the bytes of removed rows, without stopping writes.
//!
//! sled cannot be moved while it is open, and opening it takes long. So the live rows are copied to
//! a temporary file beside it, which serves reads while a new database is filled in the old place.
//! Writes collect in an [`InterimIndex`] meanwhile. The caller's thread does the copying, and the
//! writer thread only switches from one index to the next.
//!
//! The log has all data throughout. After an error, the writer thread rebuilds the index from it.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::thread::sleep;
use std::time::Duration;

use crate::platform;
use crate::storage::{Index, InterimIndex, lock};
use crate::writer::error::{Error, ErrorKind, Result, closed};
use crate::writer::handle::Writer;
use crate::writer::thread::WriterThread;
use crate::writer::thread::index_source::IndexSource;
use crate::writer::thread::job::self_committing;

/// The new index takes over once a round of copying has found at most this many changed rows.
const LAST_ROUND_ROWS: usize = 1024;
/// The new index also takes over after this many rounds, so that steady writes cannot prevent it.
const ROUNDS_MAX: usize = 8;
const READER_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A renewal that has begun.
struct Renewal {
    /// The index on disk, which the writer thread has stopped changing.
    index: Arc<dyn Index>,
    interim: Arc<InterimIndex>,
    /// The directory of the store.
    directory: PathBuf,
}

impl Writer {
    /// Deletes the index directory, and writes the live rows to new files. The caller must hold
    /// [`Shared::maintenance`](crate::writer::shared::Shared::maintenance).
    pub(super) fn renew_index(&self) -> Result<()> {
        let Some(renewal) = self.switch(WriterThread::begin_renewal)? else {
            return Ok(());
        };
        let Err(error) = self.copy_index(&renewal) else {
            return Ok(());
        };

        tracing::warn!(%error, "cannot copy the index; it will be rebuilt");
        self.switch(move |writer| {
            writer.index = renewal.index;
            lock(&writer.disk).invalidate_index();
            writer.recover();
            writer.check_open()?;
            writer.delete_unused_index()
        })
    }

    fn copy_index(&self, renewal: &Renewal) -> Result<()> {
        let in_file = Arc::new(renewal.interim.copy_to_file(&renewal.directory)?);
        self.switch_between(&renewal.interim, &in_file)?;

        let index = renewal.index.clone();
        index.clear()?;
        let renewed = Arc::new(in_file.copy_to(index.clone())?);
        self.switch_between(&in_file, &renewed)?;
        drop(in_file);

        for _ in 0..ROUNDS_MAX {
            if renewed.write_changes()? <= LAST_ROUND_ROWS {
                break;
            }
        }
        self.switch(move |writer| {
            writer.check_uses(&renewed)?;
            renewed.finish()?;
            writer.use_index(index);
            Ok(())
        })?;
        Ok(renewal.index.sync()?)
    }

    fn switch_between(&self, from: &Arc<InterimIndex>, to: &Arc<InterimIndex>) -> Result<()> {
        let (from, to) = (from.clone(), to.clone());
        self.switch(move |writer| {
            writer.check_uses(&from)?;
            writer.use_index(to);
            Ok(())
        })
    }

    /// Runs a job that switches the index, and waits until no read uses an earlier one.
    fn switch<T: Send + 'static>(
        &self,
        run: impl FnOnce(&mut WriterThread) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        // The switch stands even if the commit after it fails.
        let (sender, receiver) = sync_channel(1);
        self.send(self_committing(run, move |result| {
            drop(sender.send(result));
        }));
        let value = receiver.recv().map_err(|_| closed())??;
        while self.reader().uses_former_index() {
            sleep(READER_POLL_INTERVAL);
        }
        Ok(value)
    }
}

impl WriterThread {
    /// Returns `None` if the index has no files.
    fn begin_renewal(&mut self) -> Result<Option<Renewal>> {
        self.check_open()?;
        let IndexSource::Directory { path, .. } = &self.index_source else {
            return Ok(None);
        };
        if self.index.is_in_memory() {
            return self.delete_unused_index().map(|()| None);
        }

        let renewal = Renewal {
            index: self.index.clone(),
            interim: Arc::new(InterimIndex::over(self.index.clone())?),
            directory: path.parent().unwrap_or(Path::new(".")).into(),
        };
        self.use_index(renewal.interim.clone());
        Ok(Some(renewal))
    }

    /// Empties the index directory if this process could not open it, for example after `fork(2)`.
    fn delete_unused_index(&self) -> Result<()> {
        if let IndexSource::Directory { path, .. } = &self.index_source
            && self.index.is_in_memory()
            && path.exists()
        {
            platform::remove_dir_all(path).and_then(|()| fs::create_dir(path))?;
        }
        Ok(())
    }

    /// Fails if the thread has given up on `interim` after an error.
    fn check_uses(&self, interim: &Arc<InterimIndex>) -> Result<()> {
        self.check_open()?;
        if std::ptr::addr_eq(Arc::as_ptr(&self.index), Arc::as_ptr(interim)) {
            Ok(())
        } else {
            Err(Error::new(ErrorKind::Storage, "the index has failed"))
        }
    }
}
