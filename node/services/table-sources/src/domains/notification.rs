//! Notifications to the managers of a domain. They go to its `postmaster`, which every domain must
//! have.

use std::fmt::Write as _;

use bytes::Bytes;
use ppsw_base::{Envelope, MessageId, UnixMs};
use ppsw_mail::message::{OwnMessage, bounce::wrap, plain, rfc5322_date};
use ppsw_policy::Options;
use ppsw_proto::control as pb;

use super::audit::Audit;

/// Name of the sender of notifications to managers.
const FROM: &str = "Managed mail domains";

/// A message to the postmaster of `domain`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Notification {
    /// Name of the sender.
    pub(crate) from: &'static str,
    pub(crate) domain: String,
    pub(crate) subject: String,
    pub(crate) body: String,
}

/// The settings, message ID and time that turn a notification into a message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Writer<'a> {
    pub(crate) options: &'a Options,
    /// Name of this machine.
    pub(crate) host_name: &'a str,
    pub(crate) id: MessageId,
    pub(crate) now: UnixMs,
}

impl Notification {
    /// Reports that the file of a domain cannot be fetched or used.
    pub(crate) fn of_problem(domain: &pb::HttpsDomain, problem: &pb::Problem) -> Self {
        let name = &domain.domain;
        let mut body = format!(
            "The aliases of the mail domain {name} are fetched from\r\n\r\n    {}\r\n\r\n\
             The last fetch, on {},\r\nfailed:\r\n\r\n",
            plain(&domain.url),
            rfc5322_date(UnixMs(domain.fetched_ms)),
        );
        body.push_str(&indented(&problem.text));

        let last_success = match domain.succeeded_ms {
            0 => "No file has been fetched successfully yet.".to_owned(),
            succeeded => {
                format!("The last successful fetch was on {}.", rfc5322_date(UnixMs(succeeded)))
            }
        };
        let consequence =
            format!("Mail is delivered with the aliases from before the problem. {last_success}");
        let outlook = format!(
            "The next fetch is on {}. You will get a daily reminder until the problem is fixed, and \
             immediate notice of any new problem. A corrected file becomes active without further notice.",
            rfc5322_date(UnixMs(domain.next_due_ms))
        );
        let _ = write!(body, "\r\n{}\r\n{}", wrap(&consequence, "", ""), wrap(&outlook, "", ""));

        Self {
            from: FROM,
            domain: name.clone(),
            subject: format!(
                "Mail domain {name}: the aliases file cannot be used ({})",
                problem.kind
            ),
            body,
        }
    }

    /// Reports the result of a detailed check. Returns `None` if there is nothing to report.
    pub(crate) fn of_report(
        name: &str,
        audit: &Audit,
        https: Option<&pb::HttpsDomain>,
    ) -> Option<Self> {
        let problem = https.and_then(|domain| domain.problem.as_ref());
        let remarks = https.and_then(|domain| domain.live.as_ref()).map(|live| &live.remarks[..]);
        let remarks = remarks.unwrap_or_default();
        if audit.warnings.is_empty() && remarks.is_empty() && problem.is_none() {
            return None;
        }

        let mut body = format!(
            "This is a detailed check of the mail domain {name}, which has {} aliases.\r\n",
            audit.aliases
        );
        if let Some(problem) = problem
            && let Some(domain) = https
        {
            let _ = write!(
                body,
                "\r\nThe file at {} cannot be used:\r\n\r\n{}",
                plain(&domain.url),
                indented(&problem.text)
            );
        }
        if !audit.warnings.is_empty() {
            body.push_str("\r\nWarnings for the active aliases:\r\n\r\n");
            body.push_str(&indented(&audit.warnings.join("\n")));
        }
        if !remarks.is_empty() {
            body.push_str("\r\nWarnings for the fetched file:\r\n\r\n");
            body.push_str(&indented(&remarks.join("\n")));
        }
        if !audit.incomplete.is_empty() {
            body.push_str("\r\nThe check is incomplete:\r\n\r\n");
            body.push_str(&indented(&audit.incomplete.join("\n")));
        }

        let footer = "Mail is still delivered where possible. The managers of a domain whose aliases are fetched receive this report \
                   once a month, if there are warnings.";
        let _ = write!(body, "\r\n{}", wrap(footer, "", ""));
        Some(Self {
            from: FROM,
            domain: name.to_owned(),
            subject: format!("Mail domain {name}: report"),
            body,
        })
    }

