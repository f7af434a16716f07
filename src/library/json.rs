//! Observations and results in the plain form that a service exchanges with its clients.
//!
//! The derived forms of `Observation` and `Pattern` carry internal fields, and programs have stored
//! them, so those forms stay. This module reads and writes forms that a person would write.

mod fields;
mod observation;
mod results;

pub use self::fields::{Episode, Time};
pub use self::results::PlainPattern;
