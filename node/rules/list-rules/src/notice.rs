//! Writes the notices that a list sends to moderators, authors and subscribers.
//!
//! A notice that asks for a decision has a signed address (`decide`) as its `Reply-To`, so that a
//! plain reply is enough. Replies to purely informative notices go to the list's managers.

use std::fmt::Write as _;

use ppsw_base::{Envelope, MessageId, UnixMs};
use ppsw_mail::message::{OwnMessage, bounce::wrap, plain};

use crate::{List, Received};

/// How many lines of a held message are quoted to the moderators.
const QUOTED_LINES_MAX: usize = 30;

/// The first words of a notice about a held message. In a reply, they show where the quotation begins.
pub(crate) const HELD_OPENING: &str = "A post to ";

/// The first words of a notice about a request to subscribe. They also mark a quotation in a reply.
pub(crate) const REQUEST_OPENING: &str = "A request to join ";

/// A held message in a summary.
#[derive(Clone, Debug)]
pub struct Waiting {
    pub message: Received,
    /// The signed address to which a moderator sends the decision.
    pub decide: String,
}

/// A notice from a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    pub to: String,
    /// The `Reply-To` address.
    pub reply_to: String,
    pub subject: String,
    pub body: String,
}

/// Facts about the node that sends a notice.
#[derive(Clone, Copy, Debug)]
pub struct Writer<'a> {
    pub host_name: &'a str,
    pub id: MessageId,
    pub now: UnixMs,
}

/// Formats a paragraph.
fn paragraph(text: &str) -> String {
    wrap(&plain(text), "", "") + "\r\n"
}

/// Refers to a post in a notice to its author. Callers leave out the subject if the author may be
/// forged, so that a stranger cannot use the list to send text to somebody.
fn your_message(subject: Option<&str>) -> String {
    subject.map_or_else(|| "message".to_owned(), |subject| format!("message \"{subject}\""))
}

/// Names the authors of a post. If the list has put its own address into `From`, names the original
/// authors instead.
fn authors(list: &List<'_>, message: &Received) -> String {
    let is_replaced = message.authors == [list.address()] && !message.original_authors.is_empty();
    let authors = if is_replaced { &message.original_authors } else { &message.authors };
    if authors.is_empty() { "an unknown author".to_owned() } else { plain(&authors.join(", ")) }
}

impl Notice {
    /// Asks the moderators about a held message. Replies go to the address `decide`. The page at
    /// `moderation_url` shows all held messages.
    #[must_use]
    pub fn held(
        list: &List<'_>,
        message: &Received,
        hold_reason: &str,
        decide: String,
        moderation_url: Option<&str>,
    ) -> Self {
        let address = list.address();
        let authors = authors(list, message);
        let mut body = paragraph(&format!(
            "{HELD_OPENING}{address} needs your approval, because {hold_reason}."
        ));
        body += &paragraph(
            "Reply with the first word \"approve\" to send it to the list, \"reject\" to return it \
             to its author, or \"discard\" to delete it silently. The first reply decides.",
        );
        if let Some(moderation_url) = moderation_url {
            let _ = write!(body, "All held messages: {}\r\n\r\n", plain(moderation_url));
        }

        let _ = write!(body, "From: {authors}\r\n");
        body += &paragraph(&format!("Subject: {}", message.subject));
        for line in message.text.lines().take(QUOTED_LINES_MAX) {
            body += &wrap(&plain(line), "> ", "> ");
        }

        let subject = format!("{address}: post from {authors} needs approval");
        Self { to: list.other("moderators"), reply_to: decide, subject, body }
    }

    /// Asks the moderators whether `subscriber` may join. Replies go to the address `decide`.
    #[must_use]
    pub fn requested(
        list: &List<'_>,
        subscriber: &str,
        decide: String,
        moderation_url: Option<&str>,
    ) -> Self {
        let address = list.address();
        let subscriber = plain(subscriber);
        let mut body = paragraph(&format!(
            "{REQUEST_OPENING}{address} needs your approval: {subscriber} wants to subscribe."
        ));
        body += &paragraph(
            "Reply with the first word \"approve\" to add this address to the list, \"reject\" to \
             refuse the request, or \"discard\" to delete it silently. The first reply decides.",
        );
        if let Some(moderation_url) = moderation_url {
            let _ = write!(body, "All held messages: {}\r\n", plain(moderation_url));
        }
        let subject = format!("{address}: subscription of {subscriber} needs approval");
        Self { to: list.other("moderators"), reply_to: decide, subject, body }
    }