    /// Creates the envelope and the content.
    ///
    /// If the message cannot be delivered, the bounce goes to the administrators of this system. A
    /// bounce of that bounce goes to nobody, so nothing loops.
    pub(crate) fn to_message(&self, writer: &Writer<'_>) -> (Envelope, Bytes) {
        let Writer { options, host_name, id, now } = *writer;
        let postmaster = format!("postmaster@{}", options.qualify_domain);
        let from_address = options.errors_reply_to.as_deref().unwrap_or(&postmaster);
        let message = OwnMessage {
            id,
            now,
            host_name,
            from: (self.from, from_address),
            to: &format!("postmaster@{}", self.domain),
            reply_to: None,
            subject: &self.subject,
        };

        let (envelope, content) = message.with_text(&self.body);
        let sender = options.errors_reply_to.clone().unwrap_or_default();
        (Envelope { sender, ..envelope }, Bytes::from(content))
    }
}

/// Indents a text, and wraps each of its lines separately.
fn indented(text: &str) -> String {
    text.lines().map(|line| wrap(&plain(line), "    ", "      ")).collect()
}

#[cfg(test)]
mod tests {
    use mail_parser::MessageParser;

    use super::*;
    use crate::domains::review::problem;
    use crate::domains::tests::loaded;

    fn https() -> pb::HttpsDomain {
        pb::HttpsDomain {
            domain: "botolph.cam.ac.uk".to_owned(),
            url: "https://www.botolph.cam.ac.uk/aliases".to_owned(),
            user: "ppsw".to_owned(),
            sealed_password: b"sealed".as_slice().into(),
            fetched_ms: 1_795_464_000_000,
            next_due_ms: 1_795_467_600_000,
            ..pb::HttpsDomain::default()
        }
    }

    fn written(notification: &Notification) -> (Envelope, String) {
        let configuration = loaded();
        let writer = Writer {
            options: configuration.options(),
            host_name: "node-1",
            id: MessageId { second: 1_795_464_000, counter: 2, node: 1 },
            now: UnixMs(1_795_464_000_000),
        };
        let (envelope, bytes) = notification.to_message(&writer);
        (envelope, String::from_utf8(bytes.to_vec()).unwrap())
    }

    #[test]
    fn problem_is_described_with_its_details() {
        let long = format!("line 9: {}\u{1b}[2J\r\nBcc: x@example.org", "é".repeat(1_500));
        let problem = problem("unparsable", "", format!("line 3: expected alias:address\n{long}"));
        let notification = Notification::of_problem(&https(), &problem);
        let (envelope, text) = written(&notification);
        println!("{text}");
        assert_eq!(envelope.recipients[0].address, "postmaster@botolph.cam.ac.uk");
        assert_eq!(envelope.sender, "postmaster@cam.ac.uk");
        assert!(envelope.eight_bit);
        let message = MessageParser::default().parse(text.as_bytes()).unwrap();
        assert_eq!(
            message.headers().get("Auto-Submitted").unwrap().raw_value().trim_ascii(),
            b"auto-generated"
        );
        assert_eq!(message.bcc(), None);
        let subject = message.subject().unwrap();
        assert_eq!(
            subject,
            "Mail domain botolph.cam.ac.uk: the aliases file cannot be used (unparsable)"
        );
        // Undo the wrapping of lines.
        let body = message.body_text(0).unwrap().replace("\r\n", " ").replace('\n', " ");
        for expected in [
            "https://www.botolph.cam.ac.uk/aliases",
            "line 3: expected alias:address",
            "No file has been fetched",
            "Mail is delivered with the aliases from before the problem",
        ] {
            assert!(body.contains(expected), "{expected}: {body}");
        }
        assert!(!text.contains('\u{1b}') && !text.contains("sealed"));
        assert!(text.split("\r\n").all(|line| line.len() < 998 && !line.contains(['\r', '\n'])));
    }

    #[test]
    fn report_is_complete_or_not_sent() {
        let name = "botolph.cam.ac.uk";
        let mut audit = Audit { aliases: 4, ..Audit::default() };
        let mut domain = https();
        assert_eq!(Notification::of_report(name, &audit, Some(&domain)), None);
        audit.incomplete.push("DNS gave no answer".to_owned());
        assert_eq!(
            Notification::of_report(name, &audit, None),
            None,
            "nothing that managers can do"
        );
        audit.warnings.push("x: loops (a → b)".to_owned());
        domain.problem = Some(problem("status", "", "the server answered 500".to_owned()));
        let remarks = vec!["line 7: x is in line 1 already".to_owned()];
        domain.live = Some(pb::LiveFile { remarks, ..pb::LiveFile::default() });
        let notification = Notification::of_report(name, &audit, Some(&domain)).unwrap();
        let (_, text) = written(&notification);
        println!("{text}");
        for expected in [
            "Subject: Mail domain botolph.cam.ac.uk: report\r\n",
            "which has 4 aliases",
            "    the server answered 500\r\n",
            "    x: loops (a → b)\r\n",
            "    line 7: x is in line 1 already\r\n",
            "    DNS gave no answer\r\n",
        ] {
            assert!(text.contains(expected), "{expected}: {text}");
        }
        domain.problem = None;
        audit.warnings.clear();
        assert!(Notification::of_report(name, &audit, Some(&domain)).is_some(), "duplicates alone");
    }
}
