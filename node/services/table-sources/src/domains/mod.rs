//! Fetches the aliases of managed mail domains from web servers, and checks any managed domain in
//! detail (docs/guides/managed-domains.md).
//!
//! A *managed domain* has its own table of aliases, which its *managers* maintain. If they publish
//! it as a file on their web server, it is also an *HTTPS domain*, and the [`Registry`] has its URL
//! and the result of its last fetch.
//!
//! [`ppsw_client::https`] gets a file, [`ppsw_policy::aliases`] parses it, and [`review`] decides
//! whether it may become the live copy. [`audit`] looks for possible improvements, and
//! [`notification`] notifies the managers. [`schedule`] says when all this is due, and [`round`]
//! does it on the leader of the control group.

mod audit;
mod node;
mod notification;
mod review;
mod round;
mod schedule;
#[cfg(test)]
mod tests;
mod traits;

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use ppsw_base::{Clock, UnixMs};
use ppsw_control::{parts::ManagedDomains, versions::BlobHash};
use ppsw_interface::{
    https::Url,
    parts::HookError::{self, Refused},
};
use ppsw_mail::canonical;
use ppsw_policy::{aliases::Size, dns::Dns, tables::Tables};
use ppsw_proto::control::{self as pb, fetch_domain_reply, record_fetch};

use audit::Audit;
pub(crate) use notification::{Notification, Writer};
use ppsw_client::https::{Fetch, Fetched, Source, Validators};
use traits::{DomainError, LiveCopies, Notifier, Registry};

pub use node::DomainDeps;

/// Intervals between two fetches, and between two reports.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Periods {
    pub(crate) fetch: Duration,
    pub(crate) report: Duration,
}

/// The managed domains of the cluster, as one node sees them. Clones share them.
#[derive(Clone)]
pub struct Domains {
    registry: Arc<dyn Registry>,
    live: Arc<dyn LiveCopies>,
    fetcher: Arc<dyn Fetch>,
    notifier: Arc<dyn Notifier>,
    dns: Arc<dyn Dns>,
    clock: Arc<dyn Clock>,
    periods: Periods,
}

/// Result of a fetch.
type FetchResult = record_fetch::Result;

impl Domains {
    /// Fetches domains and notifies managers while this node leads the control group. Never
    /// returns.
    pub async fn run(self) {
        round::Rounds::default().run(self).await;
    }

    fn now(&self) -> UnixMs {
        self.clock.now()
    }

    /// Returns the settings and state of a domain, if its aliases are fetched from a web server.
    fn https_domain(&self, name: &str) -> Option<Arc<pb::HttpsDomain>> {
        self.registry.domains().into_iter().find(|domain| domain.domain == name)
    }

    async fn audit(&self, name: &str) -> Option<Audit> {
        let configuration = self.live.current();
        audit::audit(&configuration, &*self.dns, name).await
    }

    /// Fetches a domain, and records the result. A problem with the web server or its file is such
    /// a result. An `Err` is a fault on our side, about which the managers are not notified.
    async fn fetch_and_record(
        &self,
        domain: &pb::HttpsDomain,
        may_shrink: bool,
    ) -> Result<FetchResult, DomainError> {
        let began_at = self.now();
        let start_instant = self.clock.instant();
        let outcome = self.fetch_and_publish(domain, may_shrink).await;

        metrics::counter!("ppsw_https_fetches_total", "result" => result_label(&outcome))
            .increment(1);
        let elapsed = self.clock.instant().saturating_duration_since(start_instant);
        metrics::histogram!("ppsw_https_fetch_seconds").record(elapsed.as_secs_f64());

        let outcome = outcome?;
        let name = &domain.domain;
        match &outcome {
            FetchResult::Live(live) if live.changed => {
                tracing::info!(domain = name, aliases = live.aliases, "fetched aliases are active");
            }
            FetchResult::Problem(pb::Problem { kind, text, .. }) => {
                tracing::warn!(domain = name, kind, text, "cannot fetch or use the aliases file");
            }
            FetchResult::Live(_) | FetchResult::NotModified(_) => {}
        }

        let record = pb::RecordFetch {
            domain: name.clone(),
            // This identifies the version of the domain's settings that we have used. The registry
            // refuses the result if an operator has changed them during the fetch.
            setting: domain.setting,
            began_ms: began_at.0,
            next_due_ms: schedule::next_fetch(name, self.now(), self.periods.fetch).0,
            result: Some(outcome.clone()),
        };
        self.registry.record_fetch(record).await?;
        Ok(outcome)
    }

