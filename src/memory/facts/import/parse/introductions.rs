//! Turns the blocks under one heading into facts that keep their meaning when they are read alone.
//!
//! A line such as "Never:" introduces the list or code after it, and becomes the
//! [lead-in](crate::support::lead_in) of each of those facts. It is left out as a fact of its own
//! only if a lead-in has all of its text. An introduction that reaches too far is as wrong as a
//! missing one, so it ends with its list, or at a paragraph, rule or introduction of its kind.

use std::rc::Rc;

use itertools::Itertools;

use crate::graph::secrets::find_secret;
use crate::support::lead_in::{
    CHARS_MAX, COLONS, EMPHASIS, abridge, ends_with_colon, find_word, negating_word, negation,
    one_line,
};

/// The most introductions that govern one fact, besides its headings.
const DEPTH_MAX: usize = 3;
/// A line without punctuation is a label if it has at most this many characters.
const LABEL_CHARS_MAX: usize = 40;
/// A paragraph of up to this many characters introduces as a whole, and a longer one with its end.
const WHOLE_CHARS_MAX: usize = 80;
const SENTENCE_ENDS: [char; 6] = ['.', '!', '?', '。', '！', '？'];
/// Words by which a sentence without a colon refers to what follows.
const POINTERS: &str = "below following follows these folgende folgenden folgendes seguintes \
    siguiente siguientes suivantes suivants следующее";
/// Words that join two blocks under one introduction.
const CONJUNCTIONS: &str = "and nor or";
/// Labels that end a list of prohibitions.
const APPROVALS: &str = "allowed always do good instead prefer";
/// Words that leave a prohibition open, as in "Never push to" and "Avoid in production".
const OPEN_WORDS: &str = "any at do during ever for from in into of on to when with";
/// The first and second words of a caption such as "Things you must never do."
const CAPTION_WORDS: [&str; 2] = [
    "actions commands mistakes operations patterns practices things what",
    "i never not that to we which you",
];
const POINTER_SIGNS: [&str; 4] = ["以下", "如下", "下列", "다음"];

#[derive(Clone, Copy, PartialEq)]
pub enum Shape {
    Paragraph,
    /// A top-level item with all that is nested in it, and the character that marks its list.
    Item(char),
    /// Code, a table, a quotation or HTML.
    Display,
    /// A rule, a heading or an image outside a list, which is no fact and ends all introductions.
    Break,
}

pub struct Block {
    pub shape: Shape,
    pub text: String,
    /// The text under which this block may already be stored as a fact, if any.
    pub former: Option<String>,
    /// The line of the note at which the block starts.
    pub line: usize,
}

pub struct Fact {
    /// Shared, so that the size of a note's facts can be checked before they are built.
    pub lead_in: Rc<str>,
    pub block: Block,
}

#[derive(Default)]
pub struct Facts {
    pub items: Vec<Fact>,
    /// The lines that are only lead-ins, but may be stored as facts.
    pub introductions: Vec<String>,
    /// Each lead-in, with the hash of each block that it quotes.
    pub quotations: Vec<(blake3::Hash, Rc<str>)>,
}

/// The part of a block or heading that a lead-in quotes.
#[derive(Clone)]
pub struct Quotation {
    line: String,
    /// The hash of the full text, unless only its negation is quoted.
    source: Option<blake3::Hash>,
}

impl Quotation {
    /// Quotes `text` from the byte `start`. A secret would spread to every item, so a text with one
    /// gives only its negation, without which the items would read as advice.
    pub fn new(text: &str, start: usize) -> Option<Self> {
        if find_secret(text).is_none() {
            return Some(Self {
                line: abridge(&with_colon(&text[start..]), CHARS_MAX),
                source: Some(blake3::hash(text.as_bytes())),
            });
        }
        let governing = if points_ahead(text) {
            &text[start..]
        } else {
            last_sentence(text)
        };
        Some(Self {
            line: format!("{} …:", negating_word(governing)?),
            source: None,
        })
    }
}

/// A section of a note, as an entity.
pub struct NamedFacts {
    pub name: String,
    pub kind: &'static str,
    /// What the headings alone would name the entity.
    pub plain_name: String,
    pub content: Facts,
}

/// Introductions of the same style are siblings.
#[derive(Clone, Copy, PartialEq)]
enum Style {
    /// An emphasized line without a colon.
    Heading,
    Emphasized,
    Plain,
    Item(char),
}

struct Introduction {
    style: Style,
    /// The index of its block, and the byte in that block's text at which it starts.
    block: usize,
    start: usize,
    quotation: Quotation,
    /// The shape of the first fact that it governs.
    governs: Option<Shape>,
}

