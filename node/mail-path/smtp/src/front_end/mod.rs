//! State that all sessions of a node share.
//!
//! [`FrontEnd`] holds the services that the node gives to its sessions, such as the rules and the
//! spool. [`Activity`] holds what the sessions themselves count and limit.

pub(super) mod logins;
mod requests;

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use ppsw_base::Clock;
use ppsw_filter::Filters;
use ppsw_interface::flow::FlowRecords;
use ppsw_observe::{proxies::Proxies, trace::Tracer};
use ppsw_policy::{Configuration, EvaluationContext, Options, Personality};
use ppsw_sign_and_verify::sign::Keys;
use ppsw_soft_state::{
    batv::BatvSenders, cache::Persistent, password_uses::PasswordUses, tickets::Tickets,
};
use tokio::{
    sync::{Semaphore, watch},
    time::timeout,
};
use tokio_util::task::TaskTracker;

use self::logins::Logins;
use super::{
    admission::{Admission, Refusal, Ticket},
    auth::guessing::Guessing,
    counts::ReplyCounts,
    events::Events,
    intake::Intake,
    pressure::{Level, Pressure},
    rules::Rules,
    senders::Senders,
    tls::Certificates,
};

/// Passwords hashed at the same time on a node. Each takes a few ms of CPU, and cores must be left
/// for mail.
const AUTH_CONCURRENT_MAX: usize = 4;

/// Connections whose PROXY header may be outstanding at the same time.
const PROXY_HEADERS_PENDING_MAX: usize = 256;

/// Connections from untrusted addresses that may be examined for a PROXY header at the same time.
const UNTRUSTED_HEADERS_PENDING_MAX: usize = 64;

/// Whether operators have locked a user.
pub type IsLocked = Arc<dyn Fn(&str) -> bool + Send + Sync>;

/// Locks a user for a reason, in the background.
pub type LockUser = Arc<dyn Fn(&str, &str) + Send + Sync>;

/// Whether all nodes of the cluster support a feature level.
pub type Supports = Arc<dyn Fn(u32) -> bool + Send + Sync>;

/// State that all sessions of a node share.
pub struct FrontEnd {
    /// Host name of this node: first word of the banner (RFC 5321 §4.2).
    pub host_name: String,
    /// Last word of the banner, by which a delivery notices that it has reached its own cluster.
    pub cluster_tag: String,
    pub stamp_key: ppsw_policy::transaction::StampKey,
    pub rules: Arc<dyn Rules>,
    /// Evaluation context: everything outside the configuration that rules may ask.
    pub eval_context: EvaluationContext,
    /// The DKIM keys, to tell whether a message will be signed.
    pub keys: Keys,
    pub filters: Filters,
    /// Stores messages in the spool.
    pub intake: Arc<dyn Intake>,
    pub events: Arc<dyn Events>,
    pub certificates: Certificates,
    pub is_locked: IsLocked,
    pub lock_user: LockUser,
    pub supports: Supports,
    pub clock: Arc<dyn Clock>,
    /// The senders whose return paths carry a BATV tag, by which forged bounces are recognised.
    pub tagged: BatvSenders,
    /// The daily counts for aggregate DMARC reports.
    pub dmarc_results: ppsw_soft_state::daily::DailyCounts,
    /// Sessions, transactions and drain of this node.
    pub activity: Activity,
    /// Shows sessions to operators.
    pub tracer: Tracer,
}

impl FrontEnd {
    /// Returns a place for a client's session, if it may have one.
    ///
    /// Two defences against overload come before the limits on the number of sessions. The node is
    /// *busy* while the load average exceeds `smtp_load_reserve`, and then refuses new clients. It
    /// sheds load by refusing a random percentage of them, either on its own or because of
    /// `ppswctl shed`. The site's own hosts, listed in `smtp_reserve_hosts`, are exempt from both.
    pub(super) fn admit(
        &self,
        client: IpAddr,
        personality: &Personality,
        policy: &Configuration,
    ) -> Result<Ticket, Refusal> {
        let is_reserve_host = policy.is_reserve_host(client.to_canonical());
        let is_busy = policy.options().smtp_load_reserve.is_some_and(|load_max| {
            // The load is read only if the policy has a limit for it.
            self.eval_context.facts.load().is_some_and(|load| load > load_max)
        });
        // Our own hosts are never shed: they would queue their mail, which only delays the load.
        let is_shed = !is_reserve_host
            && self.shed_percent(personality, policy.options()) > rand::random_range(0..100);

        if is_busy && !is_reserve_host {
            Err(Refusal::Busy)
        } else if is_shed {
            Err(Refusal::Shed)
        } else {
            self.activity.admission.admit(client, is_reserve_host, policy.options())
        }
    }

