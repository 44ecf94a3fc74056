//! Adds a footer to a message: to its text, or as a part of its own.

use ppsw_mail::message::{HeaderBuilder, MediaType, field_values, fields, name_and_value};

/// Returns what comes before and after the body of a message without a footer.
pub(crate) fn unchanged(mut header: Vec<u8>) -> (Vec<u8>, Vec<u8>) {
    header.extend_from_slice(b"\r\n");
    (header, Vec::new())
}

/// Returns what comes before and after the body of a message with a footer. Signed and encrypted
/// messages stay as they are. `eight_bit`: the body may contain such characters.
pub(crate) fn add(
    header: Vec<u8>,
    eight_bit: bool,
    footer: &str,
    boundary: &str,
) -> (Vec<u8>, Vec<u8>) {
    let encoding = field_values(&header, "Content-Transfer-Encoding").next().unwrap_or_default();
    let encoding = String::from_utf8_lossy(encoding).to_ascii_lowercase();
    let media = MediaType::of(&header);
    if is_protected(&media) {
        return unchanged(header);
    }
    let footer: String = footer.lines().flat_map(|line| [line, "\r\n"]).collect();
    let charset = media.parameter("charset").map(str::to_ascii_lowercase);
    let is_eight_bit = matches!(encoding.as_str(), "8bit" | "binary");
    let fits = match charset.as_deref().unwrap_or_default() {
        "utf-8" => is_eight_bit || footer.is_ascii(),
        // These encode even ASCII characters in their own way.
        other
            if other.starts_with("utf-") || other.contains("ucs-") || other.contains("unicode") =>
        {
            false
        }
        _ => footer.is_ascii(),
    };
    let is_file = field_values(&header, "Content-Disposition")
        .any(|value| !value.trim_ascii().eq_ignore_ascii_case(b"inline"))
        || field_values(&header, "Content-MD5").next().is_some();
    let is_open = matches!(encoding.as_str(), "" | "7bit" | "8bit" | "binary");
    if media.main == "text" && media.sub == "plain" && is_open && fits && !is_file {
        return (unchanged(header).0, format!("\r\n{footer}").into_bytes());
    }
    // The message becomes the first part of a new one.
    let moved = |name: &[u8]| name.len() > 8 && name[..8].eq_ignore_ascii_case(b"Content-");
    let (mut outer, mut inner) = (Vec::new(), Vec::new());
    for field in fields(&header).map(|field| field.bytes) {
        let to = match name_and_value(field) {
            Some((name, _)) if moved(name) => &mut inner,
            Some((name, _)) if name.eq_ignore_ascii_case(b"MIME-Version") => continue,
            _ => &mut outer,
        };
        to.extend_from_slice(field);
    }
    let label = if footer.is_ascii() && !eight_bit { "7bit" } else { "8bit" };
    let mut added = HeaderBuilder::default();
    let kind = format!("multipart/mixed; boundary=\"{boundary}\"");
    outer.extend(added.field("MIME-Version", "1.0").content(&[&kind], label).finish().bytes());
    if field_values(&header, "Content-Type").next().is_none_or(<[u8]>::is_empty) {
        // Without a character set, readers can still guess that of raw 8-bit text.
        inner.extend(added.field("Content-Type", "text/plain").finish().bytes());
    }
    if eight_bit && encoding.is_empty() {
        inner.extend(added.field("Content-Transfer-Encoding", "8bit").finish().bytes());
    }
    let end = HeaderBuilder::part(boundary)
        .text_content()
        .field("Content-Disposition", "inline")
        .body(&format!("{footer}--{boundary}--\r\n"));
    let begin = format!("--{boundary}\r\n");
    ([&outer[..], b"\r\n", begin.as_bytes(), &inner, b"\r\n"].concat(), end.into_bytes())
}

/// Checks for types that mail programs can verify, decrypt or reassemble only as a whole message.
fn is_protected(media: &MediaType) -> bool {
    match (&*media.main, &*media.sub) {
        ("multipart", "signed" | "encrypted")
        | ("application", "pkcs7-mime" | "x-pkcs7-mime" | "pgp" | "pgp-encrypted")
        | ("message", "partial") => true,
        // RFC 8551 §3.10
        ("application", "octet-stream") => {
            media.parameter("name").is_some_and(|name| name.to_ascii_lowercase().ends_with(".p7m"))
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use mail_parser::MessageParser;

    use super::*;

    fn with_footer(content: &str, footer: &str) -> String {
        let (header, body) = ppsw_mail::message::header_and_body(content.as_bytes());
        let (before, after) = add(header.to_vec(), false, footer, "=_b");
        String::from_utf8([&before, body, &after].concat()).unwrap()
    }

    /// The texts that a reader sees.
    fn texts(content: &str) -> Vec<String> {
        let message = MessageParser::default().parse(content.as_bytes()).unwrap();
        (0..message.text_body_count())
            .map(|at| message.body_text(at).unwrap().into_owned())
            .collect()
    }

    #[test]
    fn footer_follows_the_text() {
        let plain = with_footer("Subject: x\r\n\r\nhello\r\n", "bye\nlist");
        assert_eq!(plain, "Subject: x\r\n\r\nhello\r\n\r\nbye\r\nlist\r\n");
        for content in [
            "Content-Type: text/html\r\n\r\n<b>hello</b>\r\n",
            "Content-Transfer-Encoding: base64\r\n\r\naGVsbG8=\r\n",
            "Subject: x\r\n\r\nhello\r\n",
            "Content-Type: text/plain; charset=utf-8\r\nContent-Transfer-Encoding: 7bit\r\n\r\nhello\r\n",
            "MIME-Version: 1.0\r\nContent-Type: multipart/mixed; boundary=y\r\n\r\n--y\r\n\r\nhello\r\n--y--\r\n",
        ] {
            let text = with_footer(content, "grüße");
            let seen = texts(&text);
            assert!(
                seen[0].contains("hello") && seen.last().unwrap().contains("grüße"),
                "{text}\n{seen:?}"
            );
            assert_eq!(text.matches("MIME-Version").count(), 1, "{text}");
        }
    }

    #[test]
    fn footer_changes_no_protected_message_and_no_file() {
        for kind in [
            "multipart/signed; boundary=y",
            "Application/PKCS7-Mime; smime-type=enveloped-data",
            "application/x-pkcs7-mime",
            "application/octet-stream; name=smime.p7m",
        ] {
            let content = format!("Content-Type: {kind}\r\n\r\nx\r\n");
            assert_eq!(with_footer(&content, "bye"), content);
        }
        for field in [
            "Content-Type: text/plain; charset=UTF-16",
            "Content-Disposition: attachment; filename=a.txt",
        ] {
            let text = with_footer(&format!("{field}\r\n\r\nx\r\n"), "bye");
            assert!(text.contains("\r\n\r\nx\r\n\r\n--=_b\r\n"), "{text}");
        }
    }
}
