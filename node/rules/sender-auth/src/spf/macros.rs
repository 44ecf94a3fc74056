//! Domain names with macros (RFC 7208 §7).
//!
//! A [`DomainSpec`] is parsed into literal text and macros, and expanded for each check. A macro
//! splits the value of its variable at delimiters, may reverse the parts and drop some, and joins
//! them with dots. For the client 192.0.2.1, `%{ir}.example` becomes `1.2.0.192.example`.

use std::{fmt::Write as _, net::IpAddr};

use crate::{
    name::{self, NAME_BYTES_MAX},
    tags,
};

/// A longer `domain-spec` is an error. This bounds the size of its expansion.
const SPEC_BYTES_MAX: usize = 1024;

/// The values of macros that stay the same during a check.
#[derive(Clone, Copy)]
pub(super) struct Sender<'a> {
    pub(super) client: IpAddr,
    pub(super) helo: &'a str,
    pub(super) local: &'a str,
    pub(super) domain: &'a str,
}

/// A `domain-spec`: a domain name that may contain macros.
pub(super) struct DomainSpec<'a>(Vec<Piece<'a>>);

enum Piece<'a> {
    Literal(&'a str),
    /// The text that `%%`, `%_` or `%-` stands for.
    Escape(&'static str),
    Macro(Macro<'a>),
}

struct Macro<'a> {
    variable: Variable,
    is_url_escaped: bool,
    /// The number of parts to keep, from the right: `%{d2}` turns `a.b.c` into `b.c`.
    parts_max: Option<usize>,
    is_reversed: bool,
    delimiters: &'a str,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Variable {
    Sender,
    LocalPart,
    SenderDomain,
    Domain,
    Address,
    ClientName,
    Family,
    Helo,
    /// `c`, `r` and `t`, which only explanations may use.
    ForExplanations,
}

/// Tells whether a text is valid as the value of an unknown modifier.
pub(super) fn is_macro_string(text: &str) -> bool {
    parse_pieces(text).is_some()
}

impl<'a> DomainSpec<'a> {
    pub(super) fn parse(text: &'a str) -> Option<Self> {
        if text.len() > SPEC_BYTES_MAX {
            return None;
        }
        let spec = Self(parse_pieces(text)?);
        let has_valid_end = match spec.0.last()? {
            Piece::Literal(end) => ends_with_top_level_domain(end),
            Piece::Escape(_) | Piece::Macro(_) => true,
        };
        if !has_valid_end || spec.uses(Variable::ForExplanations) {
            return None;
        }
        Some(spec)
    }

    /// Tells whether the expansion needs the validated name of the client, which costs queries.
    pub(super) fn needs_client_name(&self) -> bool {
        self.uses(Variable::ClientName)
    }

    fn uses(&self, variable: Variable) -> bool {
        self.0
            .iter()
            .any(|piece| matches!(piece, Piece::Macro(macro_use) if macro_use.variable == variable))
    }

    /// Returns the name in lower case. If it is too long, it loses labels on the left.
    pub(super) fn expand(&self, sender: &Sender<'_>, domain: &str, client_name: &str) -> String {
        let mut text = String::new();
        for piece in &self.0 {
            match piece {
                Piece::Literal(literal) => text.push_str(literal),
                Piece::Escape(literal) => text.push_str(literal),
                Piece::Macro(macro_use) => {
                    let value = macro_use.variable.value(sender, domain, client_name);
                    macro_use.write(&value, &mut text);
                }
            }
        }
        let text = name::normalized(&text);
        if text.len() <= NAME_BYTES_MAX {
            return text;
        }
        name::parents(&text).find(|name| name.len() <= NAME_BYTES_MAX).unwrap_or("").to_owned()
    }
}

fn ends_with_top_level_domain(literal: &str) -> bool {
    let without_root = literal.strip_suffix('.').unwrap_or(literal);
    let Some((_, top_label)) = without_root.rsplit_once('.') else { return false };
    is_top_label(top_label)
}

fn is_top_label(label: &str) -> bool {
    label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
        && !label.chars().all(|c| c.is_ascii_digit())
        && !label.starts_with('-')
        && !label.ends_with('-')
}

fn parse_pieces(mut text: &str) -> Option<Vec<Piece<'_>>> {
    let mut pieces = Vec::new();
    while !text.is_empty() {
        let (piece, rest) = first_piece(text)?;
        pieces.push(piece);
        text = rest;
    }
    Some(pieces)
}

