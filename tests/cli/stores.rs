//! The store as a directory: backups, disk formats, clones, erasure from its files, and the
//! processes that share it.

#[cfg(unix)]
mod backups;
#[cfg(target_os = "linux")]
mod claims;
#[cfg(target_os = "linux")]
mod clock;
pub mod clones;
mod copies;
#[cfg(unix)]
mod damaged_log;
#[cfg(unix)]
mod embedding_model;
mod erase;
mod file_sync;
mod files;
mod formats;
#[cfg(unix)]
mod limits;
mod permissions;
pub mod processes;
mod restores;
#[cfg(target_os = "linux")]
mod samples;
mod sizes;
#[cfg(target_os = "linux")]
mod without_proc;
