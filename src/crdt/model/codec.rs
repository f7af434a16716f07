//! Canonical encoding for storage, the wire and hashing, plus message framing.
//!
//! Values are encoded as `MessagePack`, using serde's derived representation:
//!
//! - a struct or tuple is an array of its fields, and a newtype is its inner value;
//! - an enum variant is a map from its name to its content, or just the name for a unit variant;
//! - `None` is nil, and all collections are sorted.
//!
//! Integers use their shortest encoding. Equal values therefore have equal bytes, and [`decode`]
//! rejects any non-canonical input. Messages between replicas are split into [`frames`].

use std::cell::Cell;
use std::fmt;
use std::io;
use std::marker::PhantomData;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::description::Content;
use super::entries::Entries;
use super::event::Event;
use super::ids::{Actor, Digest, Dot, Hash4, Key, PatternId};

/// The wire format version, included in every frame header.
pub const WIRE_VERSION: u8 = 1;
/// The first byte of an encoded event in formats 1 to 3, which doubles as a version tag. It is the
/// `MessagePack` format byte of an array with 6, 7 or 8 fields. An event uses the oldest format
/// that can represent it. A future version must start with a different byte.
pub const EVENT_VERSIONS: [u8; 3] = [0x96, 0x97, 0x98];
/// Maximum frame size in bytes, excluding the header.
pub const FRAME_MAX: usize = 256 * 1024;
/// Maximum message size in bytes: the largest event plus its envelope.
pub const MESSAGE_MAX: usize = EVENT_MAX + FRAME_MAX;
/// Maximum size of an encoded event, in bytes.
pub const EVENT_MAX: usize = 4 * 1024 * 1024;
/// Maximum number of `MessagePack` values in an event or message. Each decoded value takes up to 60
/// bytes, so a message made of tiny values could otherwise use far more memory than its length.
const VALUES_MAX: usize = 250_000;
/// Size of a frame header: a 4-byte body length, the version and the flags.
pub const HEADER: usize = 6;

/// Frame flag: the body is a compressed block, prefixed with its 4-byte uncompressed length.
const COMPRESSED: u8 = 1;
/// Frame flag: the message continues in the next frame.
const CONTINUES: u8 = 2;

/// The algorithm for compressed frames, on which both ends of a stream must agree.
#[derive(Clone, Copy, Debug)]
pub struct Compression {
    /// Returns the block for some bytes, or `None` to leave them uncompressed.
    pub compress: fn(&[u8]) -> Option<Vec<u8>>,
    /// Returns the bytes in a block, or `None` if it is damaged or holds more than this many.
    pub decompress: fn(&[u8], usize) -> Option<Vec<u8>>,
}

impl Compression {
    /// The algorithm that every peer supports.
    pub const LZ4: Self = Self {
        compress: |bytes| Some(lz4_flex::block::compress(bytes)),
        decompress: |block, length| lz4_flex::block::decompress(block, length).ok(),
    };
}

/// Error for input that this version would never produce.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Malformed {
    /// The bytes are not the canonical encoding of the expected type.
    #[error("malformed {what}: {why}")]
    Value {
        /// The name of the expected type, or "frame".
        what: &'static str,
        /// The reason for which the bytes were rejected.
        why: String,
    },
    /// A frame header has this version instead of [`WIRE_VERSION`].
    #[error("wire version {0} is not supported (this is version {WIRE_VERSION})")]
    Version(u8),
    /// The input is not a sequence of events, or uses an unknown event version.
    #[error(
        "expected encoded changes; if a newer version of consilience wrote them, upgrade this node"
    )]
    EventVersion,
    /// An event, a frame or a message exceeds its size limit.
    #[error("{what} is too long: {length} bytes (at most {max})")]
    TooLong {
        /// The kind of input: "event", "frame" or "message".
        what: &'static str,
        /// The length in bytes. For a message, it counts only the frames received so far.
        length: usize,
        /// The limit in bytes: [`EVENT_MAX`], [`FRAME_MAX`] or [`MESSAGE_MAX`].
        max: usize,
    },
}

type Result<T> = std::result::Result<T, Malformed>;

impl Malformed {
    /// Creates an error for input that failed to decode as `T`.
    pub fn new<T>(why: &(impl ToString + ?Sized)) -> Self {
        Self::Value {
            what: name::<T>(),
            why: why.to_string(),
        }
    }

    fn frame(why: &str) -> Self {
        Self::Value {
            what: "frame",
            why: why.into(),
        }
    }
}

/// Returns the canonical encoding of `value`.
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    // Large enough to avoid reallocating for most values.
    let mut bytes = Vec::with_capacity(1024);
    rmp_serde::encode::write(&mut bytes, value).expect("encoding to memory cannot fail");
    bytes
}

