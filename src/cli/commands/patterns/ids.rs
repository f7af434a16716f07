//! Resolves the pattern ids that users type: prefixes, Unicode normalization, whole beliefs, and
//! suggestions for unknown ids.

use std::collections::BTreeSet;

use consilience::{ErrorKind, Space};
use consilience_memory::Kind;
use itertools::Itertools;
use strsim::levenshtein;
use unicode_normalization::UnicodeNormalization;

use consilience::Membership;

use crate::failure::{Code, Result, require};
use crate::options::Cli;
use crate::ui::output::printable;
use crate::ui::terminal::say;

/// Maximum number of ids suggested for an unknown one.
const SUGGESTIONS: usize = 3;

#[derive(Clone, Copy, clap::Args)]
pub struct Exact {
    /// Match only complete ids. Without a terminal, or with --json, prefixes never match
    #[arg(long)]
    exact: bool,
}

#[derive(Clone, Copy, clap::Args)]
pub struct WholeBelief {
    /// Include all patterns of the same belief
    #[arg(long)]
    belief: bool,
}

impl WholeBelief {
    /// With `--belief`, expands each id to all members of its belief, current or removed. Otherwise
    /// returns `ids`.
    pub fn all(self, space: &Space, ids: Vec<String>) -> Result<Vec<String>> {
        if !self.belief {
            return Ok(ids);
        }
        let mut members = BTreeSet::new();
        for id in ids {
            members.extend(space.belief_patterns(&id)?.iter().map(ToString::to_string));
            members.insert(id);
        }
        Ok(members.into_iter().collect())
    }

    /// Whether `--belief` was given.
    pub fn is_set(self) -> bool {
        self.belief
    }
}

/// Describes the patterns that keep an engine's beliefs alive without `ids`, if there are any.
pub fn rest_of_beliefs(space: &Space, ids: &[String]) -> Result<Option<String>> {
    let rest = space.rest_of_beliefs(ids)?;
    let names = rest.iter().join(", ");
    Ok((!rest.is_empty()).then(|| format!("the same belief also has the patterns {names}")))
}

/// Fails if `ids` leave out patterns of an engine's belief, which would then be served as before.
pub fn require_whole_beliefs(space: &Space, ids: &[String]) -> Result<()> {
    match rest_of_beliefs(space, ids)? {
        Some(rest) => Err(format!(
            "nothing was removed, because {rest}: add --belief to take them too, or --force to \
             keep them"
        )
        .into()),
        None => Ok(()),
    }
}

impl Exact {
    /// Resolves an id to an existing pattern. A person who reads the output can also type a unique
    /// prefix. For read-only commands only.
    pub fn find(self, space: &Space, id: &str, cli: &Cli) -> Result<String> {
        let accepts_prefix = cli.is_for_terminal() && !self.exact;
        find_or(space, id, |ids| {
            // This fails if the pattern may have been lost.
            space.get(id)?;
            let has_prefix = |candidate: &&String| candidate.starts_with(id) && accepts_prefix;
            match &ids.iter().filter(has_prefix).collect::<Vec<_>>()[..] {
                [] => Err(not_found_message(space, id, ids).into()),
                [only] => {
                    let hint = "use --exact to disable prefix matching";
                    say!("no exact match for \"{id}\", using \"{only}\" ({hint})");
                    Ok((*only).clone())
                }
                [first, second, rest @ ..] => {
                    let more = rest.len();
                    let more = if more > 0 {
                        format!(" and {more} more")
                    } else {
                        String::new()
                    };
                    let why = format!("several patterns start with \"{id}\": {first}, {second}");
                    Err((why + &more).into())
                }
            }
        })
    }
}

/// Resolves the id of an existing pattern for removal. Prefixes are not accepted, because a script
/// that removes a pattern twice could then remove a different one.
pub fn find_to_remove(space: &Space, id: &str) -> Result<String> {
    find_or(space, id, |ids| {
        let has_memories = ids.iter().any(|id| Kind::of_id(id).is_some());
        let hint = ". To remove all facts about a name, use `remove --about NAME`";
        Err((not_found_message(space, id, ids) + if has_memories { hint } else { "" }).into())
    })
}

