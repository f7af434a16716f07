//! Decides whether a memory is worth showing to an assistant that has not asked for it.
//!
//! A search ranks whatever matches at all. Here a memory needs a high cosine similarity or, without
//! an embedding, enough distinctive words in common with the prompt. The word lists are English.

use std::sync::Arc;

use consilience::{Keywords, Pattern};

use super::projects::Projects;
use crate::graph::privacy::is_user;
use crate::graph::view::{
    EntityView, GraphView, Kind, entity_name, names_preferences, searchable_text, text,
};
use crate::retrieval::search::SearchResult;

/// The most memories that one prompt gets from one space.
const MAX_MEMORIES: usize = 3;
/// The cosine similarity from which a memory is relevant.
const MIN_SIMILARITY: f32 = 0.35;
/// The cosine similarity that is enough for a memory that also shares distinctive words.
const MIN_SIMILARITY_WITH_WORDS: f32 = 0.28;
/// Memories that score below this fraction of the best relevant one are left out.
const MIN_RELATIVE_SCORE: f32 = 0.8;
/// A prompt with at most this many distinctive words needs to share only one with a memory.
const SHORT_PROMPT_WORDS: usize = 2;

/// Words that are in so many prompts that sharing one with a memory means nothing. The same goes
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
    results: Vec<SearchResult>,
    projects: &Projects,
) -> Vec<Arc<Pattern>> {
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
        match result.similarity {
            Some(similarity) if has_words => similarity >= MIN_SIMILARITY_WITH_WORDS,
            Some(similarity) => distinctive > 0 && similarity >= MIN_SIMILARITY,
            None => has_words,
        }
    };
    let mut relevant = results
        .into_iter()
        .filter(is_relevant)
        .filter(|result| !projects.is_foreign(&result.pattern, prompt))
        .peekable();

    let min_score = relevant
        .peek()
        .map_or(0.0, |best| MIN_RELATIVE_SCORE * best.score);
    relevant
        .take(MAX_MEMORIES)
        .filter(|result| result.score >= min_score)
        .map(|result| result.pattern)
        .collect()
}

/// Returns the name of the user's entity: one such as "User", or else the person with most facts.
pub fn user_name(view: &GraphView) -> Option<&str> {
    let entities = view.entities.iter();
    let (name, _) = entities
        // All facts of these are preferences anyway.
        .filter(|(name, _)| !names_preferences(name))
        .filter(|(name, entity)| is_user(name, None) || entity.is_person())
        .max_by_key(|(name, entity)| (is_user(name, None), entity.observations().count()))?;
    Some(name)
}

/// Returns whether a memory says how the user wants things done.
pub fn is_preference(pattern: &Pattern, view: &GraphView, user: Option<&str>) -> bool {
    let name = entity_name(pattern);
    if Kind::of(pattern) != Some(Kind::Observation) {
        return false;
    }
    if Some(name) != user {
        let entity = view.entities.get(name);
        return entity.is_some_and(|entity| entity.is_preferences(name));
    }
    is_worded_as_preference(pattern)
}

/// Returns whether a memory would be a standing preference if its entity were the user. In a shared
/// memory, any person can be.
pub fn is_somebodys_preference(pattern: &Pattern, view: &GraphView) -> bool {
    let name = entity_name(pattern);
    let entity = view.entities.get(name);
    entity.is_some_and(|entity| entity.is_preferences(name))
        || is_worded_as_preference(pattern)
            && (is_user(name, None) || entity.is_some_and(EntityView::is_person))
}

fn is_worded_as_preference(pattern: &Pattern) -> bool {
    let text = text(pattern).to_lowercase();
    // "Wants to" introduces a plan, not a preference.
    let mut first_words = text.split_whitespace().take(3);
    first_words.any(|word| PREFERENCE_WORDS.contains(&word)) && !text.contains("wants to ")
}
