//! The common form of reports to other domains: a sentence, and a compressed file.

use std::io::Write as _;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use flate2::{Compression, write::GzEncoder};
use ppsw_mail::message::HeaderBuilder;

/// Bytes in a line of base64, which has 76 characters (RFC 2045 §6.8).
const LINE_BYTES: usize = 57;

pub(crate) fn gzip(text: &str) -> Vec<u8> {
    let mut gzip = GzEncoder::new(Vec::new(), Compression::default());
    // Writing to memory does not fail.
    _ = gzip.write_all(text.as_bytes());
    gzip.finish().unwrap_or_default()
}

/// Returns a MIME body with two parts: `explanation` as plain text, and `content` as an attached
/// file with the given media type and name.
pub(crate) fn multipart_body(
    boundary: &str,
    explanation: &str,
    (media_type, name): (&str, &str),
    content: &[u8],
) -> String {
    let lines: Vec<String> =
        content.chunks(LINE_BYTES).map(|line| BASE64_STANDARD.encode(line)).collect();
    let text = HeaderBuilder::part(boundary)
        .field("Content-Type", "text/plain; charset=us-ascii")
        .body(explanation);
    let file = HeaderBuilder::part(boundary)
        .content(&[media_type], "base64")
        .items("Content-Disposition", &["attachment;", &format!("filename=\"{name}\"")])
        .body(&format!("{}\r\n--{boundary}--\r\n", lines.join("\r\n")));
    text + file.as_str()
}

/// Whether an address can be written into a header field and a command as it is.
pub(crate) fn is_plain(address: &str) -> bool {
    address.contains('@')
        && address.bytes().all(|byte| byte.is_ascii_graphic() && !b"<>,;:\"()[]\\%".contains(&byte))
}
