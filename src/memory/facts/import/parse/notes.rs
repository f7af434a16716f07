//! Splits Markdown notes into sections. Each heading starts a section, which consists of the
//! paragraphs, list items and other blocks below it.

use std::ops::Range;

use itertools::Itertools;
use pulldown_cmark::{Event, HeadingLevel, Parser, Tag, TagEnd};

use super::embeds;
use super::introductions::{Block, Quotation, Shape, is_trailing_label, prohibition};
use crate::support::lead_in::ends_with_colon;

/// The text under one heading, which becomes an entity.
pub struct Section {
    /// The level-1 heading or its stand-in, followed by the headings down to that of this section.
    pub headings: Vec<String>,
    /// The lines of enclosing sections that forbid what this one describes.
    pub prohibitions: Vec<Quotation>,
    pub blocks: Vec<Block>,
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
    let whole = note;
    let note = embeds::without_drawing(title, front_matter, body);
    let start = whole.substr_range(note).map_or(0, |range| range.start);
    // The start of the latest block, and its line.
    let (mut offset, mut line) = (0, 1 + whole[..start].matches('\n').count());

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
                        add_break(&mut sections);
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
                    // An image can be what a line introduces, but it does not end a list.
                    let last = sections.last().and_then(|section| section.blocks.last());
                    if !last.is_some_and(|block| matches!(block.shape, Shape::Item(_))) {
                        add_break(&mut sections);
                    }
                    continue;
                }
                removed.extend(media.into_data_ranges());
                let passed = note.get(offset..range.start).unwrap_or_default();
                (offset, line) = (offset + passed.len(), line + passed.matches('\n').count());
                let source = remove_ranges(note, range, removed);
                let blocks = blocks(tag, &source, line);
                match sections.last_mut() {
                    _ if blocks.is_empty() => {}
                    Some(last) if texts(&headings).eq(&last.headings) => last.blocks.extend(blocks),
                    _ => sections.push(Section {
                        headings: texts(&headings).cloned().collect(),
                        prohibitions: Vec::new(),
                        blocks,
                    }),
                }
                if tag == TagEnd::HtmlBlock && source.contains("</details>") {
                    add_break(&mut sections);
                }
            }
            Event::Rule if depth == 0 => add_break(&mut sections),
            _ => {}
        }
    }

    pass_down_prohibitions(&mut sections);
    Note {
        sections,
        top_headings,
    }
}

fn add_break(sections: &mut [Section]) {
    if let Some(last) = sections.last_mut() {
        last.blocks.push(Block::new(Shape::Break, String::new(), 0));
    }
}

fn pass_down_prohibitions(sections: &mut [Section]) {
    let mut open = Vec::<(Vec<String>, Quotation)>::new();
    for section in sections {
        open.retain(|(above, _)| section.headings.starts_with(above) && section.headings != *above);
        section.prohibitions = open.iter().map(|(_, line)| line.clone()).collect();
        let last = section
            .blocks
            .iter()
            .rfind(|block| block.shape != Shape::Break);
        open.extend(
            last.and_then(prohibition)
                .map(|line| (section.headings.clone(), line)),
        );
    }
}

/// Returns the block with this source, and any label that Markdown takes for a part of it.
fn blocks(tag: TagEnd, source: &str, line: usize) -> Vec<Block> {
    let source = source.trim();
    let shape = match tag {
        TagEnd::Item => Shape::Item(
            source
                .chars()
                .find(|letter| !letter.is_ascii_digit())
                .unwrap_or('-'),
        ),
        TagEnd::Paragraph if !source.starts_with('|') => Shape::Paragraph,
        TagEnd::BlockQuote(_) if ends_with_colon(source) => Shape::Paragraph,
        _ => Shape::Display,
    };
    let label = |text| Block {
        shape: Shape::Paragraph,
        text,
        former: None,
        line,
    };
    let mut blocks = vec![Block::new(shape, fact(tag, source), line)];

    // Without a blank line, the label of the next list continues the last item of this one.
    if tag == TagEnd::Item
        && let Some((item, line)) = source.rsplit_once('\n')
        && is_trailing_label(line)
    {
        blocks[0].text = fact(tag, item);
        blocks.push(label(line.trim().into()));
    }
    if tag == TagEnd::HtmlBlock
        && let Some((_, rest)) = source.split_once("<summary>")
        && let Some((summary, _)) = rest.split_once("</summary>")
        && blocks[0].text.is_empty()
    {
        let words = summary.split(['<', '>']).step_by(2).join("");
        blocks.push(label(words.trim().into()));
    }
    blocks.retain(|block| !block.text.is_empty());
    blocks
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

/// Returns the text of a block, without the list marker and the indentation of an item.
fn fact(tag: TagEnd, block: &str) -> String {
    let mut text = block.trim();
    let mut indentation = 0;
    if tag == TagEnd::Item {
        let (list_marker, item) = text.split_once(char::is_whitespace).unwrap_or_default();
        text = item.trim_start();
        indentation = list_marker.len() + 1;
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
