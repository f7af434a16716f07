//! Three people with two machines each share a memory through `sshd`, and through
//! `git http-backend` over TLS. Each machine has a route only to the server.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

use serde_json::Value;

use super::hosts::{Host, Networks};
use crate::remotes::{Repository, cluster_key, only_subdirectory};
use crate::{Served, assert_installed, until};

const SSHD: &str = "/usr/sbin/sshd";
const SERVER: &str = "10.0.0.100";

/// A user's shell on a host.
struct Account {
    host: Host,
    home: PathBuf,
}

impl Account {
    fn client(networks: &Networks, number: usize, server: &Path) -> Self {
        let host = Host::new(networks, number);
        host.remove_addresses();
        host.ip("link del docker0");
        host.ip(&format!("addr add 10.0.0.{number}/32 dev eth0"));
        host.ip(&format!("route add {SERVER} dev eth0"));

        let home = server.join(format!("home-{number}"));
        fs::create_dir(&home).unwrap();
        let server = server.display();
        let configuration = format!(
            "[core]\nsshCommand = ssh -F none -i {server}/user -o UserKnownHostsFile=$HOME/known_hosts\n\
             [http]\nsslCAInfo = {server}/tls.crt\n[credential]\nhelper = store\n"
        );
        fs::write(home.join(".gitconfig"), configuration).unwrap();
        let account = Self { host, home };
        account.run(&format!("echo {SERVER} $(cat ../host.pub) > known_hosts"));
        account.run(&format!(
            "echo https://member:password@{SERVER} > .git-credentials"
        ));
        account
    }

    fn command(&self, line: &str) -> Command {
        let program = Path::new(env!("CARGO_BIN_EXE_consilience"))
            .parent()
            .unwrap();
        let path = format!("{}:{}", program.display(), env::var("PATH").unwrap());
        let mut command = self.host.command();
        command
            .args(["sh", "-ec", line])
            .current_dir(&self.home)
            .stdin(Stdio::null());
        command
            .env_clear()
            .env("PATH", path)
            .env("HOME", &self.home)
            .env("CONSILIENCE_STORE", "store");
        command
    }

    fn run(&self, line: &str) -> String {
        let output = self.command(line).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap().trim().into()
    }

    fn shop(&self, arguments: &str) -> String {
        self.run(&format!("consilience --memory shop {arguments}"))
    }

    fn team_key(&self) -> [u8; 32] {
        cluster_key(&only_subdirectory(&self.home.join("store/shared")))
    }
}

fn sync_in_turn(machines: &[Account]) {
    for machine in machines.iter().chain(machines) {
        machine.run("consilience sync");
    }
}

/// `daemon` starts the server, and `base` gives the start of its URLs. Without credentials, git
/// must fail with `refusal`.
fn share_through(daemon: &str, base: impl Fn(&Path) -> String, refusal: &str) {
    assert_installed(SSHD);
    assert_installed("openssl");
    let networks = Networks::new();
    let directory = tempfile::tempdir().unwrap();
    let server = Account {
        host: Host::new(&networks, 100),
        home: directory.path().into(),
    };
    server.run(&format!(
        "ssh-keygen -q -t ed25519 -N '' -f host; ssh-keygen -q -t ed25519 -N '' -f user
         openssl req -x509 -newkey rsa:2048 -nodes -keyout tls.key -out tls.crt -subj /CN=git \
             -addext subjectAltName=IP:{SERVER}"
    ));
    let process = server
        .command(daemon)
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let _daemon = Served {
        process,
        ready: Value::Null,
    };
    until("the server listens", || {
        server.run("ss -ltn").contains(SERVER)
    });

    let base = base(&server.home);
    let team = Repository::create(&server.home, "team");
    let machines =
        [1, 2, 3, 4, 5, 6].map(|number| Account::client(&networks, number, &server.home));
    let [anna, anna_2, bob, bob_2, carl, carl_2] = &machines;
    anna.run("consilience share shop --as anna");
    anna.shop(&format!("remote add {base}/team.git"));
    let ticket = anna.run("consilience share shop");
    for (name, first, second) in [
        ("anna", anna, anna_2),
        ("bob", bob, bob_2),
        ("carl", carl, carl_2),
    ] {
        if name != "anna" {
            first.run(&format!("consilience join {ticket} --as {name} --yes"));
        }
        Repository::create(&server.home, name);
        first.run(&format!("consilience remember private-canary of {name}"));
        first.run(&format!("consilience remote add {base}/{name}.git --yes"));
        second.run(&format!(
            "consilience join {} --yes",
            first.run("consilience invite")
        ));
    }

    for (number, machine) in machines.iter().enumerate() {
        machine.shop(&format!(
            "remember --about Shelf{number} Holds crate {number}"
        ));
    }
    anna.shop("remember --about Checkout Retries payments twice");
    carl_2.shop("remember --about Door Opens with erased-canary");
    sync_in_turn(&machines);
    let old_key = anna.team_key();
    assert!(team.plaintext(&[old_key]).contains("erased-canary"));

    bob.shop("correct 'payments twice' 'Retries payments thrice' --yes");
    anna_2.shop("correct 'payments twice' 'Never retries payments' --yes");
    bob_2.shop("remove --about Door --erase --yes");
    let ticket = anna.run("consilience share shop --remove carl --yes");
    bob.run(&format!("consilience join {ticket}"));
    anna.shop("remember --about Plan After the removal");
    carl.run("! consilience sync");
    sync_in_turn(&machines[..4]);

    for machine in &machines[1..4] {
        assert_eq!(machine.shop("root"), anna.shop("root"));
    }
    assert_eq!(bob.run("consilience root"), bob_2.run("consilience root"));
    assert!(!carl.shop("dump").contains("thrice"));
    let text = team.plaintext(&[old_key, anna.team_key()]);
    assert!(
        ["Holds crate 5", "thrice", "Never retries"]
            .iter()
            .all(|kept| text.contains(kept))
    );
    assert!(!text.contains("erased-canary") && !text.contains("private-canary"));

    // In a terminal, git would now ask for a password, and ssh whether to trust the host.
    let output =
        anna.run("rm known_hosts .git-credentials; script -qc 'consilience sync' /dev/null");
    assert!(
        output.contains(refusal) && !output.contains("yes/no"),
        "{output}"
    );
}

#[test]
#[ignore = "needs root, iproute2, OpenSSH and OpenSSL"]
fn a_team_that_is_never_online_together_syncs_over_ssh() {
    // `ip netns exec` has made a mount namespace. An empty home keeps the login shell fast.
    let daemon = format!(
        "mount -t tmpfs none /run; mkdir /run/sshd
         exec {SSHD} -D -f /dev/null -h $HOME/host -o ListenAddress={SERVER} -o StrictModes=no \
             -o AuthorizedKeysFile=$HOME/user.pub -o PasswordAuthentication=no \
             -o KexAlgorithms=curve25519-sha256 -o SetEnv=HOME=$HOME"
    );
    share_through(
        &daemon,
        |home| format!("root@{SERVER}:{}", home.display()),
        "Host key verification failed",
    );
}

#[test]
#[ignore = "needs root, iproute2, OpenSSH and OpenSSL"]
fn a_team_that_is_never_online_together_syncs_over_https() {
    let daemon = concat!(
        "exec python3 '",
        env!("CARGO_MANIFEST_DIR"),
        "/../../tests/cli/machines/git_server.py'"
    );
    share_through(
        daemon,
        |_| format!("https://{SERVER}"),
        "terminal prompts disabled",
    );
}
