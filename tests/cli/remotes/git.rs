//! Tests for what a git repository holds, and for the local caches.

use std::fs;

use super::repository::decrypt;
use super::{Repository, URL, World};

#[test]
fn other_refs_and_repositories_are_untouched_and_commits_name_nobody() {
    let world = World::new();
    let repository = &world.repository;
    let tree = repository.git("mktree");
    let main = repository.git(&format!(
        "-c user.name=a -c user.email=a@b commit-tree {tree} -m code"
    ));
    repository.git(&format!("update-ref refs/heads/main {main}"));
    let laptop = world.laptop();

    // As in a hook of another repository, with hooks and signing configured for all repositories.
    let project = Repository::create(world.path(), "project");
    project.set_hook("pre-push", "exit 1");
    let path = laptop.home.join(".gitconfig");
    let extra = format!(
        "[core]\nhooksPath = {}/hooks\n[push]\ngpgSign = true\npushOption = a\n",
        project.0.display()
    );
    fs::write(&path, fs::read_to_string(&path).unwrap() + &extra).unwrap();
    laptop.ok("cite coffee chat");
    let mut sync = laptop.command("sync");
    sync.env("GIT_DIR", &project.0)
        .env("GIT_OBJECT_DIRECTORY", project.0.join("objects"));
    assert!(sync.output().unwrap().status.success());

    assert_eq!(project.plaintext_with_garbage(&[]), "");
    assert_eq!(
        repository.refs(),
        "refs/consilience/personal\nrefs/heads/main"
    );
    assert_eq!(repository.git("rev-parse main"), main);
    // The first upload, the list of remotes, and the later write.
    assert_eq!(repository.git("rev-list --count consilience/personal"), "3");
    let log = repository.git("log --format=raw --name-only consilience/personal");
    assert!(
        !["laptop", "coffee", "default"]
            .iter()
            .any(|name| log.contains(name)),
        "{log}"
    );
}

#[test]
#[ignore = "slow"]
fn machines_without_new_writes_push_nothing_even_after_an_erasure() {
    let world = World::new();
    let laptop = world.laptop();
    let desktop = world.paired_with(&laptop, "desktop");
    laptop.ok("erase tea");
    laptop.ok("sync");

    let before = world.repository.git("show-ref");
    for machine in [&desktop, &laptop, &desktop] {
        machine.ok("sync");
    }
    assert_eq!(world.repository.git("show-ref"), before);
}

#[test]
#[ignore = "slow"]
fn all_machines_follow_to_a_branch_when_the_host_refuses_other_refs() {
    let world = World::new();
    let [anna, bob] = world.team(["anna", "bob"]);
    let only_branches = "case $1:$3 in refs/heads/*|*:00000000*) ;; *) exit 1;; esac";
    world.repository.set_hook("update", only_branches);
    anna.ok("--memory shop cite cart chat");
    anna.says(13, "sync", "--branch");

    anna.ok(&format!("--memory shop remote add {URL} --branch"));
    bob.ok("--memory shop cite basket chat");
    bob.ok("sync");
    anna.ok("sync");
    assert_eq!(anna.ok("--memory shop root"), bob.ok("--memory shop root"));
    assert!(
        world
            .repository
            .refs()
            .starts_with("refs/heads/consilience/shared-")
    );
}

#[test]
fn a_repository_can_use_sha256() {
    let world = World::new();
    fs::remove_dir_all(&world.repository.0).unwrap();
    world.repository.git("init --bare --object-format=sha256");
    world.paired_with(&world.laptop(), "desktop").ok("get tea");
}

#[test]
#[ignore = "slow"]
fn erased_text_leaves_the_caches_even_if_the_server_is_gone() {
    let world = World::new();
    let laptop = world.laptop();
    laptop.ok("observe door --text first-canary");
    laptop.ok("observe safe --text second-canary");
    let desktop = world.paired_with(&laptop, "desktop");

    laptop.ok("erase door");
    for machine in [&laptop, &desktop] {
        machine.ok("sync");
        let cache = Repository(machine.link().join("git")).plaintext_with_garbage(&[laptop.key()]);
        assert!(cache.contains("second-canary") && !cache.contains("first-canary"));
    }

    fs::remove_dir_all(&world.repository.0).unwrap();
    desktop.ok("erase safe");
    desktop.run(13, "sync");
    assert!(!desktop.link().join("git").exists());
    for file in fs::read_dir(desktop.link().join("personal")).unwrap() {
        let bytes = fs::read(file.unwrap().path()).unwrap();
        // The announcement of a key is empty.
        if bytes.is_empty() {
            continue;
        }
        let content = decrypt(&bytes, &laptop.key()).unwrap();
        assert!(!String::from_utf8_lossy(&content).contains("second-canary"));
    }
}

