//! A copy as a mail program shows it, for copies whose bytes may differ because they have an addition.

use std::sync::LazyLock;

use mail_parser::{MessageParser, MessagePart, MessageRef, PartKind};
use regex::{Regex, bytes};

use crate::masks::readable;

/// The fields that only say how the content is written.
const MIME_FIELDS: [&str; 4] =
    ["Content-Disposition", "Content-Type", "Content-Transfer-Encoding", "MIME-Version"];

/// The start of the line that stands for an addition.
pub(crate) const ADDITION: &str = "addition: ";

/// The additions that a copy has.
#[derive(Default)]
struct Found {
    /// Each addition, and the part that has it.
    lines: Vec<String>,
    /// The number of parts so far that have content of their own.
    parts: usize,
}

/// Returns the commands, the header, the decoded parts without the additions, and a line for each
/// addition in each part.
pub(crate) fn of(copy: &[u8], additions: &[String]) -> String {
    static COMMANDS: LazyLock<bytes::Regex> =
        LazyLock::new(|| bytes::Regex::new(r"(?s-u)\A.*?\r\n(?:DATA|BDAT)\r\n").unwrap());
    static SIZE_AND_BODY: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r" (?:SIZE|BODY)=\S+").unwrap());
    let (commands, content) = copy.split_at(COMMANDS.find(copy).map_or(0, |found| found.end()));
    let Some(message) = MessageParser::new().parse(content) else {
        return readable(copy);
    };
    let mut text = SIZE_AND_BODY.replace_all(&readable(commands), "").into_owned();
    let mut found = Found::default();
    for line in message_lines(message.root(), additions, &mut found) {
        text += &format!("{line}\r\n");
    }
    found.lines.sort();
    for addition in found.lines {
        text += &format!("{ADDITION}{addition}\r\n");
    }
    text
}

fn message_lines(message: MessageRef<'_>, additions: &[String], found: &mut Found) -> Vec<String> {
    let mut lines = Vec::new();
    for field in message.headers() {
        let raw =
            &message.source_bytes()[field.offset_field() as usize..field.offset_end() as usize];
        lines.extend(field_line(field.raw_name(), &readable(raw)));
    }
    for part in message.parts() {
        match part.kind() {
            PartKind::Multipart => {}
            PartKind::Message(inner) => lines.extend(message_lines(inner, additions, found)),
            _ => lines.extend(part_lines(part, additions, found)),
        }
    }
    lines
}

/// Leaves out the MIME fields, also from the list in a signature.
fn field_line(name: &str, field: &str) -> Option<String> {
    static SIGNED_NAMES: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(&format!(":(?:{})", MIME_FIELDS.join("|"))).unwrap());
    if MIME_FIELDS.iter().any(|mime| name.eq_ignore_ascii_case(mime)) {
        return None;
    }
    if !name.ends_with("-Signature") {
        return Some(field.trim_end().to_owned());
    }
    let unfolded = field.trim_end().replace(":\r\n\t ", ":");
    Some(SIGNED_NAMES.replace_all(&unfolded, "").into_owned())
}

/// A part that has nothing but an addition has no lines.
fn part_lines(part: MessagePart<'_>, additions: &[String], found: &mut Found) -> Vec<String> {
    static OUR_MARKUP: LazyLock<Regex> = LazyLock::new(|| {
        Regex::new(r#"<div\s+(?:dir=\w+ )?style="[^"]*">(?s:.*?)</div>"#).unwrap()
    });
    let mut text =
        part.text().map_or_else(|| readable(&part.decoded()), |text| readable(text.as_bytes()));
    let added = Vec::from_iter(additions.iter().filter(|addition| text.contains(*addition)));
    text = OUR_MARKUP.replace_all(&text, "").into_owned();
    for addition in &added {
        text = text.replace(*addition, "");
    }
    let lines = text.lines().map(str::trim_end).filter(|line| !line.is_empty());
    let mut lines: Vec<_> = lines.map(str::to_owned).collect();
    let subtype = part.content_type().and_then(|kind| kind.subtype()).unwrap_or("plain");
    let kind = format!("{subtype} {}", part.attachment_name().unwrap_or_default());
    let mut place = format!("alone in a part ({})", kind.trim_end());
    if !lines.is_empty() {
        lines.insert(0, format!("part: {kind}"));
        found.parts += 1;
        place = format!("in part {} ({})", found.parts, kind.trim_end());
    }
    found.lines.extend(added.iter().map(|addition| format!("{place}: {addition}")));
    lines
}

#[test]
fn a_reading_hides_the_encoding_but_not_the_letter_or_the_addition() {
    let additions = ["Regards".to_owned()];
    let quoted = b"Subject: a\r\nContent-Type: text/plain; charset=utf-8\r\n\
        Content-Transfer-Encoding: quoted-printable\r\n\r\nGr=C3=BC=C3=9Fe\r\n\r\nRegards\r\n";
    let latin = b"Subject: a\r\nContent-Type: text/plain; charset=iso-8859-1\r\n\r\n\
        Gr\xfc\xdfe\r\nRegards\r\n";
    let expected =
        "Subject: a\r\npart: plain \r\nGrüße\r\naddition: in part 1 (plain): Regards\r\n";
    assert_eq!(of(quoted, &additions), expected);
    assert_eq!(of(latin, &additions), expected);
}

#[test]
fn a_reading_shows_which_parts_have_an_addition() {
    let copy = b"Content-Type: multipart/mixed; boundary=b\r\n\r\n--b\r\n\r\nRegards\r\n\
        --b\r\n\r\nHello\r\n--b\r\nContent-Type: text/html\r\n\r\nHello Regards\r\n--b--\r\n";
    let reading = of(copy, &["Regards".to_owned()]);
    let found = Vec::from_iter(reading.lines().filter_map(|line| line.strip_prefix(ADDITION)));
    assert_eq!(found, ["alone in a part (plain): Regards", "in part 2 (html): Regards"]);
}
