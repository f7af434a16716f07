//! Conditions on the metadata, confidence and observation time of a pattern.
//!
//! A [`Filter`] is a tree that never exceeds its limits: a constructor that would produce an
//! oversized or malformed tree returns an invalid filter instead, which holds only the reason.
//! Evaluating, serializing and dropping a filter therefore recurse to a bounded depth.

mod candidates;
mod json;
pub mod selection;
mod unique_keys;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Not, RangeBounds};
use std::slice;
use std::time::SystemTime;

use consilience_crdt::model::{Metadata, Pattern, Ratio};
use jiff::Timestamp;
use serde::Serialize;
use serde_json::{Map, Value};

use super::index::fields::{Field, elements, mean_confidence};
use super::index::terms::terms;
use crate::error::{Error, ErrorKind, Result};

/// What each condition adds to the size of a filter, besides its field name and values.
const CONDITION_BYTES: usize = 32;

/// A condition on the metadata, confidence and observation time of a pattern, for
/// [`QueryBuilder::filter`](crate::QueryBuilder::filter).
///
/// A field is a top-level key of the pattern's [`Metadata`]. If the field holds a list, a condition
/// matches if any element does. A pattern without the field matches only the negation of a
/// condition, which is written `!filter`.
///
/// ```
/// use consilience::Filter;
///
/// let built = Filter::equals("user", "ada")
///     .and(Filter::range("year", 2020..).or(Filter::one_of("tags", ["work", "travel"])));
/// let parsed: Filter = r#"{"$and": [
///     {"user": "ada"},
///     {"$or": [{"year": {"$gte": 2020}}, {"tags": {"$in": ["work", "travel"]}}]}
/// ]}"#
///     .parse()?;
/// assert_eq!(built, parsed);
/// # Ok::<(), consilience::Error>(())
/// ```
///
/// The constructors do not fail. If an argument is invalid or the filter exceeds
/// [`Filter::DEPTH_MAX`] or [`Filter::SIZE_MAX`], the query fails, as does [`Filter::check`].
///
/// # JSON
///
/// [`str::parse`] and serde read a JSON object, all of whose entries must match:
///
/// | entry | equivalent |
/// |---|---|
/// | `"user": "ada"` or `"user": {"$eq": "ada"}` | [`Filter::equals`] |
/// | `"tags": {"$in": ["a", "b"]}` | [`Filter::one_of`] |
/// | `"year": {"$gte": 2020, "$lt": 2024}`, also `$gt` and `$lte` | [`Filter::range`] |
/// | `"$observed": {"$gte": "2026-01-01T00:00:00Z"}` | [`Filter::observed`] |
/// | `"$confidence": {"$gte": 0.8}` | [`Filter::confidence`] |
/// | `"$fields": {"tags": ["a", "b"]}` | [`Filter::fields`] |
/// | `"$and": [{…}, {…}]`, `"$or": [{…}, {…}]` | [`Filter::all`], [`Filter::any`] |
/// | `"user": {"$exists": true}`, or `false` | [`Filter::exists`], or its negation |
/// | `"user": {"$ne": "ada"}`, `"tags": {"$nin": ["a"]}` | the negation of `$eq` or `$in` |
/// | `"$not": {…}`, `"year": {"$not": {"$gte": 2020}}` | `!filter` |
///
/// In JSON, `"$.a.b"` names the key `b` of the object in `a`, or of each object in that list. Any
/// other name is literal, even with dots. If it starts with `$`, write another `$` before it.
#[derive(Clone, PartialEq, Debug)]
pub struct Filter(Result<Tree, String>);

/// A valid condition, with its depth and size cached so that combining filters is cheap.
#[derive(Clone, PartialEq, Debug)]
struct Tree {
    root: Condition,
    depth: usize,
    size: usize,
}

#[derive(Clone, PartialEq, Debug)]
enum Condition {
    /// The pattern has every index term of `fields`.
    Fields {
        fields: Metadata,
        terms: BTreeSet<String>,
    },
    /// The pattern has the index term of at least one of `values`.
    OneOf {
        field: Field,
        values: Vec<Value>,
        terms: BTreeSet<String>,
    },
    Range(Field, Bounds<Value>),
    Exists(Field),
    Not(Box<Condition>),
    Observed(Bounds<Timestamp>),
    Confidence(Bounds<f64>),
    Group(Operator, Vec<Condition>),
}

type Bounds<T> = (Bound<T>, Bound<T>);

#[derive(Clone, Copy, PartialEq, Debug)]
enum Operator {
    And,
    Or,
}

/// The part of a filter that is a plain lookup of fields in the search index.
pub struct IndexedPart {
    /// Fields that every matching pattern has.
    pub fields: Option<Metadata>,
    /// Whether every pattern with these fields matches the filter.
    pub is_exact: bool,
}

