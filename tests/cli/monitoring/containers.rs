//! Runs the manual's settings for containers, in Linux namespaces.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Stdio;

use super::TOKEN;
use crate::machines::hosts::{Host, Networks};
use crate::{Served, ok, until};

const PAGE: &str = include_str!("../../../docs/operations/containers.md");

fn block(language: &str) -> &'static str {
    let (_, rest) = PAGE.split_once(&format!("```{language}\n")).unwrap();
    rest.split_once("```").unwrap().0
}

/// Starts a node with an empty volume, and makes its name resolve.
fn start(folder: &Path, host: &Host, name: &str) -> Served {
    fs::create_dir_all(folder.join(name).join("consilience")).unwrap();
    let hosts = File::options()
        .create(true)
        .append(true)
        .open(folder.join("hosts"));
    writeln!(hosts.unwrap(), "10.0.0.{} {name}", host.number).unwrap();

    let script = format!(
        "hostname {name}
        PATH=$(dirname \"$0\"):$PATH
        mount --bind hosts /etc/hosts
        mount --bind nsswitch /etc/nsswitch.conf
        mount --bind {name} /var/lib
        mount --no-mtab --bind --read-only run /run
        exec {}",
        block("sh")
    );
    let environment = block("ini")
        .replace("=NAME", &format!("={name}"))
        .replace("=TOKEN", &format!("={TOKEN}"));

    let mut command = host.command();
    command
        .args(["unshare", "--uts", "--pid", "--mount-proc", "--kill-child"])
        .args(["sh", "-ec", &script, env!("CARGO_BIN_EXE_consilience")])
        .envs(environment.lines().filter_map(|line| line.split_once('=')))
        .env("HOME", folder)
        .current_dir(folder);
    Served::run(&mut command, Stdio::inherit())
}

/// Returns the body of a response, followed by its status code.
fn get(host: &Host, path: &str) -> String {
    let mut curl = host.command();
    curl.args(["curl", "--noproxy", "*", "--write-out", "%{http_code}"])
        .arg(format!("http://10.0.0.{}:9747/{path}", host.number));
    String::from_utf8(curl.output().unwrap().stdout).unwrap()
}

#[test]
#[ignore = "needs root, iproute2 and curl"]
fn three_empty_containers_form_a_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    fs::create_dir_all(folder.join("run/secrets")).unwrap();
    fs::write(
        folder.join("run/secrets/cluster.key"),
        "5a".repeat(32) + "\n",
    )
    .unwrap();
    fs::write(folder.join("nsswitch"), "hosts: files\n").unwrap();
    let networks = Networks::new();
    let hosts = [1, 2, 3].map(|number| Host::new(&networks, number));

    let mut nodes = Vec::new();
    for (host, name) in hosts.iter().zip(["node-0", "node-1", "node-2"]) {
        nodes.push(start(folder, host, name));
        until("the probe passes", || get(host, "health") == "200");
        ok(
            &folder.join(name).join("consilience"),
            &["cite", name, "episode"],
        );
    }

    for host in &hosts {
        until("the node has all writes, and knows each address", || {
            let metrics = get(host, &format!("metrics?token={TOKEN}"));
            let count = |state| metrics.matches(&format!("state=\"{state}\"")).count();
            metrics.contains("consilience_patterns{space=\"default\"} 3")
                && ["this node", "reached", "in sync"].map(count) == [1, 2, 2]
        });
        assert_eq!(get(host, "health"), "200");
    }
}
