//! Simulated hosts with realistic networking: wired, wireless and container networks, with IPv4 and
//! IPv6.

use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::json;

/// The interfaces of each host. Each one reaches all other hosts through a bridge of the same name.
pub const INTERFACES: [&str; 2] = ["eth0", "wlan0"];

fn ip(args: &str) -> Result<String, String> {
    let output = Command::new("ip").args(args.split_whitespace()).output();
    let output = output.map_err(|error| format!("ip: {error}"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    if !output.status.success() {
        return Err(format!("ip {args}: {errors}"));
    }
    Ok(String::from_utf8(output.stdout).unwrap())
}

/// A network namespace that is deleted on drop.
struct Namespace(String);

impl Namespace {
    fn new() -> Self {
        static COUNT: AtomicUsize = AtomicUsize::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let name = format!("consilience-{}-{number}", std::process::id());
        if let Err(why) = ip(&format!("netns add {name}")) {
            panic!("this test needs Linux, root and iproute2: {why}");
        }
        Self(name)
    }

    fn ip(&self, args: &str) -> String {
        ip(&format!("-n {} {args}", self.0)).unwrap()
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        // Deleting the namespace also deletes its interfaces.
        let _ = ip(&format!("netns del {}", self.0));
    }
}

/// The networks between the hosts.
pub struct Networks(Namespace);

impl Networks {
    pub fn new() -> Self {
        let networks = Self(Namespace::new());
        for interface in INTERFACES {
            networks
                .0
                .ip(&format!("link add name {interface} type bridge"));
            networks.0.ip(&format!("link set {interface} up"));
        }
        networks
    }

    /// Disconnects a host from one network (`down`), or connects it again (`up`).
    pub fn set_link(&self, host: &Host, interface: &str, state: &str) {
        self.0
            .ip(&format!("link set {} {state}", host.port(interface)));
    }

    /// Like [`Networks::set_link`], but for all networks.
    pub fn set_links(&self, host: &Host, state: &str) {
        for interface in &INTERFACES {
            self.set_link(host, interface, state);
        }
    }

    /// Simulates a tunnel in front of a host that silently drops packets above the given size.
    pub fn add_tunnel(&self, host: &Host, bytes: usize) {
        for interface in INTERFACES {
            let port = host.port(interface);
            self.0.ip(&format!("link add name {port}-far type bridge"));
            self.0.ip(&format!("link set {port}-far up"));
            self.0.ip(&format!("link set {port} master {port}-far"));
            let mtu = format!("mtu {bytes}");
            self.0.ip(&format!(
                "link add {port}-1 {mtu} type veth peer name {port}-2 {mtu}"
            ));
            self.0
                .ip(&format!("link set {port}-1 master {port}-far up"));
            self.0
                .ip(&format!("link set {port}-2 master {interface} up"));
        }
    }

    /// The number of bytes that a host has sent and received.
    pub fn traffic(&self, host: &Host) -> u64 {
        let bytes = |interface| {
            let link = json(
                &self
                    .0
                    .ip(&format!("-stats -json link show {}", host.port(interface))),
            );
            let count = |way: &str| link[0]["stats64"][way]["bytes"].as_u64().unwrap();
            count("rx") + count("tx")
        };
        INTERFACES.map(bytes).iter().sum()
    }
}

/// A host that is attached to all networks.
pub struct Host {
    /// The last component of the host's initial IP addresses.
    pub number: usize,
    namespace: Namespace,
}

impl Host {
    pub fn new(networks: &Networks, number: usize) -> Self {
        let host = Self {
            number,
            namespace: Namespace::new(),
        };
        host.ip("link set lo up");
        for interface in INTERFACES {
            let port = host.port(interface);
            let name = &host.namespace.0;
            // By default, several packets can be coalesced into one that bypasses the MTU.
            let end = format!("name {interface} netns {name} gso_max_segs 1");
            networks
                .0
                .ip(&format!("link add {port} type veth peer {end}"));
            networks
                .0
                .ip(&format!("link set {port} master {interface} up"));
            host.ip(&format!("link set {interface} up"));
        }
        host.set_addresses(number);
        host.add_containers();
        host
    }

    pub fn ip(&self, args: &str) -> String {
        self.namespace.ip(args)
    }

    /// A command that runs on this host.
    pub fn command(&self) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespace.0]);
        command
    }

    /// Like [`Host::command`], for a process that may not use netlink, which `ip` needs.
    #[cfg(target_os = "linux")]
    pub fn command_without_netlink(&self) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/{}", self.namespace.0));
        command
    }

    /// The bridge-side end of one of this host's links.
    fn port(&self, interface: &str) -> String {
        format!("{interface}-{}", self.number)
    }

    /// Docker's bridge has the same address on every machine.
    fn add_containers(&self) {
        self.ip("link add docker0 type bridge");
        self.ip("link set docker0 up");
        self.ip("addr add 172.17.0.1/16 dev docker0");
        self.ip("link add veth0 type veth peer name container");
        self.ip("link set veth0 master docker0 up");
        self.ip("link set container up");
    }

    /// Adds container networks, each with an IPv4 and an IPv6 address.
    pub fn add_container_networks(&self, count: usize) {
        for network in 0..count {
            self.ip(&format!("addr add 172.18.{network}.1/24 dev docker0"));
            self.ip(&format!("addr add fd18:{network}::1/64 dev docker0 nodad"));
        }
    }

    /// Gives the host new addresses in all networks, ending in the given number.
    pub fn set_addresses(&self, number: usize) {
        self.remove_addresses();
        for (network, interface) in INTERFACES.iter().enumerate() {
            self.ip(&format!(
                "addr add 10.0.{network}.{number}/24 dev {interface}"
            ));
            self.ip(&format!(
                "addr add fd00:{network}::{number}/64 dev {interface} nodad"
            ));
            // Without a default route, there is no multicast, which mDNS needs.
            let route = format!("dev {interface} metric {}", 100 * (network + 1));
            self.ip(&format!(
                "route replace default via 10.0.{network}.254 {route}"
            ));
            self.ip(&format!(
                "route replace default via fd00:{network}::fe {route}"
            ));
        }
    }

    /// Removes every address through which another host can be reached.
    pub fn remove_addresses(&self) {
        for interface in INTERFACES {
            self.ip(&format!("addr flush dev {interface} scope global"));
        }
    }

    /// Removes the IPv4 addresses from all networks.
    pub fn remove_ipv4(&self) {
        for interface in INTERFACES {
            self.ip(&format!("-4 addr flush dev {interface}"));
        }
    }
}
