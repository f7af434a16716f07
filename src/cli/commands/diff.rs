//! The `diff` command. The comparison of a dump with a store previews a restore, so it covers
//! everything that `load --restore` takes from the dump.

mod lines;
mod sides;

use std::collections::BTreeSet;
use std::path::Path;

use consilience::{Space, SpaceName, Store, list_spaces};
use consilience_memory::backup::{missing_authors, missing_pins, shared_id};
use consilience_memory::support::store::{DEFAULT_SPACE, shared_spaces};
use consilience_memory::support::text::shorten;
use itertools::Itertools;
use serde_json::{Value, json};

use self::lines::Lines;
use crate::failure::{Context, Result, ensure};
use crate::options::Cli;
use crate::stores::source::{is_dropped, is_dump, named_space, read, space, user_spaces};
use crate::ui::terminal::say;

/// The pattern fields that `diff` reports by name.
const COMPARED_FIELDS: [&str; 7] = [
    "episodes",
    "confidence",
    "strength",
    "label",
    "embeddings",
    "texts",
    "metadata",
];

/// The most characters that are shown of a differing value.
const VALUE_CHARS: usize = 50;
/// The number of equal characters that are shown before the first difference of two long values.
const CONTEXT_CHARS: usize = 20;

/// Two spaces to compare. A missing one counts as empty.
type Pair = (Space, Option<Space>);

pub fn diff(a: &Path, b: &Path, cli: &Cli) -> Result<()> {
    let first = read(a)?;
    let second = read(b)?;
    let is_preview = is_dump(a) && !is_dump(b);
    let is_whole_dump = is_preview && named_space(cli).is_none();
    let ours = BTreeSet::from_iter(shared_spaces(&first)?);
    let theirs = BTreeSet::from_iter(shared_spaces(&second)?);
    // A single space may have been loaded under another name.
    let may_be_renamed = ours.is_disjoint(&theirs)
        && (is_dump(a) || is_dump(b) || ours.len() == 1 && theirs.len() == 1);

    let mut missing = Vec::new();
    let pairs = if is_whole_dump {
        pair_spaces(&first, &second, cli).context(b.display())?
    } else if named_space(cli).is_none() && !may_be_renamed {
        missing.extend(report_missing(&first, &ours - &theirs, &second, b)?);
        missing.extend(report_missing(&second, &theirs - &ours, &first, a)?);
        let pair = |name| {
            Ok((
                first.existing_space(name)?,
                Some(second.existing_space(name)?),
            ))
        };
        ours.intersection(&theirs)
            .map(pair)
            .collect::<Result<_>>()?
    } else {
        let ours = space(cli, &first).context(a.display())?;
        vec![(ours, Some(space(cli, &second).context(b.display())?))]
    };

    let names: BTreeSet<&str> = pairs
        .iter()
        .flat_map(|(ours, theirs)| theirs.iter().chain([ours]))
        .map(Space::name)
        .collect();
    let all = &ours | &theirs;
    let mut others = Vec::from_iter(all.clone());
    others.retain(|name| !names.contains(name.as_str()) && !missing.contains(name));
    if cli.space.is_none() && !others.is_empty() {
        let why = match named_space(cli) {
            Some(_) => "CONSILIENCE_SPACE is set",
            None => "only one side has them",
        };
        say!(
            "these spaces were not compared, because {why}: {}",
            list_spaces(&others)
        );
    }

    if named_space(cli).is_none() {
        report_uncompared_local([&first, &second], &names)?;
    }

    let writers = sides::writers(&first, &second)?;
    let mut rows = Vec::new();
    let mut is_equal = missing.is_empty();
    for (ours, theirs) in &pairs {
        let our_lines = Lines::read(&first, Some(ours)).context(a.display())?;
        let their_lines = Lines::read(&second, theirs.as_ref()).context(b.display())?;
        // Local spaces differ between nodes that are in sync.
        let is_losses_only = is_whole_dump && !all.iter().any(|name| *name == ours.name());
        for pattern in our_lines.differing(&their_lines) {
            let lines = [our_lines.get(pattern)?, their_lines.get(pattern)?];
            let Some(mut row) = pattern_row(ours.name(), pattern, is_losses_only, lines) else {
                continue;
            };
            sides::add(&mut row, [Some(ours), theirs.as_ref()], &writers, cli)?;
            rows.push(row);
            // These rows have all values of their patterns, and need no common layout.
            if cli.json {
                is_equal = false;
                cli.rows("", rows.drain(..))?;
            }
        }
        if is_preview {
            rows.extend(threshold_row(ours, theirs.as_ref())?);
        }
    }
    if is_preview {
        let renamed = pairs.iter().find_map(|(ours, theirs)| {
            let theirs = theirs
                .as_ref()
                .filter(|theirs| theirs.name() != ours.name())?;
            Some((ours.name().to_owned(), theirs))
        });
        let (from, to) = renamed.unzip();
        let only = named_space(cli).or(from);
        rows.extend(setting_rows(&first, &second, only.as_deref(), to)?);
    }

    is_equal &= rows.is_empty();
    let mut fields = String::from("pattern difference");
    if pairs.len() > 1 {
        fields.push_str(" space");
    }
    if rows.iter().any(|row| row.get("first").is_some()) {
        fields.push_str(" first second");
    }
    cli.blocks(&fields, rows)?;
    ensure(is_equal, "")
}

