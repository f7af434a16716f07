//! Carries the names of a shared memory's authors through its dumps.
//!
//! A fact records only the replicas that wrote it, and the names of their owners are in the
//! settings space, which [`Store::dump`] leaves out. A backup therefore ends with a dump of a
//! settings space that holds only these names. Loading it adds no members and no removals.

use std::collections::BTreeMap;
use std::io::Write;

use consilience::{BackupWriter, Observation, Pattern, Space, Store};

use super::members::{Membership, WRITER};
use crate::error::Result;

/// Writes the names of the authors that `store` knows, to follow the output of [`Store::dump`].
/// Writes nothing if there are none. [`Store::load`] loads them together with the facts.
pub fn dump_authors(store: &Store, output: &mut dyn Write) -> Result<()> {
    let mut backup = BackupWriter::new(output);
    add_authors(store, &mut backup)?;
    Ok(backup.finish()?)
}

/// Like [`dump_authors`], as part of a backup.
pub fn add_authors(store: &Store, backup: &mut BackupWriter<'_>) -> Result<()> {
    let membership = Membership::read(store, None)?;
    let settings = Store::in_memory()?.cluster().settings()?;
    add_settings(
        &settings,
        membership.owners().iter().map(record).collect(),
        backup,
    )
}

/// Adds `records` to the empty space `settings` and dumps it, unless there are none.
pub fn add_settings(
    settings: &Space,
    records: Vec<Observation>,
    backup: &mut BackupWriter<'_>,
) -> Result<()> {
    if records.is_empty() {
        return Ok(());
    }

    // Equal replicas must produce equal dumps.
    settings.replication().observe_reproducibly(records)?;
    Ok(backup.add_space(settings)?)
}

/// Returns whether a pattern of the settings space names an author.
pub fn is_author(setting: &Pattern) -> bool {
    setting.id.as_str().starts_with(WRITER)
}

/// Adds the names of the authors in `dump` to `store`. [`Store::restore`] skips them, and so does a
/// load of one space.
pub fn restore_authors(mut dump: &[u8], store: &Store) -> Result<()> {
    add_missing_authors(
        &Membership::read(&Store::from_dump(&mut dump)?, None)?,
        store,
    )
}

/// Adds those authors of `dumped` that `store` does not know.
pub fn add_missing_authors(dumped: &Membership, store: &Store) -> Result<()> {
    let missing = unknown_authors(dumped, store)?;
    store
        .cluster()
        .settings()?
        .observe_all(missing.iter().map(record))?;
    Ok(())
}

/// Returns the names, by replica, that [`restore_authors`] would add to `store`.
pub fn missing_authors(dump: &Store, store: &Store) -> Result<BTreeMap<String, String>> {
    unknown_authors(&Membership::read(dump, None)?, store)
}

fn unknown_authors(dumped: &Membership, store: &Store) -> Result<BTreeMap<String, String>> {
    let mut missing = dumped.owners().clone();
    if !missing.is_empty() {
        let known = Membership::read(store, None)?;
        missing.retain(|replica, _| !known.owners().contains_key(replica));
    }
    Ok(missing)
}

fn record((replica, name): (&String, &String)) -> Observation {
    Observation::new(format!("{WRITER}{replica}")).text(name.as_str())
}
