//! Checks the values of a request that end up in a header. Each error says what was expected.

use ppsw_mail::{
    message::{
        compose::{Attachment, NamedAddress},
        decoded,
    },
    smtp::mailbox_fault,
};

use super::json::File;

/// The longest address (RFC 5321 §4.5.3.1.3), which also suffices for names of people and of files.
const NAME_BYTES_MAX: usize = 256;

/// The fields that we write, or that would name other addresses than the request does.
const OWN_FIELDS: [&str; 12] = [
    "from",
    "sender",
    "to",
    "cc",
    "bcc",
    "reply-to",
    "subject",
    "mime-version",
    "received",
    "return-path",
    "delivered-to",
    "authentication-results",
];
const OWN_FIELD_PREFIXES: [&str; 6] =
    ["content-", "resent-", "dkim-", "arc-", "cfbl-", "ppswitch-"];

/// The only field about the content that says nothing about its structure.
const LANGUAGE_FIELD: &str = "content-language";

/// The fields with a syntax of their own, which encoded words would destroy.
const STRUCTURED_PREFIXES: [&str; 7] = [
    "list-",
    "disposition-notification-",
    "date",
    "message-id",
    "in-reply-to",
    "references",
    "feedback-id",
];

/// The longest word that fits into a line with the name of its field.
const WORD_BYTES_MAX: usize = 900;

const TYPES_BY_ENDING: [(&str, &str); 22] = [
    ("csv", "text/csv"),
    ("doc", "application/msword"),
    ("docx", "application/vnd.openxmlformats-officedocument.wordprocessingml.document"),
    ("eml", "message/rfc822"),
    ("gif", "image/gif"),
    ("htm", "text/html"),
    ("html", "text/html"),
    ("ics", "text/calendar"),
    ("jpeg", "image/jpeg"),
    ("jpg", "image/jpeg"),
    ("json", "application/json"),
    ("ods", "application/vnd.oasis.opendocument.spreadsheet"),
    ("odt", "application/vnd.oasis.opendocument.text"),
    ("pdf", "application/pdf"),
    ("png", "image/png"),
    ("pptx", "application/vnd.openxmlformats-officedocument.presentationml.presentation"),
    ("svg", "image/svg+xml"),
    ("txt", "text/plain"),
    ("webp", "image/webp"),
    ("xlsx", "application/vnd.openxmlformats-officedocument.spreadsheetml.sheet"),
    ("xml", "application/xml"),
    ("zip", "application/zip"),
];

/// Refuses a text that is too long, or could begin another line.
pub(super) fn check_line(what: &str, text: &str, bytes_max: usize) -> Result<(), String> {
    if text.len() > bytes_max {
        return Err(format!("Expected at most {bytes_max} bytes in {what}, found {}.", text.len()));
    }
    if text.contains(|c: char| c.is_control() && c != '\t') {
        return Err(format!("Expected no line break or other control character in {what}."));
    }
    Ok(())
}

/// Returns a bare address without the blanks around it.
pub(crate) fn check_address(text: &str) -> Result<&str, String> {
    check_line("an address", text, NAME_BYTES_MAX)?;
    match mailbox_fault(text.trim()) {
        None => Ok(text.trim()),
        Some(_) => Err(format!("Expected one address such as anna@example.org, found {text:?}.")),
    }
}

/// Reads `ADDRESS`, `NAME <ADDRESS>` or `"NAME" <ADDRESS>`.
pub(super) fn named_address(text: &str) -> Result<NamedAddress, String> {
    check_line("an address with its name", text, 4 * NAME_BYTES_MAX)?;
    let bracketed = text.trim().strip_suffix('>').and_then(|rest| rest.rsplit_once('<'));
    let (name, address) = bracketed.unwrap_or(("", text));
    let address = check_address(address)?.to_owned();
    let name = display_name(name.trim()).ok_or_else(|| {
        format!("Expected one address, found {text:?}. Put several into an array.")
    })?;
    // Some libraries encode the names themselves.
    let name = if name.contains("=?") { decoded(name.as_bytes()) } else { name };
    check_line("a name", &name, 4 * NAME_BYTES_MAX)?;
    Ok(NamedAddress { name, address })
}

/// Removes the quotes of a name. Returns `None` if it seems to contain further recipients, which must
/// not get lost in it.
fn display_name(text: &str) -> Option<String> {
    let mut name = String::new();
    let mut is_quoted = false;
    let mut has_address = false;
    let mut chars = text.chars();
    while let Some(next) = chars.next() {
        match next {
            '"' => is_quoted = !is_quoted,
            '\\' if is_quoted => name.push(chars.next()?),
            '<' | '>' if !is_quoted => return None,
            ',' | ';' if !is_quoted && has_address => return None,
            _ => name.push(next),
        }
        has_address |= next == '@' && !is_quoted;
    }
    (!is_quoted).then_some(name)
}

