//! Divides the output of a hook among the selected facts.
//!
//! Pinned facts come first. Standing instructions, other personal facts and shared facts then take
//! turns, and whichever has used the fewest characters goes next. So each gets about a third of the
//! output, and what one does not need goes to the others.

use std::collections::VecDeque;

use super::render::{Label, Output, Section};
use super::selection::{Selection, SharedSelection};
use super::session::Session;
use crate::search::searcher::SearchResult;

/// A fact, and its memory if that is a shared one.
type Item<'a> = (&'a SearchResult, Option<&'a SharedSelection>);

/// Adds the facts that fit and that the session has not seen, and returns the number of those that
/// do not fit.
pub fn fill(
    output: &mut Output,
    personal: &[Selection],
    shared: &[SharedSelection],
    mut session: Option<&mut Session>,
) -> usize {
    let all = personal.iter().map(|selection| (selection, None));
    let all = all.chain(
        shared
            .iter()
            .map(|memory| (&memory.selection, Some(memory))),
    );
    let mut left_out = all.clone().map(|(selection, _)| selection.unread).sum();
    let mut show = |output: &mut Output, section, (fact, memory): Item| {
        let id = memory.map(|memory| memory.id.as_str());
        if session
            .as_ref()
            .is_some_and(|session| session.has_seen(id, &fact.pattern))
        {
            return;
        }
        let label = memory.map(|memory| Label {
            memory: &memory.name,
            author: memory.membership.author(&fact.pattern),
        });
        if !output.push(section, fact, label) {
            left_out += 1;
            return;
        }
        let has_corrected = |other: &SharedSelection| other.copies.has_corrected(&fact.pattern);
        if memory.is_none() && shared.iter().any(has_corrected) {
            output.mark_corrected_copy(section);
        }
        if let Some(session) = &mut session {
            session.insert(id, &fact.pattern);
        }
    };

    for (selection, memory) in all {
        for fact in &selection.pinned {
            show(output, Section::Pinned, (fact, memory));
        }
    }

    let own = |list: fn(&Selection) -> &Vec<SearchResult>| {
        personal
            .iter()
            .flat_map(list)
            .map(|fact| (fact, None))
            .collect()
    };
    // The shared memories take turns too, so that none of them can displace the others.
    let longest = shared
        .iter()
        .map(|memory| memory.selection.facts.len())
        .max()
        .unwrap_or(0);
    let at_rank = |rank| {
        shared
            .iter()
            .filter_map(move |memory| Some((memory.selection.facts.get(rank)?, Some(memory))))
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
            None => return left_out,
        }
    }
}
