//! The read-only classes `Pattern`, `Belief`, `PastChange` and `WrittenValue`, and conversions for
//! ids, metadata, filters and pickling.

use std::fmt::Write;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::SystemTime;

use consilience::{CurrentBelief, Filter, Metadata};
use consilience_memory::inspect::value_json;
use pyo3::conversion::FromPyObjectOwned;
use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyDict, PyString, PyType};
use pyo3::{Borrowed, IntoPyObjectExt, PyTypeInfo};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::errors::{invalid, raise};
use crate::vector::{self, Numbers, type_name};

/// The number of characters of the text that `repr` shows.
const PREVIEW_CHARS: usize = 60;

/// An immutable snapshot of a pattern.
#[pyclass(frozen, eq, module = "consilience")]
#[derive(PartialEq)]
pub struct Pattern(Arc<consilience::Pattern>);

impl From<consilience::Pattern> for Pattern {
    fn from(pattern: consilience::Pattern) -> Self {
        Self(Arc::new(pattern))
    }
}

#[pymethods]
impl Pattern {
    /// The id of the pattern.
    #[getter]
    pub fn id(&self) -> &str {
        self.0.id.as_str()
    }

    /// The text. If several nodes wrote one concurrently, this is the one with the most evidence.
    #[getter]
    fn text(&self) -> Option<&str> {
        self.0.text.as_ref().map(AsRef::as_ref)
    }

    /// Other texts that nodes wrote concurrently.
    #[getter]
    fn other_texts(&self) -> Vec<&str> {
        self.0.other_texts.iter().map(AsRef::as_ref).collect()
    }

    /// The ids of the supporting episodes, sorted.
    #[getter]
    fn episodes(&self) -> Vec<&str> {
        self.0.episodes.iter().map(AsRef::as_ref).collect()
    }

    /// A short, human-readable name.
    #[getter]
    fn label(&self) -> Option<&str> {
        self.0.label.as_ref().map(AsRef::as_ref)
    }

    /// The embedding, as a `memoryview` of 32-bit floats. `numpy.asarray` accepts it without
    /// copying.
    #[getter]
    fn embedding<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyAny>>> {
        let view = || vector::view(py, Numbers::Embedding(self.0.clone()));
        self.0.embedding.is_some().then(view).transpose()
    }

    /// The weighted mean confidence of all nodes, from 0 to 1. A node with more episodes has more
    /// weight.
    #[getter]
    fn confidence(&self) -> Option<f64> {
        self.0.confidence.map(|confidence| confidence.mean)
    }

    /// The highest confidence of any node.
    #[getter]
    fn highest_confidence(&self) -> Option<f64> {
        self.0.confidence.map(|confidence| confidence.max)
    }

    /// The mean strength of all nodes, from 0 to 1.
    #[getter]
    fn strength(&self) -> Option<f64> {
        self.0.strength.map(|strength| strength.mean)
    }

    /// The metadata, as a `dict`.
    #[getter]
    fn metadata<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyAny>>> {
        let Some(metadata) = &self.0.metadata else {
            return Ok(None);
        };
        py.import("json")?
            .call_method1("loads", (metadata.as_str(),))
            .map(Some)
    }

    /// Every current value with its author, including the concurrent values that the other
    /// attributes hide or average.
    #[getter]
    fn values(&self) -> Vec<WrittenValue> {
        self.0.values().into_iter().map(WrittenValue).collect()
    }

    /// Whether nodes wrote conflicting descriptions. To resolve the conflict, observe the pattern
    /// again with a text, an embedding or metadata.
    #[getter]
    fn is_conflict(&self) -> bool {
        self.0.is_conflict
    }

    /// When the pattern was last observed on any node.
    #[getter]
    fn last_observed(&self) -> Option<SystemTime> {
        self.0.last_observed()
    }

