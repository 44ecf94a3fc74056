//! Recognises a disclaimer that a reply quotes.
//!
//! Mail programs rewrap a quotation, indent it, and change its markup, and gateways wrap its links.
//! So only letters and digits outside of links are compared. A short disclaimer could also be part
//! of a sentence, so it counts only with its punctuation, and on lines of its own.
//!
//! [`Normaliser`] reduces both the disclaimer and the text to the characters that are compared, and
//! notes the [`Gap`] before each. [`DisclaimerSearch`] slides a window over those of the text. A
//! match must have a wide enough gap at both ends, while gaps within it are ignored.

use encoding_rs::{Decoder, Encoding as Charset};
use mail_parser::html_to_text;

use super::{addition::Addition, recode::to_utf8};

/// The length of the longest character reference of HTML.
const REFERENCE_BYTES_MAX: usize = 33;

/// A disclaimer with fewer letters and digits must match with its punctuation, on lines of its own.
const LONG_LETTERS_MIN: usize = 24;

/// A longer word is taken for a link.
const WORD_BYTES_MAX: usize = 256;

/// The HTML elements that begin a new line.
const BLOCK_ELEMENTS: [&str; 9] = ["blockquote", "body", "br", "div", "hr", "li", "p", "td", "tr"];
/// The length of the longest name in [`BLOCK_ELEMENTS`].
const TAG_NAME_BYTES_MAX: usize = 10;

/// The gap between a character and the one before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Gap {
    None,
    Word,
    Line,
}

/// A character that takes part in the comparison.
struct Collected {
    character: char,
    gap_before: Gap,
}

#[derive(Clone, Copy)]
enum Format {
    Plain,
    Html,
}

/// Which characters are compared besides letters and digits.
#[derive(Clone, Copy, Default)]
struct Comparison {
    includes_punctuation: bool,
    includes_links: bool,
}

/// Searches a text that arrives in chunks for either form of an addition.
pub(super) struct DisclaimerSearch {
    /// The characters of the plain form, and of the HTML form if there is one.
    wanted: Vec<Vec<char>>,
    /// The gap that must surround a match.
    gap_min: Gap,
    charset: Decoder,
    normaliser: Normaliser,
    /// How many of the collected characters have already been tried as the end of a match.
    searched_count: usize,
    is_found: bool,
}

impl DisclaimerSearch {
    pub(super) fn new(addition: &Addition<'_>, charset: &'static Charset, is_html: bool) -> Self {
        let letter_count =
            Normaliser::of(addition.plain, Format::Plain, Comparison::default()).len();
        // A disclaimer that consists only of links can only be recognised by them.
        let comparison = Comparison {
            includes_punctuation: letter_count < LONG_LETTERS_MIN,
            includes_links: letter_count == 0,
        };
        let mut wanted = vec![Normaliser::of(addition.plain, Format::Plain, comparison)];
        wanted.extend(addition.html.map(|html| Normaliser::of(html, Format::Html, comparison)));
        wanted.retain(|characters| !characters.is_empty());
        let format = if is_html { Format::Html } else { Format::Plain };
        Self {
            wanted,
            gap_min: if comparison.includes_punctuation { Gap::Line } else { Gap::Word },
            charset: charset.new_decoder(),
            normaliser: Normaliser::new(format, comparison),
            searched_count: 0,
            is_found: false,
        }
    }

    pub(super) fn add(&mut self, bytes: &[u8]) {
        if !self.is_found {
            let (text, _) = to_utf8(&mut self.charset, bytes, false);
            self.normaliser.add(&text);
            self.search();
        }
    }

    /// Returns whether the text contains the addition.
    pub(super) fn finish(mut self) -> bool {
        self.normaliser.end_word(Gap::Line);
        // A match is only recognised by the gap before the character that follows it.
        self.normaliser.collect_character(' ');
        self.search();
        self.is_found
    }

    /// Looks for a match among the new characters, and drops those that no later match can need.
    fn search(&mut self) {
        for end in self.searched_count..self.normaliser.collected.len() {
            let gap_after = self.normaliser.collected[end].gap_before;
            if gap_after >= self.gap_min {
                self.is_found |= self.wanted.iter().any(|wanted| self.matches_before(end, wanted));
            }
        }

        let longest = self.wanted.iter().map(Vec::len).max().unwrap_or_default();
        self.normaliser.collected.drain(..self.normaliser.collected.len().saturating_sub(longest));
        self.searched_count = self.normaliser.collected.len();
    }

    /// Whether the characters before the index `end` are `wanted`, and follow a wide enough gap.
    fn matches_before(&self, end: usize, wanted: &[char]) -> bool {
        let Some(start) = end.checked_sub(wanted.len()) else { return false };
        let gap_before = self.normaliser.collected[start].gap_before;
        let candidate = self.normaliser.collected[start..end].iter().map(|item| &item.character);
        gap_before >= self.gap_min && candidate.eq(wanted)
    }
}

