//! Reads the log of Postfix.
//!
//! Several daemons log about one message, and its queue id ties their lines together:
//!
//! ```text
//! postfix/smtpd[7]: 4F9D195432: client=host.example[192.0.2.1]
//! postfix/qmgr[8]: 4F9D195432: from=<a@example.org>, size=310, nrcpt=1
//! postfix/smtp[9]: 4F9D195432: to=<b@example.net>, relay=mx[192.0.2.2]:25, status=sent (ok)
//! postfix/qmgr[8]: 4F9D195432: removed
//! ```
//!
//! So recipients appear only in the lines about deliveries, and the sender only after rewriting.
//! The HELO name appears only if a restriction has acted. If that happens before the message has an
//! id, the line says `NOQUEUE`, and its facts are remembered in the [`Session`] of the process.

use std::sync::{Arc, Mutex};

use ppsw_base::{Cache, MutexExt as _, lru_cache};
use ppsw_policy::{
    Service, Stage,
    offline::{Client, Envelope, Unknown, Unknowns},
};

use super::{
    collector::{Collector, OpenMessage},
    record::{DeliveryEnd, Handling},
    syntax::{Host, Syslog, split_bracketed},
};

/// The most sessions that are remembered. They would pile up if a log lacks the disconnections.
const SESSIONS_MAX: u64 = 20_000;

/// The most earlier actions that a session keeps when another one is added.
const PENDING_ACTIONS_MAX: usize = 100;

/// Longest line from which a session keeps anything. Postfix cuts its lines at 2,000 bytes.
const LINE_BYTES_MAX: usize = 4_096;

/// The parser, with the state that it keeps between lines.
pub(super) struct Postfix {
    /// The current session of each smtpd process, keyed by host and process id.
    sessions: Cache<String, Arc<Mutex<Session>>>,
    /// Whether a submission service has logged under a name of its own. If so, all other lines are
    /// about port 25.
    has_named_services: bool,
}

impl Default for Postfix {
    fn default() -> Self {
        Self { sessions: lru_cache(SESSIONS_MAX), has_named_services: false }
    }
}

/// The facts from earlier lines of an smtpd process about its client.
#[derive(Default)]
struct Session {
    helo: Option<String>,
    user: Option<String>,
    /// Actions that came before the message had an id.
    pending_actions: Vec<Action>,
    /// The recipient that the previous line has added to a message with an id.
    last_added_recipient: Option<String>,
}

/// An action that holds or discards a message.
struct Action {
    handling: Handling,
    sender: Option<String>,
    recipient: Option<String>,
}

/// A line about an action: `COMMAND from HOST: TEXT; from=<…> to=<…> proto=… helo=<…>`.
struct Command<'a> {
    verb: &'a str,
    client: Client,
    text: &'a str,
    sender: Option<&'a str>,
    recipient: Option<&'a str>,
    helo: Option<&'a str>,
}

impl Postfix {
    /// Passes the facts of a line to `collector`. Returns `None` if the line is not understood.
    pub(super) fn parse(&mut self, line: &Syslog<'_>, collector: &mut Collector<'_>) -> Option<()> {
        if line.text.len() > LINE_BYTES_MAX {
            return None;
        }

        let (service, daemon) = line.program.rsplit_once('/')?;
        let Some((id, text)) = line.text.split_once(": ").filter(|(id, _)| is_queue_id(id)) else {
            if is_session_boundary(daemon, line.text) {
                self.sessions.invalidate(&session_key(line));
            }
            collector.count_unrelated();
            return Some(());
        };

        let (first, rest) = text.split_once(": ").unwrap_or((text, ""));
        match daemon {
            // postscreen(8) turns clients away before they reach smtpd(8), because of DNS lists or
            // of their behaviour. Neither can be reconstructed from an envelope.
            "postscreen" if first == "reject" => {
                collector.record_unreplayable(if rest.contains("blocked using") {
                    Unknown::DnsList
                } else {
                    Unknown::History
                });
            }
            "smtpd" => return self.parse_smtpd(line, service, id, text, collector),
            // cleanup(8) runs the header and body checks, and shows the message to milters. Its
            // actions thus depend on the content, which the log does not have.
            "cleanup" => match first {
                "reject" | "discard" | "hold" | "redirect" | "bcc" | "filter" | "milter-reject"
                | "milter-discard" | "milter-hold" => {
                    collector.count_message_line(&message_key(line, id)).unreplayable_cause =
                        Some(Unknown::Content)
                }
                _ => collector.count_unrelated(),
            },
            _ => return parse_queue_line(line, daemon, id, text, collector),
        }
        Some(())
    }

