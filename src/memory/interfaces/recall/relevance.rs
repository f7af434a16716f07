//! Decides whether a fact is worth showing to an assistant that has not asked for it.
//!
//! A search ranks whatever matches at all. Here a fact needs strong evidence from the model or,
//! where no model can judge it, enough distinctive words in common with the prompt.
//! The word lists are English.

use consilience::{Keywords, Pattern};

use super::projects::Projects;
use crate::graph::pattern::{
    Kind, is_instructions_type, is_person_type, is_statement, names_preferences, searchable_text,
};
use crate::graph::privacy::{self, is_about_user, is_user};
use crate::graph::secrets::has_secret;
use crate::search::catalog::{EntityOutline, Entry, Outline};
use crate::search::searcher::{SearchResult, into_facts};

/// Types that describe a person by their role, or by another word than "person".
const ROLES: [&str; 20] = [
    "child",
    "colleague",
    "contact",
    "coworker",
    "customer",
    "developer",
    "employee",
    "engineer",
    "family",
    "friend",
    "human",
    "individual",
    "manager",
    "member",
    "patient",
    "people",
    "relative",
    "self",
    "spouse",
    "teammate",
];
/// The most facts that one prompt gets from one space.
const MAX_MEMORIES: usize = 3;
/// The strength of the model's evidence from which a fact is relevant.
const MIN_EVIDENCE: f32 = 0.33;
/// The strength that is enough for a fact that also shares distinctive words.
const MIN_EVIDENCE_WITH_WORDS: f32 = 0.24;
/// Facts that score below this fraction of the best relevant one are left out.
const MIN_RELATIVE_SCORE: f32 = 0.75;
/// A prompt with at most this many distinctive words needs to share only one with a fact.
const SHORT_PROMPT_WORDS: usize = 2;

/// Words that are in so many prompts that sharing one with a fact means nothing. The same goes
/// for small numbers.
const GENERIC_WORDS: &str = "\
    add again ahead also another back being better bug build call change check clean code \
    continue create delete don done each error explain fail file find fine first fix function \
    get give go going good great help here just keep last let like line list look looks make \
    method module more move name need new next now off ok okay old one only other please put \
    remove rename run same see set show some something start still stop sure take tell test \
    tests thank thanks thing think time too try two update use used uses using variable want way \
    without work works write yes";
/// A fact about the user is a standing preference if one of its first words is one of these.
const PREFERENCE_WORDS: [&str; 11] = [
    "always",
    "avoid",
    "avoids",
    "dislikes",
    "don't",
    "expects",
    "never",
    "prefer",
    "preferred",
    "prefers",
    "wants",
];

/// Returns the search results that are relevant to `prompt` and not about another project, best
/// first.
pub fn relevant(
    prompt: &str,
    results: impl Iterator<Item = SearchResult>,
    projects: &Projects,
) -> Vec<SearchResult> {
    let keywords = Keywords::new(prompt);
    let is_distinctive = |word: &&str| {
        !GENERIC_WORDS.split(' ').any(|generic| generic == *word)
            && word.parse::<u8>().is_err()
            && !projects.is_in_current_name(word)
    };
    let distinctive = keywords.iter().filter(is_distinctive).count();

    let is_relevant = |result: &SearchResult| {
        let shared = keywords.found_in(&searchable_text(&result.pattern));
        let shared_distinctive = shared.iter().copied().filter(is_distinctive).count();
        let has_words = if shared_distinctive == 0 {
            shared.len() > 1 && shared.len() == keywords.iter().len()
        } else {
            shared.len() > 1 || distinctive <= SHORT_PROMPT_WORDS
        };
        match result.meaning.as_ref().map(|meaning| meaning.evidence) {
            Some(evidence) if has_words && evidence.is_informed => {
                evidence.strength >= MIN_EVIDENCE_WITH_WORDS
            }
            // The word lists do not know this language either, so one word can be enough.
            Some(evidence) if !evidence.is_informed && !shared.is_empty() => {
                has_words || evidence.stands_out()
            }
            Some(evidence) => distinctive > 0 && evidence.strength >= MIN_EVIDENCE,
            None => has_words,
        }
    };
    let relevant = results
        .filter(is_relevant)
        .filter(|result| !projects.is_foreign(&result.pattern, prompt));
    let mut relevant = into_facts(relevant).into_iter().peekable();

    let min_score = relevant
        .peek()
        .map_or(0.0, |best| MIN_RELATIVE_SCORE * best.score);
    relevant
        .take(MAX_MEMORIES)
        .filter(|result| result.score >= min_score)
        .collect()
}

/// Returns the name of the user's entity: one such as "User", or else the person with most facts.
fn user_name<'a>(outline: &Outline<'a>) -> Option<&'a str> {
    let entities = outline.entities.iter();
    let (name, _) = entities
        // All facts of these are preferences anyway.
        .filter(|(name, _)| !names_preferences(name))
        .filter(|(name, entity)| is_user(name, None) || entity.is_person())
        .max_by_key(|(name, entity)| (is_user(name, None), entity.facts.len()))?;
    Some(name)
}

/// Returns the facts that say how the user wants things done.
pub fn preferences<'a>(outline: &Outline<'a>) -> Vec<Entry<'a>> {
    let user = user_name(outline);
    let mut preferences = Vec::new();
    for (name, entity) in &outline.entities {
        let facts = entity
            .facts
            .iter()
            .filter(|fact| fact.kind() == Some(Kind::Observation));
        if Some(*name) == user {
            preferences.extend(facts.filter(|fact| is_worded_as_preference(**fact)));
        } else if holds_instructions(name, entity) {
            preferences.extend(facts);
        }
    }
    preferences
}

/// Returns whether a fact would be a standing preference if its entity were the user. In a shared
/// memory, any person can be.
pub fn is_somebodys_preference(entry: Entry, outline: &Outline) -> bool {
    let name = entry.name();
    let entity = outline.entities.get(name);
    entity.is_some_and(|entity| holds_instructions(name, entity))
        || is_worded_as_preference(entry)
            && (is_about_user(name)
                || entity.is_some_and(|entity| describes_person(&entity.kind())))
}

/// Returns whether an entity type may be that of a person, including roles such as "developer".
fn describes_person(kind: &str) -> bool {
    // The last word decides: a "team member" is a person, and a "contact form" is not.
    let key = privacy::words(kind).replace("co worker", "coworker");
    let last_word = key.rsplit(' ').next().unwrap_or_default();
    is_person_type(kind) || ROLES.contains(&last_word)
}

fn holds_instructions(name: &str, entity: &EntityOutline) -> bool {
    names_preferences(name) || is_instructions_type(&entity.kind())
}

fn is_worded_as_preference(entry: Entry) -> bool {
    let text = entry.text().to_lowercase();
    // "Wants to" introduces a plan, not a preference.
    let mut first_words = text.split_whitespace().take(3);
    first_words.any(|word| PREFERENCE_WORDS.contains(&word)) && !text.contains("wants to ")
}

pub fn is_showable(pattern: &Pattern) -> bool {
    is_statement(pattern) && !has_secret(pattern)
}
