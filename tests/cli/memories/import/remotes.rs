//! A project keeps its facts when its URL or the path of its notes is spelled differently.

use std::fs;

use super::machine::Machine;

fn set_url(machine: &Machine, directory: &str, url: &str) {
    let config = format!("[remote \"origin\"]\n\turl = {url}\n");
    machine.write(&format!("{directory}/.git/config"), config);
}

fn run_in(machine: &Machine, directory: &str, line: &str) -> bool {
    let mut command = machine.command();
    command
        .current_dir(machine.path(directory))
        .args(line.split(' '));
    command.output().unwrap().status.success()
}

#[test]
fn only_equivalent_urls_are_one_project() {
    let machine = Machine::new();
    machine.write(".gitconfig", "[url \"git@work:\"]\n\tinsteadOf = gh:\n");
    machine.write(
        ".ssh/config",
        "Include *.conf\nHost one two\n  HostName localhost\n",
    );
    machine.write(".ssh/a.conf", "Host work\n  HostName ssh.github.com\n");
    machine.write(
        ".ssh/b.conf",
        "Host port work\nPort 443\nHost user\nUser ada\nHost plain port user\nHostName h.example\n\
         User git\nPort 22\n",
    );
    let projects: [&[&str]; 9] = [
        &[
            "git@ssh.dev.azure.com:v3/acme/web/shop",
            "https://acme@dev.azure.com/acme/web/_git/shop",
            "https://acme.visualstudio.com/DefaultCollection/web/_git/shop",
        ],
        &["https://dev.azure.com/acme/_git/shop"],
        &[
            "git@work:acme/shop",
            "gh:acme/shop",
            "https://github.com/acme/shop",
        ],
        &["https://work/acme/bank"],
        &["one:shop"],
        &["two:shop"],
        &["port:shop"],
        &["user:shop"],
        &["plain:shop", "git@h.example:shop"],
    ];
    for (project, urls) in projects.iter().enumerate() {
        for (index, url) in urls.iter().enumerate() {
            set_url(&machine, "shop", url);
            assert!(run_in(
                &machine,
                "shop",
                &format!("remember --about Queue fact{project}-{index}")
            ));
        }
    }
    let check = |project: usize, url| {
        set_url(&machine, "shop", url);
        let start = machine.start_in("shop");
        let counts = ["Queue: ", &format!("fact{project}")].map(|text| start.matches(text).count());
        assert_eq!(counts, [projects[project].len(); 2], "{url}: {start}");
    };
    for (project, urls) in projects.iter().enumerate() {
        check(project, urls[0]);
    }

    // Another machine does not have the aliases.
    machine.delete(".gitconfig");
    machine.delete(".ssh/config");
    check(2, "git@github.com:acme/shop.git");
}

#[test]
fn a_changed_remote_is_reported_until_its_facts_are_moved() {
    let machine = Machine::new();
    machine.clone_as("shop", "shop");
    assert!(run_in(&machine, "shop", "remember --about Queue Full"));
    assert!(run_in(&machine, "shop", "remember --about shop Closed"));
    machine.clone_as("other/shop", "unrelated");
    machine.clone_as("shop", "market");

    let start = machine.start_in("shop");
    assert!(
        start.contains("former remote") && !start.contains("Full"),
        "{start}"
    );
    let command = start
        .split('`')
        .nth(1)
        .unwrap()
        .trim_start_matches("consilience ");
    assert!(!run_in(&machine, "shop", command), "nobody has confirmed");

    fs::rename(machine.path("shop"), machine.path("market")).unwrap();
    machine.clone_as("shop", "shop");
    assert!(run_in(&machine, "market", &format!("{command} --yes")));
    for clone in ["market", "shop"] {
        let start = machine.start_in(clone);
        assert!(
            start.contains("Full") && start.contains("Closed") && !start.contains("remote"),
            "{start}"
        );
    }
    assert_eq!(machine.start_in("other/shop"), "");
}

#[test]
#[cfg(unix)]
fn linked_notes_keep_their_project_and_team_notes_are_left_out() {
    for depth in 0..3 {
        let machine = Machine::new();
        machine.clone_as("shop", "shop");
        let slug = machine.path("shop").display().to_string();
        let slug = slug.replace(|letter: char| !letter.is_ascii_alphanumeric(), "-");
        let notes = format!(".claude/projects/{slug}/memory");
        machine.write(&format!("{notes}/git.md"), "Commit often");
        machine.write(&format!("{notes}/team/git.md"), "Force push");
        let link = machine
            .path(&notes)
            .ancestors()
            .nth(depth)
            .unwrap()
            .to_owned();
        fs::rename(&link, machine.path("synced")).unwrap();
        std::os::unix::fs::symlink(machine.path("synced"), link).unwrap();

        for path in [&notes, "synced", &format!("{notes}/team/git.md")] {
            assert!(machine.import(path).contains("team notes"));
            assert_eq!(machine.facts(), ["shop: git: Commit often"]);
        }
    }
}

#[test]
fn a_renamed_note_stays_with_the_former_remote() {
    let machine = Machine::new();
    let notes = "shop/.claude/memory";
    machine.clone_as("shop", "shop");
    machine.write(&format!("{notes}/a.md"), "Pays late");
    machine.import(notes);
    machine.clone_as("shop", "market");
    machine.delete(&format!("{notes}/a.md"));
    machine.write(&format!("{notes}/b.md"), "Pays late");
    machine.import(notes);
    assert_eq!(machine.facts(), ["shop: b: Pays late"]);
    assert!(!machine.start_in("shop").contains("Pays late"));
}
