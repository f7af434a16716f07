//! The versions of the sync protocol.
//!
//! A link has two sync streams, one opened by each node. The opener sends `StreamMessage`s,
//! starting with its `Hello`, and the other node answers requests with `Response`s. Both are sent
//! in [frames](consilience_crdt::model::codec::frames). `outbound.rs` and `inbound.rs` implement
//! the two ends.

use std::io;

use consilience_crdt::model::codec::Compression;
use consilience_crdt::replica::Protocol;
use libp2p::StreamProtocol;

use crate::net::proto::ControlLevel;
use crate::net::proto::wire::HelloLimit;
use crate::writer::SpaceReplica;

/// The versions of the sync protocol, newest first.
pub const PROTOCOLS: [(StreamProtocol, Version); 9] = [
    (StreamProtocol::new("/consilience/sync/9"), Version(9)),
    (StreamProtocol::new("/consilience/sync/8"), Version(8)),
    (StreamProtocol::new("/consilience/sync/7"), Version(7)),
    (StreamProtocol::new("/consilience/sync/6"), Version(6)),
    (StreamProtocol::new("/consilience/sync/5"), Version(5)),
    (StreamProtocol::new("/consilience/sync/4"), Version(4)),
    (StreamProtocol::new("/consilience/sync/3"), Version(3)),
    (StreamProtocol::new("/consilience/sync/2"), Version(2)),
    (StreamProtocol::new("/consilience/sync/1"), Version(1)),
];

/// zstd's default level. Higher ones would slow down a sync on a fast network.
const ZSTD_LEVEL: i32 = 3;
/// The level for data with few repetitions, such as embeddings, which it compresses just as well in
/// half the time.
const ZSTD_FAST_LEVEL: i32 = 1;
/// The bytes at the start of a long frame that determine its level.
const SAMPLE_BYTES: usize = 8 * 1024;
/// Shorter messages are mostly digests, and are not worth a compression context.
const ZSTD_BYTES_MIN: usize = 96;

/// A block is decompressed in one step, into a buffer of the announced length. That takes no other
/// memory, whatever window or size the block claims.
const ZSTD: Compression = Compression {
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

/// A version of the sync protocol.
#[derive(Clone, Copy)]
pub struct Version(u32);

impl Version {
    /// The highest disk format that its nodes support. A store with a higher format does not use
    /// this version, because such nodes could neither read nor forward its patterns.
    pub fn format(self) -> u32 {
        match self.0 {
            ..=1 => 1,
            2 | 3 => 2,
            4.. => 3,
        }
    }

    /// The control messages that it carries. Versions 1 and 2 predate the overlay.
    pub fn control_level(self) -> Option<ControlLevel> {
        match self.0 {
            ..=2 => None,
            3 | 4 => Some(ControlLevel::Overlay),
            5 | 6 => Some(ControlLevel::Placement),
            7 => Some(ControlLevel::Batches),
            8.. => Some(ControlLevel::Subscriptions),
        }
    }

    /// Whether it has polls and batches. Without them, spaces are pulled one after another.
    pub fn has_batches(self) -> bool {
        self.control_level() >= Some(ControlLevel::Batches)
    }

    /// The messages of its pulls.
    pub fn protocol(self) -> Protocol {
        match self.0 {
            ..=7 => Protocol::V7,
            8 => Protocol::V8,
            9.. => Protocol::V9,
        }
    }

    /// Fails if the store has a disk format that its nodes cannot read. When the peer reconnects,
    /// it finds that this version is no longer offered.
    pub fn check_format(self, replica: &SpaceReplica) -> io::Result<()> {
        if replica.storage().format() > self.format() {
            return Err(io::Error::other("the peer needs an upgrade"));
        }
        Ok(())
    }

    /// The algorithm for its compressed frames.
    pub fn compression(self) -> Compression {
        if self.0 >= 6 { ZSTD } else { Compression::LZ4 }
    }

    /// The limits on this version's hellos, or `None` if it sends the spaces in offers.
    pub fn hello_limit(self) -> Option<HelloLimit> {
        HelloLimit::of(self.0)
    }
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
        let frame = frames_with(&text, PROTOCOLS[0].1.compression()).concat();
        assert!(frame.len() < frames(&text).concat().len() * 3 / 4);
        assert_eq!(Assembler::new(ZSTD).push(&frame), Ok(Some(text)));
    }

    #[test]
    fn a_zstd_block_cannot_exceed_the_size_of_a_frame() {
        let bomb = Compression {
            compress: |_| (ZSTD.compress)(&encode(&"a".repeat(2 * FRAME_MAX))),
            ..ZSTD
        };
        let mut frame = frames_with(&"a".repeat(FRAME_MAX / 2), bomb).concat();
        assert!(Assembler::new(ZSTD).push::<String>(&frame).is_err());

        let true_length = u32::try_from(2 * FRAME_MAX + 5).unwrap();
        frame[HEADER..HEADER + 4].copy_from_slice(&true_length.to_le_bytes());
        assert!(Assembler::new(ZSTD).push::<String>(&frame).is_err());
    }
}
