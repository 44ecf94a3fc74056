//! The header of the message that members receive.

use ppsw_mail::message::{
    Header, HeaderBuilder,
    change::{NewAuthor, replace_author, tag_subject},
};

use crate::{List, Settings, received::LOOP_FIELD};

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
    /// The author's own address.
    Kept,
    /// The list's address (From munging), because of the author's DMARC policy.
    List,
}

/// Returns the header for the members, given the header and the envelope sender of a post.
#[must_use]
pub fn compose(
    post_header: &[u8],
    sender: &str,
    list: &List<'_>,
    settings: &Settings,
    author: Author,
) -> Vec<u8> {
    let mut header = Header::new(post_header.to_vec());
    for name in REMOVED {
        header.remove(name, |_| true);
    }

    if !settings.prefix.is_empty() {
        tag_subject(&mut header, &settings.prefix, |subject| subject.contains(&settings.prefix));
    }
    if settings.replies_to_list {
        header.remove("Reply-To", |_| true);
        header.add(&HeaderBuilder::default().field("Reply-To", &list.address()).finish());
    }
    if author == Author::List {
        replace_author(&mut header, NewAuthor { address: &list.address(), via: list.name, sender });
    }

    header.add(&common_list_fields(list, settings));
    header.into_bytes()
}

/// The fields of a list that are the same for all members (RFC 2369, RFC 2919).
fn common_list_fields(list: &List<'_>, settings: &Settings) -> String {
    let request = list.other("request");
    let address = list.address();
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
    };
    header.finish()
}

#[cfg(test)]
mod tests {
    use mail_parser::MessageParser;
    use ppsw_mail::message::{field_values, header_and_body};

    use super::*;
    use crate::Received;

    const LIST: List<'static> = List { name: "punting", domain: "l.example" };
    const MESSAGE: &str = "Received: x\r\nFrom: J. Doe <j@x.example>\r\nSubject: =?utf-8?q?H=C3=A4?=\r\n\
                           Disposition-Notification-To: j@x.example\r\nList-Id: <other>\r\n\r\nhello\r\n";

    fn composed(settings: &Settings, author: Author) -> String {
        let (header, body) = header_and_body(MESSAGE.as_bytes());
        let header = compose(header, "s@x.example", &LIST, settings, author);
        String::from_utf8([&header[..], b"\r\n", body].concat()).unwrap()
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
        let text = composed(&settings, Author::List);
        let message = MessageParser::default().parse(text.as_bytes()).unwrap();
        assert_eq!(message.subject(), Some("[punting] Hä"));
        let from = message.from().unwrap().first().unwrap();
        assert_eq!(from.name(), Some("J. Doe via punting"));
        assert_eq!(from.address(), Some("punting@l.example"));
        let reply = message.reply_to().unwrap().first().unwrap();
        assert_eq!(reply.address(), Some("j@x.example"));
        settings.replies_to_list = true;
        assert!(composed(&settings, Author::Kept).contains("Reply-To: punting@l.example\r\n"));
    }

    #[test]
    fn replaced_author_stays_visible() {
        let copy = |head: &str, replies_to_list| {
            let settings = Settings { replies_to_list, ..Settings::default() };
            let old = header_and_body(head.as_bytes()).0;
            let header = compose(old, "s@x.example", &LIST, &settings, Author::List);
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
        let header =
            compose(header_and_body(head).0, "s@x.example", &LIST, &settings, Author::List);
        assert!(field_values(&header, "Subject").eq([b"[p] \xf0\xd2"]));
        assert_eq!(field_values(&header, "X-Added").count(), 0);
    }
}
