//! Sends the TLS reports (RFC 8460) about each finished day, by mail or by HTTPS.
//!
//! Sessions are counted in pairs of a [`Subject`], which names the day, domain, host and result,
//! and the number of such sessions.

use std::sync::Arc;

use ppsw_base::Clock;
use ppsw_client::{
    https::HttpsFetcher,
    sts::{self, StsPolicies},
};
use ppsw_interface::Cluster;
use ppsw_policy::{
    AddressForm, Configuration,
    dns::{Dns, DnsError},
};
use ppsw_soft_state::{daily, leader::OnLeader};
use tokio::sync::watch;

use super::{
    Subject, TlsResultType, TlsSessions,
    report::{Policy, Report, report_addresses},
};
use crate::reports::{
    attachment::is_plain,
    own_mail::OwnMail,
    postponed::{Postponed, Unsent},
};

/// Places to which one domain may want its reports.
const DESTINATIONS_MAX: usize = 5;

/// Format of reports that are sent by HTTPS (RFC 8460 §5.4).
const MEDIA_TYPE: &str = "application/tlsrpt+gzip";

/// Reports to other domains while this node leads the control group.
pub struct Reporter {
    pub sessions: TlsSessions,
    pub cluster: Arc<dyn Cluster>,
    pub configuration: watch::Receiver<Arc<Configuration>>,
    pub dns: Arc<dyn Dns>,
    pub sts: StsPolicies,
    pub web: HttpsFetcher,
    pub mail: OwnMail,
    pub clock: Arc<dyn Clock>,
}

impl Reporter {
    /// Returns the client that posts reports. Any domain can name any URL, so it must not reach
    /// servers inside the network.
    pub fn https_client(web: &HttpsFetcher) -> HttpsFetcher {
        web.with_limits(sts::FETCH).for_policies().public_only()
    }

    /// Sends the reports about each finished day. Never returns.
    pub async fn run(&self) {
        let mut job = OnLeader::every(daily::SETTLED, || self.cluster.leads_control());
        let mut postponed = Postponed::default();
        loop {
            job.turn().await;
            let finished = self.sessions.finished(daily::today(self.clock.now()));
            let mut due = postponed.take_due();
            due.extend(finished.chunk_by(is_same_report).map(Unsent::new));
            let from = self.configuration.borrow().options().tls_report_sender.clone();
            if let Some(from) = from {
                for unsent in &due {
                    self.send_report(&from, unsent, &mut postponed).await;
                }
            }
            if let Some((last, _)) = finished.last() {
                self.sessions.forget(last.day);
            }
        }
    }

    /// Reports about one domain and one day, if the domain wants that.
    async fn send_report(&self, from: &str, unsent: &Unsent, postponed: &mut Postponed) {
        let sessions = &unsent.counts;
        let Some((Subject { day, domain, .. }, _)) = sessions.first() else { return };
        let records = match self.dns.texts(&format!("_smtp._tls.{domain}")).await {
            Ok(records) => records,
            Err(DnsError::NoName | DnsError::NoRecord) => return,
            Err(DnsError::Temporary(_)) => return postponed.add(unsent.rest(sessions, None)),
        };
        let destinations = report_addresses(&records);
        if destinations.is_empty() {
            return;
        }

        let published = self.sts.published(domain).await;
        let mut sessions = sessions.clone();
        if let Some(policy) = &published {
            fail_unlisted_hosts(&mut sessions, policy);
        }

        let dane = self.dane_policy(&sessions).await;
        let sts = published.map(|policy| Policy {
            text: self.sts.policy_text(domain),
            hosts: policy.hosts().to_vec(),
        });
        let report = Report { domain, day: *day, from, sessions: &sessions, dane, sts };

        for to in destinations.iter().take(DESTINATIONS_MAX).filter(|to| unsent.is_for(to)) {
            if let Err(why) = self.send_to(to, &report).await {
                tracing::info!(domain, to, why, "cannot send a TLS report");
                postponed.add(unsent.rest(&unsent.counts, Some(to)));
            }
        }
    }

    /// Sends a report to a `mailto:` or HTTPS URI. An unusual mail address is skipped silently.
    async fn send_to(&self, uri: &str, report: &Report<'_>) -> Result<(), String> {
        if let Some(address_and_query) = uri.strip_prefix("mailto:") {
            let address = address_and_query.split('?').next().unwrap_or_default();
            if is_plain(address) {
                self.mail
                    .send(AddressForm::Original, |id, now| report.to_message(address, id, now))
                    .await?;
            }
        } else {
            let content = report.compressed().into();
            self.web.post(uri, MEDIA_TYPE, content, "").await?;
        }
        Ok(())
    }

    /// Looks up the current TLSA records of the hosts whose sessions have used DANE.
    async fn dane_policy(&self, sessions: &[(Subject, u32)]) -> Policy {
        const SMTP: u16 = 25;
        let mut policy = Policy::default();
        for (Subject { host, .. }, _) in sessions.iter().filter(|(subject, _)| subject.dane) {
            if !policy.hosts.contains(host) {
                let records = self.dns.tlsa(host, SMTP).await.unwrap_or_default().records;
                policy.text.extend(records.iter().map(ToString::to_string));
                policy.hosts.push(host.clone());
            }
        }
        policy
    }
}

/// Turns successful sessions with hosts that an MTA-STS policy does not list into failures. Such
/// sessions take place while the policy is in testing mode.
fn fail_unlisted_hosts(sessions: &mut [(Subject, u32)], policy: &sts::PublishedPolicy) {
    for (subject, _) in sessions {
        let has_succeeded = subject.result.is_empty();
        if !subject.dane && !policy.allows(&subject.host) && has_succeeded {
            TlsResultType::Validation.name().clone_into(&mut subject.result);
        }
    }
}

/// Whether two counts are about the same day and domain.
fn is_same_report((a, _): &(Subject, u32), (b, _): &(Subject, u32)) -> bool {
    a.day == b.day && a.domain == b.domain
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use ppsw_client::connect::TcpConnector;
    use ppsw_policy::dns::FixedDns;

    use super::*;

    #[tokio::test]
    #[allow(clippy::disallowed_methods, reason = "a test server on loopback")]
    async fn reports_are_not_posted_to_private_addresses() {
        let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = server.local_addr().unwrap();
        let dns = FixedDns::default().with_address("inside.example", address.ip());
        let web = HttpsFetcher::new(Arc::new(dns), Arc::new(TcpConnector::default()), sts::FETCH);
        let web = Reporter::https_client(&web);
        for host in ["inside.example", "127.0.0.1", "[::ffff:127.0.0.1]"] {
            let url = format!("https://{host}:{}/", address.port());
            let why = web.post(&url, MEDIA_TYPE, "x".into(), "").await.unwrap_err();
            assert!(why.contains("not a public address"), "{why}");
        }
        assert!(server.accept().now_or_never().is_none());
    }
}