/// Like [`find_to_remove`], but also accepts a removed pattern that may still be on disk.
pub fn find_to_erase(space: &Space, id: &str) -> Result<String> {
    find_or(space, id, |ids| {
        for id in [id.to_owned(), to_nfc(id)].into_iter().dedup() {
            if space.inspect().has_traces(&id)? {
                return Ok(id);
            }
        }
        let hint = ", and no trace of it in that space. If other nodes may have it, add --force";
        Err((not_found_message(space, id, ids) + hint).into())
    })
}

/// Returns the other spaces of the store that have a pattern with this id.
pub fn other_spaces_with(space: &Space, id: &str) -> Result<Vec<Space>> {
    let store = space.store();
    let mut names = store.spaces()?;
    names.retain(|name| !name.is_internal() && *name != *space.name());
    let others = names.iter().flat_map(|name| store.existing_space(name));
    let has_id = |other: &Space| matches!(other.get(id), Ok(Some(_)));
    Ok(others.filter(has_id).collect())
}

/// Whether other nodes may have a copy of the space, through the network or a shared folder.
pub fn may_have_copies(space: &Space) -> bool {
    space.store().cluster().membership() != Membership::Private && !space.name().starts_with('.')
}

/// Looks up a pattern by id, ignoring differences in Unicode normalization. If there is none, calls
/// `otherwise` with the ids of all patterns.
fn find_or(
    space: &Space,
    id: &str,
    otherwise: impl FnOnce(Vec<String>) -> Result<String>,
) -> Result<String> {
    match space.find(id) {
        Ok(None) => {}
        Err(error) if error.kind() != ErrorKind::Damaged => return Err(error.into()),
        _ => return Ok(id.into()),
    }
    // Older ids can contain control characters, so also accept the escaped form that is printed.
    let is_same =
        |candidate: &&String| to_nfc(candidate) == to_nfc(id) || printable(candidate) == id;
    let ids = all(space)?;
    ids.iter()
        .find(is_same)
        .cloned()
        .map_or_else(|| otherwise(ids), Ok)
}

/// Returns the id to write to: that of the matching existing pattern, or else `id` in Unicode NFC.
pub fn to_write(space: &Space, id: &str) -> Result<String> {
    let checked = check("pattern", id);
    if id.is_ascii() && checked.is_ok() {
        return Ok(id.into());
    }
    find_or(space, id, |_| checked.map(|()| to_nfc(id)))
}

pub fn check_episodes(ids: &[String]) -> Result<()> {
    ids.iter().try_for_each(|id| check("episode", id))
}

/// Rejects control characters in new ids, because users can neither see nor type them.
fn check(what: &str, id: &str) -> Result<()> {
    let why = format!("{what} id {id:?} contains a control character");
    require(!id.contains(char::is_control), Code::Invalid, why)
}

/// Normalizes a text to Unicode NFC.
fn to_nfc(text: &str) -> String {
    text.nfc().collect()
}

pub fn all(space: &Space) -> Result<Vec<String>> {
    Ok(space
        .readable()
        .inspect()
        .ids()?
        .iter()
        .map(ToString::to_string)
        .collect())
}

/// Builds the error message for an unknown id, suggesting the most similar of `ids`.
fn not_found_message(space: &Space, id: &str, mut ids: Vec<String>) -> String {
    ids.retain(|candidate| Kind::of_id(candidate).is_none() || candidate.starts_with(id));
    ids.sort_by_cached_key(|candidate| {
        (
            !candidate.starts_with(id),
            levenshtein(candidate, id),
            candidate.clone(),
        )
    });
    ids.truncate(SUGGESTIONS);
    let similar = ids.join(", ");
    let hint = if ids.is_empty() {
        String::new()
    } else {
        format!(" (similar: {similar})")
    };
    format!("no pattern \"{id}\" in space \"{}\"{hint}", space.name())
}
