//! Stores [`Lost::intact`] after the index row or log record that holds the loss record.
//!
//! Without those bytes, all events are in doubt, which loses no data.

use std::io;

use consilience_crdt::model::codec::{encode, read, split_value};
use consilience_crdt::replica::Lost;
use serde::Serialize;

use super::index::rows::damaged;

/// Encodes `value`, which is or contains `lost`.
pub fn encode_with_bound(value: &impl Serialize, lost: &Lost) -> Vec<u8> {
    let mut bytes = encode(value);
    if let Some(intact) = &lost.intact {
        bytes.extend(encode(intact));
    }
    bytes
}

/// Completes a loss record that was decoded from `bytes`.
pub fn read_bound(bytes: &[u8], lost: &mut Lost) -> io::Result<()> {
    if let Some((_, rest)) = split_value(bytes)
        && !rest.is_empty()
    {
        lost.intact = Some(read(rest).map_err(damaged)?);
    }
    Ok(())
}
