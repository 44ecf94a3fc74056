//! Builds a table from LDIF (RFC 2849), as `ldapsearch -LLL` prints it. Pure.

use std::collections::BTreeSet;

use base64::{Engine as _, prelude::BASE64_STANDARD};

/// Attributes of Active Directory whose values begin with the kind of address, as in `SMTP:a@example.org`.
const TYPED_ADDRESSES: [&str; 2] = ["proxyAddresses", "targetAddress"];

/// Returns one line for each value of the attribute `key`, with all values of the attribute `value`. The lines are sorted,
/// because servers give entries in any order.
///
/// # Errors
/// The value that a table cannot contain or the attribute that is incomplete, and its entry.
pub(super) fn table(text: &str, key: &str, value: Option<&str>) -> Result<String, String> {
    let text = text.replace("\r\n", "\n");
    // A line that begins with a space continues the one before it.
    let text = text.replace("\n ", "");
    let mut lines = Vec::new();
    for entry in text.split("\n\n") {
        let attributes = entry.lines().filter(|line| !line.starts_with('#'));
        let attributes: Vec<_> = attributes.filter_map(|line| line.split_once(':')).collect();
        let name = attributes.iter().find(|(attribute, _)| attribute.eq_ignore_ascii_case("dn"));
        let name = name.map_or("", |(_, name)| name.trim());
        let keys = values_of(&attributes, key, name)?;
        let values = value.map(|value| values_of(&attributes, value, name)).transpose()?;
        let is_plain = |key: &String| !key.contains([' ', '\t', ':', '#']);
        if let Some(key) = keys.iter().find(|key| !is_plain(key)) {
            return Err(format!(
                "{name}: expected a key without blanks, `:` and `#`, found {key:?}"
            ));
        }
        for key in keys {
            match &values {
                None => lines.push(key),
                Some(values) if values.is_empty() => {}
                Some(values) => lines.push(format!("{key}: {}", values.join(", "))),
            }
        }
    }
    lines.sort_unstable();
    Ok(lines.into_iter().map(|line| line + "\n").collect())
}

/// Returns all values of one attribute of an entry.
fn values_of(
    attributes: &[(&str, &str)],
    wanted: &str,
    entry: &str,
) -> Result<Vec<String>, String> {
    let is_typed = TYPED_ADDRESSES.iter().any(|typed| typed.eq_ignore_ascii_case(wanted));
    let (mut values, mut ranges) = (Vec::new(), BTreeSet::new());
    for (attribute, content) in attributes {
        // Options such as `;lang-en` follow the name.
        let mut options = attribute.split(';');
        if !options.next().is_some_and(|name| name.eq_ignore_ascii_case(wanted)) {
            continue;
        }
        let options = options.filter_map(|option| option.split_once('='));
        ranges.extend(options.filter(|(name, _)| name.eq_ignore_ascii_case("range")).map(|o| o.1));
        let text = decode(content, entry)?;
        match text.split_once(':').filter(|_| is_typed) {
            Some((kind, address)) if kind.eq_ignore_ascii_case("smtp") => {
                values.push(address.trim().to_owned());
            }
            // X.500 and SIP addresses, for example, receive no mail by SMTP.
            Some(_) => {}
            None => values.push(text),
        }
    }
    if !ranges.is_empty() && !cover_everything(&ranges) {
        let ranges = Vec::from_iter(ranges).join(" and ");
        return Err(format!(
            "{entry}: expected all values of {wanted}, found only the range {ranges}; \
             search for the members instead, for example with (memberOf=GROUP)"
        ));
    }
    Ok(values)
}

/// Whether ranges such as `0-1499` and `1500-*` leave out no value. Active Directory sends at most 1,500
/// values at a time.
fn cover_everything(ranges: &BTreeSet<&str>) -> bool {
    let bounds = |range: &&str| {
        let (first, last) = range.split_once('-')?;
        let last = if last == "*" { u64::MAX } else { last.parse().ok()? };
        Some((first.parse::<u64>().ok()?, last))
    };
    let sorted: BTreeSet<(u64, u64)> = ranges.iter().filter_map(bounds).collect();
    let next = sorted.into_iter().try_fold(0, |next: u64, (first, last)| {
        (first <= next).then(|| next.max(last.saturating_add(1)))
    });
    next == Some(u64::MAX)
}

fn decode(content: &str, entry: &str) -> Result<String, String> {
    let text = match content.strip_prefix(':') {
        Some(encoded) => {
            let bytes = BASE64_STANDARD.decode(encoded.trim()).ok();
            let text = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
            text.ok_or_else(|| format!("{entry}: expected UTF-8 in Base64, found {encoded:?}"))?
        }
        None if content.starts_with('<') => {
            return Err(format!(
                "{entry}: expected a value, found a URL; omit -t from the command"
            ));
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
    fn only_smtp_addresses_of_active_directory_count() {
        let entry = "dn: cn=A\nmail: a@x\nproxyAddresses: SMTP:a@x\nproxyaddresses: smtp:anna@x\n\
                     proxyAddresses: X500:/o=Org/ou=Some Group\nproxyAddresses: sip:s@x\n";
        let by_address = table(entry, "proxyAddresses", Some("mail"));
        assert_eq!(by_address.as_deref(), Ok("a@x: a@x\nanna@x: a@x\n"));
        let by_user = table(entry, "mail", Some("proxyaddresses"));
        assert_eq!(by_user.as_deref(), Ok("a@x: a@x, anna@x\n"));
    }

    #[test]
    fn ranges_must_be_complete() {
        for (ranges, is_complete) in [
            (&["0-*"][..], true),
            (&["1500-*", "0-1499"], true),
            (&["0-1499"], false),
            (&["1500-*"], false),
            (&["0-1499", "3000-*"], false),
            (&["x"], false),
        ] {
            let members = ranges.iter().map(|range| format!("member;Range={range}: a\n"));
            let entry = format!("dn: cn=all\ncn: all\n{}", members.collect::<Vec<_>>().concat());
            assert_eq!(table(&entry, "cn", Some("member")).is_ok(), is_complete, "{ranges:?}");
            assert_eq!(table(&entry, "member", None).is_ok(), is_complete, "{ranges:?}");
            assert_eq!(table(&entry, "cn", None).as_deref(), Ok("all\n"));
        }
    }

    #[test]
    fn values_that_no_table_can_contain_are_errors() {
        for entry in ["uid: a b", "uid: a:b", "uid:: //4=", "uid:: YQpi", "uid:: ?", "uid:<x"] {
            let found = table(&format!("dn: x=1\n{entry}\n"), "uid", None);
            assert!(found.as_ref().is_err_and(|why| why.contains("x=1")), "{entry}: {found:?}");
        }
    }
}
