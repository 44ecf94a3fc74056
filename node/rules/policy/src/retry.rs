//! Retry rules in the format of Exim: `F,2h,15m; G,16h,30m,1.5; F,5d,8h`.
//!
//! Each step applies up to an age of the message, with fixed (`F`) or geometrically growing (`G`)
//! intervals. The example retries every 15 minutes for 2 hours, then at intervals that grow from
//! 30 minutes by a factor of 1.5 up to an age of 16 hours, and then every 8 hours up to 5 days.
//!
//! Crates for retries do not fit, because they count the attempts of a call. The schedule of a
//! message depends on its age, and is part of the policy language.
//!
//! The policy can choose a schedule by the last error, as in `rule "F,1d,1h" errors="refused_A"`.
//! The schedule is parsed into a [`RetryRule`], and each word of `errors` into an `ErrorPattern`,
//! which is matched against the [`DeliveryError`] of the failed attempt.

pub(crate) mod rules;

use std::{fmt, str::FromStr, time::Duration};

use ppsw_mail::message::date::{exim_time, parse_exim_time};

/// Maximum number of steps in a retry rule. Each attempt searches them.
const RETRY_STEPS_MAX: usize = 32;

/// Shortest interval of a retry rule.
const RETRY_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Longest interval of a retry rule, the default of Exim's `retry_interval_max`.
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(24 * 3600);

/// Default retry rule for other domains.
pub const RULE_OTHERS: &str = "F,2h,15m; G,16h,30m,1.5; F,5d,8h";
/// Default retry rule for our own domains. It is long, so that a local server can be repaired
/// before mail bounces.
pub const RULE_OURS: &str = "F,2h,15m; F,8h,30m; F,7d,60m; F,14d,2h";

/// A schedule that says when a message is tried again, and when it is given up.
#[derive(Clone, Debug, PartialEq)]
pub struct RetryRule {
    steps: Vec<Step>,
}

/// A step of a retry rule: the interval between attempts up to an age of the message.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Step {
    /// The step applies to messages younger than this.
    until: Duration,
    interval: Duration,
    /// 1 for `F`. For `G`, each interval is longer than the previous one by this factor.
    factor: f64,
}

/// A delivery error, as retry rules see it. The names in the policy are those of Exim.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeliveryError {
    pub cause: Cause,
    /// Whether the host came from an MX record. `None` if no host was involved.
    pub mx: Option<bool>,
}

/// The cause of a delivery error.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Cause {
    /// The connection was refused.
    Refused,
    /// The connection timed out.
    TimeoutConnect,
    /// The host did not reply in time.
    Timeout,
    /// The host closed the connection.
    LostConnection,
    /// TLS is required, but failed or was not offered.
    Tls,
    /// This machine has no route to the host.
    NoRoute,
    /// The message needs `SMTPUTF8`, and the host does not offer it.
    Utf8,
    /// The sender demands TLS for the whole way, and the host does not promise it.
    RequireTls,
    /// The message is larger than the limit that the host announces.
    Size,
    /// The host replied with 4xx. `full` is set if the mailbox is full.
    Reply { to: Stage, code: u16, full: bool },
    /// The host asked us to slow down. `to` is `None` before `MAIL`. `is_of_rate` is set if the
    /// host objects to our rate, and is not merely busy.
    Throttled { to: Option<Stage>, code: u16, is_of_rate: bool },
    /// Anything else.
    #[default]
    Other,
}

impl Cause {
    /// Whether the host lacks something that the message needs, so that waiting would not help.
    ///
    /// The SMTP client still tries the other hosts. If none of them supports the message, it fails
    /// the recipient at once instead of following the retry schedule.
    #[must_use]
    pub const fn is_lasting(self) -> bool {
        matches!(self, Self::Utf8 | Self::RequireTls | Self::Size)
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Refused => "connection refused",
            Self::TimeoutConnect => "connection timed out",
            Self::Timeout => "no reply in time",
            Self::LostConnection => "connection lost",
            Self::Tls => "no TLS",
            Self::NoRoute => "no route",
            Self::Utf8 => "no SMTPUTF8",
            Self::RequireTls => "no REQUIRETLS",
            Self::Size => "message too large",
            Self::Reply { .. } => "temporary refusal",
            Self::Throttled { .. } => "throttled",
            Self::Other => "not reachable",
        })
    }
}

