//! Builds a table from LDIF (RFC 2849), as `ldapsearch -LLL` prints it. Pure.

use base64::{Engine as _, prelude::BASE64_STANDARD};

/// Returns one line for each value of the attribute `key`, with all values of the attribute `value`. The lines are sorted,
/// because servers give entries in any order.
///
/// # Errors
/// The value that a table cannot contain, and its entry.
pub(super) fn table(text: &str, key: &str, value: Option<&str>) -> Result<String, String> {
    let text = text.replace("\r\n", "\n");
    // A line that begins with a space continues the one before it.
    let text = text.replace("\n ", "");
    let mut lines = Vec::new();
    for entry in text.split("\n\n") {
        let (mut name, mut keys, mut values) = ("", Vec::new(), Vec::new());
        for line in entry.lines().filter(|line| !line.starts_with('#')) {
            let Some((attribute, content)) = line.split_once(':') else { continue };
            // Options such as `;lang-en` follow the name.
            let attribute = attribute.split(';').next().unwrap_or_default();
            if attribute.eq_ignore_ascii_case("dn") {
                name = content.trim();
            }
            let read = |wanted: &str| {
                attribute.eq_ignore_ascii_case(wanted).then(|| decode(content, name)).transpose()
            };
            keys.extend(read(key)?);
            values.extend(value.map(read).transpose()?.flatten());
        }
        let is_plain = |key: &String| !key.contains([' ', '\t', ':', '#']);
        if let Some(key) = keys.iter().find(|key| !is_plain(key)) {
            return Err(format!(
                "{name}: expected a key without blanks, `:` and `#`, found {key:?}"
            ));
        }
        for key in keys {
            match (value, values.is_empty()) {
                (None, _) => lines.push(key),
                (Some(_), false) => lines.push(format!("{key}: {}", values.join(", "))),
                // This entry has no values.
                (Some(_), true) => {}
            }
        }
    }
    lines.sort_unstable();
    Ok(lines.into_iter().map(|line| line + "\n").collect())
}

fn decode(content: &str, entry: &str) -> Result<String, String> {
    let text = match content.strip_prefix(':') {
        Some(encoded) => {
            let bytes = BASE64_STANDARD.decode(encoded.trim()).ok();
            let text = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
            text.ok_or_else(|| format!("{entry}: expected UTF-8 in Base64, found {encoded:?}"))?
        }
        None => content.to_owned(),
    };
    match text.contains(char::is_control) {
        true => Err(format!("{entry}: expected one line of text, found {text:?}")),
        false => Ok(text.trim().to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANSWER: &str = "dn: uid=zoe,dc=example\nuid: zoe\nmailHost: store-2.exa\n mple\n\n\
                          # a comment\ndn: uid=anna,dc=example\nUID;x-old: anna\nuid: ann\nmailHost:: c3RvcmUtMQ==\nmailHost: b\n\n\
                          dn: uid=new,dc=example\nuid: new\n";

    #[test]
    fn entries_become_lines() {
        let expected = "ann: store-1, b\nanna: store-1, b\nzoe: store-2.example\n";
        assert_eq!(table(ANSWER, "uid", Some("mailhost")).as_deref(), Ok(expected));
        let windows = ANSWER.replace('\n', "\r\n");
        assert_eq!(table(&windows, "uid", Some("mailhost")).as_deref(), Ok(expected));
        assert_eq!(table(ANSWER, "uid", None).as_deref(), Ok("ann\nanna\nnew\nzoe\n"));
        assert_eq!(table("", "uid", None).as_deref(), Ok(""));
    }

    #[test]
    fn values_that_no_table_can_contain_are_errors() {
        for entry in ["uid: a b", "uid: a:b", "uid:: //4=", "uid:: YQpi", "uid:: ?"] {
            let found = table(&format!("dn: x=1\n{entry}\n"), "uid", None);
            assert!(found.as_ref().is_err_and(|why| why.contains("x=1")), "{entry}: {found:?}");
        }
    }
}