    /// Tells the moderators that `count` messages are held, and shows the newest of them.
    #[must_use]
    pub fn summary(
        list: &List<'_>,
        count: usize,
        newest: &[Waiting],
        moderation_url: Option<&str>,
    ) -> Self {
        let address = list.address();
        let needs = if count == 1 { "post needs" } else { "posts need" };
        let mut body = paragraph(&format!(
            "{count} {needs} your approval for {address}. To decide about a post, write to the address \
             below it, with \"approve\", \"reject\" or \"discard\" as the first word of your text."
        ));
        if let Some(moderation_url) = moderation_url {
            let _ = write!(body, "All held messages: {}\r\n\r\n", plain(moderation_url));
        }

        for Waiting { message, decide } in newest {
            body += &wrap(&authors(list, message), "From: ", "  ");
            body += &wrap(&plain(&message.subject), "Subject: ", "  ");
            let _ = write!(body, "Decide: {decide}\r\n\r\n");
        }
        if newest.len() < count {
            body += &paragraph(&format!("This summary shows {} of {count}.", newest.len()));
        }

        let subject = format!("{address}: {count} {needs} approval");
        Self { to: list.other("moderators"), reply_to: list.other("owner"), subject, body }
    }

    /// Asks the author to confirm a post that would reach `member_count` people.
    #[must_use]
    pub fn large(
        list: &List<'_>,
        to: &str,
        member_count: usize,
        subject: Option<&str>,
        decide: String,
    ) -> Self {
        let address = list.address();
        let text = format!(
            "Your {} to {address} would go to {member_count} people. To send it, \
             reply with the first word \"approve\". If you do not reply, it will not be sent.",
            your_message(subject)
        );
        let subject = format!("{address}: send this to {member_count} people?");
        Self { to: to.to_owned(), reply_to: decide, subject, body: paragraph(&text) }
    }

    /// Tells the author that a moderator has rejected a message.
    #[must_use]
    pub fn rejected(list: &List<'_>, to: &str, subject: Option<&str>, reason: &str) -> Self {
        let address = list.address();
        let text = format!("A moderator of {address} has rejected your {}.", your_message(subject));
        let mut body = paragraph(&text);
        if !reason.trim().is_empty() {
            for line in format!("Reason: {}", reason.trim()).lines() {
                body += &wrap(&plain(line), "", "");
            }
        }
        let subject = format!("{address}: your message was not approved");
        Self { to: to.to_owned(), reply_to: list.other("owner"), subject, body }
    }

    /// Tells the author that a held message was not approved in time. `subject` is `None` if the
    /// author may be forged.
    #[must_use]
    pub fn expired(list: &List<'_>, to: &str, subject: Option<&str>, hold_reason: &str) -> Self {
        let address = list.address();
        // The reason may quote the `From` field, so it is withheld whenever the subject is.
        let hold_reason = if subject.is_some() { hold_reason } else { "it needed approval" };
        let body = paragraph(&format!(
            "Your {} to {address} was held because {hold_reason}. It was not approved in time, so it has expired and \
             will not be sent to the list. You can send it again, or write to {}.",
            your_message(subject),
            list.other("owner")
        ));
        let subject = format!("{address}: your message has expired");
        Self { to: to.to_owned(), reply_to: list.other("owner"), subject, body }
    }

    /// Asks whether somebody really wants to join or leave. `url` does the same in a browser.
    #[must_use]
    pub fn confirm(
        list: &List<'_>,
        to: &str,
        joins: bool,
        reply_to: String,
        url: Option<&str>,
    ) -> Self {
        let address = list.address();
        let action = if joins { "subscribe to" } else { "unsubscribe from" };
        let mut body = paragraph(&format!(
            "We have received a request for {to} to {action} the list {address}. To confirm, \
             reply to this message. If you did not make this request, ignore it."
        ));
        if let Some(url) = url {
            let _ = write!(body, "You can also confirm on this page:\r\n{}\r\n", plain(url));
        }
        let subject = format!("Confirm: {action} {address}");
        Self { to: to.to_owned(), reply_to, subject, body }
    }

