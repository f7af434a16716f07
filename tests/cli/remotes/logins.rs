//! Tests for credentials in an HTTP URL, against servers that refuse every login.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::mpsc::{Receiver, channel};
use std::thread;

use super::{Machine, World};

const REFUSAL: &str = "401 Unauthorized\r\nWWW-Authenticate: Basic realm=\"git\"";
/// A helper of the user that logs its calls, and knows the password `saved`.
const HELPER: &str =
    "[credential]\nhelper = \"!f() { echo $1 >> ~/calls; echo password=saved; }; f\"\n";

/// Answers every request with this status and headers. Reports the logins, in Base64.
fn server(response: String) -> (SocketAddr, Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (sender, logins) = channel();
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let lines = BufReader::new(&stream).lines().map(Result::unwrap);
            for line in lines.take_while(|line| !line.is_empty()) {
                if let Some(login) = line.strip_prefix("Authorization: Basic ") {
                    sender.send(login.to_owned()).unwrap();
                }
            }
            let end = "Content-Length: 0\r\nConnection: close\r\n\r\n";
            write!(stream, "HTTP/1.1 {response}\r\n{end}").unwrap();
        }
    });
    (address, logins)
}

/// Adds a remote, which contacts it. Returns the arguments of all of git's processes.
fn contact(machine: &Machine, url: &str) -> String {
    let [settings, trace] = [".gitconfig", "trace"].map(|name| machine.home.join(name));
    fs::write(settings, HELPER).unwrap();
    let mut command = machine.command(&format!("remote add {url} --yes"));
    command.env("GIT_TRACE2", &trace).env("no_proxy", "*");
    command.env("GIT_TRACE2_REDACT", "0");
    command.env_remove("GIT_ASKPASS").output().unwrap();
    fs::read_to_string(trace).unwrap()
}

#[test]
fn a_token_reaches_the_server_but_no_argument_and_no_helper() {
    for (credentials, expected) in [
        // ada:t0ken+&=@'$x
        ("ada:t0ken+&=%40'$x", "YWRhOnQwa2VuKyY9QCckeA=="),
        // git:t0ken
        (":t0ken", "Z2l0OnQwa2Vu"),
    ] {
        let world = World::new();
        let laptop = world.machine("laptop");
        let (address, logins) = server(REFUSAL.into());

        let arguments = contact(&laptop, &format!("http://{credentials}@{address}/a.git"));
        assert!(arguments.contains("remote-http"), "{arguments}");
        assert!(!arguments.contains("t0ken"), "{arguments}");
        assert_eq!(logins.try_recv().unwrap(), expected);
        assert!(!laptop.home.join("calls").exists());
    }
}

#[test]
fn a_name_alone_is_tried_as_a_token_and_then_with_the_saved_password() {
    let world = World::new();
    let laptop = world.machine("laptop");
    let (address, logins) = server(REFUSAL.into());

    let arguments = contact(&laptop, &format!("http://t0ken@{address}/a.git"));
    assert!(!arguments.contains("t0ken"), "{arguments}");
    let logins: Vec<String> = logins.try_iter().take(2).collect();
    // "t0ken:" and "t0ken:saved"
    assert_eq!(logins, ["dDBrZW46", "dDBrZW46c2F2ZWQ="]);
}

#[test]
fn a_token_does_not_follow_a_redirect_to_another_server() {
    let world = World::new();
    let laptop = world.machine("laptop");
    let (other, logins) = server(REFUSAL.into());
    let target = format!("http://{other}/a.git/info/refs?service=git-upload-pack");
    let (address, _logins) = server(format!("302 Found\r\nLocation: {target}"));

    let arguments = contact(&laptop, &format!("http://ada:t0ken@{address}/a.git"));
    assert!(!arguments.contains("t0ken"), "{arguments}");
    // Git asks the user's own helper about that server, and then lacks a name.
    assert!(laptop.home.join("calls").exists());
    assert_eq!(logins.try_recv().ok(), None);
}