/// Names the local spaces that were left out. They differ even between nodes that are in sync.
fn report_uncompared_local(stores: [&Store; 2], compared: &BTreeSet<&str>) -> Result<()> {
    let mut local = BTreeSet::new();
    for store in stores {
        local.extend(user_spaces(store)?);
    }
    local.retain(|name| name.is_local() && !compared.contains(name.as_str()));

    if !local.is_empty() {
        let names = list_spaces(local);
        say!("these local spaces are compared only with --space: {names}");
    }
    Ok(())
}

/// Names and returns those spaces of `holder` whose patterns `other` lacks although it replicates
/// them. They get no rows, because scripts take each row for a pattern of a common space.
fn report_missing(
    holder: &Store,
    names: BTreeSet<SpaceName>,
    other: &Store,
    path: &Path,
) -> Result<Vec<SpaceName>> {
    let mut missing = Vec::new();
    if is_dump(path) || names.is_empty() {
        return Ok(missing);
    }

    let policy = other.cluster().space_policy()?;
    for name in names {
        if policy.withholds(&name).is_none() && !holder.existing_space(&name)?.is_empty()? {
            missing.push(name);
        }
    }
    if !missing.is_empty() {
        say!(
            "{} lacks these spaces: {}",
            path.display(),
            list_spaces(&missing)
        );
    }
    Ok(missing)
}

/// Pairs each space of a dump with the space of that name in `other`. A dump of one space may have
/// been loaded under another name, so it falls back to the default space of `other`.
fn pair_spaces(dump: &Store, other: &Store, cli: &Cli) -> Result<Vec<Pair>> {
    let replicated = shared_spaces(dump)?;
    let existing = BTreeSet::from_iter(other.spaces()?);
    let mut pairs = Vec::new();
    for name in dump.spaces()? {
        let theirs = if existing.contains(&name) {
            Some(other.existing_space(&name)?)
        } else if replicated == [name.clone()]
            && !is_dropped(other, name.as_str())
            && let Ok(theirs) = space(cli, other)
        {
            let to = theirs.name();
            say!("compared the space \"{name}\" with \"{to}\": a restore needs `--space {to}`");
            Some(theirs)
        } else {
            None
        };
        pairs.push((dump.existing_space(name)?, theirs));
    }
    Ok(pairs)
}

fn row(space: Option<&str>, pattern: Option<&str>, difference: &str) -> Value {
    json!({ "pattern": pattern, "difference": difference, "space": space })
}

