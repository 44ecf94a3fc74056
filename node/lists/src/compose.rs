//! The message that members receive.

use ppsw_mail::{
    message::{Header, HeaderBuilder, copied_field, field_values, header_and_body, tagged_subject},
    preferably_ascii,
};

use crate::{
    List, Received, Settings, footer,
    received::{LOOP_FIELD, ORIGINAL_FROM},
};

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
    /// The envelope sender.
    pub sender: &'a str,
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
        replace_author(&mut header, post, received, list, settings);
    }
    if settings.replies_to_list {
        header.remove("Reply-To", |_| true);
        header.add(&HeaderBuilder::default().field("Reply-To", &list.address()).finish());
    }
    header.add(&own_fields(list, settings));
    // Mail programs warn of any text outside of inline PGP.
    let (before, after) = if settings.footer.is_empty()
        || received.text.trim_start().starts_with("-----BEGIN PGP ")
    {
        footer::unchanged(header.into_bytes())
    } else {
        footer::add(
            header.into_bytes(),
            post.eight_bit,
            &settings.footer,
            &format!("=_{}", post.id),
        )
    };
    Composed { before, body_start: post.head.len() - body.len(), after }
}

/// Puts the list into `From`, and the author where members can see and use the address: into
/// `Reply-To` if that is free, or else into `Cc`.
fn replace_author(
    header: &mut Header,
    post: Post<'_>,
    received: &Received,
    list: &List<'_>,
    settings: &Settings,
) {
    let old = header_and_body(post.head).0;
    let from = field_values(old, "From").next();
    let sender = preferably_ascii(post.sender);
    let (address, mailbox) = match received.authors.first().zip(from) {
        Some((address, from)) => (address.as_str(), from),
        None => (post.sender, sender.as_bytes()),
    };
    let name = Some(received.name.trim()).filter(|name| !name.is_empty()).unwrap_or(address);
    for replaced in ["From", ORIGINAL_FROM] {
        header.remove(replaced, |_| true);
    }
    let name = format!("{name} via {}", list.name);
    header.add(&HeaderBuilder::default().mailbox("From", &name, &list.address()).finish());
    header.add(&copied_field(ORIGINAL_FROM, from.unwrap_or(mailbox)));
    if !settings.replies_to_list && field_values(old, "Reply-To").next().is_none() {
        return header.add(&copied_field("Reply-To", mailbox));
    }
    let others = field_values(old, "Cc").map(<[u8]>::trim_ascii).filter(|value| !value.is_empty());
    let all: Vec<&[u8]> = [mailbox.trim_ascii()].into_iter().chain(others).collect();
    header.remove("Cc", |_| true);
    header.add(&copied_field("Cc", &all.join(&b",\r\n "[..])));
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
        let post =
            Post { head: MESSAGE.as_bytes(), eight_bit: false, id: "1", sender: "s@x.example" };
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
    fn replaced_author_stays_visible() {
        let copy = |head: &str, replies_to_list| {
            let settings = Settings { replies_to_list, ..Settings::default() };
            let post =
                Post { head: head.as_bytes(), eight_bit: false, id: "1", sender: "s@x.example" };
            let header =
                compose(post, &Received::read(post.head), &LIST, &settings, Author::List).before;
            String::from_utf8(header).unwrap()
        };
        for (fields, replies_to_list, expected) in [
            (
                "From: J <j@x.example>\r\nCc: k@x.example",
                true,
                "Cc: J <j@x.example>,\r\n k@x.example\r\n",
            ),
            ("From: j@x.example\r\nReply-To: k@x.example", false, "Cc: j@x.example\r\n"),
            ("From: <>", false, "From: \"s@x.example via punting\" <punting@l.example>\r\n"),
            ("To: a@x.example", false, "Reply-To: s@x.example\r\n"),
        ] {
            let header = copy(&format!("{fields}\r\n\r\n"), replies_to_list);
            assert!(header.contains(expected) && header.matches("Cc:").count() <= 1, "{header}");
        }
        let header = copy("From: J <j@x.example>\r\nX-Original-From: k@x.example\r\n\r\n", false);
        assert_eq!(Received::read(header.as_bytes()).original_authors, ["j@x.example"]);
    }

    #[test]
    fn subject_keeps_its_bytes_and_name_adds_no_field() {
        let head =
            b"From: =?utf-8?Q?A=0D=0AX-Added:_yes?= <a@x.example>\r\nSubject: \xf0\xd2\r\n\r\n";
        let settings = Settings { prefix: "[p]".to_owned(), ..Settings::default() };
        let received = Received { name: "A\r\nX-Added: yes".to_owned(), ..Received::read(head) };
        let post = Post { head, eight_bit: true, id: "1", sender: "s@x.example" };
        let header = compose(post, &received, &LIST, &settings, Author::List).before;
        assert!(field_values(&header, "Subject").eq([b"[p] \xf0\xd2"]));
        assert_eq!(field_values(&header, "X-Added").count(), 0);
    }
}
