use std::fs;

use tempfile::TempDir;

use super::KeyFileUse::{Read, ReadWrite};
use super::*;
use crate::directory::faults::{self, Fault};
use crate::keys::NETWORK_KEY;

const FAULTS: [Fault; 3] = [Fault::Kill, Fault::FailedWrite, Fault::FailedSync];
/// Each use of a key file, and whether the store has the key before its first start.
const SETUPS: [(Option<KeyFileUse>, bool); 4] = [
    (None, true),
    (Some(Read), true),
    (Some(ReadWrite), true),
    (Some(ReadWrite), false),
];

fn key(byte: u8) -> FamilyKey {
    FamilyKey::ordinary([byte; 32])
}

fn rotated(key: &FamilyKey) -> FamilyKey {
    FamilyKey::ordinary(FamilyKey::rotate_ordinary(key.bytes, None).unwrap())
}

struct Node(TempDir, Option<KeyFileUse>);

impl Node {
    /// Returns a node that has started with `key(1)`.
    fn new((usage, has_copy): (Option<KeyFileUse>, bool)) -> Self {
        let node = Self(tempfile::tempdir().unwrap(), usage);
        node.put("outside", &key(1));
        if has_copy {
            node.put("cluster.key", &key(1));
        }
        assert!(node.starts_with(&key(1)));
        node
    }

    fn put(&self, file: &str, key: &FamilyKey) {
        fs::write(self.0.path().join(file), encode(key.bytes)).unwrap();
    }

    /// The keyring of a command, which does not know the key file.
    fn own(&self) -> Keyring {
        Keyring::of(Some(self.0.path()))
    }

    fn with_file(&self, file: &str, usage: KeyFileUse) -> Keyring {
        let mut keyring = self.own();
        keyring.set_key_file(self.0.path().join(file), usage, false);
        keyring
    }

    fn keyring(&self) -> Keyring {
        self.1
            .map_or(self.own(), |usage| self.with_file("outside", usage))
    }

    fn starts_with(&self, key: &FamilyKey) -> bool {
        self.keyring().start().as_ref() == Ok(key)
    }

    fn has_stored(&self, key: &FamilyKey) -> bool {
        self.own().stored_key().unwrap().as_ref() == Some(key)
    }

    fn refuses(&self, key: &FamilyKey) -> bool {
        self.put("outside", key);
        !self.starts_with(key)
    }
}

