//! Waiting for another program to close a file.

use std::io;
use std::thread::sleep;
use std::time::Duration;

/// The delays between the attempts to rename or delete a file that another program has open. They
/// add up to about 2 s.
const RETRY_DELAYS_MS: [u64; 9] = [1, 5, 10, 25, 50, 100, 250, 500, 1000];

/// Repeats an operation while it fails with a transient error.
///
/// On Windows, virus scanners and indexers open new files for a moment, and block renames and
/// deletions in the meantime.
pub fn retry<T>(
    is_transient: fn(&io::Error) -> bool,
    mut operation: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    for delay in RETRY_DELAYS_MS {
        match operation() {
            Err(error) if is_transient(&error) => sleep(Duration::from_millis(delay)),
            result => return result,
        }
    }
    operation()
}
