//! Replies to SMTP commands: codes, texts and their format on the wire (RFC 5321 §4.2, RFC 2034,
//! RFC 3463).

use std::borrow::Cow;

use bytes::BufMut;
use ppsw_base::ascii;

use super::codes::Class;
pub use super::codes::Enhanced;

/// Longest reply line with CRLF (RFC 5321 §4.5.3.1.5).
const REPLY_LINE_BYTES_MAX: usize = 512;

/// Success (RFC 3463 §3.1).
pub const OK: Enhanced = Enhanced::new("2.0.0");
/// The sender is accepted (RFC 3463 §3.2).
pub const SENDER_OK: Enhanced = Enhanced::new("2.1.0");
/// The recipient is accepted (RFC 3463 §3.2, X.1.5).
pub const RECIPIENT_OK: Enhanced = Enhanced::new("2.1.5");
/// Authentication succeeded (RFC 4954 §6).
pub const AUTH_OK: Enhanced = Enhanced::new("2.7.0");
/// Temporary failure of this system (RFC 3463 §3.4, X.3.0).
pub const SYSTEM_LATER: Enhanced = Enhanced::new("4.3.0");
/// The spool is full (X.3.1).
pub const SPOOL_FULL: Enhanced = Enhanced::new("4.3.1");
/// The server accepts no messages at the moment (X.3.2).
pub const NOT_ACCEPTING: Enhanced = Enhanced::new("4.3.2");
/// The client was silent for too long (X.4.2).
pub const TIMED_OUT: Enhanced = Enhanced::new("4.4.2");
/// Too many recipients in one transaction (X.5.3).
pub const TOO_MANY_RECIPIENTS: Enhanced = Enhanced::new("4.5.3");
/// Temporary refusal because of the policy or a limit (X.7.0).
pub const POLICY_LATER: Enhanced = Enhanced::new("4.7.0");
/// Temporary refusal of this sender or recipient (X.7.1).
pub const REFUSED_LATER: Enhanced = Enhanced::new("4.7.1");
/// Malformed recipient address (X.1.3).
pub const BAD_RECIPIENT: Enhanced = Enhanced::new("5.1.3");
/// Malformed sender address (X.1.7).
pub const BAD_SENDER: Enhanced = Enhanced::new("5.1.7");
/// The message is larger than the server accepts (X.3.4).
pub const TOO_BIG: Enhanced = Enhanced::new("5.3.4");
/// The message loops (X.4.6).
pub const LOOP: Enhanced = Enhanced::new("5.4.6");
/// Protocol error without a more specific code (X.5.0).
pub const PROTOCOL: Enhanced = Enhanced::new("5.5.0");
/// The command is unknown, or not allowed at this point (X.5.1).
pub const BAD_COMMAND: Enhanced = Enhanced::new("5.5.1");
/// Syntax error (X.5.2).
pub const SYNTAX: Enhanced = Enhanced::new("5.5.2");
/// Unknown parameter or invalid value (X.5.4).
pub const BAD_PARAMETER: Enhanced = Enhanced::new("5.5.4");
/// Authentication exchange line is too long (X.5.6, RFC 4954 §4).
pub const AUTH_LINE: Enhanced = Enhanced::new("5.5.6");
/// Non-ASCII addresses without SMTPUTF8 (X.6.7, RFC 6531 §3.5).
pub const NEEDS_SMTPUTF8: Enhanced = Enhanced::new("5.6.7");
/// The content contains a bare CR or LF (X.6.11, "Invalid content").
pub const BARE_LINE_END: Enhanced = Enhanced::new("5.6.11");
/// Refusal because of the policy (X.7.0).
pub const POLICY: Enhanced = Enhanced::new("5.7.0");
/// Not authorised (X.7.1).
pub const REFUSED: Enhanced = Enhanced::new("5.7.1");
/// Wrong user or password (X.7.8, RFC 4954 §6).
pub const BAD_CREDENTIALS: Enhanced = Enhanced::new("5.7.8");
/// The command requires TLS (X.7.11, RFC 4954 §6).
pub const NEEDS_TLS: Enhanced = Enhanced::new("5.7.11");