/// Returns the length of the canonical encoding of `value`, without copying any data.
pub fn encoded_length<T: Serialize>(value: &T) -> usize {
    struct Counter(usize);

    impl io::Write for Counter {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0 += bytes.len();
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    let mut counter = Counter(0);
    rmp_serde::encode::write(&mut counter, value).expect("counting cannot fail");
    counter.0
}

/// Calls `read` with the canonical encoding of `value`, in a buffer that the thread reuses.
pub fn with_encoding<T: Serialize, R>(value: &T, read: impl FnOnce(&[u8]) -> R) -> R {
    /// Enough for the largest embedding.
    const REUSED_BYTES_MAX: usize = 64 * 1024;
    thread_local! {
        static BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
    }

    // The buffer is unavailable while the thread exits.
    let mut bytes = BUFFER.try_with(Cell::take).unwrap_or_default();
    bytes.clear();
    rmp_serde::encode::write(&mut bytes, value).expect("encoding to memory cannot fail");
    let result = read(&bytes);
    if bytes.capacity() <= REUSED_BYTES_MAX {
        let _ = BUFFER.try_with(|buffer| buffer.set(bytes));
    }
    result
}

/// Like [`encode`], but includes field names, so that a reader can skip unknown fields.
pub fn encode_fields<T: Serialize>(value: &T) -> Vec<u8> {
    rmp_serde::to_vec_named(value).expect("encoding to memory cannot fail")
}

/// Decodes a value, failing unless `bytes` is exactly its canonical encoding.
pub fn decode<'a, T: Serialize + Deserialize<'a>>(bytes: &'a [u8]) -> Result<T> {
    let (value, rest) = decode_first(bytes)?;
    match rest.len() {
        0 => Ok(value),
        extra => Err(Malformed::new::<T>(&format!(
            "{extra} extra bytes at the end"
        ))),
    }
}

/// Decodes trusted bytes that this program wrote and a checksum protects. Faster than [`decode`]
/// because it skips the re-encoding that verifies canonical form.
pub fn read<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T> {
    rmp_serde::from_slice(bytes).map_err(|error| Malformed::new::<T>(&error))
}

/// Decodes the first value in `bytes` and returns it with the remaining input.
fn decode_first<'a, T: Serialize + Deserialize<'a>>(bytes: &'a [u8]) -> Result<(T, &'a [u8])> {
    let value = T::deserialize(&mut rmp_serde::Deserializer::from_read_ref(bytes))
        .map_err(|error| Malformed::new::<T>(&error))?;
    let rest = with_encoding(&value, |canonical| bytes.strip_prefix(canonical));
    rest.map(|rest| (value, rest))
        .ok_or_else(|| Malformed::new::<T>("not canonically encoded"))
}

/// An iterator over concatenated values from a peer. Decodes lazily to bound memory use.
pub struct Sequence<'a, T> {
    rest: &'a [u8],
    of: PhantomData<T>,
}

impl<T> fmt::Debug for Sequence<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sequence").finish_non_exhaustive()
    }
}

impl<'a, T> Sequence<'a, T> {
    /// Creates an iterator over the values in `bytes`. Each value must be canonically encoded, and
    /// the iteration ends after the first error.
    pub fn new(bytes: &'a [u8]) -> Self {
        Self {
            rest: bytes,
            of: PhantomData,
        }
    }
}

impl<'a, T: Serialize + Deserialize<'a>> Iterator for Sequence<'a, T> {
    type Item = Result<T>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }
        // Leaving `rest` empty ends the iteration after an error.
        let bytes = std::mem::take(&mut self.rest);
        let first = check_size::<T>(bytes).and_then(|()| decode_first(bytes));
        Some(first.map(|(value, rest)| {
            self.rest = rest;
            value
        }))
    }
}

/// Rejects input that nests more than `VALUES_MAX` values, before any are allocated.
fn check_size<T>(mut bytes: &[u8]) -> Result<()> {
    let mut pending = 1_usize;
    let mut count = 0;

    while pending > 0 && !bytes.is_empty() {
        let Some((length, children)) = first_value(bytes) else {
            break; // Truncated input, which the decoder will report.
        };
        bytes = bytes.get(length..).unwrap_or_default();
        pending = (pending - 1).saturating_add(children);
        count += 1;
        if count + pending > VALUES_MAX {
            return Err(Malformed::new::<T>(&format!(
                "more than {VALUES_MAX} values"
            )));
        }
    }
    Ok(())
}

/// Splits off the first value without decoding it. Returns `None` if it is truncated.
pub fn split_value(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut rest = bytes;
    let mut pending = 1_usize;
    while pending > 0 {
        let (length, children) = first_value(rest)?;
        rest = rest.get(length..)?;
        pending = (pending - 1).saturating_add(children);
    }
    Some(bytes.split_at(bytes.len() - rest.len()))
}

