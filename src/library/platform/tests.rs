//! The behavior that all implementations must have in common.

use std::cell::Cell;
use std::io::{Read, Write};
use std::thread;
use std::time::Duration;

use super::*;

#[test]
fn an_exclusive_lock_excludes_other_locks_but_not_readers() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("LOCK");
    fs::write(&path, "1234").unwrap();
    let first = File::options().read(true).write(true).open(&path).unwrap();
    let second = File::open(&path).unwrap();

    assert!(try_lock(&first, Lock::Exclusive).unwrap());
    assert!(!try_lock(&second, Lock::Shared).unwrap());
    assert_eq!(fs::read(&path).unwrap(), b"1234");

    unlock(&first);
    assert!(try_lock(&second, Lock::Shared).unwrap());
    assert!(!try_lock(&first, Lock::Exclusive).unwrap());
    assert!(try_lock(&first, Lock::Shared).unwrap());
}

#[test]
fn a_file_keeps_its_identity_through_a_rename_but_not_a_copy() {
    let directory = tempfile::tempdir().unwrap();
    let [path, copy] = ["file", "copy"].map(|name| directory.path().join(name));
    fs::write(&path, "old").unwrap();

    let builder = tempfile::Builder::new();
    let file = temporary_file(&builder, directory.path(), Visibility::Private).unwrap();
    write_all_at(file.as_file(), b"new", 2).unwrap();
    let before = file_info(file.as_file()).unwrap();
    persist(file, &path).unwrap();
    fs::copy(&path, &copy).unwrap();

    let after = path_info(&path).unwrap();
    assert!(before.is_same_file(&after) && before.created == after.created);
    assert!(!before.is_same_file(&path_info(&copy).unwrap()));
    assert!(is_private(&path).unwrap());

    let file = File::open(&path).unwrap();
    let mut bytes = [0; 3];
    read_exact_at(&file, &mut bytes, 2).unwrap();
    assert_eq!(&bytes, b"new");
    assert!(read_exact_at(&file, &mut bytes, 3).is_err());
}

#[test]
fn a_private_directory_can_be_synced_and_measured() {
    let parent = tempfile::tempdir().unwrap();
    let path = parent.path().join("store");
    create_private_directory(&path).unwrap();
    let error = create_private_directory(&path).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);

    assert!(is_private(&path).unwrap());
    sync_directory(&path).unwrap();
    assert!(free_space(&path).unwrap() > 0);
}

#[test]
fn the_boot_id_is_stable() {
    assert_ne!(boot_id(), "");
    assert_eq!(boot_id(), boot_id());
}

#[test]
fn processes_connect_through_a_long_path_and_reads_time_out() {
    let parent = tempfile::tempdir().unwrap();
    let directory = parent.path().join("long".repeat(30));
    fs::create_dir(&directory).unwrap();
    let path = directory.join("control.sock");
    assert!(Stream::connect(&path).is_err());

    let mut listener = Listener::bind(&path).unwrap();
    let echo = thread::spawn(move || {
        let mut stream = listener.accept().unwrap();
        let mut bytes = vec![0; 1 << 20];
        stream.read_exact(&mut bytes).unwrap();
        stream.write_all(&bytes).unwrap();
    });

    let mut stream = Stream::connect(&path).unwrap();
    stream.set_read_timeout(Duration::from_millis(20)).unwrap();
    let kind = stream.read(&mut [0]).unwrap_err().kind();
    assert!(matches!(
        kind,
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut
    ));

    stream.set_read_timeout(Duration::from_secs(60)).unwrap();
    let sent: Vec<u8> = (0..=250).cycle().take(1 << 20).collect();
    stream.write_all(&sent).unwrap();
    let mut received = Vec::new();
    stream.read_to_end(&mut received).unwrap();
    assert!(received == sent);
    echo.join().unwrap();
}

#[test]
fn a_disconnect_ends_a_blocked_read_and_keeps_the_last_reply() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("control.sock");
    let mut listener = Listener::bind(&path).unwrap();
    let mut client = Stream::connect(&path).unwrap();
    let mut server = listener.accept().unwrap();
    server.write_all(b"reply").unwrap();

    let mut clone = server.try_clone().unwrap();
    let reader = thread::spawn(move || clone.read(&mut [0]).unwrap());
    server.disconnect();
    assert_eq!(reader.join().unwrap(), 0);
    drop(server);
    assert_eq!(io::read_to_string(&mut client).unwrap(), "reply");
}

#[test]
fn only_transient_errors_are_retried() {
    let is_busy = |error: &io::Error| error.kind() == io::ErrorKind::ResourceBusy;
    for (kind, expected_attempts) in [
        (io::ErrorKind::ResourceBusy, 3),
        (io::ErrorKind::NotFound, 1),
    ] {
        let attempts = Cell::new(0);
        let result = retry(is_busy, || {
            attempts.set(attempts.get() + 1);
            if attempts.get() < 3 {
                Err(kind.into())
            } else {
                Ok(())
            }
        });
        assert_eq!(
            (attempts.get(), result.is_ok()),
            (expected_attempts, expected_attempts == 3)
        );
    }
}