impl Filter {
    /// The maximum nesting depth of `and`, `or` and `!`. A chain of `and` or of `or` is one level.
    pub const DEPTH_MAX: usize = 16;
    /// The maximum size in bytes. A filter's size is roughly the length of its field names and
    /// values as JSON, plus 32 bytes per condition.
    pub const SIZE_MAX: usize = 256 * 1024;

    /// Matches if `field` equals `value`, which must be a string, number, boolean or null.
    ///
    /// Numbers are compared by value, so 1 equals 1.0, but not `"1"`. As in JSON, a float that is
    /// not finite becomes null.
    pub fn equals(field: &str, value: impl Serialize) -> Self {
        Self::one_of(field, [value])
    }

    /// Matches if `field` equals one of `values`, as in [`Filter::equals`]. Without values, nothing
    /// matches.
    pub fn one_of<T: Serialize>(field: &str, values: impl IntoIterator<Item = T>) -> Self {
        Self(Tree::one_of(&Field::top_level(field), values))
    }

    /// Matches if `field` is within `range`, such as `2020..=2024` or `"a".."n"`.
    ///
    /// The bounds must be numbers or strings, and only match values of the same type. Strings are
    /// compared by code point.
    pub fn range<T: Serialize>(field: &str, range: impl RangeBounds<T>) -> Self {
        let bounds = convert_bounds(&range, |bound| to_value(field, bound));
        Self(bounds.and_then(|bounds| Tree::range(&Field::top_level(field), bounds)))
    }

    /// Matches if the pattern has `field`, even with null or an empty list as its value.
    pub fn exists(field: &str) -> Self {
        Self(Tree::exists(&Field::top_level(field)))
    }

    /// Matches if [`Pattern::last_observed`] is within `range`. A pattern without a time never
    /// matches.
    pub fn observed(range: impl RangeBounds<SystemTime>) -> Self {
        let bounds = convert_bounds(&range, |time| {
            Timestamp::try_from(*time).map_err(|error| format!("unsupported time: {error}"))
        });
        Self(bounds.and_then(|bounds| Tree::leaf(Condition::Observed(bounds), 0)))
    }

    /// Matches if the mean of [`Pattern::confidence`], rounded to nine digits, is within `range`,
    /// whose bounds are from 0 to 1. A pattern without a confidence never matches.
    pub fn confidence(range: impl RangeBounds<f64>) -> Self {
        let bounds = convert_bounds(&range, |limit| match Ratio::new(*limit) {
            Ok(_) => Ok(*limit),
            Err(_) => Err(format!("the confidence {limit} is not between 0 and 1")),
        });
        Self(bounds.and_then(|bounds| Tree::leaf(Condition::Confidence(bounds), 0)))
    }

    /// Matches if the pattern has all of these fields with equal values. Values can be objects. If
    /// a value is a list, the pattern's field must contain all of its elements, so an empty list
    /// matches every pattern.
    pub fn fields(fields: &Metadata) -> Self {
        let condition = Condition::Fields {
            fields: fields.clone(),
            terms: terms(fields),
        };
        Self(Tree::leaf(condition, fields.as_str().len()))
    }

    /// Matches if all of `filters` match. Without filters, everything matches.
    pub fn all(filters: impl IntoIterator<Item = Self>) -> Self {
        Self(Tree::group(Operator::And, filters))
    }

    /// Matches if any of `filters` matches. Without filters, nothing matches.
    pub fn any(filters: impl IntoIterator<Item = Self>) -> Self {
        Self(Tree::group(Operator::Or, filters))
    }

