//! Bounce processing: VERP addresses, DSN parsing and bounce scores.

use ppsw_mail::{
    AddrSpec,
    message::{delivery_status, header_and_body},
};

use crate::List;

/// Longest local part that servers have to accept (RFC 5321 §4.5.3.1.1).
const LOCAL_PART_BYTES_MAX: usize = 64;

/// Number of days with a bounce after which a member is suspended.
const SCORE_MAX: u32 = 5;

/// Days without a bounce after which earlier ones are forgotten.
const FORGOTTEN_DAYS: u64 = 14;

/// Members that one bounce can name: all recipients of a transaction.
const FAILED_MAX: usize = 100;

/// Returns the VERP return path for a member. `None`: it does not fit into an address.
#[must_use]
pub fn return_path(list: &List<'_>, member: &str) -> Option<String> {
    let (local, domain) = AddrSpec::new(member).parts()?;
    let path = format!("{}-bounces+{local}={domain}", list.name);
    let is_plain =
        path.len() <= LOCAL_PART_BYTES_MAX && !path.contains(['"', ' ']) && path.is_ascii();
    is_plain.then(|| format!("{path}@{}", list.domain))
}

/// Returns the members that a bounce is about. `extra` comes from its address ([`crate::Purpose::Bounces`]). Only permanent
/// failures count. `content` may be cut anywhere in its body.
#[must_use]
pub fn failed_members(extra: &str, content: &[u8]) -> Vec<String> {
    let reports = reported(content);
    if let Some((local, domain)) = extra.rsplit_once('=') {
        // Without a report that says otherwise, a bounce is permanent.
        let is_over = reports.is_empty() || reports.iter().any(|(_, is_permanent)| *is_permanent);
        return if is_over { vec![normal(&format!("{local}@{domain}"))] } else { Vec::new() };
    }
    reports
        .into_iter()
        .filter(|(_, is_permanent)| *is_permanent)
        .map(|(address, _)| address)
        .collect()
}

/// Reads the recipients of a delivery status notification (RFC 3464), and whether they failed permanently.
fn reported(content: &[u8]) -> Vec<(String, bool)> {
    let (header, body) = header_and_body(content);
    let text = delivery_status(header, body).unwrap_or_default().replace("\r\n", "\n");
    let mut found = Vec::new();
    for group in text.split("\n\n") {
        let field = |name: &str| {
            let mut lines = group.lines().filter_map(|line| line.split_once(':'));
            lines
                .find(|(key, _)| key.trim().eq_ignore_ascii_case(name))
                .map(|(_, value)| value.trim())
        };
        let address =
            |value: &str| normal(value.rsplit_once(';').map_or(value, |(_, address)| address));
        let recipient = field("Original-Recipient").or_else(|| field("Final-Recipient"));
        let is_permanent = field("Action")
            .is_some_and(|action| action.eq_ignore_ascii_case("failed"))
            && !field("Status").is_some_and(|status| status.starts_with('4'));
        found.extend(recipient.map(|recipient| (address(recipient), is_permanent)));
    }
    found.truncate(FAILED_MAX);
    found
}

fn normal(address: &str) -> String {
    AddrSpec::new(address.trim().trim_matches(['<', '>'])).key()
}

/// The bounce score of a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Score {
    /// Days with a bounce.
    days: u32,
    /// The last of them, since 1970.
    last: u64,
}

impl Score {
    /// Reads a value of the table `bounces`: `DAYS LAST`.
    pub(crate) fn read(text: &str) -> Self {
        let mut words = text.split_whitespace();
        let days = words.next().and_then(|word| word.parse().ok()).unwrap_or_default();
        Self { days, last: words.next().and_then(|word| word.parse().ok()).unwrap_or_default() }
    }

    /// Returns the value for the table.
    pub(crate) fn to_text(self) -> String {
        format!("{} {}", self.days, self.last)
    }

    /// Counts a bounce. Several on one day count once, because a list can have many messages a day.
    pub(crate) fn after_bounce(self, today: u64) -> Self {
        if self.last == today && self.days > 0 {
            return self;
        }
        let is_recent = self.days > 0 && !self.is_forgotten(today);
        Self { days: if is_recent { self.days.saturating_add(1) } else { 1 }, last: today }
    }

    /// Checks if the member has reached the bounce threshold.
    pub(crate) fn is_too_high(self) -> bool {
        self.days >= SCORE_MAX
    }

    /// Checks if the score has expired.
    pub(crate) fn is_forgotten(self, today: u64) -> bool {
        self.last.saturating_add(FORGOTTEN_DAYS) < today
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
        assert_eq!(failed_members("anna.b=x-y.example", b""), ["anna.b@x-y.example"]);
        assert!(failed_members("", b"Subject: out of office\r\n\r\nx\r\n").is_empty());
    }

    #[test]
    fn reports_name_members_that_failed_for_good() {
        let report = |action: &str, status: &str| {
            format!(
                "From: <>\r\nMIME-Version: 1.0\r\nContent-Type: multipart/report; report-type=delivery-status; boundary=x\r\n\r\n\
                 --x\r\n\r\nsorry\r\n--x\r\nContent-Type: message/delivery-status\r\n\r\nReporting-MTA: dns; m\r\n\r\n\
                 Final-Recipient: rfc822; Anna@X.example\r\nAction: {action}\r\nStatus: {status}\r\n\r\n\
                 Original-Recipient: rfc822;ben@y.example\r\nFinal-Recipient: rfc822; b2@y.example\r\nAction: failed\r\n\
                 Status: 5.1.1\r\n\r\n--x--\r\n"
            )
        };
        let failed = |extra: &str, action: &str, status: &str| {
            failed_members(extra, report(action, status).as_bytes())
        };
        assert_eq!(failed("", "failed", "5.1.1"), ["anna@x.example", "ben@y.example"]);
        assert_eq!(failed("", "delayed", "4.4.1"), ["ben@y.example"]);
        assert_eq!(failed("anna=x.example", "failed", "5.1.1"), ["anna@x.example"]);
        let late = report("delayed", "4.4.1").replace("Action: failed", "Action: delayed");
        assert!(failed_members("anna=x.example", late.as_bytes()).is_empty());
    }

    #[test]
    fn cut_or_enclosed_reports_name_nobody_else() {
        let header = "Content-Type: multipart/report; boundary=x\r\n\r\n";
        let body = "--x\r\nContent-Type: message/delivery-status\r\n\r\nReporting-MTA: dns; m\r\n\r\n\
                    Action: failed\r\nFinal-Recipient: rfc822; anna@x.example.org\r\n\r\n--x--\r\n";
        let complete = body.find(".org\r\n").unwrap() + 6;
        for length in 0..=body.len() {
            let failed = failed_members("", format!("{header}{}", &body[..length]).as_bytes());
            assert_eq!(
                failed,
                ["anna@x.example.org"][..usize::from(length >= complete)],
                "{length}"
            );
        }
        let enclosed = format!("Content-Type: message/rfc822\r\n\r\n{header}{body}");
        assert!(failed_members("", enclosed.as_bytes()).is_empty());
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
