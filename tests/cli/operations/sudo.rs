//! Root runs commands on the store of a service account.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, lchown, symlink};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use tempfile::TempDir;

use crate::{SERVE, Served, command_of, ok};

const SERVICE: u32 = 4242;

/// A directory of root, with the service's directory `data`, and `private`, which is closed to it.
struct Server(TempDir);

impl Server {
    fn new() -> Self {
        let server = Self(tempfile::tempdir().unwrap());
        for (name, mode) in [("", 0o755), ("data", 0o700), ("private", 0o700)] {
            fs::create_dir_all(server.path(name)).unwrap();
            fs::set_permissions(server.path(name), Permissions::from_mode(mode)).unwrap();
        }
        chown(server.path("data"), Some(SERVICE), Some(SERVICE)).expect("this test needs root");
        // Another process copies the file. Other threads fork, and would keep it busy.
        let mut copy = Command::new("cp");
        copy.arg(env!("CARGO_BIN_EXE_consilience"))
            .arg(server.path("program"));
        assert!(copy.status().unwrap().success());

        server.as_service("observe first --text first");
        server
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn command(&self, user: u32) -> Command {
        let mut command = command_of(&self.path("program"), &self.path("data/store"));
        let home = self.path(if user == SERVICE { "data" } else { "private" });
        command
            .uid(user)
            .gid(user)
            .env("HOME", home)
            .current_dir(&self.0);
        command
    }

    fn as_service(&self, line: &str) {
        succeeds(self.command(SERVICE), line);
    }

    fn as_root(&self, line: &str) {
        succeeds(self.command(0), line);
        assert_eq!(self.files_of_root("data"), "", "{line}");
    }

    fn serve(&self, user: u32) -> Served {
        Served::run(self.command(user).args(SERVE), Stdio::inherit())
    }

    fn files_of_root(&self, directory: &str) -> String {
        let mut find = Command::new("find");
        find.arg(self.path(directory))
            .args(["-uid", "0", "-o", "-gid", "0"]);
        String::from_utf8(find.output().unwrap().stdout).unwrap()
    }
}

fn succeeds(mut command: Command, line: &str) {
    let output = command.args(line.split(' ')).output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
}

#[test]
#[ignore = "needs root"]
fn root_leaves_no_files_in_a_stopped_store_even_if_it_is_killed() {
    let server = Server::new();
    for line in [
        "compact",
        "erase first --yes",
        "remember tea",
        "search tea",
        "repair",
    ] {
        server.as_root(line);
    }

    let node = server.serve(0);
    server.as_root("invite --rotate");
    server.as_service("compact");
    node.kill();
    assert_eq!(server.files_of_root("data"), "");

    fs::remove_dir_all(server.path("data/store/index")).unwrap();
    server.as_root("--store private/none status data/store");

    let _node = server.serve(SERVICE);
    server.as_service("observe second --text second");
}

#[test]
#[ignore = "needs root"]
fn a_running_service_can_use_the_remotes_that_root_adds() {
    let server = Server::new();
    let _node = server.serve(SERVICE);
    for (program, line) in [("mkdir", "folder"), ("git", "init --bare remote.git")] {
        let mut command = Command::new(program);
        let home = server.path("data");
        command
            .uid(SERVICE)
            .gid(SERVICE)
            .env("HOME", &home)
            .current_dir(home);
        succeeds(command, line);
    }

    let repository = server.path("data/remote.git");
    server.as_root("remote add data/folder --yes");
    server.as_root(&format!("remote add file://{} --yes", repository.display()));
    server.as_service("observe second --text second");
    server.as_service("sync");
}

#[test]
#[ignore = "needs root"]
fn root_keeps_its_access_and_its_own_files() {
    let server = Server::new();
    server.as_root("dump --output private/dump");
    server.as_root("mcp --export private/new/facts");
    server.as_root("load private/dump");
    for name in ["private/dump", "private/new", "private/new/facts"] {
        assert_eq!(server.path(name).metadata().unwrap().uid(), 0, "{name}");
    }

    fs::create_dir(server.path("private/folder")).unwrap();
    server.as_root("exchange private/folder");
    server.as_root("dump --output relative");
    assert_eq!(server.path("relative").metadata().unwrap().uid(), 0);

    fs::create_dir(server.path("data/backups")).unwrap();
    succeeds(server.command(0), "dump --output data/backups/dump");

    // On its host, the volume of a container is in a directory that only root may enter.
    let volume = server.path("private/volume");
    fs::rename(server.path("data/store"), &volume).unwrap();
    ok(&volume, &["compact"]);
    assert_eq!(server.files_of_root("private/volume"), "");
}

#[test]
#[ignore = "needs root"]
fn a_store_that_root_creates_in_the_volume_of_another_account_is_its_own() {
    let server = Server::new();
    let [volume, remote] = ["private/volume", "private/remote.git"].map(|name| server.path(name));
    fs::create_dir(&volume).unwrap();
    chown(&volume, Some(SERVICE), Some(SERVICE)).unwrap();
    let line = format!("init --bare {}", remote.display());
    succeeds(Command::new("git"), &line);

    ok(&volume, &["cite", "tea", "chat"]);
    let url = format!("file://{}", remote.display());
    ok(&volume, &["remote", "add", &url, "--yes"]);
    assert_eq!(volume.join("FORMAT").metadata().unwrap().uid(), 0);
}

#[test]
#[ignore = "needs root"]
fn links_of_the_service_do_not_lead_root_into_its_own_files() {
    let server = Server::new();
    let secret = server.path("private/secret");
    fs::write(&secret, "untouched").unwrap();
    fs::create_dir(server.path("data/folder")).unwrap();
    chown(server.path("data/folder"), Some(SERVICE), Some(SERVICE)).unwrap();

    for (link, target, line) in [
        ("data/backup", "private/secret", "dump --output data/backup"),
        (
            "data/store/last-exchange",
            "private/secret",
            "exchange data/folder",
        ),
        (
            "data/store/remotes",
            "private",
            "remote add data/folder --yes",
        ),
    ] {
        let link = server.path(link);
        let _ = fs::remove_dir_all(&link);
        symlink(server.path(target), &link).unwrap();
        lchown(&link, Some(SERVICE), Some(SERVICE)).unwrap();
        server.command(0).args(line.split(' ')).output().unwrap();
        assert_eq!(fs::read_to_string(&secret).unwrap(), "untouched", "{line}");
        assert_eq!(
            server.path("private").read_dir().unwrap().count(),
            1,
            "{line}"
        );
    }
}

#[test]
#[ignore = "needs root"]
fn root_still_uses_a_store_in_which_it_has_left_files_and_names_one() {
    let server = Server::new();
    chown(server.path("data/store/log"), Some(0), Some(0)).unwrap();

    let output = server.command(0).arg("compact").output().unwrap();
    let warning = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && warning.contains("data/store/log"),
        "{warning}"
    );
}

#[test]
#[ignore = "needs root"]
fn a_permission_error_names_the_path_its_owner_and_the_account() {
    let server = Server::new();
    let is_explained = |user, line: &str, path| {
        let output = server.command(user).args(line.split(' ')).output().unwrap();
        let message = String::from_utf8(output.stderr).unwrap();
        let owner = format!("{} belongs to user 0 (root)", server.path(path).display());
        assert!(
            !output.status.success() && message.contains(&owner),
            "{message}"
        );
        assert!(message.contains("acts as user 4242"), "{message}");
    };
    is_explained(0, "remote add ./private --yes", "private");
    let remotes = server.command(0).args(["remote"]).output().unwrap();
    assert!(
        remotes.status.success() && remotes.stdout.is_empty(),
        "{remotes:?}"
    );

    server.as_root("dump --all --output private/backup");
    fs::remove_dir_all(server.path("data/store")).unwrap();
    succeeds(server.command(0), "load private/backup");
    is_explained(SERVICE, "serve", "data/store");
}
