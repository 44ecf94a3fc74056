//! The `Received` field (RFC 5321 §4.4). It names the node and personality that received the
//! message, the protocol, the client, and the return path.

use std::borrow::Cow;

use jiff::{Timestamp, fmt::rfc2822, tz::TimeZone};
use ppsw_base::{MessageId, Origin, UnixMs};

use super::builder::HeaderBuilder;
use crate::{ascii_address, escaped_address, percent_escaped};

/// Initial capacity for a field. Most are shorter.
const FIELD_BYTES: usize = 512;

/// The contents of a `Received` field.
#[derive(Clone, Copy, Debug)]
pub struct Trace<'a> {
    pub origin: &'a Origin,
    /// Host name of this node.
    pub host_name: &'a str,
    /// The name of the personality.
    pub service_name: &'a str,
    /// SASL mechanism, if the client is authenticated.
    pub mechanism: Option<&'a str>,
    /// Omits the address, the names and the login of the client.
    pub hides_client: bool,
    pub id: MessageId,
    pub sender: &'a str,
    /// The recipient, if there is only one. With several, each would learn of the others (RFC 5321
    /// §7.2).
    pub recipient: Option<&'a str>,
    pub received: UnixMs,
}

impl Trace<'_> {
    /// Returns the field with its final CRLF. It is all ASCII.
    pub fn to_field(&self) -> String {
        let mut field = HeaderBuilder::with_capacity(FIELD_BYTES);
        field.begin("Received");
        if !self.hides_client {
            self.write_client(&mut field);
        }
        self.write_server(&mut field);
        self.write_protocol(&mut field);

        field.word(&["id ", &self.id.to_string(), " (ppswitch ", env!("CARGO_PKG_VERSION"), ")"]);
        if let Some(recipient) = self.recipient.and_then(ascii_address) {
            field.word(&["for <", &recipient, ">"]);
        }
        field.word(&["(return-path <", &escape_comment(&escaped_address(self.sender)), ">);"]);
        field.word(&[&rfc5322_date(self.received)]);
        field.end().finish()
    }

    /// Writes `from HELO (NAME [ADDRESS]:PORT)`.
    fn write_client(&self, field: &mut HeaderBuilder) {
        let (client, port) = address_and_port(&self.origin.client);
        let name = escape_comment(&self.origin.client_name);
        let space = if name.is_empty() { "" } else { " " };
        let helo = percent_escaped(helo_or_unknown(&self.origin.helo));
        field.word(&["from ", &helo, " (", &name, space, "[", &client, "]:", port, ")"]);
    }

    /// Writes `by HOST (PERSONALITY [ADDRESS]:PORT)`.
    fn write_server(&self, field: &mut HeaderBuilder) {
        let (server, server_port) = address_and_port(&self.origin.server);
        let service = escape_comment(self.service_name);
        let host = percent_escaped(self.host_name);
        field.word(&["by ", &host, " (", &service, " [", &server, "]:", server_port, ")"]);
    }

    /// Writes `with PROTOCOL`, followed by `(MECHANISM:USER)` and `(TLS)` where they apply.
    fn write_protocol(&self, field: &mut HeaderBuilder) {
        let origin = self.origin;
        field.word(&["with ", &origin.protocol]);
        let shows_user = !self.hides_client && !origin.authenticated.is_empty();
        if shows_user && let Some(mechanism) = self.mechanism {
            field.word(&["(", mechanism, ":", &escape_comment(&origin.authenticated), ")"]);
        }
        if !origin.tls.is_empty() {
            field.word(&["(", &escape_comment(&origin.tls), ")"]);
        }
    }
}

/// Formats a time as RFC 5322 §3.3 requires it, in the time zone of the machine.
pub fn rfc5322_date(time: UnixMs) -> String {
    let time = i64::try_from(time.0).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    let zoned = time.unwrap_or(Timestamp::UNIX_EPOCH).to_zoned_datetime(TimeZone::system());
    rfc2822::to_string(&zoned).unwrap_or_else(|_| "Thu, 1 Jan 1970 00:00:00 +0000".into())
}

/// Splits `192.0.2.1:25` or `[2001:db8::1]:25`. An IPv6 address gets its tag (RFC 5321 §4.1.3).
fn address_and_port(text: &str) -> (Cow<'_, str>, &str) {
    let (address, port) = text.rsplit_once(':').unwrap_or((text, "0"));
    match address.strip_circumfix('[', ']') {
        Some(v6) => (Cow::Owned(format!("IPv6:{v6}")), port),
        None => (Cow::Borrowed(address), port),
    }
}

