//! Tests which handles step aside for a server, and that each side waits for the other.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Barrier};
use std::thread;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use consilience::platform::environment::{self, Environment};
use consilience::{Config, ConnectionSettings, Error, ErrorKind, Host, Store};

use super::backups::back_up;
use super::{dump, rain};

fn host(directory: &Path) -> Result<Host, Error> {
    Host::open(directory, "server", &ConnectionSettings::default())
}

fn share(directory: &Path) -> Store {
    Store::options().shared().open(directory).unwrap()
}

#[test]
fn a_host_starts_during_a_backup_that_has_the_store_open() {
    let directory = tempfile::tempdir().unwrap();
    let command = share(directory.path());
    let space = command.space("acme").unwrap();
    space.observe(rain(1)).unwrap();

    for _ in 0..2 {
        let mut server = None;
        let backup = back_up(&command, "rain-1", || {
            assert!(!command.is_attached());
            assert_eq!(
                Store::open(&directory).err().unwrap().kind(),
                ErrorKind::Locked
            );
            let store = server.insert(host(directory.path()).unwrap()).store();
            store.space("acme").unwrap().observe(rain(2)).unwrap();
        });
        assert!(command.is_attached());
        let copy = Store::from_dump(&mut backup.unwrap().as_bytes()).unwrap();
        assert_eq!(dump(&copy.space("acme").unwrap()), dump(&space));

        // This also ends the claim.
        server.unwrap().store().close();
    }
}

#[test]
fn a_command_waits_for_the_network_of_a_server_that_is_starting() {
    let directory = tempfile::tempdir().unwrap();
    let server = Store::options().claimed().open(&directory).unwrap();
    let command = share(directory.path());
    thread::scope(|scope| {
        scope.spawn(|| command.cluster().peer_id().unwrap());
        thread::sleep(Duration::from_millis(100));
        let config = Config {
            listen: vec!["/ip4/127.0.0.1/tcp/0".into()],
            mdns: false,
            ..Config::default()
        };
        server.cluster().connect(config).unwrap();
    });
}

#[test]
#[ignore = "slow"]
fn a_program_that_needs_the_store_for_itself_keeps_it() {
    let programs: [fn(&Path) -> Store; 3] = [
        |directory| Store::open(directory).unwrap(),
        |directory| host(directory).unwrap().store().clone(),
        |directory| {
            let store = share(directory);
            store
                .cluster()
                .connect_with(&ConnectionSettings::default())
                .unwrap();
            store
        },
    ];
    for open in programs {
        let directory = tempfile::tempdir().unwrap();
        let store = open(directory.path());
        assert_eq!(
            host(directory.path()).err().unwrap().kind(),
            ErrorKind::Locked
        );
        assert!(!store.is_attached());
    }
}

/// A machine that stalls once, for longer than a silent process is given.
struct SlowMachine {
    is_slow: AtomicBool,
    stalled: Barrier,
}

impl SlowMachine {
    fn stall(&self) {
        if self.is_slow.swap(false, Ordering::Relaxed) {
            self.stalled.wait();
            thread::sleep(Duration::from_secs(12));
        }
    }
}

impl Environment for SlowMachine {
    fn now(&self) -> Option<SystemTime> {
        self.stall();
        None
    }

    fn before_log_change(&self, _: usize) -> io::Result<()> {
        self.stall();
        Ok(())
    }
}

#[test]
#[ignore = "slow"]
fn commands_and_servers_wait_for_a_slow_start_and_a_slow_shutdown() {
    for is_opening in [true, false] {
        let directory = tempfile::tempdir().unwrap();
        drop(Store::open(&directory).unwrap());
        // With a new file, the store counts as a copy, and reads the clock while it is opened.
        let [format, copy] = ["FORMAT", "copy"].map(|name| directory.path().join(name));
        fs::copy(&format, &copy).unwrap();
        fs::rename(copy, format).unwrap();

        let machine = Arc::new(SlowMachine {
            is_slow: is_opening.into(),
            stalled: Barrier::new(2),
        });
        thread::scope(|scope| {
            scope.spawn(|| {
                environment::enter(machine.clone());
                let store = Store::options().replica("server").open(&directory).unwrap();
                store.space("acme").unwrap().observe(rain(1)).unwrap();
                machine.is_slow.store(!is_opening, Ordering::Relaxed);
            });
            machine.stalled.wait();
            scope.spawn(|| share(directory.path()).spaces().unwrap());
            assert_eq!(
                host(directory.path()).unwrap().store().spaces().unwrap(),
                ["acme"]
            );
        });
    }
}
