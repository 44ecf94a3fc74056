//! Regular work of the leader of the control group: fetches the domains that are due, and notifies
//! their managers. A new leader continues with what has been recorded.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use ppsw_base::UnixMs;
use ppsw_proto::control::{self as pb, record_letter::About};
use ppsw_soft_state::leader::OnLeader;
use tokio::task::JoinSet;

use super::{
    Domains,
    notification::Notification,
    schedule::{self, Notification as Due},
    traits::DomainError,
};

/// Maximum number of fetches and notifications that run at the same time. Each fetch holds a
/// connection and a whole file.
pub(crate) const TASKS_MAX: usize = 8;

/// How often the leader looks for work that is due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Pause before work is tried again that failed for an internal reason, such as a full spool.
const RETRY_PAUSE: Duration = Duration::from_secs(60);

/// A task for the domain with this name. Two equal tasks never run at the same time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    Fetch(String),
    Notification(String),
}

/// The result of a task.
struct FinishedWork {
    work: Work,
    /// The version of the domain's settings (`HttpsDomain.setting`) with which the task began.
    setting: u64,
    result: Result<(), DomainError>,
}

/// The running work, and the work that has to pause.
#[derive(Default)]
pub(crate) struct Rounds {
    running: BTreeSet<Work>,
    tasks: JoinSet<FinishedWork>,
    /// Work that failed for an internal reason.
    paused: BTreeMap<Work, Pause>,
}

/// Delays the retry of failed work, as long as the domain's settings still have the version
/// `setting`. A change of the settings itself makes running work fail, because results for the old
/// version are not recorded, so work for the new version need not wait.
struct Pause {
    setting: u64,
    until: UnixMs,
}

impl Rounds {
    /// Looks for work regularly. Never returns.
    pub(crate) async fn run(mut self, domains: Domains) {
        let mut job = OnLeader::every(POLL_INTERVAL, || domains.registry.leads()).starting_now();
        loop {
            // The closure runs while another node leads, because a former leader still has results
            // to collect, and metrics to withdraw.
            job.turn_or(|| self.poll(&domains)).await;
            self.poll(&domains);
        }
    }

    /// Starts work that is due, and collects the results of finished work.
    pub(crate) fn poll(&mut self, domains: &Domains) {
        while let Some(ended) = self.tasks.try_join_next() {
            match ended {
                Ok(finished) => self.finish(finished, domains.now()),
                // The task panicked, and its thread has reported that. The error does not say
                // which work it was, so let all work start again.
                Err(_) => self.running.clear(),
            }
        }
        if !domains.registry.leads() {
            self.paused.clear();
            update_metrics(&[], domains.now());
            return;
        }

        let now = domains.now();
        let https_domains = domains.registry.domains();
        update_metrics(&https_domains, now);
        for domain in https_domains {
            let name = &domain.domain;
            if schedule::fetch_is_due(&domain, now, domains.periods.fetch)
                && self.tasks.len() < TASKS_MAX
                && self.try_mark_running(Work::Fetch(name.clone()), domain.setting, now)
            {
                let domains = domains.clone();
                let domain = Arc::clone(&domain);
                self.tasks.spawn(async move {
                    let result = domains.fetch_and_record(&domain, false).await;
                    let work = Work::Fetch(domain.domain.clone());
                    FinishedWork { work, setting: domain.setting, result: result.map(drop) }
                });
            }
            if let Some(due) = schedule::notification_due(&domain, now, domains.periods.report)
                && self.tasks.len() < TASKS_MAX
                && self.try_mark_running(Work::Notification(name.clone()), domain.setting, now)
            {
                let domains = domains.clone();
                self.tasks.spawn(async move {
                    let result = notify(&domains, &domain, due).await;
                    let work = Work::Notification(domain.domain.clone());
                    FinishedWork { work, setting: domain.setting, result }
                });
            }
        }
    }

    /// Waits for all running work.
    #[cfg(test)]
    pub(crate) async fn settle(&mut self, domains: &Domains) {
        while let Some(ended) = self.tasks.join_next().await {
            self.finish(ended.unwrap(), domains.now());
        }
    }

    /// Marks work as running. Returns false if it is paused, or is running already.
    fn try_mark_running(&mut self, work: Work, setting: u64, now: UnixMs) -> bool {
        if let Some(pause) = self.paused.get(&work)
            && pause.setting == setting
            && now < pause.until
        {
            return false;
        }
        self.paused.remove(&work);
        self.running.insert(work)
    }

    fn finish(&mut self, FinishedWork { work, setting, result }: FinishedWork, now: UnixMs) {
        self.running.remove(&work);
        if let Err(error) = result {
            tracing::warn!(?work, why = error.to_string(), "failed; retrying soon");
            self.paused.insert(work, Pause { setting, until: now.plus(RETRY_PAUSE) });
        }
    }
}

/// Sends the notification that is due, and then records it. If the leader fails in between,
/// managers may get it twice, but it is never lost.
async fn notify(domains: &Domains, domain: &pb::HttpsDomain, due: Due) -> Result<(), DomainError> {
    let (notification, about) = match due {
        Due::Problem => {
            let Some(problem) = &domain.problem else { return Ok(()) };
            let notification = Notification::of_problem(domain, problem);
            (Some(notification), About::Problem(problem.fingerprint.clone()))
        }
        Due::Report => {
            let audit = domains.audit(&domain.domain).await.unwrap_or_default();
            let notification = Notification::of_report(&domain.domain, &audit, Some(domain));
            let sent = notification.is_some();
            (notification, About::Report(sent))
        }
    };

    if let Some(notification) = notification {
        let id = domains.notifier.send(&notification).await?;
        let about = if due == Due::Problem { "problem" } else { "report" };
        tracing::info!(domain = domain.domain, %id, about, "managers notified");
        metrics::counter!("ppsw_https_letters_total", "about" => about).increment(1);
    }

    let record = pb::RecordLetter {
        domain: domain.domain.clone(),
        setting: domain.setting,
        at_ms: domains.now().0,
        about: Some(about),
    };
    domains.registry.record_notification(record).await
}

/// Updates the metrics about all domains.
fn update_metrics(domains: &[Arc<pb::HttpsDomain>], now: UnixMs) {
    let failing = domains.iter().filter(|domain| domain.problem.is_some()).count();
    // A domain's age counts from its last successful fetch, or from its settings if they are newer.
    let oldest = domains.iter().map(|domain| UnixMs(domain.succeeded_ms.max(domain.at_ms)));
    let age = oldest.min().map_or(Duration::ZERO, |oldest| now.since(oldest));
    metrics::gauge!("ppsw_https_domains").set(domains.len() as f64);
    metrics::gauge!("ppsw_https_domains_failing").set(failing as f64);
    metrics::gauge!("ppsw_https_oldest_success_age_seconds").set(age.as_secs_f64());
}
