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
use ppsw_policy::{
    AddressForm, Configuration,
    dns::{Dns, DnsError},
};
use ppsw_sender_auth::{
    LookupError,
    dmarc::{self, Published},
};
use ppsw_sign_and_verify::verify::{Records, Row};
use ppsw_soft_state::{
    daily::{self, DailyCounts, Subject},
    leader::OnLeader,
};
use report::{Record, Report};
use tokio::sync::watch;

use super::{
    attachment::is_plain,
    own_mail::OwnMail,
    postponed::{Postponed, Unsent},
};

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
        let mut postponed = Postponed::default();
        loop {
            job.turn().await;
            let finished = self.results.finished(daily::today(self.clock.now()));
            let from = self.configuration.borrow().options().dmarc_report_sender.clone();
            let mut due = postponed.take_due();
            due.extend(finished.chunk_by(|(a, _), (b, _)| a.day == b.day).map(Unsent::new));
            for unsent in &due {
                if let Some(from) = &from {
                    self.report_day(from, unsent, &mut postponed).await;
                }
                self.results.forget(unsent.counts[0].0.day);
            }
        }
    }

    /// Sends one report for each DMARC record, which covers the subdomains that inherit it.
    async fn report_day(&self, from: &str, unsent: &Unsent, postponed: &mut Postponed) {
        let counts = &unsent.counts;
        let mut lookups = Vec::new();
        for author_counts in counts.chunk_by(|(a, _), (b, _)| a.domain == b.domain) {
            lookups
                .push(async move { (author_counts, self.policy_and_records(author_counts).await) });
        }
        let found: Vec<_> = stream::iter(lookups).buffer_unordered(LOOKUPS_AT_ONCE).collect().await;

        // Group the authors by the domain that publishes their policy.
        let mut reports: BTreeMap<String, (Report<'_>, Vec<(Subject, u32)>)> = BTreeMap::new();
        let mut unresolved = Vec::new();
        for (author_counts, lookup) in found {
            let (published, records) = match lookup {
                Ok(Some(found)) => found,
                Ok(None) => continue,
                Err(error) => {
                    let author = &author_counts[0].0.domain;
                    tracing::debug!(author, %error, "cannot look up where to send a DMARC report");
                    unresolved.extend_from_slice(author_counts);
                    continue;
                }
            };
            let (report, covered) = reports.entry(published.domain.clone()).or_insert_with(|| {
                (Report { from, day: counts[0].0.day, published, records: Vec::new() }, Vec::new())
            });
            report.records.extend(records);
            covered.extend_from_slice(author_counts);
        }
        postponed.add(unsent.rest(&unresolved, None));

        for (domain, (report, covered)) in reports {
            let uris = report.published.report_to.iter().take(DESTINATIONS_MAX);
            for uri in uris.filter(|uri| unsent.is_for(uri)) {
                if let Err(why) = self.send_report(&domain, &report, uri).await {
                    tracing::info!(domain, uri, why, "cannot send a DMARC report");
                    postponed.add(unsent.rest(&covered, Some(uri)));
                }
            }
        }
    }

    /// Sends a report to one URI in the DMARC record of `domain`, if that may get it.
    async fn send_report(
        &self,
        domain: &str,
        report: &Report<'_>,
        uri: &str,
    ) -> Result<(), String> {
        let Some(to) = self.authorised_report_address(domain, uri).await? else { return Ok(()) };
        self.mail.send(AddressForm::Original, |id, now| report.to_message(to, id, now)).await?;
        Ok(())
    }

    /// Returns the policy of one author domain and the records for its report, if it wants reports.
    async fn policy_and_records(
        &self,
        counts: &[(Subject, u32)],
    ) -> Result<Option<(Published, Vec<Record>)>, LookupError> {
        let Some((first, _)) = counts.first() else { return Ok(None) };
        let author = &first.domain;
        let Some(published) = self.policy_wanting_reports(author).await? else { return Ok(None) };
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
        Ok(Some((published, records)))
    }

    /// Looks up the DMARC policy of an author domain, and returns it if it asks for reports.
    async fn policy_wanting_reports(&self, author: &str) -> Result<Option<Published>, LookupError> {
        let dns = Records(&*self.dns);
        // The domain appears in the header of the report.
        if !author.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte)) {
            return Ok(None);
        }
        let published = dmarc::published(&dns, author).await?;
        Ok(published.filter(|published| !published.report_to.is_empty()))
    }

    /// Whether an SPF or DKIM check of a [`Row`] counts for DMARC: it must have passed, with a
    /// domain that is aligned with the author's.
    async fn is_aligned_pass(&self, author: &str, check: &[String; 3], is_strict: bool) -> bool {
        let [domain, _, result] = check;
        let dns = Records(&*self.dns);
        result == "pass" && dmarc::is_aligned(&dns, author, domain, is_strict).await == Ok(true)
    }

    /// Returns the address in a URI. Another organisation must have agreed to get the reports about
    /// a domain (RFC 9990 §4), or anybody could have them sent to a victim. An error means that the DNS
    /// has left this open.
    async fn authorised_report_address<'a>(
        &self,
        domain: &str,
        uri: &'a str,
    ) -> Result<Option<&'a str>, String> {
        let Some((scheme, rest)) = uri.split_once(':') else { return Ok(None) };
        // A size limit (`!10m`) or a query may follow the address.
        let address = rest.split(['!', '?']).next().unwrap_or_default();
        if !scheme.eq_ignore_ascii_case("mailto") || !is_plain(address) {
            return Ok(None);
        }

        let receiver = AddrSpec::new(address).domain().to_ascii_lowercase();
        // Relaxed (not strict) alignment means the same organisation, which needs no consent.
        let is_aligned = dmarc::is_aligned(&Records(&*self.dns), domain, &receiver, false).await;
        if is_aligned == Ok(true) {
            return Ok(Some(address));
        }
        match self.dns.texts(&format!("{domain}._report._dmarc.{receiver}")).await {
            Ok(texts) if texts.iter().any(|text| text.starts_with("v=DMARC1")) => Ok(Some(address)),
            Err(error @ DnsError::Temporary(_)) => Err(error.to_string()),
            _ => is_aligned.map(|_| None).map_err(|error| error.to_string()),
        }
    }
}
