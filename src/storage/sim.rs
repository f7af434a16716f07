//! What only the simulator and tests need of the storage.

use std::sync::{Arc, Mutex};

use super::{Disk, MemoryFiles, lock};

impl Disk {
    /// The bytes that the next commit would write to the log.
    pub fn into_buffer(self) -> Vec<u8> {
        self.log.buffer
    }
}

impl MemoryFiles {
    /// Copies the files.
    #[must_use]
    pub fn copy(&self) -> Self {
        Self(Arc::new(Mutex::new(lock(&self.0).clone())))
    }

    /// Sets how many more bytes can be written, or removes the limit.
    pub fn set_free(&self, free: Option<usize>) {
        lock(&self.0).free = free;
    }

    /// Adds what a crash has left of a write that was not durable.
    pub fn tear(&self, bytes: &[u8]) {
        if let Some(file) = lock(&self.0).files.values_mut().next_back() {
            file.extend_from_slice(bytes);
        }
    }
}
