//! Reads the main log of Exim, and that of ppswitch, which has the same format.
//!
//! After the time, a line about an accepted message has its id and a *flag*:
//!
//! - `<=` is the arrival.
//! - `=>`, `->`, `>>` and `*>` are kinds of deliveries.
//! - `==` is a deferral, and `**` a failure.
//!
//! Fields follow, such as `H=` for the other host and `T=` for the transport. A refusal has no
//! flag, and begins with `H=`. The parsers return `None` if they do not understand a line.
//!
//! A message to the alias `info@example.org` leaves lines like these, shown without time and id:
//!
//! ```text
//! <= a@example.net H=mx.example.net [192.0.2.1] P=esmtp S=310 for info@example.org
//! => b@example.org <info@example.org> R=users T=smtp H=store.example.org [192.0.2.2]
//! Completed
//! ```

use std::iter::from_fn;

use ppsw_policy::{
    Service, Stage,
    offline::{Client, Envelope, Unknown, Unknowns},
};

use super::{
    collector::Collector,
    record::{DeliveryEnd, Handling},
    syntax::{Host, split_bracketed, split_unquoted},
};

/// The form of the time that begins a line. Each `0` stands for any digit.
const TIME_PATTERN: &str = "0000-00-00 00:00:00";

/// The key for a recipient that was discarded before its message had an id. It is not a valid id.
const DISCARDED_KEY: &str = "discarded";

/// Returns the rest of a line that begins with a time, and perhaps with a zone and a process id.
pub(super) fn strip_timestamp(line: &str) -> Option<&str> {
    let mut rest = line.get(TIME_PATTERN.len()..)?;
    for (byte, expected) in line.bytes().zip(TIME_PATTERN.bytes()) {
        let fits = if expected == b'0' { byte.is_ascii_digit() } else { byte == expected };
        if !fits {
            return None;
        }
    }

    // Drop anything that is attached to the seconds, such as `.123`. Then skip a zone such as
    // `+0100` and a process id such as `[4711]`.
    rest = rest.split_once(' ').map_or("", |(_, rest)| rest);
    while let Some((word, after)) = rest.split_once(' ')
        && word.starts_with(['+', '-', '['])
        && word[1..].trim_end_matches(']').parse::<u32>().is_ok()
    {
        rest = after;
    }
    Some(rest)
}

/// Passes the facts of a line, given without its time, to `collector`.
pub(super) fn parse(line: &str, collector: &mut Collector<'_>) -> Option<()> {
    let (id, text) = match line.split_once(' ') {
        Some((id, text)) if is_id(id) => (Some(id), text),
        _ => (None, line),
    };
    if text.starts_with("H=") {
        return parse_refusal(id, text, collector);
    }
    let Some(id) = id else {
        collector.count_unrelated();
        return Some(());
    };
    parse_message_line(id, text, collector)
}

/// Reads the text after the id of an accepted message.
fn parse_message_line(id: &str, text: &str, collector: &mut Collector<'_>) -> Option<()> {
    let (first, rest) = text.split_once(' ').unwrap_or((text, ""));
    match first {
        "<=" => return parse_arrival(id, rest, collector),
        // An ACL has discarded the whole message. This is marked as *unexplained*, because the rule
        // may have looked at the content, which a replay does not have.
        "=>" if rest.starts_with("blackhole (") => {
            collector.count_message_line(id).accepted.set_unexplained(Handling::Discarded);
        }
        "=>" | "->" | ">>" | "*>" => return parse_attempt(id, Outcome::Delivered, rest, collector),
        "==" => return parse_attempt(id, Outcome::Deferred, rest, collector),
        "**" => return parse_attempt(id, Outcome::Failed, rest, collector),
        "Completed" => collector.record_completion(id),
        _ if text.starts_with("held by policy") || text.starts_with("frozen by ACL") => {
            collector.count_message_line(id).accepted.set_unexplained(Handling::Held);
        }
        // A policy cannot reproduce what an operator did by hand.
        "redirected" | "dropped" | "bounced" | "removed" | "cancelled" => {
            collector.count_message_line(id).unreplayable_cause = Some(Unknown::Trouble);
        }
        _ => match parse_rewriting(text) {
            Some(Rewriting { place, old, new, rule }) => {
                collector.count_message_line(id).record_rewrite(place, old, new, rule)
            }
            None => collector.count_unrelated(),
        },
    }
    Some(())
}

