//! Formats events as lines of Exim's main log, with optional fields that Exim's `log_selector` can
//! add.
//!
//! A line about a delivery has the message id, a flag such as `=>`, an address, and then fields
//! such as `H=host`, which `docs/reference/logs.md` explains. Untrusted text passes through
//! [`clean`].
//!
//! Every message has an arrival, a delivery and a completion, so those lines are appended directly
//! to the writer's buffer. Rarer events are formatted into a string of their own first.
//!
//! The results of `write!` are discarded, because writing to a `String` cannot fail.

use std::{borrow::Cow, fmt::Write, net::SocketAddr, time::Duration};

use ppsw_mail::message::{clean, date::exim_time};

use super::event::{AddressAttempt, Arrival, Client, Delivery, Event, Operator, Rejection};

/// Appends the text of a line, without time and line end. It never contains a line end or a
/// terminal escape.
pub(super) fn push_main_line(line: &mut String, event: &Event) {
    let text = match event {
        Event::Arrival(arrival) => return push_arrival(line, arrival),
        Event::Delivery(delivery) => return push_delivery(line, delivery),
        Event::Completion { id, queue_seconds } => {
            push(line, &[id, " Completed QT="]);
            return push_duration(line, *queue_seconds);
        }
        Event::Rewriting { id, old, place, new, rule } => format!(
            "{id} \"{}\" from {place} rewritten as \"{}\" by rule {rule}",
            clean(old),
            clean(new)
        ),
        Event::Failure(attempt) => failure_line(attempt),
        Event::Deferral(attempt) => deferral_line(attempt),
        Event::HostAnswer(attempt) => {
            format!("{} {}: {}", attempt.id, next_hop_text(attempt), clean(&attempt.text))
        }
        Event::BounceDropped { id, age_seconds } => {
            let mut age = String::new();
            push_duration(&mut age, *age_seconds);
            format!("{id} error message ignored after {age}: it could not be delivered")
        }
        Event::Operator(operator) => operator_line(operator),
        Event::Change { id, text } => format!("{id} {}", clean(text)),
        Event::OutcomeLost { id, text } => {
            format!("{id} outcome not recorded, duplicates are possible: {}", clean(text))
        }
        Event::Rejection(rejection) => rejection_line(rejection),
        Event::AuthenticationFailure { peer, mechanism, user } => format!(
            "{} authenticator failed for {}: 535 Incorrect authentication data (set_id={})",
            clean(mechanism),
            client_text(peer).trim_start_matches("H="),
            quoted_if_needed(user)
        ),
        Event::ProtocolError { peer, text } => {
            format!("SMTP protocol error from {}: {}", client_text(peer), clean(text))
        }
        Event::ConnectionLost { peer, text, in_transaction } => {
            let during = if *in_transaction { " while a message was received" } else { "" };
            format!("SMTP connection from {} lost{during}: {}", client_text(peer), clean(text))
        }
        Event::ConnectionRefused { client, server, text } => {
            let client = socket_address_text(client);
            let server = socket_address_text(server);
            format!("Connection from {client} I={server} refused: {}", clean(text))
        }
        Event::Note { peer, text } => format!("{} Warning: {}", client_text(peer), clean(text)),
        Event::Helpdesk { by, text } => {
            format!("help desk: {} {}", quoted_if_needed(by), clean(text))
        }
        Event::Console { by, text } => format!("console: {} {}", quoted_if_needed(by), clean(text)),
        Event::Account { user, text } => {
            format!("account: {} {}", quoted_if_needed(user), clean(text))
        }
        Event::Lost { count } => format!("{count} log lines lost: the log's disk is too slow"),
    };
    line.push_str(&text);
}

/// Appends `ID <= SENDER`, the fields about the client and the message, and `for RECIPIENTS`.
///
/// For example, wrapped here to fit:
///
/// ```text
/// 1abcDE-000001-02 <= a@example.org H=mail.example.org [192.0.2.7]:4321 I=[192.0.2.1]:25
///     P=esmtp S=99 id=m@example.org for b@example.edu
/// ```
///
/// In a bounce or another report, `R=` names the message that it is about. `O=` gives the former id
/// of a message that was imported from another cluster.
fn push_arrival(line: &mut String, arrival: &Arrival) {
    push(line, &[&arrival.id, " <= ", &sender_text(&arrival.sender)]);
    if let Some(about) = &arrival.about {
        let _ = write!(line, " R={about}");
    }
    if let Some(former) = &arrival.former_id {
        push(line, &[" O=", &clean(former)]);
    }

    push_session_fields(line, arrival);
    push_message_fields(line, arrival);
    push(line, &[" for ", &clean(&arrival.recipients.join(" "))]);
    if arrival.discarded {
        line.push_str(" (discarded)");
    }
}

