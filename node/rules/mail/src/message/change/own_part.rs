//! Adds a text as a part of its own. The old body becomes the other part of a new multipart.

use super::{
    addition::{Addition, Purpose},
    editor::{BodyEdit, Changed},
    recode::Encoder,
};
use crate::message::{HeaderBuilder, field_values, fields, name_and_value, transfer::Encoding};

/// Wraps the old body and the addition in a `multipart/mixed`. `is_ascii` describes the old body,
/// which must not contain `boundary`.
pub(super) fn add(
    header: &[u8],
    is_ascii: bool,
    addition: &Addition<'_>,
    boundary: &str,
) -> Changed {
    let (mut message_fields, old_body_fields) = split_header(header, is_ascii);
    let content_type = ["multipart/mixed;", &format!("boundary=\"{boundary}\"")];
    let encoding = if is_ascii { "7bit" } else { "8bit" };
    let mut added = HeaderBuilder::default();
    added.field("MIME-Version", "1.0").content(&content_type, encoding);
    message_fields.extend(added.finish().bytes());

    let mut new_part = HeaderBuilder::part(boundary)
        .content(&["text/plain;", "charset=utf-8"], "quoted-printable")
        .field("Content-Disposition", "inline")
        .body("")
        .into_bytes();
    Encoder::new(Encoding::QuotedPrintable).encode(
        addition.lines().as_bytes(),
        true,
        &mut new_part,
    );

    let mut body = BodyEdit::default();
    match addition.purpose {
        // Many programs show only the first part as the text, and the others as attachments.
        Purpose::Banner | Purpose::Disclaimer => body.before = new_part,
        Purpose::Footer => body.after = new_part,
    }
    body.before.extend(format!("\r\n--{boundary}\r\n").bytes());
    body.before.extend(old_body_fields);
    body.before.extend(b"\r\n");
    body.after.extend(format!("\r\n--{boundary}--\r\n").bytes());
    Changed { header: message_fields, body, omitted: None }
}

/// Returns the fields that stay with the message, and those that describe its old body.
fn split_header(header: &[u8], is_ascii: bool) -> (Vec<u8>, Vec<u8>) {
    let mut message_fields = Vec::new();
    let mut old_body_fields = Vec::new();
    for field in fields(header) {
        let name = name_and_value(field.bytes).unwrap_or_default().0.to_ascii_lowercase();
        if name.starts_with(b"content-") {
            old_body_fields.extend_from_slice(field.bytes);
        } else if name != b"mime-version" {
            message_fields.extend_from_slice(field.bytes);
        }
    }

    let mut added = HeaderBuilder::default();
    if field_values(header, "Content-Type").next().is_none() {
        // Without a character set, readers can still guess that of raw 8-bit text.
        added.field("Content-Type", "text/plain");
    }
    if !is_ascii && field_values(header, "Content-Transfer-Encoding").next().is_none() {
        added.field("Content-Transfer-Encoding", "8bit");
    }
    old_body_fields.extend(added.finish().bytes());
    (message_fields, old_body_fields)
}
