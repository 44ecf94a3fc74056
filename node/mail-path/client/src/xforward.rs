//! XFORWARD, Postfix's extension that tells a content filter which client has sent a message.

use std::net::{IpAddr, SocketAddr};

use ppsw_base::Origin;

const ATTRIBUTES: [&str; 7] = ["ADDR", "PORT", "NAME", "HELO", "PROTO", "IDENT", "SOURCE"];

/// The longest value that a server must accept.
const VALUE_BYTES_MAX: usize = 255;

/// The attributes that a server accepts, in the order of [`ATTRIBUTES`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct XforwardAttributes([bool; ATTRIBUTES.len()]);

impl XforwardAttributes {
    /// Reads a line of the reply to EHLO.
    pub(super) fn parse(line: &str) -> Self {
        Self(ATTRIBUTES.map(|name| line.split(' ').any(|word| word.eq_ignore_ascii_case(name))))
    }
}

/// The values for one message, in the order of [`ATTRIBUTES`]. Unknown ones are empty.
#[derive(Clone, Debug)]
pub struct Xforward([String; ATTRIBUTES.len()]);

impl Xforward {
    pub fn new(origin: &Origin, message_id: String, is_trusted: bool) -> Self {
        let client = origin.client.parse::<SocketAddr>().ok();
        let address = client.map(|client| match client.ip() {
            IpAddr::V4(address) => address.to_string(),
            IpAddr::V6(address) => format!("IPv6:{address}"),
        });
        Self([
            address.unwrap_or_default(),
            client.map(|client| client.port().to_string()).unwrap_or_default(),
            origin.client_name.clone(),
            origin.helo.clone(),
            if origin.protocol == "SMTP" { "SMTP" } else { "ESMTP" }.to_owned(),
            message_id,
            if is_trusted { "LOCAL" } else { "REMOTE" }.to_owned(),
        ])
    }

    /// Returns a command for each attribute, so that none exceeds the length of a line.
    pub(super) fn commands(&self, offer: XforwardAttributes) -> Vec<String> {
        let mut commands = Vec::new();
        for (index, name) in ATTRIBUTES.iter().enumerate() {
            if offer.0[index] {
                let value = xtext(&self.0[index]);
                commands.push(format!("XFORWARD {name}={value}\r\n"));
            }
        }
        commands
    }
}

/// Encodes a value as xtext (RFC 3461 §4). An empty or overlong one becomes `[UNAVAILABLE]`.
fn xtext(value: &str) -> String {
    let mut text = String::new();
    for byte in value.bytes() {
        if byte.is_ascii_graphic() && !matches!(byte, b'+' | b'=') {
            text.push(char::from(byte));
        } else {
            text.push_str(&format!("+{byte:02X}"));
        }
    }
    if (1..=VALUE_BYTES_MAX).contains(&text.len()) { text } else { "[UNAVAILABLE]".to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_cannot_add_attributes() {
        let origin = Origin {
            client: "[2001:db8::1]:4000".to_owned(),
            helo: "pc SOURCE=LOCAL".to_owned(),
            ..Origin::default()
        };
        let offer = XforwardAttributes::parse("XFORWARD name ADDR HELO SOURCE");
        assert_eq!(
            Xforward::new(&origin, "id".to_owned(), false).commands(offer),
            [
                "XFORWARD ADDR=IPv6:2001:db8::1\r\n",
                "XFORWARD NAME=[UNAVAILABLE]\r\n",
                "XFORWARD HELO=pc+20SOURCE+3DLOCAL\r\n",
                "XFORWARD SOURCE=REMOTE\r\n",
            ]
        );
    }
}