/// The command that the host replied to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    Mail,
    Rcpt,
    /// `DATA`, or the content after it.
    Data,
}

/// A pattern for delivery errors, such as `refused_A` or `rcpt_45x`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ErrorPattern {
    Any,
    /// With `_A` (`Some(false)`) or `_MX` (`Some(true)`), matches only hosts that come from such
    /// records. Hosts of a manual route count as `A`. The timeouts use their field in the same way.
    Refused(Option<bool>),
    TimeoutConnect(Option<bool>),
    /// Also matches a timeout of the connection.
    Timeout(Option<bool>),
    LostConnection,
    Tls,
    /// The mailbox is full (RFC 3463, X.2.2).
    Quota,
    /// A command and the digits of its reply code. `None` stands for `x`, which matches any digit.
    Reply(Stage, [Option<u8>; 3]),
}

impl ErrorPattern {
    /// The patterns that are suggested when the policy has an unknown one.
    pub(crate) const NAMES: [&str; 16] = [
        "*",
        "refused",
        "refused_A",
        "refused_MX",
        "timeout_connect",
        "timeout_connect_A",
        "timeout_connect_MX",
        "timeout",
        "timeout_A",
        "timeout_MX",
        "lost_connection",
        "tls_required",
        "quota",
        "mail_4xx",
        "rcpt_4xx",
        "data_4xx",
    ];

    /// Returns `None` if no error has this name.
    pub(crate) fn parse(word: &str) -> Option<Self> {
        if let Some(name) = word.strip_suffix("_A") {
            return Self::parse_host_error(name, /* mx */ Some(false));
        }
        if let Some(name) = word.strip_suffix("_MX") {
            return Self::parse_host_error(name, /* mx */ Some(true));
        }
        match word {
            "*" => Some(Self::Any),
            "lost_connection" => Some(Self::LostConnection),
            "tls_required" => Some(Self::Tls),
            "quota" => Some(Self::Quota),
            _ => Self::parse_host_error(word, None).or_else(|| Self::parse_reply(word)),
        }
    }

    /// Parses the name of an error that `_A` or `_MX` may follow.
    fn parse_host_error(name: &str, mx: Option<bool>) -> Option<Self> {
        match name {
            "refused" => Some(Self::Refused(mx)),
            "timeout_connect" => Some(Self::TimeoutConnect(mx)),
            "timeout" => Some(Self::Timeout(mx)),
            _ => None,
        }
    }

    /// Parses a command and a temporary reply code, as in `rcpt_45x`.
    fn parse_reply(word: &str) -> Option<Self> {
        let (stage, code) = word.split_once('_')?;
        let stage = match stage {
            "mail" => Stage::Mail,
            "rcpt" => Stage::Rcpt,
            "data" => Stage::Data,
            _ => return None,
        };
        let mut digits = [None; 3];
        let characters: Vec<char> = code.chars().collect();
        if characters.len() != digits.len() || characters.first() != Some(&'4') {
            return None;
        }
        for (slot, character) in digits.iter_mut().zip(characters) {
            *slot = match character {
                'x' => None,
                digit => Some(u8::try_from(digit.to_digit(10)?).ok()?),
            };
        }
        Some(Self::Reply(stage, digits))
    }

