//! Pairs the facts that a note no longer states with the new lines that continue them.
//!
//! A line continues a fact that has its text under another heading or lead-in, or without one.
//! Otherwise, an edited line continues a pinned fact that has most of its words. Any other fact is
//! better retracted, because the trash then keeps its text.

use std::collections::{BTreeSet, HashMap};

use consilience::Pattern;
use itertools::Itertools;
use unicode_segmentation::UnicodeSegmentation;

use super::claims::Line;
use crate::graph::import_episodes::item_text;
use crate::graph::pattern::{entity_name, text};

/// Returns the unambiguous pairs. Each fact and each line is in at most one.
pub fn pair<'a, 'b>(
    facts: &[&'b Pattern],
    lines: &[Line<'a>],
    is_pinned: impl Fn(&Pattern) -> bool,
) -> Vec<(&'b Pattern, Line<'a>)> {
    let mut by_text = HashMap::<&str, BTreeSet<usize>>::new();
    for (index, line) in lines.iter().enumerate() {
        for text in line.texts() {
            by_text.entry(text).or_default().insert(index);
        }
    }

    let mut unmatched = Vec::new();
    let mut predecessors = HashMap::<usize, Vec<&Pattern>>::new();
    for &fact in facts {
        let Some(equal) = by_text
            .get(text(fact))
            .or_else(|| by_text.get(item_text(fact)))
        else {
            unmatched.push(fact);
            continue;
        };
        let nearest = equal
            .iter()
            .max_set_by_key(|index| lines[**index].entity.name == entity_name(fact));
        if let [&only] = nearest[..] {
            predecessors.entry(only).or_default().push(fact);
        }
    }

    let mut pairs = Vec::new();
    let mut unused = Vec::new();
    for (index, &line) in lines.iter().enumerate() {
        match predecessors.get(&index) {
            None => unused.push(line),
            Some(facts)
                if facts
                    .iter()
                    .map(|fact| (entity_name(fact), text(fact)))
                    .all_equal() =>
            {
                let pinned = facts.iter().find(|fact| is_pinned(fact));
                pairs.push((*pinned.unwrap_or(&facts[0]), line));
            }
            Some(_) => {}
        }
    }

    for &fact in unmatched.iter().filter(|fact| is_pinned(fact)) {
        if let Ok(&line) = unused
            .iter()
            .filter(|line| is_edit_of(**line, fact))
            .exactly_one()
            && unmatched
                .iter()
                .filter(|other| is_edit_of(line, other))
                .count()
                == 1
        {
            pairs.push((fact, line));
        }
    }
    pairs
}

/// Returns whether a line and a fact have the same entity, and two thirds of their words in common.
/// The words that govern the line do not count, because all items of its list have them.
fn is_edit_of(line: Line, fact: &Pattern) -> bool {
    if line.entity.name != entity_name(fact) || line.entity.introductions().contains(&text(fact)) {
        return false;
    }

    let (old, new) = (words(item_text(fact)), words(line.item()));
    let common = old.intersection(&new).count();
    common > 1 && 3 * common >= old.len() + new.len()
}

fn words(text: &str) -> BTreeSet<String> {
    text.unicode_words().map(str::to_lowercase).collect()
}
