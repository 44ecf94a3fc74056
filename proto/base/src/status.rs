//! Enhanced status codes (RFC 3463; registry: RFC 5248), which tell programs why a message was not
//! delivered.

use std::fmt;

/// A code like `5.1.1`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Status {
    /// 2: success; 4: temporary failure; 5: permanent failure.
    class: u8,
    subject: u16,
    detail: u16,
}

impl Status {
    pub const SUCCESS: Self = Self::new(2, 0, 0);
    /// Permanent failure without a known reason.
    pub const UNDEFINED: Self = Self::new(5, 0, 0);
    /// The mailbox does not exist.
    pub const UNKNOWN_USER: Self = Self::new(5, 1, 1);
    /// The domain does not exist, or accepts no mail.
    pub const BAD_DOMAIN: Self = Self::new(5, 1, 2);
    /// The address is malformed.
    pub const BAD_SYNTAX: Self = Self::new(5, 1, 3);
    /// The sender is not a valid address.
    pub const BAD_SENDER: Self = Self::new(5, 1, 7);
    /// The application that has sent the message may not write to this address. No RFC has a code for
    /// that, and no router or server of ours gives this one for another reason.
    pub const SUPPRESSED: Self = Self::new(5, 1, 99);
    /// The address has passed to another person since the message was accepted.
    pub const OWNER_CHANGED: Self = Self::new(4, 2, 1);
    /// A mailing list cannot be expanded.
    pub const LIST: Self = Self::new(5, 2, 4);
    /// A failure of this system, or of a program on it, without a more specific code.
    pub const SYSTEM: Self = Self::new(5, 3, 0);
    /// The destination accepts no mail at the moment.
    pub const NOT_ACCEPTING: Self = Self::new(4, 3, 2);
    /// The message, or a part of it, is too large.
    pub const TOO_LARGE: Self = Self::new(5, 3, 4);
    /// A table or the policy contains an error.
    pub const CONFIGURATION: Self = Self::new(5, 3, 5);
    /// A network failure without a more specific code.
    pub const NETWORK: Self = Self::new(4, 4, 0);
    /// The host did not accept a connection.
    pub const NO_ANSWER: Self = Self::new(4, 4, 1);
    /// The connection was lost, or the host stopped answering.
    pub const BAD_CONNECTION: Self = Self::new(4, 4, 2);
    /// A DNS lookup failed.
    pub const DIRECTORY: Self = Self::new(4, 4, 3);
    /// No router accepted the address.
    pub const UNROUTEABLE: Self = Self::new(5, 4, 4);
    /// The message or its address loops.
    pub const LOOP: Self = Self::new(5, 4, 6);
    /// The message has been in the queue for too long.
    pub const EXPIRED: Self = Self::new(4, 4, 7);
    /// The content of the message cannot be used.
    pub const CONTENT: Self = Self::new(5, 6, 0);
    /// The host does not accept the content as it is, and we do not convert it.
    pub const NO_CONVERSION: Self = Self::new(5, 6, 3);
    /// The policy refuses the message.
    pub const REFUSED: Self = Self::new(5, 7, 1);
    /// The host does not offer the required encryption.
    pub const NO_TLS: Self = Self::new(4, 7, 4);
    /// No host offers the protection that the sender demands (RFC 8689 §4.2.1).
    pub const NO_REQUIRETLS: Self = Self::new(5, 7, 30);
    /// The host does not accept addresses or header fields in UTF-8 (RFC 6531 §3.5).
    pub const NO_UTF8: Self = Self::new(4, 6, 7);

    const fn new(class: u8, subject: u16, detail: u16) -> Self {
        Self { class, subject, detail }
    }

    /// Whether sending the same message again is pointless.
    #[must_use]
    pub fn is_permanent(self) -> bool {
        self.class == 5
    }

    /// Returns the second and the third number.
    #[must_use]
    pub const fn subject_and_detail(self) -> (u16, u16) {
        (self.subject, self.detail)
    }

    /// Returns a copy of this code with its class replaced.
    #[must_use]
    pub fn in_class(self, class: u8) -> Self {
        Self { class, ..self }
    }

    /// Parses a code without any text around it.
    #[must_use]
    pub fn parse(word: &str) -> Option<Self> {
        let mut parts = word.split('.');
        let class = parse_number(parts.next()?)?;
        let subject = parse_number(parts.next()?)?;
        let detail = parse_number(parts.next()?)?;
        if parts.next().is_some() {
            return None;
        }
        Some(Self { class: valid_class(class.into())?, subject, detail })
    }

