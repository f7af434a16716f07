//! The properties of commands that decide what happens before one runs.

use super::Verb;
use crate::stores::shared::MemoryUse;

impl Verb {
    /// Whether the command can change a store.
    pub fn can_write(&self) -> bool {
        matches!(
            self,
            Self::Observe { .. }
                | Self::Cite { .. }
                | Self::Retract { .. }
                | Self::Remove { .. }
                | Self::Erase { .. }
                | Self::Remember { .. }
                | Self::Correct { .. }
                | Self::Pin { .. }
                | Self::Copy { .. }
                | Self::Load { .. }
                | Self::Repair { .. }
                | Self::Compact { .. }
                | Self::Serve { .. }
                | Self::Mcp { .. }
                | Self::Sync { .. }
                | Self::Exchange { .. }
                | Self::Share { .. }
                | Self::Join { .. }
                | Self::Leave { .. }
                | Self::Separate { .. }
                | Self::Placement { .. }
                | Self::Remote { action: Some(_) }
        )
    }

    /// Whether the command creates the default store if it is missing.
    pub fn creates_default_store(&self) -> bool {
        matches!(
            self,
            Self::Setup { .. }
                | Self::Mcp { .. }
                | Self::Remember { .. }
                | Self::Open { .. }
                | Self::Share { .. }
                | Self::Join { .. }
                | Self::Exchange { .. }
                | Self::Remote { action: Some(_) }
        )
    }

    /// Whether scripts call the command so often that its startup time matters.
    pub fn is_short_lived(&self) -> bool {
        matches!(
            self,
            Self::Observe { .. }
                | Self::Cite { .. }
                | Self::Get { .. }
                | Self::Retract { .. }
                | Self::Remove { .. }
        )
    }

    /// Whether an assistant runs the command as a hook, and would be interrupted by a failure.
    pub fn is_hook(&self) -> bool {
        matches!(self, Self::Recall { .. })
    }

    /// Whether the command shares every space, even if `CONSILIENCE_SPACE` names one.
    pub fn shares_every_space(&self) -> bool {
        matches!(
            self,
            Self::Invite { .. }
                | Self::Join { .. }
                | Self::Sync { .. }
                | Self::Exchange { .. }
                | Self::Serve { .. }
                | Self::Open { .. }
                | Self::Remote { action: Some(_) }
        )
    }

    /// Returns what the command does with a shared memory in `--memory`.
    pub fn memory_use(&self) -> MemoryUse {
        match self {
            Self::Setup { .. } | Self::Share { .. } => MemoryUse::Refuses,
            Self::Invite { .. } | Self::Join { .. } | Self::Leave { .. } | Self::Remote { .. } => {
                MemoryUse::ChangesList
            }
            Self::Sync(options) if options.address.is_none() => MemoryUse::ChangesList,
            Self::Dump { .. } | Self::Verify { .. } | Self::Placement { .. } => {
                MemoryUse::OpensFiles
            }
            Self::Repair { .. } => MemoryUse::RepairsFiles,
            Self::Sync { .. } | Self::Exchange { .. } => MemoryUse::SyncsOnce,
            Self::Serve { .. } | Self::Mcp { .. } | Self::Open { .. } => MemoryUse::KeepsSyncing,
            _ => MemoryUse::Opens,
        }
    }
}
