//! The JSON form of a [`Filter`], whose syntax is documented on that type.
//!
//! Binary formats carry the same JSON as a string, so every filter that is read passes through the
//! same checks.

use std::ops::Bound;
use std::str::FromStr;

use consilience_crdt::model::Metadata;
use jiff::Timestamp;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use serde_json::{Map, Value, json};

use super::unique_keys::UniqueKeys;
use super::{Bounds, Condition, Filter, Operator, Tree, convert_bounds, invalid, too_deep};
use crate::error::{Error, Result};
use crate::search::index::fields::Field;

/// The longest text that is parsed. It leaves room for escapes and whitespace.
const TEXT_MAX: usize = 8 * Filter::SIZE_MAX;

impl FromStr for Filter {
    type Err = Error;

    /// Parses the [JSON form](Filter#json). Fails if it is malformed or exceeds a limit.
    fn from_str(text: &str) -> Result<Self> {
        if text.len() > TEXT_MAX {
            return Err(invalid(&format!("longer than {TEXT_MAX} bytes")));
        }
        let value = serde_json::from_str(text)
            .map_err(|error| invalid(&format!("expected JSON: {error}")))?;
        serde_json::from_str::<UniqueKeys>(text)
            .map_err(|error| invalid(&format!("{error} (combine the conditions with $and)")))?;
        Self::from_value(&value)
    }
}

impl Filter {
    fn from_value(value: &Value) -> Result<Self> {
        let filter = parse_object(value, 0).map_err(|reason| invalid(&reason))?;
        filter.check().map(|()| filter)
    }
}

impl Serialize for Filter {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let tree = self.0.as_ref();
        let tree = tree.map_err(|reason| ser::Error::custom(invalid(reason)))?;
        let value = to_json(&tree.root);
        if serializer.is_human_readable() {
            value.serialize(serializer)
        } else {
            serializer.serialize_str(&value.to_string())
        }
    }
}

impl<'de> Deserialize<'de> for Filter {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let filter = if deserializer.is_human_readable() {
            Self::from_value(&Value::deserialize(deserializer)?)
        } else {
            String::deserialize(deserializer)?.parse()
        };
        filter.map_err(de::Error::custom)
    }
}

/// `depth` is the number of enclosing `$and`, `$or` and `$not` operators.
fn parse_object(value: &Value, depth: usize) -> Result<Filter, String> {
    if depth > Filter::DEPTH_MAX {
        return Err(too_deep());
    }
    let entries = value.as_object().ok_or("expected a JSON object")?;
    let filters = entries
        .iter()
        .map(|(key, value)| parse_entry(key, value, depth));
    Ok(Filter::all(filters.collect::<Result<Vec<_>, _>>()?))
}

fn parse_entry(key: &str, value: &Value, depth: usize) -> Result<Filter, String> {
    let parse_list = || {
        let filters = as_list(key, value)?.iter();
        filters
            .map(|filter| parse_object(filter, depth + 1))
            .collect::<Result<Vec<_>, _>>()
    };

    match key {
        "$and" => parse_list().map(Filter::all),
        "$or" => parse_list().map(Filter::any),
        "$not" => Ok(!parse_object(value, depth + 1)?),
        "$observed" => parse_observed(value),
        "$confidence" => parse_confidence(value),
        "$fields" => Metadata::new(value)
            .map(|fields| Filter::fields(&fields))
            .map_err(|error| format!("$fields: {error}")),
        _ if key.starts_with("$$") => parse_field(&Field::top_level(&key[1..]), value, depth),
        _ if key.starts_with("$.") => parse_field(&parse_path(key)?, value, depth),
        _ if key.starts_with('$') => Err(format!(
            "unknown operator {key:?} (expected $and, $or, $not, $observed, $confidence, $fields, \
             a field name or a path like \"$.a.b\")"
        )),
        _ => parse_field(&Field::top_level(key), value, depth),
    }
}

fn parse_path(path: &str) -> Result<Field, String> {
    let mut parents: Vec<String> = path.split('.').skip(1).map(Into::into).collect();
    // In JSONPath, these select elements. Taken literally, they would silently match nothing.
    if parents
        .iter()
        .any(|key| key.is_empty() || key == "*" || key.contains('['))
    {
        return Err(format!(
            "path {path:?} must consist of keys, like \"$.a.b\""
        ));
    }
    let name = parents.pop().unwrap_or_default();
    Ok(Field { parents, name })
}

