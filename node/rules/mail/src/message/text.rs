//! Reads texts from the beginning of a message, which may be cut anywhere in its body.

use std::borrow::Cow;

use mail_parser::{Charset, html_to_text};

use super::mime::{MimeScan, Part};

/// Bytes of a part that are decoded. HTML can begin with long style sheets.
const PART_BYTES_MAX: usize = 256 * 1024;

/// Returns the beginning of the first text that a mail program shows, without HTML. Parts of
/// an enclosed message are skipped.
#[must_use]
pub fn first_text(header: &[u8], body: &[u8]) -> String {
    let parts = scan_parts(header, body);
    if parts.is_empty() {
        // The structure is broken, so there is nothing better to show.
        return String::from_utf8_lossy(&body[..body.len().min(PART_BYTES_MAX)]).into_owned();
    }

    let Some(part) = parts.iter().find(|part| is_inline_text(part) && !part.body.is_enclosed)
    else {
        return String::new();
    };
    let (text, _may_be_cut) = decode_text(part, body);
    if part.content_type == "text/html" { html_to_text(&text) } else { text }
}

/// Returns the complete lines at the beginning of the part of a delivery status notification that
/// programs read (RFC 3464, RFC 6533). Reports within an attached message do not count.
#[must_use]
pub fn delivery_status(header: &[u8], body: &[u8]) -> Option<String> {
    let part = scan_parts(header, body).into_iter().find(is_delivery_status)?;
    let (mut text, may_be_cut) = decode_text(&part, body);
    if may_be_cut {
        // A cut address could be that of somebody else.
        text.truncate(text.rfind('\n').map_or(0, |end| end + 1));
    }
    Some(text)
}

/// Returns the decoded content of each part of a complete message, except for its inline texts.
pub fn files<'a>(header: &[u8], body: &'a [u8]) -> impl Iterator<Item = Cow<'a, [u8]>> + use<'a> {
    scan_parts(header, body)
        .into_iter()
        .filter(|part| !is_inline_text(part))
        .map(move |part| part.body.encoding.decode(encoded_content(&part, body)))
}

fn is_inline_text(part: &Part) -> bool {
    matches!(&*part.content_type, "text/plain" | "text/html") && !part.body.is_attachment
}

fn is_delivery_status(part: &Part) -> bool {
    !part.body.is_enclosed && part.content_type.ends_with("delivery-status")
}

/// Returns the encoded content of a part, as far as `body` contains it.
fn encoded_content<'a>(part: &Part, body: &'a [u8]) -> &'a [u8] {
    let end = part.body.end.unwrap_or(usize::MAX).min(body.len());
    body.get(part.body.start..end).unwrap_or_default()
}

fn scan_parts(header: &[u8], body: &[u8]) -> Vec<Part> {
    let mut scan = MimeScan::new(header);
    scan.add(body);
    scan.finish().list
}

/// Decodes the beginning of a part. Also returns whether more may follow.
fn decode_text(part: &Part, body: &[u8]) -> (String, bool) {
    let full_length = part.body.end.map(|end| end.saturating_sub(part.body.start));
    let raw = encoded_content(part, body);
    let raw = &raw[..raw.len().min(PART_BYTES_MAX)];
    let bytes = part.body.encoding.decode(raw);
    let charset = part.body.charset.as_ref().and_then(|name| Charset::from_label(name.as_bytes()));
    let text = charset.unwrap_or(Charset::Utf8).decode(&bytes).into_owned();
    let may_be_cut = full_length != Some(raw.len());
    (text, may_be_cut)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIXED: &[u8] = b"Content-Type: multipart/mixed; boundary=a\r\n";

    #[test]
    fn first_text_is_decoded() {
        let before = "--a\r\nContent-Type: message/rfc822\r\n\r\n\r\nenclosed\r\n\
                      --a\r\nContent-Disposition: attachment\r\n\r\nattached\r\n\
                      --a\r\nContent-Type: multipart/alternative; boundary=b\r\n\r\n--b\r\n";
        for (part, expected) in [
            ("\r\nplain", "plain"),
            ("Content-Transfer-Encoding: BASE64\r\n\r\nQsOk\r\ncg==", "Bär"),
            (
                "Content-Type: text/plain; charset=iso-8859-1\r\n\
                 Content-Transfer-Encoding: quoted-printable\r\n\r\nB=E4=\r\nr",
                "Bär",
            ),
            ("Content-Transfer-Encoding: base64\r\n\r\nnot so!", "not so!"),
            ("Content-Type: text/html\r\n\r\n<style>p {}</style><p>B&auml;r</p>", "Bär"),
        ] {
            let body = format!("{before}{part}\r\n--b\r\n\r\nsecond\r\n--b--\r\n--a--\r\n");
            assert_eq!(first_text(MIXED, body.as_bytes()).trim(), expected);
        }
        assert_eq!(first_text(MIXED, b"no boundary\r\n"), "no boundary\r\n");
        assert_eq!(first_text(b"Content-Type: image/png\r\n", b"x\r\n"), "");
    }

    #[test]
    fn cut_text_is_read_as_far_as_it_goes() {
        for (encoding, encoded) in
            [("base64", "YWJj\r\nZGVm\r\nZ2hp"), ("quoted-printable", "a=62c=\r\nd=65f=67hi")]
        {
            let head = format!("--a\r\nContent-Transfer-Encoding: {encoding}\r\n\r\n");
            for length in 0..=encoded.len() {
                let text = first_text(MIXED, format!("{head}{}", &encoded[..length]).as_bytes());
                assert!("abcdefghi".starts_with(&text), "{encoding} {length}: {text:?}");
                assert!(length < 10 || text.starts_with("abc"), "{encoding} {length}: {text:?}");
            }
        }
        assert_eq!(first_text(b"", &vec![b'x'; 1 << 20]).len(), PART_BYTES_MAX);
    }
}