    /// Fetches and reviews a domain's file, and makes it the live copy if it has changed.
    async fn fetch_and_publish(
        &self,
        domain: &pb::HttpsDomain,
        may_shrink: bool,
    ) -> Result<FetchResult, DomainError> {
        let name = &domain.domain;
        let source = Source {
            url: Url::parse(&domain.url).map_err(DomainError::InvalidUrl)?,
            user: domain.user.clone(),
            password: self.registry.password(domain)?,
            ca_pem: domain.ca_pem.clone(),
        };
        let live_copy = self.live.find(name).await?;
        let live_hash = live_copy.map(|live_copy| live_copy.hash);

        // A forced fetch is unconditional, so that the file is always reviewed again.
        let last_validators = if may_shrink { None } else { cache_validators(domain, live_hash) };
        let (content, validators) =
            match self.fetcher.fetch(&source, last_validators.as_ref()).await {
                Ok(Fetched::NotModified) => return Ok(FetchResult::NotModified(true)),
                Ok(Fetched::File { content, validators }) => (content, validators),
                Err(error) => return Ok(FetchResult::Problem(review::fetch_problem(&error))),
            };

        let size = live_copy.map(|live_copy| live_copy.size);
        let review = ppsw_sys::blocking::run(move || review::review(&content, size, may_shrink));
        let reviewed = match review.await {
            Ok(reviewed) => reviewed,
            Err(problem) => return Ok(FetchResult::Problem(problem)),
        };

        let hash = BlobHash::of(reviewed.table.as_bytes());
        let changed = live_hash != Some(hash);
        if changed {
            // Publish first and record later. If the leader fails in between, the next one fetches
            // the same content again, which changes nothing.
            self.live.publish(name, reviewed.table, live_hash).await?;
        }
        Ok(FetchResult::Live(pb::LiveFile {
            etag: validators.etag,
            last_modified: validators.last_modified,
            table_hash: hash.to_bytes(),
            aliases: reviewed.size.aliases as u64,
            addresses: reviewed.size.addresses as u64,
            remarks: reviewed.remarks,
            changed,
        }))
    }
}

#[async_trait]
impl ManagedDomains for Domains {
    fn list(&self, only: &str) -> Result<Vec<pb::DomainInfo>, HookError> {
        let configuration = self.live.current();
        let tables = configuration.tables();
        let https_domains = self.registry.domains();
        let mut names: Vec<&str> = tables.names().filter_map(domain_of_table).collect();
        names.extend(https_domains.iter().map(|domain| domain.domain.as_str()));
        names.sort_unstable();
        names.dedup();
        let only = canonical(only);
        names.retain(|name| only.is_empty() || *name == only);
        Ok(names.into_iter().map(|name| domain_info(name, tables, &https_domains)).collect())
    }

    async fn fetch(&self, name: &str, force: bool) -> Result<pb::FetchDomainReply, HookError> {
        use fetch_domain_reply::Result as Reply;
        let name = &*canonical(name);
        let domain = self.https_domain(name).ok_or_else(|| {
            Refused(format!("{name} is not fetched from a web server; see `ppswctl domains list`"))
        })?;
        let fetched = self.fetch_and_record(&domain, force).await;
        let result = match fetched.map_err(|error| Refused(error.to_string()))? {
            FetchResult::Live(live) => Reply::Live(live),
            FetchResult::NotModified(yes) => Reply::NotModified(yes),
            FetchResult::Problem(problem) => Reply::Problem(problem),
        };
        Ok(pb::FetchDomainReply { result: Some(result) })
    }

