//! Bounce processing: VERP addresses and bounce scores.
//!
//! A variable envelope return path (VERP) contains the member's address, so the recipient of a
//! bounce shows whose mail has failed. The score counts the days on which that has happened.

use ppsw_mail::AddrSpec;

use crate::List;

/// Longest local part that servers have to accept (RFC 5321 §4.5.3.1.1).
pub(crate) const LOCAL_PART_BYTES_MAX: usize = 64;

/// Number of days with a bounce after which a member is suspended.
const SCORE_MAX: u32 = 5;

/// Days without a bounce after which earlier ones are forgotten.
const SCORE_LIFETIME_DAYS: u64 = 14;

/// Returns the VERP return path for a member. Returns `None` if the member has no domain, or if the
/// new local part would be too long or contain quotes, spaces or non-ASCII characters.
#[must_use]
pub fn return_path(list: &List<'_>, member: &str) -> Option<String> {
    let (local, domain) = AddrSpec::new(member).parts()?;
    let path = format!("{}-bounces+{local}={domain}", list.name);
    let is_plain =
        path.len() <= LOCAL_PART_BYTES_MAX && !path.contains(['"', ' ']) && path.is_ascii();
    if is_plain { Some(format!("{path}@{}", list.domain)) } else { None }
}

/// The bounce score of a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Score {
    /// The number of days on which mail has bounced.
    bounce_days: u32,
    /// The last of these days, counted from 1970.
    last_bounce_day: u64,
}

impl Score {
    /// Reads a value of the table `bounces`: `DAYS LAST`.
    pub(crate) fn read(text: &str) -> Self {
        let mut words = text.split_whitespace();
        let bounce_days = words.next().and_then(|word| word.parse().ok()).unwrap_or_default();
        let last_bounce_day = words.next().and_then(|word| word.parse().ok()).unwrap_or_default();
        Self { bounce_days, last_bounce_day }
    }

    /// Returns the value for the table.
    pub(crate) fn to_text(self) -> String {
        format!("{} {}", self.bounce_days, self.last_bounce_day)
    }

    /// Counts a bounce. Several on one day count once, because a list can have many messages a day.
    pub(crate) fn after_bounce(self, today: u64) -> Self {
        if self.last_bounce_day == today && self.bounce_days > 0 {
            return self;
        }
        let is_recent = self.bounce_days > 0 && !self.is_forgotten(today);
        Self {
            bounce_days: if is_recent { self.bounce_days.saturating_add(1) } else { 1 },
            last_bounce_day: today,
        }
    }

    /// Checks if the member has reached the bounce threshold.
    pub(crate) fn is_too_high(self) -> bool {
        self.bounce_days >= SCORE_MAX
    }

    /// Checks if the score has expired.
    pub(crate) fn is_forgotten(self, today: u64) -> bool {
        self.last_bounce_day.saturating_add(SCORE_LIFETIME_DAYS) < today
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST: List<'static> = List { name: "punting", domain: "l.example" };

    #[test]
    fn return_path_names_the_member() {
        let path = return_path(&LIST, "anna.b@x-y.example").unwrap();
        assert_eq!(path, "punting-bounces+anna.b=x-y.example@l.example");
        assert_eq!(return_path(&LIST, &format!("{}@x.example", "a".repeat(50))), None);
        assert_eq!(return_path(&LIST, "\"a b\"@x.example"), None);
    }

    #[test]
    fn some_days_with_bounces_are_too_many() {
        let mut score = Score::default();
        for day in 100..105 {
            assert!(!score.is_too_high());
            score = score.after_bounce(day).after_bounce(day);
        }
        assert!(score.is_too_high());
        assert_eq!(Score::read(&score.to_text()), score);
        assert!(!score.after_bounce(200).is_too_high(), "long ago");
        assert!(!score.is_forgotten(110) && score.is_forgotten(200));
        assert_eq!(Score::read("rubbish"), Score::default());
    }
}
