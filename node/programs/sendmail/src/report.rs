//! Composes the bounce for recipients that no node has accepted.

use ppsw_base::{Envelope, UnixMs};
use ppsw_client::diagnostic::Diagnostic;
use ppsw_mail::message::{
    Status,
    bounce::{Event, Forwarding, Kind, Report, Reported, ReturnPath, Returned, asks, entitlement},
    field_values, header_and_body,
};

use super::compose::{Message, new_id};

/// The longest message that a bounce returns with its body. This is generous, because the output of
/// a cron job exists nowhere else.
const RETURNED_BYTES_MAX: usize = 1 << 20;

/// A recipient that will never be accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Refusal {
    pub(super) address: String,
    pub(super) why: Diagnostic,
}

impl Refusal {
    fn to_reported(&self) -> Reported {
        Reported {
            recipient: self.address.clone(),
            original: String::new(),
            forwarding: Forwarding::No,
            text: self.why.text.clone(),
            status: self.why.status.unwrap_or(Status::UNDEFINED),
            remote: None,
            reply: None,
            output: String::new(),
        }
    }
}

/// Returns the content of a bounce, unless the sender cannot get one or wants none. `since` is the
/// time at which the message was sent.
pub(super) fn compose_bounce(
    message: &Message,
    refused: &[Refusal],
    domain: &str,
    since: UnixMs,
    now: UnixMs,
) -> Option<Vec<u8>> {
    let notifications = &message.notifications;
    if !asks(&notifications.notify, Event::Failure) {
        return None;
    }

    let (header, _) = header_and_body(&message.content);
    let message_id = field_values(header, "Message-ID").next().unwrap_or_default();
    let envelope = Envelope {
        sender: message.sender.clone(),
        received: since,
        ret: notifications.ret,
        envelope_id: notifications.envelope_id.clone(),
        message_id_field: String::from_utf8_lossy(message_id).into_owned(),
        ..Envelope::default()
    };
    // Decide how much of the message to return. An empty sender gets no bounce at all.
    let extent = entitlement(Event::Failure, &envelope, ReturnPath::Plausible)?;

    let id = new_id(now);
    let is_whole = true;
    let report = Report {
        kind: Kind::Failed,
        id,
        to: &message.sender,
        reporter: domain,
        domain,
        reply_to: None,
        wording: None,
        about: id,
        envelope: &envelope,
        recipients: &refused.iter().map(Refusal::to_reported).collect::<Vec<_>>(),
        returned: &Returned::of(&message.content, is_whole, extent, RETURNED_BYTES_MAX),
        now,
    };
    let (_, content) = report.to_message();
    Some(content.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounce_returns_the_message_to_senders_who_want_it() {
        let refused = [Refusal {
            address: "b@x".into(),
            why: Diagnostic::from_coded_text("550 5.1.1 unknown"),
        }];
        let text = |message: &Message| {
            let content = compose_bounce(message, &refused, "d", UnixMs(0), UnixMs(0));
            content.map(|content| String::from_utf8(content).unwrap())
        };
        let content = b"Subject: s\r\n\r\noutput\r\n".to_vec();
        let mut message = Message { sender: "a@d".into(), content, ..Message::default() };
        let whole = text(&message).unwrap();
        assert!(whole.contains("Status: 5.1.1") && whole.contains("\r\n\r\noutput\r\n"), "{whole}");
        message.notifications.ret = Some(ppsw_base::Ret::Headers);
        assert!(!text(&message).unwrap().contains("output"));
        assert_eq!(text(&Message { sender: String::new(), ..message.clone() }), None);
        message.notifications.notify = "NEVER".into();
        assert_eq!(text(&message), None);
    }
}
