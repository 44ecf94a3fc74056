//! The message that members receive.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use ppsw_mail::message::{Header, field, verbatim_field};

use crate::{
    List, Received, Settings, footer,
    received::{LOOP_FIELD, raw},
};

/// Fields that a list replaces, or that are not for everybody: each member would send a receipt.
const REMOVED: [&str; 14] = [
    "List-Id",
    "List-Post",
    "List-Help",
    "List-Owner",
    "List-Subscribe",
    "List-Unsubscribe",
    "List-Unsubscribe-Post",
    "List-Archive",
    "Precedence",
    "Return-Path",
    "Return-Receipt-To",
    "Disposition-Notification-To",
    "X-Confirm-Reading-To",
    "X-Spam",
];

/// Bytes of a text in one encoded word (RFC 2047 §2 allows 75 characters with all marks).
const WORD_BYTES_MAX: usize = 39;

/// Whose name stands in `From`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Author {
    Kept,
    /// The list's: the domain of the author forbids others to send changed messages (DMARC).
    List,
}

impl Settings {
    /// Whether members get a changed text or subject, so that signatures of the author do not hold.
    #[must_use]
    pub fn changes_messages(&self) -> bool {
        !self.prefix.is_empty() || !self.footer.is_empty()
    }
}

/// The message for the members. Its body is that of the post, with something before and after it, so
/// the post need not be in memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Composed {
    /// The new header, and what precedes the body of the post.
    pub before: Vec<u8>,
    /// The offset at which the body begins in the post.
    pub body_start: usize,
    pub after: Vec<u8>,
}

/// A post, as far as it is needed to write what surrounds its body.
#[derive(Clone, Copy, Debug)]
pub struct Post<'a> {
    /// Its beginning, with the whole header.
    pub head: &'a [u8],
    /// Whether its body may contain 8-bit characters.
    pub eight_bit: bool,
    /// A text that is unique to it.
    pub id: &'a str,
}

/// Returns the message for the members.
#[must_use]
pub fn compose(
    post: Post<'_>,
    received: &Received,
    list: &List<'_>,
    settings: &Settings,
    author: Author,
) -> Composed {
    let (old, body) = footer::split(post.head);
    let from = raw(old, "From").first().map(|from| from.to_vec()).unwrap_or_default();
    let mut header = Header::new(old.to_vec());
    REMOVED.iter().for_each(|name| header.remove(name, |_| true));
    if !settings.prefix.is_empty() && !received.subject.contains(&settings.prefix) {
        // The old value stays encoded as it is.
        let old = raw(old, "Subject").first().map(|old| old.to_vec()).unwrap_or_default();
        let old = String::from_utf8_lossy(&old).into_owned();
        let subject = format!("Subject: {} {}\r\n", encoded(&settings.prefix), old.trim());
        header.remove("Subject", |_| true);
        header.add(&subject);
    }
    if author == Author::List {
        let name = match received.name.as_str() {
            "" => received.authors.first().map_or("", String::as_str),
            name => name,
        };
        header.remove("From", |_| true);
        header.add(&format!(
            "From: {} <{}>\r\n",
            phrase(&format!("{name} via {}", list.name)),
            list.address()
        ));
    }
    let replies = match (settings.replies_to_list, author) {
        (true, _) => Some(list.address()),
        (false, Author::List) if raw(old, "Reply-To").is_empty() => {
            Some(String::from_utf8_lossy(&from).trim().to_owned())
        }
        _ => None,
    };
    if let Some(replies) = replies {
        header.remove("Reply-To", |_| true);
        header.add(&format!("Reply-To: {replies}\r\n"));
    }
    header.add(&own_fields(list, settings));
    let (before, after) = match settings.footer.as_str() {
        "" => footer::unchanged(header.into_bytes()),
        text => footer::add(header.into_bytes(), post.eight_bit, text, &format!("=_{}", post.id)),
    };
    Composed { before, body_start: post.head.len() - body.len(), after }
}

/// The fields of a list that are the same for all members (RFC 2369, RFC 2919).
fn own_fields(list: &List<'_>, settings: &Settings) -> String {
    let (request, address) = (list.other("request"), list.address());
    let id = format!("<{}.{}>", list.name, list.domain);
    let id = match settings.description.as_str() {
        "" => id,
        description => format!("{} {id}", phrase(description)),
    };
    [
        verbatim_field(LOOP_FIELD, &address),
        format!("List-Id: {id}\r\n"),
        verbatim_field("List-Post", &format!("<mailto:{address}>")),
        verbatim_field("List-Help", &format!("<mailto:{request}?subject=help>")),
        verbatim_field("List-Owner", &format!("<mailto:{}>", list.other("owner"))),
        verbatim_field("List-Subscribe", &format!("<mailto:{}>", list.other("subscribe"))),
        verbatim_field("Precedence", "list"),
    ]
    .concat()
}

