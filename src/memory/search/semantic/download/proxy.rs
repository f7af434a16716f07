//! Chooses the proxy for a download from the environment, as curl does.
//!
//! ureq's own reader prefers `ALL_PROXY`, and knows no address ranges. That of `hyper-util` bypasses
//! a proxy that it cannot parse, and returns credentials as a header, which ureq does not accept.

use std::env;
use std::net::IpAddr;

use ipnet::IpNet;
use ureq::http::Uri;
use ureq::{Proxy, ProxyProtocol};

use crate::error::{Error, ErrorKind, Result};

/// The variable for the scheme wins over `ALL_PROXY`. Fails rather than bypassing a SOCKS proxy.
pub fn for_url(url: &Uri) -> Result<Option<Proxy>> {
    let host = url.host().unwrap_or_default();
    if variable("no_proxy").is_some_and(|(_, list)| is_exempt(host, &list)) {
        return Ok(None);
    }
    let own = format!("{}_proxy", url.scheme_str().unwrap_or_default());
    let Some((name, value)) = variable(&own).or_else(|| variable("all_proxy")) else {
        return Ok(None);
    };

    let is_http =
        |proxy: &Proxy| matches!(proxy.protocol(), ProxyProtocol::Http | ProxyProtocol::Https);
    // The value can contain a password.
    let problem = format!("{name} is not an HTTP proxy: name one in {own}");
    Proxy::new(&value)
        .ok()
        .filter(is_http)
        .map(Some)
        .ok_or_else(|| Error::new(ErrorKind::Usage, problem))
}

/// Returns the spelling and the value of a variable. Lower case wins.
fn variable(name: &str) -> Option<(String, String)> {
    [name.to_owned(), name.to_uppercase()]
        .into_iter()
        .find_map(|name| {
            let value = env::var(&name).ok().filter(|value| !value.is_empty())?;
            Some((name, value))
        })
}

/// Whether a list of domains, addresses and address ranges covers `host`.
fn is_exempt(host: &str, list: &str) -> bool {
    let host = host.trim_matches(['[', ']']).to_lowercase();
    list.to_lowercase().split([',', ' ']).any(|entry| {
        let domain = entry.trim_start_matches(['*', '.']);
        let range = entry.parse::<IpNet>().ok().zip(host.parse::<IpAddr>().ok());
        entry == "*"
            || host == domain
            || host.ends_with(&format!(".{domain}"))
            || range.is_some_and(|(range, address)| range.contains(&address))
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn exemptions_cover_subdomains_and_ranges() {
        let hosts = ["cdn.example.org", "10.1.2.3", "[::1]", "anexample.org"];
        let exempt = hosts.map(|host| super::is_exempt(host, "10.0.0.0/8, example.org,::1"));
        assert_eq!(exempt, [true, true, true, false]);
    }
}
