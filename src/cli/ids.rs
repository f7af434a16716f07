//! Which pattern a user means.

use consilience::Space;
use itertools::Itertools;
use strsim::levenshtein;
use unicode_normalization::UnicodeNormalization;

use super::mcp::known::Kind;
use super::output::printable;
use super::{Code, Failure, Result};

/// The most ids that are suggested for one that does not exist.
const SUGGESTIONS: usize = 3;

#[derive(Clone, Copy, clap::Args)]
pub struct Exact {
    /// Take only whole ids, and not their first letters
    #[arg(long)]
    exact: bool,
}

#[derive(Clone, Copy, clap::Args)]
pub struct WholeBelief {
    /// Take all patterns that mean the same, and not only this one: `history PATTERN --belief` shows which
    #[arg(long)]
    belief: bool,
}

impl WholeBelief {
    /// These ids, or those of all patterns of their beliefs.
    pub fn all(self, space: &Space, ids: Vec<String>) -> Result<Vec<String>> {
        if !self.belief {
            return Ok(ids);
        }
        let beliefs = space.current_beliefs()?;
        let members = ids.into_iter().flat_map(|id| match beliefs.get(&id) {
            Some(belief) => belief.members.iter().map(ToString::to_string).collect(),
            None => vec![id],
        });
        Ok(members.sorted().dedup().collect())
    }
}

impl Exact {
    /// The id of an existing pattern. Only for commands that change nothing.
    pub fn find(self, space: &Space, id: &str) -> Result<String> {
        let (found, ids) = find_whole(space, id)?;
        if let Some(id) = found {
            return Ok(id);
        }
        let starts = |known: &&String| known.starts_with(id) && !self.exact;
        match &ids.iter().filter(starts).collect::<Vec<_>>()[..] {
            [] => Err(missing(space, id, ids)),
            [only] => {
                say!(
                    "no pattern is called \"{id}\", so this is about \"{only}\" (--exact prevents that)"
                );
                Ok((*only).clone())
            }
            [first, second, rest @ ..] => {
                let more = rest.len();
                let more = if more > 0 { format!(" and {more} more") } else { String::new() };
                let what = format!("several patterns start with \"{id}\": {first}, {second}{more}");
                Err(what.into())
            }
        }
    }
}

/// The id of an existing pattern, for commands that remove something. The first letters are not enough: a script
/// that removes a pattern twice would then remove another one.
pub fn find_to_remove(space: &Space, id: &str) -> Result<String> {
    let (found, ids) = find_whole(space, id)?;
    if let Some(id) = found {
        return Ok(id);
    }
    let has_memories = ids.iter().any(|id| Kind::of_id(id).is_some());
    let mut missing = missing(space, id, ids);
    if has_memories {
        missing.message +=
            ". To remove all that is remembered about a name, use `remove --about NAME`";
    }
    Err(missing)
}

/// As [`find_to_remove`], or the id of a pattern that was removed before and may still be in the files.
pub fn find_to_erase(space: &Space, id: &str) -> Result<String> {
    let (found, ids) = find_whole(space, id)?;
    if let Some(id) = found {
        return Ok(id);
    }
    for id in [id.to_owned(), composed(id)] {
        if space.has_traces(&id)? {
            return Ok(id);
        }
    }
    let mut missing = missing(space, id, ids);
    missing.message +=
        ", and no trace of one in the files here. If other nodes may have one, add --force";
    Err(missing)
}

/// The id of the pattern with this name. Without one, also the ids of all patterns.
fn find_whole(space: &Space, id: &str) -> Result<(Option<String>, Vec<String>)> {
    if space.get(id)?.is_some() {
        return Ok((Some(id.into()), Vec::new()));
    }
    // Older ids can contain control characters. They are printed with escapes.
    let is_same = |known: &String| composed(known) == composed(id) || printable(known) == id;
    let ids = all(space)?;
    Ok((ids.iter().find(|known| is_same(known)).cloned(), ids))
}

/// The id under which to write to a pattern, which may be new. Letters with accents can be encoded in two ways;
/// new ids have the shorter one.
pub fn to_write(space: &Space, id: &str) -> Result<String> {
    let checked = check("pattern", id);
    if id.is_ascii() && checked.is_ok() {
        return Ok(id.into());
    }
    find_whole(space, id)?.0.map_or_else(|| checked.map(|()| composed(id)), Ok)
}

pub fn check_episodes(ids: &[String]) -> Result<()> {
    ids.iter().try_for_each(|id| check("episode", id))
}

/// New ids have no control characters, because people neither see nor type them.
fn check(what: &str, id: &str) -> Result<()> {
    if id.contains(char::is_control) {
        let why = format!("{what} id {id:?} contains a control character");
        return Err(Failure::new(Code::Invalid, why));
    }
    Ok(())
}

/// Letters with accents as one character each, where there is one.
fn composed(text: &str) -> String {
    text.nfc().collect()
}

/// The ids of all patterns.
pub fn all(space: &Space) -> Result<Vec<String>> {
    Ok(space.ids()?.iter().map(ToString::to_string).collect())
}

/// Names those of all `ids` that are most similar to one that does not exist.
fn missing(space: &Space, id: &str, mut ids: Vec<String>) -> Failure {
    ids.retain(|known| Kind::of_id(known).is_none() || known.starts_with(id));
    ids.sort_by_cached_key(|known| (!known.starts_with(id), levenshtein(known, id), known.clone()));
    ids.truncate(SUGGESTIONS);
    let similar = ids.join(", ");
    let hint = if ids.is_empty() { String::new() } else { format!(" (similar: {similar})") };
    format!("no pattern \"{id}\" in space \"{}\"{hint}", space.name()).into()
}