impl Block {
    pub fn new(shape: Shape, text: String, line: usize) -> Self {
        Self {
            shape,
            former: Some(text.clone()),
            text,
            line,
        }
    }
}

impl Fact {
    /// Returns all or part of the block's text behind the lead-in.
    pub fn introduce(&self, text: &str) -> String {
        match (&*self.lead_in, self.block.shape) {
            ("", _) => text.into(),
            (lead_in, Shape::Display) => format!("{lead_in}\n{text}"),
            (lead_in, _) => format!("{lead_in} {text}"),
        }
    }
}

/// `headings` govern all `blocks`, and are missing from the name of their entity.
pub fn facts(headings: &[Quotation], blocks: Vec<Block>) -> Facts {
    let mut result = Facts::default();
    let inherited = headings.iter().filter_map(|heading| heading.source);
    let headings = headings.iter().map(|heading| &heading.line).join(" ");
    let headings = abridge(&headings, CHARS_MAX);
    let mut open = Vec::<Introduction>::new();
    let mut lead_ins = Vec::<Rc<str>>::new();
    // The length of each block's text without the end that a lead-in has taken over.
    let mut lengths = blocks.iter().map(|block| block.text.len()).collect_vec();
    let mut cached: Option<(Vec<usize>, Rc<str>)> = None;

    for (index, block) in blocks.iter().enumerate() {
        if !open.is_empty() && is_conjunction(&blocks, index) {
            lengths[index] = 0;
            lead_ins.push(Rc::default());
            continue;
        }
        let introduction = introduction(&blocks, index, &open);
        close(&mut open, &blocks, index, introduction.as_ref());

        let key = open.iter().map(|above| above.block).collect_vec();
        cached.take_if(|(known, _)| *known != key);
        let (_, lead_in) = cached.get_or_insert_with(|| {
            let lead_in = Rc::<str>::from(lead_in(&headings, &open));
            let sources = open.iter().filter_map(|above| above.quotation.source);
            for source in sources.chain(inherited.clone()) {
                result.quotations.push((source, lead_in.clone()));
            }
            (key, lead_in)
        });
        lead_ins.push(lead_in.clone());

        if let Some(introduction) = introduction {
            if open.len() == DEPTH_MAX {
                let harmless = open
                    .iter()
                    .position(|above| negation(&above.quotation.line).is_none());
                open.remove(harmless.unwrap_or(0));
            }
            open.push(introduction);
            continue;
        }
        for above in open.iter_mut().filter(|above| above.governs.is_none()) {
            above.governs = Some(block.shape);
            if lead_in.contains(&with_colon(&blocks[above.block].text[above.start..])) {
                lengths[above.block] = above.start;
            }
        }
    }

    for ((mut block, lead_in), length) in blocks.into_iter().zip(lead_ins).zip(lengths) {
        block.text.truncate(block.text[..length].trim_end().len());
        if !block.text.is_empty() {
            result.items.push(Fact { lead_in, block });
        } else if block.shape != Shape::Break {
            result.introductions.extend(block.former);
        }
    }
    result
}

/// Returns whether the block at `index` is a word such as "or" between two lists or displays.
fn is_conjunction(blocks: &[Block], index: usize) -> bool {
    let [before, block, after, ..] = &blocks[index.saturating_sub(1)..] else {
        return false;
    };
    block.shape == Shape::Paragraph
        && before.shape == after.shape
        && after.shape != Shape::Paragraph
        && is_one_of(&block.text, CONJUNCTIONS)
}

fn is_one_of(text: &str, words: &str) -> bool {
    let word = text.trim_matches(|letter: char| !letter.is_alphanumeric());
    words
        .split(' ')
        .any(|known| known.eq_ignore_ascii_case(word))
}

/// Removes the introductions that do not govern the block at `index`, which may be a `new` one.
fn close(open: &mut Vec<Introduction>, blocks: &[Block], index: usize, new: Option<&Introduction>) {
    let previous = index.checked_sub(1).map(|index| blocks[index].shape);
    let shape = blocks[index].shape;
    if shape == Shape::Break {
        open.clear();
    }
    if let Some(new) = new {
        let is_sibling = |above: &Introduction| above.style == new.style && above.governs.is_some();
        if let Some(sibling) = open.iter().rposition(is_sibling) {
            return open.truncate(sibling);
        }
    }

    let mut is_innermost = true;
    while let Some(last) = open.last() {
        let continues = match (last.style, last.governs, shape) {
            (_, None, _) | (Style::Heading, _, Shape::Item(_)) => true,
            // After an item, a display belongs to the list only if the list goes on.
            (_, _, Shape::Display) => {
                let mut shapes = blocks[index..].iter().map(|block| block.shape);
                !matches!(previous, Some(Shape::Item(_)))
                    || shapes.find(|shape| *shape != Shape::Display) == previous
            }
            (Style::Item(_), Some(governed), _) => governed == shape,
            (_, Some(governed), Shape::Item(_)) => governed != Shape::Display || !is_innermost,
            (Style::Heading | Style::Emphasized, ..) => {
                previous == Some(Shape::Paragraph)
                    && new.is_none_or(|new| new.style == Style::Plain)
            }
            _ => {
                previous == Some(Shape::Paragraph)
                    && new.is_none()
                    && is_bare_negation(&last.quotation.line)
            }
        };
        if continues {
            return;
        }
        open.pop();
        is_innermost = false;
    }
}

