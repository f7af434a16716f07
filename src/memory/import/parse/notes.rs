//! Splits Markdown notes into sections. Each heading starts a section, and each paragraph, list
//! item or other block below it becomes a fact.

use std::ops::Range;

use itertools::Itertools;
use pulldown_cmark::{Event, HeadingLevel, Parser, Tag, TagEnd};

use super::embeds;

/// The text under one heading, which becomes an entity.
pub struct Section {
    /// The level-1 heading or its stand-in, followed by the headings down to that of this section.
    pub headings: Vec<String>,
    pub facts: Vec<String>,
}

/// The structure of a note.
pub struct Note {
    /// In heading order.
    pub sections: Vec<Section>,
    /// The headings that are below no other, with or without text, as in [`Section::headings`].
    pub top_headings: Vec<Vec<String>>,
}

/// Parses a note. `title` stands in for the level-1 heading until the note has one.
pub fn read(title: &str, note: &str) -> Note {
    let body = without_front_matter(note);
    let front_matter = &note[..note.len() - body.len()];
    let note = embeds::without_drawing(title, front_matter, body);

    let mut headings = vec![(HeadingLevel::H1, title.to_owned())];
    let mut has_title = false;
    let mut sections = Vec::<Section>::new();
    let mut top_headings = Vec::new();
    let mut depth = 0;
    let mut heading = String::new();
    let mut comments = Vec::new();
    let mut media = embeds::Scanner::default();

    for (event, range) in Parser::new(note).into_offset_iter() {
        media.scan(&event, range.clone(), note);
        match event {
            // Lists do not count towards the depth, so each top-level item becomes one fact,
            // including its nested lists.
            Event::Start(Tag::List(_)) | Event::End(TagEnd::List(_)) => {}
            Event::Start(tag) => {
                depth += 1;
                if tag == Tag::HtmlBlock {
                    comments.extend(comments_in(note, range));
                }
            }
            Event::InlineHtml(_) => comments.extend(comments_in(note, range)),
            Event::Text(text) | Event::Code(text) => heading.push_str(&text),
            Event::SoftBreak | Event::HardBreak => heading.push(' '),
            Event::End(tag) => {
                depth -= 1;
                if depth > 0 {
                    continue;
                }

                let heading = std::mem::take(&mut heading);
                let mut removed = comments.split_off(0);
                let media = std::mem::take(&mut media);
                if let TagEnd::Heading(level) = tag {
                    if !heading.trim().is_empty() {
                        headings.retain(|(above, _)| *above < level);
                        headings.push((level, heading.trim().into()));
                        has_title |= level == HeadingLevel::H1;
                        if headings.len() == if has_title { 1 } else { 2 } {
                            top_headings.push(texts(&headings).cloned().collect());
                        }
                    }
                    continue;
                }

                if media.is_only_media() {
                    continue;
                }
                removed.extend(media.into_data_ranges());
                let text = fact(tag, &remove_ranges(note, range, removed));
                if text.is_empty() {
                    continue;
                }

                match sections.last_mut() {
                    Some(last) if texts(&headings).eq(&last.headings) => last.facts.push(text),
                    _ => sections.push(Section {
                        headings: texts(&headings).cloned().collect(),
                        facts: vec![text],
                    }),
                }
            }
            _ => {}
        }
    }
    Note {
        sections,
        top_headings,
    }
}

fn texts(headings: &[(HeadingLevel, String)]) -> impl Iterator<Item = &String> {
    headings.iter().map(|(_, text)| text)
}

/// Strips YAML front matter, which is delimited by two `---` lines.
pub fn without_front_matter(note: &str) -> &str {
    let mut end = 0;
    for (number, line) in note.split_inclusive('\n').enumerate() {
        end += line.len();
        match (number, line.trim_end()) {
            (0, "---") => {}
            (0, _) => break,
            (_, "---" | "...") => return &note[end..],
            _ => {}
        }
    }
    note
}

/// Returns the byte ranges of the HTML comments within a range of a note.
fn comments_in(note: &str, Range { mut start, end }: Range<usize>) -> Vec<Range<usize>> {
    let mut comments = Vec::new();
    while let Some(before) = note[start..end].find("<!--") {
        let comment = start + before;
        start = note[comment..end]
            .find("-->")
            .map_or(end, |length| comment + length + 3);
        comments.push(comment..start);
    }
    comments
}

/// Returns a range of a note without the `removed` ranges, which may overlap or extend beyond it.
fn remove_ranges(
    note: &str,
    Range { mut start, end }: Range<usize>,
    removed: Vec<Range<usize>>,
) -> String {
    let mut text = String::new();
    for range in removed.into_iter().sorted_by_key(|range| range.start) {
        text.push_str(&note[start..range.start.clamp(start, end)]);
        start = range.end.clamp(start, end);
    }
    text + &note[start..end]
}

/// Returns the text of a block, without the marker and indentation of a list item.
fn fact(tag: TagEnd, block: &str) -> String {
    let mut text = block.trim();
    let mut indentation = 0;
    if tag == TagEnd::Item {
        let (marker, item) = text.split_once(char::is_whitespace).unwrap_or_default();
        text = item.trim_start();
        indentation = marker.len() + 1;
    }

    // In an HTML block, keep only the text between the tag lines.
    let is_tag = |line: &str| line.starts_with('<') && line.trim_end().ends_with('>');
    let lines = text
        .lines()
        .filter(|line| tag != TagEnd::HtmlBlock || !is_tag(line));
    lines
        .map(|line| outdent(line.trim_end(), indentation))
        .join("\n")
        .trim()
        .into()
}

fn outdent(line: &str, indentation: usize) -> &str {
    match line.strip_prefix('\t') {
        Some(line) if indentation > 0 => line,
        _ => {
            let spaces = line
                .bytes()
                .take(indentation)
                .take_while(|byte| *byte == b' ')
                .count();
            &line[spaces..]
        }
    }
}
