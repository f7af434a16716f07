//! Deprecated types.

use consilience_crdt::model::Metadata;

use super::groups::PatternGroup;

/// The argument of `Space::find`. Empty fields are ignored.
#[doc(hidden)]
#[deprecated(note = "use `Space::query`")]
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Query<'a> {
    /// Text for full-text search.
    pub question: &'a str,
    /// An embedding for vector search.
    pub vector: &'a [f32],
    /// Fields that the results must have, as in `Filter::fields`.
    pub metadata: Option<Metadata>,
}

/// The result of `Space::beliefs`.
#[doc(hidden)]
#[deprecated(note = "use `CurrentBelief`, or `PatternGroup` for `Inspector::groups`")]
pub type Belief = PatternGroup;