pub(super) fn check_field(name: &str, value: &str) -> Result<(), String> {
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && byte != b':';
    if !(1..=76).contains(&name.len()) || !name.bytes().all(is_allowed) {
        return Err(format!("Expected the name of a header field, found {name:?}."));
    }
    let lower = name.to_ascii_lowercase();
    let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|prefix| lower.starts_with(prefix));
    if OWN_FIELDS.contains(&&*lower) || has_prefix(&OWN_FIELD_PREFIXES) && lower != LANGUAGE_FIELD {
        return Err(format!(
            "`headers` may not set {name}, or any other address, MIME or trace field. Use the members \
             of the message, such as `reply_to`."
        ));
    }
    let is_verbatim = value.is_ascii() && value.split(' ').all(|word| word.len() <= WORD_BYTES_MAX);
    if has_prefix(&STRUCTURED_PREFIXES) && !is_verbatim {
        return Err(format!(
            "Expected only ASCII in {name}, in words of at most {WORD_BYTES_MAX} bytes."
        ));
    }
    Ok(())
}

pub(super) fn attachment(file: File) -> Result<Attachment, String> {
    let File { filename, content, content_type, content_id } = file;
    check_line("`filename`", &filename, NAME_BYTES_MAX)?;
    let media_type = match content_type.filter(|given| !given.is_empty()) {
        Some(given) => check_media_type(&given).map(|()| given)?,
        None => type_of_file(&filename).to_owned(),
    };
    let content_id = content_id.map(|id| id.trim_matches(['<', '>']).to_owned());
    let content_id = content_id.filter(|id| !id.is_empty());
    if let Some(id) = &content_id {
        check_line("`content_id`", id, NAME_BYTES_MAX)?;
        if !id.is_ascii() || id.contains(['<', '>']) {
            return Err(format!("Expected a `content_id` in ASCII without < and >, found {id:?}."));
        }
    }
    Ok(Attachment { file_name: filename, media_type, content_id, content: content.0 })
}

fn check_media_type(text: &str) -> Result<(), String> {
    check_line("`content_type`", text, 2 * NAME_BYTES_MAX)?;
    let is_token = |word: &str| {
        !word.is_empty()
            && word.bytes().all(|it| it.is_ascii_alphanumeric() || b"+-._".contains(&it))
    };
    let kind = text.split(';').next().and_then(|kind| kind.trim().split_once('/'));
    match kind.filter(|(main, sub)| is_token(main) && is_token(sub) && text.is_ascii()) {
        // Such a part may have no transfer encoding, and filters would not see into it if it had one.
        Some((main, _)) if main.eq_ignore_ascii_case("multipart") => {
            Err("An attachment cannot have a multipart type. Attach each part instead.".to_owned())
        }
        Some(_) => Ok(()),
        None => Err(format!("Expected a `content_type` such as application/pdf, found {text:?}.")),
    }
}

fn type_of_file(name: &str) -> &'static str {
    let ending = name.rsplit_once('.').map_or("", |(_, ending)| ending);
    let known = TYPES_BY_ENDING.iter().find(|(known, _)| known.eq_ignore_ascii_case(ending));
    known.map_or("application/octet-stream", |(_, media_type)| media_type)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_as_libraries_write_them() {
        for (text, name) in [
            (" a@example.org ", ""),
            ("<a@example.org>", ""),
            ("Berg, Änne <a@example.org>", "Berg, Änne"),
            (r#""A \"B\" <c@d>, e" <a@example.org>"#, r#"A "B" <c@d>, e"#),
            ("=?utf-8?q?Shop=2C_Inc=2E?= <a@example.org>", "Shop, Inc."),
            ("a@example.org <a@example.org>", "a@example.org"),
        ] {
            let expected = NamedAddress { name: name.into(), address: "a@example.org".into() };
            assert_eq!(named_address(text), Ok(expected));
        }
    }

    #[test]
    fn text_with_several_addresses_or_lines_is_refused() {
        for text in [
            "a@example.org, b@example.org",
            "a@example.org, B <b@example.org>",
            "A <a@example.org>, B <b@example.org>",
            "\"A <a@example.org>",
            "a@example.org\n",
            "=?utf-8?q?A=0D=0ABcc:?= <a@example.org>",
            "anna",
            "",
        ] {
            assert!(named_address(text).is_err(), "{text}");
        }
    }
}