/// Returns how the block at `index` introduces the next one, if it does.
fn introduction(blocks: &[Block], index: usize, open: &[Introduction]) -> Option<Introduction> {
    let Block { shape, text, .. } = &blocks[index];
    let next = blocks
        .get(index + 1)
        .filter(|next| next.shape != Shape::Break)?
        .shape;
    let has_colon = ends_with_colon(text);
    let is_emphasized = is_emphasized(text);
    let is_before_prose = next == Shape::Paragraph;

    let style = match *shape {
        Shape::Item(list_marker) if (has_colon || is_emphasized) && !is_before_prose => {
            // Before a sibling, "Phone:" is more often an empty field than an introduction.
            let is_in_series = open.iter().any(|above| {
                above.style == Style::Item(list_marker) && above.governs == Some(next)
            });
            let heads_siblings = !text.contains('\n')
                && (is_in_series
                    || negation(text).is_some() && (has_colon || is_bare_negation(text)));
            (next != *shape || heads_siblings).then_some(Style::Item(list_marker))?
        }
        Shape::Paragraph if is_emphasized && has_colon => Style::Emphasized,
        Shape::Paragraph if is_emphasized => Style::Heading,
        Shape::Paragraph if has_colon || !is_before_prose && announces(text) => Style::Plain,
        _ => return None,
    };

    let start = start_of_introduction(text);
    Some(Introduction {
        style,
        block: index,
        start,
        quotation: Quotation::new(text, start)?,
        governs: None,
    })
}

/// Returns whether the last line of an item is the label of the next list, and no wrapped text.
pub fn is_trailing_label(line: &str) -> bool {
    let label = line.trim_start();
    let is_marked = ends_with_colon(label) || is_emphasized(label);
    if is_marked && label == line && !(label.starts_with(char::is_lowercase) && label.contains(' '))
    {
        return true;
    }

    let words = label.trim_start_matches(EMPHASIS);
    let stands_out = words.starts_with(char::is_uppercase)
        || is_marked && words.starts_with(char::is_alphabetic);
    stands_out
        && !label.ends_with(SENTENCE_ENDS)
        && (is_one_of(label, APPROVALS) || is_bare_negation(label))
}

/// Returns whether a text is one line in bold or italics, and no sentence. Signs and a remark in
/// parentheses can be outside of the emphasis.
pub fn is_emphasized(text: &str) -> bool {
    let line = match text.rsplit_once(" (") {
        Some((before, remark)) if remark.trim_end_matches(COLONS).ends_with(')') => before,
        _ => text,
    };
    let line =
        line.trim_matches(|letter: char| !letter.is_alphanumeric() && !"*_`.".contains(letter));
    let inner = line.trim_matches(EMPHASIS);
    line.starts_with(EMPHASIS)
        && line.ends_with(EMPHASIS)
        && !text.contains('\n')
        && !inner.contains("**")
        && !inner.ends_with(SENTENCE_ENDS)
}

/// Returns whether a paragraph without a colon is about the list or code after it.
fn announces(text: &str) -> bool {
    let last = last_sentence(text);
    let is_sentence = last.trim_end_matches(EMPHASIS).ends_with(SENTENCE_ENDS);
    let is_label =
        !is_sentence && !last.contains(COLONS) && last.chars().count() <= LABEL_CHARS_MAX;
    let ending = last.split_whitespace().rev().take(2).join(" ");
    let is_unfinished = !is_sentence && negation(&ending).is_some();
    let warns = negation(last).is_some() && find_word(&ending, "this").is_some();
    let opening = last.split_whitespace().zip(CAPTION_WORDS);
    let is_caption = opening
        .filter(|(word, known)| is_one_of(word, known))
        .count()
        == CAPTION_WORDS.len();
    (is_label || is_unfinished) && !is_complete_prohibition(last)
        || is_caption && negation(last).is_some()
        || warns
        || is_emphasized(last)
        || is_bare_negation(last)
        || points_ahead(last)
        || points_ahead(text) && negation(text).is_some()
}