/// Reads `SENDER H=… P=… for RECIPIENTS`.
fn parse_arrival(id: &str, text: &str, collector: &mut Collector<'_>) -> Option<()> {
    let (text, is_discarded) =
        text.strip_suffix(" (discarded)").map_or((text, false), |text| (text, true));
    let mut words = split_words(text).peekable();
    let sender = words.next().map(|sender| if sender == "<>" { "" } else { sender })?;
    // Skip the optional field that may stand between the sender and the host.
    words.next_if(|word| word.starts_with("R=") || word.starts_with("O="));
    // A bounce or a message from the command line has no SMTP client, and so cannot be replayed. It
    // gets no envelope, and its lines will be counted as incomplete.
    if !words.peek()?.starts_with("H=") {
        collector.count_message_line(id);
        return Some(());
    }

    let mut envelope = parse_peer(&mut words)?;
    for word in words.by_ref().take_while(|word| *word != "for") {
        apply_field(word, &mut envelope);
    }
    envelope.recipients = words.map(str::to_owned).collect();
    let client = &mut envelope.client;
    if client.port.is_none() && client.user.is_none() {
        // The submission services require a login, so this message must have come to port 25.
        client.service = Some(Service::Smtp);
    }

    let unknown = unknown_facts(&envelope);
    let accepted = &mut collector.record_arrival(id, envelope, unknown).accepted;
    accepted.sender = Some(sender.to_owned());
    if is_discarded {
        accepted.set_unexplained(Handling::Discarded);
        collector.close(id);
    }
    Some(())
}

/// Reads `H=… F=<…> rejected RCPT <…>: TEXT` and its relatives.
fn parse_refusal(id: Option<&str>, line: &str, collector: &mut Collector<'_>) -> Option<()> {
    // The phrase that comes first in the line ends the fields. The position matters because
    // `temporarily rejected RCPT <` contains all three. ` RCPT <` comes first only if nothing was
    // rejected, as in the line about a discarded recipient.
    let phrase_positions = [" temporarily rejected ", " rejected ", " RCPT <"]
        .iter()
        .filter_map(|words| line.find(words).map(|offset| (offset, *words)));
    let Some((offset, phrase)) = phrase_positions.min() else {
        collector.count_unrelated();
        return Some(());
    };

    let mut words = split_words(&line[..offset]);
    let mut envelope = parse_peer(&mut words)?;
    words.for_each(|word| apply_field(word, &mut envelope));
    let unknown = unknown_facts(&envelope).with(Unknown::Callout, true);
    let details = &line[offset + phrase.len()..];
    if phrase == " RCPT <" {
        return parse_discard(details, envelope, unknown, collector);
    }

    let is_permanent = phrase == " rejected ";
    record_refusal(id, details, is_permanent, envelope, unknown, collector);
    Some(())
}

