//! Encoding of frames, requests, events and gossip messages.

use std::collections::BTreeMap;
use std::io;

use futures::{AsyncReadExt, AsyncWriteExt};
use libp2p::{Stream, StreamProtocol};
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_bytes::Bytes;

use super::SPACE;

/// The maximum frame length, and the flags in the frame header.
pub const FRAME_MAX: usize = 256 * 1024;
const COMPRESSED: u8 = 1;
pub const CONTINUES: u8 = 2;

/// The message that asks which spaces have changed.
pub const POLL: &str = "p";

/// The availability of an offered space with events, and of one without.
const USED: &str = "u";
pub const UNUSED: &str = "n";

/// The version of the sync protocol that these messages belong to.
pub const VERSION: u32 = 9;

/// The name of a version of the sync protocol.
pub fn protocol(version: u32) -> StreamProtocol {
    StreamProtocol::try_from_owned(format!("/consilience/sync/{version}")).unwrap()
}

/// A request from the victim: `{"r": [space, {name: content}]}`.
pub type Request<T> = BTreeMap<String, (String, BTreeMap<String, T>)>;

/// Like [`next_request`], but answers each check with one bucket that differs, so that the victim
/// sends its whole version vector.
pub async fn requested(stream: &mut Stream) -> io::Result<(String, Vec<u8>)> {
    loop {
        let (name, message) = next_request(stream).await?;
        if name != "k" {
            return Ok((name, message));
        }
        stream
            .write_all(&response("u", Bytes::new(&[0; 8])))
            .await?;
        stream.flush().await?;
    }
}

/// Receives the victim's next request, together with its name. Answers each poll before it with a
/// change, so that the victim pulls again.
pub async fn next_request(stream: &mut Stream) -> io::Result<(String, Vec<u8>)> {
    loop {
        let message = receive(stream).await?;
        if message == encode(&POLL) {
            stream.write_all(&frame(0, &encode(&[SPACE]))).await?;
            stream.flush().await?;
        }
        // The other messages carry the victim's node info, or belong to the overlay.
        if let Ok(request) = rmp_serde::from_slice::<Request<IgnoredAny>>(&message)
            && let Some((_, content)) = request.get("r")
        {
            return Ok((content.keys().next().unwrap().clone(), message));
        }
    }
}

/// Receives a message.
pub async fn receive(stream: &mut Stream) -> io::Result<Vec<u8>> {
    let mut message = Vec::new();
    loop {
        let mut header = [0; 6];
        stream.read_exact(&mut header).await?;
        let [a, b, c, d, _, flags] = header;
        let mut body = vec![0; u32::from_le_bytes([a, b, c, d]) as usize];
        stream.read_exact(&mut body).await?;
        if flags & COMPRESSED > 0 {
            body = zstd::bulk::decompress(&body[4..], FRAME_MAX).unwrap();
        }
        message.extend(body);
        if flags & CONTINUES == 0 {
            return Ok(message);
        }
    }
}

pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> T {
    rmp_serde::from_slice(bytes).unwrap()
}

/// A frame: the length of its body, the version, flags, and the body.
pub fn frame(flags: u8, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len()).unwrap().to_le_bytes();
    [length.as_slice(), &[1, flags], body].concat()
}

/// A compressed frame that claims the given decompressed size.
pub fn compressed(flags: u8, length: u32, body: &[u8]) -> Vec<u8> {
    frame_of_block(flags, length, &zstd::bulk::compress(body, 1).unwrap())
}

fn frame_of_block(flags: u8, length: u32, block: &[u8]) -> Vec<u8> {
    frame(
        COMPRESSED | flags,
        &[length.to_le_bytes().as_slice(), block].concat(),
    )
}

