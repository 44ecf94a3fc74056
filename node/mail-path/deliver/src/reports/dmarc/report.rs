//! The report about one domain and one day, as XML and as a message.
//!
//! It has the elements of RFC 7489, Appendix C, which every reader knows. `np` and `testing` are
//! from RFC 9990, and appear only for domains that use these tags.

use bytes::Bytes;
use maud::html;
use ppsw_base::{Envelope, MessageId, UnixMs};
use ppsw_mail::{AddrSpec, message::OwnMessage};
use ppsw_sender_auth::dmarc::Published;
use ppsw_sign_and_verify::verify::Row;
use ppsw_soft_state::daily::DAY_MS;

use crate::reports::attachment;

pub(super) struct Report<'a> {
    /// The address from which the report is sent.
    pub(super) from: &'a str,
    /// In days since 1970.
    pub(super) day: u64,
    pub(super) published: Published,
    pub(super) records: Vec<Record>,
}

/// Messages with the same results.
pub(super) struct Record {
    /// The IP address that has sent the messages.
    pub(super) source: String,
    /// The domain in their `From` field.
    pub(super) author: String,
    pub(super) count: u32,
    /// Whether SPF passed for a domain that is aligned with the author's.
    pub(super) passes_spf: bool,
    /// Whether DKIM passed for a domain that is aligned with the author's.
    pub(super) passes_dkim: bool,
    pub(super) row: Row,
}

impl Report<'_> {
    fn submitter(&self) -> &str {
        AddrSpec::new(self.from).domain()
    }

    /// Returns the report's ID. It stays the same if a new leader sends the report again, so that
    /// the receiver can ignore the duplicate.
    fn id(&self) -> String {
        format!("{}.{}@{}", self.period().0, self.published.domain, self.submitter())
    }

    /// Returns the first and the last second of the day, in Unix time.
    const fn period(&self) -> (u64, u64) {
        let begin = self.day * DAY_MS / 1_000;
        (begin, begin + DAY_MS / 1_000 - 1)
    }

    fn xml(&self) -> String {
        let published = &self.published;
        let (begin, end) = self.period();

        // `row.spf` is `[domain, scope, result]`, and a signature is `[domain, selector, result]`.
        let feedback = html! {
            feedback {
                version { "1.0" }
                report_metadata {
                    org_name { (self.submitter()) }
                    email { (self.from) }
                    report_id { (self.id()) }
                    date_range { begin { (begin) } end { (end) } }
                }
                policy_published {
                    domain { (published.domain) }
                    adkim { (alignment_mode(published.is_dkim_strict)) }
                    aspf { (alignment_mode(published.is_spf_strict)) }
                    p { (published.policy.word()) }
                    sp { (published.for_subdomains.word()) }
                    pct { (published.percent) }
                    @if let Some(policy) = published.for_missing_subdomains { np { (policy.word()) } }
                    @if published.is_testing && published.percent > 0 { testing { "y" } }
                }
                @for entry in &self.records {
                    "\n"
                    record {
                        row {
                            source_ip { (entry.source) }
                            count { (entry.count) }
                            policy_evaluated {
                                disposition { (entry.row.disposition) }
                                dkim { (result_word(entry.passes_dkim)) }
                                spf { (result_word(entry.passes_spf)) }
                                @if entry.row.is_overridden { reason { (maud::Html::from_already_escaped_const("<type>local_policy</type>")) } }
                            }
                        }
                        identifiers {
                            envelope_from { @if entry.row.spf[1] == "mfrom" { (entry.row.spf[0]) } }
                            header_from { (entry.author) }
                        }
                        auth_results {
                            @for signature in &entry.row.dkim {
                                dkim { domain { (signature[0]) } selector { (signature[1]) } result { (signature[2]) } }
                            }
                            spf { domain { (entry.row.spf[0]) } scope { (entry.row.spf[1]) } result { (entry.row.spf[2]) } }
                        }
                    }
                }
            }
        };
        format!("<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n{}\n", feedback.into_string())
    }

    pub(super) fn to_message(&self, to: &str, id: MessageId, now: UnixMs) -> (Envelope, Bytes) {
        let domain = &self.published.domain;
        let submitter = self.submitter();
        let (begin, end) = self.period();
        let file_name = format!("{submitter}!{domain}!{begin}!{end}.xml.gz");
        let boundary = format!("report-{id}");
        let subject =
            &format!("Report Domain: {domain} Submitter: {submitter} Report-ID: <{}>", self.id());
        let from = ("", self.from);
        let message =
            OwnMessage { id, now, host_name: submitter, from, to, reply_to: None, subject };

        let mut text = message
            .header()
            .field("Auto-Submitted", "auto-generated")
            .field("MIME-Version", "1.0")
            .items("Content-Type", &["multipart/mixed;", &format!("boundary=\"{boundary}\"")])
            .finish();
        let explanation =
            format!("This is an aggregate DMARC report about mail from {domain}.\r\n");
        text += &attachment::multipart_body(
            &boundary,
            &explanation,
            ("application/gzip", &file_name),
            &attachment::gzip(&self.xml()),
        );
        (message.envelope(text.as_bytes()), Bytes::from(text))
    }
}

const fn alignment_mode(is_strict: bool) -> &'static str {
    if is_strict { "s" } else { "r" }
}

const fn result_word(passes: bool) -> &'static str {
    if passes { "pass" } else { "fail" }
}

#[cfg(test)]
mod tests {
    use ppsw_policy::dns::FixedDns;
    use ppsw_sign_and_verify::verify::Records;

    use super::*;

    #[tokio::test]
    async fn policy_is_quoted_as_published() {
        for (tags, expected) in [
            ("pct=40", "<sp>reject</sp><pct>40</pct>"),
            ("pct=0", "<sp>reject</sp><pct>0</pct>"),
            ("t=y", "<sp>reject</sp><pct>100</pct><testing>y</testing>"),
            ("sp=none; np=quarantine", "<sp>none</sp><pct>100</pct><np>quarantine</np>"),
        ] {
            let record = format!("v=DMARC1; p=reject; {tags}");
            let dns = FixedDns::default().with_text("_dmarc.a.example", &record);
            let found = ppsw_sender_auth::dmarc::published(&Records(&dns), "sub.a.example").await;
            let published = found.unwrap().unwrap();
            let xml = Report { from: "r@b.example", day: 1, published, records: Vec::new() }.xml();
            assert!(xml.contains(&format!("<p>reject</p>{expected}</policy_published>")), "{xml}");
        }
    }
}
