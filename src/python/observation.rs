//! The `Observation` class, which validates the fields of a write.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::PyType;

use crate::errors::invalid;
use crate::pattern::{ids, pickle, read_metadata, unpickle};
use crate::vector;

/// An observation of a pattern. All arguments except the id are optional.
///
/// - `text`: the content of the pattern, up to 64 KiB.
/// - `episodes`: the ids of supporting episodes, such as conversations. They are added to the
///   existing ones.
/// - `label`: a short, human-readable name.
/// - `embedding`: a vector for `Space.similar`, as a numpy array, a list, or any object that
///   supports the buffer protocol.
/// - `confidence`: how certain the pattern is, from 0 to 1.
/// - `metadata`: a `dict` of up to 16 KiB of JSON, which `Space.search` and other methods can
///   filter on. It replaces the previous metadata as a whole.
/// - `strength`: a second, application-defined number from 0 to 1.
/// - `weight`: the evidence behind the confidence. Defaults to the number of episodes.
/// - `at`: the time of the observation. Defaults to now.
/// - `int8`: whether to store the embedding with 1 byte per dimension instead of 4.
#[pyclass(frozen, eq, module = "consilience")]
#[allow(clippy::struct_field_names)]
pub struct Observation {
    /// The id of the pattern.
    #[pyo3(get)]
    pattern: String,
    pub observation: consilience::Observation,
    /// The length of the embedding, or 0. Only used for a warning, and not pickled.
    pub dimensions: usize,
}

impl PartialEq for Observation {
    fn eq(&self, other: &Self) -> bool {
        self.pattern == other.pattern && self.observation == other.observation
    }
}

#[pymethods]
impl Observation {
    #[new]
    #[pyo3(signature = (pattern, *, text=None, episodes=None, label=None, embedding=None, confidence=None,
                        strength=None, weight=None, at=None, int8=false, metadata=None))]
    #[allow(clippy::too_many_arguments)] // These are optional keyword arguments in Python.
    fn new(
        pattern: &str,
        text: Option<&str>,
        episodes: Option<&Bound<PyAny>>,
        label: Option<&str>,
        embedding: Option<&Bound<PyAny>>,
        confidence: Option<f64>,
        strength: Option<f64>,
        weight: Option<u32>,
        at: Option<&Bound<PyAny>>,
        int8: bool,
        metadata: Option<&Bound<PyAny>>,
    ) -> PyResult<Self> {
        let has_content = text.is_some() || episodes.is_some() || label.is_some();
        let has_opinion = confidence.is_some() || strength.is_some();
        if !has_content && !has_opinion && embedding.is_none() && metadata.is_none() {
            return Err(invalid(
                "an observation needs at least one of text, episodes, label, embedding, \
                 confidence, strength or metadata",
            ));
        }
        for number in confidence.into_iter().chain(strength) {
            consilience::Ratio::new(number).map_err(|error| invalid(error.to_string()))?;
        }
        let episodes = episodes
            .map(|episodes| ids::<String>(episodes, "episodes"))
            .transpose()?;
        let embedding = embedding.map(vector::read).transpose()?;
        let at = at.map(time).transpose()?;
        let metadata = metadata.map(read_metadata).transpose()?;
        // Set each optional field only if it was given.
        let new = consilience::Observation::new(pattern);
        let new = text.into_iter().fold(new, consilience::Observation::text);
        let new = episodes
            .into_iter()
            .fold(new, consilience::Observation::episodes);
        let new = label.into_iter().fold(new, consilience::Observation::label);
        let new = embedding
            .iter()
            .fold(new, |new, embedding| new.vector(embedding));
        let new = confidence
            .into_iter()
            .fold(new, consilience::Observation::confidence);
        let new = strength
            .into_iter()
            .fold(new, consilience::Observation::strength);
        let new = weight
            .into_iter()
            .fold(new, consilience::Observation::weight);
        let new = at.into_iter().fold(new, consilience::Observation::at);
        let new = metadata
            .iter()
            .fold(new, consilience::Observation::metadata);
        let pattern = pattern.into();
        Ok(Self {
            pattern,
            observation: if int8 { new.int8() } else { new },
            dimensions: embedding.map_or(0, |embedding| embedding.len()),
        })
    }

    fn __repr__(&self) -> String {
        format!("<Observation of {:?}>", self.pattern)
    }

    /// For `pickle`.
    fn __reduce__(&self, py: Python) -> PyResult<Py<PyAny>> {
        pickle::<Self>(py, &(&self.pattern, &self.observation))
    }

    #[classmethod]
    #[pyo3(name = "_from_bytes")]
    fn from_bytes(_: &Bound<PyType>, bytes: &[u8]) -> PyResult<Self> {
        let (pattern, observation) = unpickle(bytes)?;
        Ok(Self {
            pattern,
            observation,
            dimensions: 0,
        })
    }
}

/// Reads a `datetime`.
fn time(value: &Bound<PyAny>) -> PyResult<SystemTime> {
    // A naive `datetime` is local time, as elsewhere in Python.
    let seconds = value
        .call_method0("timestamp")
        .and_then(|seconds| seconds.extract::<f64>());
    let seconds = seconds.map_err(|_| PyTypeError::new_err("at must be a datetime"))?;
    let since = Duration::try_from_secs_f64(seconds.max(0.0)).unwrap_or(Duration::MAX);
    Ok(UNIX_EPOCH.checked_add(since).unwrap_or(UNIX_EPOCH))
}
