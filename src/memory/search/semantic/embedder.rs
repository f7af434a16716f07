//! [`Embedder`]: a loaded model, with the prefixes that it expects and its baseline.

use std::fs;
use std::io::{self, Write};
use std::ops::Range;
use std::path::Path;

use consilience::platform::Visibility;

use super::baseline::Baseline;
use super::encoder::Encoder;
use super::passages;
use super::settings::{Cores, Role};
use super::vector::Vector;
use crate::error::{Result, ensure};
use crate::support::files;

pub struct Embedder {
    encoder: Encoder,
    interface: Interface,
    pub baseline: Baseline,
}

/// The input and output conventions of a model.
#[derive(Clone, Copy)]
pub struct Interface {
    pub dimensions: usize,
    /// Whether texts start with their role, as for the E5 family.
    pub has_prefixes: bool,
}

impl Embedder {
    /// Reads the baseline from `directory`, or takes a few seconds to measure it and saves it
    /// there.
    pub fn new(encoder: Encoder, interface: Interface, directory: &Path) -> Result<Self> {
        let path = directory.join(format!(
            "baseline-{:08x}{}",
            Baseline::version(),
            interface.suffix()
        ));
        let measure = || -> Result<Baseline> {
            let baseline = Baseline::measure(|texts| {
                let embed = |role| interface.embed(&encoder, texts, role, Cores::All);
                let passages = embed(Role::Passage)?;
                let queries = if interface.has_prefixes {
                    embed(Role::Query)?
                } else {
                    passages.clone()
                };
                Ok([queries, passages])
            })?;
            if let Err(error) = write_baseline(&baseline, &path) {
                tracing::debug!(%error, "cannot save the baseline of the model");
            }
            Ok(baseline)
        };
        let baseline = read_baseline(&path).map_or_else(measure, Ok)?;
        Ok(Self {
            encoder,
            interface,
            baseline,
        })
    }

    pub fn embed(&self, texts: &[&str], role: Role, cores: Cores) -> Result<Vec<Vector>> {
        self.interface.embed(&self.encoder, texts, role, cores)
    }

    /// Like [`Embedder::embed`] on all cores, but returns unit vectors in full precision.
    pub fn embed_exactly(&self, texts: &[&str], role: Role) -> Result<Vec<Vec<f32>>> {
        let mut vectors = self
            .interface
            .encode(&self.encoder, texts, role, Cores::All)?;
        for vector in &mut vectors {
            let norm = vector.iter().map(|value| value * value).sum::<f32>().sqrt();
            for value in vector {
                *value /= norm.max(f32::MIN_POSITIVE);
            }
        }
        Ok(vectors)
    }

    /// See [`passages::split`].
    pub fn passages(&self, text: &str) -> Vec<Range<usize>> {
        passages::split(text, |part| self.encoder.count_tokens(part))
    }
}

impl Interface {
    /// Distinguishes the files that are derived from the same network with and without prefixes.
    pub fn suffix(self) -> &'static str {
        if self.has_prefixes { "-prefixed" } else { "" }
    }

    fn embed(
        self,
        encoder: &Encoder,
        texts: &[&str],
        role: Role,
        cores: Cores,
    ) -> Result<Vec<Vector>> {
        let vectors = self.encode(encoder, texts, role, cores)?;
        Ok(vectors
            .iter()
            .map(|vector| Vector::quantize(vector))
            .collect())
    }

    fn encode(
        self,
        encoder: &Encoder,
        texts: &[&str],
        role: Role,
        cores: Cores,
    ) -> Result<Vec<Vec<f32>>> {
        let prefix = match role {
            _ if !self.has_prefixes => "",
            Role::Query => "query: ",
            Role::Passage => "passage: ",
        };
        let texts: Vec<String> = texts.iter().map(|text| [prefix, text].concat()).collect();
        let texts: Vec<&str> = texts.iter().map(String::as_str).collect();

        let dimensions = self.dimensions;
        let vectors = encoder.embed(&texts, cores)?;
        ensure(
            vectors.iter().all(|vector| vector.len() == dimensions),
            format!("the model did not return embeddings with {dimensions} dimensions"),
        )?;
        Ok(vectors)
    }
}

/// The file holds `MessagePack`, followed by its CRC-32.
fn read_baseline(path: &Path) -> Option<Baseline> {
    let bytes = fs::read(path).ok()?;
    let (content, checksum) = bytes.split_last_chunk()?;
    (crc32fast::hash(content).to_le_bytes() == *checksum)
        .then(|| rmp_serde::from_slice(content).ok())?
}

fn write_baseline(baseline: &Baseline, path: &Path) -> io::Result<()> {
    let mut bytes = rmp_serde::to_vec(baseline).map_err(io::Error::other)?;
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    files::replace_with(path, Visibility::Default, |file, _| file.write_all(&bytes))
}
