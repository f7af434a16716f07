//! Entry point of the `consilience` binary.

use std::env;
use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let program = env::current_exe().unwrap_or_else(|_| "consilience".into());
    let code = consilience_cli::main(&[program.into()], env::args_os().skip(1));
    ExitCode::from(code)
}
