//! The report to one domain about one day, as JSON (RFC 8460 §4) and as a message (§5.3).

use std::collections::BTreeMap;

use bytes::Bytes;
use ppsw_base::{Envelope, MessageId, TlsDemand, UnixMs};
use ppsw_mail::{
    AddrSpec,
    message::{OwnMessage, date::rfc3339},
};
use serde_json::{Value, json};

use super::{DAY_MS, Subject, TlsResultType};
use crate::reports::attachment;

/// The policy of a domain, as the report quotes it.
#[derive(Clone, Debug, Default)]
pub(super) struct Policy {
    pub(super) text: Vec<String>,
    pub(super) hosts: Vec<String>,
}

/// The contents of the report about one domain and one day.
pub(super) struct Report<'a> {
    pub(super) domain: &'a str,
    /// In days since 1970.
    pub(super) day: u64,
    /// Address of the postmasters here.
    pub(super) from: &'a str,
    /// The number of sessions for each host and result. An empty result is a success.
    pub(super) sessions: &'a [(Subject, u32)],
    pub(super) dane: Policy,
    /// `None`: the domain has no MTA-STS policy, or it is not available.
    pub(super) sts: Option<Policy>,
}

/// The types of policies by which a report groups sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PolicyType {
    Tlsa,
    Sts,
    None,
}

impl Report<'_> {
    fn submitter(&self) -> &str {
        AddrSpec::new(self.from).parts_or(self.from).1
    }

    /// Returns the report's ID. It is the same on every node, so that receivers can recognise a
    /// duplicate.
    fn id(&self) -> String {
        format!("{}.{}@{}", self.day, self.domain, self.submitter())
    }

    /// Returns the type under which sessions are reported. A failure to get the MTA-STS policy
    /// belongs under `sts`, although there is no policy to quote.
    fn policy_type(&self, subject: &Subject) -> PolicyType {
        let is_unavailable =
            TlsResultType::WITHOUT_POLICY.iter().any(|it| it.name() == subject.result);
        if subject.dane {
            PolicyType::Tlsa
        } else if self.sts.is_some() || is_unavailable {
            PolicyType::Sts
        } else {
            PolicyType::None
        }
    }

    fn json(&self) -> Value {
        let empty = Policy::default();
        let types = [
            (PolicyType::Tlsa, "tlsa", &self.dane),
            (PolicyType::Sts, "sts", self.sts.as_ref().unwrap_or(&empty)),
            (PolicyType::None, "no-policy-found", &empty),
        ];
        let mut policies = Vec::new();
        for (kind, name, policy) in types {
            if let Some(summary) = self.policy_json(kind, name, policy) {
                policies.push(summary);
            }
        }
        let begin = self.day * DAY_MS;
        json!({
            "organization-name": self.submitter(),
            "date-range": {
                "start-datetime": rfc3339(UnixMs(begin)),
                "end-datetime": rfc3339(UnixMs(begin + DAY_MS - 1_000)),
            },
            "contact-info": self.from,
            "report-id": self.id(),
            "policies": policies,
        })
    }

    /// Sums up the sessions under one type of policy. Returns `None` if there were none.
    fn policy_json(&self, kind: PolicyType, name: &str, policy: &Policy) -> Option<Value> {
        let mut successes = 0_u32;
        let mut failures = BTreeMap::new();
        for (subject, count) in self.sessions {
            if self.policy_type(subject) != kind {
                continue;
            }
            if subject.result.is_empty() {
                successes = successes.saturating_add(*count);
            } else {
                let sum = failures.entry((&subject.result, &subject.host)).or_insert(0_u32);
                *sum = sum.saturating_add(*count);
            }
        }
        let failed: u64 = failures.values().copied().map(u64::from).sum();
        if successes == 0 && failed == 0 {
            return None;
        }

        let mut details = Vec::with_capacity(failures.len());
        for ((result, host), count) in failures {
            let mut detail = json!({ "result-type": result, "failed-session-count": count });
            if !host.is_empty() {
                detail["receiving-mx-hostname"] = json!(host);
            }
            details.push(detail);
        }
        Some(json!({
            "policy": {
                "policy-type": name,
                "policy-string": policy.text,
                "policy-domain": self.domain,
                "mx-host": policy.hosts,
            },
            "summary": {
                "total-successful-session-count": successes,
                "total-failure-session-count": failed,
            },
            "failure-details": details,
        }))
    }

    /// Returns the report in the form in which it is sent.
    pub(super) fn compressed(&self) -> Vec<u8> {
        attachment::gzip(&self.json().to_string())
    }

    pub(super) fn to_message(&self, to: &str, id: MessageId, now: UnixMs) -> (Envelope, Bytes) {
        let domain = self.domain;
        let submitter = self.submitter();
        let report = self.id();
        let begin = self.day * DAY_MS / 1_000;
        let file_name =
            format!("{submitter}!{domain}!{begin}!{}.json.gz", begin + DAY_MS / 1_000 - 1);
        let boundary = format!("report-{id}");
        let subject =
            &format!("Report Domain: {domain} Submitter: {submitter} Report-ID: <{report}>");
        let from = ("", self.from);
        let message =
            OwnMessage { id, now, host_name: submitter, from, to, reply_to: None, subject };

        let kind = "multipart/report; report-type=\"tlsrpt\";";
        let mut text = message
            .header()
            .field("TLS-Report-Domain", domain)
            .field("TLS-Report-Submitter", submitter)
            .field("TLS-Required", "No")
            .field("Auto-Submitted", "auto-generated")
            .field("MIME-Version", "1.0")
            .items("Content-Type", &[kind, &format!("boundary=\"{boundary}\"")])
            .finish();
        let explanation =
            format!("This is a report about TLS with the mail servers of {domain} (RFC 8460).\r\n");
        text += &attachment::multipart_body(
            &boundary,
            &explanation,
            ("application/tlsrpt+gzip", &file_name),
            &self.compressed(),
        );
        // A report must arrive although TLS fails (RFC 8460 §5.3).
        let envelope = Envelope { tls: TlsDemand::Optional, ..message.envelope(text.as_bytes()) };
        (envelope, Bytes::from(text))
    }
}