/// Parses the piece at the start of `text`, and returns it with the rest.
fn first_piece(text: &str) -> Option<(Piece<'_>, &str)> {
    let Some(escaped) = text.strip_prefix('%') else {
        let (literal, rest) = text.split_at(text.find('%').unwrap_or(text.len()));
        return Some((Piece::Literal(literal), rest));
    };
    let (kind, rest) = escaped.split_at_checked(1)?;
    match kind {
        "%" => Some((Piece::Escape("%"), rest)),
        "_" => Some((Piece::Escape(" "), rest)),
        "-" => Some((Piece::Escape("%20"), rest)),
        "{" => {
            let (inside, rest) = rest.split_once('}')?;
            Some((Piece::Macro(Macro::parse(inside)?), rest))
        }
        _ => None,
    }
}

impl<'a> Macro<'a> {
    /// Parses the text between the braces, such as `l2r-`: a letter, and then optionally a number
    /// of parts, `r` for reversal, and delimiters.
    fn parse(text: &'a str) -> Option<Self> {
        let (letter, rest) = text.split_at_checked(1)?;
        let letter = letter.bytes().next()?;
        let variable = Variable::from_letter(letter)?;

        let (digits, rest) = rest.split_at(rest.bytes().take_while(u8::is_ascii_digit).count());
        let parts =
            tags::parse_number(digits.as_bytes()).and_then(|parts| usize::try_from(parts).ok());
        let after_reverse_flag = rest.strip_prefix(['r', 'R']);
        let delimiters = after_reverse_flag.unwrap_or(rest);
        if parts == Some(0) || !delimiters.chars().all(|c| ".-+,/_=".contains(c)) {
            return None;
        }
        Some(Self {
            variable,
            is_url_escaped: letter.is_ascii_uppercase(),
            parts_max: parts,
            is_reversed: after_reverse_flag.is_some(),
            delimiters: if delimiters.is_empty() { "." } else { delimiters },
        })
    }

    /// Applies the transformers of the macro to `value`, and appends the result to `text`.
    fn write(&self, value: &str, text: &mut String) {
        let mut parts: Vec<&str> = value.split(|c| self.delimiters.contains(c)).collect();
        if self.is_reversed {
            parts.reverse();
        }
        let dropped = self.parts_max.map_or(0, |max| parts.len().saturating_sub(max));
        let value = parts[dropped..].join(".");
        if self.is_url_escaped {
            write_url_escaped(&value, text);
        } else {
            text.push_str(&value);
        }
    }
}

fn write_url_escaped(value: &str, text: &mut String) {
    for byte in value.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            text.push(char::from(byte));
        } else {
            _ = write!(text, "%{byte:02X}");
        }
    }
}

impl Variable {
    const fn from_letter(letter: u8) -> Option<Self> {
        let variable = match letter.to_ascii_lowercase() {
            b's' => Self::Sender,
            b'l' => Self::LocalPart,
            b'o' => Self::SenderDomain,
            b'd' => Self::Domain,
            b'i' => Self::Address,
            b'p' => Self::ClientName,
            b'v' => Self::Family,
            b'h' => Self::Helo,
            b'c' | b'r' | b't' => Self::ForExplanations,
            _ => return None,
        };
        Some(variable)
    }

    fn value(self, sender: &Sender<'_>, domain: &str, client_name: &str) -> String {
        match self {
            Self::Sender => format!("{}@{}", sender.local, sender.domain),
            Self::LocalPart => sender.local.to_owned(),
            Self::SenderDomain => sender.domain.to_owned(),
            Self::Domain => domain.to_owned(),
            Self::Address => dotted_address(sender.client),
            Self::ClientName => client_name.to_owned(),
            Self::Family if sender.client.is_ipv4() => "in-addr".to_owned(),
            Self::Family => "ip6".to_owned(),
            Self::Helo => sender.helo.to_owned(),
            Self::ForExplanations => String::new(),
        }
    }
}

fn dotted_address(client: IpAddr) -> String {
    match client {
        IpAddr::V4(address) => address.to_string(),
        IpAddr::V6(address) => {
            // An IPv6 address is written as 32 hexadecimal digits with dots between them.
            let nibbles = format!("{:032x}", address.to_bits());
            nibbles.chars().map(String::from).collect::<Vec<_>>().join(".")
        }
    }
}