    /// Matches if both filters match.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self::all([self, other])
    }

    /// Matches if either filter matches.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self::any([self, other])
    }

    /// Fails with [`ErrorKind::Invalid`] if the filter was built from an invalid argument or
    /// exceeds a limit.
    pub fn check(&self) -> Result<()> {
        self.0.as_ref().map(drop).map_err(|reason| invalid(reason))
    }

    /// Returns `true` if `pattern` matches. An invalid filter matches nothing.
    pub fn matches(&self, pattern: &Pattern) -> bool {
        let Ok(tree) = &self.0 else {
            return false;
        };
        let metadata = pattern.metadata.as_ref();
        tree.root.matches(&Subject {
            terms: metadata.map_or_default(terms),
            fields: metadata
                .and_then(|metadata| metadata.get().ok())
                .unwrap_or_default(),
            observed_at: pattern.observed_at,
            confidence: mean_confidence(pattern),
        })
    }

    /// Collects the equality conditions that every match must satisfy.
    pub(crate) fn indexed_part(&self) -> IndexedPart {
        let unindexed = IndexedPart {
            fields: None,
            is_exact: false,
        };
        let conditions = match self.0.as_ref().map(|tree| &tree.root) {
            Err(_) => return unindexed,
            Ok(Condition::Fields { fields, .. }) => {
                return IndexedPart {
                    fields: Some(fields.clone()),
                    is_exact: true,
                };
            }
            Ok(Condition::Group(Operator::And, conditions)) => conditions,
            Ok(condition) => slice::from_ref(condition),
        };

        // An index lookup with a list requires all of its elements to match, so several conditions
        // on one field can be combined into one list.
        let mut required = BTreeMap::<String, Vec<Value>>::new();
        let mut is_exact = true;
        for condition in conditions {
            match condition {
                Condition::Fields { fields, .. } => {
                    for (field, value) in fields.get::<Map<_, _>>().unwrap_or_default() {
                        let values = required.entry(field).or_default();
                        values.extend_from_slice(elements(&value));
                    }
                }
                Condition::OneOf { field, values, .. }
                    if values.len() == 1 && field.parents.is_empty() =>
                {
                    let required = required.entry(field.name.clone()).or_default();
                    required.extend_from_slice(values);
                }
                _ => is_exact = false,
            }
        }

        if required.is_empty() {
            return IndexedPart {
                fields: None,
                is_exact,
            };
        }
        // Together, the fields can exceed the size limit of metadata.
        Metadata::new(&required).map_or(unindexed, |fields| IndexedPart {
            fields: Some(fields),
            is_exact,
        })
    }
}

impl Not for Filter {
    type Output = Self;

    /// Matches the patterns that this filter does not, including those without its fields.
    fn not(self) -> Self {
        Self(self.0.and_then(|tree| {
            if tree.depth == Self::DEPTH_MAX {
                return Err(too_deep());
            }
            let negation = Tree::leaf(Condition::Not(tree.root.into()), tree.size)?;
            Ok(Tree {
                depth: tree.depth + 1,
                ..negation
            })
        }))
    }
}

impl Tree {
    /// `bytes` is the size of the condition's field names and values.
    fn leaf(root: Condition, bytes: usize) -> Result<Self, String> {
        let size = CONDITION_BYTES + bytes;
        check_size(size)?;
        Ok(Self {
            root,
            depth: 0,
            size,
        })
    }

    fn exists(path: &Field) -> Result<Self, String> {
        Self::leaf(Condition::Exists(path.clone()), path.to_string().len())
    }

    fn one_of<T: Serialize>(
        path: &Field,
        candidates: impl IntoIterator<Item = T>,
    ) -> Result<Self, String> {
        let field = &path.to_string();
        let mut values = Vec::new();
        let mut terms = BTreeSet::new();
        let mut bytes = field.len();
        for candidate in candidates {
            let value = to_value(field, &candidate)?;
            if value.is_array() || value.is_object() {
                return Err(format!(
                    "field {field:?} must be compared with a string, number, boolean or null"
                ));
            }

            let metadata = Metadata::new(&BTreeMap::from([(field, &value)]))
                .map_err(|error| format!("field {field:?}: {error}"))?;
            bytes += metadata.as_str().len();
            check_size(bytes)?;
            terms.insert(path.term(&value));
            values.push(value);
        }

        let condition = Condition::OneOf {
            field: path.clone(),
            values,
            terms,
        };
        Self::leaf(condition, bytes)
    }

    fn range(path: &Field, bounds: Bounds<Value>) -> Result<Self, String> {
        let field = path.to_string();
        let limits: Vec<&Value> = [&bounds.0, &bounds.1]
            .into_iter()
            .filter_map(|bound| match bound {
                Bound::Included(limit) | Bound::Excluded(limit) => Some(limit),
                Bound::Unbounded => None,
            })
            .collect();
        if limits.is_empty() {
            return Err(format!("the range of field {field:?} has no bounds"));
        }
        let are_numbers = limits.iter().all(|limit| limit.is_number());
        if !are_numbers && !limits.iter().all(|limit| limit.is_string()) {
            return Err(format!(
                "the bounds of field {field:?} must be all finite numbers or all strings"
            ));
        }

        let bytes: usize = limits.iter().map(|limit| limit.to_string().len()).sum();
        Self::leaf(Condition::Range(path.clone(), bounds), field.len() + bytes)
    }

