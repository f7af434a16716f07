//! Whole clusters under faults, in virtual time or in a model checker. Each random history is
//! determined by its seed, which a failure prints.

mod clusters;
mod erasures;
mod member_removal;
#[cfg(feature = "net")]
mod networks;
#[cfg(feature = "net")]
mod scale;
#[cfg(feature = "net")]
mod traffic;
#[cfg(feature = "net")]
mod zones;
