//! Time and randomness from the operating system, which the lower layers take as arguments.

use std::time::{SystemTime, UNIX_EPOCH};

use consilience_crdt::model::TIME_MAX;

use crate::error::Result;
use crate::platform::environment;

/// Converts `time` to milliseconds since the Unix epoch, clamped to the range that dumps can
/// represent.
pub fn milliseconds(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis())
        .unwrap_or(TIME_MAX)
        .min(TIME_MAX)
}

/// Returns a random number from the operating system.
pub fn random() -> Result<u64> {
    Ok(environment::random()?)
}
