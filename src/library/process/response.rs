//! The encoding of responses on the control socket.
//!
//! Processes of other versions decode the response to a handshake and their refusal, so this
//! encoding must never change. A value is binary, and an error is a map of the fields that it has.

use std::error::Error as _;
use std::io;

use consilience_crdt::model::codec::encode_fields;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::error::{Error, ErrorKind, ErrorReason, Result};

/// The lock holder's response: an encoded value or an error.
#[derive(Deserialize)]
#[serde(from = "Result<ByteBuf, WireError>")]
pub struct Response(pub Result<Vec<u8>>);

#[derive(Serialize, Deserialize)]
struct WireError {
    kind: ErrorKind,
    message: String,
    /// A name instead of an enum, so that an unknown reason does not hide the message.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    /// The `errno` of the source. Both processes run on the same machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    os_error: Option<i32>,
}

impl Response {
    pub fn into_bytes(self) -> Vec<u8> {
        encode_fields(&self.0.map(ByteBuf::from).map_err(WireError::from))
    }
}

impl From<Result<ByteBuf, WireError>> for Response {
    fn from(response: Result<ByteBuf, WireError>) -> Self {
        Self(
            response
                .map(ByteBuf::into_vec)
                .map_err(WireError::into_error),
        )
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
        let reason = self.reason.as_deref().and_then(ErrorReason::from_name);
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
    use consilience_crdt::model::codec::encode;

    use super::*;
    use crate::process::request::decode;

    fn received_error(bytes: &[u8]) -> Error {
        decode::<Response>(bytes).unwrap().0.unwrap_err()
    }

    #[test]
    fn the_reason_and_the_os_error_arrive() {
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
        }
    }

    #[test]
    fn values_are_binary_and_errors_are_maps() {
        let value = Response(Ok(vec![1, 200])).into_bytes();
        assert_eq!(value, b"\x81\xa2Ok\xc4\x02\x01\xc8");
        let error = Response(Err(Error::new(ErrorKind::Busy, "why"))).into_bytes();
        assert_eq!(error, b"\x81\xa3Err\x82\xa4kind\xa4Busy\xa7message\xa3why");
    }

    /// A lock holder with version 6 answers a handshake in these forms.
    #[test]
    fn values_and_errors_are_also_read_from_arrays() {
        let value: Response = decode(b"\x81\xa2Ok\x91\x06").unwrap();
        assert_eq!(value.0, Ok(vec![6]));
        let error = received_error(b"\x81\xa3Err\x92\xa4Busy\xa3why");
        assert_eq!(error, Error::new(ErrorKind::Busy, "why"));
    }

    #[test]
    fn an_unknown_reason_is_ignored() {
        let later = serde_json::json!({
            "Err": { "kind": "Locked", "message": "why", "reason": "later", "added": 1 }
        });
        let error = received_error(&encode(&later));
        assert_eq!(error, Error::new(ErrorKind::Locked, "why"));
        assert_eq!(error.reason(), None);
    }
}
