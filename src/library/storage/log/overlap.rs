//! Detects files that have records at the same positions, and so cannot belong to one log.

use std::io;

use consilience_crdt::replica::Position;

use super::segments::file_name;
use super::{Log, RawRecord, read_around_damage, record_length};

/// The error for two files of different logs. `problem` continues a sentence about both.
pub fn mixed_files(first: Position, second: Position, problem: &str) -> io::Error {
    let [first, second] = [first, second].map(file_name);
    let message = format!(
        "the log files {first} and {second} {problem}, so they come from different stores or \
         copies: move the store's directory away, and restore the backup into an empty directory"
    );
    io::Error::new(io::ErrorKind::InvalidData, message)
}

impl Log {
    /// Fails if a file has a complete write that ends after the next file begins. Reads only files
    /// that are too long, which a crash can also cause with preallocated zeros or a torn write.
    pub fn check_no_overlap(&self) -> io::Result<()> {
        for (&start, &length) in self.files.list()?.range(self.start()..) {
            let next = self.next_file_start(start + 1);
            let Some(next) = next.filter(|next| *next < start + length) else {
                continue;
            };

            // The first list leaves out the bytes after the end of the log.
            let length = *self.files.list_again()?.get(&start).unwrap_or(&length);
            let (bytes, _) = read_around_damage(&*self.files, start, length)?;
            if end_of_writes(start, &bytes) > next {
                return Err(mixed_files(start, next, "overlap"));
            }
        }
        Ok(())
    }
}

/// The end of the last intact record that ends a write, in a file that begins at `start`.
fn end_of_writes(start: Position, bytes: &[u8]) -> Position {
    let zeros_from = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
    let mut end = start;
    let mut offset = 0;
    while offset < zeros_from {
        let at = start + offset as u64;
        if let Ok(length) = record_length(at, &bytes[offset..])
            && let Some(record) = bytes[offset..].get(..length)
            && let Ok(raw) = RawRecord::new(at, record.to_vec())
        {
            offset += length;
            if raw.ends_write() {
                end = raw.next;
            }
        } else {
            offset += 1;
        }
    }
    end
}
