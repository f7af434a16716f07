//! Migrates the network files of format 0: admissions, peer addresses and the node key.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;

use serde_json::{Value, json};

use super::files::if_found;
use crate::directory::replace_file;
use crate::keys::NETWORK_KEY;
use crate::platform::Visibility;

/// File names: the format 0 member list and node key, and the current peer list.
pub const OLD: &str = "members";
pub const OLD_KEY: &str = "identity.key";
pub const PEERS: &str = "peers.json";

/// Writes the network files of the new store, if the old store had any. The cluster key is left in
/// place.
pub fn convert(old: &Path, new: &Path) -> io::Result<()> {
    if let Some(key) = if_found(fs::read(old.join(OLD_KEY)))? {
        replace_file(&new.join(NETWORK_KEY), true, Visibility::Private, |_| key)?;
    }
    if let Some(members) = if_found(fs::read(old.join(OLD)))? {
        let peers = peers(&String::from_utf8_lossy(&members)).to_string();
        replace_file(&new.join(PEERS), true, Visibility::Private, |_| {
            peers.into()
        })?;
    }
    Ok(())
}

/// Converts the old `members` file into the contents of `peers.json`.
fn peers(members: &str) -> Value {
    let mut peers = BTreeMap::new();
    for (word, value) in members.lines().filter_map(|line| line.split_once(' ')) {
        let (address, id) = match (word, value.rsplit_once("/p2p/")) {
            ("admit" | "revoke", _) => (None, value),
            // An address without a peer id is unusable.
            ("contact", Some((address, id))) => (Some(address), id),
            _ => continue,
        };
        let peer = peers
            .entry(id)
            .or_insert_with(|| json!({ "id": id, "addresses": [] }));
        match (address, peer["addresses"].as_array_mut()) {
            (Some(address), Some(addresses)) => addresses.push(address.into()),
            _ if word == "revoke" => peer["decision"] = "revoked".into(),
            _ => peer["decision"] = "admitted".into(),
        }
    }
    let peers: Vec<Value> = peers.into_values().collect();
    let is_listed = members.lines().any(|line| line == "admission listed");
    json!({ "admission": if is_listed { "listed" } else { "open" }, "peers": peers })
}
