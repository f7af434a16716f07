//! The fuzz target for the files of a shared folder or git remote.

use std::fs;
use std::path::Path;

use consilience::exchange::{Exchanged, Exchanger};
use consilience::{Error, Store};
use consilience_sim::sealed::seal;

use super::dumps::check_dump;

pub const KEY: [u8; 32] = [0xab; 32];
/// Separates the files in an input.
pub const SEPARATOR: &[u8] = b"\n--\n";
/// More files only slow the fuzzer down.
const FILES_MAX: usize = 4;

/// Treats the input as the plaintext of some files, and as one more file that is not encrypted. The
/// store must apply or report them, keep its own write, and remain consistent.
pub fn remotes(mut input: &[u8]) {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("plain.consilience"), input).unwrap();
    for number in 0..FILES_MAX {
        let mut windows = input.windows(SEPARATOR.len());
        let end = windows.position(|window| window == SEPARATOR);
        let file = seal(&KEY, &input[..end.unwrap_or(input.len())]).unwrap();
        let name = format!("00000001-{number:016x}.consilience");
        fs::write(folder.path().join(name), file).unwrap();

        let Some(end) = end else { break };
        input = &input[end + SEPARATOR.len()..];
    }

    let store = Store::in_memory().unwrap();
    let space = store.space("space").unwrap();
    space.cite("own", ["unsent"]).unwrap();
    drop(exchange(&store, folder.path()));

    assert!(
        space
            .get("own")
            .unwrap()
            .unwrap()
            .episodes
            .contains("unsent")
    );
    assert!(store.maintenance().verify().unwrap().is_empty());
    check_dump(&store);
}

/// Runs one exchange with [`KEY`].
pub fn exchange(store: &Store, folder: &Path) -> Result<Exchanged, Error> {
    let key = folder.join("key");
    fs::write(&key, format!("{:x}", KEY[0]).repeat(KEY.len())).unwrap();
    Exchanger::new(store, folder, Some(&key), None)
        .unwrap()
        .run()
}