/// Compares the dump lines of one pattern. `is_losses_only` leaves out a pattern to which a restore
/// of `a` has nothing to add.
fn pattern_row(
    space: &str,
    pattern: &str,
    is_losses_only: bool,
    [a, b]: [Option<Value>; 2],
) -> Option<Value> {
    let row = |difference: &str| row(Some(space), Some(pattern), difference);
    let (a, b) = match (a, b) {
        (Some(a), Some(b)) if a == b => return None,
        (Some(a), Some(b)) => (a, b),
        (Some(_), None) => return Some(row("only in the first")),
        (None, _) => return (!is_losses_only).then(|| row("only in the second")),
    };

    let differing: Vec<&str> = COMPARED_FIELDS
        .into_iter()
        .filter(|field| a[field] != b[field])
        .collect();
    if differing.is_empty() {
        return (!is_losses_only).then(|| row("who wrote it"));
    }

    let mut row = row(&differing.join(", "));
    for (key, own, other) in [("first", &a, &b), ("second", &b, &a)] {
        let mut shown = differing
            .iter()
            .map(|field| differing_value(field, own, other));
        row[key] = shown.join("; ").into();
    }
    Some(row)
}

/// Shortens a field of the dump line `own` to what distinguishes it from `other`. Scripts rely
/// on these summaries, in a piped table and in the keys `first` and `second`.
fn differing_value(field: &str, own: &Value, other: &Value) -> String {
    let [own, other] = [own, other].map(|line| items(field, &line[field]));
    let [own, other] = [&own - &other, &other - &own].map(|items| items.iter().join(", "));
    if own.is_empty() {
        return "-".into();
    }

    around_difference(&own, &other)
}

/// Shortens `own` to the part in which it starts to differ from `other`.
pub fn around_difference(own: &str, other: &str) -> String {
    let equal = own.chars().zip(other.chars()).take_while(|(a, b)| a == b);
    match equal.count().saturating_sub(CONTEXT_CHARS) {
        0 => shorten(own, VALUE_CHARS),
        skipped => format!(
            "…{}",
            shorten(&own.chars().skip(skipped).collect::<String>(), VALUE_CHARS)
        ),
    }
}

/// Splits a field of a dump line into its values. Contents are keyed by their digests.
fn items(field: &str, value: &Value) -> BTreeSet<String> {
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), Into::into);
    match value {
        Value::Null => BTreeSet::new(),
        Value::Array(values) => values.iter().map(text).collect(),
        Value::Object(summary) if matches!(field, "confidence" | "strength") => summary
            .iter()
            .map(|(name, value)| format!("{name} {value}"))
            .collect(),
        Value::Object(contents) => contents.values().map(text).collect(),
        value => [text(value)].into(),
    }
}

/// Compares the belief thresholds, if the dump has the tombstones that hold this setting.
fn threshold_row(dumped: &Space, other: Option<&Space>) -> Result<Option<Value>> {
    if dumped.replication().tombstones()?.is_none() {
        return Ok(None);
    }
    let other = match other {
        Some(other) => other.clone(),
        None => Store::in_memory()?.space(DEFAULT_SPACE)?,
    };

    let a = dumped.inspect().belief_threshold()?;
    let b = other.inspect().belief_threshold()?;
    if a.total_cmp(&b).is_eq() {
        return Ok(None);
    }
    let difference = format!("belief threshold {a} in the first, {b} in the second");
    Ok(Some(row(Some(dumped.name()), None, &difference)))
}

/// Lists the authors missing from a shared store, or the pins missing from a personal one. `only`
/// limits the pins to one space, and `renamed` is its destination if that has another name.
fn setting_rows(
    dump: &Store,
    store: &Store,
    only: Option<&str>,
    renamed: Option<&Space>,
) -> Result<Vec<Value>> {
    let mut rows = Vec::new();
    if shared_id(store).is_some() {
        for name in missing_authors(dump, store)?.values() {
            rows.push(row(None, None, &format!("author {name} only in the first")));
        }
        return Ok(rows);
    }

    for fact in missing_pins(dump, store, renamed)?.values() {
        let ids = fact
            .as_ref()
            .map(|(space, id)| (space.as_str(), id.as_str()));
        let (space, id) = ids.unzip();
        if only.is_none() || only == space {
            rows.push(row(space, id, "pinned only in the first"));
        }
    }
    Ok(rows)
}