    pub(crate) fn matches(&self, error: &DeliveryError) -> bool {
        match (self, error.cause) {
            (Self::Any, _)
            | (Self::LostConnection, Cause::LostConnection)
            | (Self::Tls, Cause::Tls)
            | (Self::Quota, Cause::Reply { full: true, .. }) => true,
            (Self::Refused(mx), Cause::Refused)
            | (Self::TimeoutConnect(mx), Cause::TimeoutConnect)
            | (Self::Timeout(mx), Cause::Timeout | Cause::TimeoutConnect) => {
                mx.is_none() || *mx == error.mx
            }
            // A request to slow down is still a 4xx reply, so a pattern such as `rcpt_4xx` covers
            // it. One that came before `MAIL` has no command that a pattern could name.
            (
                Self::Reply(stage, digits),
                Cause::Reply { to, code, .. } | Cause::Throttled { to: Some(to), code, .. },
            ) => *stage == to && code_matches(*digits, code),
            _ => false,
        }
    }
}

/// Whether a reply code has these digits. `None` matches any digit.
fn code_matches(pattern: [Option<u8>; 3], code: u16) -> bool {
    let digits = [code / 100, code / 10 % 10, code % 10];
    pattern.iter().zip(digits).all(|(wanted, digit)| wanted.is_none_or(|w| u16::from(w) == digit))
}

/// An error in the text of a retry rule.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "retry rule {step:?}: {what}; expected steps like F,2h,15m or G,16h,30m,1.5 separated by ';'"
)]
pub struct BadRetryRule {
    step: String,
    what: String,
}

impl BadRetryRule {
    fn new(step: &str, what: impl Into<String>) -> Self {
        const SHOWN_CHARS_MAX: usize = 80;
        Self { step: step.chars().take(SHOWN_CHARS_MAX).collect(), what: what.into() }
    }
}

impl RetryRule {
    /// Returns the time until the next attempt, after one has failed at this `age` of the message.
    /// `None` means giving up. The last wait is shortened, so that the message expires on time.
    #[must_use]
    pub fn next(&self, age: Duration) -> Option<Duration> {
        let end = self.expires_after();
        if age >= end {
            return None;
        }
        let mut step_start = Duration::ZERO;
        for step in &self.steps {
            if age < step.until {
                let interval = step.interval_at(age.saturating_sub(step_start));
                // Only the end of the whole rule shortens a wait, and the end of a step does not.
                // With `F,2h,15m; F,5d,8h`, a failure at the age of 119 minutes is followed by the
                // full 15 minutes, but one at 119 hours only by the remaining hour.
                return Some(interval.min(end.saturating_sub(age)).max(RETRY_INTERVAL_MIN));
            }
            step_start = step.until;
        }
        None
    }

    /// The age at which a message is given up.
    #[must_use]
    pub fn expires_after(&self) -> Duration {
        self.steps.last().map_or(Duration::ZERO, |step| step.until)
    }
}

impl Step {
    /// Returns the interval that applies once `time_in_step` has passed since the step began.
    ///
    /// The schedule knows only the age of the message, and not its previous interval. So this
    /// replays the intervals from the start of the step, as if every attempt had been on time. With
    /// `G,16h,30m,1.5`, the result is 30 minutes at first, 45 from minute 30, and 67.5 from minute
    /// 75.
    fn interval_at(&self, time_in_step: Duration) -> Duration {
        let mut interval = self.interval;
        let mut interval_start = Duration::ZERO;
        if self.factor <= 1.0 {
            return interval;
        }
        // The loop ends, because the interval grows until it reaches `RETRY_INTERVAL_MAX`.
        while interval < RETRY_INTERVAL_MAX
            && interval_start.saturating_add(interval) <= time_in_step
        {
            interval_start = interval_start.saturating_add(interval);
            interval = Duration::try_from_secs_f64(interval.as_secs_f64() * self.factor)
                .unwrap_or(RETRY_INTERVAL_MAX);
        }
        interval.min(RETRY_INTERVAL_MAX)
    }
}