/// Classes of replies, used as metric labels.
pub const CLASSES: [&str; 4] = ["2xx", "3xx", "4xx", "5xx"];

/// One reply of the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    code: u16,
    enhanced: Option<Enhanced>,
    /// One or more lines, separated by `\n`.
    text: Cow<'static, str>,
    closes: bool,
    is_softened: bool,
    rule: Option<Box<Rule>>,
}

/// The rule of a policy that has caused a reply. It is logged, and never sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// The line number in the policy, or 0 for a built-in rule.
    pub line: u32,
    pub text: Box<str>,
}

impl Reply {
    /// Creates a reply with an enhanced code. `\n` separates the lines of `text`.
    pub fn new(code: u16, enhanced: Enhanced, text: impl Into<Cow<'static, str>>) -> Self {
        Self { enhanced: Some(enhanced), ..Self::plain(code, text) }
    }

    /// Creates a reply that must not have an enhanced code: banner, EHLO, 3xx (RFC 2034 §4).
    pub fn plain(code: u16, text: impl Into<Cow<'static, str>>) -> Self {
        Self {
            code,
            enhanced: None,
            text: text.into(),
            closes: false,
            is_softened: false,
            rule: None,
        }
    }

    /// Marks the reply as the last one of its session.
    #[must_use]
    pub fn closing(self) -> Self {
        // The code is the same as if the reply had been softened afterwards.
        Self { closes: true, code: if self.is_softened { 421 } else { self.code }, ..self }
    }

    /// Records the rule that has caused the reply.
    #[must_use]
    pub fn caused_by(self, rule: Option<Rule>) -> Self {
        Self { rule: rule.map(Box::new), ..self }
    }

    pub fn rule(&self) -> Option<&Rule> {
        self.rule.as_deref()
    }

    /// Turns a permanent refusal into the temporary one that is closest to it. Other replies stay.
    #[must_use]
    pub fn softened(self) -> Self {
        let code = match self.code {
            ..500 => return self,
            _ if self.closes => 421,
            // This is the temporary failure of authentication (RFC 4954 §6).
            530..=538 => 454,
            550 | 551 | 553 => 450,
            552 => 452,
            _ => 451,
        };
        let enhanced = self.enhanced.map(|enhanced| enhanced.of_class(Class::Later));
        Self { code, enhanced, is_softened: true, ..self }
    }

    /// Like [`Self::softened`], and adds a line that says why.
    #[must_use]
    pub fn softened_because(self, why: &str) -> Self {
        if self.code < 500 {
            return self;
        }
        let text = format!("{}\n{why}", self.text).into();
        Self { text, ..self }.softened()
    }

    /// Whether the reply would be permanent without [`Self::softened`].
    pub fn is_softened(&self) -> bool {
        self.is_softened
    }

    pub fn code(&self) -> u16 {
        self.code
    }

    /// Returns the enhanced code.
    pub fn status(&self) -> Option<ppsw_base::Status> {
        ppsw_base::Status::parse(self.enhanced?.as_str())
    }

    /// Returns both codes, as in `550 5.1.1`.
    pub fn codes(&self) -> String {
        match &self.enhanced {
            Some(enhanced) => format!("{} {}", self.code, enhanced.as_str()),
            None => self.code.to_string(),
        }
    }

    /// Returns the text without the codes.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Whether the reply says that the recipient does not exist (X.1.1).
    pub fn says_unknown_user(&self) -> bool {
        self.enhanced.is_some_and(|enhanced| enhanced.as_str() == "5.1.1")
    }

    /// Whether the session ends after this reply.
    pub fn closes(&self) -> bool {
        self.closes
    }

    pub fn is_error(&self) -> bool {
        self.code >= 400
    }

    /// Returns code, enhanced code and text on one line, for the log.
    pub fn summary(&self) -> String {
        let text = self.text.replace('\n', " ");
        match self.enhanced {
            Some(enhanced) => format!("{} {} {text}", self.code, enhanced.as_str()),
            None => format!("{} {text}", self.code),
        }
    }

