//! Observations and results in the plain form that a service exchanges with its clients.
//!
//! The derived forms of `Observation` and `Pattern` carry internal fields, and programs have stored
//! them, so those forms stay. This module reads and writes forms that a person would write.

mod fields;
mod lines;
mod observation;
mod results;
mod time;

pub use self::fields::{Episode, Time};
pub use self::lines::{escape_controls, is_control, write_json_line};
pub use self::results::PlainPattern;
pub use self::time::read_time;
