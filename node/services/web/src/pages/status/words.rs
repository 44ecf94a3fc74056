//! Formats numbers, times and untrusted names for the status page.

use std::fmt::Write as _;

use maud::{Html, html};

/// Maximum number of characters of a name or reason on the status page: enough to recognize a
/// domain, which has at most 253.
const PAGE_NAME_CHARS: usize = 160;

/// A number with thin spaces between groups of three digits.
pub(super) fn count(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::with_capacity(digits.len() * 2);
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push('\u{202f}');
        }
        text.push(digit);
    }
    text
}

/// Renders a note that says how many rows were left out, or nothing if all are shown.
pub(super) fn omitted_rows_note(total: usize, shown: usize) -> Html {
    html! { @if total > shown { p.note { "and " (total - shown) " more" } } }
}

/// Formats a rate per second, with one decimal place below 10 and as a whole number otherwise.
pub(super) fn rate(per_second: f64) -> String {
    match per_second {
        0.0 => "0".to_owned(),
        ..0.1 => "< 0.1".to_owned(),
        ..10.0 => format!("{per_second:.1}"),
        _ => count(per_second.round() as u64),
    }
}

/// Formats a duration with non-breaking spaces. From one hour on, it has two units.
pub(super) fn duration(milliseconds: u64) -> String {
    let seconds = milliseconds / 1000;
    match seconds {
        0..60 => format!("{seconds}\u{a0}s"),
        60..3600 => format!("{}\u{a0}min", seconds / 60),
        3600..86_400 => {
            format!("{}\u{a0}h\u{a0}{:02}\u{a0}min", seconds / 3600, seconds / 60 % 60)
        }
        _ => format!("{}\u{a0}d\u{a0}{:02}\u{a0}h", seconds / 86_400, seconds / 3600 % 24),
    }
}

/// A duration in its largest unit: 10 min, 1 h, 3 d.
pub(super) fn coarse_duration(milliseconds: u64) -> String {
    let seconds = milliseconds / 1000;
    match seconds {
        0..60 => format!("{seconds} s"),
        60..3600 => format!("{} min", seconds / 60),
        3600..86_400 => format!("{} h", seconds / 3600),
        _ => format!("{} d", seconds / 86_400),
    }
}

/// Date and time in UTC.
pub(super) fn utc_time(unix_ms: u64) -> String {
    let time =
        i64::try_from(unix_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    time.map_or_else(|| "?".to_owned(), |time| time.strftime("%Y-%m-%d %H:%M:%S UTC").to_string())
}

/// Makes an untrusted name safe to show: limits its length, and escapes invisible characters and
/// those that change the text direction.
pub(super) fn sanitized(text: &str) -> String {
    let mut shown = String::new();
    for (index, character) in text.chars().enumerate() {
        if index == PAGE_NAME_CHARS {
            shown.push('…');
            break;
        }
        if is_hidden(character) {
            // Writing to a string cannot fail.
            let _ = write!(shown, "{}", character.escape_unicode());
        } else {
            shown.push(character);
        }
    }
    shown
}

/// Control characters, and Unicode characters that have no width or set the text direction.
fn is_hidden(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{ad}' | '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{e0000}'..='\u{e007f}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_times_are_formatted() {
        assert_eq!(count(999), "999");
        assert_eq!(count(1_234_567), "1\u{202f}234\u{202f}567");
        assert_eq!([0.0, 0.02, 2.34, 1_234.5].map(rate), ["0", "< 0.1", "2.3", "1\u{202f}235"]);
        assert_eq!(
            [duration(59_999), duration(7_260_000)],
            ["59\u{a0}s", "2\u{a0}h\u{a0}01\u{a0}min"]
        );
        assert_eq!(coarse_duration(86_400_000), "1 d");
        assert_eq!(utc_time(0), "1970-01-01 00:00:00 UTC");
        assert_eq!(utc_time(u64::MAX), "?");
    }

    #[test]
    fn names_are_truncated_and_escaped() {
        assert_eq!(sanitized("a\u{202e}b\nc"), "a\\u{202e}b\\u{a}c");
        assert_eq!(sanitized(&"é".repeat(300)).chars().count(), PAGE_NAME_CHARS + 1);
        assert_eq!(sanitized("münchen.example"), "münchen.example");
    }
}