#[test]
#[ignore = "slow"]
fn damaged_caches_are_rebuilt() {
    let world = World::new();
    let laptop = world.laptop();
    let desktop = world.paired_with(&laptop, "desktop");
    for (number, damage) in [
        "touch git/refs/tip.lock",
        "rm git/HEAD",
        "chmod u+w git/objects/pack/*; truncate -s 40 git/objects/pack/*.pack",
        "truncate -s 10 personal/*",
        "echo > personal.json; echo > state.json",
    ]
    .into_iter()
    .enumerate()
    {
        desktop.ok(&format!("cite tea desktop-{number}"));
        desktop.ok("sync");
        assert!(
            crate::documentation::shell(&laptop.link(), damage)
                .status()
                .unwrap()
                .success()
        );
        laptop.ok(&format!("cite tea laptop-{number}"));
        laptop.ok("sync");
        desktop.ok("sync");
        assert_eq!(laptop.ok("root"), desktop.ok("root"), "{damage}");
    }
}

#[test]
#[ignore = "slow"]
fn a_large_snapshot_is_split_into_small_blobs() {
    let world = World::new();
    let laptop = world.machine("laptop");
    let store = consilience::Store::open(&laptop.store).unwrap();
    let mut random = blake3::Hasher::new().finalize_xof();
    let observations = (0..900).map(|number| {
        let mut bytes = vec![0; 64_000];
        random.fill(&mut bytes);
        let text = String::from_utf8(bytes.iter().map(|byte| b'#' + byte % 90).collect()).unwrap();
        consilience::Observation::new(number.to_string()).text(text)
    });
    store
        .space("default")
        .unwrap()
        .observe_all(observations)
        .unwrap();
    store.close();

    laptop.ok(&format!("remote add {URL} --yes"));
    let sizes: Vec<_> = world
        .repository
        .reachable()
        .iter()
        .map(|(.., size)| *size)
        .collect();
    assert!(sizes.iter().sum::<u64>() > 45_000_000 && sizes.iter().all(|size| *size < 35_000_000));
    assert_eq!(
        world.paired_with(&laptop, "desktop").ok("root"),
        laptop.ok("root")
    );
}

#[test]
#[ignore = "slow"]
fn single_writes_keep_the_ref_below_three_times_a_dump() {
    let world = World::new();
    let laptop = world.laptop();
    let writes = 150;
    for number in 0..writes {
        laptop.ok(&format!(
            "remember Order {number} ships from warehouse {}",
            number * 7919
        ));
        laptop.ok("sync");
    }

    let reachable: u64 = world
        .repository
        .reachable()
        .iter()
        .map(|(.., size)| size)
        .sum();
    let dump = laptop.ok("dump").len() as u64;
    println!("{writes} writes: {reachable} reachable bytes, and a dump of {dump}");
    assert!(reachable <= 3 * dump);
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn one_write_does_not_push_the_names_of_all_files() {
    const TENANTS: usize = 300;
    let world = World::new();
    let laptop = world.machine("laptop");
    let store = consilience::Store::open(&laptop.store).unwrap();
    for tenant in 0..TENANTS {
        let space = store.space(format!("tenant-{tenant}")).unwrap();
        space.cite("tea", ["chat"]).unwrap();
    }
    drop(store);

    // In place of ssh, this runs git's server here, and records what it receives.
    let sent = world.path().join("sent");
    let ssh = format!(r#"f() {{ tee -a '{}' | sh -c "$2"; }}; f"#, sent.display());
    let bytes_sent_by = |line: &str| {
        fs::write(&sent, "").unwrap();
        let mut command = laptop.command(line);
        command.envs([("GIT_SSH_COMMAND", &*ssh), ("GIT_SSH_VARIANT", "simple")]);
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        fs::read(&sent).unwrap().len()
    };
    let url = format!("ssh://git.example.invalid{}", world.repository.0.display());
    assert!(bytes_sent_by(&format!("remote add {url} --yes")) > 100 * TENANTS);

    laptop.ok("--space tenant-1 cite tea mail");
    // A name alone takes more than 30 bytes.
    let bytes = bytes_sent_by("sync");
    assert!((200..15 * TENANTS).contains(&bytes), "{bytes} bytes");
}