/// Parses the start of the first `MessagePack` value. Returns the number of bytes to skip (a whole
/// scalar or string, or the header of an array or map) and the number of child values that follow.
fn first_value(bytes: &[u8]) -> Option<(usize, usize)> {
    let format = *bytes.first()?;
    let number = |width: usize| -> Option<usize> {
        let digits = bytes.get(1..=width)?.iter();
        Some(digits.fold(0, |number, digit| number << 8 | usize::from(*digit)))
    };
    let low = |mask: u8| usize::from(format & mask);
    Some(match format {
        0x80..=0x8f => (1, 2 * low(0x0f)),
        0x90..=0x9f => (1, low(0x0f)),
        0xa0..=0xbf => (1 + low(0x1f), 0),
        0xc4 | 0xd9 => (2 + number(1)?, 0),
        0xc5 | 0xda => (3 + number(2)?, 0),
        0xc6 | 0xdb => (5 + number(4)?, 0),
        0xcc | 0xd0 => (2, 0),
        0xcd | 0xd1 => (3, 0),
        0xca | 0xce | 0xd2 => (5, 0),
        0xcb | 0xcf | 0xd3 => (9, 0),
        0xdc => (3, number(2)?),
        0xdd => (5, number(4)?),
        0xde => (3, 2 * number(2)?),
        0xdf => (5, 2 * number(4)?),
        _ => (1, 0),
    })
}

/// Returns the name of `T` without its module path and generic arguments.
fn name<T>() -> &'static str {
    let name = std::any::type_name::<T>()
        .split('<')
        .next()
        .unwrap_or_default();
    name.rsplit("::").next().unwrap_or(name)
}

/// Returns the BLAKE3 hash of `bytes`, truncated to 16 bytes.
pub fn digest(bytes: &[u8]) -> Digest {
    Digest(
        blake3::hash(bytes)
            .as_bytes()
            .first_chunk()
            .copied()
            .unwrap_or_default(),
    )
}

/// Returns a pattern's key in the Merkle tree of its space.
pub fn key(space: &str, pattern: &PatternId) -> Key {
    with_encoding(&(space, pattern), digest)
}

/// Returns the content address of a blob. The digest includes the pattern id, so patterns never
/// share blobs and a pattern's blobs can be found by its id.
pub fn content_digest(pattern: &PatternId, content: &Content) -> Digest {
    with_encoding(&(pattern, content), digest)
}

/// Returns the digest of a pattern's state: its entries, their dots and their content digests.
pub fn entries_digest(entries: &Entries) -> Digest {
    entries_digest_and_length(entries).0
}

/// Like [`entries_digest`], but also returns the length of their encoding.
pub fn entries_digest_and_length(entries: &Entries) -> (Digest, usize) {
    with_encoding(entries, |bytes| (digest(bytes), bytes.len()))
}

/// Returns an event's hash in its actor's hash chain. The hash covers the previous event and the
/// hashes of the events it removes from. It excludes actor ids, so it survives renaming an actor.
pub fn event_hash(event: &Event) -> Hash4 {
    let mut removes: Vec<_> = event.removes.values().map(encode).collect();
    removes.sort_unstable();
    let hash = with_encoding(
        &(event.previous, &event.pattern, &event.writes, removes),
        digest,
    );
    let number = u32::from_le_bytes([hash.0[0], hash.0[1], hash.0[2], hash.0[3]]);
    Hash4(number.max(1)) // 0 is `Hash4::UNKNOWN`
}

/// Derives a dot that is unique even if two processes used the actor of `dot`. The result is
/// deterministic, so all replicas compute the same dot.
pub fn unique_dot(dot: &Dot, hash: Hash4) -> Dot {
    let digest = digest(&encode(&(dot, hash)));
    let actor = digest.0.first_chunk().copied().unwrap_or_default();
    Dot {
        actor: Actor(u64::from_le_bytes(actor)),
        counter: 1,
    }
}

/// Estimates how much of the [`EVENT_MAX`] budget a part of an event uses. A part with many short
/// values is charged more than its encoded length, so that the event also respects `VALUES_MAX`.
pub fn size<T: Serialize>(part: &T, episodes: usize) -> usize {
    const OVERHEAD_VALUES: usize = 12;
    encoded_length(part).max((episodes + OVERHEAD_VALUES) * EVENT_MAX / VALUES_MAX)
}

/// Checks an event against the size limits that other replicas enforce.
pub fn check_event(event: &Event) -> Result<()> {
    let bytes = encode(event);
    check_length("event", bytes.len(), EVENT_MAX)?;
    check_size::<Event>(&bytes)
}