/// Returns the fields by which a member leaves the list. `url` leaves it at once when a program posts to it (RFC 8058).
#[must_use]
pub fn personal_fields(list: &List<'_>, url: Option<&str>) -> String {
    let mail = format!("<mailto:{}>", list.other("unsubscribe"));
    match url {
        Some(url) => {
            format!(
                "List-Unsubscribe: <{url}>,\r\n\t{mail}\r\nList-Unsubscribe-Post: List-Unsubscribe=One-Click\r\n"
            )
        }
        None => format!("List-Unsubscribe: {mail}\r\n"),
    }
}

/// A name before an address, in quotes or encoded.
pub(crate) fn phrase(text: &str) -> String {
    match text.is_ascii() {
        true => format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"")),
        false => encoded(text),
    }
}

/// A text for a header field (RFC 2047).
pub(crate) fn encoded(text: &str) -> String {
    if text.is_ascii() {
        return text.to_owned();
    }
    let mut words: Vec<String> = vec![String::new()];
    for c in text.chars() {
        if words.last().is_some_and(|word| word.len() + c.len_utf8() > WORD_BYTES_MAX) {
            words.push(String::new());
        }
        if let Some(word) = words.last_mut() {
            word.push(c);
        }
    }
    let word = |word: &String| format!("=?utf-8?B?{}?=", BASE64_STANDARD.encode(word));
    words.iter().map(word).collect::<Vec<_>>().join("\r\n ")
}

/// A field of our own mails.
pub(crate) fn text_field(name: &str, text: &str) -> String {
    if text.is_ascii() { field(name, text) } else { format!("{name}: {}\r\n", encoded(text)) }
}

#[cfg(test)]
mod tests {
    use mail_parser::MessageParser;

    use super::*;

    const LIST: List<'static> = List { name: "punting", domain: "l.example" };
    const MESSAGE: &str = "Received: x\r\nFrom: J. Doe <j@x.example>\r\nSubject: =?utf-8?q?H=C3=A4?=\r\n\
                           Disposition-Notification-To: j@x.example\r\nList-Id: <other>\r\n\r\nhello\r\n";

    fn composed(settings: &Settings, author: Author) -> String {
        let received = Received::read(MESSAGE.as_bytes());
        let post = Post { head: MESSAGE.as_bytes(), eight_bit: false, id: "1" };
        let Composed { before, body_start, after } =
            compose(post, &received, &LIST, settings, author);
        String::from_utf8([&before, &post.head[body_start..], &after].concat()).unwrap()
    }

    #[test]
    fn unchanged_message_keeps_what_its_author_signed() {
        let text = composed(&Settings::default(), Author::Kept);
        let signed = "From: J. Doe <j@x.example>\r\nSubject: =?utf-8?q?H=C3=A4?=\r\n\r\nhello\r\n";
        assert!(text.ends_with(signed), "{text}");
        for expected in ["List-Id: <punting.l.example>\r\n", "X-Loop: punting@l.example\r\n"] {
            assert!(text.contains(expected), "{text}");
        }
        assert!(!text.contains("Disposition") && !text.contains("<other>"), "{text}");
    }

    #[test]
    fn changed_message_names_the_list_where_the_author_demands_it() {
        let mut settings = Settings { description: "Stöcke".to_owned(), ..Settings::default() };
        settings.prefix = "[punting]".to_owned();
        settings.footer = "bye".to_owned();
        let text = composed(&settings, Author::List);
        let message = MessageParser::default().parse(text.as_bytes()).unwrap();
        assert_eq!(message.subject(), Some("[punting] Hä"));
        let from = message.from().unwrap().first().unwrap();
        assert_eq!(from.name.as_deref(), Some("J. Doe via punting"));
        assert_eq!(from.address.as_deref(), Some("punting@l.example"));
        let reply = message.reply_to().unwrap().first().unwrap();
        assert_eq!(reply.address.as_deref(), Some("j@x.example"));
        assert!(text.ends_with("hello\r\n\r\nbye\r\n"), "{text}");
        settings.replies_to_list = true;
        assert!(composed(&settings, Author::Kept).contains("Reply-To: punting@l.example\r\n"));
    }

    #[test]
    fn long_texts_are_encoded_in_pieces() {
        let text = "ü".repeat(60);
        let field = text_field("Subject", &text);
        assert!(field.lines().all(|line| line.len() <= 76), "{field}");
        let whole = format!("{field}\r\n");
        let message = MessageParser::default().parse(whole.as_bytes()).unwrap();
        assert_eq!(message.subject(), Some(text.as_str()));
        assert_eq!(phrase("a \"b\""), "\"a \\\"b\\\"\"");
    }
}
