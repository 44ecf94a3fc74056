//! Finds the addresses and names in a cell or a line, as people type and paste them.
//!
//! The parsers for header fields do not fit: blanks also separate addresses here, names may follow
//! them, and whatever is not understood has to be reported.
//!
//! A text is split into [`Token`]s, and those into *pieces* at commas and other separators. Within
//! a piece, whatever is in angle brackets or has an `@` is an address, and the words around it are
//! its name. A piece without an address is a *stray*, unless it is the surname of the next one. An
//! address is *torn* if a blank or a separator seems to have cut off a part of it.

use ppsw_mail::{AddrSpec, smtp::mailbox_fault};

use crate::{delimited::visible, report::quoted};

/// Longest cell or line. A `To` line of 20,000 people fits.
const TEXT_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Mailbox {
    pub(crate) address: String,
    pub(crate) name: String,
}

/// Everything that a text contains.
#[derive(Debug, Default)]
pub(crate) struct Scan {
    pub(crate) found: Vec<Mailbox>,
    /// Explanations of what was meant as an address, but is none.
    pub(crate) faults: Vec<String>,
    /// Pieces between separators that have no address.
    pub(crate) strays: Vec<String>,
    /// An address is in angle brackets, so the text is a list of people and not a row of cells.
    pub(crate) has_brackets: bool,
    /// Words that were taken for a name, although no brackets or quotes say so.
    unmarked_name: Option<String>,
}

/// The reason why a text is not an address.
#[derive(Debug, thiserror::Error)]
enum AddressError {
    #[error("add the @ and the domain")]
    NoDomain,
    #[error("it begins with a punctuation mark")]
    LeadingPunctuation,
    #[error("it has a blank or a separator in it; write a name as Name <address>")]
    Torn,
    #[error("only addresses are allowed")]
    Special,
    #[error("{0}")]
    Syntax(String),
}

impl AddressError {
    /// Returns the remark for the author of `text`.
    fn explain(&self, text: &str) -> String {
        format!("{} cannot be an address: {self}", quoted(text))
    }
}

