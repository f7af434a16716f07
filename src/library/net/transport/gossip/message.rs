//! The data of gossip messages.
//!
//! On the topic of a space, the data is a [`Message`] in the encoding of `model/codec.rs`. On the
//! shared topic, the encoded name of the space precedes it.

use consilience_crdt::model::codec::{self, Malformed, Sequence};
use consilience_crdt::model::{Dot, Event, SpaceName};
use serde::{Deserialize, Serialize};

use crate::net::transport::swarm::GOSSIP_MESSAGE_MAX as MESSAGE_MAX;

/// A gossip message about one space.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Message {
    /// Concatenated encoded events.
    #[serde(rename = "e")]
    Events(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Announces the sender's latest event, when its new events do not fit in a message.
    #[serde(rename = "n")]
    Newest(Dot),
}

/// A [`Message`] with its events decoded.
#[derive(Clone, PartialEq, Debug)]
pub enum Payload {
    /// The events, in the order in which they were written.
    Events(Vec<Event>),
    /// The sender has this event and all earlier ones of its actor.
    Newest(Dot),
}

/// Decodes a [`Message`].
pub fn decode(message: &[u8]) -> Result<Payload, Malformed> {
    if message.len() > MESSAGE_MAX {
        let length = message.len();
        return Err(Malformed::TooLong {
            what: "gossip message",
            length,
            max: MESSAGE_MAX,
        });
    }

    Ok(match codec::decode(message)? {
        Message::Events(events) => {
            Payload::Events(Sequence::new(&events).collect::<Result<_, _>>()?)
        }
        Message::Newest(dot) => Payload::Newest(dot),
    })
}

/// The data for an encoded message on the shared topic.
pub fn with_space(space: &SpaceName, message: &[u8]) -> Vec<u8> {
    [&codec::encode(space), message].concat()
}

/// Removes the name of the space from data on the shared topic, which leaves the encoded message.
pub fn take_space(data: &mut Vec<u8>) -> Result<SpaceName, Malformed> {
    let Some((name, _)) = codec::split_value(data) else {
        return Err(Malformed::new::<SpaceName>(
            "the gossip message is truncated",
        ));
    };
    let space = codec::decode(name)?;
    data.drain(..name.len());
    Ok(space)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_messages_are_refused() {
        assert!(decode(b"x").is_err());
        assert!(decode(&codec::encode(&Message::Events(b"x".to_vec()))).is_err());
        assert!(decode(&codec::encode(&Message::Events(vec![0; MESSAGE_MAX]))).is_err());
    }

    #[test]
    fn a_message_on_the_shared_topic_needs_a_valid_name() {
        let space = SpaceName::new("tenant").unwrap();
        let mut data = with_space(&space, b"message");
        assert_eq!(data, b"\xa6tenantmessage");
        assert_eq!(take_space(&mut data), Ok(space));
        assert_eq!(data, b"message");

        let long = codec::encode(&"x".repeat(1000));
        for mut data in [vec![], vec![0xa0], vec![0xa6, b't'], vec![7], long] {
            assert!(take_space(&mut data).is_err(), "{data:?}");
        }
    }
}