    /// Combines filters. Those that have the same operator are merged into the new group.
    fn group(
        operator: Operator,
        filters: impl IntoIterator<Item = Filter>,
    ) -> Result<Self, String> {
        let mut filters = filters.into_iter().peekable();
        let first = match filters.next() {
            Some(only) if filters.peek().is_none() => return only.0,
            first => first,
        };

        let mut conditions = Vec::new();
        let mut depth = 1;
        let mut size = CONDITION_BYTES;
        for filter in first.into_iter().chain(filters) {
            let tree = filter.0?;
            match tree.root {
                Condition::Group(inner, mut nested) if inner == operator => {
                    if conditions.is_empty() {
                        // Reuse the list, so that a long chain takes linear time to build.
                        conditions = nested;
                    } else {
                        conditions.append(&mut nested);
                    }
                    depth = depth.max(tree.depth);
                    size += tree.size - CONDITION_BYTES;
                }
                condition => {
                    conditions.push(condition);
                    depth = depth.max(tree.depth + 1);
                    size += tree.size;
                }
            }
            check_size(size)?;
        }

        if depth > Filter::DEPTH_MAX {
            return Err(too_deep());
        }
        Ok(Self {
            root: Condition::Group(operator, conditions),
            depth,
            size,
        })
    }
}

/// The parts of a pattern that conditions refer to, decoded once per pattern.
struct Subject {
    terms: BTreeSet<String>,
    fields: Map<String, Value>,
    /// Milliseconds since the Unix epoch.
    observed_at: Option<u64>,
    confidence: Option<f64>,
}

impl Condition {
    fn matches(&self, subject: &Subject) -> bool {
        let values = |field: &Field| field.values(&subject.fields).into_iter().flat_map(elements);
        match self {
            Self::Fields { terms, .. } => terms.is_subset(&subject.terms),
            Self::OneOf { field, terms, .. } => {
                values(field).any(|value| terms.contains(&field.term(value)))
            }
            Self::Range(field, bounds) => {
                values(field).any(|value| is_within(bounds, |limit| compare(value, limit)))
            }
            Self::Exists(field) => !field.values(&subject.fields).is_empty(),
            Self::Not(inner) => !inner.matches(subject),
            Self::Observed(bounds) => subject.observed_at.is_some_and(|milliseconds| {
                let nanoseconds = i128::from(milliseconds) * 1_000_000;
                is_within(bounds, |limit| {
                    Some(nanoseconds.cmp(&limit.as_nanosecond()))
                })
            }),
            Self::Confidence(bounds) => subject
                .confidence
                .is_some_and(|mean| bounds.contains(&mean)),
            Self::Group(Operator::And, conditions) => {
                conditions.iter().all(|inner| inner.matches(subject))
            }
            Self::Group(Operator::Or, conditions) => {
                conditions.iter().any(|inner| inner.matches(subject))
            }
        }
    }
}

/// `compare_to` orders a value relative to a limit, or returns `None` if their types differ.
fn is_within<T>((start, end): &Bounds<T>, compare_to: impl Fn(&T) -> Option<Ordering>) -> bool {
    let satisfies = |bound: &Bound<T>, inside: Ordering| match bound {
        Bound::Included(limit) => compare_to(limit).is_some_and(|order| order != inside.reverse()),
        Bound::Excluded(limit) => compare_to(limit) == Some(inside),
        Bound::Unbounded => true,
    };
    satisfies(start, Ordering::Greater) && satisfies(end, Ordering::Less)
}

fn compare(value: &Value, limit: &Value) -> Option<Ordering> {
    match (value, limit) {
        (Value::String(value), Value::String(limit)) => Some(value.cmp(limit)),
        (Value::Number(value), Value::Number(limit)) => match (value.as_i128(), limit.as_i128()) {
            // Integers above 2^53 would be rounded as floats.
            (Some(value), Some(limit)) => Some(value.cmp(&limit)),
            _ => value.as_f64()?.partial_cmp(&limit.as_f64()?),
        },
        _ => None,
    }
}

fn convert_bounds<T, U>(
    range: &impl RangeBounds<T>,
    convert: impl Fn(&T) -> Result<U, String>,
) -> Result<Bounds<U>, String> {
    let convert_bound = |bound| match bound {
        Bound::Included(limit) => convert(limit).map(Bound::Included),
        Bound::Excluded(limit) => convert(limit).map(Bound::Excluded),
        Bound::Unbounded => Ok(Bound::Unbounded),
    };
    Ok((
        convert_bound(range.start_bound())?,
        convert_bound(range.end_bound())?,
    ))
}

fn to_value(field: &str, value: &impl Serialize) -> Result<Value, String> {
    // Go through text like `Metadata::new`, so that an `f32` becomes the same number in both.
    serde_json::to_string(value)
        .and_then(|text| serde_json::from_str(&text))
        .map_err(|error| format!("field {field:?}: {error}"))
}

fn check_size(size: usize) -> Result<(), String> {
    if size > Filter::SIZE_MAX {
        return Err(format!("larger than {} bytes", Filter::SIZE_MAX));
    }
    Ok(())
}

fn too_deep() -> String {
    format!("nested more than {} levels deep", Filter::DEPTH_MAX)
}

fn invalid(reason: &str) -> Error {
    Error::new(ErrorKind::Invalid, format!("invalid filter: {reason}"))
}
