//! Reads the observations of a batch from Python, as rows or as columns.

use std::collections::BTreeSet;

use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedStr;
use pyo3::types::{PyDict, PyList, PyMapping};
use serde_json::{Map, Value};

use crate::errors::invalid;
use crate::observation::Observation;
use crate::pattern::{ids, metadata_to_json};
use crate::vector::{self, type_name};

#[derive(Default)]
pub struct Batch {
    pub observations: Vec<consilience::Observation>,
    /// The distinct lengths of the embeddings.
    pub dimensions: BTreeSet<usize>,
}

impl Batch {
    /// Reads an iterable of `Observation` objects and mappings.
    pub fn from_rows(rows: &Bound<PyAny>) -> PyResult<Self> {
        let mut batch = Self::default();
        for row in rows.try_iter()? {
            let row = row?;
            match row.cast::<Observation>() {
                Ok(observation) => batch.push(observation.get()),
                Err(_) => batch.push(from_mapping(&row)?.get()),
            }
        }
        Ok(batch)
    }

    fn push(&mut self, row: &Observation) {
        self.observations.push(row.observation.clone());
        self.dimensions.insert(row.dimensions);
    }

    pub fn from_columns(
        patterns: &Bound<PyAny>,
        texts: Option<&Bound<PyAny>>,
        embeddings: Option<&Bound<PyAny>>,
        metadata: Option<&Bound<PyAny>>,
    ) -> PyResult<Self> {
        if texts.or(embeddings).or(metadata).is_none() {
            return Err(invalid(
                "pass at least one of texts, embeddings or metadata",
            ));
        }
        let patterns = ids::<PyBackedStr>(patterns, "ids")?;
        let mut rows: Vec<_> = patterns.iter().map(consilience::Observation::new).collect();
        let mut dimensions = BTreeSet::new();

        if let Some(texts) = texts {
            let texts = ids::<PyBackedStr>(texts, "texts")?;
            rows = zip(rows, texts.iter(), "texts", consilience::Observation::text)?;
        }
        if let Some(embeddings) = embeddings {
            let (values, length) = vector::read_matrix(embeddings)?;
            rows = zip(
                rows,
                values.chunks(length.max(1)),
                "embeddings",
                consilience::Observation::vector,
            )?;
            dimensions.insert(length);
        }
        if let Some(metadata) = metadata {
            // Python's encoder takes longer to start than to encode one small `dict`.
            let list = metadata.py().get_type::<PyList>().call1((metadata,))?;
            let metadata: Vec<Map<String, Value>> = serde_json::from_str(&metadata_to_json(&list)?)
                .map_err(|error| invalid(format!("`metadata` must be a list of dicts: {error}")))?;
            rows = zip(
                rows,
                metadata.iter(),
                "metadata",
                consilience::Observation::metadata,
            )?;
        }
        Ok(Self {
            observations: rows,
            dimensions,
        })
    }
}

/// Sets one field of each row from a column, which must have a value for each.
fn zip<Row, T>(
    rows: Vec<Row>,
    column: impl ExactSizeIterator<Item = T>,
    name: &str,
    set: impl Fn(Row, T) -> Row,
) -> PyResult<Vec<Row>> {
    if column.len() != rows.len() {
        return Err(invalid(format!(
            "`ids` has {} rows, but `{name}` has {}",
            rows.len(),
            column.len()
        )));
    }
    Ok(rows
        .into_iter()
        .zip(column)
        .map(|(row, value)| set(row, value))
        .collect())
}

/// Reads the arguments of `Observation` from a mapping, where "id" can stand for "pattern".
fn from_mapping<'py>(row: &Bound<'py, PyAny>) -> PyResult<Bound<'py, Observation>> {
    let mapping = row.cast::<PyMapping>().map_err(|_| {
        PyTypeError::new_err(format!(
            "expected an Observation or a dict, not {}",
            type_name(row)
        ))
    })?;
    let fields = PyDict::new(row.py());
    fields.update(mapping)?;

    let key = if fields.contains("pattern")? {
        "pattern"
    } else {
        "id"
    };
    let id = fields
        .get_item(key)?
        .ok_or_else(|| invalid("an observation needs an \"id\""))?;
    fields.del_item(key)?;
    let class = row.py().get_type::<Observation>();
    Ok(class.call((id,), Some(&fields))?.cast_into()?)
}