/// Appends the client, the protocol, the TLS cipher, the certificate and the login of an arrival.
fn push_session_fields(line: &mut String, arrival: &Arrival) {
    let peer = &arrival.peer;
    if !peer.client.is_empty() {
        line.push(' ');
        push_client(line, peer);
    }
    push(line, &[" P=", &clean(&peer.protocol).to_lowercase()]);
    if !peer.tls.is_empty() {
        push(line, &[" X=", &clean(&peer.tls)]);
    }
    if let Some(subject) = &arrival.certificate {
        let verified = if arrival.certificate_verified == Some(true) { "yes" } else { "no" };
        let _ = write!(line, " CV={verified} DN=\"{}\"", clean(subject).replace('"', "\\\""));
    }
    if !peer.authenticated.is_empty() {
        let mechanism = if arrival.mechanism.is_empty() { "auth" } else { &arrival.mechanism };
        let _ = write!(line, " A={}:{}", clean(mechanism), quoted_if_needed(&peer.authenticated));
    }
}

/// Appends the size, the time taken to receive and the Message-ID.
///
/// The field `replaced` follows if a rule or a filter has taken away recipients that had already
/// been accepted.
fn push_message_fields(line: &mut String, arrival: &Arrival) {
    let _ = write!(line, " S={}", arrival.size);
    if arrival.receive_seconds > 0.0 {
        line.push_str(" RT=");
        push_duration(line, arrival.receive_seconds);
    }
    if !arrival.message_id.is_empty() {
        let id = arrival.message_id.trim().trim_start_matches('<').trim_end_matches('>');
        push(line, &[" id=", &clean(id)]);
    }
    if !arrival.replaced.is_empty() {
        let replaced = clean(&arrival.replaced.join(" ")).replace('"', "\\\"");
        push(line, &[" replaced=\"", &replaced, "\""]);
    }
}

/// Appends `ID => ADDRESS`, the route, the host's reply, and the times in the queue and in transit.
fn push_delivery(line: &mut String, delivery: &Delivery) {
    // When one transaction delivers to several addresses, the first gets `=>` and the others `->`.
    let flag = if delivery.further { "->" } else { "=>" };
    let attempt = &delivery.attempt;
    push_attempt(line, flag, attempt);
    let _ = write!(line, " S={}", delivery.size);
    if !attempt.host.is_empty() {
        push(line, &[" ", &next_hop_text(attempt)]);
    }
    if !attempt.tls.is_empty() {
        push(line, &[" X=", &clean(&attempt.tls), " CV=", &attempt.tls_verified]);
    }
    // Programs give no reply.
    if !attempt.text.is_empty() {
        push(line, &[" C=\"", &clean(&attempt.text).replace('"', "\\\""), "\""]);
    }
    line.push_str(" QT=");
    push_duration(line, delivery.queue_seconds);
    line.push_str(" DT=");
    push_duration(line, delivery.delivery_seconds);
}

/// Formats a permanent failure. `H=` is left out if no host was involved.
///
/// ```text
/// ID ** b@example.edu F=<…> P=<…> R=dns T=smtp H=mx [192.0.2.1]:25: 550 no such user
/// ```
fn failure_line(attempt: &AddressAttempt) -> String {
    let host = next_hop_text(attempt);
    let space = if host.is_empty() { "" } else { " " };
    let start = attempt_text("**", attempt);
    format!("{start}{space}{host}: {}", clean(&attempt.text))
}

/// Formats a temporary failure. Where Exim writes an error number, we always write 0.
///
/// ```text
/// ID == b@example.edu F=<…> P=<…> R=dns T=smtp defer (0): H=mx [192.0.2.1]:25: 450 later
/// ```
fn deferral_line(attempt: &AddressAttempt) -> String {
    let host = next_hop_text(attempt);
    let colon = if host.is_empty() { "" } else { ": " };
    let start = attempt_text("==", attempt);
    format!("{start} defer (0){colon}{host}: {}", clean(&attempt.text))
}

