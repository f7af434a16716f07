//! Everything that involves other machines or people.
//!
//! [`home`] owns a user's stores, and has the workflows. It builds on [`sharing`] for shared
//! memories, [`remotes`] for git repositories and folders, and [`router`] for port forwarding.
//! [`erase`] erases facts on all machines, and reports their progress. [`backup`] adds to dumps
//! what the library leaves out.

pub mod backup;
pub mod erase;
pub mod home;
pub mod remotes;
pub mod router;
pub mod sharing;