impl FromStr for RetryRule {
    type Err = BadRetryRule;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut steps: Vec<Step> = Vec::new();
        for part in text.split(';').map(str::trim).filter(|part| !part.is_empty()) {
            let step = parse_step(part)?;
            if steps.last().is_some_and(|before| before.until >= step.until) {
                return Err(BadRetryRule::new(part, "must end later than the step before it"));
            }
            if steps.len() == RETRY_STEPS_MAX {
                return Err(BadRetryRule::new(part, "too many steps"));
            }
            steps.push(step);
        }
        if steps.is_empty() {
            return Err(BadRetryRule::new("", "no steps"));
        }
        Ok(Self { steps })
    }
}

impl fmt::Display for RetryRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (number, step) in self.steps.iter().enumerate() {
            let separator = if number == 0 { "" } else { "; " };
            let until = exim_time(step.until);
            let interval = exim_time(step.interval);
            if step.factor > 1.0 {
                write!(f, "{separator}G,{until},{interval},{}", step.factor)?;
            } else {
                write!(f, "{separator}F,{until},{interval}")?;
            }
        }
        Ok(())
    }
}

/// Parses `F,UNTIL,INTERVAL` (fixed intervals) or `G,UNTIL,INTERVAL,FACTOR` (growing ones).
fn parse_step(step: &str) -> Result<Step, BadRetryRule> {
    let fields: Vec<&str> = step.split(',').map(str::trim).collect();
    match fields.as_slice() {
        ["F" | "f", until, interval] => parse_fixed_step(step, until, interval),
        [letter @ ("G" | "g"), until, interval, factor] => {
            let fixed = parse_fixed_step(step, until, interval)?;
            Ok(Step { factor: parse_factor(step, letter, factor)?, ..fixed })
        }
        _ => Err(BadRetryRule::new(step, "wrong number of fields")),
    }
}

/// Parses the two times that every step has. `step` is the whole text, which errors quote.
fn parse_fixed_step(step: &str, until: &str, interval: &str) -> Result<Step, BadRetryRule> {
    let until = parse_time(step, until)?;
    let interval = parse_time(step, interval)?;
    if !(RETRY_INTERVAL_MIN..=RETRY_INTERVAL_MAX).contains(&interval) {
        return Err(BadRetryRule::new(step, "the interval must be between 1s and 1d"));
    }
    Ok(Step { until, interval, factor: 1.0 })
}

fn parse_factor(step: &str, letter: &str, text: &str) -> Result<f64, BadRetryRule> {
    match text.parse::<f64>() {
        Ok(factor) if (1.0..=100.0).contains(&factor) => Ok(factor),
        _ => {
            let what = format!("factor {text:?} of {letter} is not between 1 and 100");
            Err(BadRetryRule::new(step, what))
        }
    }
}