    /// Percentage of new sessions of a personality to refuse, because of `ppswctl shed` or because
    /// this node is overloaded.
    pub(super) fn shed_percent(&self, personality: &Personality, options: &Options) -> u8 {
        // Mail that a content filter hands back is never shed, or a long queue could not shrink.
        if personality.is_reinjection {
            return 0;
        }
        let level = self.pressure(options);
        level.percent(personality.role).max(self.eval_context.facts.shed_percent(&personality.acl))
    }

    fn pressure(&self, options: &Options) -> Level {
        let now = self.clock.instant();
        let sessions = self.activity.sessions();
        self.activity.pressure.level(now, options, &*self.eval_context.facts, sessions)
    }
}

impl std::fmt::Debug for FrontEnd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FrontEnd").field("host_name", &self.host_name).finish_non_exhaustive()
    }
}

/// Counts sessions and transactions, and ends them in a drain.
#[derive(Debug)]
pub struct Activity {
    /// The number of open transactions. See [`OpenTransaction`].
    pub(super) transactions: AtomicUsize,
    pub(super) draining: watch::Sender<bool>,
    /// Limits the CPU time that password checks take.
    pub(super) hashing: Semaphore,
    /// The failed logins of each host.
    pub(super) guessing: Arc<Guessing>,
    pub(super) logins: Logins,
    /// The messages that a content filter may hand back.
    pub(super) tickets: Tickets,
    /// Records when application passwords are used.
    pub password_uses: PasswordUses,
    /// The number of recipients of each sender.
    pub senders: Senders,
    /// Recent successes and failures, by which the cluster judges whether mail flows.
    pub flow: FlowRecords,
    /// Limits the connections of balancers that have not sent their PROXY header yet.
    pub(super) pending_proxy_headers: Arc<Semaphore>,
    /// Limits the same for untrusted addresses, which must not use up the places of the balancers.
    pub(super) pending_untrusted_headers: Arc<Semaphore>,
    /// The balancers that are trusted, and those that were turned away.
    pub proxies: Proxies,
    pub(super) admission: Arc<Admission>,
    /// How far this node is overloaded.
    pub(super) pressure: Pressure,
    pub(super) replies: ReplyCounts,
    /// The tasks of all connections, for which [`Self::finish`] waits.
    pub(super) tasks: TaskTracker,
}

impl Default for Activity {
    fn default() -> Self {
        Self {
            transactions: AtomicUsize::new(0),
            draining: watch::Sender::new(false),
            hashing: Semaphore::new(AUTH_CONCURRENT_MAX),
            guessing: Arc::default(),
            logins: Logins::default(),
            tickets: Tickets::default(),
            password_uses: PasswordUses::default(),
            senders: Senders::default(),
            flow: FlowRecords::default(),
            pending_proxy_headers: Arc::new(Semaphore::new(PROXY_HEADERS_PENDING_MAX)),
            pending_untrusted_headers: Arc::new(Semaphore::new(UNTRUSTED_HEADERS_PENDING_MAX)),
            proxies: Proxies::default(),
            admission: Arc::default(),
            pressure: Pressure::default(),
            replies: ReplyCounts::default(),
            tasks: TaskTracker::new(),
        }
    }
}

impl Activity {
    pub fn new(tickets: Tickets) -> Self {
        Self { tickets, ..Self::default() }
    }

    /// Starts or stops a drain. During a drain, new connections and idle sessions get `421 4.3.2`.
    /// A session in a transaction gets it after its message.
    pub fn drain(&self, draining: bool) {
        self.draining.send_replace(draining);
    }

    pub fn is_draining(&self) -> bool {
        *self.draining.borrow()
    }

    /// Number of transactions that have begun (MAIL was accepted) and not ended. A drain waits
    /// until there are none.
    pub fn open_transactions(&self) -> usize {
        self.transactions.load(Ordering::Acquire)
    }

    /// The counters of hosts that guess passwords.
    pub fn guessing(&self) -> Arc<dyn Persistent> {
        Arc::clone(&self.guessing) as _
    }

    /// Number of admitted sessions.
    pub fn sessions(&self) -> usize {
        self.admission.sessions()
    }

    /// Drains, and waits up to `max_wait` for the sessions to end. Returns true if all did.
    pub async fn finish(&self, max_wait: Duration) -> bool {
        self.drain(true);
        self.tasks.close();
        timeout(max_wait, self.tasks.wait()).await.is_ok()
    }
}

/// Counts one open transaction in [`Activity`] until it is dropped.
#[derive(Debug)]
pub(super) struct OpenTransaction(Arc<FrontEnd>);

impl OpenTransaction {
    pub(super) fn new(front: &Arc<FrontEnd>) -> Self {
        front.activity.transactions.fetch_add(1, Ordering::AcqRel);
        Self(Arc::clone(front))
    }
}

impl Drop for OpenTransaction {
    fn drop(&mut self) {
        self.0.activity.transactions.fetch_sub(1, Ordering::AcqRel);
    }
}
