//! Deprecated calls of the library, on stores that the command line has written.
#![allow(deprecated)]

use consilience::{ErrorKind, ErrorReason, Store};

use super::ok;
use crate::stores::processes::{open_and_intercept, open_and_refuse};

#[test]
fn forget_removes_a_pattern_if_an_older_process_cannot_undo_it() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    ok(&store, &["cite", "tea", "ep-1"]);
    let _older = open_and_refuse(&store, "Forget", "Locked");

    let space = Store::attach(&store).unwrap().space("default").unwrap();
    assert_eq!(space.forget(["tea"], "test").unwrap(), 1);
}

#[test]
fn a_lost_connection_does_not_turn_forget_into_a_permanent_removal() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    ok(&store, &["cite", "tea", "ep-1"]);
    let _open = open_and_intercept(&store, "Forget", None);

    let space = Store::attach(&store).unwrap().space("default").unwrap();
    let error = space.forget(["tea"], "test").unwrap_err();
    assert_eq!(error.reason(), Some(ErrorReason::ProcessDisconnected));
    assert!(space.get("tea").unwrap().is_some());
}

#[test]
fn join_refuses_the_ticket_of_a_shared_memory() {
    let folder = tempfile::tempdir().unwrap();
    let ticket = ok(
        &folder.path().join("anna"),
        &["share", "team", "--as", "anna"],
    );
    let path = folder.path().join("private");

    let error = Store::open(&path).unwrap().join(ticket).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
    assert!(!path.join("cluster.key").exists());
}
