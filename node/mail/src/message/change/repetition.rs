//! Recognises a disclaimer that a reply quotes.
//!
//! Mail programs rewrap a quotation, indent it, and change its markup. So only letters and digits are
//! compared.

use encoding_rs::{Decoder, Encoding as Charset};
use mail_parser::decoders::html::html_to_text;

use super::{addition::Addition, recode::to_utf8};

/// The length of the longest character reference of HTML.
const REFERENCE_BYTES_MAX: usize = 33;

/// Searches a text that arrives in chunks for either form of an addition.
pub(super) struct Search {
    wanted: Vec<String>,
    charset: Decoder,
    letters: Letters,
    pub(super) is_found: bool,
}

impl Search {
    pub(super) fn new(addition: &Addition<'_>, charset: &'static Charset, is_html: bool) -> Self {
        let mut wanted = vec![Letters::of(addition.plain, false)];
        wanted.extend(addition.html.map(|html| Letters::of(html, true)));
        wanted.retain(|letters| !letters.is_empty());
        let letters = Letters { is_html, ..Letters::default() };
        Self { wanted, charset: charset.new_decoder(), letters, is_found: false }
    }

    pub(super) fn add(&mut self, bytes: &[u8]) {
        if self.is_found {
            return;
        }
        let (text, _) = to_utf8(&mut self.charset, bytes, false);
        self.letters.add(&text);
        let seen = &mut self.letters.kept;
        self.is_found = self.wanted.iter().any(|wanted| seen.contains(wanted));
        let longest = self.wanted.iter().map(String::len).max().unwrap_or_default();
        let needless = seen.floor_char_boundary(seen.len().saturating_sub(longest));
        seen.drain(..needless);
    }
}

/// Collects the letters and digits that a reader sees.
#[derive(Default)]
struct Letters {
    is_html: bool,
    is_in_tag: bool,
    /// The beginning of a character reference.
    reference: String,
    is_in_link: bool,
    kept: String,
}

impl Letters {
    fn of(text: &str, is_html: bool) -> String {
        let mut letters = Self { is_html, ..Self::default() };
        letters.add(text);
        letters.kept
    }

    fn add(&mut self, text: &str) {
        for character in text.chars() {
            if self.is_html {
                self.add_markup(character);
            } else {
                self.add_shown(character);
            }
        }
    }

    fn add_markup(&mut self, character: char) {
        if !self.reference.is_empty() {
            let continues = character.is_ascii_alphanumeric() || character == '#';
            if continues && self.reference.len() < REFERENCE_BYTES_MAX {
                return self.reference.push(character);
            }
            let reference = std::mem::take(&mut self.reference) + ";";
            for shown in html_to_text(&reference).chars() {
                self.add_shown(shown);
            }
        }
        match character {
            _ if self.is_in_tag => self.is_in_tag = character != '>',
            '<' => self.is_in_tag = true,
            '&' => self.reference.push('&'),
            _ => self.add_shown(character),
        }
    }

    /// Skips a word in angle brackets, which is how Outlook repeats the target of each link.
    fn add_shown(&mut self, character: char) {
        if character == '<' {
            self.is_in_link = true;
        } else if character == '>' || character.is_whitespace() {
            self.is_in_link = false;
        } else if character.is_alphanumeric() && !self.is_in_link {
            self.kept.push(character);
        }
    }
}
