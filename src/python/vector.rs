//! Converts embeddings from Python objects, and exposes them to Python without copying.

use std::ffi::c_int;
use std::sync::Arc;

use consilience::Pattern;
use pyo3::buffer::{Element, PyBuffer};
use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::types::{PyByteArray, PyBytes, PyMemoryView, PyString};

use crate::errors::invalid;

/// Reads a vector from an object that supports the buffer protocol, such as a numpy array, or from
/// any other iterable of numbers.
pub fn read(value: &Bound<PyAny>) -> PyResult<Vec<f32>> {
    if let Some((values, _)) = read_floats(value, 1)? {
        return Ok(values);
    }
    let expected = "an embedding must be a list or an array of numbers";
    let wrong_type = || PyTypeError::new_err(format!("{expected}, not {}", type_name(value)));
    let is_bytes = value.is_instance_of::<PyBytes>() || value.is_instance_of::<PyByteArray>();
    if is_bytes || value.is_instance_of::<PyString>() {
        return Err(wrong_type());
    }
    let not_a_number = |error| PyTypeError::new_err(format!("{expected}: {error}"));
    let numbers = value.try_iter().map_err(|_| wrong_type())?;
    numbers
        .map(|number| number?.extract::<f64>().map(to_f32).map_err(not_a_number))
        .collect()
}

/// Reads a two-dimensional array or an iterable of vectors. Returns the values row by row, and the
/// length of a row.
pub fn read_matrix(value: &Bound<PyAny>) -> PyResult<(Vec<f32>, usize)> {
    if let Some(matrix) = read_floats(value, 2)? {
        return Ok(matrix);
    }
    let rows = value
        .try_iter()?
        .map(|row| read(&row?))
        .collect::<PyResult<Vec<_>>>()?;
    let length = rows.first().map_or(0, Vec::len);
    if rows.iter().any(|row| row.len() != length) {
        return Err(invalid("the embeddings differ in length"));
    }
    Ok((rows.concat(), length))
}

/// The store rejects values that overflow to infinity.
#[allow(clippy::cast_possible_truncation)]
fn to_f32(number: f64) -> f32 {
    number as f32
}

/// Like [`read_buffer`], for floats of either size.
fn read_floats(value: &Bound<PyAny>, axes: usize) -> PyResult<Option<(Vec<f32>, usize)>> {
    if let Some(floats) = read_buffer(value, axes)? {
        return Ok(Some(floats));
    }
    let doubles = read_buffer(value, axes)?;
    Ok(doubles.map(|(values, length)| (values.into_iter().map(to_f32).collect(), length)))
}

/// The name of the type of a value, for messages.
pub fn type_name(value: &Bound<PyAny>) -> String {
    value
        .get_type()
        .name()
        .map_or_else(|_| "an unknown type".into(), |name| name.to_string())
}

/// Copies a vector or a matrix in bulk, if the value is a buffer with elements of type `T`. Also
/// returns the length of its last axis.
fn read_buffer<T: Element>(value: &Bound<PyAny>, axes: usize) -> PyResult<Option<(Vec<T>, usize)>> {
    let Ok(buffer) = PyBuffer::<T>::get(value) else {
        return Ok(None);
    };
    // PyO3 would read non-native byte order without swapping the bytes.
    let foreign_orders = if cfg!(target_endian = "little") {
        b">!".as_slice()
    } else {
        b"<"
    };
    if buffer
        .format()
        .to_bytes()
        .first()
        .is_some_and(|order| foreign_orders.contains(order))
    {
        return Ok(None);
    }
    let shape = buffer.shape();
    if shape.len() != axes {
        let rule = match axes {
            1 => "an embedding must be one-dimensional",
            _ => "a matrix of embeddings must be two-dimensional",
        };
        return Err(PyValueError::new_err(format!(
            "{rule}, but has shape {shape:?}"
        )));
    }
    Ok(Some((buffer.to_vec(value.py())?, shape[axes - 1])))
}

/// The owner of the floats behind a buffer view. Each view keeps it alive.
#[pyclass(frozen)]
struct Vector(Numbers);

pub enum Numbers {
    Embedding(Arc<Pattern>),
    Matrix(Vec<f32>),
}

#[pymethods]
impl Vector {
    /// Implements the buffer protocol.
    #[allow(unsafe_code)]
    unsafe fn __getbuffer__(
        slf: &Bound<Self>,
        view: *mut ffi::Py_buffer,
        flags: c_int,
    ) -> PyResult<()> {
        let values = match &slf.get().0 {
            Numbers::Embedding(pattern) => pattern.embedding.as_deref().unwrap_or_default(),
            Numbers::Matrix(values) => values,
        };
        let length = isize::try_from(size_of_val(values))?;
        let start = values.as_ptr().cast_mut().cast();
        // SAFETY: Python passes a view to fill in. The values are shared and immutable, the view is
        // read-only, and it holds a reference to `slf`, which keeps the values alive.
        let filled = unsafe { ffi::PyBuffer_FillInfo(view, slf.as_ptr(), start, length, 1, flags) };
        if filled == 0 {
            Ok(())
        } else {
            Err(PyErr::fetch(slf.py()))
        }
    }
}

/// Returns a zero-copy `memoryview` of 32-bit floats.
pub fn view(py: Python<'_>, numbers: Numbers) -> PyResult<Bound<'_, PyAny>> {
    let vector = Bound::new(py, Vector(numbers))?;
    PyMemoryView::from(&vector)?.call_method1("cast", ("f",))
}

/// Returns a zero-copy numpy array with one row per vector of `length` values.
pub fn rows(py: Python<'_>, values: Vec<f32>, length: usize) -> PyResult<Bound<'_, PyAny>> {
    let shape = (values.len() / length.max(1), length);
    let all = view(py, Numbers::Matrix(values))?;
    py.import("numpy")?
        .call_method1("asarray", (all,))?
        .call_method1("reshape", (shape,))
}
