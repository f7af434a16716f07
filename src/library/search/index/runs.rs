//! An external merge sort that inverts documents in bounded memory.
//!
//! A [`Sorter`] collects postings in memory. Whenever they reach its limit, they are written
//! to a temporary file as a sorted run. [`Merge`] then reads all runs in key order. Later runs have
//! higher document numbers, so the lists of one key only need to be concatenated.
//!
//! The file holds users' terms. It is anonymous, so the operating system deletes it even after a
//! crash. Runs that cannot be written, for example on a full disk, stay in memory.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::ops::Range;
use std::path::PathBuf;

use super::document::Document;
use super::inverter::Inverter;
use super::{keys, posting_list};
use crate::platform;

/// The read buffer of each run in the file, in bytes.
const READ_BUFFER: usize = 64 * 1024;

/// Collects documents, in ascending order of their numbers.
pub struct Sorter {
    /// The stored fields of the current run, which arrive in key order.
    rows: Run,
    inverter: Inverter,
    bytes_max: usize,
    /// Where to create the temporary file. `None` keeps all further runs in memory.
    directory: Option<PathBuf>,
    runs: Runs,
}

/// The output of a [`Sorter`].
#[derive(Default)]
pub struct Runs {
    file: Option<File>,
    /// The byte ranges of the earliest runs.
    in_file: Vec<Range<u64>>,
    in_memory: Vec<Run>,
    /// Whether the documents exceeded the sorter's memory limit.
    pub is_large: bool,
}

/// Rows in key order: key length (1 byte), value length (4 bytes), key, value.
#[derive(Default)]
pub struct Run(Vec<u8>);

/// A k-way merge of runs.
pub struct Merge<'a> {
    readers: Vec<Box<dyn BufRead + 'a>>,
    /// The next row of each run that has one.
    heads: BinaryHeap<Reverse<Head>>,
    merged_bytes: u64,
    total_bytes: u64,
}

/// Ordered by key, and then by the age of the run.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Head {
    key: Vec<u8>,
    run: usize,
    value: Vec<u8>,
}

/// Reads a range of a file without moving the file's cursor.
struct Section<'a> {
    file: &'a File,
    range: Range<u64>,
}

impl Sorter {
    /// Creates a sorter that spills to `directory` whenever it uses more than `bytes_max`.
    pub fn new(directory: Option<PathBuf>, bytes_max: usize) -> Self {
        Self {
            rows: Run::default(),
            inverter: Inverter::default(),
            bytes_max,
            directory,
            runs: Runs::default(),
        }
    }

    pub fn add(&mut self, number: u32, document: &Document) {
        self.rows.push(&keys::number(number), &document.row);
        self.inverter.add(number, document.keys());

        if self.rows.0.len() + self.inverter.bytes() > self.bytes_max {
            self.runs.is_large = true;
            let run = self.take_run();
            if let Err(error) = self.spill(run) {
                tracing::debug!(%error, "cannot write a temporary file for the search index");
                self.directory = None;
            }
        }
    }

    pub fn finish(mut self) -> Runs {
        let run = self.take_run();
        self.runs.in_memory.push(run);
        self.runs
    }

    fn take_run(&mut self) -> Run {
        // The keys of stored fields sort before those of all posting lists.
        let mut run = std::mem::take(&mut self.rows);
        self.inverter.drain(|key, list| run.push(key, list));
        run
    }

    /// Moves a run to the file. Keeps it in memory if there is no directory, or after an error.
    fn spill(&mut self, run: Run) -> io::Result<()> {
        let runs = &mut self.runs;
        runs.in_memory.push(run);
        let (Some(directory), [Run(bytes)]) = (&self.directory, runs.in_memory.as_slice()) else {
            return Ok(());
        };

        let file = match runs.file.take() {
            Some(file) => file,
            None => tempfile::tempfile_in(directory)?,
        };
        let start = runs.in_file.last().map_or(0, |range| range.end);
        platform::write_all_at(runs.file.insert(file), bytes, start)?;
        runs.in_file.push(start..start + bytes.len() as u64);
        runs.in_memory.clear();
        Ok(())
    }
}

