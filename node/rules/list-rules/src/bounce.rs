//! Tells reports of failed deliveries from the other mail that comes to a return path, such as
//! out-of-office replies and warnings of delay.
//!
//! A standard delivery status notification is read field by field. Anything else is searched for
//! the phrases that mail servers use. Either way, a failure counts only if the address is to blame.
//! The member is known from the return path if that encodes them as `LOCAL=DOMAIN` (VERP), and
//! otherwise from the report.

use ppsw_mail::{
    AddrSpec,
    message::{Authors, Status, delivery_status, field_texts, first_text, header_and_body},
    smtp::scope::{Step, classify},
};

use crate::automatic::has_responder_prefix;

/// The most members that one bounce can name, which is all recipients of a transaction.
const FAILED_MAX: usize = 100;

/// How many lines of a report in free text are searched.
const LINES_MAX: usize = 200;

/// Local parts from which mail servers write, without punctuation.
const MAIL_SYSTEMS: [&str; 5] =
    ["mailerdaemon", "maildaemon", "postmaster", "mdaemon", "maildelivery"];

/// Signs of a warning in a subject, and in a text.
const DELAY_TITLES: [&str; 4] = ["warning", "delay", "deferred", "still being"];
const DELAY_PHRASES: [&str; 9] = [
    "warning only",
    "only a warning",
    "not yet been delivered",
    "not been delivered yet",
    "has been delayed",
    "will be retried",
    "will retry",
    "will keep trying",
    "attempts will continue",
];

/// Signs of a failure, in a subject or a text.
const FAILURE_PHRASES: [&str; 20] = [
    "undeliver",
    "unzustellbar",
    "non remis",
    "returned mail",
    "failure notice",
    "delivery fail",
    "delivery has failed",
    "(failure)",
    "permanent error",
    "permanent fatal error",
    "failed permanently",
    "not be delivered",
    "n't be delivered",
    "unable to deliver",
    "able to deliver your message",
    "user unknown",
    "unknown user",
    "no such user",
    "does not exist",
    "mailbox is full",
];

/// The meaning of a message that has come to a return path.
enum Finding {
    /// It reports no failure, or none for which an address is to blame.
    NoBounce,
    /// These addresses have bounced. A report in free text may name none clearly.
    Bounce(Vec<String>),
}

/// One recipient in a delivery status notification.
struct ReportedRecipient {
    address: String,
    /// Set if the delivery has failed for good.
    failure: Option<ReportedFailure>,
}

/// The reason that a report gives for a failure.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReportedFailure {
    pub status: Option<Status>,
    /// The reply of the server that has refused the message, or empty.
    pub reply: String,
    /// The address that has failed, if the report has a field for it. It may lie behind an alias.
    pub final_recipient: Option<String>,
}

/// Checks if an address is one from which mail servers send their reports.
#[must_use]
pub fn is_from_mail_system(sender: &str) -> bool {
    let local = AddrSpec::new(sender).local().to_ascii_lowercase().replace(['-', '_', '.'], "");
    sender.is_empty() || MAIL_SYSTEMS.contains(&local.as_str())
}

/// Returns the members to whom a delivery has failed, according to a message from a mail server.
/// `verp_member` comes from its address ([`crate::Purpose::Bounces`]). `content` may be cut
/// anywhere in its body.
#[must_use]
pub fn failed_members(verp_member: &str, content: &[u8]) -> Vec<String> {
    let Finding::Bounce(mut failed) = read_report(content) else { return Vec::new() };

    // The VERP address takes precedence, because the report may name an address to which the
    // member forwards.
    if let Some((local, domain)) = verp_member.rsplit_once('=') {
        return vec![normalise(&format!("{local}@{domain}"))];
    }
    failed.truncate(FAILED_MAX);
    failed
}

/// Returns the first failure in a message from a mail server, whoever is to blame for it. `content`
/// may be cut anywhere in its body.
#[must_use]
pub fn reported_failure(content: &[u8]) -> Option<ReportedFailure> {
    let (header, body) = header_and_body(content);
    let reports = read_status_report(header, body);
    if !reports.is_empty() {
        return reports.into_iter().find_map(|report| report.failure);
    }
    let text = first_text(header, body).to_lowercase();
    let lines = own_lines(&text);
    if field_texts(header, "X-Failed-Recipients").is_empty() && !is_failure_notice(header, &lines) {
        return None;
    }
    // qmail gives its own reasons without a reply code, as in `No mailbox here. (#5.1.1)`.
    let own_reason = || lines.iter().find(|line| line.contains("(#")).map(|it| (*it).to_owned());
    let reply = quoted_reply(&lines).or_else(own_reason).unwrap_or_default();
    Some(ReportedFailure { status: Status::find(&reply), reply, final_recipient: None })
}

/// Reads a message as a delivery status notification, or else as free text.
fn read_report(content: &[u8]) -> Finding {
    let (header, body) = header_and_body(content);
    let reports = read_status_report(header, body);
    if reports.is_empty() {
        return read_free_text(header, body);
    }
    let bounced = reports.into_iter().filter(|report| {
        report.failure.as_ref().is_some_and(|it| blames_the_address(it.status, &it.reply))
    });
    let failed: Vec<String> = bounced.map(|report| report.address).collect();
    if failed.is_empty() { Finding::NoBounce } else { Finding::Bounce(failed) }
}

