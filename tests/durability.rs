//! No acknowledged write is lost on a real disk: through killed processes, power cuts, full disks,
//! and files that are stale, corrupt or taken from a clone.

mod aborts;
mod blocks;
mod damaged_index;
#[cfg(unix)]
mod damaged_nodes;
#[cfg(target_os = "linux")]
mod full_disk;
mod kill;
#[cfg(all(unix, feature = "net"))]
mod lost_files;
mod mixed_files;
#[cfg(target_os = "linux")]
mod power;
mod quarantine;
mod read_errors;
mod repairs;
#[cfg(unix)]
mod restored_directories;
mod short_lived;
mod storage;