    /// Returns the content as a `dict` that `json.dumps` and `Space.observe_all` accept: "id",
    /// "text", "episodes", "label", "embedding", "confidence", "strength" and "metadata".
    fn to_dict<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        let fields = PyDict::new(py);
        fields.set_item("id", self.id())?;
        fields.set_item("text", self.text())?;
        fields.set_item("episodes", self.episodes())?;
        fields.set_item("label", self.label())?;
        fields.set_item("embedding", &self.0.embedding)?;
        fields.set_item("confidence", self.confidence())?;
        fields.set_item("strength", self.strength())?;
        fields.set_item("metadata", self.metadata(py)?)?;
        Ok(fields)
    }

    fn __hash__(&self) -> u64 {
        BuildHasherDefault::<DefaultHasher>::new().hash_one(&self.0.id)
    }

    fn __repr__(&self, py: Python) -> PyResult<String> {
        let quoted = |text: &str| PyString::new(py, text).repr().map(|text| text.to_string());
        let mut repr = format!("<Pattern {}", quoted(self.id())?);
        if let Some(text) = self.text().or(self.label()) {
            let mut preview: String = text.chars().take(PREVIEW_CHARS).collect();
            if preview.len() < text.len() {
                preview.push('…');
            }
            let _ = write!(repr, ": {}", quoted(&preview)?);
        }
        if let Some(confidence) = self.confidence() {
            let _ = write!(repr, ", confidence {confidence:.3}");
        }
        let episodes = self.0.episodes.len();
        let _ = write!(
            repr,
            ", {episodes} episode{}>",
            if episodes == 1 { "" } else { "s" }
        );
        Ok(repr)
    }

    /// For `pickle`.
    fn __reduce__(&self, py: Python) -> PyResult<Py<PyAny>> {
        pickle::<Self>(py, &*self.0)
    }

    #[classmethod]
    #[pyo3(name = "_from_bytes")]
    fn from_bytes(_: &Bound<PyType>, bytes: &[u8]) -> PyResult<Self> {
        unpickle::<consilience::Pattern>(bytes).map(Self::from)
    }
}

/// A value that a node has written. See `Pattern.values`.
#[pyclass(frozen, eq, module = "consilience")]
#[derive(Clone, PartialEq)]
pub struct WrittenValue(consilience::WrittenValue);

#[pymethods]
impl WrittenValue {
    /// "confidence", "label", "embedding", "text", "metadata", or "strength" if that differs from
    /// the confidence.
    #[getter]
    fn field(&self) -> &'static str {
        self.0.value.field().name()
    }

    /// The value: a `float`, a `str`, a `list` of floats or a `dict`.
    #[getter]
    fn value<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        let json = value_json(&self.0.value).to_string();
        py.import("json")?.call_method1("loads", (json,))
    }

    /// The id of the replica that wrote the value, or `None` if that is not recorded.
    #[getter]
    fn replica(&self) -> Option<&str> {
        self.0.replica.as_deref()
    }

    fn __repr__(&self, py: Python) -> PyResult<String> {
        let value = self.value(py)?.repr()?;
        let replica = self.replica().unwrap_or("unknown");
        Ok(format!(
            "<WrittenValue {} {value} by {replica}>",
            self.field()
        ))
    }
}

/// A pattern id argument, given as either a `str` or a `Pattern`.
pub struct Id(pub String);

impl AsRef<str> for Id {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl FromPyObject<'_, '_> for Id {
    type Error = PyErr;

