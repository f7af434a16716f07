//! Mounts file systems, which needs root on Linux. Also used by the command-line tests.

use std::path::{Path, PathBuf};
use std::process::Command;

/// A mounted file system, which is unmounted on drop.
pub struct Mount(PathBuf);

impl Mount {
    /// Mounts an empty in-memory file system. `size` is an option of tmpfs, such as `16m`.
    pub fn small_disk(path: &Path, size: &str) -> Self {
        let size = format!("size={size}");
        mount(&["-t", "tmpfs", "-o", &size, "tmpfs"], path);
        Self(path.into())
    }

    /// Changes the size of a [`Mount::small_disk`].
    #[allow(dead_code)] // Only the command-line tests need it.
    pub fn resize(&self, size: &str) {
        mount(&["-o", &format!("remount,size={size}")], &self.0);
    }

    /// Makes a file or directory read-only, even for root, who ignores file permissions.
    pub fn read_only(path: &Path) -> Self {
        mount(&["--bind", path.to_str().unwrap()], path);
        let mounted = Self(path.into());
        mount(&["-o", "remount,ro,bind"], path);
        mounted
    }

    /// Unmounts the file system, and fails if a file on it is still open.
    pub fn unmount(self) {
        let status = Command::new("umount").arg(&self.0).status();
        assert!(status.unwrap().success());
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // Lazily, because a store that hangs still has files open.
        let _ = Command::new("umount").arg("-l").arg(&self.0).output();
    }
}

fn mount(arguments: &[&str], path: &Path) {
    let output = Command::new("mount").args(arguments).arg(path).output();
    let output = output.expect("this test needs the program `mount`");
    assert!(
        output.status.success(),
        "this test needs root to mount a file system: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}
