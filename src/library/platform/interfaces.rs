//! Lists the IP addresses of this machine without a netlink socket, which a sandbox may forbid.

use std::fs;
use std::net::{IpAddr, Ipv6Addr};

/// The addresses of all interfaces, in any order and with repetitions. Empty without Linux's
/// `/proc/net`.
pub fn interface_ips() -> Vec<IpAddr> {
    let read = |name| fs::read_to_string(format!("/proc/net/{name}")).unwrap_or_default();

    // A line such as `|-- 192.0.2.1` is followed by one for each route to that address.
    let mut ips = Vec::new();
    let mut destination: Option<IpAddr> = None;
    for line in read("fib_trie").lines().map(str::trim) {
        if let Some(ip) = line.strip_prefix("|-- ") {
            destination = ip.parse().ok();
        } else if line == "/32 host LOCAL" {
            ips.extend(destination);
        }
    }

    for line in read("if_inet6").lines() {
        let digits = line.split(' ').next().unwrap_or_default();
        if let Ok(bits) = u128::from_str_radix(digits, 16) {
            ips.push(Ipv6Addr::from(bits).into());
        }
    }
    ips
}
