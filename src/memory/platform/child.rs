//! Starts and stops child processes that must not interact with the user.

pub use system::{kill_with_descendants, without_terminal};

#[cfg(unix)]
mod system {
    use std::os::unix::process::CommandExt;
    use std::process::{Child, Command};

    use nix::sys::signal::{Signal, killpg};
    use nix::unistd::{Pid, setsid};

    /// Runs the command in a session of its own, where no program can open `/dev/tty` to prompt.
    pub fn without_terminal(command: &mut Command) {
        // SAFETY: `setsid` is async-signal-safe, and the closure does not allocate.
        #[allow(unsafe_code)]
        unsafe {
            command.pre_exec(|| Ok(setsid().map(drop)?));
        }
    }

    /// Kills a process that was started [`without_terminal`], and those that it has started.
    pub fn kill_with_descendants(child: &mut Child) {
        // Both calls fail only if the process has already ended.
        let _ = killpg(Pid::from_raw(child.id().cast_signed()), Signal::SIGKILL);
        let _ = child.wait();
    }
}

#[cfg(windows)]
mod system {
    use std::os::windows::process::CommandExt;
    use std::process::{Child, Command};

    const CREATE_NO_WINDOW: u32 = 0x0800_0000;

    /// Runs the command with a hidden console of its own.
    pub fn without_terminal(command: &mut Command) {
        command.creation_flags(CREATE_NO_WINDOW);
    }

    /// Kills a process, and those that it has started.
    pub fn kill_with_descendants(child: &mut Child) {
        let mut taskkill = Command::new("taskkill");
        without_terminal(taskkill.args(["/T", "/F", "/PID", &child.id().to_string()]));
        // The calls fail if the process has already ended.
        let _ = taskkill.output();
        let _ = child.kill();
        let _ = child.wait();
    }
}