/// A frame of 32 KiB that claims to hold [`FRAME_MAX`] bytes, but is valid zstd for 1 GiB. It is
/// assembled from run-length blocks, because compressing that much would take too long.
pub fn zstd_bomb(has_content_size: bool) -> Vec<u8> {
    const MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
    const WINDOW_OF_128_MIB: u8 = 17 << 3;
    const RUN_LENGTH: u32 = 1 << 1;
    const BLOCK_BYTES: u32 = 128 * 1024;
    const BLOCKS: u32 = 8 * 1024;

    let mut data = MAGIC.to_vec();
    if has_content_size {
        data.extend([2 << 6, WINDOW_OF_128_MIB]);
        data.extend((BLOCKS * BLOCK_BYTES).to_le_bytes());
    } else {
        data.extend([0, WINDOW_OF_128_MIB]);
    }
    for number in 1..=BLOCKS {
        let header = BLOCK_BYTES << 3 | RUN_LENGTH | u32::from(number == BLOCKS);
        data.extend(&header.to_le_bytes()[..3]);
        data.push(b'x');
    }
    frame_of_block(0, u32::try_from(FRAME_MAX).unwrap(), &data)
}

pub fn encode(value: &impl Serialize) -> Vec<u8> {
    rmp_serde::to_vec(value).unwrap()
}

/// A value tagged with a name, which is how enum variants are encoded.
pub fn named<T: Serialize>(name: &'static str, value: T) -> BTreeMap<&'static str, T> {
    BTreeMap::from([(name, value)])
}

/// Whether a message is a value that [`named`] has tagged with this name.
pub fn is_named(message: &[u8], name: &str) -> bool {
    const MAP_OF_ONE: u8 = 0x81;
    message.starts_with(&[vec![MAP_OF_ONE], encode(&name)].concat())
}

/// The node info that a member sends to make the victim pull from it: its name, its spaces, whether
/// it wants all other spaces, and its peers.
pub fn hello() -> Vec<u8> {
    hello_with(&[SPACE])
}

pub fn hello_with(spaces: &[&str]) -> Vec<u8> {
    let hello = frame(0, &encode(&named("g", ("hostile", true, [0; 0]))));
    [hello, offer(spaces, USED, true)].concat()
}

/// A page of a list of spaces, all with the same availability.
pub fn offer<T: Serialize>(spaces: &[T], availability: &str, is_complete: bool) -> Vec<u8> {
    let changes: Vec<_> = spaces.iter().map(|space| (space, availability)).collect();
    frame(0, &encode(&named("o", (changes, is_complete))))
}

pub fn request(name: &'static str, value: impl Serialize) -> Vec<u8> {
    frame(0, &encode(&named("r", (SPACE, named(name, value)))))
}

/// A request for events. For each actor, the client gives the number and hash of its last event.
pub fn pull(versions: &[(u64, u64, u32)]) -> Vec<u8> {
    request("p", (Bytes::new(&[0; 16]), versions))
}

/// A request for all patterns.
pub fn fetch() -> Vec<u8> {
    request("f", [([0; 0], Bytes::new(&[]))])
}

pub fn response(name: &'static str, value: impl Serialize) -> Vec<u8> {
    frame(0, &encode(&named(name, value)))
}

/// An event that cites one episode.
pub fn event(actor: u64, number: u64, pattern: &str, episode: &str) -> Vec<u8> {
    let removes = BTreeMap::<u8, u8>::new();
    encode(&(
        (actor, number),
        0,
        pattern,
        ([episode], (), ()),
        removes,
        (),
    ))
}

/// Encodes a protobuf `bytes` field, as used by gossipsub.
fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
    [[number << 3 | 2].as_slice(), &varint(bytes.len()), bytes].concat()
}

/// A gossip message.
pub fn gossip(topic: &str, data: &[u8]) -> Vec<u8> {
    let message = field(2, &[field(2, data), field(4, topic.as_bytes())].concat());
    [varint(message.len()), message].concat()
}

/// Subscribes a peer to a gossip topic.
pub fn subscription(topic: &str) -> Vec<u8> {
    let subscribe = [vec![1 << 3, 1], field(2, topic.as_bytes())].concat();
    let message = field(1, &subscribe);
    [varint(message.len()), message].concat()
}

/// A gossip message that carries these events.
pub fn gossip_events(topic: &str, events: &[u8]) -> Vec<u8> {
    gossip(topic, &encode(&named("e", Bytes::new(events))))
}

fn varint(mut number: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    while number > 127 {
        bytes.push(u8::try_from(number & 127).unwrap() | 128);
        number >>= 7;
    }
    bytes.push(u8::try_from(number).unwrap());
    bytes
}
