//! A node under the defaults and restrictions of systemd, which these tests imitate.

use std::fs::{self, File};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::machines::hosts::{Host, Networks};
use crate::monitoring::{TOKEN, get};
use crate::{Served, consilience, fails, ok, run, until};

#[test]
fn a_unit_names_files_by_absolute_paths() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path().canonicalize().unwrap();
    let line = "service -- --cluster-key a=key --exchange=shared --name shared";
    let mut command = consilience(&folder);
    let output = command.args(line.split(' ')).current_dir(&folder).output();
    let unit = String::from_utf8(output.unwrap().stdout).unwrap();

    let at = folder.display();
    let expected = format!(r#""{at}/a=key" "--exchange" "{at}/shared" "--name" "shared""#);
    assert!(unit.contains(&expected), "{unit}");
    for missing in ["", "--no-mdns"] {
        fails(&folder, 2, &["service", "--", "--cluster-key", missing]);
    }
}

#[test]
fn a_service_has_the_options_from_variables_but_not_the_token() {
    for manager in ["--systemd", "--launchd", "--startup"] {
        for typed in [&[][..], &["--http-token", TOKEN]] {
            let mut command = consilience(Path::new("store"));
            command
                .args(["service", manager, "--", "--http", "9747"])
                .args(typed);
            command.envs([
                ("CONSILIENCE_REPLICA", "node-0"),
                ("CONSILIENCE_HTTP_TOKEN", TOKEN),
            ]);
            let output = command.output().unwrap();
            let [file, advice] =
                [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
            assert!(
                file.contains("--replica") && file.contains("node-0"),
                "{file}"
            );
            assert_eq!(file.contains("service.env"), manager != "--startup");
            assert!(advice.contains("CONSILIENCE_HTTP_TOKEN") && !(file + &advice).contains(TOKEN));
        }
    }
}

#[test]
fn a_token_may_end_with_a_line_break() {
    let folder = tempfile::tempdir().unwrap();
    let options = ["--http", "0", "--http-token", &format!("{TOKEN}\n")];
    let served = Served::start(&folder.path().join("store"), &options);
    assert_eq!(get(&served, &format!("/metrics?token={TOKEN}")).0, 200);
}

/// By default, systemd gives up after 5 starts in 10 seconds.
#[test]
fn a_unit_that_keeps_failing_never_reaches_the_start_limit() {
    let unit = ok(Path::new("store"), &["service"]);
    let pause = unit
        .lines()
        .find_map(|line| line.strip_prefix("RestartSec="));
    assert!(5 * pause.unwrap().parse::<u32>().unwrap() > 10);
}

#[test]
fn only_a_log_level_hides_warnings() {
    // A conflicted copy of a file of the store causes a warning.
    let log_with = |filter: &str| {
        let store = tempfile::tempdir().unwrap();
        ok(store.path(), &["cite", "tea", "episode"]);
        std::fs::write(store.path().join("FORMAT (conflicted copy)"), "").unwrap();
        let mut command = consilience(store.path());
        command.args(["get", "tea"]);
        let output = command.env("CONSILIENCE_LOG", filter).output().unwrap();
        String::from_utf8(output.stderr).unwrap()
    };

    for filter in ["", " ", "warning", "sled=error", "a=b"] {
        assert!(log_with(filter).contains("WARN"), "{filter:?}");
    }
    for filter in ["error", "off", "consilience=error"] {
        assert!(!log_with(filter).contains("WARN"), "{filter}");
    }
    assert!(log_with("a=b").contains("CONSILIENCE_LOG=a=b"));
}

/// Has the effect of `RestrictAddressFamilies=~AF_NETLINK`.
fn forbid_netlink(command: &mut Command) {
    const LOAD: u16 = 0x20;
    const SKIP_UNLESS_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;
    // Offsets in `seccomp_data`.
    const CALL: u32 = 0;
    const FIRST_ARGUMENT: u32 = 16;

    let refusal = libc::SECCOMP_RET_ERRNO | libc::EAFNOSUPPORT.cast_unsigned();
    let mut filter = [
        (LOAD, CALL, 0),
        (SKIP_UNLESS_EQUAL, libc::SYS_socket.try_into().unwrap(), 3),
        (LOAD, FIRST_ARGUMENT, 0),
        (SKIP_UNLESS_EQUAL, libc::AF_NETLINK.cast_unsigned(), 1),
        (RETURN, refusal, 0),
        (RETURN, libc::SECCOMP_RET_ALLOW, 0),
    ]
    .map(|(code, k, jf)| libc::sock_filter { code, jt: 0, jf, k });
    let len = filter.len().try_into().unwrap();
    let mode = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);

    // SAFETY: the closure does not allocate, and the filter outlives the call.
    #[allow(unsafe_code)]
    unsafe {
        command.pre_exec(move || {
            let filter = filter.as_mut_ptr();
            let program = libc::sock_fprog { len, filter };
            match libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program) {
                0 => Ok(()),
                _ => Err(io::Error::last_os_error()),
            }
        });
    }
}

#[test]
#[ignore = "needs root and iproute2"]
fn a_node_without_netlink_is_reachable_on_every_interface() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name| folder.path().join(name);
    let networks = Networks::new();
    let [server, client] = [1, 2].map(|number| Host::new(&networks, number));
    let serve = |host: &Host, store| {
        let mut command = host.command_without_netlink();
        command
            .arg(env!("CARGO_BIN_EXE_consilience"))
            .current_dir(&folder);
        command.args([
            "--store",
            store,
            "serve",
            "--cluster-key",
            "key",
            "--no-mdns",
        ]);
        forbid_netlink(&mut command);
        command
    };

    let log = File::create(path("log")).unwrap();
    let _server = Served::run(&mut serve(&server, "server"), log.into());
    assert!(
        fs::read_to_string(path("log"))
            .unwrap()
            .contains("AF_NETLINK")
    );
    ok(&path("server"), &["cite", "tea", "episode"]);

    // The default route uses neither address.
    for (store, peer) in [
        ("4", "/ip4/10.0.1.1/tcp/4747"),
        ("6", "/ip6/fd00:1::1/tcp/4747"),
    ] {
        let options = ["--listen", "/ip4/0.0.0.0/tcp/0", "--peer", peer];
        let _client = Served::run(serve(&client, store).args(options), Stdio::null());
        until("the client has synced", || {
            run(&path(store), &["get", "tea"]).status.success()
        });
    }
}