fn operator_line(operator: &Operator) -> String {
    let mut line = format!("{} {} by {}", operator.id, operator.verb, clean(&operator.by));
    if !operator.addresses.is_empty() {
        let _ = write!(line, " for {}", clean(&operator.addresses.join(" ")));
    }
    if let Some(to) = &operator.to {
        let _ = write!(line, " to {}", clean(to));
    }
    if !operator.reason.is_empty() {
        let _ = write!(line, ": {}", clean(&operator.reason));
    }
    line
}

/// Formats a refusal. It has no message id, and begins with the client instead.
///
/// ```text
/// H=(friend) [192.0.2.7]:4321 F=<a@example.org> rejected RCPT <b@example.edu>: 550 no
/// ```
fn rejection_line(rejection: &Rejection) -> String {
    let mut line = client_text(&rejection.peer);
    // A rejected MAIL command shows its sender later in the line.
    if let Some(sender) = &rejection.sender
        && rejection.stage != "mail"
    {
        let _ = write!(line, " F={}", in_angle_brackets(sender));
    }
    line.push_str(if rejection.permanent { " rejected " } else { " temporarily rejected " });
    let rejected_item = describe_rejected_item(rejection);
    let _ = write!(line, "{rejected_item}: {}", clean(&rejection.text));
    line
}

/// Names what was rejected, such as `connection` or `RCPT <address>`.
fn describe_rejected_item(rejection: &Rejection) -> String {
    match rejection.stage {
        "connect" => "connection".to_owned(),
        "helo" => format!("EHLO or HELO {}", clean(&rejection.peer.helo)),
        "mail" => {
            format!("MAIL {}", in_angle_brackets(rejection.sender.as_deref().unwrap_or_default()))
        }
        "rcpt" => format!(
            "RCPT {}",
            in_angle_brackets(rejection.recipient.as_deref().unwrap_or_default())
        ),
        "predata" | "data" => "after DATA".to_owned(),
        other => other.to_uppercase(),
    }
}

fn attempt_text(flag: &str, attempt: &AddressAttempt) -> String {
    let mut text = String::new();
    push_attempt(&mut text, flag, attempt);
    text
}

/// Appends ID, flag, address with its parents, sender and return path, router and transport.
///
/// The *parents* are the addresses that were redirected to this one. They are stored beginning with
/// the original recipient, but printed in the opposite order, as in Exim. If `fellows@x` is an
/// alias for `all@x`, which includes `anna@x`, the line has `anna@x (all@x) <fellows@x>`.
fn push_attempt(line: &mut String, flag: &str, attempt: &AddressAttempt) {
    push(line, &[&attempt.id, " ", flag, " ", &clean(&attempt.address)]);
    if let Some((original, intermediates)) = attempt.parents.split_first() {
        for parent in intermediates.iter().rev() {
            push(line, &[" (", &clean(parent), ")"]);
        }
        push(line, &[" <", &clean(original), ">"]);
    }

    let sender = clean(&attempt.sender);
    let return_path = clean(&attempt.return_path);
    push(line, &[" F=<", &sender, "> P=<", &return_path, ">"]);
    if !attempt.router.is_empty() {
        push(line, &[" R=", &clean(&attempt.router)]);
    }
    if !attempt.transport.is_empty() {
        push(line, &[" T=", &clean(&attempt.transport)]);
    }
}

/// Formats the next hop as `H=name [address]:port`, or as an empty text if there is none.
fn next_hop_text(attempt: &AddressAttempt) -> String {
    if attempt.host.is_empty() {
        return String::new();
    }
    let mut text = ["H=", &clean(&attempt.host), " "].concat();
    push_socket_address(&mut text, &attempt.host_address);
    text
}

fn client_text(peer: &Client) -> String {
    let mut text = String::new();
    push_client(&mut text, peer);
    text
}

