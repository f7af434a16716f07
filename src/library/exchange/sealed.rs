//! Authenticated encryption for files on untrusted storage.
//!
//! ```text
//! 14 bytes  MAGIC
//!  8 bytes  key id
//! 19 bytes  random nonce
//! blocks of 64 KiB, each followed by a 16-byte tag; the last block may be shorter
//! ```
//!
//! Blocks are encrypted with XChaCha20-Poly1305 in the STREAM construction, which detects modified,
//! reordered, added and removed blocks. The 41-byte header is the associated data of every block.
//! The plaintext is padded with zeros, and readers return the padding too.

use std::io::{self, ErrorKind::InvalidData, Read, Seek, SeekFrom, Write};

use aead_stream::{NewStream, StreamBE32, StreamPrimitive};
use chacha20poly1305::aead::{KeyInit, Payload};
use chacha20poly1305::{Tag, XChaCha20Poly1305};

use crate::keys::FolderKey;

/// The file signature. The digit is the format version.
const MAGIC: [u8; 14] = *b"consilience/1\n";
const KEY_ID_LEN: usize = 8;
const NONCE_LEN: usize = 19;
const HEADER_LEN: usize = MAGIC.len() + KEY_ID_LEN + NONCE_LEN;
const BLOCK_LEN: usize = 64 * 1024;
const TAG_LEN: usize = size_of::<Tag>();
/// The size of a full encrypted block, including its tag.
const SEALED_BLOCK_LEN: u64 = (BLOCK_LEN + TAG_LEN) as u64;
/// Plaintext of at least this size is padded to a multiple of it, and shorter plaintext to a power
/// of two, so that a file's length reveals little about any single pattern.
const PADDING_STEP: u64 = 1024 * 1024;
/// The minimum size of the padded plaintext.
const PADDED_MIN: u64 = 2048;

/// The subkeys and key id derived from the cluster key.
pub struct Key {
    cipher: XChaCha20Poly1305,
    pub naming: FolderKey,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unreadable {
    /// The file was encrypted with the cluster key that has this id.
    OtherKey([u8; KEY_ID_LEN]),
    /// The file is truncated, corrupt, of another format version, or not an exchange file.
    Damaged,
}

impl From<io::Error> for Unreadable {
    fn from(_: io::Error) -> Self {
        Self::Damaged
    }
}

impl Key {
    pub fn new(cluster_key: &[u8; 32]) -> Self {
        let file_key = blake3::derive_key("consilience 1 exchange: files", cluster_key);
        Self {
            cipher: XChaCha20Poly1305::new(&file_key.into()),
            naming: FolderKey::new(cluster_key),
        }
    }

    fn file_cipher(&self, header: [u8; HEADER_LEN]) -> FileCipher {
        let nonce: &[u8; NONCE_LEN] = header.last_chunk().expect("the header ends with a nonce");
        FileCipher {
            stream: StreamBE32::from_aead(self.cipher.clone(), nonce.into()),
            header,
        }
    }
}

/// Encrypts and decrypts the blocks of one file.
struct FileCipher {
    stream: StreamBE32<XChaCha20Poly1305>,
    header: [u8; HEADER_LEN],
}

impl FileCipher {
    fn encrypt(&self, number: u32, is_last: bool, block: &[u8]) -> io::Result<Vec<u8>> {
        let block = Payload {
            msg: block,
            aad: &self.header,
        };
        let sealed = self.stream.encrypt(number, is_last, block);
        sealed.map_err(|_| io::Error::other("cannot encrypt"))
    }

    fn decrypt(&self, number: u32, is_last: bool, block: &[u8]) -> io::Result<Vec<u8>> {
        let block = Payload {
            msg: block,
            aad: &self.header,
        };
        let damaged = |_| io::Error::new(InvalidData, "the file is damaged or incomplete");
        self.stream.decrypt(number, is_last, block).map_err(damaged)
    }
}

/// An encrypting writer. The file is unreadable unless [`Sealer::finish`] is called.
pub struct Sealer<W> {
    output: W,
    cipher: FileCipher,
    /// The number of the next block.
    next: u32,
    block: Vec<u8>,
}

impl<W: Write> Sealer<W> {
    pub fn new(key: &Key, mut output: W) -> io::Result<Self> {
        let mut header = [0; HEADER_LEN];
        header[..MAGIC.len()].copy_from_slice(&MAGIC);
        header[MAGIC.len()..HEADER_LEN - NONCE_LEN].copy_from_slice(&key.naming.id);
        getrandom::fill(&mut header[HEADER_LEN - NONCE_LEN..]).map_err(io::Error::other)?;
        output.write_all(&header)?;
        Ok(Self {
            output,
            cipher: key.file_cipher(header),
            next: 0,
            block: Vec::with_capacity(BLOCK_LEN),
        })
    }

    /// Pads the plaintext with zeros, writes the final block and flushes the output.
    pub fn finish(mut self) -> io::Result<()> {
        let length = u64::from(self.next) * BLOCK_LEN as u64 + self.block.len() as u64;
        let padded = if length < PADDING_STEP {
            length.next_power_of_two().max(PADDED_MIN)
        } else {
            length.next_multiple_of(PADDING_STEP)
        };
        io::copy(&mut io::repeat(0).take(padded - length), &mut self)?;
        self.output
            .write_all(&self.cipher.encrypt(self.next, true, &self.block)?)?;
        self.output.flush()
    }
}

impl<W: Write> Write for Sealer<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // The final block must not be empty, so hold a full block until more data arrives.
        if self.block.len() == BLOCK_LEN && !bytes.is_empty() {
            self.output
                .write_all(&self.cipher.encrypt(self.next, false, &self.block)?)?;
            self.next = self
                .next
                .checked_add(1)
                .ok_or(io::ErrorKind::FileTooLarge)?;
            self.block.clear();
        }

