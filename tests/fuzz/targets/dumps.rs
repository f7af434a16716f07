//! The fuzz target for dumps.

use consilience::{Loaded, Store};

/// Treats the input as a dump, after correcting its hash. The store must reject or load it, and its
/// own dump must then load into an identical store.
pub fn dumps(input: &[u8]) {
    let text = with_valid_hash(&String::from_utf8_lossy(input));
    let store = Store::in_memory().unwrap();
    let is_valid = load(&store, &text).is_ok();
    let dumped = dump(&store);
    if is_valid {
        assert!(
            load(&store, &text)
                .unwrap()
                .iter()
                .all(|space| space.changed == 0)
        );
        assert_eq!(dump(&store), dumped);
    }

    check_dump(&store);
}

/// Asserts that the dump of a store loads into an identical store.
pub fn check_dump(store: &Store) {
    let dumped = dump(store);
    let copy = Store::in_memory().unwrap();
    assert!(load(&copy, &dumped).is_ok() || dumped.is_empty());
    assert_eq!(dump(&copy), dumped);
}

/// The fuzzer cannot guess a dump's hash, so this takes the correct one from the error message.
fn with_valid_hash(text: &str) -> String {
    let error = load(&Store::in_memory().unwrap(), text)
        .err()
        .map(|error| error.to_string());
    let hashes = error
        .as_deref()
        .and_then(|error| error.split_once("the hash of its patterns is "));
    let Some((valid, hash)) = hashes.and_then(|(_, hashes)| hashes.split_once(", not ")) else {
        return text.to_owned();
    };
    text.replacen(
        &format!("\"root\":\"{hash}\""),
        &format!("\"root\":\"{valid}\""),
        1,
    )
}

fn load(store: &Store, text: &str) -> Result<Vec<Loaded>, consilience::Error> {
    store.load(&mut text.as_bytes(), None)
}

fn dump(store: &Store) -> String {
    let mut text = Vec::new();
    store.dump(&mut text).unwrap();
    String::from_utf8(text).unwrap()
}