fn parse_field(path: &Field, value: &Value, depth: usize) -> Result<Filter, String> {
    if depth > Filter::DEPTH_MAX {
        return Err(too_deep());
    }
    let field = path.to_string();
    let one_of = |values: &[Value]| Filter(Tree::one_of(path, values));
    let equals = |value: &Value| one_of(std::slice::from_ref(value));
    let operators = match value {
        Value::Array(_) => {
            return Err(format!(
                "field {field:?} is compared with a list (use $in to match any of its elements)"
            ));
        }
        Value::Object(operators) if operators.is_empty() => {
            return Err(format!("field {field:?} has no operator"));
        }
        Value::Object(operators) => operators,
        _ => return Ok(equals(value)),
    };

    let mut filters = Vec::new();
    let mut bounds = (Bound::Unbounded, Bound::Unbounded);
    for (operator, operand) in operators {
        match operator.as_str() {
            "$eq" => filters.push(equals(operand)),
            "$ne" => filters.push(!equals(operand)),
            "$in" => filters.push(one_of(as_list(operator, operand)?)),
            "$nin" => filters.push(!one_of(as_list(operator, operand)?)),
            "$not" => filters.push(!parse_field(path, operand, depth + 1)?),
            "$exists" => {
                let exists = Filter(Tree::exists(path));
                let is_required = operand.as_bool().ok_or("$exists needs true or false")?;
                filters.push(if is_required { exists } else { !exists });
            }
            _ => set_bound(
                &mut bounds,
                operator,
                operand,
                "$eq, $ne, $in, $nin, $not, $exists, ",
            )
            .map_err(|reason| format!("field {field:?}: {reason}"))?,
        }
    }
    if bounds != (Bound::Unbounded, Bound::Unbounded) {
        filters.push(Filter(Tree::range(path, bounds)));
    }
    Ok(Filter::all(filters))
}

/// Parses the comparisons of a `key` that only has a range.
fn parse_bounds(key: &str, value: &Value) -> Result<Bounds<Value>, String> {
    let Some(operators) = value.as_object() else {
        return Err(format!("{key} needs an object"));
    };
    let mut bounds = (Bound::Unbounded, Bound::Unbounded);
    for (operator, operand) in operators {
        set_bound(&mut bounds, operator, operand, "")
            .map_err(|reason| format!("{key}: {reason}"))?;
    }
    Ok(bounds)
}

fn parse_confidence(value: &Value) -> Result<Filter, String> {
    let bounds = convert_bounds(&parse_bounds("$confidence", value)?, |limit: &Value| {
        let why = || format!("$confidence: {limit} is not a number");
        limit.as_f64().ok_or_else(why)
    })?;
    Ok(Filter::confidence(bounds))
}

fn parse_observed(value: &Value) -> Result<Filter, String> {
    let bounds = convert_bounds(&parse_bounds("$observed", value)?, |limit: &Value| {
        let time = limit.as_str().and_then(|text| text.parse().ok());
        time.ok_or_else(|| format!("{limit} is not a time like \"2026-01-01T00:00:00Z\""))
    })?;
    Ok(Filter(Tree::leaf(Condition::Observed(bounds), 0)))
}

/// Applies a comparison operator. `other_operators` is listed in the error for an unknown one.
fn set_bound(
    bounds: &mut Bounds<Value>,
    operator: &str,
    limit: &Value,
    other_operators: &str,
) -> Result<(), String> {
    let limit = limit.clone();
    let (side, bound) = match operator {
        "$gt" => (&mut bounds.0, Bound::Excluded(limit)),
        "$gte" => (&mut bounds.0, Bound::Included(limit)),
        "$lt" => (&mut bounds.1, Bound::Excluded(limit)),
        "$lte" => (&mut bounds.1, Bound::Included(limit)),
        _ => {
            return Err(format!(
                "unknown operator {operator:?} (expected {other_operators}$gt, $gte, $lt or $lte)"
            ));
        }
    };
    if *side != Bound::Unbounded {
        return Err("a range can have only one lower and one upper bound".into());
    }
    *side = bound;
    Ok(())
}

fn as_list<'a>(operator: &str, value: &'a Value) -> Result<&'a Vec<Value>, String> {
    value
        .as_array()
        .ok_or_else(|| format!("{operator} needs a list"))
}

fn to_json(condition: &Condition) -> Value {
    let escape = |field: &Field| {
        let is_reserved = field.parents.is_empty() && field.name.starts_with('$');
        let prefix = if is_reserved { "$" } else { "" };
        format!("{prefix}{field}")
    };

    match condition {
        Condition::Fields { fields, .. } => json!({ "$fields": fields }),
        Condition::OneOf { field, values, .. } => match &values[..] {
            [value] => json!({ escape(field): value }),
            _ => json!({ escape(field): { "$in": values } }),
        },
        Condition::Range(field, bounds) => {
            json!({ escape(field): bounds_to_json(bounds, Value::clone) })
        }
        Condition::Exists(field) => json!({ escape(field): { "$exists": true } }),
        Condition::Not(inner) => json!({ "$not": to_json(inner) }),
        Condition::Observed(bounds) => {
            let to_text = |time: &Timestamp| time.to_string().into();
            json!({ "$observed": bounds_to_json(bounds, to_text) })
        }
        Condition::Confidence(bounds) => {
            json!({ "$confidence": bounds_to_json(bounds, |limit| json!(limit)) })
        }
        Condition::Group(operator, conditions) => {
            let key = match operator {
                Operator::And => "$and",
                Operator::Or => "$or",
            };
            json!({ key: conditions.iter().map(to_json).collect::<Vec<_>>() })
        }
    }
}

fn bounds_to_json<T>((start, end): &Bounds<T>, convert: impl Fn(&T) -> Value) -> Value {
    let mut operators = Map::new();
    for (bound, exclusive, inclusive) in [(start, "$gt", "$gte"), (end, "$lt", "$lte")] {
        match bound {
            Bound::Excluded(limit) => operators.insert(exclusive.into(), convert(limit)),
            Bound::Included(limit) => operators.insert(inclusive.into(), convert(limit)),
            Bound::Unbounded => None,
        };
    }
    operators.into()
}
