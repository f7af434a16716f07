//! Carries the names of a shared memory's authors through its dumps.
//!
//! A fact records only the replicas that wrote it, and the names of their owners are in the
//! settings space, which [`Store::dump`] leaves out. A backup therefore ends with a dump of a
//! settings space that holds only these names. Loading it adds no members and no removals.

use std::io::Write;

use consilience::{Observation, Store};

use super::members::{Membership, WRITER};
use crate::error::Result;

/// Writes the names of the authors that `store` knows, to follow the output of [`Store::dump`].
/// Writes nothing if there are none. [`Store::load`] loads them together with the facts.
pub fn dump_authors(store: &Store, output: &mut dyn Write) -> Result<()> {
    let membership = Membership::read(store, None)?;
    if membership.owners().is_empty() {
        return Ok(());
    }

    // Equal replicas must produce equal dumps.
    let names = Store::in_memory()?.cluster().settings()?;
    let records = membership.owners().iter().map(record);
    names.replication().observe_reproducibly(records)?;
    Ok(names.dump(output)?)
}

/// Adds the names of the authors in `dump` to `store`. [`Store::restore`] skips them, and so does a
/// load of one space.
pub fn restore_authors(mut dump: &[u8], store: &Store) -> Result<()> {
    let dump = Store::from_dump(&mut dump)?;
    let source = Membership::read(&dump, None)?;
    let known = Membership::read(store, None)?;
    let owners = source.owners().iter();
    let missing = owners.filter(|(replica, _)| !known.owners().contains_key(*replica));
    store
        .cluster()
        .settings()?
        .observe_all(missing.map(record))?;
    Ok(())
}

fn record((replica, name): (&String, &String)) -> Observation {
    Observation::new(format!("{WRITER}{replica}")).text(name.as_str())
}
