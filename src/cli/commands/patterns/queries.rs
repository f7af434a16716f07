//! Read-only commands: `get`, `ls`, `similar`, `search`, `citing`, `beliefs` and `watch`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use consilience::{
    Change, Cursor, FieldValue, Filter, Hit, Pattern, PatternGroup, PatternId, Space, Store,
};
use consilience_memory::home::RunOptions;
use consilience_memory::inspect::{RankedBelief, Writers, ranked_beliefs, value_json};
use consilience_memory::semantic::ModelDirectory;
use consilience_memory::support::files::display_name;
use consilience_memory::support::store::shared_spaces;
use consilience_memory::support::time;
use consilience_memory::{
    Kind, Memory, Reader, SearchResult, Searcher, Source, entity_name, fact_date,
};
use itertools::Itertools;
use serde_json::{Value, json};

use super::filters::Filters;
use super::ids::{Exact, WholeBelief};
use crate::failure::{Code, Failure, Result, ensure};
use crate::node::home;
use crate::options::{Cli, Since};
use crate::stores::source::{named_space, open_to_watch, space, space_to_read};
use crate::stores::{selected, source};
use crate::ui::indexing::with_progress;
use crate::ui::output::{TERMINAL_CHARS, count_progress, printable, progress, rounded, row};
use crate::ui::terminal::say;
use crate::ui::{input, values};

/// How long `search` embeds new facts before it answers. A million would take an hour.
const EMBEDDING_TIME: Duration = Duration::from_mins(5);

/// Maximum size of a vector file, in bytes.
const VECTOR_MAX: u64 = 1024 * 1024;

pub fn get(patterns: &[String], exact: Exact, belief: WholeBelief, cli: &Cli) -> Result<()> {
    let space = space_to_read(cli)?;
    let writers = Writers::read(space.store())?;
    let show = |pattern: Pattern| {
        let mut row = row(&pattern);
        values::add_authors(&mut row, &pattern, &writers, cli);
        if cli.json {
            let embedding = pattern.embedding.map(FieldValue::Embedding);
            row["embedding"] = json!(embedding.as_ref().map(value_json));
        }
        // Scripts rely on the names in a pipe.
        let confidences = if cli.is_for_terminal() {
            "confidence=mean_confidence highest_confidence=max_confidence"
        } else {
            "confidence highest_confidence=highest_of_any_node"
        };
        let rest = "strength dimensions conflict episodes text other_texts metadata nodes";
        cli.block(&format!("pattern label {confidences} {rest}"), &row)
    };
    let mut shown = BTreeSet::new();
    for id in patterns {
        for id in belief.all(&space, vec![exact.find(&space, id, cli)?])? {
            if let Some(pattern) = space.get(&id)?
                && (shown.insert(id) || !belief.is_set())
            {
                show(pattern)?;
            }
        }
    }
    if belief.is_set() {
        space.check_complete()?;
    }
    Ok(())
}

#[derive(clap::Args)]
pub struct List {
    /// Only include patterns whose id contains this text
    id_part: Option<String>,
    /// Only include patterns whose id, label or text contains this text, ignoring case
    #[arg(long = "match", value_name = "TEXT", conflicts_with = "id_part")]
    text: Option<String>,
    #[command(flatten)]
    filters: Filters,
    #[command(flatten)]
    since: Since,
    /// The sort order
    #[arg(long, value_enum, default_value_t = Order::Pattern)]
    sort: Order,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Order {
    /// By id
    Pattern,
    /// Most recently observed first
    Observed,
    /// Most episodes first
    Episodes,
    /// Highest confidence first
    Confidence,
}

impl Order {
    /// Returns the sort key of a pattern. Higher ranks come first, and ties are ordered by id.
    fn rank(self, pattern: &Pattern) -> Option<i128> {
        match self {
            Self::Pattern => None,
            Self::Observed => Some(time::timestamp(pattern.last_observed()?)?.as_nanosecond()),
            Self::Episodes => Some(pattern.episodes.len() as i128),
            // Rounded as in the output. Non-negative floats sort like their bit patterns.
            Self::Confidence => Some(rounded(pattern.confidence?.mean).to_bits().into()),
        }
    }
}

impl List {
    fn includes(&self, pattern: &Pattern) -> bool {
        let has_text = |part: &String| {
            let label = pattern.label.iter().map(AsRef::as_ref);
            let texts = pattern
                .text
                .iter()
                .chain(&pattern.other_texts)
                .map(AsRef::as_ref);
            let mut fields = label.chain(texts).chain([pattern.id.as_str()]);
            fields.any(|text: &str| text.to_lowercase().contains(&part.to_lowercase()))
        };
        self.id_part
            .as_ref()
            .is_none_or(|part| pattern.id.as_str().contains(part))
            && self.text.as_ref().is_none_or(has_text)
            && self.since.includes(pattern.last_observed())
            && self
                .filters
                .filter
                .as_ref()
                .is_none_or(|filter| filter.matches(pattern))
    }

