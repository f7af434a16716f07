//! Tests for how the URL of a remote reaches other machines, and for key rotations.

use std::fs;

use consilience::Ticket;

use super::{HOST, OFFLINE, Repository, URL, World, cluster_key};

#[test]
#[ignore = "slow"]
fn join_shows_the_url_and_runs_git_only_after_confirmation() {
    let world = World::new();
    let [anna] = world.team(["anna"]);
    let bob = world.machine("bob");
    fs::create_dir(bob.home.join(".cursor")).unwrap();
    anna.ok("--memory shop cite cart chat");
    let ticket = anna.ticket("share shop");
    assert!(ticket.starts_with("consilience4"));
    assert!(consilience_memory::find_secret(&ticket).is_some());
    assert!(anna.ticket("invite").starts_with("consilience1"));

    bob.says(2, &format!("join {ticket}"), URL);
    bob.says(2, &format!("setup --join {ticket}"), URL);
    assert!(!bob.store.exists());

    bob.says(
        0,
        &format!("setup --join {ticket} --yes"),
        "private git repository",
    );
    bob.ok("--memory shop get cart");
    // The URL is known by now.
    bob.ok(&format!("join {ticket}"));
}

#[test]
fn a_ticket_with_an_unsafe_url_is_refused() {
    let world = World::new();
    let [anna, bob] = ["anna", "bob"].map(|name| world.machine(name));
    for command in ["share shop", "invite"] {
        let ticket: Ticket = anna.ticket(command).parse().unwrap();
        for url in [
            &world.repository.url(),
            "ext::true",
            "--upload-pack=true",
            "/tmp",
        ] {
            let forged = ticket.with_remote(Some(url));
            bob.says(14, &format!("join {forged} --yes"), "remote is refused");
        }
    }
    assert!(!bob.store.exists());
}

#[test]
#[ignore = "slow"]
fn a_token_in_a_url_stays_on_its_machine() {
    let world = World::new();
    let laptop = world.machine("laptop");
    laptop.ticket("share shop");
    let add = "remote add https://t0ken@git.example.invalid/memory.git --yes";
    for line in [
        add,
        &format!("--memory shop {add}"),
        "remote",
        "status --json",
        "sync",
    ] {
        assert!(
            !format!("{:?}", laptop.run(0, line)).contains("t0ken"),
            "{line}"
        );
    }

    let ticket: Ticket = laptop.ticket("share shop").parse().unwrap();
    assert_eq!(ticket.remote().as_deref(), Some(URL));
    let desktop = world.paired_with(&laptop, "desktop");
    laptop.ok("sync");
    let lists = [&laptop, &desktop]
        .map(|machine| fs::read_to_string(machine.store.join("remotes/list.json")).unwrap());
    assert_eq!(lists.map(|list| list.matches("t0ken").count()), [2, 0]);
    let keys = [laptop.key(), cluster_key(&laptop.shared_store())];
    assert!(!world.repository.plaintext(&keys).contains("t0ken"));
}

#[test]
#[ignore = "slow"]
fn a_url_that_a_colleague_adds_is_only_offered() {
    let world = World::new();
    let [anna, bob] = world.team(["anna", "bob"]);
    let second = Repository::create(world.path(), "second");
    let add = format!("--memory shop remote add {HOST}second.git");
    anna.ok(&add);
    let before = second.git("show-ref");

    for pattern in ["cart", "basket"] {
        bob.ok(&format!("--memory shop cite {pattern} chat"));
        bob.ok("sync");
    }
    assert_eq!(second.git("show-ref"), before);
    bob.says(0, "remote", "second.git");

    bob.ok(&add);
    assert_ne!(second.git("show-ref"), before);
}

#[test]
fn a_join_that_reaches_nothing_changes_nothing() {
    let world = World::new();
    let laptop = world.laptop();
    let ticket = laptop.ticket("invite");
    fs::remove_dir_all(&world.repository.0).unwrap();

    let desktop = world.machine("desktop");
    desktop.says(
        13,
        &format!("join {ticket} --replicate work --yes"),
        "git ls-remote",
    );
    assert!(desktop.key() != laptop.key() && desktop.remotes().is_empty());
    let store = consilience::Store::open(&desktop.store).unwrap();
    assert_eq!(store.cluster().saved_spaces().unwrap().chosen, None);
}

#[test]
#[ignore = "slow"]
fn a_machine_that_missed_a_rotation_is_told_and_loses_nothing() {
    let world = World::new();
    let laptop = world.laptop();
    let desktop = world.paired_with(&laptop, "desktop");
    let ticket = laptop.ticket("invite --rotate");
    assert!(ticket.starts_with("consilience3"));
    assert!(consilience_memory::find_secret(&ticket).is_some());

    desktop.ok("cite coffee chat");
    let before = world.repository.git("show-ref");
    desktop.says(13, "sync", "ticket");
    assert_eq!(world.repository.git("show-ref"), before);
    desktop.says(14, &format!("join {ticket}"), "--replace");
    desktop.join(&format!("{ticket} --replace"));
    laptop.ok("sync");
    assert_eq!(laptop.ok("root"), desktop.ok("root"));
    // No file under the old key remains.
    assert!(
        world
            .repository
            .plaintext(&[laptop.key()])
            .contains("coffee")
    );
}

#[test]
#[ignore = "slow"]
fn the_files_of_a_removed_member_stay_for_a_week_or_until_an_erasure() {
    for erases in [false, true] {
        let world = World::new();
        let [anna, bob] = world.team(["anna", "bob"]);
        let old_key = cluster_key(&anna.shared_store());
        bob.ok("--memory shop observe door --text secret-canary");
        bob.ok("sync");

        anna.says(
            0,
            &format!("share shop --remove bob --yes {OFFLINE}"),
            "revoke bob's git access",
        );
        anna.ok("--memory shop get door");
        anna.ok("--memory shop cite later chat");
        anna.ok("sync");
        bob.ok("--memory shop cite unsent chat");
        let before = world.repository.git("show-ref");
        bob.says(13, "sync", "replaced the key");
        assert_eq!(world.repository.git("show-ref"), before);
        bob.run(1, "--memory shop get later");

        anna.ok("sync");
        let checkout = super::only_subdirectory(&anna.shared_store().join("remotes"));
        let checkout = checkout.join(world.repository.refs().rsplit('/').next().unwrap());
        let files = || {
            fs::read_dir(&checkout)
                .unwrap()
                .map(|entry| entry.unwrap().path())
        };
        let is_old = |bytes: Vec<u8>| {
            !bytes.is_empty() && super::repository::decrypt(&bytes, &old_key).is_some()
        };
        assert!(files().any(|path| is_old(fs::read(path).unwrap())));

        if erases {
            anna.says(0, "--memory shop erase door", "until the next sync");
        } else {
            files().for_each(|path| super::background::make_old(&path, 8));
        }
        anna.ok("sync");
        let text = world
            .repository
            .plaintext(&[cluster_key(&anna.shared_store())]);
        assert_eq!(text.contains("secret-canary"), !erases);
    }
}
