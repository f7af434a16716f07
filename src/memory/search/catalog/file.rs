//! The file of a catalog, in the byte order of this machine.
//!
//! ```text
//! header   version, size of a row, number of rows, length of the strings, CRC-32 of the rest
//!          (8 bytes each)
//! rest     the rows, the strings, the cursor as text
//! ```
//!
//! The file is replaced by a rename and is never synced. Any error only causes a rebuild.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::PathBuf;

use bytemuck::{cast_slice, cast_slice_mut, zeroed_vec};
use consilience::Space;
use consilience::platform::{self, Visibility};
use tempfile::NamedTempFile;

use super::table::{Row, Table};
use crate::support::files::ensure_private_directory;

const NAME: &str = "catalog";
/// Increment this when the layout or the meaning of a row changes.
const VERSION: u64 = 2;
const ROW_BYTES: u64 = size_of::<Row>() as u64;

fn directory(space: &Space) -> io::Result<PathBuf> {
    space
        .inspect()
        .cache_directory()
        .ok_or_else(|| io::ErrorKind::Unsupported.into())
}

pub fn exists(space: &Space) -> bool {
    directory(space).is_ok_and(|directory| directory.join(NAME).exists())
}

/// Creates the temporary file for [`save`].
pub fn create(space: &Space) -> io::Result<NamedTempFile> {
    let directory = directory(space)?;
    ensure_private_directory(&directory)?;
    platform::temporary_file(&tempfile::Builder::new(), &directory, Visibility::Private)
}

pub fn save(table: &Table, mut file: NamedTempFile) -> io::Result<()> {
    let cursor = table.cursor.ok_or_else(invalid)?.to_string();
    let parts = [
        cast_slice(&table.rows),
        table.strings.as_bytes(),
        cursor.as_bytes(),
    ];
    let header = [
        VERSION,
        ROW_BYTES,
        table.rows.len() as u64,
        table.strings.len() as u64,
        checksum(&parts),
    ];

    file.write_all(cast_slice(&header))?;
    for part in parts {
        file.write_all(part)?;
    }
    platform::persist_derived(file, &directory(&table.space)?.join(NAME))
}

pub fn load(space: &Space) -> io::Result<Table> {
    let mut file = File::open(directory(space)?.join(NAME))?;
    let mut header = [0_u64; 5];
    file.read_exact(cast_slice_mut(&mut header))?;
    let [VERSION, ROW_BYTES, count, strings_len, expected] = header else {
        return Err(invalid());
    };
    if count > file.metadata()?.len() / ROW_BYTES {
        return Err(invalid());
    }

    let to_usize = |number: u64| usize::try_from(number).map_err(io::Error::other);
    let mut rows: Vec<Row> = zeroed_vec(to_usize(count)?);
    file.read_exact(cast_slice_mut(&mut rows))?;
    let mut strings = String::new();
    file.read_to_string(&mut strings)?;
    let strings_len = to_usize(strings_len)?;
    if checksum(&[cast_slice(&rows), strings.as_bytes()]) != expected
        || !strings.is_char_boundary(strings_len)
    {
        return Err(invalid());
    }

    let cursor = strings
        .split_off(strings_len)
        .parse()
        .map_err(io::Error::other)?;
    Ok(Table {
        space: space.clone(),
        cursor: Some(cursor),
        rows,
        strings,
    })
}

fn checksum(parts: &[&[u8]]) -> u64 {
    let mut hasher = crc32fast::Hasher::new();
    for part in parts {
        hasher.update(part);
    }
    hasher.finalize().into()
}

fn invalid() -> io::Error {
    io::ErrorKind::InvalidData.into()
}