#[derive(Clone, Copy, Debug)]
enum Token<'a> {
    Word(&'a str),
    Quoted(&'a str),
    /// The text between `<` and `>`.
    Angle(&'a str),
    /// The text in parentheses or square brackets.
    Comment(&'a str),
    Separator(char),
}

/// Reads the addresses to which an alias leads.
///
/// Names are allowed only where they cannot be mistyped addresses. `Anna <anna@example.org>` is
/// accepted, but `anna@example.org Ben` is not, because Ben may be a second target that would
/// silently get no mail.
///
/// # Errors
/// An explanation of each mistake.
pub fn targets(text: &str) -> Result<Vec<String>, Vec<String>> {
    if has_special_target(text) {
        return Err(vec![AddressError::Special.explain(text)]);
    }
    let Scan { found, mut faults, strays, unmarked_name, .. } = Scan::new(&visible(text));
    faults.extend(strays.iter().chain(&unmarked_name).map(|text| missing_domain_remark(text)));
    if found.is_empty() && faults.is_empty() {
        faults.push("expected at least one address".to_owned());
    }
    if faults.is_empty() {
        Ok(found.into_iter().map(|mailbox| mailbox.address).collect())
    } else {
        Err(faults)
    }
}

/// Whether a list has an item for which other mail systems would run a program, use a file, or
/// refuse the mail.
pub(crate) fn has_special_target(text: &str) -> bool {
    text.split(',')
        .any(|item| item.trim_start().trim_start_matches('"').starts_with(['|', '/', ':']))
}

/// Whether a word looks like an address that has lost its `@`.
///
/// That is true of `anna.example.org`, which ends like a domain, but not of `J.Smith` or `Dr.`.
pub(crate) fn is_mistyped_address(word: &str) -> bool {
    let Some((_, ending)) = word.rsplit_once('.') else { return false };
    let is_top_level_domain =
        ending.len() >= 2 && ending.bytes().all(|byte| byte.is_ascii_lowercase());
    is_top_level_domain && !word.contains([' ', '/'])
}

/// Returns the remark about a text that should be an address, but has no `@`.
pub(crate) fn missing_domain_remark(text: &str) -> String {
    AddressError::NoDomain.explain(text)
}

impl Scan {
    pub(crate) fn new(text: &str) -> Self {
        let mut scan = Self::default();
        if text.len() > TEXT_BYTES_MAX {
            scan.faults.push(format!(
                "expected at most {TEXT_BYTES_MAX} bytes; put each address on its own line"
            ));
            return scan;
        }

        let tokens = tokenize(text);
        let mut next_piece_start = 0;
        let mut surname = None;
        for piece in tokens.split(is_separator) {
            next_piece_start += piece.len() + 1;
            let rest = tokens.get(next_piece_start..).unwrap_or_default();
            let next_piece = rest.split(is_separator).next().unwrap_or_default();
            let has_comma = matches!(tokens.get(next_piece_start - 1), Some(Token::Separator(',')));
            if has_comma && surname.is_none() && is_surname(piece, next_piece) {
                surname = Some(piece);
            } else {
                scan.read_piece(piece, surname.take(), next_piece);
            }
        }
        scan
    }

    /// Reads the tokens between two separators. `surname` is the previous piece if it belongs to
    /// this one, as in `Jones, Ben <ben@example.org>`. `next_piece` serves only to detect a torn
    /// address.
    fn read_piece(
        &mut self,
        tokens: &[Token<'_>],
        surname: Option<&[Token<'_>]>,
        next_piece: &[Token<'_>],
    ) {
        let found_before = self.found.len();
        let faults_before = self.faults.len();
        let mut words = Vec::new();
        let mut comments = Vec::new();
        let mut surname =
            surname.map(|tokens| tokens.iter().filter_map(as_word).collect::<Vec<_>>().join(" "));
        for (at, token) in tokens.iter().enumerate() {
            let next = tokens.get(at + 1);
            match *token {
                Token::Angle(inner) => {
                    let mut name = std::mem::take(&mut words).join(" ");
                    if let Some(surname) = surname.take() {
                        name = format!("{surname}, {name}");
                    }
                    self.has_brackets = true;
                    self.push(inner, name);
                }
                Token::Word(text) | Token::Quoted(text)
                    if text.contains('@')
                        && let Some(Token::Angle(inner)) = next =>
                {
                    self.check_address_as_name(text, inner);
                }
                Token::Word(text) if text.contains('@') => {
                    let after = next.or_else(|| next_piece.first()).and_then(as_word);
                    self.push_bare(&std::mem::take(&mut words), text, after);
                }
                Token::Word(text) if is_filler(text) => {}
                Token::Word(text) | Token::Quoted(text) => words.push(text),
                Token::Comment(text) => comments.push(text),
                Token::Separator(_) => {}
            }
        }
        // The remaining words of a faulty piece are ignored, because it is reported already.
        if self.faults.len() > faults_before {
            return;
        }

        self.read_leftovers(&words, &comments, found_before);
    }

    /// Handles the words and comments that remain at the end of a piece. `found_before` is the
    /// number of addresses in the earlier pieces.
    fn read_leftovers(&mut self, words: &[&str], comments: &[&str], found_before: usize) {
        let joined_words = words.join(" ");
        if self.found.len() > found_before {
            self.name_last_mailbox(joined_words, words, comments);
        } else if let Some(inner) = comments.iter().find(|comment| comment.contains('@')) {
            // Outlook shows `Anna Smith (anna@example.org)`.
            self.push(inner, joined_words);
        } else if !joined_words.is_empty() {
            self.strays.push(joined_words);
        }
    }

    /// Checks an address that stands in the place of a name. Mail programs repeat the address there
    /// if they know no name, but a different one shows that a comma is missing.
    fn check_address_as_name(&mut self, name: &str, address: &str) {
        let Ok(shown) = parse_address(name) else { return };
        if !parse_address(address).is_ok_and(|real| AddrSpec::new(&real).is_same(&shown)) {
            self.faults.push(format!(
                "{} stands where the name of {} belongs; put a comma between them",
                quoted(name),
                quoted(address)
            ));
        }
    }

    /// Uses the words or the comment after an address as its name.
    fn name_last_mailbox(&mut self, joined_words: String, words: &[&str], comments: &[&str]) {
        if let Some(word) = words.iter().find(|word| is_mistyped_address(word)) {
            return self.faults.push(missing_domain_remark(word));
        }
        if let Some(last) = self.found.last_mut()
            && last.name.is_empty()
        {
            last.name =
                if joined_words.is_empty() { comments.join(" ") } else { joined_words.clone() };
        }
        if !joined_words.is_empty() {
            self.unmarked_name = Some(joined_words);
        }
    }

    /// Takes an address without brackets, unless the words around it may be parts of it.
    fn push_bare(&mut self, before: &[&str], text: &str, after: Option<&str>) {
        if let Some(whole) = with_torn_part(before, text, after) {
            return self.faults.push(AddressError::Torn.explain(&whole));
        }
        if !before.is_empty() {
            self.unmarked_name = Some(before.join(" "));
        }
        self.push(text, before.join(" "));
    }

    fn push(&mut self, text: &str, name: String) {
        match parse_address(text) {
            Ok(address) => self.found.push(Mailbox { address, name }),
            Err(error) => self.faults.push(error.explain(text.trim())),
        }
    }
}

/// Returns an address together with the neighbouring word that seems to be a part of it, if any.
///
/// A blank may be a mistyped dot. If `anna smith@example.org` were read as a name and an address,
/// Anna's mail would go to somebody else. The same goes for `A. smith@example.org` and for
/// `Anna Smith@example.org`, whereas `Anna anna@example.org` is accepted as a name and an address.
///
/// The word after the address counts only if the domain has no dot, as in `anna@example org`.
fn with_torn_part(before: &[&str], address: &str, after: Option<&str>) -> Option<String> {
    if let Some(previous) = before.last() {
        let is_capitalized_pair = before.len() == 1 && !address.starts_with(char::is_lowercase);
        if previous.starts_with(char::is_lowercase)
            || previous.ends_with('.')
            || is_capitalized_pair
        {
            return Some(format!("{previous} {address}"));
        }
    }

    let next = after?;
    let has_full_domain = AddrSpec::new(address.trim_end_matches('.')).domain().contains('.');
    if !has_full_domain && next.starts_with(char::is_lowercase) && !next.contains('@') {
        return Some(format!("{address} {next}"));
    }
    None
}

/// Checks an address, and removes what programs put around it.
fn parse_address(text: &str) -> Result<String, AddressError> {
    let text = text.trim();
    let inner = text.strip_circumfix('\'', '\'').unwrap_or(text);
    let address = without_label(inner).trim_end_matches('.');
    if !address.contains('@') {
        return Err(AddressError::NoDomain);
    }
    if address.starts_with(['/', '.', '#', '|']) {
        return Err(AddressError::LeadingPunctuation);
    }
    match mailbox_fault(address) {
        Some(fault) => Err(AddressError::Syntax(fault)),
        None => Ok(address.to_owned()),
    }
}

/// Removes a label such as `mailto:`, `SMTP:` or `To:`, and with it the query of a URL.
fn without_label(text: &str) -> &str {
    let Some((label, _)) = AddrSpec::new(text).local().split_once(':') else { return text };
    if label.is_empty() || !label.bytes().all(|byte| byte.is_ascii_alphabetic()) {
        return text;
    }
    text[label.len() + 1..].split('?').next().unwrap_or_default()
}

fn is_separator(token: &Token<'_>) -> bool {
    matches!(token, Token::Separator(_))
}

fn is_name(token: &Token<'_>) -> bool {
    as_word(token).is_some_and(|word| !word.contains('@') && !is_mistyped_address(word))
}

/// Whether a piece is the first half of `Jones, Ben <ben@example.org>`.
///
/// The piece must consist of plain words, and the next one of given names followed by an address in
/// angle brackets. Only the last word of the surname must not begin in lower case, which allows
/// `van Dijk` but not the user name `root`. If both sides have several words, as in
/// `Anna Smith, Ben Jones <ben@example.org>`, they are two people, and the first lacks an address.
fn is_surname(piece: &[Token<'_>], next: &[Token<'_>]) -> bool {
    let Some(last_word) = piece.last().and_then(as_word) else { return false };
    let given_name_count = next.iter().take_while(|token| is_name(token)).count();
    piece.iter().all(is_name)
        && last_word.starts_with(|c: char| c.is_alphabetic() && !c.is_lowercase())
        && matches!(next.get(given_name_count), Some(Token::Angle(_)))
        && (given_name_count == 1 || given_name_count > 1 && piece.len() == 1)
}

/// Whether a word is a bullet, a number, a label such as `To:`, or joins two addresses.
fn is_filler(word: &str) -> bool {
    let is_bullet = word.chars().all(|c| c.is_ascii_punctuation() || "•·–—".contains(c));
    let is_number = word
        .strip_suffix('.')
        .is_some_and(|number| number.bytes().all(|byte| byte.is_ascii_digit()));
    is_bullet || is_number || word.ends_with(':') || word == "and"
}

fn as_word<'a>(token: &Token<'a>) -> Option<&'a str> {
    match *token {
        Token::Word(word) => Some(word),
        _ => None,
    }
}

fn word_length(text: &str) -> usize {
    text.find(ends_word).unwrap_or(text.len())
}

fn ends_word(c: char) -> bool {
    c.is_whitespace() || ",;|<>()\"".contains(c)
}

const fn closing_delimiter(opening: char) -> Option<char> {
    match opening {
        '<' => Some('>'),
        '(' => Some(')'),
        '[' => Some(']'),
        '"' => Some('"'),
        _ => None,
    }
}

/// Splits a text in linear time. Brackets and quotation marks that are not closed are left out.
fn tokenize(text: &str) -> Vec<Token<'_>> {
    let mut tokens = Vec::new();
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let length = match enclosed_text(rest, first) {
            Some(inner) => push_enclosed(rest, first, inner, &mut tokens),
            None => push_unenclosed(rest, first, &mut tokens),
        };
        rest = &rest[length..];
    }
    tokens
}

/// If the `first` character of `text` is a delimiter that gets closed, returns the text inside.
fn enclosed_text(text: &str, first: char) -> Option<&str> {
    let close = closing_delimiter(first)?;
    let after = &text[first.len_utf8()..];
    // The search also stops at the next opening bracket, which keeps the time linear.
    let end = after.find([first, close])?;
    if after[end..].starts_with(close) { Some(&after[..end]) } else { None }
}

/// Reads the brackets or the quotation at the start of `text`, and returns the bytes consumed.
fn push_enclosed<'a>(
    text: &'a str,
    opening: char,
    inner: &'a str,
    tokens: &mut Vec<Token<'a>>,
) -> usize {
    // Each of the two delimiters takes one byte.
    let mut length = inner.len() + 2;
    let after = &text[length..];
    match opening {
        '<' => tokens.push(Token::Angle(inner)),
        // `Anna [mailto:anna@example.org]` means the same as `Anna <anna@example.org>`.
        '[' if inner.starts_with("mailto:") => tokens.push(Token::Angle(inner)),
        '(' | '[' => tokens.push(Token::Comment(inner)),
        // A quoted local part belongs to the domain after it.
        '"' if after.starts_with('@') => {
            length += word_length(after);
            tokens.push(Token::Word(&text[..length]));
        }
        // Quotes around addresses, as in a cell of CSV, are ignored, unless a `<` follows and makes
        // them a display name. `inner` has no quotation marks, so this recurses only once.
        '"' if inner.contains('@') && !after.trim_start().starts_with('<') => {
            tokens.extend(tokenize(inner));
        }
        '"' if !inner.trim().is_empty() => tokens.push(Token::Quoted(inner.trim())),
        // An empty quotation is skipped.
        _ => {}
    }
    length
}

/// Reads the separator or the word at the start of `text`, and returns the bytes consumed.
fn push_unenclosed<'a>(text: &'a str, first: char, tokens: &mut Vec<Token<'a>>) -> usize {
    if matches!(first, ',' | ';' | '|' | '\t' | '\n') {
        tokens.push(Token::Separator(first));
        return first.len_utf8();
    }
    // Blanks and unmatched delimiters are skipped.
    if closing_delimiter(first).is_some() || ends_word(first) {
        return first.len_utf8();
    }
    let word = &text[..word_length(text)];
    // Google Contacts separates the values of a cell by three colons.
    tokens.push(if word == ":::" { Token::Separator(';') } else { Token::Word(word) });
    word.len()
}
