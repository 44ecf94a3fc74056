//! Facts about a message that a list needs.

use ppsw_mail::{
    AddrSpec,
    message::{
        Authors, change::ORIGINAL_FROM, copied_field, field_texts, field_values, first_text,
        header_and_body, mailboxes,
    },
};

use crate::{Automatic, List};

/// Header for loop detection.
pub(crate) const LOOP_FIELD: &str = "X-Loop";

/// A message that came to one of a list's addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Received {
    /// The authors (`From`), in lower case. Empty if the field is unreadable.
    pub authors: Vec<String>,
    /// The authors in `X-Original-From`. They mean something only if `From` names a list.
    pub original_authors: Vec<String>,
    /// Name of the first author.
    pub name: String,
    pub subject: String,
    /// Whether a program has written the message, for example as an automatic reply.
    pub automatic: Automatic,
    /// It has the form of the message that a mail program sends to unsubscribe. Apple Mail marks that
    /// as an auto-reply.
    pub asks_to_leave: bool,
    /// A filter considers it to be spam.
    pub is_spam: bool,
    /// A user or a host of this site has sent it, so its author is not forged.
    pub is_from_site: bool,
    /// A user has sent it in the name of somebody at another site.
    pub is_on_behalf: bool,
    /// The addresses of the lists that the message has been through, from its `X-Loop` fields.
    pub lists: Vec<String>,
    /// The beginning of its text, without HTML.
    pub text: String,
    /// In bytes.
    pub size: usize,
}

/// The text is cut to this length, which is what a moderator sees.
const TEXT_CHARS_MAX: usize = 2_000;

/// A subject or name is cut to this length, as it is repeated in notices, on pages and in the queue.
const LINE_CHARS_MAX: usize = 998;

impl Received {
    /// Reads a message, or its header with the beginning of its body. Takes linear time.
    #[must_use]
    pub fn read(content: &[u8]) -> Self {
        let (header, body) = header_and_body(content);
        let from = field_values(header, "From").last().map(mailboxes).unwrap_or_default();
        let name = from.first().and_then(|first| first.name.as_deref()).unwrap_or_default();
        let original_value = field_values(header, ORIGINAL_FROM).next();
        // The value is relabelled as `From`, because `authors` reads only that field.
        let original_as_from =
            original_value.map(|value| copied_field("From", value)).unwrap_or_default();
        let subject = one_line(&field_texts(header, "Subject").pop().unwrap_or_default());
        let lists = field_texts(header, LOOP_FIELD);

        Self {
            authors: authors(header),
            original_authors: authors(&original_as_from),
            // The content does not show these two facts, so they are left to the caller.
            is_from_site: false,
            is_on_behalf: false,
            name: one_line(name),
            automatic: Automatic::of(header, &subject),
            asks_to_leave: has_field_with_value(header, "X-Apple-Unsubscribe", "true")
                || subject.eq_ignore_ascii_case("unsubscribe"),
            subject,
            is_spam: has_field_with_value(header, "X-Spam", "yes")
                || has_field_with_value(header, "X-Spam-Flag", "yes"),
            lists: lists.iter().map(|text| AddrSpec::new(text.trim()).key()).collect(),
            text: first_text(header, body).chars().take(TEXT_CHARS_MAX).collect(),
            size: content.len(),
        }
    }

    /// Whether the list has sent this message before.
    #[must_use]
    pub fn has_been_through(&self, list: &List<'_>) -> bool {
        self.lists.contains(&AddrSpec::new(&list.address()).key())
    }

    /// Returns the first word of the text, in lower case.
    #[must_use]
    pub fn first_word(&self) -> String {
        let word = self.text.split(|c: char| !c.is_alphanumeric()).find(|word| !word.is_empty());
        word.unwrap_or_default().to_lowercase()
    }
}

fn authors(header: &[u8]) -> Vec<String> {
    Authors::of(header).addresses().iter().map(|address| AddrSpec::new(address).key()).collect()
}

/// Whether a header has a field with this value, in any case.
fn has_field_with_value(header: &[u8], name: &str, value: &str) -> bool {
    field_texts(header, name).iter().any(|text| text.trim().eq_ignore_ascii_case(value))
}

/// Makes a decoded text safe for other fields. An encoded word can contain line ends.
fn one_line(text: &str) -> String {
    text.chars().take(LINE_CHARS_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_and_text_are_read() {
        let message = Received::read(
            "From: =?utf-8?q?J=C3=B6rg?= <Joerg@X.example>, b@y.example\r\nSubject: =?utf-8?q?H=C3=A4?=\r\n\
             X-Loop: punting@L.example\r\nX-Spam: Yes\r\nAuto-Submitted: auto-replied (vacation)\r\n\r\n\
             \r\n> old\r\n Approve, please\r\n"
                .as_bytes(),
        );
        assert_eq!(message.authors, ["joerg@x.example", "b@y.example"]);
        assert_eq!((message.name.as_str(), message.subject.as_str()), ("Jörg", "Hä"));
        assert!(message.is_spam && message.automatic == Automatic::Reply);
        assert!(message.has_been_through(&List { name: "punting", domain: "l.example" }));
        assert!(!message.has_been_through(&List { name: "rowing", domain: "l.example" }));
        let answer =
            |text: &str| Received::read(format!("From: a@x\r\n\r\n{text}").as_bytes()).first_word();
        assert_eq!(answer("Approve!\r\n\r\n> reject"), "approve");
        assert_eq!(answer("\r\n\r\n  approved\r\n"), "approved");
        assert_eq!(answer(""), "");
        assert_eq!(Received::read(b"").size, 0);
    }

    /// A parser that builds a tree overflows the stack, or needs minutes.
    #[test]
    fn structure_of_a_stranger_costs_little() {
        let nested = "Content-Type: message/rfc822\r\n\r\n".repeat(50_000);
        let hollow = "Content-Type: multipart/mixed; boundary=c\r\n\r\nx\r\n--b\r\n".repeat(50_000);
        let mixed = "Content-Type: multipart/mixed; boundary=b\r\n\r\n--b\r\n\r\nhello\r\n--b\r\n";
        for rest in [nested, hollow] {
            let content = format!("From: a@x.example\r\n{mixed}{rest}");
            let message = Received::read(content.as_bytes());
            assert_eq!(message.authors, ["a@x.example"]);
            assert_eq!(message.text, "hello\r\n");
            assert!(crate::failed_members("", content.as_bytes()).is_empty());
        }
    }

    #[test]
    fn long_fields_are_not_passed_on() {
        let long = "x".repeat(50_000);
        let content = format!("From: {long} <a@{long}>\r\nSubject: {long}\r\n\r\n");
        let message = Received::read(content.as_bytes());
        assert_eq!(message.authors, [""; 0]);
        assert_eq!((message.name.len(), message.subject.len()), (LINE_CHARS_MAX, LINE_CHARS_MAX));
    }

    #[test]
    fn encoded_line_ends_are_not_passed_on() {
        let word = "=?utf-8?q?a=0D=0ABcc=3A_b?=";
        let content = format!("From: {word} <a@x.example>\r\nSubject: {word}\r\n\r\n");
        let message = Received::read(content.as_bytes());
        assert_eq!((&*message.name, &*message.subject), ("a  Bcc: b", "a  Bcc: b"));
        assert_eq!(message.authors, ["a@x.example"]);
    }
}
