//! Stores that sync on one machine, over loopback or through a shared folder, also with hostile
//! peers. Tests that need several machines are in `machines.rs`.

pub mod cluster;
mod configured;
mod exchange;
pub mod hostile;
pub mod oracle;
mod placement;
mod privacy;
mod replacement;
#[cfg(unix)]
mod withheld;