    /// Returns the message for an empty result, or `None` if no filter is set.
    fn why_empty(&self) -> Option<String> {
        let missing = |place, part| format!("no pattern has an {place} that contains \"{part}\"");
        let has_other_conditions = self.since.is_set()
            || self.filters.metadata.is_some()
            || self.text.is_some()
            || self.id_part.is_some();
        match self {
            _ if self.filters.filter.is_some() && has_other_conditions => {
                Some("no pattern matches the filter and the other conditions".into())
            }
            _ if self.filters.filter.is_some() => Some("no pattern matches the filter".into()),
            _ if self.since.is_set() => Some("no pattern has been observed since that time".into()),
            _ if self.filters.metadata.is_some() => Some("no pattern has this metadata".into()),
            Self {
                text: Some(text), ..
            } => Some(missing("id, label or text", text)),
            Self { id_part, .. } => id_part.as_ref().map(|part| missing("id", part)),
        }
    }
}

pub fn list(list: &List, cli: &Cli) -> Result<()> {
    const FIELDS: &str = "pattern label episode_count=episodes confidence observed";

    // The scan applies the two options separately, but they have the same limits as in a search.
    list.filters.combined()?;
    let space = space_to_read(cli)?.readable();
    let mut rows = BTreeMap::new();
    let matching_ids = list
        .filters
        .metadata
        .as_ref()
        .map(|fields| space.query().filter(Filter::fields(fields)))
        .map(|query| with_progress(&space, || query.ids()))
        .transpose()?;

    for pattern in &space {
        let pattern = pattern?;
        let matches_metadata = matching_ids
            .as_ref()
            .is_none_or(|ids| ids.binary_search(&pattern.id).is_ok());
        if matches_metadata && list.includes(&pattern) {
            // The rows have to be sorted. As values, they would take ten times the memory.
            let row = cli.pack_row(FIELDS, cli.row(&pattern, None));
            rows.insert((Reverse(list.sort.rank(&pattern)), pattern.id), row);
        }
    }

    let count = rows.len();
    cli.packed_rows(FIELDS, rows.into_values())?;
    space.check_complete()?;
    list.why_empty()
        .map_or(Ok(()), |why| ensure(count > 0, why))
}

#[derive(clap::Args)]
#[command(group = clap::ArgGroup::new("query").required(true))]
pub struct Similar {
    /// Find patterns similar to this one, given by id. In a terminal, a prefix also works
    #[arg(group = "query")]
    pattern: Option<String>,
    /// Find patterns similar to the vector in this file (comma- or space-separated numbers, or a
    /// JSON array). Use - for stdin
    #[arg(long, value_name = "FILE", group = "query")]
    vector: Option<PathBuf>,
    /// Maximum number of results
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    count: u32,
    #[command(flatten)]
    filters: Filters,
    #[command(flatten)]
    exact: Exact,
}

pub fn similar(options: &Similar, cli: &Cli) -> Result<()> {
    let filter = options.filters.combined()?;
    let space = space_to_read(cli)?.readable();
    let (query, query_id) = if let Some(path) = &options.vector {
        let text = input::read_text(path, VECTOR_MAX)?;
        (input::read_numbers(&display_name(path), &text)?, None)
    } else {
        let id = options
            .exact
            .find(&space, options.pattern.as_deref().unwrap_or_default(), cli)?;
        let embedding = space.get(&id)?.and_then(|pattern| pattern.embedding);
        let missing = || format!("pattern \"{id}\" has no embedding");
        (embedding.ok_or_else(missing)?, Some(id))
    };

    let dimensions = query.len();
    let count = options.count as usize;
    let mut query = space.query().vector(&query).limit(count + 1);
    if let Some(filter) = filter {
        query = query.filter(filter);
    }
    let mut results = with_progress(&space, || query.run())?;
    results.retain(|hit| Some(hit.pattern.id.as_str()) != query_id.as_deref());
    results.truncate(count);

    let rows = results.iter().map(|Hit { pattern, score, .. }| {
        let mut row = cli.row(pattern, None);
        row["similarity"] = json!(rounded(f64::from(*score)));
        row
    });
    cli.rows("pattern similarity label episode_count=episodes", rows)?;
    space.check_complete()?;

    let mut other_dimensions = space.inspect().dimensions()?;
    other_dimensions.remove(&dimensions);
    if !other_dimensions.is_empty() {
        let count: usize = other_dimensions.values().sum();
        let sizes = format!(
            "{} dimensions instead of {dimensions}",
            other_dimensions.keys().join(", ")
        );
        say!("skipped patterns whose embedding has {sizes}: {count}");
    }
    let suffix = options.filters.empty_result_suffix();
    let why = format!("no other pattern has an embedding with {dimensions} dimensions{suffix}");
    ensure(!results.is_empty(), why)
}

/// Converts an `f32` to the shortest JSON number that round-trips.
fn shortest_decimal(value: f32) -> Value {
    json!(value.to_string().parse().unwrap_or(f64::NAN))
}

pub fn search(words: &[String], count: u32, filters: &Filters, cli: &Cli) -> Result<()> {
    let words = words.join(" ");
    // A blank query finds nothing. With a filter, the store would list the matching patterns.
    let filter = filters.combined()?.filter(|_| !words.trim().is_empty());
    let count = count as usize;

    let store = open_to_search(cli)?;
    let mut reader = match named_space(cli) {
        Some(_) => Reader::default(),
        None => selected::open_to_read(&store, cli)?,
    };
    let results = add_selected(&mut reader, &store, cli).and_then(|()| {
        Ok(reader.search(&words, |Source { memory, .. }| {
            let searcher = memory.searcher();
            embed_missing(searcher);
            with_progress(memory.space(), || {
                searcher.search_readable(&words, count, filter.as_ref())
            })
        })?)
    });
    for problem in reader.problems() {
        say!("warning: {problem}");
    }
    let mut results = results?;
    results.truncate(count);

    // The id of a fact is a hash, which only scripts need.
    let shows_facts = !cli.json
        && std::io::stdout().is_terminal()
        && results
            .iter()
            .all(|(_, result)| Kind::of(&result.pattern).is_some());
    let rows = results.iter().map(|(source, result)| {
        let mut row = cli.row(&result.pattern, Some(&words));
        if let Some(passage) = result.passage() {
            row["passage"] = passage.into();
        }
        let marks = marks(source, &result.pattern);
        if shows_facts {
            row["fact"] = (marks + &fact_text(result, &words)).into();
        } else if !cli.json && !marks.is_empty() {
            row["note"] = marks.trim_end().into();
        }
        row["score"] = shortest_decimal(result.score);
        row["date"] = json!(fact_date(&result.pattern).map(|date| date.to_string()));
        if let Some(name) = source.label() {
            row["memory"] = name.into();
            row["author"] = json!(source.author(&result.pattern));
            row["has_corrected_copy"] = source.has_corrected_copy(&result.pattern).into();
        }
        row
    });
    let rows = rows.collect_vec();

    let mut fields = String::from(if shows_facts {
        "fact"
    } else {
        "pattern score label episode_count=episodes"
    });
    let mut patterns = results.iter().map(|(_, result)| &result.pattern);
    if patterns.any(|pattern| Kind::of(pattern).is_some()) {
        fields.push_str(" date");
    }
    if reader.has_shared() {
        fields.push_str(" memory author");
    }
    if !shows_facts && results.iter().any(|(_, result)| result.passage().is_some()) {
        fields.push_str(" passage");
    }
    if rows.iter().any(|row| row.get("note").is_some()) {
        fields.push_str(" note");
    }
    cli.rows(&fields, rows)?;
    let losses = reader.losses();
    ensure(losses.is_empty(), losses.join("\n"))?;

    let mut suffix = filters.empty_result_suffix().to_owned();
    let lacks_model = |models: ModelDirectory| matches!(models.installed(), Ok(None));
    if results.is_empty() && ModelDirectory::for_user().is_some_and(lacks_model) {
        suffix.push_str(". To search by meaning, run `consilience model install`");
    }
    ensure(
        !results.is_empty(),
        format!("no id, label or text contains a keyword of the query \"{words}\"{suffix}"),
    )
}

/// Adds the selected space to `reader`. A user who has only joined a shared memory has none.
fn add_selected(reader: &mut Reader, store: &Store, cli: &Cli) -> Result<()> {
    let shared = selected::as_shared(store, cli)?.map(Arc::new);
    if reader.sources().is_empty() || !shared_spaces(store)?.is_empty() {
        let memory = Memory::new(space(cli, store)?);
        reader.add(match shared {
            Some(shared) => Source::shared(selected::name(&shared, cli), memory, shared.clone())?,
            None => Source::personal(memory),
        });
    }
    Ok(())
}

/// Returns the reasons to doubt a search result, each followed by a space.
fn marks(source: &Source, pattern: &Pattern) -> String {
    let mut marks = String::new();
    if !pattern.other_texts.is_empty() {
        marks.push_str("[conflict] ");
    }
    if source.has_corrected_copy(pattern) {
        marks.push_str("[shared copy was corrected] ");
    }
    marks
}

/// Renders a search result for a terminal.
fn fact_text(result: &SearchResult, words: &str) -> String {
    let text = result.excerpt(words, TERMINAL_CHARS);
    match entity_name(&result.pattern) {
        name if text.starts_with(name) => text,
        name => format!("{name}: {text}"),
    }
}

/// Opens a store or dump. If there is none, the error says how to get a first fact.
fn open_to_search(cli: &Cli) -> Result<Store> {
    let first_steps = || {
        let remember = cli.hint("remember TEXT");
        let setup = cli.hint("setup");
        format!("To store a first fact, run `{remember}`, or `{setup}` to connect your assistants")
    };
    let path = cli.store().map_err(|Failure { code, message }| {
        let steps = first_steps();
        Failure::new(code, format!("there are no facts yet ({message}). {steps}"))
    })?;
    source::read(path).map_err(|mut failure| {
        if failure.code == Code::NoStore {
            failure.message = format!("{failure}. {}", first_steps());
        }
        failure
    })
}

/// Embeds what the installed model has not seen yet, with a progress bar.
fn embed_missing(searcher: &Searcher) {
    let mut bar = None;
    let mut missing = 0;
    let result = searcher.embed_missing(Some(EMBEDDING_TIME), &mut |done, total| {
        missing = total - done;
        let bar = bar.get_or_insert_with(|| count_progress("embedding", total as u64));
        bar.set_position(done as u64);
    });
    if let Some(bar) = bar {
        bar.finish_and_clear();
    }
    if let Err(error) = result {
        say!("searching by words only: {error}");
    } else if missing > 0 {
        say!("{missing} facts are only matched by their words so far: search again to embed more");
    }
}

pub fn citing(episode: &str, cli: &Cli) -> Result<()> {
    let space = space_to_read(cli)?.readable();
    let results = with_progress(&space, || space.query().citing(episode).ids())?;
    cli.rows("pattern", results.iter().map(|id| json!({ "pattern": id })))?;
    space.check_complete()?;
    ensure(
        !results.is_empty(),
        format!("no pattern cites \"{episode}\""),
    )
}

pub fn beliefs(similarity: Option<f64>, cli: &Cli) -> Result<()> {
    let space = space_to_read(cli)?.readable();
    let grouping = progress("grouping the patterns", None);
    let groups = match similarity {
        Some(similarity) => {
            let groups = space.inspect().groups(similarity)?.into_iter();
            let listed = |group: PatternGroup| ListedBelief {
                id: group.pattern.id.clone(),
                pattern: group.pattern,
                members: group.members,
            };
            groups.map(listed).collect()
        }
        None => current_groups(&space)?,
    };
    drop(grouping);

    let rows = groups.iter().map(|belief| {
        // `also` has the members other than `pattern` in JSON, and other than the id in the table.
        let shown = if cli.json {
            &belief.pattern.id
        } else {
            &belief.id
        };
        let others = belief.members.iter().filter(|member| *member != shown);

        let mut row = cli.row(&belief.pattern, None);
        row["belief"] = json!(belief.id);
        row["also"] = json!(others.collect::<Vec<_>>());
        row
    });
    cli.rows("belief label episode_count=episodes confidence also", rows)?;
    Ok(space.check_complete()?)
}

/// A row of `beliefs`.
struct ListedBelief {
    /// The id under which a host serves the belief.
    id: PatternId,
    /// The combined members, with the id and the description of the one with the most episodes.
    pattern: Pattern,
    members: Vec<PatternId>,
}

fn current_groups(space: &Space) -> Result<Vec<ListedBelief>> {
    let mut groups = Vec::new();
    for RankedBelief { combined, members } in ranked_beliefs(space)? {
        let representative = &members[0];
        let mut pattern = Arc::unwrap_or_clone(combined);
        let id = std::mem::replace(&mut pattern.id, representative.id.clone());
        pattern.label.clone_from(&representative.label);
        pattern.text.clone_from(&representative.text);
        pattern.other_texts.clone_from(&representative.other_texts);
        pattern.metadata.clone_from(&representative.metadata);
        groups.push(ListedBelief {
            id,
            pattern,
            members: members.iter().map(|member| member.id.clone()).collect(),
        });
    }
    Ok(groups)
}

pub fn watch(after: Option<Cursor>, since: Since, cli: &Cli) -> Result<()> {
    let store = open_to_watch(cli)?;
    let space = space(cli, &store)?;
    // While this process holds the store, no other one can connect it.
    let home = home::of(&store, cli)?;
    if !store.is_attached() {
        home.run(RunOptions::default())?;
    }

    let start = after.map_or_else(|| space.cursor(), Ok)?;
    if since.is_set() {
        let earlier = space
            .readable()
            .iter()
            .filter_ok(|pattern| since.includes(pattern.last_observed()));
        let mut earlier: Vec<Pattern> = earlier.try_collect()?;
        earlier.sort_by_key(Pattern::last_observed);
        for pattern in earlier {
            print_change(cli, updated(&pattern), Some(start))?;
        }
    }

    let mut watch = space.watch(Some(start));
    loop {
        let change = match watch.next_within(Duration::from_hours(1))? {
            None => continue,
            Some(Change::Updated(pattern)) => updated(&pattern),
            Some(Change::Removed(id)) => json!({ "change": "removed", "pattern": id }),
            Some(_) => json!({ "change": "reset" }),
        };
        print_change(cli, change, watch.cursor())?;
    }
}

fn updated(pattern: &Pattern) -> Value {
    json!({ "change": "updated", "pattern": pattern.id, "episodes": pattern.episodes.len() })
}

fn print_change(cli: &Cli, mut change: Value, cursor: Option<Cursor>) -> Result<()> {
    change["cursor"] = json!(cursor.map(|cursor| cursor.to_string()));
    let [kind, pattern] = ["change", "pattern"].map(|field| change[field].as_str());
    let pattern = printable(pattern.unwrap_or("(all patterns follow)"));
    cli.line(&change, format!("{:8} {pattern}", kind.unwrap_or_default()))
}