/// Passes a refusal to `collector`. `details` follows the word "rejected", and names the command
/// and the reason, as in `RCPT <a@example.org>: unknown user`.
fn record_refusal(
    id: Option<&str>,
    details: &str,
    is_permanent: bool,
    mut envelope: Envelope,
    unknown: Unknowns,
    collector: &mut Collector<'_>,
) {
    let (stage, text) = if let Some((recipient, text)) = split_bracketed(details, "RCPT ") {
        envelope.recipients.push(recipient.to_owned());
        (Stage::Rcpt, text)
    } else if let Some((sender, text)) = split_bracketed(details, "MAIL ") {
        sender.clone_into(&mut envelope.sender);
        (Stage::Mail, text)
    } else if let Some(rest) = details.strip_prefix("EHLO or HELO ") {
        let (name, text) = rest.split_once(": ").unwrap_or((rest, ""));
        envelope.helo = Some(name.to_owned());
        (Stage::Helo, text)
    } else if details.starts_with("connection") {
        envelope.helo = None;
        (Stage::Connect, details.split_once(": ").map_or("", |(_, text)| text))
    } else {
        let is_message =
            id.is_some() || details.starts_with("after DATA") || details.starts_with("DATA");
        if is_message {
            collector.record_unreplayable(Unknown::Content)
        } else {
            collector.count_unrelated()
        }
        return;
    };
    let text = text.trim_start_matches([':', ' ']);
    collector.record_refusal(envelope, unknown, stage, is_permanent, text);
}

/// Reads the rest of `RCPT <ADDRESS>: discarded by …`, and records it as a message of its own.
fn parse_discard(
    text: &str,
    mut envelope: Envelope,
    unknown: Unknowns,
    collector: &mut Collector<'_>,
) -> Option<()> {
    let (recipient, why) = text.rsplit_once(">: ")?;
    if !why.starts_with("discarded by") {
        collector.count_unrelated();
        return Some(());
    }

    let sender = Some(envelope.sender.clone());
    envelope.recipients.push(recipient.to_owned());
    let accepted = &mut collector.record_arrival(DISCARDED_KEY, envelope, unknown).accepted;
    accepted.sender = sender;
    accepted.handling = Handling::Discarded;
    collector.close(DISCARDED_KEY);
    Some(())
}

/// The result of a delivery attempt, according to the flag of its line.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Delivered,
    Deferred,
    Failed,
}

/// Passes a delivery attempt to `collector`. `text` follows the flag.
fn parse_attempt(
    id: &str,
    outcome: Outcome,
    text: &str,
    collector: &mut Collector<'_>,
) -> Option<()> {
    // The reason follows the fields after a colon. It is free text that may look like fields, so it
    // is cut off for a failure. A deferral must keep it, because its `H=` can come after the colon.
    let fields = match text.split_once(": ") {
        Some((fields, _reason)) if outcome == Outcome::Failed => fields,
        _ => text,
    };
    let AttemptFields { address, recipient, transport, host } = parse_attempt_fields(fields)?;

    let end = if let Some(host) = host
        && host.address.is_some()
    {
        DeliveryEnd::Host { name: host.name.to_owned(), address: host.address, port: host.port }
    } else {
        match outcome {
            Outcome::Deferred => DeliveryEnd::Waiting,
            Outcome::Failed => DeliveryEnd::Failed,
            Outcome::Delivered if address == ":blackhole:" => DeliveryEnd::Discarded,
            Outcome::Delivered => DeliveryEnd::Local,
        }
    };
    // Only a final mail address can be compared with the policy's targets. A local delivery shows a
    // local part, a `/file` or a `|command` instead, and the last two may contain an `@`. A
    // deferral without a transport has happened during routing, so its address may yet lead to
    // others. A failure is final even without a transport.
    let is_final = address.contains('@')
        && !address.starts_with(['/', '|'])
        && (transport.is_some() || outcome == Outcome::Failed);
    let final_address = if is_final { Some(address) } else { None };
    collector.count_message_line(id).add_attempt(recipient, final_address, end);
    Some(())
}

struct AttemptFields<'a> {
    address: &'a str,
    /// The recipient that has led to `address`, or that address itself if the line names none.
    recipient: &'a str,
    transport: Option<&'a str>,
    host: Option<Host<'a>>,
}

