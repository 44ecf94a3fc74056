//! Reads ppswitch's own mail log, `events.jsonl`, for a replay.
//!
//! Each line is one event. An accepted message has several, from `arrival` to `completion`, which
//! the [`Collector`] joins by the message's id. A `rejection` is complete in itself.

use std::net::SocketAddr;

use ppsw_policy::{
    Stage,
    offline::{Client, Envelope, Unknown, Unknowns},
};
use serde::Deserialize;

use super::{
    collector::Collector,
    record::{DeliveryEnd, Handling},
};

/// The fields that a replay needs (docs/reference/logs.md).
#[derive(Default, Deserialize)]
#[serde(default)]
struct Event {
    event: String,
    id: String,
    client: String,
    client_name: Option<String>,
    helo: Option<String>,
    server: String,
    tls: Option<String>,
    certificate: Option<String>,
    authenticated: Option<String>,
    sender: String,
    recipient: Option<String>,
    recipients: Vec<String>,
    size: Option<u64>,
    about: Option<String>,
    discarded: bool,
    stage: String,
    text: String,
    permanent: bool,
    soft_bounce: bool,
    address: String,
    parents: Vec<String>,
    host: String,
    host_address: String,
    /// The action of an `operator` event, such as `held`.
    verb: String,
    by: String,
    /// The part of the message in which `rule` has rewritten the address `old` to `new`.
    place: String,
    old: String,
    new: String,
    rule: u64,
}

/// Passes the event on one line to the collector. Returns `None` if the line is not understood.
pub(super) fn parse(line: &str, collector: &mut Collector<'_>) -> Option<()> {
    let event: Event = serde_json::from_str(line).ok()?;
    let id = event.id.as_str();
    match (event.event.as_str(), event.verb.as_str()) {
        ("", _) => return None,
        // ppswitch has generated this message itself, so there is no session to replay.
        ("arrival", _) if event.client.is_empty() || event.about.is_some() => {
            collector.count_message_line(id);
        }
        ("arrival", _) => {
            let envelope = Envelope { recipients: event.recipients.clone(), ..event.envelope()? };
            let unknown = Unknowns::default().with(Unknown::Tls, event.certificate.is_some());
            let accepted = &mut collector.record_arrival(id, envelope, unknown).accepted;
            accepted.sender = Some(event.sender.clone());
            if event.discarded {
                accepted.set_unexplained(Handling::Discarded);
                collector.close(id);
            }
        }
        ("rewriting", _) => collector.count_message_line(id).record_rewrite(
            &event.place,
            &event.old,
            &event.new,
            event.rule,
        ),
        ("delivery" | "deferral" | "failure", _) => event.record_attempt(collector),
        ("completion", _) => collector.record_completion(id),
        ("operator", "held") if event.by == "policy" => {
            collector.count_message_line(id).accepted.set_unexplained(Handling::Held);
        }
        // A policy cannot reproduce what an operator did by hand.
        ("operator", "redirected" | "dropped" | "bounced") => {
            collector.count_message_line(id).unreplayable_cause = Some(Unknown::Trouble)
        }
        ("rejection", _) => return event.record_rejection(collector),
        _ => collector.count_unrelated(),
    }
    Some(())
}

impl Event {
    /// Rebuilds the envelope without its recipients. Returns `None` without a valid client address.
    fn envelope(&self) -> Option<Envelope> {
        let server = self.server.parse::<SocketAddr>().ok();
        let client = Client {
            name: self.client_name.clone(),
            server: server.map(|server| server.ip()),
            port: server.map(|server| server.port()),
            user: self.authenticated.clone(),
            tls: self.tls.is_some(),
            ..Client::new(self.client.parse::<SocketAddr>().ok()?.ip())
        };
        Some(Envelope {
            helo: self.helo.clone(),
            sender: self.sender.clone(),
            size: self.size,
            ..Envelope::new(client)
        })
    }

    /// Records where a delivery attempt went.
    fn record_attempt(&self, collector: &mut Collector<'_>) {
        let end = match (self.host_address.parse::<SocketAddr>(), self.event.as_str()) {
            (Ok(peer), _) => DeliveryEnd::Host {
                name: self.host.clone(),
                address: Some(peer.ip()),
                port: Some(peer.port()),
            },
            (_, "delivery") => DeliveryEnd::Local,
            (_, "failure") => DeliveryEnd::Failed,
            _ => DeliveryEnd::Waiting,
        };
        // If routing has replaced the address, its first parent is the original recipient.
        let recipient = self.parents.first().unwrap_or(&self.address);
        collector.count_message_line(&self.id).add_attempt(recipient, Some(&self.address), end);
    }

    /// Records a rejection. Only those up to RCPT can be replayed, because the log has no content.
    fn record_rejection(&self, collector: &mut Collector<'_>) -> Option<()> {
        let stages = [Stage::Connect, Stage::Helo, Stage::Mail, Stage::Rcpt];
        match stages.into_iter().find(|stage| stage.name() == self.stage) {
            Some(stage) => {
                let recipients = self.recipient.iter().cloned().collect();
                let envelope = Envelope { recipients, ..self.envelope()? };
                let unknown =
                    Unknowns::of(&[Unknown::Callout]).with(Unknown::Tls, self.tls.is_some());
                // Soft bounce defers what the policy has refused permanently.
                let is_permanent = self.permanent || self.soft_bounce;
                collector.record_refusal(envelope, unknown, stage, is_permanent, &self.text);
            }
            None if self.stage.ends_with("data") => collector.record_unreplayable(Unknown::Content),
            None => collector.count_unrelated(),
        }
        Some(())
    }
}