fn last_sentence(text: &str) -> &str {
    &text[sentence_starts(text).last().copied().unwrap_or(0)..]
}

/// Returns whether a line names what it forbids, as "Do not use tabs" does.
fn is_complete_prohibition(line: &str) -> bool {
    let line = line.to_lowercase().replace('’', "'");
    let words = line.split_whitespace().collect_vec();
    let (["do", "not", verb, object @ ..]
    | ["don't" | "never", verb, object @ ..]
    | [verb @ ("avoid" | "no"), object @ ..]) = &words[..]
    else {
        return false;
    };
    [Some(verb), object.first(), object.last()]
        .iter()
        .all(|word| word.is_some_and(|word| !is_one_of(word, OPEN_WORDS)))
}

/// Returns whether a line forbids something that it does not name, as "Do not!" does.
fn is_bare_negation(line: &str) -> bool {
    let mut words = line
        .split_whitespace()
        .filter(|word| word.contains(char::is_alphabetic));
    line.chars().count() <= LABEL_CHARS_MAX
        && words.all(|word| negation(word).or(find_word(word, "do must you")).is_some())
        && negation(line).is_some()
}

fn points_ahead(text: &str) -> bool {
    find_word(text, POINTERS).is_some() || POINTER_SIGNS.iter().any(|sign| text.contains(sign))
}

/// Returns the introduction at the end of a section, if it forbids what the subsections describe.
pub fn prohibition(last: &Block) -> Option<Quotation> {
    let start = start_of_introduction(&last.text);
    let line = &last.text[start..];
    let introduces =
        last.shape == Shape::Paragraph && (ends_with_colon(line) || points_ahead(line));
    (introduces && negation(line).is_some()).then(|| Quotation::new(&last.text, start))?
}

/// Returns the start of a paragraph's last sentence, or of an earlier prohibition.
fn start_of_introduction(text: &str) -> usize {
    if text.chars().count() <= WHOLE_CHARS_MAX {
        return 0;
    }
    let starts = sentence_starts(text);
    let last = starts.last().copied().unwrap_or(0);
    let mut earlier = starts.into_iter().tuple_windows();
    let forbidding = earlier.find(|&(start, end)| {
        let sentence = &text[start..end];
        negation(sentence).is_some() && (end == last || points_ahead(sentence))
    });
    forbidding.map_or(last, |(start, _)| start)
}

/// Returns the byte offsets at which sentences start, outside of code and bold text.
fn sentence_starts(text: &str) -> Vec<usize> {
    let mut starts = vec![0];
    let (mut offset, mut backticks, mut bold_marks) = (0, 0, 0);
    for word in text.split_inclusive([' ', '\n', '。']) {
        offset += word.len();
        backticks += word.matches('`').count();
        bold_marks += word.matches("**").count();

        let rest = &text[offset..];
        let stem = word
            .trim_end()
            .trim_end_matches(EMPHASIS)
            .strip_suffix(SENTENCE_ENDS);
        // A short word before a full stop is a number or an abbreviation, such as "e.g.".
        let is_end = stem.is_some_and(|stem| stem.replace('.', "").len() > 2)
            || word.ends_with('\n') && rest.lines().next().is_some_and(is_emphasized);
        let is_start = rest.starts_with(|letter: char| !letter.is_lowercase());
        if is_end && is_start && backticks % 2 == 0 && bold_marks % 2 == 0 {
            starts.push(offset);
        }
    }
    starts
}

fn with_colon(text: &str) -> String {
    let line = one_line(text);
    if ends_with_colon(&line) {
        return line;
    }
    format!("{}:", line.trim_end_matches(['.', '。']))
}

/// Joins the lines within [`CHARS_MAX`]. Short lines stay whole, and long ones share the rest.
fn lead_in(headings: &str, open: &[Introduction]) -> String {
    let lines = [headings]
        .into_iter()
        .chain(open.iter().map(|above| above.quotation.line.as_str()));
    let mut lines = lines
        .filter(|line| !line.is_empty())
        .map(String::from)
        .collect_vec();

    let count = lines.len();
    let mut remaining = CHARS_MAX + 1 - count;
    for (done, line) in lines
        .iter_mut()
        .sorted_by_key(|line| line.chars().count())
        .enumerate()
    {
        *line = abridge(line, remaining / (count - done));
        remaining -= line.chars().count();
    }
    lines.join(" ")
}
