//! Enhanced status codes (RFC 3463; registry: RFC 5248), which tell programs why a message was not
//! delivered.

use std::fmt;

/// A code like `5.1.1`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
    /// A mailing list cannot be expanded.
    pub const LIST: Self = Self::new(5, 2, 4);
    /// A failure of this system, or of a program on it, without a more specific code.
    pub const SYSTEM: Self = Self::new(5, 3, 0);
    /// The destination accepts no mail at the moment.
    pub const NOT_ACCEPTING: Self = Self::new(4, 3, 2);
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

    /// The same subject and detail in another class.
    #[must_use]
    pub fn in_class(self, class: u8) -> Self {
        Self { class, ..self }
    }

    /// Parses a code without any text around it.
    #[must_use]
    pub fn parse(word: &str) -> Option<Self> {
        let mut parts = word.split('.').map(|part| {
            let digits = (1..=3).contains(&part.len()) && part.bytes().all(|b| b.is_ascii_digit());
            digits.then(|| part.parse::<u16>().ok()).flatten()
        });
        let (class, subject, detail) = (parts.next()??, parts.next()??, parts.next()??);
        let class = u8::try_from(class).ok().filter(|class| matches!(class, 2 | 4 | 5))?;
        parts.next().is_none().then_some(Self { class, subject, detail })
    }

    /// Splits off the code at the start of a text.
    #[must_use]
    pub fn split(text: &str) -> (Option<Self>, &str) {
        let (word, rest) = text.split_once(' ').unwrap_or((text, ""));
        match Self::parse(word) {
            Some(status) => (Some(status), rest),
            None => (None, text),
        }
    }

    /// Finds the first code in free text, such as the output of a program.
    #[must_use]
    pub fn find(text: &str) -> Option<Self> {
        Self::all(text).next()
    }

    fn all(text: &str) -> impl Iterator<Item = Self> {
        // Servers write `550 5.1.1 …`, `550 #5.1.0 …` and `550 … (#5.1.1)`.
        let words = text.split([' ', ':', '(', ')', ';', ',']);
        words.filter_map(|word| Self::parse(word.strip_prefix('#').unwrap_or(word)))
    }

    /// Returns the code for one of our descriptions of a failure: from the server's reply if it
    /// quotes one, else from the start of the text.
    #[must_use]
    pub fn of_answer(text: &str) -> Option<Self> {
        let Some(reply) = reply_in(text) else { return Self::split(text).0 };
        let about_recipient = text[..text.len() - reply.len()].contains(" RCPT ");
        Some(Self::of_reply(reply, about_recipient))
    }

    /// Returns the code in a server's reply. If there is none, derives one from the three-digit
    /// code (RFC 5321 §4.2.3).
    fn of_reply(reply: &str, about_recipient: bool) -> Self {
        let class = reply.bytes().next().map_or(5, |digit| digit.wrapping_sub(b'0'));
        // Both codes must have the same class (RFC 2034 §4). Other numbers with dots are versions
        // and the like.
        if let Some(status) = Self::all(reply).find(|status| status.class == class) {
            return status;
        }
        let (subject, detail) = match (reply.get(1..3), about_recipient) {
            (Some("50"), true) if class == 5 => (2, 0),
            (Some("51"), true) => (1, 6),
            // For a recipient: mailbox full. For a message: too big for the server (RFC 1870 §6.2).
            (Some("52"), true) if class == 5 => (2, 2),
            (Some("52"), false) if class == 5 => (3, 4),
            (Some("53"), true) => (1, 3),
            _ => (0, 0),
        };
        Self { class, subject, detail }
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.class, self.subject, self.detail)
    }
}

/// Finds the server's reply in one of our texts, which describes the failure before it quotes the
/// reply.
#[must_use]
pub fn reply_in(text: &str) -> Option<&str> {
    let is_reply = |rest: &str| {
        let mut bytes = rest.bytes();
        matches!(bytes.next(), Some(b'2'..=b'5'))
            && bytes.by_ref().take(2).filter(u8::is_ascii_digit).count() == 2
            && matches!(bytes.next(), None | Some(b' '))
    };
    let behind = text.match_indices(": ").map(|(at, colon)| &text[at + colon.len()..]);
    std::iter::once(text).chain(behind).find(|rest| is_reply(rest))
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
        }
        assert_eq!(Status::split("5.1.1 gone"), (Some(Status::UNKNOWN_USER), "gone"));
        assert_eq!(Status::split("gone 5.1.1"), (None, "gone 5.1.1"));
    }

    #[test]
    fn replies_without_enhanced_code_get_one() {
        let after = |stage: &str, reply: &str| {
            let text = format!("SMTP error from remote mail server after {stage}: {reply}");
            Status::of_answer(&text).unwrap().to_string()
        };
        for (reply, to_recipient, to_message) in [
            ("550 #5.1.0 Address rejected.", "5.1.0", "5.1.0"),
            ("550 no mailbox here by that name. (#5.1.1)", "5.1.1", "5.1.1"),
            ("550 mailbox unavailable", "5.2.0", "5.0.0"),
            ("552 filter 4.2.1", "5.2.2", "5.3.4"),
            ("452 later", "4.0.0", "4.0.0"),
            ("554", "5.0.0", "5.0.0"),
        ] {
            assert_eq!(after("RCPT TO:<a@b>", reply), to_recipient, "{reply}");
            assert_eq!(after("end of data", reply), to_message, "{reply}");
        }
        assert_eq!(Status::of_answer("no host to deliver to"), None);
    }
}
