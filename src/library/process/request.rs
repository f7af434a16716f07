//! Definitions shared by the tables of calls in `calls.rs` and `network.rs`.

use std::time::Duration;

use consilience_crdt::model::codec::read;
use serde::de::DeserializeOwned;

use crate::error::{Error, ErrorKind, Result};

/// How long to wait for a response before the lock holder counts as unresponsive.
pub const SHORT: Duration = Duration::from_secs(30);
/// The timeout for full scans, for searches, which may have to build their index, and for writes,
/// which can queue behind both.
pub const LONG: Duration = Duration::from_hours(24);

/// What a call may change, which decides who refuses it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    Read,
    /// Writes to the log. A read-only handle refuses it, and so does a store that is not writable.
    Write,
    /// Only a read-only handle refuses it, because the call does not always need the log.
    Control,
    /// A read that updates the store's own records. Only a store that is not writable refuses it.
    Upkeep,
}

/// Defines an enum of calls, with the effect and the timeout of each. Both can use its fields.
macro_rules! call_enum {
    ($(#[$doc:meta])* $enum:ident {$(
        $(#[$meta:meta])* $name:ident $(($($field:ident: $type:ty),*))?, $effect:expr, $time:expr;
    )*}) => {
        $(#[$doc])*
        #[derive(Clone, serde::Serialize, serde::Deserialize)]
        pub enum $enum {
            $($(#[$meta])* $name $(($($type),*))?,)*
        }

        #[allow(unused_variables)]
        impl $enum {
            pub fn effect(&self) -> Effect {
                match self {
                    $(Self::$name $(($($field),*))? => $effect,)*
                }
            }

            /// How long the lock holder may stay silent.
            pub fn timeout(&self) -> Duration {
                match self {
                    $(Self::$name $(($($field),*))? => $time,)*
                }
            }
        }
    };
}
pub(super) use call_enum;

pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    read(bytes).map_err(|error| Error::wrap(ErrorKind::Format, error))
}