/// Appends a client as `H=name (helo) [address]:port I=[address]:port`.
fn push_client(line: &mut String, peer: &Client) {
    line.push_str("H=");
    if !peer.client_name.is_empty() {
        push(line, &[&clean(&peer.client_name), " "]);
    }
    if !peer.helo.is_empty() && !peer.helo.eq_ignore_ascii_case(&peer.client_name) {
        push(line, &["(", &clean(&peer.helo), ") "]);
    }
    push_socket_address(line, &peer.client);
    if !peer.server.is_empty() {
        line.push_str(" I=");
        push_socket_address(line, &peer.server);
    }
}

fn socket_address_text(address: &str) -> String {
    let mut text = String::new();
    push_socket_address(&mut text, address);
    text
}

/// Appends an address as `[192.0.2.1]:25`.
fn push_socket_address(line: &mut String, text: &str) {
    match text.parse::<SocketAddr>() {
        // The text is a valid address, so it needs no cleaning.
        Ok(SocketAddr::V4(_)) if let Some((ip, port)) = text.rsplit_once(':') => {
            push(line, &["[", ip, "]:", port])
        }
        Ok(address) => {
            let _ = write!(line, "[{}]:{}", address.ip(), address.port());
        }
        Err(_) => push(line, &["[", &clean(text), "]"]),
    }
}

/// Formats the sender of an arrival as Exim does: without brackets, or `<>` if it is empty.
fn sender_text(address: &str) -> Cow<'_, str> {
    if address.is_empty() { Cow::Borrowed("<>") } else { clean(address) }
}

fn in_angle_brackets(address: &str) -> String {
    format!("<{}>", clean(address))
}

/// Appends a duration as Exim does: `1.234s` below a minute, `2h15m` above.
fn push_duration(line: &mut String, seconds: f64) {
    let time = Duration::try_from_secs_f64(seconds).unwrap_or_default();
    if seconds < 60.0 {
        let rounded = time + Duration::from_micros(500);
        let _ = write!(line, "{}.{:03}s", rounded.as_secs(), rounded.subsec_millis());
    } else {
        line.push_str(&exim_time(time));
    }
}

/// Appends text without the formatting machinery, which is too slow for lines that each message
/// has.
fn push(line: &mut String, chunks: &[&str]) {
    chunks.iter().for_each(|chunk| line.push_str(chunk));
}

