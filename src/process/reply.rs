//! The typed results of calls.
//!
//! A [`Reply`] has one variant per result type. A local caller takes the value out of it, so the
//! value is only encoded for another process. The variant itself is never sent.

use std::any::type_name;
use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::status::{Incarnations, Status};
use crate::model::codec::{encode, encode_fields, read};
use crate::model::{Digest, Hash4, Key, Pattern, PatternId, SpaceName, Versions};
use crate::replica::erasure::Progress;
use crate::replica::{BatchOutcome, Next, Position, State, VersionRow};
use crate::search::SearchHit;
use crate::writer::{
    Changes, Damage, DumpEnd, Erasure, Error, ErrorKind, Page, PastChange, Reported, Result,
};

/// A type that a call can return.
pub trait FromReply: DeserializeOwned {
    /// Extracts the value. Fails with [`ErrorKind::Format`] if the reply has another type.
    fn from_reply(reply: Reply) -> Result<Self>;
}

/// Defines [`Reply`] and its conversions from a list of `Variant(Type) => encoder` entries.
macro_rules! replies {
    ($($variant:ident($type:ty) => $encode:ident,)*) => {
        /// The result of a call.
        pub enum Reply {
            $($variant($type),)*
            /// A result that the network has already encoded.
            Encoded(Vec<u8>),
        }

        impl Reply {
            /// Encodes the value for another process.
            pub fn into_bytes(self) -> Vec<u8> {
                match self {
                    $(Self::$variant(value) => $encode(&value),)*
                    Self::Encoded(bytes) => bytes,
                }
            }
        }

        $(
            impl From<$type> for Reply {
                fn from(value: $type) -> Self {
                    Self::$variant(value)
                }
            }

            impl FromReply for $type {
                fn from_reply(reply: Reply) -> Result<Self> {
                    match reply {
                        Reply::$variant(value) => Ok(value),
                        _ => Err(mismatch::<Self>()),
                    }
                }
            }
        )*
    };
}

// Other versions depend on the encoder of each type. `encode_fields` includes field names, so that
// later versions can add fields.
replies! {
    Unit(()) => encode,
    Flag(bool) => encode,
    Count(usize) => encode,
    Number(u32) => encode,
    Percent(Option<u8>) => encode,
    Text(String) => encode,
    Spaces(Vec<SpaceName>) => encode,
    Totals((Digest, usize)) => encode,
    Ids(Vec<PatternId>) => encode,
    Candidates(Option<Vec<PatternId>>) => encode,
    IdPage(Page<PatternId>) => encode,
    StatePage(Page<State>) => encode,
    Hashes(Vec<Hash4>) => encode,
    Position(Position) => encode,
    DumpEnd(DumpEnd) => encode,
    Versions(Versions) => encode,
    VersionRows(Vec<VersionRow>) => encode,
    Digests(BTreeMap<Key, Digest>) => encode,
    Events(Option<Vec<u8>>) => encode,
    BatchOutcome(BatchOutcome) => encode,
    Reported(Vec<Reported>) => encode,
    Dimensions(BTreeMap<usize, usize>) => encode,
    Changes(Changes) => encode,
    PullStep(Next) => encode,
    Status(Status) => encode,
    Damage(Damage) => encode,
    Incarnations(Incarnations) => encode,
    Erasures(Vec<Erasure>) => encode,
    TextPage((Vec<String>, Option<Position>)) => encode,
    ErasureProgress(Vec<Progress>) => encode_fields,
    Pattern(Option<Pattern>) => encode_fields,
    PatternPage(Page<Pattern>) => encode_fields,
    SearchHits(Vec<SearchHit>) => encode_fields,
    History(Vec<PastChange>) => encode_fields,
}

/// The result of a network call, decoded from [`Reply::Encoded`].
#[derive(Deserialize)]
#[serde(transparent)]
pub struct Decoded<T>(pub T);

impl<T: DeserializeOwned> FromReply for Decoded<T> {
    fn from_reply(reply: Reply) -> Result<Self> {
        match reply {
            Reply::Encoded(bytes) => decode(&bytes),
            _ => Err(mismatch::<T>()),
        }
    }
}

pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    read(bytes).map_err(|error| Error::wrap(ErrorKind::Format, error))
}

fn mismatch<T>() -> Error {
    let message = format!("the result of the call is not of type {}", type_name::<T>());
    Error::new(ErrorKind::Format, message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::{Access, Call, Local};

    #[test]
    fn asking_for_the_wrong_result_type_is_an_error() {
        let access = Access::private(Local::in_memory().unwrap());
        assert_eq!(access.call::<Vec<SpaceName>>(&Call::Spaces), Ok(Vec::new()));

        let error = access.call::<bool>(&Call::Spaces).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Format);
        assert!(error.to_string().contains("bool"), "{error}");
        assert!(access.call::<Decoded<u32>>(&Call::Format).is_err());
    }
}