/// Reads the recipients of a delivery status notification (RFC 3464).
fn read_status_report(header: &[u8], body: &[u8]) -> Vec<ReportedRecipient> {
    let text = delivery_status(header, body).unwrap_or_default().replace("\r\n", "\n");
    let mut found = Vec::new();
    for group in text.split("\n\n") {
        let group = group.replace("\n ", " ").replace("\n\t", " ");
        found.extend(reported_recipient(&group));
    }
    found
}

/// Reads one group of unfolded fields. Returns `None` if it is not about a recipient.
fn reported_recipient(group: &str) -> Option<ReportedRecipient> {
    let recipient =
        field(group, "Original-Recipient").or_else(|| field(group, "Final-Recipient"))?;

    // Many reports have a general status, and the precise one in the reply.
    let reply = field(group, "Diagnostic-Code").unwrap_or_default();
    let status =
        Status::find(reply).or_else(|| first_word(group, "Status").and_then(Status::parse));

    // A server that gives up after temporary failures reports `failed` with a status of class 4.
    let has_failed =
        first_word(group, "Action").is_some_and(|action| action.eq_ignore_ascii_case("failed"));
    let final_recipient = field(group, "Final-Recipient").map(typed_address);
    let failure =
        has_failed.then(|| ReportedFailure { status, reply: reply.to_owned(), final_recipient });
    Some(ReportedRecipient { address: typed_address(recipient), failure })
}

/// Returns the address in a value such as `rfc822; anna@example.org`.
fn typed_address(value: &str) -> String {
    normalise(value.rsplit_once(';').map_or(value, |(_, address)| address))
}

fn field<'a>(group: &'a str, name: &str) -> Option<&'a str> {
    let mut fields = group.lines().filter_map(|line| line.split_once(':'));
    let (_, value) = fields.find(|(key, _)| key.trim().eq_ignore_ascii_case(name))?;
    Some(value.trim())
}

fn first_word<'a>(group: &'a str, name: &str) -> Option<&'a str> {
    field(group, name)?.split([' ', '\t', '(']).next()
}

/// Checks if a failure is about the address, and not about the post, its author or our servers.
/// Otherwise an author or a blocklist could have members suspended whose addresses work.
fn blames_the_address(status: Option<Status>, reply: &str) -> bool {
    // The failure is classified as if it were a permanent refusal of `RCPT TO`.
    classify(Step::Rcpt, 550, status, reply).scope.is_about_address()
}

/// Reads a report in free text, up to the message that it returns.
fn read_free_text(header: &[u8], body: &[u8]) -> Finding {
    let text = first_text(header, body).to_lowercase();
    let lines = own_lines(&text);
    if let Some(reply) = quoted_reply(&lines)
        && !blames_the_address(Status::find(&reply), &reply)
    {
        return Finding::NoBounce;
    }

    let listed = field_texts(header, "X-Failed-Recipients");
    if !listed.is_empty() {
        let addresses = listed.iter().flat_map(|value| value.split(','));
        return Finding::Bounce(addresses.map(normalise).collect());
    }

    if !is_failure_notice(header, &lines) {
        return Finding::NoBounce;
    }

    // qmail and Postfix begin a line with each address.
    let named = lines.iter().filter_map(|line| line.strip_prefix('<')?.split_once(">:"));
    Finding::Bounce(named.map(|(address, _)| normalise(address)).collect())
}

/// Returns the lines of a report that precede the message that it returns.
fn own_lines(text: &str) -> Vec<&str> {
    let lines = text.lines().take(LINES_MAX).map(str::trim);
    lines.take_while(|line| !begins_returned_message(line)).collect()
}

/// Whether a mail server has written these lines about a failure.
fn is_failure_notice(header: &[u8], lines: &[&str]) -> bool {
    let subject = field_texts(header, "Subject").pop().unwrap_or_default().to_lowercase();
    let is_person = Authors::of(header).addresses().iter().any(|from| !is_from_mail_system(from));
    !is_person && !has_responder_prefix(&subject) && describes_failure(&subject, lines)
}

/// Whether a subject and text, in lower case, speak of a failure and not of a mere delay.
fn describes_failure(subject: &str, lines: &[&str]) -> bool {
    // The subject of the post may follow the colon.
    let title = subject.split(':').next().unwrap_or_default();
    let text = lines.join(" ");
    let is_warning = contains_any(title, &DELAY_TITLES) || contains_any(&text, &DELAY_PHRASES);
    let has_failed = contains_any(title, &FAILURE_PHRASES) || contains_any(&text, &FAILURE_PHRASES);
    has_failed && !is_warning
}

fn begins_returned_message(line: &str) -> bool {
    line.starts_with("received:") || line.starts_with("return-path:")
}

fn contains_any(text: &str, phrases: &[&str]) -> bool {
    phrases.iter().any(|phrase| text.contains(phrase))
}