/// Encodes a message and splits it into frames. Every frame except the last carries exactly
/// [`FRAME_MAX`] bytes of the message. Most messages need only one frame.
///
/// ```text
/// 4 bytes  the length of the body, little-endian
/// 1 byte   the version
/// 1 byte   flags: 1 if the body is compressed, 2 if the message continues in the next frame
/// body     the next bytes of the message; if compressed, their length in 4 bytes and a block
/// ```
pub fn frames<T: Serialize>(message: &T) -> Vec<Vec<u8>> {
    frames_with(message, Compression::LZ4)
}

/// Like [`frames`], with another algorithm than LZ4.
pub fn frames_with<T: Serialize>(message: &T, compression: Compression) -> Vec<Vec<u8>> {
    let length_of = |length: usize| u32::try_from(length).unwrap_or(u32::MAX).to_le_bytes();
    let bytes = encode(message);
    let count = bytes.len().div_ceil(FRAME_MAX);
    let frame = |(at, chunk): (usize, &[u8])| {
        let block = (compression.compress)(chunk);
        let length = length_of(chunk.len());
        let (prefix, data, flags) = match &block {
            Some(block) if length.len() + block.len() < chunk.len() => {
                (&length[..], &block[..], COMPRESSED)
            }
            _ => (&[][..], chunk, 0),
        };
        let flags = if at + 1 < count {
            flags | CONTINUES
        } else {
            flags
        };
        let body_length = length_of(prefix.len() + data.len());
        [&body_length[..], &[WIRE_VERSION, flags], prefix, data].concat()
    };
    bytes.chunks(FRAME_MAX).enumerate().map(frame).collect()
}

/// Returns the body length from a frame header. Fails on an unsupported version or an oversized
/// body, so that readers can validate the length before allocating.
pub fn body_length(header: [u8; HEADER]) -> Result<usize> {
    let [a, b, c, d, version, _] = header;
    let length = usize::try_from(u32::from_le_bytes([a, b, c, d])).unwrap_or(usize::MAX);
    if version != WIRE_VERSION {
        return Err(Malformed::Version(version));
    }
    check_length("frame", length, FRAME_MAX).map(|()| length)
}

/// Reassembles messages from the frames of one stream.
pub struct Assembler {
    message: Vec<u8>,
    compression: Compression,
}

impl fmt::Debug for Assembler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Assembler")
            .field("bytes", &self.message.len())
            .finish_non_exhaustive()
    }
}

impl Default for Assembler {
    fn default() -> Self {
        Self::new(Compression::LZ4)
    }
}

impl Assembler {
    /// Creates an assembler for the output of [`frames_with`].
    pub fn new(compression: Compression) -> Self {
        Self {
            message: Vec::new(),
            compression,
        }
    }

    /// Consumes the next frame, and returns the decoded message if this frame completes it.
    pub fn push<T: Serialize + DeserializeOwned>(&mut self, frame: &[u8]) -> Result<Option<T>> {
        let (header, body) = frame
            .split_first_chunk()
            .ok_or_else(|| Malformed::frame("missing header"))?;
        if body_length(*header)? != body.len() {
            return Err(Malformed::frame("the length does not match the header"));
        }

        let flags = header[HEADER - 1];
        if flags & !(COMPRESSED | CONTINUES) != 0 {
            return Err(Malformed::frame("unknown flags"));
        }

        let decompressed = if flags & COMPRESSED == 0 {
            None
        } else {
            Some(decompress(body, self.compression)?)
        };
        let chunk = decompressed.as_deref().unwrap_or(body);
        check_length("message", self.message.len() + chunk.len(), MESSAGE_MAX)?;

        if flags & CONTINUES != 0 {
            if chunk.len() != FRAME_MAX {
                return Err(Malformed::frame("a message continues after a short frame"));
            }
            self.message.extend_from_slice(chunk);
            return Ok(None);
        }

        let mut earlier = std::mem::take(&mut self.message);
        let message = if earlier.is_empty() {
            chunk
        } else {
            earlier.extend_from_slice(chunk);
            &earlier
        };
        check_size::<T>(message)?;
        decode(message).map(Some)
    }
}

fn decompress(body: &[u8], compression: Compression) -> Result<Vec<u8>> {
    let (length, compressed) = body
        .split_first_chunk()
        .ok_or_else(|| Malformed::frame("missing uncompressed length"))?;
    let length = usize::try_from(u32::from_le_bytes(*length)).unwrap_or(usize::MAX);
    check_length("frame", length, FRAME_MAX)?;
    if length <= body.len() {
        return Err(Malformed::frame(
            "compressed body is not smaller than its content",
        ));
    }
    match (compression.decompress)(compressed, length) {
        Some(chunk) if chunk.len() == length => Ok(chunk),
        _ => Err(Malformed::frame("compressed data is damaged")),
    }
}

fn check_length(what: &'static str, length: usize, max: usize) -> Result<()> {
    if length > max {
        Err(Malformed::TooLong { what, length, max })
    } else {
        Ok(())
    }
}
