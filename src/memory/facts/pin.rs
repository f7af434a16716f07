//! Sets and removes pins.

use consilience::{Pattern, Space, Store};

use super::edit::Edit;
use super::memory::Memory;
use crate::error::Result;
use crate::graph::pins::Pins;

impl Memory {
    /// Pins or unpins a fact, on all machines that have the `personal` store. The pin of a shared
    /// fact makes its current text an instruction, so only a person may ask for it.
    ///
    /// Fails to pin a fact that has over 1,000 characters, a secret or conflicting versions.
    pub fn set_pinned(&self, personal: &Store, fact: &Pattern, is_pinned: bool) -> Result<()> {
        self.apply([Edit::Pin {
            fact,
            is_pinned,
            personal,
        }])
        .map(drop)
    }
}

impl Pins {
    /// Opens the memory in `space`, and calls [`Memory::set_pinned`].
    pub fn set(personal: &Store, space: &Space, fact: &Pattern, is_pinned: bool) -> Result<()> {
        Memory::new(space.clone()).set_pinned(personal, fact, is_pinned)
    }
}
