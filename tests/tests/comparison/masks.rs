//! Hides the ids, times and signatures that differ between two runs of the same programs.

use std::{borrow::Cow, fmt::Write, sync::LazyLock};

use regex::Regex;

/// The id of a queued message.
pub(crate) const QUEUE_ID: &str = "[0-9A-Za-z]{6}-[0-9A-Za-z]{6}-[0-9A-Za-z]{2}(?-u:\\b)";

/// Each pattern with its replacement. The dates of the work itself are before 2026, so they stay.
const MASKS: &[(&str, &str)] = &[
    (r"([;\s]bh?=)(?:[A-Za-z0-9+/=]|\r\n[ \t]+){40,}", "$1{signature}"),
    (r"([;\s][tx]=)[0-9]{10}", "$1{time}"),
    (
        r"(?:[A-Z][a-z]{2}, )?[0-9]{1,2} [A-Z][a-z]{2} 20(?:2[6-9]|[3-9][0-9]) [0-9:]{8} \+0000",
        "{time}",
    ),
    (r"20(?:2[6-9]|[3-9][0-9])-[0-9]{2}-[0-9]{2}(?:[T ][0-9:.]+Z?)?", "{time}"),
    (r"(SRS0=)[^=@ ]+=[^=@ ]{2}=", "$1{signature}="),
    (r"(SRS1=)[^=@ ]+=", "$1{signature}="),
    (r"(prvs=)[0-9a-f]{10}=", "$1{signature}="),
    (r"(-(?:moderate|confirm)\+)[0-9a-z.]+", "$1{signature}"),
    (r"(Ppswitch-Passed: \S+)(?:(?:\r\n)? [A-Za-z0-9_-]{8})+", "$1 {signature}"),
    (r"(Ppswitch-Stamp: \S+ \S+ \S+) \S+ \S+", "$1 {signature}"),
    (r"=_[0-9a-f]{32}", "=_{id}"),
    (r"(/confirm\?link=)\S+", "$1{signature}"),
    (r"( by rule )[0-9]+", "$1{id}"),
    // The port of a program on the node.
    (r"(\[127\.0\.0\.1\]:)[0-9]{5}", "$1{id}"),
    // The id of the cluster, in the greeting.
    (r"(\{time\} )\([A-Za-z0-9_-]{8}\)", "$1({id})"),
    (r"(ppswitch[/ ])[0-9]+\.[0-9]+\.[0-9]+", "$1{version}"),
    (QUEUE_ID, "{id}"),
];

static COMPILED: LazyLock<Vec<(Regex, &str)>> = LazyLock::new(|| {
    MASKS.iter().map(|(pattern, mask)| (Regex::new(pattern).unwrap(), *mask)).collect()
});

pub(crate) fn mask(text: &str) -> String {
    let mut text = text.to_owned();
    for (pattern, mask) in COMPILED.iter() {
        if let Cow::Owned(masked) = pattern.replace_all(&text, *mask) {
            text = masked;
        }
    }
    text
}

/// Removes the recipient from an error. An alias shows that of the member who happened to fail last.
pub(crate) fn without_member(error: &str) -> Cow<'_, str> {
    static MEMBER: LazyLock<Regex> = LazyLock::new(|| Regex::new("RCPT TO:<[^>]*>").unwrap());
    MEMBER.replace(error, "RCPT")
}

/// Turns bytes into text without losing any: those that are not UTF-8 become `\xNN`.
pub(crate) fn readable(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        for byte in chunk.invalid() {
            write!(text, "\\x{byte:02x}").unwrap();
        }
    }
    text
}

/// Splits a text at CRLF, and makes any other line break and NUL visible.
pub(crate) fn lines(text: &str) -> Vec<String> {
    let lines = text.split("\r\n");
    lines.map(|line| line.replace('\r', "\\r").replace('\n', "\\n").replace('\0', "\\0")).collect()
}

#[test]
fn masks_keep_the_rest_of_a_signature_and_the_dates_of_the_work() {
    let value = "A".repeat(44);
    let signed = format!(
        "DKIM-Signature: d=a.example; t=1798756000; h=from:to;\r\n b={value}\r\n\t{value}\r\n\
         Date: Mon, 1 Mar 2021 09:00:00 +0000\r\nResent-Date: Fri, 1 Jan 2027 09:00:00 +0000"
    );
    let expected = [
        "DKIM-Signature: d=a.example; t={time}; h=from:to;",
        " b={signature}",
        "Date: Mon, 1 Mar 2021 09:00:00 +0000",
        "Resent-Date: {time}",
    ];
    assert_eq!(lines(&mask(&signed)), expected);
}