    /// Derives the service from a syslog name such as `postfix/submission`, if that is possible.
    ///
    /// By default, smtpd logs under the same name on all ports, so a plain `postfix` tells nothing.
    /// Once a line has shown that this site gives its submission services their own names, the
    /// plain name is taken to mean port 25. Until then the result is `None`.
    fn identify_service(&mut self, service: &str) -> Option<Service> {
        let service = match service.rsplit(['/', '-']).next() {
            Some("submission") => Some(Service::Submission),
            Some("submissions" | "smtps") => Some(Service::Submissions),
            _ => None,
        };
        self.has_named_services |= service.is_some();
        if self.has_named_services { service.or(Some(Service::Smtp)) } else { None }
    }

    /// Reads a line of smtpd(8), which reports an arrival or the action of a restriction.
    fn parse_smtpd(
        &mut self,
        line: &Syslog<'_>,
        service: &str,
        id: &str,
        text: &str,
        collector: &mut Collector<'_>,
    ) -> Option<()> {
        let service = self.identify_service(service);
        let session = self.sessions.get_with(session_key(line), Arc::default);
        let session = &mut *session.locked();
        let key = message_key(line, id);
        // The value is taken, so that only the very next line can withdraw that recipient. If the
        // rejection comes later, it is about another RCPT command, and the first one stands.
        let last_added_recipient = session.last_added_recipient.take();

        if let Some(text) = text.strip_prefix("client=") {
            return session.parse_arrival(&key, text, service, collector);
        }

        let (action, rest) = text.split_once(": ").unwrap_or((text, ""));
        match action {
            "hold" => session.parse_action(Handling::Held, rest, id, &key, collector)?,
            "discard" => session.parse_action(Handling::Discarded, rest, id, &key, collector)?,
            "reject" => {
                let command = Command::parse(rest)?;
                session.helo = command.helo.map(str::to_owned);
                // A later restriction can reject a recipient that an earlier one has held or
                // discarded. That recipient is then not part of the message.
                session.forget_recipient(command.recipient);
                if let Some(recipient) = last_added_recipient
                    && command.verb == "RCPT"
                    && command.recipient == Some(&recipient)
                {
                    collector.withdraw_recipient(&key, &recipient);
                }
                return record_refusal(command, service, session, collector);
            }
            "milter-discard" | "milter-hold" if id != "NOQUEUE" => {
                collector.count_message_line(&key).unreplayable_cause = Some(Unknown::Content);
            }
            "milter-reject" | "milter-discard" | "milter-hold" | "proxy-reject" => {
                collector.record_unreplayable(Unknown::Content);
            }
            _ => {
                // Other actions, such as warnings, matter only because they reveal the HELO name.
                if let Some(helo) = Command::parse(rest).and_then(|command| command.helo) {
                    session.helo = Some(helo.to_owned());
                }
                collector.count_unrelated();
            }
        }
        Some(())
    }
}

impl Session {
    /// Reads the text after `client=`, opens the message, and applies the pending actions to it.
    fn parse_arrival(
        &mut self,
        key: &str,
        text: &str,
        service: Option<Service>,
        collector: &mut Collector<'_>,
    ) -> Option<()> {
        let (client, rest) = parse_client(text)?;
        self.user = field_value(rest, "sasl_username=").map(str::to_owned);
        // The submission services require a login, so other mail must have come to port 25.
        let service = if self.user.is_none() { service.or(Some(Service::Smtp)) } else { service };
        let client = Client { service, user: self.user.clone(), ..client };
        let envelope = Envelope { helo: self.helo.clone(), ..Envelope::new(client) };
        let open = collector.record_arrival(key, envelope, Unknowns::of(&[Unknown::Tls]));
        self.pending_actions.drain(..).for_each(|action| action.apply(open));
        Some(())
    }

    /// Reads the text after `hold: ` or `discard: `. The action is applied to its message, or kept
    /// until that has an id.
    fn parse_action(
        &mut self,
        handling: Handling,
        text: &str,
        id: &str,
        key: &str,
        collector: &mut Collector<'_>,
    ) -> Option<()> {
        let command = Command::parse(text)?;
        self.helo = command.helo.map(str::to_owned);
        let action = Action {
            handling,
            sender: command.sender.map(str::to_owned),
            recipient: command.recipient.map(str::to_owned),
        };
        if id == "NOQUEUE" {
            self.add_pending(action);
            collector.count_used();
        } else {
            self.last_added_recipient.clone_from(&action.recipient);
            action.apply(collector.count_message_line(key));
        }
        Some(())
    }

    /// Remembers an action until its message gets an id.
    fn add_pending(&mut self, action: Action) {
        // Actions for another sender belong to an earlier transaction, which never got an id. Those
        // without a sender came before MAIL, so they concern the session and are kept.
        self.pending_actions
            .retain(|earlier| earlier.sender.is_none() || earlier.sender == action.sender);
        self.pending_actions.truncate(PENDING_ACTIONS_MAX);
        self.pending_actions.push(action);
    }

