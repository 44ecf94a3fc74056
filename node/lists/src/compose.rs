//! The message that members receive.

use ppsw_mail::message::{
    Header, HeaderBuilder, copied_field, field_values, header_and_body, tagged_subject,
};

use crate::{List, Received, Settings, footer, received::LOOP_FIELD};

/// Headers that a list replaces or strips. A receipt request would make every member send one.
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

/// The address in the `From` header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Author {
    Kept,
    /// The list's address (From munging), because of the author's DMARC policy.
    List,
}

impl Settings {
    /// Checks if the list changes the body or subject, which breaks the author's DKIM signatures.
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
    /// The body may contain 8-bit characters.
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
    let (old, body) = header_and_body(post.head);
    let first = |name| field_values(old, name).next();
    let mut header = Header::new(old.to_vec());
    REMOVED.iter().for_each(|name| header.remove(name, |_| true));
    if !settings.prefix.is_empty() && !received.subject.contains(&settings.prefix) {
        header.remove("Subject", |_| true);
        header.add(&tagged_subject(&settings.prefix, first("Subject").unwrap_or_default()));
    }
    if author == Author::List {
        let name = match received.name.as_str() {
            "" => received.authors.first().map_or("", String::as_str),
            name => name,
        };
        header.remove("From", |_| true);
        let name = format!("{name} via {}", list.name);
        header.add(&HeaderBuilder::default().mailbox("From", &name, &list.address()).finish());
    }
    if settings.replies_to_list {
        header.remove("Reply-To", |_| true);
        header.add(&HeaderBuilder::default().field("Reply-To", &list.address()).finish());
    } else if author == Author::List && first("Reply-To").is_none() {
        header.add(&copied_field("Reply-To", first("From").unwrap_or_default()));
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
    HeaderBuilder::default()
        .field(LOOP_FIELD, &address)
        .mailbox("List-Id", &settings.description, &format!("{}.{}", list.name, list.domain))
        .field("List-Post", &format!("<mailto:{address}>"))
        .field("List-Help", &format!("<mailto:{request}?subject=help>"))
        .field("List-Owner", &format!("<mailto:{}>", list.other("owner")))
        .field("List-Subscribe", &format!("<mailto:{}>", list.other("subscribe")))
        .field("Precedence", "list")
        .finish()
}

/// Returns the `List-Unsubscribe` headers. `url` is for one-click unsubscription (RFC 8058).
#[must_use]
pub fn personal_fields(list: &List<'_>, url: Option<&str>) -> String {
    let mail = format!("<mailto:{}>", list.other("unsubscribe"));
    let mut header = HeaderBuilder::default();
    match url {
        Some(url) => header
            .items("List-Unsubscribe", &[&format!("<{url}>,"), &mail])
            .field("List-Unsubscribe-Post", "List-Unsubscribe=One-Click"),
        None => header.field("List-Unsubscribe", &mail),
    }
    .finish()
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
    fn subject_keeps_its_bytes_and_name_adds_no_field() {
        let head =
            b"From: =?utf-8?Q?A=0D=0AX-Added:_yes?= <a@x.example>\r\nSubject: \xf0\xd2\r\n\r\n";
        let settings = Settings { prefix: "[p]".to_owned(), ..Settings::default() };
        let received = Received { name: "A\r\nX-Added: yes".to_owned(), ..Received::read(head) };
        let post = Post { head, eight_bit: true, id: "1" };
        let header = compose(post, &received, &LIST, &settings, Author::List).before;
        assert!(field_values(&header, "Subject").eq([b"[p] \xf0\xd2"]));
        assert_eq!(field_values(&header, "X-Added").count(), 0);
    }
}