    /// Returns one of [`CLASSES`].
    pub fn class(&self) -> &'static str {
        let [success, intermediate, temporary, permanent] = CLASSES;
        match self.code / 100 {
            2 => success,
            3 => intermediate,
            4 => temporary,
            _ => permanent,
        }
    }

    /// Appends the reply in wire format. Every line begins with both codes (RFC 2034 §4) and is
    /// printable ASCII. Lines longer than RFC 5321 §4.5.3.1.5 allows are split.
    pub fn write(&self, out: &mut impl BufMut) {
        let enhanced = self.enhanced.as_ref().map_or("", Enhanced::as_str);
        let space = if enhanced.is_empty() { "" } else { " " };
        let text_bytes_max =
            REPLY_LINE_BYTES_MAX - "250-".len() - enhanced.len() - space.len() - "\r\n".len();
        // The code is always written as three digits (RFC 5321 §4.2).
        let code = [100, 10, 1].map(|unit| b'0' + (self.code / unit % 10) as u8);

        let printable_text = self.printable_text();
        let mut lines = printable_text.split('\n').peekable();
        while let Some(mut rest) = lines.next() {
            while rest.len() > text_bytes_max {
                // The text is ASCII, so every index is a character boundary.
                let cut = rest[..text_bytes_max]
                    .rfind(' ')
                    .filter(|at| *at > 0)
                    .unwrap_or(text_bytes_max);
                write_line(out, code, ["-", enhanced, space, &rest[..cut]]);
                rest = rest[cut..].trim_start();
            }
            let separator = if lines.peek().is_some() { "-" } else { " " };
            write_line(out, code, [separator, enhanced, space, rest]);
        }
    }

    /// Replaces characters that must not be sent.
    fn printable_text(&self) -> Cow<'_, str> {
        if ascii::is_printable(&self.text) {
            return Cow::Borrowed(&self.text);
        }
        Cow::Owned(self.text.replace(|c| !matches!(c, '\n' | ' '..='~'), "?"))
    }
}

/// Appends one line of a reply: its code, the `parts` that follow the code, and CRLF.
fn write_line(out: &mut impl BufMut, code: [u8; 3], parts: [&str; 4]) {
    out.put_slice(&code);
    for part in parts {
        out.put_slice(part.as_bytes());
    }
    out.put_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wire(reply: &Reply) -> String {
        let mut out = Vec::new();
        reply.write(&mut out);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn every_line_has_both_codes() {
        let reply = Reply::new(550, REFUSED, "No such user\nSee https://mail.example/");
        assert_eq!(
            wire(&reply),
            "550-5.7.1 No such user\r\n550 5.7.1 See https://mail.example/\r\n"
        );
        assert_eq!(reply.summary(), "550 5.7.1 No such user See https://mail.example/");
    }

    #[test]
    fn only_permanent_refusals_are_softened() {
        for (reply, expected) in [
            (Reply::new(550, REFUSED, "x"), "450 4.7.1 x"),
            (Reply::new(552, TOO_BIG, "x"), "452 4.3.4 x"),
            (Reply::new(554, REFUSED, "x"), "451 4.7.1 x"),
            (Reply::new(554, REFUSED, "x").closing(), "421 4.7.1 x"),
            (Reply::new(535, BAD_CREDENTIALS, "x"), "454 4.7.8 x"),
            (Reply::new(451, SYSTEM_LATER, "x"), "451 4.3.0 x"),
            (Reply::new(250, OK, "x"), "250 2.0.0 x"),
        ] {
            let softened = reply.clone().softened();
            assert_eq!(softened.summary(), expected);
            assert_eq!(softened.is_softened(), reply.code() >= 500);
        }
    }

    #[test]
    fn control_characters_cannot_break_a_reply_line() {
        let reply = Reply::new(550, REFUSED, "caf\u{e9}\r250 fine\0");
        assert_eq!(wire(&reply), "550 5.7.1 caf??250 fine?\r\n");
    }

    #[test]
    fn long_lines_are_split_below_the_limit() {
        let reply = Reply::new(550, REFUSED, "word ".repeat(500));
        let text = wire(&reply);
        assert!(text.lines().count() > 4);
        assert!(text.split_inclusive("\r\n").all(|l| l.len() <= REPLY_LINE_BYTES_MAX));
        assert!(wire(&Reply::plain(250, "x".repeat(2000))).lines().all(|l| l.len() <= 510));
    }
}
