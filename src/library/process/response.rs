//! The encoding of responses on the control socket.
//!
//! Older versions send an error as the array `[kind, message]`. An error that has a reason or an OS
//! error code is sent as a map instead. Older versions decode that map, and skip the added fields.

use std::error::Error as _;
use std::io;

use consilience_crdt::model::codec::{encode, encode_fields};
use serde::{Deserialize, Serialize};

use crate::writer::{Error, ErrorKind, ErrorReason, Result};

/// The lock holder's response: an encoded value or an error.
#[derive(Deserialize)]
#[serde(from = "Result<Vec<u8>, WireError>")]
pub struct Response(pub Result<Vec<u8>>);

#[derive(Serialize, Deserialize)]
struct WireError {
    kind: ErrorKind,
    message: String,
    /// A name instead of an enum, because later versions may add reasons.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    /// The `errno` of the source. Both processes run on the same machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    os_error: Option<i32>,
}

impl Response {
    pub fn into_bytes(self) -> Vec<u8> {
        let response = self.0.map_err(WireError::from);
        match &response {
            Err(error) if error.reason.is_some() || error.os_error.is_some() => {
                encode_fields(&response)
            }
            _ => encode(&response),
        }
    }
}

impl From<Result<Vec<u8>, WireError>> for Response {
    fn from(response: Result<Vec<u8>, WireError>) -> Self {
        Self(response.map_err(WireError::into_error))
    }
}

impl From<Error> for WireError {
    fn from(error: Error) -> Self {
        let source = error.source().and_then(|source| source.downcast_ref());
        Self {
            kind: error.kind(),
            message: error.to_string(),
            reason: error.reason().map(|reason| reason.as_str().into()),
            os_error: source.and_then(io::Error::raw_os_error),
        }
    }
}

impl WireError {
    fn into_error(self) -> Error {
        let reason = match &self.reason {
            Some(name) => ErrorReason::from_name(name),
            // Older versions only respond with `Locked` to a call that they do not know.
            None if self.kind == ErrorKind::Locked => Some(ErrorReason::ProcessTooOld),
            None => None,
        };

        let mut error = Error::new(self.kind, self.message);
        if let Some(reason) = reason {
            error = error.with_reason(reason);
        }
        if let Some(code) = self.os_error {
            error = error.with_source(io::Error::from_raw_os_error(code));
        }
        error
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::decode;

    /// The error type of older versions.
    #[derive(PartialEq, Debug, Serialize, Deserialize)]
    struct OldError {
        kind: ErrorKind,
        message: String,
    }
    type OldResponse = Result<Vec<u8>, OldError>;

    fn old_error(kind: ErrorKind, message: &str) -> OldResponse {
        let message = message.into();
        Err(OldError { kind, message })
    }

    fn received_error(bytes: &[u8]) -> Error {
        decode::<Response>(bytes).unwrap().0.unwrap_err()
    }

    #[test]
    fn the_reason_and_the_os_error_arrive_and_older_clients_skip_them() {
        let directory = tempfile::tempdir().unwrap();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let in_use = std::net::TcpListener::bind(listener.local_addr().unwrap()).unwrap_err();
        let missing = std::fs::read(directory.path().join("missing")).unwrap_err();
        for (error, reason) in [(in_use, Some(ErrorReason::AddressInUse)), (missing, None)] {
            let code = error.raw_os_error();
            let sent = Error::from(error).context("cannot write");
            let bytes = Response(Err(sent.clone())).into_bytes();

            let received = received_error(&bytes);
            assert_eq!(received, sent);
            assert_eq!(received.reason(), reason);
            let source: &io::Error = received.source().unwrap().downcast_ref().unwrap();
            assert_eq!(source.raw_os_error(), code);

            let old: OldResponse = decode(&bytes).unwrap();
            assert_eq!(old, old_error(ErrorKind::Storage, &sent.to_string()));
        }
    }

    #[test]
    fn values_and_plain_errors_keep_their_encoding() {
        let value = Response(Ok(vec![1, 200])).into_bytes();
        assert_eq!(value, b"\x81\xa2Ok\x92\x01\xcc\xc8");
        let error = Response(Err(Error::new(ErrorKind::Busy, "why"))).into_bytes();
        assert_eq!(error, b"\x81\xa3Err\x92\xa4Busy\xa3why");
    }

    #[test]
    fn locked_from_an_older_process_means_that_it_is_too_old() {
        let locked = received_error(&encode(&old_error(ErrorKind::Locked, "why")));
        assert_eq!(locked.reason(), Some(ErrorReason::ProcessTooOld));
        let storage = received_error(&encode(&old_error(ErrorKind::Storage, "why")));
        assert_eq!(storage.reason(), None);
    }

    #[test]
    fn a_reason_of_a_later_version_is_ignored() {
        let later = serde_json::json!({
            "Err": { "kind": "Locked", "message": "why", "reason": "later", "added": 1 }
        });
        let error = received_error(&encode(&later));
        assert_eq!(error, Error::new(ErrorKind::Locked, "why"));
        assert_eq!(error.reason(), None);
    }
}