fn parse_time(step: &str, time: &str) -> Result<Duration, BadRetryRule> {
    parse_exim_time(time)
        .ok_or_else(|| BadRetryRule::new(step, format!("{time:?} is not a valid time")))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);
    const HOUR: Duration = Duration::from_secs(3600);

    fn rule(text: &str) -> RetryRule {
        text.parse().unwrap()
    }

    #[test]
    fn default_rules_have_the_expected_intervals() {
        let others = rule(RULE_OTHERS);
        assert_eq!(others.next(Duration::ZERO), Some(15 * MINUTE));
        assert_eq!(others.next(2 * HOUR - MINUTE), Some(15 * MINUTE));
        assert_eq!(others.next(2 * HOUR), Some(30 * MINUTE));
        assert_eq!(others.next(2 * HOUR + 30 * MINUTE), Some(45 * MINUTE));
        assert_eq!(others.next(17 * HOUR), Some(8 * HOUR));
        assert_eq!(others.next(119 * HOUR), Some(HOUR));
        assert_eq!(others.next(120 * HOUR), None);
        assert_eq!(rule(RULE_OURS).next(10 * 24 * HOUR), Some(2 * HOUR));
        assert_eq!(rule("F,5d,5m").expires_after(), 120 * HOUR);
    }

    #[test]
    fn error_names_the_step_and_the_reason() {
        for (text, what) in [
            ("", "no steps"),
            ("F,2h", "number of fields"),
            ("G,2h,15m", "number of fields"),
            ("F,2h,15x", "not a valid time"),
            ("F,2h,15m; F,1h,5m", "later than"),
            ("F,2h,0s", "between 1s and 1d"),
            ("G,2h,15m,0.5", "not between 1 and 100"),
            ("G,2h,15m,nan", "not between 1 and 100"),
            ("F,99999999999999999999w,15m", "not a valid time"),
        ] {
            let error = text.parse::<RetryRule>().unwrap_err().to_string();
            assert!(error.contains(what), "{text}: {error}");
        }
    }

    prop_compose! {
        fn any_rule()(parts in prop::collection::vec((1_u64..500_000, 1_u64..=86_400, 10_u32..40), 1..6)) -> RetryRule {
            let mut until = Duration::ZERO;
            let steps = parts.into_iter().map(|(more, interval, factor)| {
                until += Duration::from_secs(more);
                let factor = f64::from(factor) / 10.0;
                Step { until, interval: Duration::from_secs(interval), factor }
            }).collect();
            RetryRule { steps }
        }
    }

    proptest! {
        #[test]
        fn rule_survives_formatting_and_parsing(rule in any_rule()) {
            prop_assert_eq!(rule.to_string().parse::<RetryRule>().unwrap(), rule);
        }

        /// The attempts of any rule end when the rule ends, and are never too frequent.
        #[test]
        fn attempts_end_on_time(rule in any_rule()) {
            let (mut age, mut attempts) = (Duration::ZERO, 0_u64);
            while let Some(wait) = rule.next(age) {
                prop_assert!(wait >= RETRY_INTERVAL_MIN && wait <= RETRY_INTERVAL_MAX);
                age += wait;
                attempts += 1;
                if attempts > 20_000 { return Ok(()); }
            }
            let end = rule.expires_after();
            prop_assert!(age >= end && age < end + Duration::from_secs(2));
        }

        #[test]
        fn arbitrary_text_is_parsed_or_refused(text in ".{0,80}") {
            let _ = text.parse::<RetryRule>();
        }
    }

    #[test]
    fn patterns_match_the_errors_that_exim_names() {
        let parsed = |word| ErrorPattern::parse(word);
        for name in ErrorPattern::NAMES {
            assert!(parsed(name).is_some(), "{name}");
        }
        for bad in ["", "refused_B", "rcpt_5xx", "rcpt_4", "rcpt_4xxx", "quota_A", "helo_4xx"] {
            assert_eq!(parsed(bad), None, "{bad}");
        }
        let error = |cause, mx| DeliveryError { cause, mx };
        let reply = |to, code, full| error(Cause::Reply { to, code, full }, Some(true));
        for (error, names) in [
            (error(Cause::Refused, Some(false)), &["*", "refused", "refused_A"][..]),
            (error(Cause::Refused, Some(true)), &["*", "refused", "refused_MX"]),
            (
                error(Cause::TimeoutConnect, Some(false)),
                &["*", "timeout_connect", "timeout_connect_A", "timeout", "timeout_A"],
            ),
            (error(Cause::Timeout, None), &["*", "timeout"]),
            (reply(Stage::Rcpt, 452, true), &["*", "quota", "rcpt_4xx", "rcpt_45x", "rcpt_452"]),
            (reply(Stage::Data, 451, false), &["*", "data_4xx", "data_45x"]),
            (error(Cause::Other, None), &["*"]),
        ] {
            let all = ErrorPattern::NAMES.into_iter();
            let all = all.chain(["rcpt_45x", "rcpt_452", "data_45x", "data_452"]);
            let found: Vec<&str> =
                all.filter(|name| parsed(name).unwrap().matches(&error)).collect();
            let mut names = names.to_vec();
            let mut found_sorted = found.clone();
            names.sort_unstable();
            found_sorted.sort_unstable();
            assert_eq!(found_sorted, names, "{error:?}");
        }
    }
}
