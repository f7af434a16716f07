//! Reads the JSON-RPC messages of the stdio transport, one on each line.
//!
//! rmcp's own reader drops a line that it cannot parse, so the client would wait for its timeout.
//! Here every request is either passed on or answered with an error.

use std::fmt;
use std::io::{self, BufRead, Read};

use rmcp::ErrorData;
use rmcp::model::{ClientJsonRpcMessage, RequestId, ServerJsonRpcMessage};
use serde::Deserializer;
use serde::de::{IgnoredAny, MapAccess, Visitor};

use crate::support::json::well_formed;

/// The longest line, in bytes. This is the limit of rmcp's own reader.
const MAX_LINE_BYTES: u64 = 16 * 1024 * 1024;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// The server's reaction to one line.
pub enum Line {
    /// Handle this message.
    Message(Box<ClientJsonRpcMessage>),
    /// Send this error to the client.
    Refused(Box<ServerJsonRpcMessage>),
}

/// Reads the next line that needs a reaction. Returns `None` at the end of the input.
pub fn read(input: &mut impl BufRead) -> io::Result<Option<Line>> {
    loop {
        let mut bytes = Vec::new();
        let mut limited = input.by_ref().take(MAX_LINE_BYTES);
        if limited.read_until(b'\n', &mut bytes)? == 0 {
            return Ok(None);
        }
        let is_too_long = limited.limit() == 0 && !bytes.ends_with(b"\n");

        let json = well_formed(bytes.trim_prefix(BYTE_ORDER_MARK));
        let error = if is_too_long {
            input.skip_until(b'\n')?;
            let message = format!("the request is larger than {MAX_LINE_BYTES} bytes");
            ErrorData::invalid_request(message, None)
        } else if json.trim_ascii().is_empty() {
            continue;
        } else {
            match serde_json::from_slice(&json) {
                Ok(message) => return Ok(Some(Line::Message(message))),
                Err(error) if error.is_data() => {
                    ErrorData::invalid_request(format!("invalid request: {error}"), None)
                }
                Err(error) => ErrorData::parse_error(format!("invalid JSON: {error}"), None),
            }
        };

        let envelope = Envelope::of(&json);
        if envelope.expects_answer() {
            let answer = ServerJsonRpcMessage::error(error, envelope.id);
            return Ok(Some(Line::Refused(Box::new(answer))));
        }
    }
}

/// The outer fields of an invalid message, as far as they can be read.
#[derive(Default)]
struct Envelope {
    id: Option<RequestId>,
    has_method: bool,
    is_response: bool,
    /// Whether all fields have been read.
    is_complete: bool,
}

impl Envelope {
    fn of(json: &[u8]) -> Self {
        let mut envelope = Self::default();
        let mut deserializer = serde_json::Deserializer::from_slice(json);
        envelope.is_complete = deserializer.deserialize_map(&mut envelope).is_ok();
        envelope
    }

    /// JSON-RPC forbids answering a notification. Answering a response could go on forever.
    fn expects_answer(&self) -> bool {
        let is_notification = self.is_complete && self.has_method && self.id.is_none();
        !is_notification && !self.is_response
    }
}

impl<'de> Visitor<'de> for &mut Envelope {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.write_str("a JSON-RPC message")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        while let Some(name) = fields.next_key::<String>()? {
            self.has_method |= name == "method";
            self.is_response |= name == "result" || name == "error";
            if name == "id" {
                self.id = Some(fields.next_value()?);
            } else {
                // Skipping has no limit on nesting or numbers, and does not validate UTF-8.
                fields.next_value::<IgnoredAny>()?;
            }
        }
        Ok(())
    }
}