    /// Removes a rejected address from the pending actions, which still apply to the message.
    fn forget_recipient(&mut self, rejected: Option<&str>) {
        for action in &mut self.pending_actions {
            action.recipient.take_if(|recipient| Some(recipient.as_str()) == rejected);
        }
    }
}

/// Whether a line says that a client has connected or disconnected.
fn is_session_boundary(daemon: &str, text: &str) -> bool {
    matches!(daemon, "smtpd" | "postscreen")
        && (text.starts_with("connect from ") || text.starts_with("disconnect from "))
}

/// Reads a line about a queued message: its sender, a delivery, or its removal.
fn parse_queue_line(
    line: &Syslog<'_>,
    daemon: &str,
    id: &str,
    text: &str,
    collector: &mut Collector<'_>,
) -> Option<()> {
    let key = message_key(line, id);
    if text == "removed" && daemon == "postsuper" {
        // An operator has deleted the message, so its deliveries are incomplete.
        collector.count_message_line(&key);
        collector.close(&key);
    } else if text == "removed" {
        collector.record_completion(&key);
    } else if text.starts_with("to=<") {
        let Delivery { recipient, address, end } = parse_delivery(daemon, text)?;
        match forwarded_as(text) {
            Some(copy) if daemon == "local" => {
                collector.record_forwarding(&key, recipient, &message_key(line, copy))
            }
            _ => collector.count_message_line(&key).add_attempt(recipient, address, end),
        }
    } else if text.starts_with("from=<") && daemon.ends_with("qmgr") {
        let (sender, rest) = split_bracketed(text, "from=")?;
        let open = collector.count_message_line(&key);
        open.accepted.sender = Some(sender.to_owned());
        if let Some(envelope) = &mut open.envelope
            && let Some(size) = field_value(rest, "size=")
        {
            envelope.size = size.parse().ok();
        }
    } else {
        collector.count_unrelated();
    }
    Some(())
}

/// Queue ids are unique only on one host, and a log may cover several.
fn message_key(line: &Syslog<'_>, id: &str) -> String {
    [line.host, id].join(" ")
}

fn session_key(line: &Syslog<'_>) -> String {
    [line.host, line.process].join(" ")
}

impl Action {
    /// Marks a message as held or discarded. A discard wins over a hold.
    fn apply(self, open: &mut OpenMessage) {
        let Some(envelope) = &mut open.envelope else { return };
        if open.accepted.handling != Handling::Discarded {
            open.accepted.handling = self.handling;
        }
        // The queue manager may never see the message, so no other line may name its addresses.
        open.has_unknown_addresses = true;
        envelope.recipients.extend(self.recipient);
        // smtpd logs the sender as the client gave it. That also stands in for the rewritten
        // sender, unless the queue manager names one.
        open.accepted.sender = open.accepted.sender.take().or_else(|| self.sender.clone());
        open.given_sender = self.sender;
    }
}

/// Passes a rejected command to `collector`. Returns `None` if it lacks a 4xx or 5xx reply.
fn record_refusal(
    command: Command<'_>,
    service: Option<Service>,
    session: &Session,
    collector: &mut Collector<'_>,
) -> Option<()> {
    let stage = match command.verb {
        "CONNECT" | "XCLIENT" => Stage::Connect,
        "HELO" | "EHLO" => Stage::Helo,
        "MAIL" => Stage::Mail,
        "RCPT" => Stage::Rcpt,
        "DATA" | "BDAT" | "END-OF-MESSAGE" => {
            collector.record_unreplayable(Unknown::Content);
            return Some(());
        }
        _ => {
            collector.count_unrelated();
            return Some(());
        }
    };
    let is_permanent = match command.text.as_bytes().first()? {
        b'5' => true,
        b'4' => false,
        _ => return None,
    };
    let user = command.client.user.or_else(|| session.user.clone());
    let envelope = Envelope {
        helo: command.helo.map(str::to_owned),
        sender: command.sender.unwrap_or_default().to_owned(),
        recipients: command.recipient.into_iter().map(str::to_owned).collect(),
        ..Envelope::new(Client { service, user, ..command.client })
    };
    let unknown = Unknowns::of(&[Unknown::Tls, Unknown::User]);
    collector.record_refusal(envelope, unknown, stage, is_permanent, command.text);
    Some(())
}

