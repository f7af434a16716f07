//! Divides the output of a hook among the selected facts.
//!
//! Changes to earlier facts and pinned facts come first. Standing instructions, other personal
//! facts and shared facts then take turns, and whichever has used the fewest characters goes next.
//! So each gets about a third of the output, and what one does not need goes to the others.
//! Changes, pins and instructions that do not fit follow with the next prompt. So do the facts that
//! a new session would get. A fact that matches the prompt is sent even if the session has seen it,
//! up to a limit.

use std::collections::{BTreeSet, VecDeque};

use super::outdated::Change;
use super::render::{Label, Output, Reader, Section};
use super::selection::{RecallSelection, SharedSelection};
use super::session::Session;
use crate::search::searcher::SearchResult;

/// A fact, its selection, and its memory if that is a shared one.
type Item<'a> = (
    &'a SearchResult,
    &'a RecallSelection,
    Option<&'a SharedSelection>,
);

/// Leaves in each selection the facts that match the prompt, followed by those that would fit into
/// the start of a new session. Without that bound, each change would send ever older facts.
pub fn choose_for_prompt(personal: &mut [RecallSelection], shared: &mut [SharedSelection]) {
    let mut new = Session::default();
    fill(
        &mut Output::new("", Reader::Assistant),
        personal,
        shared,
        Some(&mut new),
    );

    let shared = shared.iter_mut().map(|memory| &mut memory.selection);
    for RecallSelection {
        source,
        facts,
        relevant,
        matching,
        ..
    } in personal.iter_mut().chain(shared)
    {
        facts.retain(|fact| new.has_seen(&new.describe(source, &fact.pattern, false)));
        *matching = relevant.len();
        facts.splice(..0, relevant.drain(..));
    }
}

/// Adds what fits and is new to the session, and returns the number of facts that do not fit.
pub fn fill(
    output: &mut Output,
    personal: &[RecallSelection],
    shared: &[SharedSelection],
    mut session: Option<&mut Session>,
) -> usize {
    let all = personal.iter().map(|selection| (selection, None));
    let all = all.chain(
        shared
            .iter()
            .map(|memory| (&memory.selection, Some(memory))),
    );
    let selections = all.clone().map(|(selection, _)| selection);
    let mut left_out = selections.clone().map(|selection| selection.unread).sum();
    let mut is_complete = true;
    if let Some(session) = &mut session {
        is_complete = selections
            .clone()
            .all(|selection| show_changes(output, selection, session));
    }

    let mut shown = BTreeSet::new();
    let mut show = |output: &mut Output, section, (fact, selection, memory): Item| {
        let mut given = None;
        let mut is_repeated = false;
        if let Some(session) = &session {
            let is_pinned = section == Section::Pinned;
            let record = session.describe(&selection.source, &fact.pattern, is_pinned);
            is_repeated = session.has_seen(&record);
            given = if !is_repeated {
                Some(record)
            } else if selection.matches_prompt(fact) && !shown.contains(&record.version) {
                session.repetition(&record)
            } else {
                None
            };
            if given.is_none() {
                return;
            }
        }
        let label = memory.map(|memory| Label {
            memory: &memory.name,
            author: memory.membership.author(&fact.pattern),
        });
        if !output.push(section, fact, label, given.map(|given| given.tag())) {
            if is_repeated {
                return;
            }
            left_out += 1;
            is_complete &=
                !output.has_prompt() && matches!(section, Section::Facts | Section::Shared);
            return;
        }
        let has_corrected = |other: &SharedSelection| other.copies.has_corrected(&fact.pattern);
        if memory.is_none() && shared.iter().any(has_corrected) {
            output.mark_corrected_copy(section);
        }
        if let (Some(session), Some(given)) = (&mut session, given) {
            shown.insert(given.version);
            session.insert(given);
        }
    };

    for (selection, memory) in all {
        for fact in &selection.pinned {
            show(output, Section::Pinned, (fact, selection, memory));
        }
    }
    take_turns(output, personal, shared, show);

    if let Some(session) = session {
        for selection in selections.filter(|selection| selection.state.is_some()) {
            session.set_state(&selection.source, selection.state.filter(|_| is_complete));
        }
    }
    left_out
}

/// Adds the changes to the facts of a session, and returns whether all of them fit.
fn show_changes(output: &mut Output, selection: &RecallSelection, session: &mut Session) -> bool {
    for (fact, change) in &selection.changes {
        if !output.push_change(&fact.tag(), change) {
            return false;
        }
        match change {
            Change::Unpinned => session.insert(fact.unpinned()),
            Change::Corrected | Change::Deleted(_) | Change::Moved => session.mark_outdated(fact),
        }
    }
    true
}

/// Calls `show` for each fact that is not pinned.
fn take_turns<'a>(
    output: &mut Output,
    personal: &'a [RecallSelection],
    shared: &'a [SharedSelection],
    mut show: impl FnMut(&mut Output, Section, Item<'a>),
) {
    let own = |list: fn(&RecallSelection) -> &Vec<SearchResult>| {
        let items = |of: &'a RecallSelection| list(of).iter().map(move |fact| (fact, of, None));
        personal.iter().flat_map(items).collect()
    };
    // The shared memories take turns too, so that none of them can displace the others.
    let longest = shared
        .iter()
        .map(|memory| memory.selection.facts.len())
        .max()
        .unwrap_or(0);
    let at_rank = |rank| {
        shared.iter().filter_map(move |memory| {
            let selection = &memory.selection;
            Some((selection.facts.get(rank)?, selection, Some(memory)))
        })
    };
    let mut queues: [(Section, VecDeque<Item>); 3] = [
        (
            Section::Instructions,
            own(|selection| &selection.instructions),
        ),
        (Section::Facts, own(|selection| &selection.facts)),
        (Section::Shared, (0..longest).flat_map(at_rank).collect()),
    ];
    loop {
        let waiting = queues.iter_mut().filter(|(_, queue)| !queue.is_empty());
        let next = waiting.min_by_key(|(section, _)| output.length_of(*section));
        match next.and_then(|(section, queue)| Some((*section, queue.pop_front()?))) {
            Some((section, item)) => show(output, section, item),
            None => return,
        }
    }
}
