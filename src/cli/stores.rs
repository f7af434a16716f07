//! Opens the stores, spaces and shared memories that the global options select.
//!
//! [`source`] opens the store or dump and picks the space. Before a command runs, [`shared`]
//! resolves `--memory` by replacing the store directory, so most commands treat a shared memory
//! like any other store.

pub mod client_memories;
pub mod selected;
pub mod shared;
pub mod source;
pub mod upload;
