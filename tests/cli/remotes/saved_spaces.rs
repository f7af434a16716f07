//! Tests for the choice of spaces that `join` saves.

use consilience::{Channel, SavedSpaces, SpaceName};

use super::{URL, World};
use crate::assistants::mcp::client::Client;
use crate::{Served, until};

#[test]
#[ignore = "slow"]
fn the_choice_limits_an_assistant_and_the_list_of_memories() {
    let world = World::new();
    let desktop = world.machine("desktop");
    let _served = Served::start(&desktop.store, &[]);
    desktop.ok("share shop");
    let ticket = desktop.ok("invite");

    // The assistant starts after the join, before it, or is even connected before it.
    for name in ["after", "before", "connected"] {
        let laptop = world.machine(name);
        laptop.ok(&format!("--space diary cite private-{name} chat"));
        laptop.ok(&format!("--space work cite public-{name} chat"));
        if name == "connected" {
            laptop.ticket("invite");
        }
        let start = || {
            let mut client = Client::start(&mut laptop.command("--space work mcp"));
            client.data("read_graph", &serde_json::json!({}));
            until("the assistant has prepared its node", || {
                let store = consilience::Store::options().attached().open(&laptop.store);
                store.is_ok_and(|store| store.cluster().space_filter().is_ok())
            });
            client
        };
        let early = (name != "after").then(start);
        laptop.join(&format!("{ticket} --replicate work"));
        let _assistant = early.unwrap_or_else(start);

        laptop.ok("wait");
        let dump = desktop.ok("dump --all");
        assert!(
            dump.contains(&format!("public-{name}")) && !dump.contains(&format!("private-{name}"))
        );
        assert!(!laptop.ok("status").contains("shop"));

        laptop.ok("placement add diary");
        until("the added space has arrived", || {
            desktop
                .ok("dump --all")
                .contains(&format!("private-{name}"))
        });
    }
}

#[test]
#[ignore = "slow"]
fn the_choice_limits_remotes_and_the_list_of_memories() {
    let world = World::new();
    let laptop = world.laptop();
    laptop.ticket("share shop");
    laptop.ok("--memory shop cite cart chat");

    let desktop = world.machine("desktop");
    desktop.ok("--space diary cite private-canary chat");
    desktop.ok("--space work cite public-canary chat");
    desktop.join(&format!("{} --replicate work", laptop.ticket("invite")));
    assert!(!desktop.ok("status").contains("shop"));
    desktop.ticket("share garden");
    assert!(!desktop.ok("status").contains("default"));

    laptop.ok("sync");
    let dump = laptop.ok("dump --all");
    assert!(dump.contains("public-canary") && !dump.contains("private-canary"));
    assert!(!laptop.ok("status").contains("garden"));

    desktop.ok("placement add diary");
    desktop.ok("sync");
    laptop.ok("sync");
    laptop.ok("--space diary get private-canary");
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn remotes_leave_out_paused_spaces_and_follow_the_options_of_a_running_node() {
    let world = World::new();
    let laptop = world.machine("laptop");
    for space in ["work", "diary", "drafts"] {
        laptop.ok(&format!("--space {space} cite {space}-canary chat"));
    }
    let pushed = || {
        let text = world.repository.plaintext(&[laptop.key()]);
        ["work", "diary", "drafts"].map(|space| text.contains(&format!("{space}-canary")))
    };

    let mut serve = laptop.command("");
    let served = Served::run(
        serve.args(crate::SERVE).args(["--replicate", "work"]),
        std::process::Stdio::null(),
    );
    laptop.ok("placement pause diary");
    laptop.ok(&format!("remote add {URL} --yes"));
    assert_eq!(pushed(), [true, false, false]);

    served.kill();
    laptop.ok("mcp --last-sync");
    assert_eq!(pushed(), [true, false, false]);
    laptop.ok("sync");
    assert_eq!(pushed(), [true, false, false]);
    Served::start(&laptop.store, &[]).kill();
    laptop.ok("sync");
    assert_eq!(pushed(), [true, false, false]);
    Served::start(&laptop.store, &["--lift-limits"]).kill();
    laptop.ok("sync");
    assert_eq!(pushed(), [true, false, true]);
    assert_eq!(laptop.remotes()[0]["unsent_changes"], 0);

    let exchange = format!("exchange {}", world.path().display());
    assert_eq!(
        laptop.run(0, &format!("--space work {exchange}")).stderr,
        [] as [u8; 0]
    );
    laptop.says(0, &exchange, "paused, and therefore not shared: diary");
    assert_eq!(laptop.remotes().len(), 1);
    assert!(laptop.link().join("state.json").exists());
    assert_eq!(laptop.remotes()[0]["summary"], "ok, leaves out diary");

    // A space that a sync leaves out stays sent for as long as the remote has it.
    let unsent_after_limited_sync = || {
        let mut serve = laptop.command("--space work");
        let served = Served::run(serve.args(crate::SERVE), std::process::Stdio::null());
        laptop.ok("sync");
        served.kill();
        // Unlike a server, this lifts the limit without syncing.
        let store = consilience::Store::open(&laptop.store).unwrap();
        store
            .cluster()
            .change_lists(|lists| lists.named = None)
            .unwrap();
        laptop.remotes()[1]["unsent_changes"].take()
    };
    let folder = tempfile::tempdir().unwrap();
    laptop.ok(&format!("remote add {} --yes", folder.path().display()));
    assert_eq!(unsent_after_limited_sync(), 0);
    for file in folder.path().read_dir().unwrap() {
        std::fs::remove_file(file.unwrap().path()).unwrap();
    }
    assert!(unsent_after_limited_sync().as_u64() > Some(0));
}

#[test]
fn neither_erase_nor_exchange_widens_the_choice() {
    let world = World::new();
    let desktop = world.machine("desktop");
    let _served = Served::start(&desktop.store, &[]);
    let laptop = world.machine("laptop");
    laptop.ok("--space diary cite private-canary chat");
    laptop.ok("--space diary cite mistake chat");
    laptop.join(&format!("{} --replicate work", desktop.ok("invite")));
    laptop.ok("--space work cite public-canary chat");

    laptop
        .command("--space diary erase mistake --timeout 3")
        .output()
        .unwrap();
    assert!(!laptop.ok("--space diary ls").contains("mistake"));
    let folder = tempfile::tempdir().unwrap();
    for machine in [&laptop, &desktop] {
        machine.ok(&format!("exchange {}", folder.path().display()));
    }
    let dump = desktop.ok("dump --all");
    assert!(dump.contains("public-canary") && !dump.contains("private-canary"));
}

#[test]
fn each_channel_allows_exactly_its_spaces() {
    let names = |list: &str| -> Vec<_> {
        list.split(' ')
            .map(|name| SpaceName::new(name).unwrap())
            .collect()
    };
    let mut saved = SavedSpaces::default();
    saved.chosen = Some(names("chosen both paused .local"));
    saved.added.extend(names("added"));
    saved.paused.extend(names("paused"));
    let option = names("both named paused .local");

    for (channel, limit, expected) in [
        (Channel::Peers, None, "chosen both added"),
        (Channel::Peers, Some(&*option), "both named added"),
        (Channel::Remote, None, "chosen both added"),
        (Channel::Remote, Some(&*option), "both"),
        (Channel::Exchange, None, "chosen both added"),
        (Channel::Exchange, Some(&*option), "both named paused"),
    ] {
        let mut allowed = names("chosen both named added paused other .local");
        allowed.retain(|space| saved.allows(space, channel, limit));
        assert_eq!(allowed, names(expected), "{channel:?} {limit:?}");
    }
}
