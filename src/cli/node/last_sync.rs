//! Uploads the last writes of an assistant's server after that server has ended.
//!
//! Assistants kill their servers about half a second after a signal, which is less than a login to
//! a git host takes. The signal therefore starts a detached process, which waits for the server's
//! end.

use std::ffi::OsString;
use std::io;
use std::process::{Child, Command, Stdio};

use consilience_memory::remotes::Remotes;

use super::remotes::covered;
use crate::failure::Result;
use crate::options::Cli;
use crate::platform::detach;
use crate::stores::source::open;

/// Returns a function that starts the process if the store has remotes. The process waits until its
/// handle is dropped, or this process has ended.
pub fn prepare(program: &[OsString], cli: &Cli) -> Result<impl FnMut() -> Option<Child> + use<>> {
    let store = cli.personal_store()?.to_owned();
    let mut command = Command::new(&program[0]);
    command
        .args(&program[1..])
        .args(["mcp", "--last-sync", "--store"])
        .arg(&store);
    command.args(cli.memory.iter().map(|name| format!("--memory={name}")));
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    detach(&mut command);

    Ok(move || {
        // If this fails, the next session uploads the writes.
        Remotes::exist_in(&store).then(|| command.spawn().ok())?
    })
}

pub fn run(cli: &Cli) -> Result<()> {
    io::copy(&mut io::stdin(), &mut io::sink())?;
    Ok(covered(&open(cli)?, cli.store()?, cli).sync_unsent()?)
}