/// Returns the HELO name, or a placeholder, because the grammar requires a domain here.
fn helo_or_unknown(helo: &str) -> &str {
    if helo.is_empty() { "unknown" } else { helo }
}

/// Escapes a text for use in a comment (RFC 5322 §3.2.2).
fn escape_comment(text: &str) -> Cow<'_, str> {
    if text.bytes().all(is_comment_text) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len());
    for c in percent_escaped(text).chars() {
        if matches!(c, '(' | ')' | '\\') {
            out.push('\\');
        }
        out.push(if c.is_control() { '?' } else { c });
    }
    Cow::Owned(out)
}

fn is_comment_text(byte: u8) -> bool {
    matches!(byte, b' '..=b'~') && !matches!(byte, b'(' | b')' | b'\\')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin() -> Origin {
        Origin {
            client: "127.200.1.1:40000".into(),
            client_name: "c1.example.net".into(),
            helo: "client.example.net".into(),
            server: "127.10.1.1:2525".into(),
            protocol: "ESMTPSA".into(),
            authenticated: "spqr1".into(),
            tls: "TLS1.3:TLS13_AES_256_GCM_SHA384".into(),
            ..Origin::default()
        }
    }

    #[test]
    fn field_names_all_parts_of_the_session() {
        let origin = origin();
        let field = Trace {
            origin: &origin,
            host_name: "ppsw-1.csi.cam.ac.uk",
            service_name: "smtp.hermes.cam.ac.uk",
            mechanism: Some("PLAIN"),
            hides_client: false,
            id: MessageId { second: 1_700_000_000, counter: 1, node: 2 },
            sender: "a(b@example.org",
            recipient: Some("fellows@botolph.cam.ac.uk"),
            received: UnixMs(1_700_000_000_000),
        }
        .to_field();
        assert!(field.starts_with(
            "Received: from client.example.net (c1.example.net [127.200.1.1]:40000)\r\n\tby ppsw-1.csi.cam.ac.uk \
             (smtp.hermes.cam.ac.uk [127.10.1.1]:2525)\r\n\twith ESMTPSA (PLAIN:spqr1) \
             (TLS1.3:TLS13_AES_256_GCM_SHA384)\r\n\tid "
        ), "{field}");
        assert!(field.contains("for <fellows@botolph.cam.ac.uk>"));
        assert!(field.contains("(return-path <a\\(b@example.org>); "));
        assert!(field.ends_with("00\r\n") && field.contains("Nov 2023"));
        assert!(field.lines().all(|l| l.len() <= 78));
    }

    #[test]
    fn field_never_needs_smtputf8() {
        let origin = Origin { helo: "é".into(), authenticated: "é".into(), ..origin() };
        for (recipient, is_named) in [("a@bücher.example", true), ("é@x", false)] {
            let trace = Trace {
                origin: &origin,
                host_name: "é",
                service_name: "é",
                mechanism: Some("PLAIN"),
                hides_client: false,
                id: MessageId { second: 1, counter: 1, node: 2 },
                sender: "é@bücher.example",
                recipient: Some(recipient),
                received: UnixMs(0),
            };
            let field = trace.to_field();
            assert!(
                field.is_ascii() && field.contains("<%C3%A9@xn--bcher-kva.example>"),
                "{field}"
            );
            assert_eq!(field.contains("for <a@xn--bcher-kva.example>"), is_named, "{field}");
        }
    }

    #[test]
    fn missing_parts_are_omitted_and_ipv6_is_tagged() {
        let origin = Origin {
            client: "[2001:db8::1]:99".into(),
            client_name: String::new(),
            protocol: "SMTP".into(),
            authenticated: String::new(),
            tls: String::new(),
            ..origin()
        };
        let field = Trace {
            origin: &origin,
            host_name: "h",
            service_name: "s",
            mechanism: None,
            hides_client: false,
            id: MessageId { second: 1, counter: 1, node: 2 },
            sender: "",
            recipient: None,
            received: UnixMs(0),
        }
        .to_field();
        assert!(field.contains("from client.example.net ([IPv6:2001:db8::1]:99)"), "{field}");
        assert!(field.contains("with SMTP id 000001-000001-02"), "{field}");
        assert!(!field.contains(" for ") && field.contains("(return-path <>)"));
    }
}
