//! The `--metadata` and `--filter` options of `ls`, `search` and `similar`.

use consilience::{Filter, Metadata};

use crate::failure::{Code, Failure, Result};

/// Conditions that every result must satisfy.
#[derive(clap::Args)]
#[allow(clippy::doc_link_with_quotes, reason = "the help text contains JSON")]
pub struct Filters {
    /// Only include patterns whose metadata contains these fields, for example {"user": "ada"}
    #[arg(long, value_name = "JSON", value_parser = Metadata::from_json)]
    pub metadata: Option<Metadata>,
    /// Only include patterns that match this filter, for example {"year": {"$gte": 2020}}
    ///
    /// A filter is a JSON object whose entries must all match, as must --metadata.
    /// Put it in single quotes, so that the shell does not expand $. The entries are:
    ///
    ///   "user": "ada"                        a metadata field equals a value
    ///   "tags": {"$in": ["a", "b"]}          it equals one of several values
    ///   "year": {"$gte": 2020, "$lt": 2024}  it is in a range; also $gt and $lte
    ///   "user": {"$ne": "ada"}               it differs or is missing; also $nin
    ///   "user": {"$exists": true}            the field exists
    ///   "$.place.city": "Oslo"               a nested field, with any operator
    ///   "$not": {...}                        this filter does not match
    ///   "$and": [{...}, {...}]               all of these filters match
    ///   "$or": [{...}, {...}]                any of these filters matches
    ///   "$confidence": {"$gte": 0.8}         the mean confidence is in a range
    ///   "$observed": {"$gte": TIME}          the last observation is in a range,
    ///                                        with times like "2026-01-01T00:00:00Z"
    #[arg(long, value_name = "JSON", verbatim_doc_comment)]
    pub filter: Option<Filter>,
}

impl Filters {
    /// Combines both options, or returns `None` if neither was given.
    ///
    /// Fails with a usage error if the combination exceeds the limits of a filter.
    pub fn combined(&self) -> Result<Option<Filter>> {
        let fields = self.metadata.iter().map(Filter::fields);
        let Some(filter) = fields.chain(self.filter.clone()).reduce(Filter::and) else {
            return Ok(None);
        };
        filter.check().map_err(|error| {
            Failure::new(Code::Usage, format!("--filter with --metadata: {error}"))
        })?;
        Ok(Some(filter))
    }

    /// Returns a suffix for the message about an empty result. It is empty without `--filter`.
    pub fn empty_result_suffix(&self) -> &'static str {
        if self.filter.is_some() {
            " (among the patterns that match the filter)"
        } else {
            ""
        }
    }
}
