//! Connects the managed domains with the rest of the node.

use std::sync::Arc;

use async_trait::async_trait;
use ppsw_base::{Clock, MessageId};
use ppsw_client::https::{FetchLimits, HttpsFetcher};
use ppsw_config::HttpsConfig;
use ppsw_control::{
    Plane, PlaneError,
    limits::STATE_TIMEOUT,
    state::State,
    versions::{BlobHash, Expected, NewContent, NewContents},
};
use ppsw_deliver::reports::own_mail::OwnMail;
use ppsw_interface::{Cluster as _, https::Password};
use ppsw_observe::maillog::MailLog;
use ppsw_policy::{
    AddressForm, Configuration,
    aliases::{Size, table_name},
    dns::Dns,
    tables::Tables,
};
use ppsw_proto::control::{self as pb, command::Change};
use ppsw_sys::blocking;
use tokio::{sync::watch, time::timeout};

use super::{
    Domains, Periods,
    notification::{Notification, Writer},
    traits::{DomainError, LiveCopies, LiveCopy, Notifier, Registry},
};

/// Parts of a node that the managed domains need.
pub struct DomainDeps {
    pub plane: Plane,
    pub configuration: watch::Receiver<Arc<Configuration>>,
    pub dns: Arc<dyn Dns>,
    pub clock: Arc<dyn Clock>,
    pub log: MailLog,
    /// Name of this machine.
    pub host_name: String,
    pub settings: HttpsConfig,
    pub web: HttpsFetcher,
}

impl Domains {
    /// Creates the managed domains of a node.
    pub fn new(parts: DomainDeps) -> Self {
        let DomainDeps { plane, configuration, dns, clock, log, host_name, settings, web } = parts;
        let fetch_limits = FetchLimits {
            connect_timeout: settings.connect_time,
            total_timeout: settings.fetch_time,
            bytes_max: settings.size_max,
        };
        let notifier = MailNotifier {
            own_mail: OwnMail {
                configuration: configuration.clone(),
                spool: plane.spool(),
                log,
                clock: clock.clone(),
            },
            configuration: configuration.clone(),
            host_name,
        };
        describe_metrics();
        Self {
            registry: Arc::new(plane.clone()),
            live: Arc::new(ActiveTables { plane, configuration }),
            fetcher: Arc::new(web.with_limits(fetch_limits)),
            notifier: Arc::new(notifier),
            dns,
            clock,
            periods: Periods { fetch: settings.period, report: settings.report_period },
        }
    }
}

#[async_trait]
impl Registry for Plane {
    fn leads(&self) -> bool {
        self.leads_control()
    }

    fn domains(&self) -> Vec<Arc<pb::HttpsDomain>> {
        self.https_domains()
    }

    fn password(&self, domain: &pb::HttpsDomain) -> Result<Password, DomainError> {
        Ok(self.https_password(domain)?)
    }

    async fn record_fetch(&self, record: pb::RecordFetch) -> Result<(), DomainError> {
        let domain = record.domain.clone();
        let pb::RecordFetch { setting, began_ms, .. } = record;
        let Err(error) = self.command(Change::RecordFetch(record)).await else { return Ok(()) };

        // An operator's fetch can overlap with a periodic one. The record of the earlier fetch is
        // then refused, which is not an error.
        let mut states = self.watch_state();
        let later_fetch_recorded =
            states.wait_for(|state| has_later_fetch(state, &domain, setting, began_ms));
        if matches!(error, PlaneError::Refused(_))
            && timeout(STATE_TIMEOUT, later_fetch_recorded).await.is_ok()
        {
            return Ok(());
        }
        Err(error.into())
    }

    async fn record_notification(&self, record: pb::RecordLetter) -> Result<(), DomainError> {
        self.command(Change::RecordLetter(record)).await?;
        Ok(())
    }
}

/// Whether a fetch after `began_ms` is recorded for the same version (`setting`) of the domain's
/// settings.
fn has_later_fetch(state: &State, domain: &str, setting: u64, began_ms: u64) -> bool {
    let stored = state.https_domains.get(domain);
    stored.is_some_and(|stored| stored.setting == setting && stored.fetched_ms > began_ms)
}

/// The active version of policy and tables, with the changes of single files made since.
struct ActiveTables {
    plane: Plane,
    configuration: watch::Receiver<Arc<Configuration>>,
}

#[async_trait]
impl LiveCopies for ActiveTables {
    fn current(&self) -> Arc<Configuration> {
        self.configuration.borrow().clone()
    }

    async fn find(&self, domain: &str) -> Result<Option<LiveCopy>, DomainError> {
        let path = table_name(domain);
        let file = self.plane.file(&path).await?;
        let Some(file) = file else { return Ok(None) };

        let content = file.content;
        let domain = domain.to_owned();
        let size = blocking::run(move || {
            let tables = Tables::from_files(&[(path, content.to_vec())].into());
            tables.map(|tables| Size::live(&tables, &domain).unwrap_or_default())
        });
        // Cannot fail, because the file compiled before it became active.
        let size = size.await.map_err(DomainError::UnreadableAliases)?;
        Ok(Some(LiveCopy { hash: file.hash, size }))
    }

    async fn publish(
        &self,
        domain: &str,
        table: String,
        expected_hash: Option<BlobHash>,
    ) -> Result<(), DomainError> {
        let content = NewContent {
            path: table_name(domain),
            content: Some(table.into()),
            expected: expected_hash.map_or(Expected::Nothing, Expected::Content),
        };
        let new = NewContents {
            files: vec![content],
            by: format!("node-{}", self.plane.node()),
            author: String::new(),
            reason: format!("fetched from the web server of {domain}"),
            source: pb::Source::Https,
            // Skip the usual limit on removals. The review of the file is just as strict, and an
            // operator may have overruled it.
            force: true,
        };
        self.plane.change(new).await?;
        Ok(())
    }
}

/// Sends notifications.
struct MailNotifier {
    own_mail: OwnMail,
    configuration: watch::Receiver<Arc<Configuration>>,
    host_name: String,
}

#[async_trait]
impl Notifier for MailNotifier {
    async fn send(&self, notification: &Notification) -> Result<MessageId, DomainError> {
        let configuration = self.configuration.borrow().clone();
        let options = configuration.options();
        let host_name = &self.host_name;
        self.own_mail
            .send(AddressForm::Original, |id, now| {
                notification.to_message(&Writer { options, host_name, id, now })
            })
            .await
            .map_err(DomainError::NotSent)
    }
}

fn describe_metrics() {
    use metrics::{describe_counter, describe_gauge, describe_histogram};
    describe_counter!("ppsw_https_fetches_total", "Fetches of managed domains from web servers.");
    describe_histogram!("ppsw_https_fetch_seconds", "Duration of a fetch of a managed domain.");
    describe_counter!(
        "ppsw_https_letters_total",
        "Mails about problems and checks sent to the managers of domains."
    );
    describe_gauge!(
        "ppsw_https_domains",
        "Managed domains that are fetched, reported by the control group's leader."
    );
    describe_gauge!(
        "ppsw_https_domains_failing",
        "Managed domains whose last fetch gave no usable file, reported by the control group's leader."
    );
    describe_gauge!(
        "ppsw_https_oldest_success_age_seconds",
        "Time since the last successful fetch of the domain that waits longest, reported by the control group's leader."
    );
}
