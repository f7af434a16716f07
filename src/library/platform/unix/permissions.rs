//! Explains why the system denies access to a file.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf, absolute};

use rustix::fs::{Access, AtFlags, CWD, accessat};
use rustix::io::Errno;

/// Finds what this thread may not read or write: `path`, the directory that hides it or would hold
/// it, or a file up to `depth` levels below it. Describes that file, its owner and this account.
pub fn explain_denial(path: &Path, depth: u32) -> Option<String> {
    let path = absolute(path).ok()?;
    let nearest = path.ancestors().find(|path| path.exists())?;
    let denied = find_denied(nearest, if nearest == path { depth } else { 0 })?;
    let file = denied.metadata().ok()?;
    Some(format!(
        "{} belongs to {} with mode {:o}, and this process acts as {}",
        denied.display(),
        account(file.uid()),
        file.mode() & 0o777,
        account(acting_user())
    ))
}

fn find_denied(path: &Path, depth: u32) -> Option<PathBuf> {
    let mut needed = Access::READ_OK | Access::WRITE_OK;
    needed.set(Access::EXEC_OK, path.is_dir());
    if accessat(CWD, path, needed, AtFlags::EACCESS) == Err(Errno::ACCESS) {
        return Some(path.into());
    }

    let depth = depth.checked_sub(1)?;
    let entries = fs::read_dir(path).ok()?.flatten();
    entries
        .filter(|entry| entry.file_name() != "lost+found")
        .find_map(|entry| find_denied(&entry.path(), depth))
}

/// On Linux, a thread has a user id for files, which can differ from the effective one.
fn acting_user() -> u32 {
    let for_files = || {
        let status = fs::read_to_string("/proc/thread-self/status").ok()?;
        let ids = status.lines().find_map(|line| line.strip_prefix("Uid:"))?;
        ids.split_whitespace().last()?.parse().ok()
    };
    for_files().unwrap_or_else(|| rustix::process::geteuid().as_raw())
}

/// Names a user by its id and, if it is a local one, by its name.
fn account(user: u32) -> String {
    for line in fs::read_to_string("/etc/passwd")
        .unwrap_or_default()
        .lines()
    {
        if let [name, _, id, ..] = line.split(':').collect::<Vec<_>>()[..]
            && id.parse() == Ok(user)
        {
            return format!("user {user} ({name})");
        }
    }
    format!("user {user}")
}
