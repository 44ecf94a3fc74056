//! The values of header fields that list addresses, such as `From`.
//!
//! A value must not end the name or the comment in which it stands, or it could add an address to
//! the field.

use ppsw_mail::local_part::quoted;

use crate::language::filled::{Role, Run, Span};

/// The fields that programs read as addresses, apart from their `Resent-` forms.
const ADDRESS_FIELDS: [&str; 11] = [
    "from",
    "sender",
    "reply-to",
    "to",
    "cc",
    "bcc",
    "errors-to",
    "mail-followup-to",
    "mail-reply-to",
    "return-receipt-to",
    "disposition-notification-to",
];

/// The characters that give a list of addresses its structure (RFC 5322 §3.2.3).
const SPECIALS: [char; 11] = ['(', ')', '<', '>', ':', ';', '@', '\\', ',', '"', '['];

/// Returns the text of a field whose template has given `value`.
pub(crate) fn field_text(name: &str, value: Span<'_>) -> String {
    let name = name.to_ascii_lowercase();
    if !ADDRESS_FIELDS.contains(&name.strip_prefix("resent-").unwrap_or(&name)) {
        return value.shown().to_owned();
    }
    let items = value.split_outside_quotes(|c| c == ',');
    Vec::from_iter(items.map(item_text)).join(",")
}

/// The place that the written text has reached.
#[derive(Default)]
struct Place {
    is_quoted: bool,
    is_escaped: bool,
    comment_depth: usize,
    is_in_brackets: bool,
}

impl Place {
    fn pass(&mut self, c: char) {
        let was_escaped = std::mem::take(&mut self.is_escaped);
        match c {
            _ if was_escaped => {}
            '\\' => self.is_escaped = true,
            '"' if self.comment_depth == 0 => self.is_quoted = !self.is_quoted,
            _ if self.is_quoted => {}
            '(' => self.comment_depth += 1,
            ')' => self.comment_depth = self.comment_depth.saturating_sub(1),
            '<' | '>' if self.comment_depth == 0 => self.is_in_brackets = c == '<',
            _ => {}
        }
    }
}

fn item_text(item: Span<'_>) -> String {
    // A placeholder that stands alone is meant to supply addresses, as in `Reply-To: {header:From}`.
    if item.trim().has_only_values() && item.values().all(|it| !it.is(Role::Local)) {
        return item.shown().to_owned();
    }
    let mut text = String::new();
    let mut place = Place::default();
    // A local part from an envelope brings its own quotation marks.
    let mut has_own_quotes = false;
    for run in item.runs() {
        if run.origin.is_none() {
            run.text.chars().for_each(|c| place.pass(c));
            text.push_str(run.text);
        } else if place.is_quoted || place.comment_depth > 0 {
            let specials = if place.is_quoted { "\\\"" } else { "\\()" };
            for c in run.text.chars() {
                text.extend(specials.contains(c).then_some('\\').into_iter().chain([c]));
            }
        } else {
            has_own_quotes ^= run.is(Role::Quoting) && run.text == "\"";
            let is_kept = has_own_quotes || fits(run, &place);
            text.push_str(&if is_kept { run.text.into() } else { quoted(run.text) });
        }
    }
    text
}

/// Whether a value may stand as it is outside quotation marks and comments.
fn fits(value: Run<'_>, place: &Place) -> bool {
    let is_part_of_address = [Role::Quoting, Role::At, Role::Domain].iter().any(|it| value.is(*it));
    let is_address = place.is_in_brackets
        && !value.is(Role::Local)
        && ppsw_mail::smtp::mailbox_fault(value.text).is_none();
    is_part_of_address || is_address || !value.text.contains(SPECIALS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::language::filled::{Filled, Origin};

    /// Replaces `{}` in a template by an envelope's address, and `{text}` by any other value.
    fn field(name: &str, template: &str, value: &str) -> String {
        let mut filled = Filled::default();
        if let Some((before, after)) = template.split_once("{}") {
            filled.push(before, None);
            filled.push_address(value, Origin::OTHER);
            filled.push(after, None);
        } else {
            let (before, after) = template.split_once("{text}").unwrap();
            filled.push(before, None);
            filled.push(value, Some(Origin::OTHER));
            filled.push(after, None);
        }
        field_text(name, filled.span())
    }

    #[test]
    fn value_adds_no_address() {
        let sender = r#""x <boss@a>, y"@b"#;
        for (template, value, expected) in [
            (r#""{}" <f@a>"#, sender, r#""\"x <boss@a>, y\"@b" <f@a>"#),
            ("{text} <f@a>", "boss@a, x", r#""boss@a, x" <f@a>"#),
            ("f@a ({text})", "x), boss@a (", r"f@a (x\), boss@a \()"),
            ("Form <{text}>", "f@a>, <boss@a", r#"Form <"f@a>, <boss@a">"#),
        ] {
            assert_eq!(field("From", template, value), expected);
            assert_eq!(field("Resent-To", template, value), expected);
        }
    }

    #[test]
    fn ordinary_values_and_other_fields_stay() {
        for (name, template, value) in [
            ("Reply-To", "{}", r#""a,b"@x.example"#),
            ("Reply-To", "Form <{}>", "anna@x.example"),
            ("Reply-To", "Form <{text}>", "anna@x.example"),
            ("Cc", "{text}, extra@x.example", r#""Smith, A." <a@x.example>, b@x.example"#),
            ("From", r#""{text} via list" <f@a>"#, "Anna Smith, Dr."),
            ("From", "{text} <f@a>", "Anna Smith"),
            ("X-Sender", r#""{text}""#, r#"a" <b@c>"#),
        ] {
            let expected = template.replace("{text}", value).replace("{}", value);
            assert_eq!(field(name, template, value), expected);
        }
    }
}
