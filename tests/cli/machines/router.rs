//! Machines behind a simulated home router, and one elsewhere.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Lines};
use std::path::Path;
use std::process::{Child, ChildStdout, Stdio};
use std::time::{Duration, SystemTime};

use super::{Machine, SERVE_WITHOUT_MDNS, connect, machines, until};

/// The router's external address, from a range for documentation.
const PUBLIC: &str = "203.0.113.1";
const DEFAULT_ADDRESS: &str = "/ip4/203.0.113.1/tcp/4747";

/// A running `router.py`.
struct Router {
    process: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Router {
    /// Moves `homes` into a home network that only `router` connects to the outside.
    fn wire(router: &Machine, homes: &[&Machine]) {
        router.host.remove_addresses();
        router.host.ip("addr add 192.168.7.1/24 dev wlan0");
        router.host.ip(&format!("addr add {PUBLIC}/24 dev eth0"));
        for home in homes {
            home.host.remove_addresses();
            home.host.ip(&format!(
                "addr add 192.168.7.{}/24 dev wlan0",
                home.host.number
            ));
            home.host.ip("route add default via 192.168.7.1");
        }
    }

    /// `arguments` are the external address to report, then the options of `router.py`.
    fn start(machine: &Machine, arguments: &[&str]) -> Self {
        let script =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/cli/machines/router.py");
        let mut command = machine.host.command();
        command
            .arg("python3")
            .arg(script)
            .arg("192.168.7.1")
            .args(arguments);
        let mut process = command.stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(process.stdout.take().unwrap()).lines();
        let mut router = Self { process, output };
        assert_eq!(router.next_line(), "ready");
        router
    }

    fn next_line(&mut self) -> String {
        self.output.next().unwrap().unwrap()
    }

    /// Stops the router, and returns each change of its mapping table.
    fn changes(mut self) -> Vec<String> {
        self.process.kill().unwrap();
        self.output.by_ref().map(Result::unwrap).collect()
    }
}

impl Drop for Router {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Starts `serve --router` with extra environment variables, and returns its report.
fn serve_with(home: &mut Machine, environment: &str) -> String {
    let log = home.folder.path().join("log");
    File::create(&log).unwrap();
    let unset = "-u http_proxy -u HTTP_PROXY -u all_proxy -u ALL_PROXY -u no_proxy -u NO_PROXY";
    home.serve(&format!(
        "env {unset} {environment} {SERVE_WITHOUT_MDNS} --router"
    ));

    let mut report = None;
    until("the node reports on the router", || {
        let log = fs::read_to_string(&log).unwrap();
        report = log
            .split_inclusive('\n')
            .filter(|line| line.ends_with('\n'))
            .find(|line| line.contains("cannot open port") || line.contains("reach this node at"))
            .map(String::from);
        report.is_some()
    });
    report.unwrap()
}

/// Starts `serve --router`, and returns the public address.
fn open_port(home: &mut Machine) -> String {
    let report = serve_with(home, "");
    fs::read_to_string(home.folder.path().join("memories/router.address")).expect(&report)
}

fn stop(machine: &mut Machine) {
    machine.signal("-TERM");
    assert!(machine.node.take().unwrap().wait().unwrap().success());
}

fn has_pattern(machine: &Machine, id: &str) -> bool {
    machine
        .output(&format!("consilience --store memories get {id}"))
        .0
        .status
        .success()
}

fn join_from_elsewhere(home: &Machine, away: &mut Machine) {
    away.host.remove_addresses();
    away.host.ip("addr add 203.0.113.9/24 dev eth0");
    home.run("consilience --store memories cite from-home 1");
    let ticket = home.run("consilience --store memories invite");
    away.run(&format!("consilience --store memories join {ticket}"));
    away.serve(SERVE_WITHOUT_MDNS);
    until("the other machine has the pattern", || {
        has_pattern(away, "from-home")
    });
}

fn ticket_has_public_address(home: &Machine) -> bool {
    let (output, errors) = home.output("consilience --store memories invite");
    assert!(output.status.success(), "{errors}");
    !errors.contains("only machines on the same network")
}

#[test]
#[ignore = "needs root and iproute2"]
fn a_machine_behind_a_router_can_be_joined_from_elsewhere() {
    let (_networks, mut machines) = machines(3);
    let [router, home, away] = &mut machines[..] else {
        unreachable!()
    };
    Router::wire(router, &[home]);
    let router = Router::start(router, &[PUBLIC]);

    assert_eq!(open_port(home), DEFAULT_ADDRESS);
    join_from_elsewhere(home, away);

    stop(home);
    assert!(!home.folder.path().join("memories/router.address").exists());
    assert_eq!(
        router.changes(),
        ["AddPortMapping 4747", "DeletePortMapping 4747"]
    );
}

#[test]
#[ignore = "needs root and iproute2"]
fn a_second_machine_in_one_home_gets_another_port_and_keeps_it() {
    let (_networks, mut machines) = machines(4);
    let [router, first, second, away] = &mut machines[..] else {
        unreachable!()
    };
    Router::wire(router, &[first, second]);
    let _router = Router::start(router, &[PUBLIC]);

    assert_eq!(open_port(first), DEFAULT_ADDRESS);
    let address = open_port(second);
    assert_ne!(address, DEFAULT_ADDRESS);
    join_from_elsewhere(second, away);

    stop(first);
    stop(second);
    assert_eq!(open_port(second), address);
}

#[test]
#[ignore = "needs root and iproute2"]
fn each_kind_of_wan_service_opens_the_port() {
    let (_networks, mut machines) = machines(2);
    let [router, home] = &mut machines[..] else {
        unreachable!()
    };
    Router::wire(router, &[home]);

    for service in ["WANPPPConnection:1", "WANIPConnection:2"] {
        let _router = Router::start(router, &[PUBLIC, "--service", service]);
        assert_eq!(open_port(home), DEFAULT_ADDRESS, "{service}");
        stop(home);
    }
}

#[test]
#[ignore = "needs root and iproute2"]
fn a_permanent_mapping_is_reused_after_a_crash_and_removed_on_exit() {
    let (_networks, mut machines) = machines(2);
    let [router, home] = &mut machines[..] else {
        unreachable!()
    };
    Router::wire(router, &[home]);
    let router = Router::start(router, &[PUBLIC, "--permanent-only", "--no-renewal"]);

    let report = serve_with(home, "");
    assert!(
        report.contains(DEFAULT_ADDRESS) && report.contains("permanent"),
        "{report}"
    );
    home.kill();
    assert_eq!(open_port(home), DEFAULT_ADDRESS);

    stop(home);
    assert_eq!(
        router.changes(),
        ["AddPortMapping 4747", "DeletePortMapping 4747"]
    );
}

#[test]
#[ignore = "needs root and iproute2"]
fn a_router_without_a_public_address_leads_to_useful_advice() {
    let (_networks, mut machines) = machines(2);
    let [router, home] = &mut machines[..] else {
        unreachable!()
    };
    Router::wire(router, &[home]);

    for (external, advice) in [
        ("0.0.0.0", "no public IPv4 address"),
        ("", "no public IPv4 address"),
        ("192.0.0.2", "Port forwarding cannot help"),
        ("100.64.1.1", "Port forwarding cannot help"),
        ("192.168.1.2", "forward this TCP port on both"),
    ] {
        let router = Router::start(router, &[external]);
        let report = serve_with(home, "");
        assert!(
            report.contains(advice) && report.contains("third machine"),
            "{report}"
        );
        assert!(!ticket_has_public_address(home), "{external}");
        home.kill();
        assert!(router.changes().is_empty(), "{external}");
    }
}

#[test]
#[ignore = "needs root and iproute2"]
fn a_failed_router_discovery_names_the_likely_cause() {
    let (_networks, mut machines) = machines(3);
    let [router, proxied, alone] = &mut machines[..] else {
        unreachable!()
    };
    Router::wire(router, &[proxied]);
    let _router = Router::start(router, &[PUBLIC]);
    // Nothing listens on this port in the machine's network namespace.
    let proxy = "http_proxy=http://127.0.0.1:3128";

    // Both searches have to time out, so they run concurrently.
    std::thread::scope(|scope| {
        scope.spawn(|| {
            alone.host.ip("link set wlan0 down");
            let report = serve_with(alone, "");
            assert!(
                report.contains("no router answered the UPnP search"),
                "{report}"
            );
        });
        let report = serve_with(proxied, proxy);
        assert!(
            report.contains("http_proxy") && report.contains("no_proxy='*'"),
            "{report}"
        );
    });

    proxied.kill();
    let report = serve_with(proxied, &format!("{proxy} no_proxy=*"));
    assert!(report.contains(DEFAULT_ADDRESS), "{report}");
}

#[test]
#[ignore = "needs root and iproute2"]
fn tickets_omit_the_address_that_a_killed_node_left_behind() {
    let (_networks, mut machines) = machines(2);
    let [router, home] = &mut machines[..] else {
        unreachable!()
    };
    Router::wire(router, &[home]);
    let _router = Router::start(router, &[PUBLIC]);
    open_port(home);
    assert!(ticket_has_public_address(home));

    // An address is only valid until its lease ends.
    let store = home.folder.path().join("memories");
    let file = File::options()
        .write(true)
        .open(store.join("router.address"))
        .unwrap();
    file.set_modified(SystemTime::now() - Duration::from_hours(2))
        .unwrap();
    assert!(!ticket_has_public_address(home));
    file.set_modified(SystemTime::now()).unwrap();
    assert!(ticket_has_public_address(home));

    home.kill();
    assert!(!ticket_has_public_address(home));
    home.serve(SERVE_WITHOUT_MDNS);
    assert!(!ticket_has_public_address(home));
    fs::remove_file(store.join("router.lock")).unwrap();
    assert!(!ticket_has_public_address(home));
}

#[test]
#[ignore = "needs root and iproute2"]
fn machines_that_cannot_reach_each_other_sync_through_a_third() {
    let (_networks, mut machines) = machines(3);
    for (machine, address) in machines[1..]
        .iter()
        .zip(["10.0.0.2/24 dev eth0", "10.0.1.3/24 dev wlan0"])
    {
        machine.host.remove_addresses();
        machine.host.ip(&format!("addr add {address}"));
    }
    connect(&mut machines, SERVE_WITHOUT_MDNS);
    let [third, first, second] = &mut machines[..] else {
        unreachable!()
    };

    first.run("consilience --store memories cite relayed 1");
    until("the write arrives", || has_pattern(second, "relayed"));
    until("the second machine has the address of the first", || {
        second
            .run("consilience --store memories peers")
            .contains("10.0.0.2")
    });

    // After a restart without the first machine, no heartbeat can replace the state shown below.
    stop(first);
    stop(second);
    stop(third);
    third.serve(SERVE_WITHOUT_MDNS);
    second.serve(SERVE_WITHOUT_MDNS);
    let shows = |state: &str, has_hint: bool| {
        let (output, errors) = second.output("consilience --store memories peers");
        String::from_utf8(output.stdout).unwrap().contains(state)
            && errors.contains("through a third") == has_hint
    };
    until("`peers` mentions the indirect route", || {
        shows("never reached directly", true)
    });
    third.kill();
    until("the hint disappears with the third member", || {
        shows("never reached  ", false)
    });
}