    /// Splits off the code at the start of a text.
    #[must_use]
    pub fn split(text: &str) -> (Option<Self>, &str) {
        if !text.starts_with(|first: char| first.is_ascii_digit()) {
            return (None, text);
        }
        let (word, rest) = text.split_once(' ').unwrap_or((text, ""));
        match Self::parse(word) {
            Some(status) => (Some(status), rest),
            None => (None, text),
        }
    }

    /// Finds the first code in free text, such as the output of a program.
    #[must_use]
    pub fn find(text: &str) -> Option<Self> {
        Self::find_all(text).next()
    }

    fn find_all(text: &str) -> impl Iterator<Item = Self> {
        // Servers write `550 5.1.1 …`, `550 #5.1.0 …` and `550 … (#5.1.1)`.
        let words = text.split([' ', ':', '(', ')', ';', ',']);
        words.filter_map(|word| Self::parse(word.strip_prefix('#').unwrap_or(word)))
    }

    /// Returns the code as one number, such as 5001001 for `5.1.1`.
    #[must_use]
    pub fn to_number(self) -> u32 {
        u32::from(self.class) * 1_000_000 + u32::from(self.subject) * 1_000 + u32::from(self.detail)
    }

    /// Reverses [`Self::to_number`].
    #[must_use]
    pub fn from_number(number: u32) -> Option<Self> {
        let class = valid_class(number / 1_000_000)?;
        Some(Self::new(class, (number / 1_000 % 1_000) as u16, (number % 1_000) as u16))
    }

    /// Returns the code in the text of a server's reply. If there is none, derives one from the
    /// three-digit code (RFC 5321 §4.2.3).
    #[must_use]
    pub fn of_reply(code: u16, text: &str, about_recipient: bool) -> Self {
        let class = (code / 100 % 10) as u8;
        // Both codes must have the same class (RFC 2034 §4). Other numbers with dots are versions
        // and the like.
        if let Some(status) = Self::find_all(text).find(|status| status.class == class) {
            return status;
        }

        // Map the last two digits of the reply code. For a recipient, 550 means that the mailbox is
        // unavailable, 551 that the user has moved, and 553 that the mailbox name is invalid.
        let (subject, detail) = match code % 100 {
            50 if about_recipient && class == 5 => (2, 0),
            51 if about_recipient => (1, 6),
            // For a recipient: mailbox full. For a message: too big for the server (RFC 1870 §6.2).
            52 if about_recipient && class == 5 => (2, 2),
            52 if class == 5 => (3, 4),
            53 if about_recipient => (1, 3),
            _ => (0, 0),
        };
        Self { class, subject, detail }
    }
}

/// Parses one of the three numbers of a code, which has one to three digits.
fn parse_number(text: &str) -> Option<u16> {
    if text.len() > 3 || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    text.parse().ok()
}

fn valid_class(number: u32) -> Option<u8> {
    u8::try_from(number).ok().filter(|class| matches!(class, 2 | 4 | 5))
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.class, self.subject, self.detail)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_read_and_written() {
        for (text, code) in [
            ("5.1.10", Some("5.1.10")),
            ("4.4.7", Some("4.4.7")),
            ("3.1.1", None),
            ("5.1", None),
            ("5.1.1.1", None),
            ("5..1", None),
            ("5.1.1000", None),
            ("+5.1.1", None),
        ] {
            assert_eq!(Status::parse(text).map(|s| s.to_string()).as_deref(), code, "{text}");
            let number = Status::parse(text).map_or(0, Status::to_number);
            assert_eq!(Status::from_number(number), Status::parse(text), "{text}");
        }
        assert_eq!(Status::split("5.1.1 gone"), (Some(Status::UNKNOWN_USER), "gone"));
        assert_eq!(Status::split("gone 5.1.1"), (None, "gone 5.1.1"));
    }

    #[test]
    fn replies_without_enhanced_code_get_one() {
        let of = |reply: &str, about_recipient| {
            Status::of_reply(reply[..3].parse().unwrap(), &reply[3..], about_recipient).to_string()
        };
        for (reply, to_recipient, to_message) in [
            ("550 #5.1.0 Address rejected.", "5.1.0", "5.1.0"),
            ("550 no mailbox here by that name. (#5.1.1)", "5.1.1", "5.1.1"),
            ("550 mailbox unavailable", "5.2.0", "5.0.0"),
            ("552 filter 4.2.1", "5.2.2", "5.3.4"),
            ("452 later", "4.0.0", "4.0.0"),
            ("554", "5.0.0", "5.0.0"),
        ] {
            assert_eq!(of(reply, true), to_recipient, "{reply}");
            assert_eq!(of(reply, false), to_message, "{reply}");
        }
    }
}
