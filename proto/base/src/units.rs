//! Parses and prints durations, sizes and counts.

use std::{fmt::Display, io::Write as _, time::Duration};

pub use humantime::{format_duration, parse_duration};

/// Parses a duration on a command line, where a plain number means seconds. Warns on standard error
/// about the unit `M`, which is easily mistaken for minutes.
///
/// # Errors
/// The text is not a duration.
pub fn duration_argument(text: &str) -> Result<Duration, String> {
    if let Ok(seconds) = text.parse() {
        return Ok(Duration::from_secs(seconds));
    }
    let duration = parse_duration(text).map_err(|error| {
        format!("{error}; expected a duration like 30s, 5m, 2h or 1d, or a number of seconds")
    })?;
    warn_of_months(text);
    Ok(duration)
}

/// Warns on standard error if a valid duration has the unit `M`. No other unit has that letter.
pub fn warn_of_months(text: &str) {
    if text.contains('M') {
        let minutes = text.replace('M', "m");
        let warning = format!("the M in {text:?} means months; for minutes, write {minutes:?}");
        // Unlike `eprintln!`, this does not panic if the reader of a pipe has gone.
        let _ = writeln!(std::io::stderr(), "warning: {warning}");
    }
}

/// Parses a size such as `100M`. K, M and G are powers of 1024.
#[must_use]
pub fn parse_size(text: &str) -> Option<u64> {
    let (digits, factor) = match text.as_bytes().last()? {
        b'K' | b'k' => (&text[..text.len() - 1], 1 << 10),
        b'M' | b'm' => (&text[..text.len() - 1], 1 << 20),
        b'G' | b'g' => (&text[..text.len() - 1], 1 << 30),
        _ => (text, 1),
    };
    if !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    digits.parse::<u64>().ok()?.checked_mul(factor)
}

/// Formats a number of bytes with a binary unit, as in `5.0 MiB`.
#[must_use]
pub fn format_size(number: u64) -> String {
    let mut unit = "B";
    // Precise enough for three digits.
    let mut value = number as f64;
    for next in ["KiB", "MiB", "GiB", "TiB", "PiB"] {
        if value < 1024.0 {
            break;
        }
        value /= 1024.0;
        unit = next;
    }
    if unit == "B" || value >= 100.0 {
        format!("{value:.0} {unit}")
    } else {
        format!("{value:.1} {unit}")
    }
}

/// Returns "1 message", "2 messages", "2 aliases" or "2 entries". The noun must have a regular
/// plural.
pub fn counted(number: impl Display, noun: &str) -> String {
    let number = number.to_string();
    if number == "1" {
        return format!("1 {noun}");
    }
    // A final "y" becomes "ies" only after a consonant.
    match noun.strip_suffix('y').filter(|stem| !stem.ends_with(['a', 'e', 'o', 'u'])) {
        Some(stem) => format!("{number} {stem}ies"),
        None if noun.ends_with('s') => format!("{number} {noun}es"),
        None => format!("{number} {noun}s"),
    }
}

/// Returns a duration in milliseconds, as protocols and logs store it.
#[must_use]
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nouns_follow_their_numbers() {
        let all = [(1, "entry"), (2, "entry"), (0, "alias"), (2, "day")]
            .map(|(n, noun)| counted(n, noun));
        assert_eq!(all, ["1 entry", "2 entries", "0 aliases", "2 days"]);
    }

    #[test]
    fn arguments_are_seconds_or_have_units() {
        for (text, seconds) in [("90", 90), ("1m", 60), ("1M", 2_630_016), ("1h 30min", 5_400)] {
            assert_eq!(duration_argument(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        assert!(duration_argument("soon").unwrap_err().contains("30s"));
    }

    #[test]
    fn sizes_are_printed_in_their_largest_unit() {
        let printed = [0, 1 << 10, 200 << 20, 3 << 29].map(format_size);
        assert_eq!(printed, ["0 B", "1.0 KiB", "200 MiB", "1.5 GiB"]);
    }
}