    fn extract(value: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        if let Ok(pattern) = value.cast::<Pattern>() {
            return Ok(Self(pattern.get().id().into()));
        }
        if !value.is_instance_of::<PyString>() {
            let message = format!("pattern id must be a str, not {}", type_name(&value));
            return Err(PyTypeError::new_err(message));
        }
        value.extract().map(Self)
    }
}

/// Reads an iterable of ids. Rejects a `str`, which would otherwise yield one id per character.
pub fn ids<'py, T: FromPyObjectOwned<'py, Error = PyErr>>(
    values: &Bound<'py, PyAny>,
    what: &str,
) -> PyResult<Vec<T>> {
    if values.is_instance_of::<PyString>() {
        let message = format!("{what} must be a list of str, not a str");
        return Err(PyTypeError::new_err(message));
    }
    values.try_iter()?.map(|id| id?.extract()).collect()
}

/// Converts ids and other library values to strings for Python.
pub fn texts<T: ToString>(items: impl IntoIterator<Item = T>) -> Vec<String> {
    items.into_iter().map(|text| text.to_string()).collect()
}

/// Builds the result of `__reduce__` for class `T`, which must have a class method `_from_bytes`.
pub fn pickle<T: PyTypeInfo>(py: Python, value: &impl Serialize) -> PyResult<Py<PyAny>> {
    let bytes = rmp_serde::to_vec_named(value);
    let bytes = bytes.map_err(|error| PyValueError::new_err(error.to_string()))?;
    (py.get_type::<T>().getattr("_from_bytes")?, (bytes,)).into_py_any(py)
}

pub fn unpickle<T: DeserializeOwned>(bytes: &[u8]) -> PyResult<T> {
    rmp_serde::from_slice(bytes).map_err(|error| PyValueError::new_err(error.to_string()))
}

/// Reads metadata from a `dict`, or any other value that `json` serializes as an object.
pub fn read_metadata(value: &Bound<PyAny>) -> PyResult<Metadata> {
    Metadata::from_json(&metadata_to_json(value)?).map_err(|error| invalid(error.to_string()))
}

pub fn metadata_to_json(value: &Bound<PyAny>) -> PyResult<String> {
    static ENCODE: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
    let encode = ENCODE.import(value.py(), "consilience._filter", "metadata_to_json")?;
    encode.call1((value,))?.extract()
}

/// Reads a filter from a `dict` in the JSON form of [`Filter`].
pub fn read_filter(value: &Bound<PyAny>) -> PyResult<Filter> {
    let module = value.py().import("consilience._filter")?;
    let text: String = module.call_method1("to_json", (value,))?.extract()?;
    text.parse().map_err(raise)
}

/// A group of patterns with similar embeddings. See `Space.current_beliefs`.
#[pyclass(frozen, get_all, module = "consilience")]
pub struct Belief {
    /// The members, combined into one pattern.
    pattern: Py<Pattern>,
    /// The ids of the members. The first is the id of the belief.
    members: Vec<String>,
}

impl Belief {
    pub fn new(py: Python, belief: &CurrentBelief) -> PyResult<Self> {
        Ok(Self {
            pattern: Py::new(py, Pattern(belief.pattern.clone()))?,
            members: texts(&belief.members),
        })
    }
}

#[pymethods]
impl Belief {
    fn __repr__(&self, py: Python) -> PyResult<String> {
        let members = self.members.len();
        Ok(format!(
            "<Belief of {members}: {}>",
            self.pattern.get().__repr__(py)?
        ))
    }
}

/// One change in the history of a pattern. See `Space.history`.
#[pyclass(frozen, get_all, module = "consilience")]
pub struct PastChange {
    /// The id of the replica that made the change, or `None` if unknown.
    replica: Option<String>,
    /// When the change was made, or `None` if unknown.
    at: Option<SystemTime>,
    /// The episodes that the change added.
    episodes: Vec<String>,
    /// The episodes that the change removed.
    removed: Vec<String>,
    /// The confidence that the change set.
    confidence: Option<f64>,
    /// The label that the change set.
    label: Option<String>,
    /// The text that the change set.
    text: Option<String>,
    /// Whether the change set an embedding.
    has_embedding: bool,
    /// The values that the change set. An embedding is listed only until it is replaced.
    values: Vec<WrittenValue>,
    /// Whether the original event is unavailable, for example after log compaction. Only the parts
    /// that have not been replaced or removed since are then known.
    is_partial: bool,
}

#[pymethods]
impl PastChange {
    fn __repr__(&self, py: Python) -> PyResult<String> {
        let at = self.at.into_pyobject(py)?.str()?;
        let mut repr = format!("<PastChange at {at}");
        for (what, ids) in [("adds", &self.episodes), ("removes", &self.removed)] {
            if !ids.is_empty() {
                let _ = write!(repr, ", {what} {}", ids.join(", "));
            }
        }
        if let Some(text) = &self.text {
            let _ = write!(repr, ", text {}", PyString::new(py, text).repr()?);
        }
        Ok(repr + ">")
    }
}

impl From<consilience::PastChange> for PastChange {
    fn from(change: consilience::PastChange) -> Self {
        Self {
            values: change.values().into_iter().map(WrittenValue).collect(),
            replica: change.replica,
            at: change.at,
            episodes: texts(change.episodes),
            removed: texts(change.removed),
            confidence: change.confidence,
            label: change.label.map(|label| label.to_string()),
            text: change.text.map(|text| text.to_string()),
            has_embedding: change.has_embedding,
            is_partial: change.is_partial,
        }
    }
}