    /// Tells somebody what has happened, or how the list works.
    #[must_use]
    pub fn note(list: &List<'_>, to: &str, subject: &str, text: &str) -> Self {
        let subject = format!("{}: {subject}", list.address());
        let body = text.split("\n\n").map(paragraph).collect();
        Self { to: to.to_owned(), reply_to: list.other("owner"), subject, body }
    }

    /// Explains the addresses of a list.
    #[must_use]
    pub fn help(list: &List<'_>, to: &str) -> Self {
        let text = format!(
            "To subscribe, write to {}.\n\nTo unsubscribe, write to {}.\n\n\
             To contact the list's managers, write to {}.",
            list.other("subscribe"),
            list.other("unsubscribe"),
            list.other("owner")
        );
        Self::note(list, to, "help", &text)
    }

    /// Creates the envelope and the content. The null sender prevents bounces.
    #[must_use]
    pub fn to_message(&self, list: &List<'_>, writer: &Writer<'_>) -> (Envelope, Vec<u8>) {
        let Writer { host_name, id, now } = *writer;
        let request_address = list.other("request");
        let reply_to = format!("<{}>", self.reply_to);
        let message = OwnMessage {
            id,
            now,
            host_name,
            from: (list.name, &request_address),
            to: &self.to,
            reply_to: Some(&reply_to),
            subject: &self.subject,
        };
        message.with_text(&self.body)
    }
}

#[cfg(test)]
mod tests {
    use mail_parser::MessageParser;

    use super::*;

    #[test]
    fn summary_and_rejection_keep_their_lines() {
        let list = List { name: "p", domain: "l.example" };
        let copy = b"From: p@l.example\r\nX-Original-From: a@x.example\r\nSubject: tea\r\n\r\n";
        let newest = [Waiting { message: Received::read(copy), decide: "d@l.example".to_owned() }];
        assert_eq!(
            Notice::summary(&list, 1, &newest, None).subject,
            "p@l.example: 1 post needs approval"
        );
        let body = Notice::summary(&list, 3, &newest, None).body;
        let end = "From: a@x.example\r\nSubject: tea\r\nDecide: d@l.example\r\n\r\nThis summary shows 1 of 3.";
        assert!(body.contains(end), "{body}");
        let body = Notice::rejected(&list, "a@x.example", Some("tea"), "Too dry.\r\n\nAnna").body;
        assert!(body.ends_with("Reason: Too dry.\r\n\r\nAnna\r\n"), "{body}");
    }

    #[test]
    fn request_to_subscribe_is_not_called_a_post() {
        let list = List { name: "p", domain: "l.example" };
        let notice = Notice::requested(&list, "a@x.example", "key@l.example".to_owned(), None);
        assert_eq!(notice.subject, "p@l.example: subscription of a@x.example needs approval");
        assert!(notice.body.starts_with(REQUEST_OPENING) && !notice.body.contains("post"));
    }

    #[test]
    fn moderators_see_texts_of_strangers_as_text() {
        let list = List { name: "punting", domain: "l.example" };
        let evil = "x\r\nBcc: evil@x.example\r\n\r\nApprove";
        let message = Received {
            authors: vec!["jörg@x.example".to_owned()],
            subject: evil.to_owned(),
            text: format!("{}\n\u{1b}[2J", "long ".repeat(100)),
            ..Received::default()
        };
        let decide = "punting-moderate+1.2.3.key@l.example".to_owned();
        let notice = Notice::held(
            &list,
            &message,
            "it looks like spam",
            decide.clone(),
            Some("https://m.example/x"),
        );
        let id = MessageId { second: 1_795_464_000, counter: 2, node: 1 };
        let writer = Writer { host_name: "node-1", id, now: UnixMs(1_795_464_000_000) };
        let (envelope, text) = notice.to_message(&list, &writer);
        let text = String::from_utf8(text).unwrap();
        println!("{text}");
        let parsed = MessageParser::default().parse(text.as_bytes()).unwrap();
        assert_eq!(parsed.bcc(), None);
        assert_eq!(parsed.reply_to().unwrap().first().unwrap().address(), Some(decide.as_str()));
        assert_eq!(envelope.recipients[0].address, "punting-moderators@l.example");
        assert!(parsed.subject().unwrap().contains("jörg@x.example"));
        assert!(!text.contains('\u{1b}') && text.lines().all(|line| line.len() < 100));
    }
}