/// Returns where a domain wants its reports, from the TXT records of `_smtp._tls.DOMAIN` (RFC 8460
/// §3). The result is empty unless exactly one of the records is a TLSRPT record.
pub(super) fn report_addresses(records: &[String]) -> Vec<String> {
    let mut policies = records.iter().filter(|record| is_tlsrpt_record(record));
    let Some(record) = policies.next() else { return Vec::new() };
    if policies.next().is_some() {
        return Vec::new();
    }
    let uris = record.split(';').find_map(|field| field.trim().strip_prefix("rua="));
    uris.unwrap_or_default().split(',').map(|uri| uri.trim().to_owned()).collect()
}

fn is_tlsrpt_record(record: &str) -> bool {
    record.split(';').next().is_some_and(|version| version.trim() == "v=TLSRPTv1")
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use flate2::read::GzDecoder;
    use mail_parser::MessageParser;

    use super::*;

    #[test]
    fn report_is_readable() {
        let session = |dane, result: &str, count| {
            let domain = "a.example".to_owned();
            let host = "mx.a.example".to_owned();
            (Subject { day: 20_000, domain, host, dane, result: result.to_owned() }, count)
        };
        let policy = Policy { text: vec!["x".to_owned()], hosts: Vec::new() };
        let report = Report {
            domain: "a.example",
            day: 20_000,
            from: "tls@b.example",
            sessions: &[session(false, "", 7), session(false, "certificate-expired", 2)],
            dane: policy.clone(),
            sts: Some(policy),
        };
        let id = MessageId { second: 1_795_464_000, counter: 2, node: 1 };
        let (envelope, text) = report.to_message("r@a.example", id, UnixMs(1_795_464_000_000));
        assert_eq!((&*envelope.sender, envelope.tls), ("", TlsDemand::Optional));
        let message = MessageParser::default().parse(&text).unwrap();
        let subject =
            "Report Domain: a.example Submitter: b.example Report-ID: <20000.a.example@b.example>";
        assert_eq!(message.subject(), Some(subject));
        let attached = message.attachments().next().unwrap();
        let name = "b.example!a.example!1728000000!1728086399.json.gz";
        assert_eq!(attached.attachment_name(), Some(name));
        let mut json = String::new();
        GzDecoder::new(&*attached.decoded()).read_to_string(&mut json).unwrap();
        let json: Value = serde_json::from_str(&json).unwrap();
        assert_eq!(json["date-range"]["start-datetime"], "2024-10-04T00:00:00.000Z");
        let policies = json["policies"].as_array().unwrap();
        assert_eq!((policies.len(), &policies[0]["policy"]["policy-type"]), (1, &json!("sts")));
        let summary = &policies[0]["summary"];
        assert_eq!(summary["total-successful-session-count"], 7);
        assert_eq!(summary["total-failure-session-count"], 2);
        assert_eq!(policies[0]["failure-details"][0]["result-type"], "certificate-expired");

        let mut unfetched = session(false, TlsResultType::StsFetch.name(), 7);
        unfetched.0.host.clear();
        let sessions = &[session(false, "", 7), unfetched];
        let json = Report { sessions, sts: None, ..report }.json();
        let [sts, none] = [&json["policies"][0], &json["policies"][1]];
        assert_eq!(sts["policy"]["policy-type"], "sts");
        let detail = json!({ "result-type": "sts-policy-fetch-error", "failed-session-count": 7 });
        assert_eq!(sts["failure-details"], json!([detail]));
        assert_eq!(none["policy"]["policy-type"], "no-policy-found");
    }

    #[test]
    fn destinations_are_read() {
        let of = |record: &str| report_addresses(&[record.to_owned()]);
        let all = of("v=TLSRPTv1; rua=mailto:a@b.example, https://b.example/tls");
        assert_eq!(all, ["mailto:a@b.example", "https://b.example/tls"]);
        assert!(of("v=TLSRPTv2; rua=mailto:a@b.example").is_empty());
        assert!(
            report_addresses(&vec!["v=TLSRPTv1; rua=mailto:a@b.example".to_owned(); 2]).is_empty()
        );
    }
}
