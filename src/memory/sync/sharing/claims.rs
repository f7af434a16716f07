//! The claims and limits that keep assistants from running a server's nodes with their defaults.

use std::path::Path;
use std::sync::Arc;

use consilience::{Claim, Store};
use itertools::Itertools;

use super::registry::personal_directory_of;
use crate::error::Result;

/// From now on, leaves the store in `directory` to a server that claims it. If it is a shared
/// memory, that includes the server of its personal store.
pub fn yield_to_server(store: &Store, directory: &Path) -> Result<()> {
    let mut claims = Vec::new();
    if let Ok(Some(key)) = store.cluster().shared_key() {
        claims.extend(personal_directory_of(directory, &key.id()).map(shared_claim));
    }
    Ok(store.respect_claims(claims)?)
}

/// The claim on the store in `directory`.
pub fn store_claim(directory: &Path) -> Arc<Claim> {
    Arc::new(Claim::of_store(directory))
}

/// The claim on all present and future shared memories of the personal store in `directory`.
pub fn shared_claim(directory: &Path) -> Arc<Claim> {
    Arc::new(Claim::new(directory.join("CLAIM-shared")))
}

/// How a process treats claims.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Has settings of its own, and claims its stores.
    Server,
    /// Has the default settings, and leaves claimed stores alone.
    Guest,
}

/// Gives a new shared memory the limits under which the server of `personal` would have run it.
pub fn inherit_limits(shared: &Store, personal: &Store) -> Result<()> {
    Ok(shared.cluster().set_first_limits(|| {
        let mut limits = personal.cluster().saved_spaces()?.limits;
        limits.listen = with_any_port(&limits.listen);
        Ok(limits)
    })?)
}

/// Runs `change`, and reports the saved limits that it has lifted.
pub fn reporting_limits(
    store: &Store,
    report: impl Fn(&str),
    change: impl FnOnce() -> Result<(), consilience::Error>,
) -> Result<(), consilience::Error> {
    // `change` reports limits that cannot be read.
    let limits = || store.cluster().saved_spaces().unwrap_or_default().limits;
    let before = limits();
    change()?;
    let lifted = before.lifted_by(&limits());
    if !lifted.is_empty() {
        report(&format!(
            "these limits of the last server no longer apply: {lifted}"
        ));
    }
    Ok(())
}

/// Returns the addresses of a shared memory's node, given those of the personal one.
pub fn with_any_port(addresses: &[String]) -> Vec<String> {
    let replace_port = |address: &String| {
        let ip = address.split_once("/tcp/").map_or(&**address, |(ip, _)| ip);
        format!("{ip}/tcp/0")
    };
    addresses
        .iter()
        .map(replace_port)
        .sorted()
        .dedup()
        .collect()
}
