//! Dropping the local replica of a space, confirming a takeover, and adding the space again.

mod checks;
mod crashes;
mod handles;

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::channel;

use consilience::writer::{ReplicaCheck, SpaceVersions, Writer};
use consilience::{Error, ErrorKind, ErrorReason, Observation, Store};
use consilience_crdt::model::SpaceName;

type Done<T> = Box<dyn FnOnce(Result<T, Error>) + Send>;

fn name(text: &str) -> SpaceName {
    SpaceName::new(text).unwrap()
}

/// Waits for the result of a call that takes a callback.
fn wait<T: Send + 'static>(call: impl FnOnce(Done<T>)) -> Result<T, Error> {
    let (sender, receiver) = channel();
    call(Box::new(move |result| drop(sender.send(result))));
    receiver.recv().unwrap()
}

fn begin(writer: &Writer, space: &str) -> Result<SpaceVersions, Error> {
    wait(|done| writer.begin_drop(name(space), done))
}

fn finish(writer: &Writer, space: &str) -> Result<(), Error> {
    wait(|done| writer.finish_drop(name(space), done))
}

fn add(writer: &Writer, space: &str) -> Result<(), Error> {
    wait(|done| writer.add_space(name(space), done))
}

fn check(writer: &Writer, space: &str, versions: &SpaceVersions) -> ReplicaCheck {
    wait(|done| writer.check_replica(name(space), Arc::new(versions.clone()), done)).unwrap()
}

fn drop_space(writer: &Writer, space: &str) {
    begin(writer, space).unwrap();
    finish(writer, space).unwrap();
}

fn writer_of(store: &Store) -> Writer {
    store.writer().unwrap()
}

fn dump(store: &Store) -> Vec<u8> {
    let mut bytes = Vec::new();
    store.dump(&mut bytes).unwrap();
    bytes
}

fn load(store: &Store, mut dump: &[u8]) -> Result<(), Error> {
    store.load(&mut dump, None).map(drop)
}

fn note(id: &str, text: &str) -> Observation {
    Observation::new(id).episodes(["ep-1"]).text(text)
}

#[track_caller]
fn assert_dropped<T>(result: Result<T, Error>) {
    let error = result.err().expect("the space is dropped");
    assert_eq!(error.reason(), Some(ErrorReason::SpaceDropped), "{error}");
    assert_eq!(error.kind(), ErrorKind::Closed);
}

#[track_caller]
fn assert_fenced<T>(result: Result<T, Error>) {
    let error = result.err().expect("the space is fenced");
    assert_eq!(error.reason(), Some(ErrorReason::SpaceDropping), "{error}");
    assert_eq!(error.kind(), ErrorKind::Busy);
}

/// Whether any file below `directory` contains `text`.
pub fn contains(directory: &Path, text: &str) -> bool {
    fs::read_dir(directory).unwrap().any(|entry| {
        let path = entry.unwrap().path();
        if path.is_dir() {
            return contains(&path, text);
        }
        let bytes = fs::read(path).unwrap_or_default();
        bytes
            .windows(text.len())
            .any(|part| part == text.as_bytes())
    })
}

/// Flips a bit in the first occurrence of `text` in the first log file.
fn corrupt(store: &Path, text: &str) {
    let path = store.join("log/00000000000000000000.log");
    let bytes = fs::read(&path).unwrap();
    let mut parts = bytes.windows(text.len());
    let at = parts.position(|part| part == text.as_bytes()).unwrap();
    let file = fs::OpenOptions::new().write(true).open(path).unwrap();
    consilience::platform::write_all_at(&file, &[bytes[at] ^ 1], at as u64).unwrap();
}
