//! The `Model` class: the user's sentence embedding model.

use std::path::PathBuf;

use consilience_memory::semantic::{InstalledModel, ModelDirectory, ModelSource};
use pyo3::prelude::*;

use crate::calls::{detached, wait};
use crate::errors::{invalid, not_found};
use crate::pattern::ids;
use crate::vector;

/// The number of texts for each call of the model, which bounds the work that outlasts Ctrl-C.
const BATCH: usize = 256;

/// The installed sentence embedding model, which runs locally. `Memory`, the `consilience` command
/// and the user's assistants all use this one model.
///
/// `Model()` downloads nothing, and raises `NotFoundError` if no model is installed.
#[pyclass(frozen, module = "consilience")]
pub struct Model(InstalledModel);

pub fn installed() -> PyResult<Option<InstalledModel>> {
    detached(|| ModelDirectory::for_user().map_or(Ok(None), |directory| directory.installed()))
}

#[pymethods]
impl Model {
    #[new]
    fn new() -> PyResult<Self> {
        let missing = || not_found("no model is installed: call `consilience.Model.install()`");
        installed()?.map(Self).ok_or_else(missing)
    }

    /// Returns the installed model. If there is none, first downloads the default model for English
    /// (24 MB) from Hugging Face.
    ///
    /// `source` names another ONNX sentence model, as "OWNER/NAME" on Hugging Face or as a local
    /// directory. That model replaces the installed one for all of the user's programs.
    #[staticmethod]
    #[pyo3(signature = (source=None))]
    #[allow(clippy::needless_pass_by_value)] // PyO3 passes values.
    fn install(source: Option<PathBuf>) -> PyResult<Self> {
        let directory = ModelDirectory::for_user();
        let directory = directory
            .ok_or_else(|| invalid("cannot find the home directory: set CONSILIENCE_MODEL_DIR"))?;
        let source = source.as_deref().map_or_default(ModelSource::parse);

        let model = wait(move || match (directory.installed(), &source) {
            (Ok(Some(model)), ModelSource::Default) => model.verify().map(|()| model),
            (Ok(Some(model)), ModelSource::Repository(name))
                if model.name() == name && model.verify().is_ok() =>
            {
                Ok(model)
            }
            _ => directory.install(&source, |_| {}),
        });
        model.map(Self)
    }

    /// The repository or directory from which the model was installed.
    #[getter]
    fn name(&self) -> &str {
        self.0.name()
    }

    /// The number of dimensions of an embedding.
    #[getter]
    fn dimensions(&self) -> usize {
        self.0.dimensions()
    }

    /// Returns a numpy array of 32-bit floats, with a unit vector for each text. Only the start
    /// of a long text counts. Pass `query=True` for search queries, which some models embed
    /// differently.
    #[pyo3(signature = (texts, *, query=false))]
    fn embed<'py>(&self, texts: &Bound<'py, PyAny>, query: bool) -> PyResult<Bound<'py, PyAny>> {
        let values = self.vectors(texts, query)?.concat();
        // Unlike the view, the copy is writable.
        vector::rows(texts.py(), values, self.dimensions())?.call_method0("copy")
    }

    /// Like `embed`, but returns lists, and does not need numpy.
    #[pyo3(signature = (texts, *, query=false))]
    fn __call__(&self, texts: &Bound<PyAny>, query: bool) -> PyResult<Vec<Vec<f32>>> {
        self.vectors(texts, query)
    }

    fn __repr__(&self) -> String {
        format!("<Model {:?}>", self.name())
    }
}

impl Model {
    fn vectors(&self, texts: &Bound<PyAny>, is_query: bool) -> PyResult<Vec<Vec<f32>>> {
        let mut vectors = Vec::new();
        for batch in ids::<String>(texts, "texts")?.chunks(BATCH) {
            let model = self.0.clone();
            let batch = batch.to_vec();
            vectors.extend(wait(move || {
                let texts: Vec<&str> = batch.iter().map(String::as_str).collect();
                if is_query {
                    model.embed_queries(&texts)
                } else {
                    model.embed(&texts)
                }
            })?);
        }
        Ok(vectors)
    }
}