impl Runs {
    /// Merges the runs with `first`, whose documents have lower numbers.
    pub fn merge_after<'a>(&'a self, first: &'a Run) -> io::Result<Merge<'a>> {
        let mut readers: Vec<Box<dyn BufRead>> = vec![Box::new(first.0.as_slice())];
        let mut total_bytes = first.0.len() as u64;
        if let Some(file) = &self.file {
            for range in self.in_file.iter().cloned() {
                total_bytes += range.end - range.start;
                let section = Section { file, range };
                readers.push(Box::new(BufReader::with_capacity(READ_BUFFER, section)));
            }
        }
        for Run(bytes) in &self.in_memory {
            total_bytes += bytes.len() as u64;
            readers.push(Box::new(bytes.as_slice()));
        }

        let mut heads = BinaryHeap::new();
        for (run, reader) in readers.iter_mut().enumerate() {
            let mut head = Head {
                run,
                ..Head::default()
            };
            if head.read_next(reader)? {
                heads.push(Reverse(head));
            }
        }
        Ok(Merge {
            readers,
            heads,
            merged_bytes: 0,
            total_bytes,
        })
    }
}

impl Run {
    const HEADER_BYTES: usize = 5;

    /// Appends a row whose key is greater than all others.
    pub fn push(&mut self, key: &[u8], value: &[u8]) {
        let key_length = u8::try_from(key.len()).expect("keys are limited to 255 bytes");
        let value_length = u32::try_from(value.len()).expect("a row is smaller than 4 GiB");
        self.0.push(key_length);
        self.0.extend(value_length.to_le_bytes());
        self.0.extend_from_slice(key);
        self.0.extend_from_slice(value);
    }
}

impl Merge<'_> {
    pub fn next_key(&self) -> Option<&[u8]> {
        self.heads.peek().map(|head| head.0.key.as_slice())
    }

    /// Reads the next key, and the concatenation of its values. Returns `false` at the end.
    pub fn pop(&mut self, key: &mut Vec<u8>, value: &mut Vec<u8>) -> io::Result<bool> {
        let Some(next_key) = self.next_key() else {
            return Ok(false);
        };
        next_key.clone_into(key);
        value.clear();

        while let Some(mut top) = self.heads.peek_mut().filter(|top| top.0.key == *key) {
            let head = &mut top.0;
            posting_list::append(value, &head.value);
            self.merged_bytes += (Run::HEADER_BYTES + key.len() + head.value.len()) as u64;
            if !head.read_next(&mut self.readers[head.run])? {
                PeekMut::pop(top);
            }
        }
        Ok(true)
    }

    /// The fraction of the runs that has been read.
    #[allow(clippy::cast_precision_loss)] // an approximation is enough
    pub fn fraction(&self) -> f32 {
        self.merged_bytes as f32 / self.total_bytes.max(1) as f32
    }
}

impl Head {
    /// Replaces the key and value with the next row. Returns `false` at the end of the run.
    fn read_next(&mut self, reader: &mut impl BufRead) -> io::Result<bool> {
        if reader.fill_buf()?.is_empty() {
            return Ok(false);
        }

        let mut header = [0; Run::HEADER_BYTES];
        reader.read_exact(&mut header)?;
        let [key_length, value_length @ ..] = header;
        let value_length = u32::from_le_bytes(value_length) as usize;
        self.key.resize(key_length.into(), 0);
        self.value.resize(value_length, 0);
        reader.read_exact(&mut self.key)?;
        reader.read_exact(&mut self.value)?;
        Ok(true)
    }
}

impl Read for Section<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let remaining = usize::try_from(self.range.end - self.range.start).unwrap_or(usize::MAX);
        let length = buffer.len().min(remaining);
        platform::read_exact_at(self.file, &mut buffer[..length], self.range.start)?;
        self.range.start += length as u64;
        Ok(length)
    }
}
