//! Tests for the user's credentials and git settings, and for the rules of a host.

use std::path::Path;
use std::process::Command;
use std::{env, fs};

use super::{Machine, Repository, URL, World};
use crate::assistants::mcp::client::Client;
use crate::{SERVE, Served, location_of, until};

const SSH_URL: &str = "git@git.example.invalid:memory.git";

/// Runs a script in the home directory, with the machine's git configuration.
fn shell(machine: &Machine, script: &str) {
    let mut shell = Command::new("sh");
    shell.args(["-ec", script]).current_dir(&machine.home);
    shell
        .env("HOME", &machine.home)
        .env_remove("XDG_CONFIG_HOME");
    let output = shell.output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

/// A machine that has added [`SSH_URL`]. Its stand-in for ssh runs `login` before each command.
fn laptop_with_ssh(world: &World, login: &str) -> Machine {
    let laptop = world.machine("laptop");
    let script = format!("{login}\nfor last; do :; done; cd ~/..; exec sh -c \"$last\"");
    fs::write(laptop.home.join("ssh"), script).unwrap();
    shell(
        &laptop,
        "git config --global core.sshCommand 'sh ~/ssh'
         git config --global ssh.variant simple",
    );
    laptop.ok(&format!("remote add {SSH_URL} --yes"));
    laptop
}

/// Asserts the exit code, and returns stderr.
fn messages(code: i32, command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

fn sync_in(machine: &Machine, directory: impl AsRef<Path>, code: i32) -> String {
    messages(
        code,
        machine
            .command("sync")
            .current_dir(machine.home.join(directory)),
    )
}

#[test]
fn a_clone_of_the_url_selects_global_settings_but_never_adds_its_own() {
    let world = World::new();
    let laptop = laptop_with_ssh(&world, "[ $1 = work-key ] || exit 1");
    let script = format!(
        "git config --global 'includeIf.gitdir:~/work/.path' work.config
         git config --file work.config core.sshCommand 'sh ~/ssh work-key'
         git config --file own.config core.sshCommand 'touch ~/ran #'
         for name in other shop; do
             git init work/$name
             git -C work/$name config core.sshCommand 'touch ~/ran #'
             git -C work/$name config include.path ~/own.config
         done
         git -C work/shop remote add origin {SSH_URL}"
    );
    shell(&laptop, &script);

    let error = sync_in(&laptop, "work/other", 13);
    assert!(
        error.contains("includeIf") && error.contains(".git/config"),
        "{error}"
    );
    sync_in(&laptop, "work/shop", 0);
    sync_in(&laptop, "", 0);
    assert!(!laptop.home.join("ran").exists());
}

#[test]
fn settings_after_an_include_override_it() {
    let world = World::new();
    let login = "echo url=https://git.example.invalid | git credential reject";
    let laptop = laptop_with_ssh(&world, login);
    let script = format!(
        "git config --global 'includeIf.gitdir:~/work/.path' work.config
         git config --file work.config core.sshCommand false
         git config --file work.config credential.helper '!touch ~/ran #'
         printf '[core]\nsshCommand = sh ~/ssh\n[credential]\nhelper =\n' >> .gitconfig
         git init work/shop
         git -C work/shop remote add origin {SSH_URL}"
    );
    shell(&laptop, &script);

    sync_in(&laptop, "work/shop", 0);
    assert!(!laptop.home.join("ran").exists());
}

#[test]
fn a_refused_login_is_not_repeated_and_names_a_missing_agent() {
    let world = World::new();
    let login = "echo >> ~/logins; echo 'Permission denied (publickey).' >&2; exit 255";
    let laptop = laptop_with_ssh(&world, login);
    shell(&laptop, "rm logins");

    let error = messages(13, laptop.command("sync").env_remove("SSH_AUTH_SOCK"));
    assert!(error.contains("no SSH_AUTH_SOCK"), "{error}");
    assert_eq!(fs::read(laptop.home.join("logins")).unwrap(), b"\n");
}

#[test]
fn git_askpass_supplies_a_password_but_the_dialog_of_a_desktop_stays_closed() {
    let world = World::new();
    let login = "echo url=https://git.example.invalid | git credential fill > /dev/null || exit 1";
    let laptop = laptop_with_ssh(&world, &format!("[ -e ~/asks ] && {{ {login}; }}"));
    shell(
        &laptop,
        "touch asks; git config --global credential.helper ''",
    );
    for (variable, code) in [("GIT_ASKPASS", 0), ("SSH_ASKPASS", 13)] {
        let mut sync = laptop.command("sync");
        sync.env_remove("GIT_ASKPASS")
            .env_remove("SSH_ASKPASS_REQUIRE");
        messages(code, sync.env(variable, "echo"));
    }
}

#[test]
fn a_warning_of_ssh_does_not_hide_the_reason_of_the_server() {
    let world = World::new();
    let laptop = laptop_with_ssh(&world, "echo '** WARNING: old key exchange algorithm.' >&2");
    world
        .repository
        .set_hook("pre-receive", "echo over quota; exit 1");
    laptop.ok("cite tea chat");

    let error = sync_in(&laptop, "", 13);
    assert!(
        error.contains("over quota") && !error.contains("algorithm"),
        "{error}"
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn without_force_pushes_writes_are_sent_until_something_is_erased() {
    let world = World::new();
    let repository = &world.repository;
    repository.git("config receive.denyNonFastForwards true");
    let laptop = world.machine("laptop");
    laptop.ok("observe door --text erased-canary");
    laptop.ok(&format!("remote add {URL} --branch --yes"));
    // A long message makes the history larger than the files.
    shell(
        &laptop,
        "cd ../memory.git; ref=refs/heads/consilience/personal
         git update-ref $ref $(seq 50000 | git commit-tree -p $ref $ref^{tree})",
    );

    laptop.ok("cite coffee chat");
    laptop.says(0, "sync", "refused a force push");
    assert!(repository.plaintext(&[laptop.key()]).contains("coffee"));
    laptop.ok("cite cocoa chat");
    assert!(!sync_in(&laptop, "", 0).contains("force push"));

    let before = repository.git("show-ref");
    for write in ["erase door", "cite juice chat"] {
        laptop.ok(write);
        laptop.says(13, "sync", "permission to force push");
        assert_eq!(repository.git("show-ref"), before);
    }

    repository.git("config receive.denyNonFastForwards false");
    laptop.ok("sync");
    let text = repository.plaintext(&[laptop.key()]);
    assert!(text.contains("juice") && !text.contains("erased-canary"));
}

/// Git ignores these settings before 2.54.
#[test]
#[ignore = "needs git 2.54"]
fn hooks_in_the_global_configuration_do_not_run() {
    let directory = location_of("the directory of git 2.54 or later", "CONSILIENCE_TEST_GIT");
    let path = format!("{}:{}", directory.display(), env::var("PATH").unwrap());
    let world = World::new();
    let laptop = laptop_with_ssh(&world, "export GIT_CONFIG_GLOBAL=/dev/null");
    shell(
        &laptop,
        "git config --global hook.lint.command false
         git config --global --add hook.lint.event pre-push
         git config --global --add hook.lint.event reference-transaction",
    );

    let mut git = Command::new("git");
    git.args([
        "update-ref",
        "refs/heads/probe",
        "refs/consilience/personal",
    ])
    .current_dir(&world.repository.0)
    .env("PATH", &path)
    .env("HOME", &laptop.home);
    let output = git.output().unwrap();
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("hook"),
        "this test needs a git that runs configured hooks: {output:?}"
    );

    let before = world.repository.git("show-ref");
    laptop.ok("cite tea chat");
    messages(0, laptop.command("sync").env("PATH", &path));
    assert_ne!(world.repository.git("show-ref"), before);
}

#[test]
fn an_idle_sync_lists_no_other_refs_and_leaves_one_in_the_cache() {
    let world = World::new();
    let laptop = world.laptop();
    world
        .repository
        .git("update-ref refs/pull/1/head refs/consilience/personal");

    let trace = world.path().join("trace");
    messages(0, laptop.command("sync").env("GIT_TRACE_PACKET", &trace));
    assert!(!fs::read_to_string(trace).unwrap().contains("refs/pull"));
    // Another ref would keep erased data from being pruned.
    assert_eq!(Repository(laptop.link().join("git")).refs(), "refs/tip");
}

#[test]
fn the_listing_of_a_huge_tree_is_stopped() {
    let world = World::new();
    let laptop = world.laptop();
    shell(
        &laptop,
        r#"cd ../memory.git; tree=$(git mktree < /dev/null)
           for level in 1 2 3; do
               tree=$(printf "040000 tree $tree\t%0200d\n" $(seq 60) | git mktree)
           done
           git update-ref refs/consilience/personal $(git commit-tree -m wide $tree)"#,
    );
    laptop.says(13, "sync", "cannot list the remote's files");
}

#[test]
fn an_old_git_is_reported_when_the_remote_is_added() {
    let world = World::new();
    let laptop = world.machine("laptop");
    shell(
        &laptop,
        r"printf '#!/bin/sh\necho git version 2.30.2' > git; chmod +x git",
    );
    let path = format!("{}:{}", laptop.home.display(), env::var("PATH").unwrap());

    let mut add = laptop.command(&format!("remote add {URL} --yes"));
    assert!(messages(0, add.env("PATH", path)).contains("needs git 2.31"));
}

#[test]
fn a_dismissed_prompt_returns_only_for_a_sync_that_the_user_runs() {
    let world = World::new();
    let login =
        "echo url=https://git.example.invalid | git credential fill; echo >> ~/logins; exit 1";
    let laptop = laptop_with_ssh(&world, login);
    shell(
        &laptop,
        "printf '#!/bin/sh\necho >> ~/prompts; exit 1' > ask; chmod +x ask; : > logins
         git config --global core.askPass ~/ask; git config --global credential.helper ''",
    );
    let count = |file| fs::read(laptop.home.join(file)).unwrap().len();
    laptop.ok("cite tea chat");

    let assistant = Client::start(laptop.command("mcp").env_remove("GIT_ASKPASS"));
    until("it has tried", || count("logins") == 1);
    assistant.close();
    assert_eq!((count("logins"), count("prompts")), (2, 1));
    messages(13, laptop.command("sync").env_remove("GIT_ASKPASS"));
    assert_eq!(count("prompts"), 2);
}

#[test]
#[ignore = "slow"]
fn a_server_runs_a_token_script_again_after_it_has_failed() {
    let world = World::new();
    let laptop = laptop_with_ssh(
        &world,
        "echo url=https://git.example.invalid | git credential fill; exit 1",
    );
    shell(
        &laptop,
        "printf '#!/bin/sh\necho >> ~/runs; exit 1' > token; chmod +x token; : > runs",
    );

    let mut serve = laptop.command(&SERVE.join(" "));
    serve.env("GIT_ASKPASS", laptop.home.join("token"));
    let _server = Served::run(&mut serve, std::process::Stdio::null());
    until("it has tried twice", || {
        fs::read(laptop.home.join("runs")).unwrap().len() > 1
    });
}

#[test]
fn a_refused_token_is_asked_for_again() {
    let world = World::new();
    let login = "echo url=https://ada@git.example.invalid | git credential fill >/dev/null
                 echo Authentication failed >&2; exit 1";
    let laptop = laptop_with_ssh(&world, login);
    shell(
        &laptop,
        "printf '#!/bin/sh\necho >> ~/prompts; echo token' > ask; chmod +x ask; : > prompts
         git config --global core.askPass ~/ask; git config --global credential.helper ''",
    );
    let prompts = || fs::read(laptop.home.join("prompts")).unwrap().len();
    laptop.ok("cite tea chat");

    let assistant = Client::start(laptop.command("mcp").env_remove("GIT_ASKPASS"));
    until("it has tried", || prompts() == 1);
    assistant.close();
    assert_eq!(prompts(), 2);
}

#[test]
fn openssh_runs_in_batch_mode_with_the_options_of_the_user() {
    let world = World::new();
    let laptop = laptop_with_ssh(&world, "#!/bin/sh\necho \"$@\" > ~/arguments");
    shell(
        &laptop,
        "chmod +x ssh; git config --global core.sshCommand '~/ssh -i key'",
    );
    laptop.ok("sync");
    let arguments = fs::read_to_string(laptop.home.join("arguments")).unwrap();
    assert!(
        arguments.starts_with("-i key -o BatchMode=yes "),
        "{arguments}"
    );
}

#[test]
fn a_submodule_gets_the_facts_of_its_repository_but_another_clone_does_not() {
    let world = World::new();
    let laptop = world.machine("laptop");
    shell(
        &laptop,
        "git init payments; git -C payments commit --allow-empty -m first; git init shop; cd shop
         git -c protocol.file.allow=always submodule add ~/payments; git clone ~/payments nested",
    );
    let mut remember = laptop.command("remember --about Checkout Retries refunds twice");
    messages(0, remember.current_dir(laptop.home.join("shop")));

    for (directory, is_shown) in [
        ("shop/payments", true),
        ("shop/nested", false),
        ("payments", false),
    ] {
        let input = laptop.home.join("input");
        let hook = serde_json::json!({
            "hook_event_name": "UserPromptSubmit",
            "cwd": laptop.home.join(directory),
            "prompt": "How often does the checkout retry refunds?",
        });
        fs::write(&input, hook.to_string()).unwrap();
        let output = laptop
            .command("recall")
            .stdin(fs::File::open(input).unwrap())
            .output()
            .unwrap();
        assert_eq!(
            String::from_utf8_lossy(&output.stdout).contains("Retries"),
            is_shown,
            "{directory}"
        );
    }
}
