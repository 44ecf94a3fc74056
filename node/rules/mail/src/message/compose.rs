//! Writes a MIME message from the parts that an application has given.
//!
//! All content gets a transfer encoding, and all fields go through [`HeaderBuilder`], so no value can
//! add a field or a part. The parts are nested as mail programs expect it:
//!
//! ```text
//! mixed(alternative(text, related(html, images)), attachments)
//! ```

use std::fmt::Write as _;

use super::{HeaderBuilder, builder::WORD_BYTES_MAX, change::Encoder, transfer::Encoding};

/// A display name, which may be empty, and an address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NamedAddress {
    pub name: String,
    pub address: String,
}

/// A message before it is encoded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Composition {
    pub from: NamedAddress,
    pub to: Vec<NamedAddress>,
    pub cc: Vec<NamedAddress>,
    pub reply_to: Vec<NamedAddress>,
    pub subject: String,
    /// Further fields. The caller must have checked their names.
    pub fields: Vec<(String, String)>,
    pub text: Option<String>,
    pub html: Option<String>,
    pub attachments: Vec<Attachment>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Attachment {
    pub file_name: String,
    /// The value of `Content-Type`, with any parameters.
    pub media_type: String,
    /// The name by which the HTML refers to it, without angle brackets.
    pub content_id: Option<String>,
    pub content: Vec<u8>,
}

enum Part<'a> {
    Text { subtype: &'static str, text: &'a str },
    File(&'a Attachment),
    Multiple { subtype: &'static str, parts: Vec<Self> },
}

impl Composition {
    /// Returns the message. Its boundaries contain `nonce`, which the author must not know.
    #[must_use]
    pub fn to_bytes(&self, nonce: u128) -> Vec<u8> {
        let mut header = HeaderBuilder::default();
        header.mailbox("From", &self.from.name, &self.from.address);
        for (name, list) in [("To", &self.to), ("Cc", &self.cc), ("Reply-To", &self.reply_to)] {
            if !list.is_empty() {
                header.mailboxes(name, list.iter().map(|it| (&*it.name, &*it.address)));
            }
        }
        header.text("Subject", &self.subject);
        for (name, value) in &self.fields {
            // A field such as `List-Unsubscribe` would lose its meaning in encoded words.
            if value.is_ascii() && value.len() <= WORD_BYTES_MAX {
                header.field(name, value);
            } else {
                header.text(name, value);
            }
        }
        let mut message = header.field("MIME-Version", "1.0").finish().into_bytes();
        self.content().write(nonce, &mut message);
        message
    }

    fn content(&self) -> Part<'_> {
        let is_in_html = |file: &&Attachment| file.content_id.is_some() && self.html.is_some();
        let (images, files): (Vec<_>, Vec<_>) = self.attachments.iter().partition(is_in_html);
        let html = self.html.as_deref().map(|text| {
            Part::Text { subtype: "html", text }.with("related", images.into_iter().map(Part::File))
        });
        let text = Part::Text { subtype: "plain", text: self.text.as_deref().unwrap_or_default() };
        let body = match html {
            // A mail program that prefers plain text would show an empty message.
            Some(html) if self.text.as_deref().is_none_or(str::is_empty) => html,
            html => text.with("alternative", html),
        };
        body.with("mixed", files.into_iter().map(Part::File))
    }
}

impl Part<'_> {
    /// Combines this part with others, if there are any.
    fn with(self, subtype: &'static str, others: impl IntoIterator<Item = Self>) -> Self {
        let mut parts = Vec::from_iter(others);
        if parts.is_empty() {
            return self;
        }
        parts.insert(0, self);
        Self::Multiple { subtype, parts }
    }

    /// Appends the fields, an empty line and the content.
    fn write(&self, nonce: u128, out: &mut Vec<u8>) {
        let mut header = HeaderBuilder::default();
        match self {
            Self::Text { subtype, text } => {
                header.content(&[&format!("text/{subtype}; charset=utf-8")], "quoted-printable");
                out.extend_from_slice(header.body("").as_bytes());
                Encoder::new(Encoding::QuotedPrintable).encode(&with_crlf(text), true, out);
            }
            Self::File(file) => file.write(out),
            Self::Multiple { subtype, parts } => {
                let boundary = format!("=_{subtype}_{nonce:032x}");
                let parameter = format!("boundary=\"{boundary}\"");
                header.items("Content-Type", &[&format!("multipart/{subtype};"), &parameter]);
                out.extend_from_slice(header.finish().as_bytes());
                for part in parts {
                    out.extend_from_slice(HeaderBuilder::part(&boundary).finish().as_bytes());
                    part.write(nonce, out);
                }
                out.extend_from_slice(format!("\r\n--{boundary}--\r\n").as_bytes());
            }
        }
    }
}

