//! Aggregate DMARC reports (RFC 9990): tells other domains, once a day for the whole cluster, which
//! hosts have sent mail in their name.
//!
//! The input is a count of messages for each [`Subject`]. Its `domain` is the author's domain, its
//! `host` is the sending address, and its `result` is a [`Row`] in JSON. Policies and alignment are
//! looked up when the report is written.

mod report;

use std::{collections::BTreeMap, sync::Arc};

use futures::{StreamExt as _, stream};
use ppsw_base::Clock;
use ppsw_interface::Cluster;
use ppsw_mail::AddrSpec;
use ppsw_policy::{AddressForm, Configuration, dns::Dns};
use ppsw_sender_auth::dmarc::{self, Published};
use ppsw_sign_and_verify::verify::{Records, Row};
use ppsw_soft_state::{
    daily::{self, DailyCounts, Subject},
    leader::OnLeader,
};
use report::{Record, Report};
use tokio::sync::watch;

use super::{attachment::is_plain, own_mail::OwnMail};

/// Addresses to which one domain may want its reports.
const DESTINATIONS_MAX: usize = 5;

/// Domains that are looked up at once. Many domains in spam have name servers that never answer.
const LOOKUPS_AT_ONCE: usize = 32;

/// Reports to other domains while this node leads the control group.
pub struct DmarcReporter {
    pub results: DailyCounts,
    pub cluster: Arc<dyn Cluster>,
    pub configuration: watch::Receiver<Arc<Configuration>>,
    pub dns: Arc<dyn Dns>,
    pub mail: OwnMail,
    pub clock: Arc<dyn Clock>,
}

impl DmarcReporter {
    /// Sends the reports about each finished day. Never returns.
    pub async fn run(self) {
        let mut job = OnLeader::every(daily::SETTLED, || self.cluster.leads_control());
        loop {
            job.turn().await;
            let finished = self.results.finished(daily::today(self.clock.now()));
            let from = self.configuration.borrow().options().dmarc_report_sender.clone();
            for day_counts in finished.chunk_by(|(a, _), (b, _)| a.day == b.day) {
                if let Some(from) = &from {
                    self.report_day(from, day_counts).await;
                }
                self.results.forget(day_counts[0].0.day);
            }
        }
    }

    /// Sends one report for each DMARC record, which covers the subdomains that inherit it.
    async fn report_day(&self, from: &str, counts: &[(Subject, u32)]) {
        let mut lookups = Vec::new();
        for author_counts in counts.chunk_by(|(a, _), (b, _)| a.domain == b.domain) {
            lookups.push(self.policy_and_records(author_counts));
        }
        let found: Vec<_> = stream::iter(lookups).buffer_unordered(LOOKUPS_AT_ONCE).collect().await;

        // Group the authors by the domain that publishes their policy.
        let mut reports: BTreeMap<String, Report<'_>> = BTreeMap::new();
        for (published, records) in found.into_iter().flatten() {
            let domain = published.domain.clone();
            let report = reports.entry(domain).or_insert_with(|| Report {
                from,
                day: counts[0].0.day,
                published,
                records: Vec::new(),
            });
            report.records.extend(records);
        }

        for (domain, report) in reports {
            self.send_report(&domain, &report).await;
        }
    }

    /// Sends a report to the addresses in the DMARC record of `domain`.
    async fn send_report(&self, domain: &str, report: &Report<'_>) {
        for uri in report.published.report_to.iter().take(DESTINATIONS_MAX) {
            let Some(to) = self.authorised_report_address(domain, uri).await else { continue };
            let sent =
                self.mail.send(AddressForm::Original, |id, now| report.to_message(to, id, now));
            if let Err(why) = sent.await {
                tracing::warn!(domain, to, why, "cannot send a DMARC report");
            }
        }
    }

    /// Returns the policy of one author domain and the records for its report, if it wants reports.
    async fn policy_and_records(
        &self,
        counts: &[(Subject, u32)],
    ) -> Option<(Published, Vec<Record>)> {
        let (first, _) = counts.first()?;
        let author = &first.domain;
        let published = self.policy_wanting_reports(author).await?;
        let mut records = Vec::new();
        for (subject, count) in counts {
            let Ok(row) = serde_json::from_str::<Row>(&subject.result) else { continue };
            let passes_spf = self.is_aligned_pass(author, &row.spf, published.is_spf_strict).await;
            let mut passes_dkim = false;
            for check in &row.dkim {
                passes_dkim |= self.is_aligned_pass(author, check, published.is_dkim_strict).await;
            }
            let source = subject.host.clone();
            let author = author.clone();
            records.push(Record { source, author, count: *count, passes_spf, passes_dkim, row });
        }
        Some((published, records))
    }

    /// Looks up the DMARC policy of an author domain, and returns it if it asks for reports.
    async fn policy_wanting_reports(&self, author: &str) -> Option<Published> {
        let dns = Records(&*self.dns);
        // The domain appears in the header of the report.
        if !author.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte)) {
            return None;
        }
        let published = match dmarc::published(&dns, author).await {
            Ok(published) => published?,
            Err(error) => {
                tracing::info!(author, %error, "cannot look up where to send a DMARC report");
                return None;
            }
        };
        if published.report_to.is_empty() {
            return None;
        }
        Some(published)
    }

    /// Whether an SPF or DKIM check of a [`Row`] counts for DMARC: it must have passed, with a
    /// domain that is aligned with the author's.
    async fn is_aligned_pass(&self, author: &str, check: &[String; 3], is_strict: bool) -> bool {
        let [domain, _, result] = check;
        let dns = Records(&*self.dns);
        result == "pass" && dmarc::is_aligned(&dns, author, domain, is_strict).await == Ok(true)
    }

    /// Returns the address in a URI. Another organisation must have agreed to get the reports about
    /// a domain (RFC 9990 §4), or anybody could have them sent to a victim.
    async fn authorised_report_address<'a>(&self, domain: &str, uri: &'a str) -> Option<&'a str> {
        let (scheme, rest) = uri.split_once(':')?;
        // A size limit (`!10m`) or a query may follow the address.
        let address = rest.split(['!', '?']).next()?;
        if !scheme.eq_ignore_ascii_case("mailto") || !is_plain(address) {
            return None;
        }

        let receiver = AddrSpec::new(address).domain().to_ascii_lowercase();
        // Relaxed (not strict) alignment means the same organisation, which needs no consent.
        if dmarc::is_aligned(&Records(&*self.dns), domain, &receiver, false).await == Ok(true) {
            return Some(address);
        }
        let consent_records =
            self.dns.texts(&format!("{domain}._report._dmarc.{receiver}")).await.ok()?;
        if consent_records.iter().any(|text| text.starts_with("v=DMARC1")) {
            Some(address)
        } else {
            None
        }
    }
}
