//! Writes an event as a message for the queue. Its body is the JSON that the webhook gets, so every
//! attempt posts the same bytes.

use ppsw_base::{ApplicationMail, Envelope, EventKind, MessageId, Provenance, Recipient, UnixMs};
use ppsw_deliver::{
    applications::{suppressions_address, webhook_address},
    reports::events::Event,
};
use ppsw_mail::message::{HeaderBuilder, date::rfc3339, local_origin};
use ppsw_policy::accounts::{Suppression, SuppressionOrigin};
use ppsw_spool::queue::Created;
use serde::Deserialize;
use serde_json::{Map, Value, json};

pub(crate) fn to_message(
    event: &Event<'_>,
    id: MessageId,
    now: UnixMs,
    host_name: &str,
) -> Created {
    let name = &event.submission.application;
    let addresses = [
        event.submission.wants_events.then(|| webhook_address(name)),
        event.suppresses.then(|| suppressions_address(name)),
    ];
    let recipients = addresses.into_iter().flatten();
    let content = HeaderBuilder::default()
        .text("Subject", &format!("{} for {}", event.kind.name(), event.to))
        .content(&["application/json"], "8bit")
        .body(&format!("{}\r\n", to_json(event, now)));
    let envelope = Envelope {
        recipients: recipients.map(|address| Recipient { address, ..<_>::default() }).collect(),
        origin: local_origin(host_name),
        received: now,
        eight_bit: !content.is_ascii(),
        provenance: Some(Provenance::notice(String::new())),
        application: Some(Box::new(ApplicationMail::Event(name.clone()))),
        ..Envelope::default()
    };
    Created::new(id, envelope, content.into())
}

fn to_json(event: &Event<'_>, now: UnixMs) -> Value {
    let sent = event.submission;
    let tags = Map::from_iter(sent.tags.iter().map(|(name, value)| (name.clone(), json!(value))));
    let headers = sent.headers.iter().map(|(name, value)| json!({"name": name, "value": value}));
    let bare_sender = sent.from.strip_circumfix('<', '>');
    let mut data = json!({
        "email_id": sent.email_id.to_string(),
        "message_id": event.message_id,
        "created_at": rfc3339(event.received),
        "from": bare_sender.unwrap_or(&sent.from),
        "to": [event.to],
        "subject": sent.subject,
        "tags": tags,
        "headers": Vec::from_iter(headers),
    });

    let reason = match &event.reply {
        Some(reply) if !event.text.contains(reply) => format!("{} {reply}", event.text),
        _ => event.text.clone(),
    };
    let reason = reason.trim();
    match event.kind {
        EventKind::Delivered | EventKind::Complained => {}
        EventKind::Delayed => data["delay"] = json!({"message": reason}),
        EventKind::Suppressed => {
            data["suppressed"] = json!({"type": "OnAccountSuppressionList", "message": reason});
        }
        EventKind::Bounced => {
            data["bounce"] = json!({
                "type": if event.suppresses { "Permanent" } else { "Transient" },
                "subType": "General",
                // Anymail recognises a bounce by the words "bounce message".
                "message": format!("The bounce message says: {reason}"),
                "diagnosticCode": Vec::from_iter(event.reply.iter().map(|it| format!("smtp; {it}"))),
            });
        }
    }
    json!({"type": event.kind.name(), "created_at": rfc3339(now), "data": data})
}

/// Returns the suppression that a stored event asks for.
pub(crate) fn suppression_in(json: &[u8], created: UnixMs) -> serde_json::Result<Suppression> {
    #[derive(Deserialize)]
    struct Stored {
        r#type: String,
        data: Data,
    }
    #[derive(Deserialize)]
    struct Data {
        email_id: String,
        to: [String; 1],
    }

    let Stored { r#type, data: Data { email_id, to: [address] } } = serde_json::from_slice(json)?;
    let is_complaint = r#type == EventKind::Complained.name();
    let origin =
        if is_complaint { SuppressionOrigin::Complaint } else { SuppressionOrigin::Bounce };
    Ok(Suppression { address, origin, source: email_id, created_ms: created.0 })
}