    async fn check(
        &self,
        name: &str,
        notify_managers: bool,
    ) -> Result<pb::CheckDomainReply, HookError> {
        let name = &*canonical(name);
        let https = self.https_domain(name);
        let audit = match self.audit(name).await {
            Some(audit) => audit,
            // The domain is registered, but has no aliases yet. The reply is still useful, because
            // it has the problem that has made the fetch fail, if there is one.
            None if https.is_some() => Audit::default(),
            None => {
                return Err(Refused(format!(
                    "no managed domain {name} with aliases; see `ppswctl domains list`"
                )));
            }
        };

        // The managers get no mail if there is nothing to report. The reply's `letter`, which is
        // the queue id of that mail, then stays empty.
        let notification =
            Notification::of_report(name, &audit, https.as_deref()).filter(|_| notify_managers);
        let message_id = match notification {
            Some(notification) => {
                let id = self
                    .notifier
                    .send(&notification)
                    .await
                    .map_err(|error| Refused(error.to_string()))?;
                id.to_string()
            }
            None => String::new(),
        };

        let mut warnings = audit.warnings;
        let live = https.as_ref().and_then(|domain| domain.live.as_ref());
        warnings.extend(live.map(|live| live.remarks.clone()).unwrap_or_default());
        Ok(pb::CheckDomainReply {
            domain: name.to_owned(),
            aliases: audit.aliases as u64,
            warnings,
            incomplete: audit.incomplete,
            problem: https.and_then(|domain| domain.problem.clone()),
            letter: message_id,
        })
    }
}

impl std::fmt::Debug for Domains {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Domains").finish_non_exhaustive()
    }
}

/// Returns the `ETag` and `Last-Modified` for a conditional request, or `None` for a full fetch.
///
/// The answer "not modified" only says that the server still has the file that was fetched last. If
/// somebody has changed or removed the live copy since, we need that file again.
fn cache_validators(domain: &pb::HttpsDomain, live_hash: Option<BlobHash>) -> Option<Validators> {
    let last = domain.live.as_ref()?;
    if last.table_hash != live_hash?.to_bytes() {
        return None;
    }
    let validators =
        Validators { etag: last.etag.clone(), last_modified: last.last_modified.clone() };
    if validators == Validators::default() { None } else { Some(validators) }
}

/// Describes a domain for operators, without its password and its CA file.
fn domain_info(
    name: &str,
    tables: &Tables,
    https_domains: &[Arc<pb::HttpsDomain>],
) -> pb::DomainInfo {
    let size = Size::live(tables, name);
    let https = https_domains.iter().find(|domain| domain.domain == name);
    let redacted = https.map(|domain| pb::HttpsDomain {
        sealed_password: Default::default(),
        ca_pem: String::new(),
        ..pb::HttpsDomain::clone(domain)
    });
    pb::DomainInfo {
        domain: name.to_owned(),
        live: size.is_some(),
        aliases: size.map_or(0, |size| size.aliases as u64),
        addresses: size.map_or(0, |size| size.addresses as u64),
        managers: tables.len(&format!("domains/{name}/managers")) as u64,
        https: redacted,
        own_ca: https.is_some_and(|domain| !domain.ca_pem.is_empty()),
    }
}

fn domain_of_table(table: &str) -> Option<&str> {
    let (domain, _) = table.strip_prefix("domains/")?.split_once('/')?;
    Some(domain)
}

/// Returns the metrics label for the result of a fetch.
fn result_label(outcome: &Result<FetchResult, DomainError>) -> &'static str {
    match outcome {
        Ok(FetchResult::Live(live)) if live.changed => "changed",
        Ok(FetchResult::Live(_)) => "unchanged",
        Ok(FetchResult::NotModified(_)) => "not-modified",
        Ok(FetchResult::Problem(problem)) => problem_label(problem),
        Err(_) => "internal",
    }
}

/// Returns the kind of a problem as a metrics label, from a fixed set.
fn problem_label(problem: &pb::Problem) -> &'static str {
    const KINDS: [&str; 15] = [
        "dns",
        "connection",
        "certificate",
        "tls",
        "password",
        "status",
        "redirection",
        "timeout",
        "size",
        "truncated",
        "protocol",
        "settings",
        "unparsable",
        "incomplete",
        "shrunk",
    ];
    KINDS.into_iter().find(|kind| *kind == problem.kind).unwrap_or("other")
}
