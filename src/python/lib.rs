//! The extension module `consilience._native`, which the `consilience` package re-exports.
//!
//! The module uses the system allocator. The binary uses mimalloc, whose version 3.3 crashed the
//! process if the module was first imported on a thread that then ended.

mod calls;
mod changes;
mod errors;
mod logs;
mod memory;
mod observation;
mod pattern;
mod placement;
mod process;
mod space;
mod store;
mod vector;
mod worker;

use std::ffi::OsString;

use pyo3::prelude::*;

/// Runs the `consilience` command with these arguments and exits the process. `program` is the
/// command line that starts `consilience` in a new process, such as `python -P -m consilience`.
#[pyfunction]
#[allow(clippy::needless_pass_by_value)] // PyO3 passes values.
fn run_command(program: Vec<OsString>, arguments: Vec<OsString>) {
    std::process::exit(consilience_cli::main(&program, arguments).into())
}

#[pymodule]
mod _native {
    #[pymodule_export]
    use super::{
        changes::{Change, Watch},
        memory::{Fact, Memory, Model},
        observation::Observation,
        pattern::{Belief, PastChange, Pattern, WrittenValue},
        placement::Placement,
        run_command,
        space::{Feed, Report, Space},
        store::{Peer, Store, in_memory, listening_addresses, open, opened_folders},
    };
}