/// Collects the characters that a reader sees.
struct Normaliser {
    format: Format,
    comparison: Comparison,
    /// The beginning of the tag that is being read.
    tag: Option<String>,
    /// The beginning of a character reference.
    reference: String,
    /// The current word follows a visible `<`, so it is skipped as the target of a link.
    is_in_brackets: bool,
    /// A run of ASCII, which may turn out to be a link.
    word: String,
    /// The gap before the next character.
    gap: Gap,
    /// The characters to compare, each with the gap before it.
    collected: Vec<Collected>,
}

impl Normaliser {
    const fn new(format: Format, comparison: Comparison) -> Self {
        Self {
            format,
            comparison,
            tag: None,
            reference: String::new(),
            is_in_brackets: false,
            word: String::new(),
            gap: Gap::Line,
            collected: Vec::new(),
        }
    }

    /// Returns the characters to compare of a complete text.
    fn of(text: &str, format: Format, comparison: Comparison) -> Vec<char> {
        let mut normaliser = Self::new(format, comparison);
        normaliser.add(text);
        normaliser.add("\n");
        normaliser.collected.into_iter().map(|item| item.character).collect()
    }

    fn add(&mut self, text: &str) {
        for character in text.chars() {
            match self.format {
                Format::Html => self.add_markup(character),
                Format::Plain => self.add_visible(character),
            }
        }
    }

    /// Reads one character of HTML: resolves references, skips tags, and passes on visible text.
    fn add_markup(&mut self, character: char) {
        if !self.reference.is_empty() {
            let continues = character.is_ascii_alphanumeric() || character == '#';
            if continues && self.reference.len() < REFERENCE_BYTES_MAX {
                return self.reference.push(character);
            }
            self.end_reference();
            if character == ';' {
                return;
            }
        }

        if let Some(tag) = &mut self.tag {
            if character == '>' {
                self.end_tag();
            } else if tag.len() <= TAG_NAME_BYTES_MAX {
                tag.push(character.to_ascii_lowercase());
            }
            return;
        }
        match character {
            '<' => self.tag = Some(String::new()),
            '&' => self.reference.push('&'),
            '\n' => self.add_visible(' '),
            _ => self.add_visible(character),
        }
    }

    /// Passes on the text for which the current reference stands, even if it lacks its semicolon.
    fn end_reference(&mut self) {
        let reference = std::mem::take(&mut self.reference) + ";";
        for shown in html_to_text(&reference).chars() {
            self.add_visible(shown);
        }
    }

    fn end_tag(&mut self) {
        let tag = self.tag.take().unwrap_or_default();
        let name = tag.trim_start_matches('/').split(|c: char| !c.is_ascii_alphanumeric()).next();
        if name.is_some_and(|name| BLOCK_ELEMENTS.contains(&name)) {
            self.add_visible('\n');
        }
    }

    /// Adds a visible character. A word in angle brackets is skipped, because that is how Outlook
    /// repeats the target of each link.
    fn add_visible(&mut self, character: char) {
        if character.is_whitespace() || matches!(character, '<' | '>') {
            self.end_word(if character == '\n' { Gap::Line } else { Gap::Word });
            self.is_in_brackets = character == '<';
        } else if !character.is_ascii() {
            self.end_word(Gap::None);
            self.collect_if_compared(character);
        } else if self.word.len() <= WORD_BYTES_MAX {
            self.word.push(character);
        }
    }

    /// Passes on the current word unless it is an ignored link, and notes the gap after it.
    fn end_word(&mut self, gap: Gap) {
        let word = std::mem::take(&mut self.word);
        if self.comparison.includes_links || !is_link(&word) {
            for character in word.chars() {
                self.collect_if_compared(character);
            }
        }
        self.gap = self.gap.max(gap);
    }

    /// Collects a character if it is compared. Any other only separates words.
    fn collect_if_compared(&mut self, character: char) {
        if self.is_in_brackets {
            return;
        }
        // Programs add `|` and `*` to mark quotations and emphasis, and U+FEFF is invisible.
        let is_punctuation =
            self.comparison.includes_punctuation && !matches!(character, '|' | '*' | '\u{feff}');
        if character.is_alphanumeric() || is_punctuation {
            self.collect_character(character);
        } else {
            self.gap = self.gap.max(Gap::Word);
        }
    }

    fn collect_character(&mut self, character: char) {
        self.collected.push(Collected { character, gap_before: self.gap });
        self.gap = Gap::None;
    }
}

/// Whether a word is a URL, or a name from which a program may make one.
fn is_link(word: &str) -> bool {
    let has_domain = word.as_bytes().windows(4).any(|four| {
        four[0].is_ascii_alphanumeric()
            && four[1] == b'.'
            && four[2..].iter().all(u8::is_ascii_lowercase)
    });
    has_domain || word.contains("://") || word.len() > WORD_BYTES_MAX
}