/// Reads `ADDRESS (PARENT) <RECIPIENT> R=… T=… H=name [address]:port`.
fn parse_attempt_fields(fields: &str) -> Option<AttemptFields<'_>> {
    let mut words = split_words(fields);
    let address = words.next()?;

    let mut recipient = address;
    let mut transport = None;
    let mut host = None;
    while let Some(word) = words.next() {
        if let Some((original, _)) = split_bracketed(word, "")
            && transport.is_none()
        {
            recipient = original;
        } else if let Some(name) = word.strip_prefix("T=") {
            transport = Some(name);
        } else if let Some(name) = word.strip_prefix("H=") {
            host = words.next().and_then(Host::split).map(|(host, _)| Host { name, ..host });
            break;
        }
    }
    Some(AttemptFields { address, recipient, transport, host })
}

struct Rewriting<'a> {
    place: &'a str,
    old: &'a str,
    new: &'a str,
    rule: u64,
}

/// Reads `"OLD" from PLACE rewritten as "NEW" by rule NUMBER`.
fn parse_rewriting(text: &str) -> Option<Rewriting<'_>> {
    let (old, rest) = text.strip_prefix('"')?.split_once("\" from ")?;
    let (place, rest) = rest.split_once(" rewritten as \"")?;
    let (new, rule) = rest.rsplit_once("\" by rule ")?;
    Some(Rewriting { place, old, new, rule: rule.parse().ok()? })
}

/// Reads `H=name (helo) [address]:port`. The HELO name is missing if it is the verified name.
fn parse_peer<'a>(words: &mut impl Iterator<Item = &'a str>) -> Option<Envelope> {
    let mut name = None;
    let mut helo = None;
    let mut word = words.next()?.strip_prefix("H=")?;
    if !word.starts_with(['(', '[']) {
        name = Some(word);
        word = words.next()?;
    }
    if let Some(given) = word.strip_prefix('(') {
        helo = Some(given.strip_suffix(')')?);
        word = words.next()?;
    }
    let client = Client::new(Host::split(word)?.0.address?);
    let client = Client { name: name.map(str::to_ascii_lowercase), ..client };
    Some(Envelope { helo: helo.or(name).map(str::to_owned), ..Envelope::new(client) })
}

/// Applies a field such as `X=TLS1.3`.
fn apply_field(word: &str, envelope: &mut Envelope) {
    let client = &mut envelope.client;
    match word.split_once('=') {
        Some(("I", server)) => {
            if let Some((server, _)) = Host::split(server) {
                client.server = server.address;
                client.port = server.port;
            }
        }
        Some(("X", _)) => client.tls = true,
        // In a protocol such as `esmtpsa`, the `s` stands for TLS and the `a` for a login.
        Some(("P", protocol)) => client.tls |= protocol.trim_end_matches('a').ends_with("smtps"),
        // The name of the authenticator comes first, and the sender of `AUTH=` may follow.
        Some(("A", login)) => {
            client.user = login.split(':').nth(1).map(|user| user.trim_matches('"').to_owned())
        }
        Some(("S", size)) => envelope.size = size.parse().ok(),
        Some(("F", sender)) => {
            let (sender, _) = split_bracketed(sender, "").unwrap_or_default();
            sender.clone_into(&mut envelope.sender);
        }
        _ => {}
    }
}

/// Returns the facts that the log leaves open. Exim looks up a client's name only if it needs it,
/// and does not log the names in a certificate.
fn unknown_facts(envelope: &Envelope) -> Unknowns {
    let client = &envelope.client;
    Unknowns::default()
        .with(Unknown::ClientName, client.name.is_none())
        .with(Unknown::Tls, client.tls)
}

/// Splits a text at the spaces outside quotes.
fn split_words(text: &str) -> impl Iterator<Item = &str> {
    let mut rest = Some(text);
    from_fn(move || {
        let (word, after) = split_unquoted(rest?, b' ');
        rest = after;
        Some(word)
    })
}

/// Whether a word is a message id, in the old form or the longer one of Exim 4.97.
fn is_id(word: &str) -> bool {
    let lengths = word.split('-').map(str::len);
    word.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        && (lengths.clone().eq([6, 6, 2]) || lengths.eq([6, 11, 4]))
}
