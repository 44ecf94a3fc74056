//! The words by which the index finds lines: hashes of addresses, domains, users and ids.
//!
//! Lines are not parsed for this, which would take ten times as long. So a line may have more
//! tokens than it should, and a search must test each line that it gets.

use memchr::{memchr_iter, memchr3, memmem};

use crate::event::Id;

const FNV_OFFSET_BASIS: u32 = 0x811c_9dc5;
const FNV_PRIME: u32 = 0x0100_0193;

/// The kind of an event is within this many bytes from the start of its line.
const KIND_WITHIN_BYTES: usize = 100;

/// The role of a word in a line. Its value is part of the hash.
#[derive(Clone, Copy)]
#[repr(u8)]
enum WordKind {
    Address = b'@',
    Domain = b'd',
    User = b'u',
    MessageId = b'm',
    /// The queue id in a delivery or a deferral.
    AttemptId = b'a',
    /// The queue id in any other event.
    QueueId = b'i',
}

/// The hash of a word. It is never stored on disk, so it may change between versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Token(u32);

impl Token {
    /// Returns the token of an address in all its spellings, and with any suffix after `+`, `-` or
    /// `_`.
    #[must_use]
    pub fn address(address: &str) -> Option<Self> {
        let address = address.as_bytes();
        let at = memchr_iter(b'@', address).next_back()?;
        let [token, _domain] = address_tokens(address, at);
        Some(token)
    }

    /// Returns the token that all addresses in a domain have.
    #[must_use]
    pub fn domain(domain: &str) -> Self {
        let [_address, token] = address_tokens(format!("@{domain}").as_bytes(), 0);
        token
    }

    /// Returns the token of the lines about a user who has logged in.
    #[must_use]
    pub fn user(name: &str) -> Self {
        Self::hash(WordKind::User, &[leading_word(name.as_bytes())])
    }

    /// Returns the token of a Message-ID, with or without its angle brackets.
    #[must_use]
    pub fn message_id(text: &str) -> Self {
        Self::from_message_id_bytes(text.as_bytes())
    }

    fn from_message_id_bytes(text: &[u8]) -> Self {
        let start = text.iter().position(|byte| !b"< ".contains(byte)).unwrap_or(0);
        Self::hash(WordKind::MessageId, &[leading_word(&text[start..])])
    }

    /// Returns the token of the arrival of a message, or `None` if the text cannot be a queue id.
    #[must_use]
    pub fn of_message(id: &str) -> Option<Self> {
        Some(Self::queue_id(Id::new(id)?))
    }

    /// Returns the token of a message's lines other than its deliveries and deferrals.
    pub(crate) fn queue_id(id: Id) -> Self {
        Self::hash(WordKind::QueueId, &[id.as_str().as_bytes()])
    }

    /// Returns the token of a message's deliveries and deferrals. They have their own token,
    /// because a post to a list has thousands of them.
    pub(crate) fn attempt_id(id: Id) -> Self {
        Self::hash(WordKind::AttemptId, &[id.as_str().as_bytes()])
    }

    /// Hashes a word with FNV-1a, ignoring case. Bytes beyond ASCII are left out, because their
    /// case is not folded here. `kind` keeps equal words of different fields apart.
    fn hash(kind: WordKind, parts: &[&[u8]]) -> Self {
        let mut hash = FNV_OFFSET_BASIS ^ kind as u32;
        for part in parts {
            for byte in *part {
                if byte.is_ascii() {
                    hash ^= u32::from(byte.to_ascii_lowercase());
                    hash = hash.wrapping_mul(FNV_PRIME);
                }
            }
        }
        Self(hash)
    }
}

/// Finds the tokens in lines.
pub(crate) struct Tokenizer {
    user: memmem::Finder<'static>,
    message_id: memmem::Finder<'static>,
    attempt: memmem::Finder<'static>,
}

impl Tokenizer {
    pub(crate) fn new() -> Self {
        Self {
            user: memmem::Finder::new(b"\"authenticated\":\""),
            message_id: memmem::Finder::new(b"\"message_id\":\""),
            // This matches both `delivery` and `deferral`.
            attempt: memmem::Finder::new(b"\"event\":\"de"),
        }
    }

    /// Whether a line is a delivery or a deferral.
    fn is_attempt(&self, line: &[u8]) -> bool {
        self.attempt.find(&line[..line.len().min(KIND_WITHIN_BYTES)]).is_some()
    }

