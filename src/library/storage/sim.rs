//! Storage hooks for the simulator and tests.

use std::io::{Seek, SeekFrom, Write};

use super::disk::Disk;
use super::log::files::{Files, TemporaryFiles};
use crate::concurrency::lock;

const IN_MEMORY: &str = "in-memory simulation files cannot fail";

impl Disk {
    /// The bytes that the next commit would write to the log.
    pub fn into_buffer(self) -> Vec<u8> {
        self.log.buffer
    }
}

impl TemporaryFiles {
    /// Copies the files.
    #[must_use]
    pub fn copy(&self) -> Self {
        let copy = Self::default();
        for (start, length) in self.list().expect(IN_MEMORY) {
            let mut bytes = vec![0; usize::try_from(length).expect(IN_MEMORY)];
            self.read(start, &mut bytes)
                .and_then(|_| copy.create(start))
                .expect(IN_MEMORY);
            copy.tear(&bytes);
        }

        copy.set_free(lock(&self.0).free);
        copy
    }

    /// Sets how many more bytes can be written, or removes the limit.
    pub fn set_free(&self, free: Option<usize>) {
        lock(&self.0).free = free;
    }

    /// Simulates a torn write by appending `bytes` to the last file.
    pub fn tear(&self, bytes: &[u8]) {
        if let Some(file) = lock(&self.0).files.values_mut().next_back() {
            file.seek(SeekFrom::End(0))
                .and_then(|_| file.write_all(bytes))
                .expect(IN_MEMORY);
        }
    }
}
