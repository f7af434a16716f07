//! The name and the compression of the sync protocol.
//!
//! A link has two sync streams, one opened by each node. The opener sends `StreamMessage`s,
//! starting with its `Hello`, and the other node answers requests with `Response`s. Both are sent
//! in [frames](consilience_crdt::model::codec::frames). `outbound.rs` and `inbound.rs` implement
//! the two ends.

use consilience_crdt::model::codec::Compression;
use libp2p::StreamProtocol;

/// The only version of the sync protocol. A peer without it is reported as needing an upgrade.
pub const PROTOCOL: StreamProtocol = StreamProtocol::new("/consilience/sync/9");

/// The agent string in `identify`. The number after the plus sign tells apart nodes with the same
/// package version and [`PROTOCOL`], so raise it whenever a node behaves differently towards its
/// peers. A string without a number counts as 1.
pub const AGENT: &str = concat!("consilience/", env!("CARGO_PKG_VERSION"), "+3");

/// Whether a node with this agent string answers inquiries about lost data.
pub fn answers_inquiries(agent: &str) -> bool {
    let revision = agent
        .rsplit_once('+')
        .map(|(_, number)| number.parse::<u32>());
    matches!(revision, Some(Ok(3..)))
}

/// zstd's default level. Higher ones would slow down a sync on a fast network.
const ZSTD_LEVEL: i32 = 3;
/// The level for data with few repetitions, such as embeddings, which it compresses just as well in
/// half the time.
const ZSTD_FAST_LEVEL: i32 = 1;
/// The bytes at the start of a long frame that determine its level.
const SAMPLE_BYTES: usize = 8 * 1024;
/// Shorter messages are mostly digests, and are not worth a compression context.
const ZSTD_BYTES_MIN: usize = 96;

/// The compression of frames on sync streams, which is zstd.
///
/// A block is decompressed in one step, into a buffer of the announced length. That takes no other
/// memory, whatever window or size the block claims.
pub const COMPRESSION: Compression = Compression {
    compress: |bytes| {
        let is_long = bytes.len() >= ZSTD_BYTES_MIN;
        is_long.then(|| zstd::bulk::compress(bytes, zstd_level(bytes)).ok())?
    },
    decompress: |block, length| zstd::bulk::decompress(block, length).ok(),
};

/// Picks the fast level if a sample shrinks by less than a quarter. Text shrinks by about half.
fn zstd_level(bytes: &[u8]) -> i32 {
    if bytes.len() > 8 * SAMPLE_BYTES
        && let Ok(block) = zstd::bulk::compress(&bytes[..SAMPLE_BYTES], ZSTD_FAST_LEVEL)
        && block.len() > SAMPLE_BYTES / 4 * 3
    {
        return ZSTD_FAST_LEVEL;
    }
    ZSTD_LEVEL
}

#[cfg(test)]
mod tests {
    use consilience_crdt::model::codec::{
        Assembler, FRAME_MAX, HEADER, encode, frames, frames_with,
    };

    use super::*;

    #[test]
    fn zstd_frames_round_trip_and_are_smaller_than_lz4() {
        let text = include_str!("../../../../LICENSE-APACHE").to_owned();
        let frame = frames_with(&text, COMPRESSION).concat();
        assert!(frame.len() < frames(&text).concat().len() * 3 / 4);
        assert_eq!(Assembler::new(COMPRESSION).push(&frame), Ok(Some(text)));
    }

    #[test]
    fn a_zstd_block_cannot_exceed_the_size_of_a_frame() {
        let bomb = Compression {
            compress: |_| (COMPRESSION.compress)(&encode(&"a".repeat(2 * FRAME_MAX))),
            ..COMPRESSION
        };
        let mut frame = frames_with(&"a".repeat(FRAME_MAX / 2), bomb).concat();
        assert!(Assembler::new(COMPRESSION).push::<String>(&frame).is_err());

        let true_length = u32::try_from(2 * FRAME_MAX + 5).unwrap();
        frame[HEADER..HEADER + 4].copy_from_slice(&true_length.to_le_bytes());
        assert!(Assembler::new(COMPRESSION).push::<String>(&frame).is_err());
    }
}