    /// Adds the tokens of a line.
    pub(crate) fn add(&self, line: &[u8], tokens: &mut Vec<Token>) {
        for at in memchr_iter(b'@', line) {
            tokens.extend(address_tokens(line, at));
        }
        let is_attempt = self.is_attempt(line);
        if let Some(id) = Id::find_in_line(line) {
            tokens.push(if is_attempt { Token::attempt_id(id) } else { Token::queue_id(id) });
        }
        if is_attempt {
            return;
        }

        if let Some(name) = text_after(&self.user, line) {
            tokens.push(Token::hash(WordKind::User, &[leading_word(name)]));
        }
        if let Some(message_id) = text_after(&self.message_id, line) {
            tokens.push(Token::from_message_id_bytes(message_id));
        }
    }
}

/// Returns the rest of a line after the name of a member.
fn text_after<'a>(name: &memmem::Finder<'_>, line: &'a [u8]) -> Option<&'a [u8]> {
    let start = name.find(line)? + name.needle().len();
    Some(&line[start..])
}

/// Selects the lines that have one of some tokens.
pub(crate) struct TokenFilter<'a> {
    wanted: &'a [Token],
    tokenizer: Tokenizer,
    line_tokens: Vec<Token>,
}

impl<'a> TokenFilter<'a> {
    pub(crate) fn new(wanted: &'a [Token]) -> Self {
        Self { wanted, tokenizer: Tokenizer::new(), line_tokens: Vec::new() }
    }

    pub(crate) fn passes(&mut self, line: &[u8]) -> bool {
        self.line_tokens.clear();
        self.tokenizer.add(line, &mut self.line_tokens);
        self.wanted.iter().any(|token| self.line_tokens.contains(token))
    }

    /// Whether a line is a delivery or a deferral that has none of the tokens.
    pub(crate) fn is_unmatched_attempt(&mut self, line: &[u8]) -> bool {
        self.tokenizer.is_attempt(line) && !self.passes(line)
    }
}

/// Whether a byte can neither end a word, nor be written differently in JSON.
const fn is_word_byte(byte: u8) -> bool {
    byte > b' ' && !matches!(byte, b'"' | b'\\' | b'<' | b'>')
}

/// Returns a text up to its first byte that fails [`is_word_byte`].
fn leading_word(text: &[u8]) -> &[u8] {
    &text[..text.iter().position(|byte| !is_word_byte(*byte)).unwrap_or(text.len())]
}

fn is_punycode(label: &[u8]) -> bool {
    const PREFIX: &[u8] = b"xn--";
    label.get(..PREFIX.len()).is_some_and(|start| start.eq_ignore_ascii_case(PREFIX))
}

/// Returns the tokens of the address and of the domain whose `@` is at a position.
fn address_tokens(text: &[u8], at: usize) -> [Token; 2] {
    let start = text[..at].iter().rposition(|byte| !is_word_byte(*byte) || *byte == b'@');
    let local = &text[start.map_or(0, |start| start + 1)..at];
    let local = &local[..memchr3(b'+', b'-', b'_', local).unwrap_or(local.len())];

    let rest = &text[at + 1..];
    // In an account id, `/` and a time may follow the address.
    let end = rest.iter().position(|byte| !is_word_byte(*byte) || matches!(byte, b'@' | b'/'));
    let domain = &rest[..end.unwrap_or(rest.len())];
    let domain = domain.strip_suffix(b".").unwrap_or(domain);

    // An international domain has two spellings, so all such domains share one token.
    let is_international =
        !domain.is_ascii() || domain.split(|byte| *byte == b'.').any(is_punycode);
    let domain = if is_international { b"" } else { domain };
    [
        Token::hash(WordKind::Address, &[local, b"@", domain]),
        Token::hash(WordKind::Domain, &[domain]),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn has(member: &str, value: &str, token: Token) -> bool {
        let line = format!("{{\"{member}\":{}}}", serde_json::to_string(value).unwrap());
        let mut tokens = Vec::new();
        Tokenizer::new().add(line.as_bytes(), &mut tokens);
        tokens.contains(&token)
    }

    #[test]
    fn lines_have_the_tokens_of_all_spellings() {
        for (logged, asked) in [
            ("Anna+shop@A.example.", "anna@a.example"),
            ("anna-shop@a.example", "anna@a.example"),
            ("anna@a.example/1700000000000", "anna@a.example"),
            ("anna@Bücher.example", "anna@xn--bcher-kva.example"),
            ("SEÁN@a.example", "seán@a.example"),
            ("\"a b@c\\\\\"@a.example", "\"a b@c\\\\\"@a.example"),
        ] {
            assert!(has("sender", logged, Token::address(asked).unwrap()), "{logged}");
        }
        assert!(!has("sender", "hanna@a.example", Token::address("anna@a.example").unwrap()));
        assert!(has("sender", "anna@A.example", Token::domain("a.example")));
        assert!(has("authenticated", "UNIT\\Anna", Token::user("unit\\anna")));
        assert!(has("message_id", " <1.2@x>", Token::message_id("1.2@x")));
    }
}
