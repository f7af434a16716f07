//! Remotes: git repositories and shared folders through which a store keeps syncing.
//!
//! A remote holds the encrypted files of [`consilience::exchange`]. The personal store saves the
//! list of remotes for all of its memories. One memory and one remote that carries it form a
//! *link*, which has a directory in the memory's store for its lock, its state and its cache.
//! Processes coordinate only through that directory, so any number of them can sync one store.
//!
//! [`Remotes`] changes the list and syncs on request. A long-running program starts a
//! [`BackgroundSync`]. Both also drive an [`UnsavedFolder`].
//!
//! ```
//! use std::sync::Arc;
//!
//! use consilience::Store;
//! use consilience_memory::remotes::{Remote, Remotes};
//! use consilience_memory::sharing::{PERSONAL, SharedMemories};
//!
//! # let (directory, folder) = (tempfile::tempdir()?, tempfile::tempdir()?);
//! # let (directory, location) = (directory.path(), folder.path().to_string_lossy());
//! let store = Store::open(directory)?;
//! store.space("default")?.cite("tea", ["chat-1"])?;
//!
//! let remotes = Remotes::new(Arc::new(SharedMemories::new(&store, directory)));
//! remotes.add(&Remote::new(PERSONAL, location.parse()?))?;
//! for report in remotes.sync(None)? {
//!     assert_eq!(report.result?.written, 1);
//! }
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod background;
mod folder;
mod git;
mod handle;
mod link;
mod list;
mod location;
mod offers;
mod overdue;
mod stale;
mod state;

pub use self::background::BackgroundSync;
pub use self::folder::UnsavedFolder;
pub use self::handle::{Remotes, Report};
pub use self::link::{Link, LinkStatus, damaged_state_files};
pub use self::list::{Remote, damaged_file};
pub use self::location::Location;
pub use self::overdue::Overdue;
pub use self::stale::StaleCopy;
pub use self::state::{LinkState, Obstacle};
