//! Saves [`Vectors`] in the file of a search index, and loads them.
//!
//! The centers are loaded when the index is opened, because new rows need them. The rows are only
//! loaded for the first vector search.

use std::{array, io, mem};

use super::Vectors;
use super::centers::Centers;
use super::quantized::Row;
use crate::storage::{Index, SortedWriter};

/// The size of each chunk in the index file, in bytes. It is a multiple of the size of every value.
const CHUNK_BYTES: usize = ROW_BYTES * 8 * 1024;
/// A [`Row`] is stored as six little-endian `f32` values.
const ROW_BYTES: usize = 24;
/// Key suffixes in the index file, one for each field of [`Vectors`].
const NUMBERS: u8 = 0;
const ROWS: u8 = 1;
const UPPER: u8 = 2;
const LOWER: u8 = 3;
const CENTERS: u8 = 4;
const HASHES: u8 = 5;

impl Vectors {
    /// Reads the saved centers, and no rows.
    pub fn open(index: &dyn Index, key: &[u8], dimensions: usize) -> io::Result<Self> {
        let values = read_chunks(index, key, CENTERS, f32::from_le_bytes)?;
        if values.len().checked_rem(dimensions) != Some(0) {
            return Err(incomplete());
        }

        let directions = values.chunks(dimensions).map(<[f32]>::to_vec).collect();
        Ok(Self {
            centers: Centers::new(directions),
            ..Self::default()
        })
    }

    /// Loads the saved rows, and places them before those added since [`Vectors::open`].
    pub fn load(&mut self, index: &dyn Index, key: &[u8], dimensions: usize) -> io::Result<()> {
        prepend(
            &mut self.numbers,
            read_chunks(index, key, NUMBERS, u32::from_le_bytes)?,
        );
        prepend(
            &mut self.hashes,
            read_chunks(index, key, HASHES, u64::from_le_bytes)?,
        );
        prepend(&mut self.rows, read_chunks(index, key, ROWS, decode_row)?);
        prepend(
            &mut self.upper,
            read_chunks(index, key, UPPER, u16::from_le_bytes)?,
        );
        prepend(
            &mut self.lower,
            read_chunks(index, key, LOWER, u16::from_le_bytes)?,
        );

        let words = self.rows.len() * dimensions.div_ceil(4);
        let centers = self.centers.directions().len();
        let is_complete = [self.numbers.len(), self.hashes.len()] == [self.rows.len(); 2]
            && [self.upper.len(), self.lower.len()] == [words; 2]
            && self
                .rows
                .iter()
                .all(|row| usize::from(row.center) <= centers);
        if is_complete {
            Ok(())
        } else {
            Err(incomplete())
        }
    }

    pub fn save(&self, file: &mut SortedWriter, key: &[u8]) -> io::Result<()> {
        write_chunks(file, key, NUMBERS, &self.numbers, u32::to_le_bytes)?;
        write_chunks(file, key, ROWS, &self.rows, encode_row)?;
        write_chunks(file, key, UPPER, &self.upper, u16::to_le_bytes)?;
        write_chunks(file, key, LOWER, &self.lower, u16::to_le_bytes)?;
        let centers = self.centers.directions().concat();
        write_chunks(file, key, CENTERS, &centers, f32::to_le_bytes)?;
        write_chunks(file, key, HASHES, &self.hashes, u64::to_le_bytes)
    }
}

fn prepend<T>(values: &mut Vec<T>, earlier: Vec<T>) {
    let later = mem::replace(values, earlier);
    values.extend(later);
}

fn encode_row(row: Row) -> [u8; ROW_BYTES] {
    let fields = [
        row.center.into(),
        row.along,
        row.step,
        row.length,
        row.error,
        row.upper_error,
    ];
    array::from_fn(|at| fields[at / 4].to_le_bytes()[at % 4])
}

fn decode_row(bytes: [u8; ROW_BYTES]) -> Row {
    let field = |number: usize| f32::from_le_bytes(bytes.as_chunks().0[number]);
    Row {
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)] // checked by `load`
        center: field(0) as u8,
        along: field(1),
        step: field(2),
        length: field(3),
        error: field(4),
        upper_error: field(5),
    }
}

/// Decodes all chunks that are stored under `key` and `part`.
fn read_chunks<const N: usize, T>(
    index: &dyn Index,
    key: &[u8],
    part: u8,
    decode: impl Fn([u8; N]) -> T,
) -> io::Result<Vec<T>> {
    let mut values = Vec::new();
    index.scan(&[key, &[part]].concat(), &[], &mut |_, bytes| {
        values.extend(bytes.as_chunks().0.iter().map(|bytes| decode(*bytes)));
        Ok(true)
    })?;
    Ok(values)
}

fn write_chunks<const N: usize, T: Copy>(
    file: &mut SortedWriter,
    key: &[u8],
    part: u8,
    values: &[T],
    encode: impl Fn(T) -> [u8; N],
) -> io::Result<()> {
    for (number, chunk) in (0_u32..).zip(values.chunks(CHUNK_BYTES / N)) {
        let encoded: Vec<[u8; N]> = chunk.iter().map(|value| encode(*value)).collect();
        let key = [key, &[part], &number.to_be_bytes()].concat();
        file.add(&key, encoded.as_flattened())?;
    }
    Ok(())
}

fn incomplete() -> io::Error {
    let message = "search index: incomplete embedding data";
    io::Error::new(io::ErrorKind::InvalidData, message)
}
