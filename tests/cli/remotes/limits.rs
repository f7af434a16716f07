//! Tests that one rule decides which spaces leave a machine, and that only the user lifts a limit.

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use consilience::{Cluster, Config, ConnectionSettings, Store};
use serde_json::json;

use super::{Machine, World};
use crate::{Served, until};

/// The spaces of the first test, each named after how it is limited.
const SPACES: [&str; 8] = [
    "free", "added", "limited", "unnamed", "paused", "unchosen", "dropped", ".local",
];

fn folder(world: &World, name: &str) -> PathBuf {
    let path = world.path().join(name);
    fs::create_dir(&path).unwrap();
    path
}

/// Returns the dump of a new machine that has synced with `folder`.
fn download(owner: &Machine, folder: &Path) -> String {
    let world = World::new();
    let reader = world.machine("reader");
    let key = owner.store.join("cluster.key");
    reader.ok(&format!(
        "exchange {} --cluster-key {} --yes",
        folder.display(),
        key.display()
    ));
    reader.ok("dump --all")
}

fn serve(machine: &Machine, options: &str) -> Served {
    let log = File::create(machine.store.with_extension("log")).unwrap();
    Served::run(
        &mut machine.command(&format!("serve {options}")),
        log.into(),
    )
}

fn limit(machine: &Machine, spaces: &str) -> Served {
    let options = spaces.split(' ').flat_map(|space| ["--replicate", space]);
    Served::start(&machine.store, &options.collect::<Vec<_>>())
}