        let count = bytes.len().min(BLOCK_LEN - self.block.len());
        self.block.extend_from_slice(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A decrypting reader that only returns authenticated data.
pub struct Opener<R> {
    input: R,
    cipher: FileCipher,
    /// The number of the next block.
    next: u32,
    /// The number of ciphertext bytes left to read.
    remaining: u64,
    block: io::Cursor<Vec<u8>>,
}

impl<R: Read + Seek> Opener<R> {
    /// Validates the header and authenticates the final block, so that truncation is detected
    /// early.
    pub fn new(key: &Key, mut input: R) -> Result<Self, Unreadable> {
        let mut header = [0; HEADER_LEN];
        input.read_exact(&mut header)?;
        if header[..MAGIC.len()] != MAGIC {
            return Err(Unreadable::Damaged);
        }
        let mut id = [0; KEY_ID_LEN];
        id.copy_from_slice(&header[MAGIC.len()..HEADER_LEN - NONCE_LEN]);
        if id != key.naming.id {
            return Err(Unreadable::OtherKey(id));
        }

        let cipher = key.file_cipher(header);
        let remaining = input
            .seek(SeekFrom::End(0))?
            .saturating_sub(HEADER_LEN as u64);
        let last = remaining.saturating_sub(1) / SEALED_BLOCK_LEN;
        input.seek(SeekFrom::Start(HEADER_LEN as u64 + last * SEALED_BLOCK_LEN))?;
        let mut block = Vec::new();
        input
            .by_ref()
            .take(SEALED_BLOCK_LEN)
            .read_to_end(&mut block)?;
        cipher.decrypt(
            u32::try_from(last).map_err(|_| Unreadable::Damaged)?,
            true,
            &block,
        )?;

        input.seek(SeekFrom::Start(HEADER_LEN as u64))?;
        Ok(Self {
            input,
            cipher,
            next: 0,
            remaining,
            block: io::Cursor::default(),
        })
    }
}

impl<R: Read> Read for Opener<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.block.read(buffer)?;
        if count > 0 || buffer.is_empty() || self.remaining == 0 {
            return Ok(count);
        }

        let length = self.remaining.min(SEALED_BLOCK_LEN);
        let mut block = Vec::new();
        self.input.by_ref().take(length).read_to_end(&mut block)?;
        self.remaining -= length;
        self.block = io::Cursor::new(self.cipher.decrypt(
            self.next,
            self.remaining == 0,
            &block,
        )?);
        self.next = self.next.wrapping_add(1);
        self.block.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seal(key: &Key, content: &[u8]) -> Vec<u8> {
        let mut file = Vec::new();
        let mut sealer = Sealer::new(key, &mut file).unwrap();
        sealer.write_all(content).unwrap();
        sealer.finish().unwrap();
        file
    }

    fn open(key: &Key, file: &[u8]) -> Result<Vec<u8>, Unreadable> {
        let mut opener = Opener::new(key, io::Cursor::new(file))?;
        let mut content = Vec::new();
        opener
            .read_to_end(&mut content)
            .map_err(|_| Unreadable::Damaged)?;
        Ok(content)
    }

    #[test]
    #[ignore = "slow"]
    fn plaintext_of_any_length_round_trips() {
        let key = Key::new(&[7; 32]);
        for length in [
            0,
            1,
            5_000,
            BLOCK_LEN - 1,
            BLOCK_LEN,
            BLOCK_LEN + 1,
            3 * BLOCK_LEN,
            1_100_000,
        ] {
            let content: Vec<u8> = (1..=251).cycle().take(length).collect();
            let file = seal(&key, &content);
            let read = open(&key, &file).unwrap();
            assert!(read.starts_with(&content), "{length}");
            assert!(read[length..].iter().all(|byte| *byte == 0), "{length}");
            assert!(
                read.len() <= (2 * length).max(2048),
                "{length} became {}",
                read.len()
            );
        }
    }

    #[test]
    #[ignore = "slow"]
    fn modified_and_truncated_files_are_rejected() {
        let key = Key::new(&[7; 32]);
        let file = seal(&key, &vec![1; 2 * BLOCK_LEN]);
        for at in (0..file.len())
            .step_by(997)
            .chain(0..HEADER_LEN)
            .chain(file.len() - TAG_LEN..file.len())
        {
            let mut changed = file.clone();
            changed[at] ^= 1;
            assert!(open(&key, &changed).is_err(), "byte {at}");
        }
        for length in (0..file.len())
            .step_by(997)
            .chain([HEADER_LEN + BLOCK_LEN + TAG_LEN, file.len() - 1])
        {
            assert_eq!(
                open(&key, &file[..length]),
                Err(Unreadable::Damaged),
                "{length} bytes"
            );
        }
        assert!(
            open(&key, &[&file[..], &[0]].concat()).is_err(),
            "an appended byte was not detected"
        );
    }

    #[test]
    fn equal_plaintexts_encrypt_differently() {
        let key = Key::new(&[7; 32]);
        let first = seal(&key, b"rain");
        let second = seal(&key, b"rain");
        assert_ne!(first[HEADER_LEN..], second[HEADER_LEN..]);
        assert_eq!(first.len(), seal(&key, &[b'x'; 1500]).len());
        let other_key = Unreadable::OtherKey(key.naming.id);
        assert_eq!(open(&Key::new(&[8; 32]), &first), Err(other_key));
    }
}
