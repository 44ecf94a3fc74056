//! The codes of a refusal: reply code (RFC 5321 §4.2) and enhanced status code (RFC 3463).

use std::fmt;

/// An enhanced status code such as `5.7.1` (RFC 3463; registry: RFC 5248).
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Enhanced {
    text: [u8; Self::BYTES_MAX],
    length: u8,
}

/// Whether a refusal is temporary or permanent: the first digit of both codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// The refusal is temporary.
    Later = 4,
    /// The refusal is permanent.
    Never = 5,
}

/// The codes that a rule, or the text of a refusal, specifies. A missing one gets its default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Codes {
    pub reply: Option<u16>,
    pub enhanced: Option<Enhanced>,
}

impl Enhanced {
    const BYTES_MAX: usize = "5.999.999".len();

    /// Creates a code from a text that is known to be valid.
    pub const fn new(code: &str) -> Self {
        let code = code.as_bytes();
        let mut text = [0; Self::BYTES_MAX];
        let mut length = 0;
        while length < code.len() && length < Self::BYTES_MAX {
            text[length] = code[length];
            length += 1;
        }
        Self { text, length: length as u8 }
    }

    /// Parses a text that must be exactly one code of class 4 or 5.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('.');
        let is_valid = matches!(parts.next(), Some("4" | "5"))
            && parts.next().is_some_and(is_sub_code)
            && parts.next().is_some_and(is_sub_code)
            && parts.next().is_none();
        if is_valid { Some(Self::new(text)) } else { None }
    }

    /// Finds the first code of class 4 or 5 in a text.
    pub fn find(text: &str) -> Option<Self> {
        text.split_whitespace().find_map(Self::parse)
    }

    pub fn as_str(&self) -> &str {
        // The bytes come from a `str`. They can end within a character only if the text was not a
        // valid code.
        str::from_utf8(&self.text[..usize::from(self.length)]).unwrap_or_default()
    }

    fn class(&self) -> Option<Class> {
        match self.text[0] {
            b'4' => Some(Class::Later),
            b'5' => Some(Class::Never),
            _ => None,
        }
    }

    /// Returns the same code as a temporary or permanent failure.
    #[must_use]
    pub fn of_class(mut self, class: Class) -> Self {
        self.text[0] = b'0' + class as u8;
        self
    }
}

impl fmt::Debug for Enhanced {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl Codes {
    pub const fn of(enhanced: Enhanced) -> Self {
        Self { reply: None, enhanced: Some(enhanced) }
    }

    /// Parses `550 5.1.1`, `550` or `5.1.1`.
    pub fn parse(text: &str) -> Option<Self> {
        let words: Vec<&str> = text.split_whitespace().collect();
        let codes = match words.as_slice() {
            [one] => match parse_reply_code(one) {
                Some(reply) => Self { reply: Some(reply), enhanced: None },
                None => Self::of(Enhanced::parse(one)?),
            },
            [reply, enhanced] => Self {
                reply: Some(parse_reply_code(reply)?),
                enhanced: Some(Enhanced::parse(enhanced)?),
            },
            _ => return None,
        };
        // Refuse two codes whose classes disagree.
        codes.class().map(|_| codes)
    }

    /// Splits off the codes at the start of a text, as Exim does: `550 5.1.1 text` or `550 text`.
    pub fn split(text: &str) -> Option<(Self, &str)> {
        let (first, rest) = split_first_word(text);
        let reply = parse_reply_code(first)?;
        let (second, after_codes) = split_first_word(rest);
        if let Some(enhanced) = Enhanced::parse(second) {
            let codes = Self { reply: Some(reply), enhanced: Some(enhanced) };
            // Two codes whose classes disagree are not split off.
            return codes.class().map(|_| (codes, after_codes));
        }
        if !is_refusal(reply) {
            return None;
        }
        Some((Self { reply: Some(reply), enhanced: None }, rest))
    }

    /// Returns `None` if there is no code, or if the two codes disagree.
    pub fn class(&self) -> Option<Class> {
        let reply = self.reply.map(|reply| if reply < 500 { Class::Later } else { Class::Never });
        let enhanced = self.enhanced.and_then(|enhanced| enhanced.class());
        if reply.is_some() && enhanced.is_some() && reply != enhanced {
            return None;
        }
        reply.or(enhanced)
    }

    /// Fills missing codes from `other`.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self { reply: self.reply.or(other.reply), enhanced: self.enhanced.or(other.enhanced) }
    }

    /// Adapts the codes to a refusal of this class: drops a reply code of the other class, and
    /// changes the first digit of the enhanced code.
    #[must_use]
    pub fn of_class(self, class: Class) -> Self {
        Self {
            reply: self.reply.filter(|reply| reply / 100 == class as u16),
            enhanced: self.enhanced.map(|enhanced| enhanced.of_class(class)),
        }
    }
}

fn split_first_word(text: &str) -> (&str, &str) {
    text.split_once(char::is_whitespace).unwrap_or((text, ""))
}

/// Whether `part` can be the subject or the detail of an enhanced code.
fn is_sub_code(part: &str) -> bool {
    (1..=3).contains(&part.len()) && part.bytes().all(|digit| digit.is_ascii_digit())
}

/// Parses a reply code from 400 to 599.
fn parse_reply_code(word: &str) -> Option<u16> {
    if word.len() != 3 || !word.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    word.parse().ok().filter(|code| (400..600).contains(code))
}

/// Whether servers use this code to refuse mail. A text that begins with another number, such as
/// 500, is treated as plain text.
fn is_refusal(reply: u16) -> bool {
    matches!(reply, 421 | 450 | 451 | 452 | 454 | 521 | 530 | 535 | 550..=556 | 571)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn codes(reply: u16, enhanced: &str) -> Codes {
        Codes { reply: Some(reply).filter(|code| *code > 0), enhanced: Enhanced::parse(enhanced) }
    }

    #[test]
    fn codes_are_parsed() {
        for (text, expected) in [
            ("550 5.1.1", codes(550, "5.1.1")),
            ("554", codes(554, "")),
            ("5.7.999", codes(0, "5.7.999")),
        ] {
            assert_eq!(Codes::parse(text), Some(expected), "{text}");
        }
        for bad in
            ["", "55", "250", "2.1.5", "5.1", "5.1.1.1", "5.1.1000", "550 4.1.1", "550 x", "x"]
        {
            assert_eq!(Codes::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn codes_are_split_off_a_text() {
        for (text, expected) in [
            ("550 5.1.1 Who?", Some((codes(550, "5.1.1"), "Who?"))),
            ("500 5.5.1 No", Some((codes(500, "5.5.1"), "No"))),
            ("550 Who?", Some((codes(550, ""), "Who?"))),
            ("550 5.1.1", Some((codes(550, "5.1.1"), ""))),
            ("500 is too much", None),
            ("550 4.1.1 Who?", None),
            ("250 fine", None),
            ("5.1.1 Who?", None),
            ("", None),
        ] {
            assert_eq!(Codes::split(text), expected, "{text}");
        }
        assert_eq!(Enhanced::find("RCPT: 550 5.2.1 x"), Enhanced::parse("5.2.1"));
        assert_eq!(Enhanced::find("at 5.6.7.8 or 2.0.0"), None);
    }

    #[test]
    fn codes_follow_the_class_of_the_refusal() {
        let known = codes(550, "5.1.10");
        assert_eq!(known.of_class(Class::Never), known);
        assert_eq!(known.of_class(Class::Later), codes(0, "4.1.10"));
    }
}