/// Finds the first SMTP reply in a text: from a code such as `550` to the end of its paragraph.
fn quoted_reply(lines: &[&str]) -> Option<String> {
    for paragraph in lines.split(|line| line.is_empty()) {
        let words = paragraph.iter().flat_map(|line| line.split(' '));
        let reply: Vec<&str> = words.skip_while(|word| !is_failure_code(word)).collect();
        if !reply.is_empty() {
            // In a reply of several lines, a hyphen follows the code, as in `550-5.1.1`.
            return Some(reply.join(" ").replacen('-', " ", 1));
        }
    }
    None
}

fn is_failure_code(word: &str) -> bool {
    let digits = word.split('-').next().unwrap_or_default();
    digits.parse().is_ok_and(|code: u16| matches!(code, 421 | 450..=455 | 550..=557))
}

fn normalise(address: &str) -> String {
    AddrSpec::new(address.trim().trim_matches(['<', '>'])).key()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_failures_count_among_texts() {
        let daemon = "From: Mailer-Daemon@x.example\r\nAuto-Submitted: auto-replied";
        for (fields, subject, text, counts) in [
            (daemon, "failure notice", "<anna@x.example>:\r\nNo mailbox here.", true),
            (daemon, "Undeliverable: a warning", "Sorry.", true),
            ("From: <>", "Your mail", "It could not be\r\ndelivered.", true),
            ("From: a@x.example\r\nX-Failed-Recipients: anna@x.example", "", "", true),
            (daemon, "Returned mail", "Sorry.\r\nReceived: by x\r\n\r\nIt has been delayed.", true),
            (daemon, "failure notice", "It said: 554 Blocked using a list.", false),
            (daemon, "failure notice", "It said: 550-5.1.1 Who?\r\n\r\nIs it spam?", true),
            (daemon, "Warning: could not send message", "It could not be delivered.", false),
            (daemon, "Your mail", "It could not be delivered. We will keep trying.", false),
            (daemon, "Delivered: undeliverable parcels", "It has arrived.", false),
            (daemon, "Automatic reply: tea", "Parcels cannot be delivered.", false),
            ("From: anna@x.example", "Away", "My mailbox is full.", false),
            ("To: a@x.example", "", "", false),
        ] {
            let content = format!("{fields}\r\nSubject: {subject}\r\n\r\n{text}\r\n");
            let failed = failed_members("anna=x.example", content.as_bytes());
            assert_eq!(failed, ["anna@x.example"][..usize::from(counts)], "{content}");
        }
        let qmail = b"Subject: failure notice\r\n\r\n<Ben@y.example>:\r\nNo mailbox.\r\n";
        assert_eq!(failed_members("", qmail), ["ben@y.example"]);
        assert!(is_from_mail_system("") && is_from_mail_system("MAILER-DAEMON@x.example"));
        assert!(!is_from_mail_system("anna@x.example"));
    }

    #[test]
    fn qmail_reports_its_own_reason_or_that_of_a_server() {
        let status = |text: &str| {
            let content = format!("Subject: failure notice\r\n\r\n<b@y.example>:\r\n{text}\r\n");
            reported_failure(content.as_bytes()).unwrap().status.map(|it| it.to_string())
        };
        assert_eq!(status("Sorry, no mailbox here by that name. (#5.1.1)").unwrap(), "5.1.1");
        assert_eq!(status("Remote host said: 552 5.2.2 Full (#5.1.1)").unwrap(), "5.2.2");
        assert_eq!(status("Sorry.\r\n\r\nReturn-Path: <>\r\n\r\nNo such user. (#5.1.1)"), None);
    }

    #[test]
    fn reports_name_members_that_have_failed() {
        let report = |action: &str, status: &str| {
            format!(
                "From: <>\r\nMIME-Version: 1.0\r\nContent-Type: multipart/report; report-type=delivery-status; boundary=x\r\n\r\n\
                 --x\r\n\r\nsorry\r\n--x\r\nContent-Type: message/delivery-status\r\n\r\nReporting-MTA: dns; m\r\n\r\n\
                 Final-Recipient: rfc822; Anna@X.example\r\nAction: {action}\r\nStatus: {status}\r\n\r\n\
                 Original-Recipient: rfc822;ben@y.example\r\nFinal-Recipient: rfc822; b2@y.example\r\nAction: failed\r\n\
                 Status: 5.1.1\r\n\r\n--x--\r\n"
            )
        };
        let failed = |verp_member: &str, action: &str, status: &str| {
            failed_members(verp_member, report(action, status).as_bytes())
        };
        assert_eq!(failed("", "failed", "5.1.1"), ["anna@x.example", "ben@y.example"]);
        assert_eq!(failed("", "delayed", "4.4.1"), ["ben@y.example"]);
        assert_eq!(failed("anna=x.example", "failed", "5.1.1"), ["anna@x.example"]);
        assert_eq!(failed("", "failed", "4.4.7"), ["anna@x.example", "ben@y.example"]);
        for status in ["5.7.26", "5.7.509", "5.7.606", "5.7.1", "5.3.4 (too large)", "5.6.0"] {
            assert_eq!(failed("", "failed", status), ["ben@y.example"], "{status}");
        }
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
}
