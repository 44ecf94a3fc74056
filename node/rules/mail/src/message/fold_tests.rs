use proptest::prelude::*;

use super::*;

fn folded(message: &[u8], chunk: usize) -> Vec<u8> {
    let mut folder = LineFolder::default();
    let mut out = Vec::new();
    for chunk in message.chunks(chunk) {
        let (made, rest) = folder.feed(chunk);
        out.extend(made);
        out.extend_from_slice(rest);
        assert!(folder.held.len() < WHOLE_LINE_BYTES_MAX);
    }
    out.extend(folder.finish());
    out
}

fn text(message: &str) -> String {
    String::from_utf8(folded(message.as_bytes(), 4_096)).unwrap()
}

fn longest(message: &[u8]) -> usize {
    let lines = message.split(|byte| *byte == b'\n');
    lines.map(|line| line.strip_suffix(b"\r").unwrap_or(line).len()).max().unwrap_or_default()
}

#[test]
fn folded_header_fields_keep_their_meaning() {
    let body = "\r\n\r\nbody\r\n";
    for (field, unfolded) in [
        // The longest allowed line, and one byte more.
        (format!("A: {}", "b".repeat(995)), None),
        (format!("A: {}", "b".repeat(996)), None),
        (format!("Subject: {}end", "word ".repeat(1_000)), None),
        (format!("Subject:\tx{}y", " \t".repeat(900)), Some("Subject:\tx")),
        (format!("Subject: x{}", " ".repeat(3_000)), Some("Subject: x")),
    ] {
        let message = format!("{field}{body}");
        let folded = text(&message);
        let (fields, rest) = folded.split_once("\r\n\r\n").unwrap();
        assert_eq!(rest, "body\r\n");
        assert!(longest(fields.as_bytes()) <= LINE_BYTES_MAX);
        assert!(fields.split("\r\n").all(|line| !line.trim().is_empty()), "{fields:?}");
        let again = fields.replace("\r\n", "");
        match unfolded {
            Some(begin) => assert!(again.starts_with(begin) && again.len() <= field.len()),
            None => assert!(again == field),
        }
    }
    // Without white space, a space is added, between two addresses if possible.
    let addresses = format!("To:{}z@z{body}", "somebody@example.org,".repeat(100));
    let lines = text(&addresses);
    let fields = lines.split_once("\r\n\r\n").unwrap().0;
    assert!(fields.matches("\r\n ").count() == fields.matches(",\r\n ").count(), "{fields}");
    let address = format!("X-Key: {}{body}", "\u{e5}".repeat(2_000));
    assert!(text(&address).replace("\r\n \u{e5}", "\u{e5}") == address.replace(": ", ":"));
}

#[test]
fn body_lines_are_broken_at_harmless_positions() {
    let of = |body: String| {
        let text = text(&format!("A: b\r\n\r\n{body}\r\nend\r\n"));
        assert!(longest(text.as_bytes()) <= LINE_BYTES_MAX);
        text.strip_prefix("A: b\r\n\r\n").unwrap().strip_suffix("\r\nend\r\n").unwrap().to_owned()
    };
    let html = format!("<p class=\"a\">{}", "<td>x</td>\t".repeat(500));
    assert!(of(html.clone()).replace("\r\n\t", "\t") == html);
    // No character is split, and no line begins with a byte that may be misread.
    for unit in ["\u{e5}", "\u{1f600}", "=C3", "x.", "x-"] {
        let line = unit.repeat(1_001);
        let broken = of(line.clone());
        assert!(broken.replace("\r\n", "") == line, "{unit}");
        assert!(broken.split("\r\n").all(|line| line.starts_with(unit)), "{unit}");
    }
    for unit in [".", "-"] {
        let line = unit.repeat(3_000);
        assert!(of(line.clone()).replace("\r\n ", "") == line, "{unit}");
    }
}

#[test]
fn quoted_printable_gets_soft_line_breaks() {
    let header = "Content-transfer-encoding: Quoted-Printable\r\nA: b\r\n\r\n";
    let body = format!("{}\r\n", "a =3D b=2E".repeat(1_000));
    let folded = text(&format!("{header}{body}"));
    assert!(longest(folded.as_bytes()) <= LINE_BYTES_MAX);
    assert!(folded.strip_prefix(header).unwrap().replace("=\r\n", "") == body);
    assert!(!folded.contains("==") && !folded.contains("=3=") && !folded.contains("=2="));
}

#[test]
fn folding_takes_linear_time() {
    for unit in ["x", "a b", "x,", " ", ".", "\u{e5}"] {
        let line = unit.repeat(8_000_000 / unit.len());
        let message = format!("A: b\r\n\r\n{line}\r\n");
        let out = folded(message.as_bytes(), 64 * 1024);
        assert!(longest(&out) <= LINE_BYTES_MAX && out.len() >= message.len());
        let header = folded(format!("A: {line}\r\n\r\n").as_bytes(), 64 * 1024);
        assert!(longest(&header) <= LINE_BYTES_MAX);
    }
}

/// Whether `folded` is `text` with added line breaks, some of them followed by a space.
fn is_broken(mut text: &[u8], mut folded: &[u8]) -> bool {
    while let Some((byte, rest)) = folded.split_first() {
        if text.first() == Some(byte) {
            (text, folded) = (&text[1..], rest);
        } else if let Some(rest) = folded.strip_prefix(b"\r\n") {
            let added = rest.first() == Some(&b' ') && text.first() != Some(&b' ');
            folded = if added { &rest[1..] } else { rest };
        } else {
            return false;
        }
    }
    text.is_empty()
}

proptest! {
    #[test]
    fn folding_does_not_depend_on_chunk_sizes(
        parts in prop::collection::vec(
            (prop::sample::select(vec!["a", " ", "\t", ".", "-", "=4F", "\u{e5}", ",", "\r\n"]), 1_usize..1_500),
            0..12,
        ),
        chunk in 1_usize..3_000,
    ) {
        let body: String = parts
            .iter()
            .map(|(unit, count)| unit.repeat(if *unit == "\r\n" { count % 4 } else { *count }))
            .collect();
        let message = format!("A: b\r\n\r\n{body}\r\n");
        let whole = folded(message.as_bytes(), usize::MAX);
        prop_assert!(longest(&whole) <= LINE_BYTES_MAX);
        prop_assert!(is_broken(message.as_bytes(), &whole));
        prop_assert_eq!(&folded(message.as_bytes(), chunk), &whole);
        if longest(message.as_bytes()) <= LINE_BYTES_MAX {
            prop_assert_eq!(whole, message.into_bytes());
        }
        // The same text in a header field.
        let field = format!("A: {}\r\n\r\nb\r\n", body.replace("\r\n", ""));
        let whole = folded(field.as_bytes(), usize::MAX);
        prop_assert!(longest(&whole) <= LINE_BYTES_MAX);
        prop_assert_eq!(&folded(field.as_bytes(), chunk), &whole);
        let end = whole.windows(4).position(|four| four == b"\r\n\r\n");
        prop_assert_eq!(end, Some(whole.len() - "\r\n\r\nb\r\n".len()));
        let folds = whole[..whole.len() - 7].split(|byte| *byte == b'\n').skip(1);
        prop_assert!(folds.into_iter().all(|line| matches!(line.first(), Some(b' ' | b'\t'))));
    }
}
