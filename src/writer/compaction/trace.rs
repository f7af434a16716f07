//! The span and the events that both kinds of compaction log.
//!
//! All spaces share the log, so the span has no space. An event names each one that was copied.

use crate::model::SpaceName;
use crate::writer::error::Result;

/// Runs `compact` in a span whose field `kind` names the kind of compaction.
pub fn in_span(kind: &'static str, compact: impl FnOnce() -> Result<()>) -> Result<()> {
    let _span = tracing::debug_span!("compaction", %kind).entered();
    let result = compact();
    tracing::debug!(ok = result.is_ok(), "compaction ended");
    result
}

pub fn log_copied(space: &SpaceName) {
    tracing::debug!(%space, "copied the live data");
}
