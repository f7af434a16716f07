//! The `Fact` class, and the arguments that name a fact.

use std::time::SystemTime;

use consilience::Pattern;
use consilience_memory::sharing::Membership;
use consilience_memory::{entity_name, fact_key, statement};
use pyo3::Borrowed;
use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::PyType;
use serde::{Deserialize, Serialize};

use crate::errors::{invalid, not_found};
use crate::pattern::{pickle, unpickle};
use crate::vector::type_name;

/// An immutable snapshot of a fact in a `Memory`.
#[pyclass(frozen, get_all, eq, module = "consilience")]
#[derive(PartialEq, Serialize, Deserialize)]
#[allow(clippy::unsafe_derive_deserialize)] // The only unsafe code is that of PyO3.
pub struct Fact {
    /// The id of its pattern, which a correction keeps. It is unique only within its memory.
    id: String,
    /// The statement.
    text: String,
    /// The name of the person or thing that the fact is about.
    about: String,
    /// How well the fact matches; higher is better. Only comparable within one search, and 0 for a
    /// fact that does not come from a search.
    score: f32,
    /// The members who wrote the fact. `None` outside of a shared memory.
    author: Option<String>,
    /// When the fact was last stated or corrected.
    last_observed: Option<SystemTime>,
    /// The other texts to which machines have corrected the fact concurrently. `Memory.correct`
    /// replaces them all.
    #[serde(default)]
    other_texts: Vec<String>,
}

impl Fact {
    pub fn new(pattern: &Pattern, score: f32, members: Option<&Membership>) -> Self {
        Self {
            id: pattern.id.to_string(),
            text: statement(pattern).into(),
            about: entity_name(pattern).into(),
            score,
            author: members.map(|members| members.author(pattern)),
            last_observed: pattern.last_observed(),
            other_texts: pattern
                .other_texts
                .iter()
                .map(|text| text.as_str().into())
                .collect(),
        }
    }
}

#[pymethods]
impl Fact {
    fn __repr__(&self) -> String {
        format!("<Fact about {:?}: {:?}>", self.about, self.text)
    }

    /// For `pickle`.
    fn __reduce__(&self, py: Python) -> PyResult<Py<PyAny>> {
        pickle::<Self>(py, self)
    }

    #[classmethod]
    #[pyo3(name = "_from_bytes")]
    fn from_bytes(_: &Bound<PyType>, bytes: &[u8]) -> PyResult<Self> {
        unpickle(bytes)
    }
}

/// An argument that names one fact: a `Fact`, an id, or the exact text. A part of the text is not
/// enough, because a program cannot ask for confirmation.
pub struct FactName(String);

impl FactName {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the first pattern with this text. Fails unless all such patterns hold the same fact.
    pub fn select_by_text<'a>(
        &self,
        patterns: impl Iterator<Item = &'a Pattern>,
    ) -> PyResult<Pattern> {
        let name = self.as_str();
        let mut matches = patterns.filter(|pattern| statement(pattern).trim() == name.trim());
        let missing = || {
            not_found(format!(
                "found no fact with the id or the exact text {name:?}"
            ))
        };
        let first = matches.next().ok_or_else(missing)?;
        if matches.any(|other| fact_key(other).is_none() || fact_key(other) != fact_key(first)) {
            return Err(invalid(format!(
                "several facts have the text {name:?}: pass a Fact or its id"
            )));
        }
        Ok(first.clone())
    }
}

impl FromPyObject<'_, '_> for FactName {
    type Error = PyErr;

    fn extract(value: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        if let Ok(fact) = value.cast::<Fact>() {
            return Ok(Self(fact.get().id.clone()));
        }
        value.extract().map(Self).map_err(|_: PyErr| {
            PyTypeError::new_err(format!(
                "expected a Fact or a str, not {}",
                type_name(&value)
            ))
        })
    }
}