impl Attachment {
    fn write(&self, out: &mut Vec<u8>) {
        let is_message = self.media_type.trim().to_ascii_lowercase().starts_with("message/");
        let plain_message = self.as_plain_text().filter(|_| is_message);
        let mut header = HeaderBuilder::default();
        match plain_message {
            Some(_) => header.content(&[&self.media_type], "7bit"),
            // A part of that type may not be encoded (RFC 2046 §5.2.1), so it travels as a file.
            None if is_message => header.content(&["application/octet-stream"], "base64"),
            None => header.content(&[&self.media_type], "base64"),
        };
        let disposition = if self.content_id.is_some() { "inline;" } else { "attachment;" };
        header.items("Content-Disposition", &[disposition, &file_name_parameter(&self.file_name)]);
        if let Some(id) = &self.content_id {
            header.field("Content-ID", &format!("<{id}>"));
        }
        out.extend_from_slice(header.body("").as_bytes());
        match plain_message {
            Some(text) => out.extend_from_slice(&with_crlf(text)),
            None => Encoder::new(Encoding::Base64).encode(&self.content, true, out),
        }
    }

    /// Returns the content if SMTP can carry it without an encoding.
    fn as_plain_text(&self) -> Option<&str> {
        let text = str::from_utf8(&self.content).ok()?;
        let is_plain = |line: &str| line.len() <= 998 && line.is_ascii() && !line.contains('\0');
        text.lines().all(is_plain).then_some(text)
    }
}

/// Writes a name as a quoted string, or else in the encoding of RFC 2231.
fn file_name_parameter(name: &str) -> String {
    let is_safe = |c: char| (c == ' ' || c.is_ascii_graphic()) && !matches!(c, '"' | '\\');
    if name.chars().all(is_safe) && !name.contains("=?") {
        return format!("filename=\"{name}\"");
    }
    let mut parameter = "filename*=utf-8''".to_owned();
    for byte in name.bytes() {
        if byte.is_ascii_alphanumeric() || b".-_".contains(&byte) {
            parameter.push(byte.into());
        } else {
            // Writing to a `String` cannot fail.
            let _ = write!(parameter, "%{byte:02X}");
        }
    }
    parameter
}

fn with_crlf(text: &str) -> Vec<u8> {
    text.replace("\r\n", "\n").replace('\r', "\n").replace('\n', "\r\n").into_bytes()
}

#[cfg(test)]
mod tests {
    use mail_parser::MessageParser;

    use super::*;

    fn named(name: &str, address: &str) -> NamedAddress {
        NamedAddress { name: name.to_owned(), address: address.to_owned() }
    }

    fn file(name: &str, content_id: Option<&str>) -> Attachment {
        Attachment {
            file_name: name.to_owned(),
            media_type: "image/png".to_owned(),
            content_id: content_id.map(str::to_owned),
            content: (0..=255).collect(),
        }
    }

    #[test]
    fn another_parser_reads_what_was_given() {
        let text = format!(".\n--=_mixed_\n{}ü", "long ".repeat(400));
        let composition = Composition {
            from: named("Zoë's Shop", "shop@example.edu"),
            to: vec![named("Berg, Änne", "a@example.org"), named("", "b@example.org")],
            subject: "Grüße".to_owned(),
            text: Some(text.clone()),
            html: Some("<img src=\"cid:logo\">".to_owned()),
            attachments: vec![file("ä \"1\".png", None), file("logo.png", Some("logo"))],
            ..Composition::default()
        };
        let bytes = composition.to_bytes(7);
        assert!(bytes.is_ascii() && bytes.split(|it| *it == b'\n').all(|line| line.len() < 80));

        let message = MessageParser::new().parse(&bytes).unwrap();
        let to =
            Vec::from_iter(message.to().unwrap().mailboxes().map(|it| (it.name(), it.address())));
        assert_eq!(
            to,
            [(Some("Berg, Änne"), Some("a@example.org")), (None, Some("b@example.org"))]
        );
        assert_eq!(message.subject(), Some("Grüße"));
        assert_eq!(message.body_text(0).unwrap().replace("\r\n", "\n"), text);
        assert_eq!(message.body_html(0).as_deref(), composition.html.as_deref());
        for given in &composition.attachments {
            let has_name = |part: &mail_parser::MessagePart<'_>| {
                part.attachment_name() == Some(given.file_name.as_str())
            };
            let part = message.parts().find(has_name).unwrap();
            assert_eq!(part.decoded(), given.content);
            assert_eq!(part.content_id(), given.content_id.as_deref());
        }
    }

    #[test]
    fn no_value_adds_a_field() {
        let evil = "a\r\nBcc: x@example.org\r\n\r\nb";
        let composition = Composition {
            from: named(evil, evil),
            to: vec![named(evil, evil)],
            subject: evil.to_owned(),
            fields: vec![("X-Note".to_owned(), evil.to_owned())],
            attachments: vec![Attachment { media_type: evil.to_owned(), ..file(evil, Some(evil)) }],
            ..Composition::default()
        };
        let text = String::from_utf8(composition.to_bytes(7)).unwrap();
        assert!(!text.contains("\nBcc") && !text.contains("\nb"), "{text}");
    }
}