fn limits(machine: &Machine) -> serde_json::Value {
    crate::json(&machine.ok("status --json"))["limits"].take()
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn every_channel_follows_the_saved_list() {
    let world = World::new();
    let (desktop, laptop) = (world.machine("desktop"), world.machine("laptop"));
    let peer = Served::start(&desktop.store, &[]);
    let chosen = ["free", "limited", "unnamed", "paused", "dropped"];
    let chosen = chosen.map(|space| format!(" --replicate {space}")).concat();
    laptop.join(&(desktop.ok("invite") + &chosen));
    let (remote, unsaved) = (folder(&world, "remote"), folder(&world, "unsaved"));
    laptop.ok(&format!("remote add {} --yes", remote.display()));

    let server = limit(&laptop, "free unnamed paused dropped");
    laptop.ok("--space paused cite first chat");
    laptop.ok("placement pause paused");
    laptop.ok("placement add added");
    server.kill();
    laptop.ok("--space dropped cite dropped-with-nothing chat");
    laptop.ok("placement drop dropped --force --yes");

    for running in ["nothing", "server", "program"] {
        let _server = (running == "server").then(|| serve(&laptop, ""));
        let program = (running == "program").then(|| Store::open(&laptop.store).unwrap());
        if let Some(store) = &program {
            let config = Config {
                spaces: Some(["free", "paused", "dropped"].map(Into::into).into()),
                ..Config::default()
            };
            store.cluster().connect(config).unwrap();
        }

        let canary = |space: &str| format!("{}-with-{running}", space.trim_start_matches('.'));
        for space in SPACES {
            if space != "dropped" {
                laptop.ok(&format!("--space {space} cite {} chat", canary(space)));
            }
        }
        laptop.ok(&format!("sync {}", peer.address()));
        laptop.ok("sync");
        laptop.ok(&format!("exchange {}", unsaved.display()));

        let dumps = [
            desktop.ok("dump --all"),
            download(&laptop, &remote),
            download(&laptop, &unsaved),
        ];
        for space in SPACES {
            let is_sent =
                matches!(space, "free" | "added") || space == "unnamed" && program.is_none();
            let sent = dumps.each_ref().map(|dump| dump.contains(&canary(space)));
            assert_eq!(sent, [is_sent; 3], "{space} with {running} running");
        }
    }
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn an_undelivered_erasure_is_named_until_the_space_is_sent() {
    let world = World::new();
    let laptop = world.machine("laptop");
    let remote = folder(&world, "remote");
    laptop.ok("--space diary observe health --text Asthma");
    laptop.ok("--space diary observe mood --text Gloomy");
    laptop.ok("--space diary remove mood");
    laptop.ok(&format!("remote add {} --yes", remote.display()));
    let server = limit(&laptop, "team");
    let stale = || laptop.remotes()[0]["stale_copies"].take();
    laptop.says(0, "sync", "diary (excluded)");
    assert_eq!(stale(), json!([]));

    // The remote has this removal already, so only the erasure makes its copy stale.
    laptop.says(
        0,
        "--space diary erase mood",
        "erasure has not been delivered",
    );
    server.kill();
    for command in ["sync", "status", "sync", "--space diary erase health"] {
        laptop.says(0, command, "erasure has not been delivered");
    }
    assert_eq!(
        stale(),
        json!([{"space": "diary", "undelivered_erasure": true}])
    );
    assert!(download(&laptop, &remote).contains("Asthma"));

    let before = limits(&laptop);
    laptop.ok("sync --space diary");
    assert_eq!((stale(), limits(&laptop)), (json!([]), before));
    assert!(!download(&laptop, &remote).contains("Asthma"));

    laptop.ok("--space diary observe later --text Later");
    laptop.says(
        0,
        "sync",
        &format!("sync {} --space diary`", remote.display()),
    );
    assert_eq!(
        stale(),
        json!([{"space": "diary", "undelivered_erasure": false}])
    );
    assert!(!download(&laptop, &remote).contains("Later"));

    laptop.ok("sync --space diary");
    laptop.ok("--space diary erase later");
    laptop.ok("placement drop diary --force --yes");
    laptop.says(0, "sync", "(dropped). An erasure has not been delivered");
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn kept_limits_cover_the_folder_and_the_shared_memories_of_a_server() {
    let world = World::new();
    let laptop = world.machine("laptop");
    laptop.ticket("share shop");
    let mut shop = laptop.command("--memory shop");
    Served::run(
        shop.args(crate::SERVE).arg("--no-spaces"),
        std::process::Stdio::null(),
    )
    .kill();
    assert!(laptop.ok("status").contains("serve --keep-limits"));

    laptop.ok("--space diary cite private-canary chat");
    laptop.ok("--space team cite public-canary chat");
    limit(&laptop, "team").kill();
    // The server has not lifted the limit of "shop".
    laptop.says(0, "status", "is not replicated");

    let unsaved = folder(&world, "unsaved");
    let _server = serve(
        &laptop,
        &format!("--keep-limits --exchange {}", unsaved.display()),
    );
    until("the server has synced", || {
        laptop.store.join("last-exchange").exists()
    });
    let dump = download(&laptop, &unsaved);
    assert!(dump.contains("public-canary") && !dump.contains("private-canary"));
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn only_a_server_that_has_started_changes_the_limits() {
    let world = World::new();
    let laptop = world.machine("laptop");
    limit(&laptop, "team wiki").kill();
    let unit = laptop.ok("service --systemd");
    assert!(unit.contains(r#""serve" "--keep-limits""#) && !unit.contains("team"));
    assert!(laptop.ok("status").contains("serve --keep-limits"));
    laptop.says(0, "invite --replicate team", "serve --keep-limits");

    let mut expected = limits(&laptop);
    expected["spaces"] = json!(["team"]);
    serve(&laptop, "--keep-limits --replicate team").kill();
    serve(&laptop, "--keep-limits").kill();
    assert_eq!(limits(&laptop), expected);

    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    for options in [
        format!("--listen /ip4/127.0.0.1/tcp/{port}"),
        format!("--http {port}"),
        format!("--zone {}", "z".repeat(999)),
        "--peer /nowhere".into(),
    ] {
        let output = laptop
            .command(&format!("serve --replicate other {options}"))
            .output()
            .unwrap();
        assert!(!output.status.success());
        assert_eq!(limits(&laptop), expected, "{options}");
    }

    Served::start(&laptop.store, &[]).kill();
    assert_eq!(limits(&laptop)["spaces"], json!(["team"]));
    Served::start(&laptop.store, &["--lift-limits"]).kill();
    assert_eq!(limits(&laptop)["spaces"], json!(null));
    let log = fs::read_to_string(laptop.store.with_extension("log")).unwrap();
    assert!(
        log.contains("no longer apply: only the spaces team\n"),
        "{log}"
    );
}

#[test]
#[ignore = "slow"]
fn open_with_sync_lifts_only_the_limit_on_spaces_when_it_takes_over() {
    let world = World::new();
    let laptop = world.machine("laptop");
    let server = limit(&laptop, "team");
    let mut expected = limits(&laptop);
    let mut open = laptop.command("--json open --sync --no-browser");
    let _page = Served::run(&mut open, std::process::Stdio::null());
    assert_eq!(limits(&laptop), expected);

    server.kill();
    expected["spaces"] = json!(null);
    until("the limit is lifted", || limits(&laptop) == expected);
}

#[test]
fn a_limited_server_names_ten_of_the_spaces_that_it_leaves_out() {
    let world = World::new();
    let laptop = world.machine("laptop");
    let store = Store::open(&laptop.store).unwrap();
    for number in 0..25 {
        let space = store.space(format!("tenant-{number:02}")).unwrap();
        space.cite("p", ["e"]).unwrap();
    }
    drop(store);

    let _served = serve(&laptop, "--replicate tenant-00");
    let log = || fs::read_to_string(laptop.store.with_extension("log")).unwrap();
    until("the server has warned", || log().contains("not replicated"));
    assert!(log().contains("tenant-10 and 14 more"), "{}", log());
    assert!(!log().contains("tenant-11"), "{}", log());
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn an_excluded_space_leaves_only_for_a_remote_or_a_folder_that_is_named() {
    let world = World::new();
    let laptop = world.machine("laptop");
    let [first, second, stick] = ["first", "second", "stick"].map(|name| folder(&world, name));
    laptop.ok("--space team observe plan --text Plan");
    laptop.ok("--space diary observe health --text Asthma");
    laptop.ok(&format!("remote add {} --yes", first.display()));
    limit(&laptop, "team").kill();
    laptop.ok(&format!("remote add {} --yes", second.display()));

    laptop.ok("--space diary observe mood --text Gloomy");
    let advice = format!("sync {} --space diary", first.display());
    laptop.says(0, "sync", &advice);
    let said = String::from_utf8(laptop.run(0, &advice).stderr).unwrap();
    assert!(
        !said.contains("first time") && !said.contains("no effect"),
        "{said}"
    );
    assert!(download(&laptop, &first).contains("Gloomy"));
    assert!(!download(&laptop, &second).contains("Asthma"));

    let news = format!(
        "{} gets the space \"diary\" for the first time",
        second.display()
    );
    laptop.says(0, "sync --space diary", &news);
    assert!(download(&laptop, &second).contains("Asthma"));
    let exchange = format!("exchange {}", stick.display());
    laptop.says(0, &exchange, "until you run `placement add`: diary");
    assert!(!download(&laptop, &stick).contains("Asthma"));
    laptop.ok(&format!("--space diary {exchange}"));
    assert!(download(&laptop, &stick).contains("Asthma"));
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn status_and_the_hook_name_what_a_limit_keeps_from_syncing() {
    let world = World::new();
    let laptop = world.machine("laptop");
    laptop.ok("remember Likes tea");
    laptop.ticket("share shop");
    laptop.ok(&format!(
        "remote add {} --yes",
        folder(&world, "remote").display()
    ));
    assert!(!laptop.ok("recall").contains("cannot sync"));

    limit(&laptop, "team").kill();
    let start = laptop.ok("recall");
    for notice in ["is excluded", "carry no shared memories"] {
        laptop.says(0, "status", notice);
        assert!(start.contains(notice), "{start}");
    }

    let exchange = format!("exchange {}", folder(&world, "drive").display());
    for command in ["sync", &exchange] {
        laptop.says(0, command, "their own peers and remotes: shop");
    }
}

#[test]
fn a_configuration_without_spaces_lifts_only_its_own_list() {
    let directory = tempfile::tempdir().unwrap();
    let list_after = |connect: &dyn Fn(&Store)| {
        let store = Store::open(&directory).unwrap();
        connect(&store);
        let saved = store.cluster().saved_spaces().unwrap();
        saved.list().map(|list| list[0].to_string())
    };
    let configure = |space: Option<&str>| {
        let mut settings = ConnectionSettings::default();
        settings.spaces = space.map(|space| vec![space.into()]);
        list_after(&|store| store.cluster().connect_with(&settings).unwrap())
    };
    let call = |space: Option<&str>| {
        let config = Config {
            spaces: space.map(|space| vec![space.into()]),
            ..Config::default()
        };
        list_after(&|store| store.cluster().connect_when_needed(config.clone()).unwrap())
    };

    assert_eq!(configure(Some("a")).unwrap(), "a");
    assert_eq!(call(None).unwrap(), "a");
    assert_eq!(configure(None), None);
    assert_eq!(call(Some("b")).unwrap(), "b");
    assert_eq!(configure(None).unwrap(), "b");
}

#[test]
fn a_script_uploads_facts_to_another_cluster_only_with_yes() {
    let world = World::new();
    let (ada, ben) = (world.machine("ada"), world.machine("ben"));
    let _served = Served::start(&ben.store, &[]);
    let join = format!("join {}", ben.ok("invite").trim());
    ada.says(2, "join", "without a terminal");

    // A deleted fact keeps its text in the trash.
    for change in ["remember Has diabetes", "remove --about User --yes"] {
        ada.ok(change);
        ada.says(2, &join, "nothing was uploaded");
    }
    assert!(!ben.ok("dump --all").contains("diabetes"));

    ada.ok(&format!("{join} --yes"));
    assert!(ben.ok("dump --all").contains("diabetes"));
    ada.ok(&join);
}

#[test]
fn the_yes_covers_what_the_store_sends_under_its_new_key() {
    let world = World::new();
    let (ada, ben) = (world.machine("ada"), world.machine("ben"));
    let _served = Served::start(&ben.store, &[]);
    let key = ben.store.join("cluster.key");
    let key = format!("--cluster-key {}", key.display());
    ada.ok("remember Has diabetes");

    let drive = folder(&world, "drive");
    let exchange = format!("--space team exchange {} {key}", drive.display());
    ada.says(2, &exchange, "nothing was uploaded");

    limit(&ada, "team").kill();
    for option in ["--lift-limits", "--replicate default"] {
        ada.says(2, &format!("serve {key} {option}"), "only after a yes");
    }

    ada.ok(&format!("join --replace {}", ben.ok("invite").trim()));
    let open = &mut ada.command("--json open --no-browser --sync");
    Served::run(open, Stdio::null()).kill();
    ada.ok("sync");
    assert!(!ben.ok("dump --all").contains("diabetes"));
}

#[test]
fn a_copy_is_limited_only_by_a_command_that_has_taken_effect() {
    let world = World::new();
    let [ada, ben, copy] = ["ada", "ben", "copy"].map(|name| world.machine(name));
    ada.ok("remember Has diabetes");
    let remote = folder(&world, "remote");
    ada.ok(&format!("remote add {} --yes", remote.display()));
    let mut cp = Command::new("cp");
    cp.arg("-aT").args([&ada.store, &copy.store]);
    assert!(cp.status().unwrap().success());
    let list = || {
        let saved = Cluster::saved_spaces_in(&copy.store).unwrap();
        saved.list().map(|list| list[0].to_string())
    };

    copy.says(14, "invite --replicate team", "copied or restored");
    assert_eq!(list(), None);

    // The copy takes the key, although the issuer is offline.
    ben.ok("--space team cite tea ep-1");
    let join = format!(
        "join --replace --replicate team {}",
        ben.ok("invite").trim()
    );
    copy.run(13, &join);
    assert_eq!(copy.key(), ben.key());
    assert_eq!(list().unwrap(), "team");
}