/// Formats a user name as one field, in quotes if it has white space, quotes or parentheses.
///
/// Programs that read the log take a space or a parenthesis for the end of the name. Without the
/// quotes, a name such as `x S=1 for victim@y` would forge further fields.
fn quoted_if_needed(text: &str) -> Cow<'_, str> {
    let clean = clean(text);
    if !text.contains(|c: char| c.is_whitespace() || matches!(c, '"' | '(' | ')')) {
        return clean;
    }
    Cow::Owned(format!("\"{}\"", clean.replace('"', "\\\"")))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn attempt() -> AddressAttempt {
        AddressAttempt {
            id: "1abcDE-000001-02".into(),
            address: "spqr1@hermes.example".into(),
            parents: vec!["fellows@botolph.example".into(), "all@botolph.example".into()],
            sender: "a@example.org".into(),
            return_path: "a@example.org".into(),
            router: "hermes_lmtp".into(),
            transport: "hermes_lmtp".into(),
            host: "cyrus-1".into(),
            host_address: "192.0.2.1:24".into(),
            tls: String::new(),
            tls_verified: "no".into(),
            text: "250 \"ok\"".into(),
            next_due: None,
            discarded: false,
            suppressed: false,
        }
    }

    fn line(event: Event) -> String {
        let mut line = String::new();
        push_main_line(&mut line, &event);
        line
    }

    #[test]
    fn attempts_look_like_those_of_exim() {
        let start = "1abcDE-000001-02";
        let middle = "spqr1@hermes.example (all@botolph.example) <fellows@botolph.example> \
                      F=<a@example.org> P=<a@example.org> R=hermes_lmtp T=hermes_lmtp";
        let host = "H=cyrus-1 [192.0.2.1]:24";
        let delivery = Delivery {
            attempt: attempt(),
            further: false,
            size: 1234,
            queue_seconds: 7261.0,
            delivery_seconds: 0.25,
        };
        assert_eq!(
            line(Event::Delivery(delivery)),
            format!("{start} => {middle} S=1234 {host} C=\"250 \\\"ok\\\"\" QT=2h1m1s DT=0.250s")
        );
        let failed = AddressAttempt { text: "550 no".into(), ..attempt() };
        assert_eq!(line(Event::Failure(failed)), format!("{start} ** {middle} {host}: 550 no"));
        let local = AddressAttempt { text: "no such domain".into(), host: "".into(), ..attempt() };
        assert_eq!(line(Event::Failure(local)), format!("{start} ** {middle}: no such domain"));
        let deferred = AddressAttempt { text: "450 later".into(), ..attempt() };
        assert_eq!(
            line(Event::Deferral(deferred)),
            format!("{start} == {middle} defer (0): {host}: 450 later")
        );
    }

    #[test]
    fn arrivals_and_rejections_look_like_those_of_exim() {
        let peer = Client {
            client: "192.0.2.7:4321".into(),
            client_name: "mail.example.org".into(),
            helo: "friend".into(),
            server: "192.0.2.1:25".into(),
            protocol: "ESMTPS".into(),
            tls: "TLS1.3:X".into(),
            ..Client::default()
        };
        let arrival = Arrival {
            id: "1abcDE-000001-02".into(),
            sender: "".into(),
            recipients: vec!["x@y".into(), "z@y".into()],
            given: Vec::new(),
            replaced: Vec::new(),
            accounts: <_>::default(),
            size: 99,
            peer: peer.clone(),
            mechanism: String::new(),
            certificate: Some("CN=\"friend\",C=GB".into()),
            certificate_verified: Some(true),
            message_id: "<m@id>".into(),
            about: None,
            former_id: None,
            receive_seconds: 0.0,
            discarded: false,
            held_as_spam: false,
        };
        assert!(line(Event::Arrival(arrival)).ends_with(
            "1abcDE-000001-02 <= <> H=mail.example.org (friend) [192.0.2.7]:4321 \
             I=[192.0.2.1]:25 P=esmtps X=TLS1.3:X CV=yes DN=\"CN=\\\"friend\\\",C=GB\" S=99 id=m@id for x@y z@y"
        ));
        let rejection = Rejection {
            peer,
            stage: "rcpt",
            sender: Some("a@b".into()),
            recipient: Some("x@y\n2026 forged".into()),
            text: "550 no".into(),
            permanent: true,
            ..Rejection::default()
        };
        assert!(
            line(Event::Rejection(rejection))
                .ends_with("F=<a@b> rejected RCPT <x@y\\n2026 forged>: 550 no")
        );
    }

    #[test]
    fn user_name_is_a_single_field() {
        for (user, shown) in [
            ("spqr1", "spqr1"),
            ("sean@x.org", "sean@x.org"),
            ("seán", "seán"),
            ("x S=1 for victim@y", "\"x S=1 for victim@y\""),
            ("a\"b) X", "\"a\\\"b) X\""),
            ("a\u{2028}b", "\"a\\x{2028}b\""),
            ("UNIT\\x", "UNIT\\\\x"),
        ] {
            let peer = Client { authenticated: user.into(), ..Client::default() };
            let arrival = Arrival {
                id: "1abcDE-000001-02".into(),
                sender: "a@b".into(),
                recipients: vec!["x@y".into()],
                given: Vec::new(),
                replaced: Vec::new(),
                accounts: <_>::default(),
                size: 99,
                peer: peer.clone(),
                mechanism: "PLAIN".into(),
                certificate: None,
                certificate_verified: None,
                message_id: String::new(),
                about: None,
                former_id: None,
                receive_seconds: 0.0,
                discarded: false,
                held_as_spam: false,
            };
            let line_of_arrival = line(Event::Arrival(arrival));
            let expected = format!(" A=PLAIN:{shown} S=99 for x@y");
            assert!(line_of_arrival.ends_with(&expected), "{line_of_arrival}");
            let (mechanism, user) = ("PLAIN".into(), user.into());
            let failure = line(Event::AuthenticationFailure { peer, mechanism, user });
            assert!(failure.ends_with(&format!("(set_id={shown})")), "{failure}");
        }
    }

    proptest! {
        #[test]
        fn text_cannot_break_a_line(text in any::<String>(), address in any::<String>()) {
            let attempt = AddressAttempt { text, address: address.into(), ..attempt() };
            let line = line(Event::Failure(attempt));
            let broken = line.chars().any(|c| c.is_control() || c == '\u{2028}');
            prop_assert!(!broken);
        }
    }
}