/// Runs `test` with each fault at each step, until it returns that it has not reached the fault.
fn at_every_step(test: impl Fn(Fault, i32) -> bool) {
    for fault in FAULTS {
        let steps = (0..20).take_while(|step| test(fault, *step)).count();
        assert!((1..20).contains(&steps));
    }
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_rotation_a_join_and_a_leave_happen_entirely_or_not_at_all() {
    for (setup, change) in SETUPS
        .into_iter()
        .flat_map(|setup| ["rotate", "join", "leave"].map(|change| (setup, change)))
    {
        at_every_step(|fault, step| {
            println!("{setup:?}, {change}: {fault:?} at {step}");
            let node = Node::new(setup);
            let keyring = node.keyring();
            let old = rotated(&key(1));
            keyring.replace(&key(1), &old).unwrap();
            node.put("outside", &old);
            let former = keyring.former_keys().unwrap();
            let new = match change {
                "rotate" => rotated(&old),
                "join" => key(2),
                _ => keyring.key_for_leaving().unwrap(),
            };
            let (result, is_reached) = faults::with(fault, step, || keyring.replace(&old, &new));

            let expected = if result.is_ok() { &new } else { &old };
            assert!(node.has_stored(expected));
            if setup.0 == Some(ReadWrite) && change != "leave" {
                let for_folders = node.own().key_for_exchange(Some(keyring.key_file.path()));
                assert!(for_folders.unwrap() == *expected);
            }
            // The start that recovers can be killed too.
            let _ = faults::with(Fault::Kill, 1, || node.keyring().start());
            assert!(node.starts_with(expected));
            assert_eq!(keyring.has_left(), Ok(change == "leave" && result.is_ok()));

            if result.is_err() {
                assert!(node.own().former_keys().unwrap() == former);
                keyring.check_key_file(true).unwrap();
                keyring.replace(&old, &new).unwrap();
            }
            let count = if change == "leave" { 0 } else { 2 };
            assert_eq!(node.own().former_keys().unwrap().len(), count);
            assert!(node.starts_with(&new) && node.refuses(&old) && node.refuses(&key(1)));
            is_reached
        });
    }
}

#[test]
fn a_new_key_in_the_file_and_its_correction_survive_a_fault_at_every_step() {
    for setup in &SETUPS[1..] {
        for new in [key(2), rotated(&key(1))] {
            at_every_step(|fault, step| {
                println!("{setup:?}: {fault:?} at {step}");
                let node = Node::new(*setup);
                node.put("outside", &new);
                let (has_started, in_start) = faults::with(fault, step, || node.starts_with(&new));
                assert!(has_started || node.starts_with(&new));
                assert!(node.refuses(&key(1)));

                let correct = || node.own().accept(&key(1)).is_ok() && node.starts_with(&key(1));
                let (is_corrected, in_correction) = faults::with(fault, step, correct);
                assert!(is_corrected || correct());
                assert!(node.starts_with(&key(1)) && node.has_stored(&key(1)));
                assert!(node.refuses(&new));
                in_start || in_correction
            });
        }
    }
}

#[test]
fn a_first_start_and_an_invitation_after_a_leave_survive_a_fault_at_every_step() {
    for (usage, _) in &SETUPS[..3] {
        at_every_step(|fault, step| {
            let node = Node(tempfile::tempdir().unwrap(), *usage);
            if *usage == Some(Read) {
                node.put("outside", &key(1));
            }
            let keyring = node.keyring();
            let (first, in_start) = faults::with(fault, step, || keyring.start());
            let old = keyring.start().unwrap();
            assert!(first.is_err() || first == Ok(old.clone()));

            let new = keyring.key_for_leaving().unwrap();
            keyring.replace(&old, &new).unwrap();
            let (result, in_invitation) = faults::with(fault, step, || keyring.record_invitation());
            assert!(node.starts_with(&new));
            assert!(result.is_err() || keyring.has_left() == Ok(false));
            in_start || in_invitation
        });
    }
}

#[test]
fn an_adoption_and_a_merge_survive_a_fault_at_every_step() {
    at_every_step(|fault, step| {
        let node = Node::new(SETUPS[0]);
        let (result, is_reached) = faults::with(fault, step, || node.own().adopt(&key(2), false));
        assert!(node.has_stored(&key(if result.is_ok() { 2 } else { 1 })));
        assert_eq!(
            node.own().former_keys().unwrap().is_empty(),
            result.is_err()
        );
        is_reached
    });
    at_every_step(|fault, step| {
        let node = Node(tempfile::tempdir().unwrap(), None);
        let old = SharedKey::generate("team").unwrap();
        let new = old.rotated("").unwrap();
        node.own().merge(&old).unwrap();
        let (result, is_reached) = faults::with(fault, step, || node.own().merge(&new));
        assert!(node.starts_with(&if result.is_ok() { &new } else { &old }.family_key()));
        node.own().merge(&new).unwrap();
        assert_eq!(node.own().former_keys().unwrap().len(), 1);
        is_reached
    });
}

#[test]
fn an_acceptance_ends_when_the_key_changes() {
    for setup in &SETUPS[1..] {
        for is_by_file in [false, true] {
            let node = Node::new(*setup);
            node.own().accept(&key(1)).unwrap();
            if is_by_file {
                assert!(!node.refuses(&key(2)));
            } else {
                node.keyring().replace(&key(1), &rotated(&key(1))).unwrap();
            }
            assert!(node.refuses(&key(1)), "{setup:?}");
        }
    }
}

#[test]
fn a_store_recovers_from_records_that_are_ahead_of_its_key() {
    for setup in SETUPS {
        let node = Node::new(setup);
        let mut state = node.keyring().state().unwrap();
        let lost = rotated(&key(1));
        state.former.add(&key(1), &lost);
        state.history.used = vec![fingerprint(&key(1)), fingerprint(&lost)];
        node.own()
            .write_records(&state.former, &state.history)
            .unwrap();

        if setup.0.is_some() {
            // A rollback leaves the same files.
            assert!(node.refuses(&key(1)));
            node.own().accept(&key(1)).unwrap();
        }
        assert!(node.starts_with(&key(1)), "{setup:?}");
        node.keyring().check_key_file(true).unwrap();
    }
}

#[test]
fn the_copy_of_an_outside_key_follows_a_rotation_by_another_node() {
    for setup in &SETUPS[1..] {
        let node = Node::new(*setup);
        let new = rotated(&key(1));
        assert!(!node.refuses(&new) && node.has_stored(&new));
    }
}

#[test]
fn an_outside_key_that_the_store_has_rotated_is_not_used() {
    for setup in &SETUPS[1..] {
        let node = Node::new(*setup);
        node.own().replace(&key(1), &rotated(&key(1))).unwrap();
        assert!(node.refuses(&key(1)));
    }
}

/// Returns a node that has served with `key(1)` in its file, after `key(3)`, and has only the
/// records of a file that overrides the store's key.
fn with_override(stored: Option<&FamilyKey>) -> Node {
    let node = Node(tempfile::tempdir().unwrap(), Some(ReadWrite));
    node.put("outside", &key(1));
    let mut history = History::default();
    let path = absolute_text(&node.0.path().join("outside"));
    history.overrides.insert(path, fingerprint(&key(1)));
    history.overwritten.insert(fingerprint(&key(3)));
    if let Some(stored) = stored {
        node.put("cluster.key", stored);
        fs::write(node.0.path().join(NETWORK_KEY), "").unwrap();
    }
    node.own().history.write_json(&history).unwrap();
    node
}

#[test]
fn a_node_keeps_the_key_of_its_override_and_refuses_the_replaced_ones() {
    for stored in [None, Some(key(1)), Some(key(2))] {
        for has_rotated_stray in [false, true] {
            let node = with_override(stored.as_ref());
            let has_own_cluster = has_rotated_stray && stored == Some(key(2));
            if has_own_cluster {
                node.own().replace(&key(2), &rotated(&key(2))).unwrap();
            }
            node.put("outside", &key(3));
            assert!(node.keyring().require_key_file().is_err());

            node.put("outside", &key(1));
            assert_eq!(node.keyring().enters_other_cluster(), Ok(has_own_cluster));
            node.keyring().require_key_file().unwrap();
            assert!(node.starts_with(&key(1)) && node.has_stored(&key(1)));
            assert!(node.refuses(&key(3)));
        }
    }
}

#[test]
fn a_mistyped_key_file_does_not_replace_the_key_of_an_override() {
    for stored in [None, Some(key(2))] {
        let node = with_override(stored.as_ref());
        let mut keyring = node.own();
        keyring.set_key_file(node.0.path().join("mistyped"), ReadWrite, false);
        assert!(keyring.require_key_file().is_err() && keyring.start().is_err());
        assert!(node.starts_with(&key(1)));
    }
}

#[test]
fn a_stray_key_never_stands_in_for_a_missing_override() {
    let node = with_override(Some(&key(2)));
    fs::remove_file(node.0.path().join("outside")).unwrap();
    assert!(node.keyring().require_key_file().is_err() && node.keyring().start().is_err());
    assert!(!node.refuses(&key(1)));
}

#[test]
fn an_override_does_not_strand_the_remotes_of_another_key() {
    let node = with_override(Some(&key(2)));
    fs::create_dir_all(node.0.path().join("remotes/link")).unwrap();
    assert!(node.keyring().start().is_err() && node.has_stored(&key(2)));
    node.own().accept(&key(1)).unwrap();
    assert!(node.starts_with(&key(1)) && node.has_stored(&key(1)));
}

#[test]
fn a_merge_never_overwrites_an_ordinary_key() {
    let node = Node::new(SETUPS[0]);
    node.own()
        .merge(&SharedKey::generate("team").unwrap())
        .unwrap_err();
    assert!(node.has_stored(&key(1)));
}

#[test]
fn a_rollback_is_refused_even_if_it_includes_the_file_of_the_store() {
    for usage in [Read, ReadWrite] {
        for file in ["cluster.key", "outside"] {
            let node = Node::new(SETUPS[0]);
            let keyring = node.with_file(file, usage);
            keyring.start().unwrap();
            keyring.replace(&key(1), &rotated(&key(1))).unwrap();

            node.put("cluster.key", &key(1));
            node.put(file, &key(1));
            assert!(keyring.start().is_err(), "{usage:?}, {file}");
        }
    }
}

#[test]
fn an_exchange_refuses_a_rolled_back_file_until_it_is_accepted() {
    let node = Node::new((Some(ReadWrite), false));
    let file = node.0.path().join("outside");
    assert!(node.own().key_for_exchange(Some(&file)).is_ok());
    assert!(!node.refuses(&key(2)));

    node.put("outside", &key(1));
    assert!(node.own().key_for_exchange(Some(&file)).is_err());
    node.own().accept(&key(1)).unwrap();
    assert!(node.own().key_for_exchange(Some(&file)) == Ok(key(1)));
}

#[test]
fn the_copy_of_an_outside_key_follows_a_key_of_another_family() {
    for setup in &SETUPS[1..] {
        let node = Node::new(*setup);
        assert!(!node.refuses(&key(2)) && node.has_stored(&key(2)));
    }
}

#[test]
fn an_interrupted_rotation_never_overwrites_a_backup_of_the_key() {
    at_every_step(|fault, step| {
        let node = Node::new((Some(ReadWrite), true));
        node.put("backup", &key(1));
        let rotate = || node.keyring().replace(&key(1), &rotated(&key(1)));
        let (result, is_reached) = faults::with(fault, step, rotate);

        let backup = node.with_file("backup", ReadWrite);
        assert_eq!(backup.require_key_file().is_err(), result.is_ok());
        assert_eq!(backup.start() == Ok(key(1)), result.is_err());
        assert!(backup.read_key_file() == Ok(key(1)));
        is_reached
    });
}

#[test]
fn a_missing_file_gets_the_key_of_the_store() {
    let node = Node::new(SETUPS[3]);
    fs::remove_file(node.0.path().join("outside")).unwrap();
    node.keyring().require_key_file().unwrap();
    assert!(node.keyring().read_key_file() == Ok(key(1)) && node.starts_with(&key(1)));
}
