//! Has tables with `refresh_on_miss` refreshed before a missing key makes mail fail for good.
//!
//! The leader of the control group runs the sources, and limits how often. This module limits how
//! many sessions or deliveries of a node wait for that, and for how long.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use ppsw_base::{MutexExt as _, units::millis};
use ppsw_interface::Cluster;
use ppsw_policy::Configuration;
use ppsw_proto::control::{self as pb, miss_reply::Freshness};
use tokio::{sync::watch, time::Instant};

/// The longest wait for a source. It covers the pause between two runs of a fast one.
pub const WAIT_MAX: Duration = Duration::from_secs(5);

/// The most sessions, or the most deliveries, that wait at once.
const WAITING_MAX: usize = 128;

/// Why it is not certain that a missing key is absent. Strangers read these texts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unconfirmed {
    #[error("the directory of addresses has not answered yet")]
    Late,
    #[error("the directory of addresses cannot be read at the moment")]
    Failing,
}

/// The question whether the sources had some keys at a certain time.
#[derive(Debug)]
pub struct Inquiry {
    since: Instant,
    /// The end of the wait for the sources.
    deadline: Instant,
    /// A description of the mail that is the same for its retry.
    mail: String,
    /// The tables that are as new as `since`.
    fresh: Vec<Arc<str>>,
    /// The tables that are as new as the first attempt of this mail.
    fresh_for_retry: Vec<Arc<str>>,
}

impl Inquiry {
    /// Begins an inquiry about the present, which may wait for this long.
    #[must_use]
    pub fn new(mail: String, wait: Duration) -> Self {
        let since = Instant::now();
        Self { since, deadline: since + wait, mail, fresh: Vec::new(), fresh_for_retry: Vec::new() }
    }

    /// Goes on with other mail, which already existed when the inquiry began.
    #[must_use]
    pub fn for_mail(self, mail: String) -> Self {
        Self { mail, fresh_for_retry: Vec::new(), ..self }
    }

    /// Whether misses in all these tables are final.
    #[must_use]
    pub fn settles(&self, tables: &[Arc<str>]) -> bool {
        tables.iter().all(|table| self.is_fresh(table))
    }

    fn is_fresh(&self, table: &Arc<str>) -> bool {
        self.fresh.contains(table) || self.fresh_for_retry.contains(table)
    }
}

/// Refreshes tables for the sessions, or for the deliveries, of a node.
pub struct Refresher {
    cluster: Arc<dyn Cluster>,
    configuration: watch::Receiver<Arc<Configuration>>,
    /// The number of waiting sessions of each client. Deliveries have no client.
    waiting: Mutex<HashMap<Option<IpAddr>, usize>>,
}

/// Counts a waiting session or delivery until it is dropped.
struct Waiter<'a> {
    refresher: &'a Refresher,
    client: Option<IpAddr>,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut waiting = self.refresher.waiting.locked();
        if let Some(count @ 2..) = waiting.remove(&self.client) {
            waiting.insert(self.client, count - 1);
        }
    }
}

impl Refresher {
    #[must_use]
    pub fn new(
        cluster: Arc<dyn Cluster>,
        configuration: watch::Receiver<Arc<Configuration>>,
    ) -> Arc<Self> {
        Arc::new(Self { cluster, configuration, waiting: Mutex::default() })
    }

    /// Returns the running configuration, which has the tables that were refreshed.
    #[must_use]
    pub fn current(&self) -> Arc<Configuration> {
        self.configuration.borrow().clone()
    }

    /// Makes sure that the running tables are fresh enough for an inquiry.
    ///
    /// # Errors
    /// They are not, so the mail must be deferred. The sources still run, for the sake of its retry.
    pub async fn refresh(
        &self,
        inquiry: &mut Inquiry,
        tables: &[Arc<str>],
        client: Option<IpAddr>,
    ) -> Result<(), Unconfirmed> {
        let mut tables = tables.to_vec();
        tables.retain(|table| !inquiry.is_fresh(table));
        let waiter = self.admit(client);
        let time_left = inquiry.deadline.saturating_duration_since(Instant::now());
        let request = pb::MissRequest {
            tables: tables.iter().map(ToString::to_string).collect(),
            age_ms: millis(inquiry.since.elapsed()),
            wait_ms: if waiter.is_some() { millis(time_left) } else { 0 },
            mail: inquiry.mail.clone(),
        };
        match self.cluster.refresh_on_miss(&request).await {
            Freshness::Fresh => inquiry.fresh.extend(tables),
            Freshness::FreshForRetry => inquiry.fresh_for_retry.extend(tables),
            Freshness::Late => return Err(Unconfirmed::Late),
            Freshness::Failing => return Err(Unconfirmed::Failing),
        }
        Ok(())
    }

    /// Returns a place among those who wait, unless that would leave too few sessions for good mail.
    fn admit(&self, client: Option<IpAddr>) -> Option<Waiter<'_>> {
        let configuration = self.current();
        let options = configuration.options();
        let mut waiting = self.waiting.locked();
        let total: usize = waiting.values().sum();
        let of_client = waiting.get(&client).copied().unwrap_or_default();
        let crowds_out_others = client.is_some()
            && (total >= options.smtp_accept_max.div_ceil(4)
                || of_client >= options.smtp_accept_max_per_host.div_ceil(2));
        if total >= WAITING_MAX || crowds_out_others {
            return None;
        }
        waiting.insert(client, of_client + 1);
        Some(Waiter { refresher: self, client })
    }
}
