//! Finds the images and drawings in a note, which are not imported.
//!
//! A block that consists only of them is dropped. In a block with text, image data is cut out, and
//! a link to an image file stays as the user wrote it.

use std::ops::Range;

use pulldown_cmark::{CodeBlockKind, Event, Tag, TagEnd};

/// The extensions of images and drawings in Obsidian's `![[FILE]]` syntax.
const MEDIA_EXTENSIONS: [&str; 10] = [
    "avif",
    "bmp",
    "canvas",
    "excalidraw",
    "gif",
    "jpeg",
    "jpg",
    "png",
    "svg",
    "webp",
];
/// The languages of code blocks in which Obsidian plugins store drawings.
const DRAWING_LANGUAGES: [&str; 3] = ["compressed-json", "handdrawn-ink", "handwritten-ink"];
/// The headings at which the data of an Excalidraw drawing starts, in different versions.
const EXCALIDRAW_HEADINGS: [&str; 3] = ["Excalidraw Data", "Text Elements", "Drawing"];
/// Part of the notice that Excalidraw puts at the top of its files.
const EXCALIDRAW_NOTICE: &str = "Switch to EXCALIDRAW VIEW";

/// Collects the images and drawings of one block from its parser events.
#[derive(Default)]
pub struct Scanner {
    /// The byte ranges of image data and drawings.
    data: Vec<Range<usize>>,
    /// The block's text outside of images and drawings.
    text: String,
    has_image: bool,
    /// The number of images that enclose the current event.
    image_depth: usize,
}

impl Scanner {
    /// Handles an event and its byte range in `note`.
    pub fn scan(&mut self, event: &Event, range: Range<usize>, note: &str) {
        let is_data = self
            .data
            .last()
            .is_some_and(|data| data.contains(&range.start));
        match event {
            Event::Start(Tag::Image { dest_url, .. }) => {
                self.has_image = true;
                self.image_depth += 1;
                if dest_url.starts_with("data:") {
                    self.data.push(range);
                }
            }
            Event::End(TagEnd::Image) => self.image_depth -= 1,
            _ if is_data => {}
            Event::Start(Tag::CodeBlock(CodeBlockKind::Fenced(language)))
                if DRAWING_LANGUAGES.contains(&&**language) =>
            {
                self.data.push(range);
            }
            Event::Start(Tag::HtmlBlock) => {
                // Any text between the tags is extracted later.
                self.text.push_str(&note[range.clone()]);
                self.scan_html(range, note);
            }
            Event::InlineHtml(html) => {
                self.has_image |= html.starts_with("<img");
                self.scan_html(range, note);
            }
            Event::Text(text) | Event::Code(text) if self.image_depth == 0 => {
                self.text.push_str(text);
            }
            _ => {}
        }
    }

    /// Finds `<svg>` elements and `<img>` tags with data that start within `range`.
    fn scan_html(&mut self, range: Range<usize>, note: &str) {
        let mut scanned = range.start;
        for (offset, _) in note[range.clone()].match_indices('<') {
            let start = range.start + offset;
            let rest = &note[start..];
            let is_svg = rest.starts_with("<svg");
            if start < scanned || !(is_svg || rest.starts_with("<img")) {
                continue;
            }

            // An element that is not closed before the next blank line is left alone.
            let closing = if is_svg { "</svg>" } else { ">" };
            let mut length = 0;
            for line in rest.split_inclusive('\n') {
                if let Some(at) = line.find(closing) {
                    length += at + closing.len();
                    let element = &rest[..length];
                    if is_svg && is_drawing(element) || element.contains("data:") {
                        self.data.push(start..start + length);
                    }
                    break;
                }
                length += line.len();
                if line.trim().is_empty() {
                    break;
                }
            }
            scanned = start + length;
        }
    }

    /// Returns whether the block has images or drawings, and no text of its own.
    pub fn is_only_media(&self) -> bool {
        let mut has_media = self.has_image || !self.data.is_empty();
        let mut rest = self.text.trim();
        while let Some((target, after)) = rest.strip_prefix("![[").and_then(|s| s.split_once("]]"))
        {
            let file = target.split(['|', '#']).next().unwrap_or_default();
            let extension = file.trim_end_matches(".md").rsplit_once('.');
            if !extension.is_some_and(|(_, end)| MEDIA_EXTENSIONS.contains(&&*end.to_lowercase())) {
                return false;
            }
            has_media = true;
            rest = after.trim_start();
        }
        has_media && rest.is_empty()
    }

    /// Returns the byte ranges to cut out of the block.
    pub fn into_data_ranges(self) -> Vec<Range<usize>> {
        self.data
    }
}

/// Tells an `<svg>` element from prose that mentions its tags: a drawing starts with a child.
fn is_drawing(element: &str) -> bool {
    let content = element.split_once('>').map(|(_, content)| content);
    content.is_some_and(|content| content.trim_start().starts_with('<'))
}

/// If a note is an Excalidraw drawing, returns only the text that the user has written above the
/// drawing's data. Returns the `body` of any other note unchanged.
pub fn without_drawing<'a>(title: &str, front_matter: &str, body: &'a str) -> &'a str {
    if !title.ends_with(".excalidraw") && !front_matter.contains("excalidraw-plugin:") {
        return body;
    }

    let mut text = 0..0;
    for line in body.split_inclusive('\n') {
        let heading = line.trim_start_matches('#').trim();
        if line.starts_with('#') && EXCALIDRAW_HEADINGS.contains(&heading) {
            break;
        }
        let is_first_line =
            line.contains(EXCALIDRAW_NOTICE) && body[text.clone()].trim().is_empty();
        text.end += line.len();
        if is_first_line {
            text.start = text.end;
        }
    }
    // The data can be inside an Obsidian comment, which starts with `%%`.
    body[text].trim_end().trim_end_matches("%%")
}