impl<'a> Command<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let (verb, rest) = line.split_once(" from ")?;
        let (mut client, rest) = parse_client(rest)?;
        let rest = rest.strip_prefix(": ")?;
        let (text, mut fields) = split_off_fields(rest);

        let sender = take_address(&mut fields, " from=");
        let recipient = take_address(&mut fields, " to=");
        // A line without the protocol was cut, and may lack more.
        if verb == "RCPT" && !(sender.is_some() && recipient.is_some() && fields.contains("proto="))
        {
            return None;
        }

        let helo = fields.split_once(" helo=<").and_then(|(_, rest)| rest.rsplit_once('>'));
        let trailing_fields = helo.map_or(fields, |(_, rest)| rest);
        client.user = field_value(trailing_fields, "sasl_username=").map(str::to_owned);
        Some(Self { verb, client, text, sender, recipient, helo: helo.map(|(helo, _)| helo) })
    }
}

/// Splits `TEXT; FIELDS` at the semicolon. The fields keep their leading space, and may be absent.
fn split_off_fields(text: &str) -> (&str, &str) {
    for first_field in ["; from=<", "; to=<", "; proto="] {
        if let Some(semicolon) = text.rfind(first_field) {
            return (&text[..semicolon], &text[semicolon + 1..]);
        }
    }
    (text, "")
}

/// Removes `PREFIX<address>` from the start of `fields`, and returns the address.
fn take_address<'a>(fields: &mut &'a str, prefix: &str) -> Option<&'a str> {
    let (address, rest) = split_bracketed(fields, prefix)?;
    *fields = rest;
    Some(address)
}

struct Delivery<'a> {
    recipient: &'a str,
    /// The final address, if the log names it.
    address: Option<&'a str>,
    end: DeliveryEnd,
}

/// Reads `to=<…>, orig_to=<…>, relay=…, status=…`.
fn parse_delivery<'a>(daemon: &str, text: &'a str) -> Option<Delivery<'a>> {
    let (address, rest) = split_bracketed(text, "to=")?;
    let (recipient, rest) = split_bracketed(rest, ", orig_to=").unwrap_or((address, rest));
    let relay = field_value(rest, "relay=")?;
    let (_, status_text) = rest.split_once(", status=")?;
    let (status, why) = status_text.split_once(' ').unwrap_or_default();

    // If the connection has failed, only the reason names the host.
    let host = match why.split_once("connect to ") {
        Some((_, host)) if relay == "none" => host,
        _ => relay,
    };
    let end = match Host::split(host) {
        Some((Host { name, address: address @ Some(_), port }, _)) => {
            DeliveryEnd::Host { name: name.to_owned(), address, port }
        }
        // local(8) does not log the addresses to which an alias or a `.forward` file has led.
        _ if daemon == "local" => {
            let end = match (status, field_value(rest, "dsn=")) {
                ("bounced", Some("5.1.1")) => DeliveryEnd::Unroutable,
                // The user exists, but the mailbox is full, for example.
                ("bounced", _) => DeliveryEnd::Failed,
                _ => DeliveryEnd::Local,
            };
            return Some(Delivery { recipient, address: None, end });
        }
        _ if daemon == "discard" => DeliveryEnd::Discarded,
        // error(8) bounces the addresses that the configuration has routed to it.
        _ if daemon == "error" && status == "bounced" => DeliveryEnd::Unroutable,
        // A relay without an IP address is on this machine, like a pipe or a Unix socket.
        _ if relay != "none" => DeliveryEnd::Local,
        _ if status == "bounced" => DeliveryEnd::Failed,
        _ => DeliveryEnd::Waiting,
    };
    Some(Delivery { recipient, address: Some(address), end })
}

/// Returns the id of the message that local(8) has made for the remote targets of an alias.
fn forwarded_as(text: &str) -> Option<&str> {
    let (_, id) = text.strip_suffix(')')?.rsplit_once(", status=sent (forwarded as ")?;
    if is_queue_id(id) { Some(id) } else { None }
}

/// Splits `name[address]` off the start of a text.
fn parse_client(text: &str) -> Option<(Client, &str)> {
    let (Host { name, address, .. }, rest) = Host::split(text)?;
    let name = match name {
        "" | "unknown" => None,
        name => Some(name.to_ascii_lowercase()),
    };
    Some((Client { name, ..Client::new(address?) }, rest))
}

/// Returns the value of a field, which ends at a comma.
fn field_value<'a>(fields: &'a str, name: &str) -> Option<&'a str> {
    fields.split_once(name)?.1.split(',').next()
}

/// Whether a word is a short or long queue id, or `NOQUEUE`.
fn is_queue_id(word: &str) -> bool {
    // Words such as `warning` and `statistics` are in lower case.
    (6..=32).contains(&word.len())
        && word.bytes().all(|byte| byte.is_ascii_alphanumeric())
        && !word.bytes().all(|byte| byte.is_ascii_lowercase())
}
