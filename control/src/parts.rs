//! The parts of the node that start after the control plane, and that it then calls directly.

use std::{
    collections::BTreeMap,
    sync::{Arc, LazyLock, Mutex, OnceLock},
};

use async_trait::async_trait;
use ppsw_base::MutexExt as _;
use ppsw_interface::{
    flow::FlowRecords,
    parts::{Deliveries, Hints, HookError, Sessions, SoftState, TrafficHistory},
};
use ppsw_proto::control as pb;

/// The running parts of a node. By default, each answers like a node that is still starting.
pub struct Parts {
    pub sessions: Arc<dyn Sessions>,
    pub entrance: Arc<dyn Entrance>,
    pub deliveries: Arc<dyn Deliveries>,
    pub callouts: Arc<dyn Hints>,
    pub flow: Option<FlowRecords>,
    pub soft_state: Arc<dyn SoftState>,
    pub traffic: Arc<dyn TrafficHistory>,
    pub domains: Arc<dyn ManagedDomains>,
    pub dns_checks: Arc<dyn DnsChecks>,
    pub applications: Arc<dyn ApplicationAccounts>,
}

/// The listeners of a node.
pub trait Entrance: Send + Sync {
    /// Whether routers send clients to this node because it announces an anycast address.
    fn is_announced(&self) -> bool {
        false
    }
    /// Says how the node should treat its anycast addresses.
    fn set_announcement(&self, _: Announcement) {}
    /// Describes how clients reach the node.
    fn report(&self) -> Option<pb::EntranceReport> {
        None
    }
}

/// The steps by which a draining node gives up its anycast addresses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Announcement {
    /// The addresses are announced, and new clients are let in.
    #[default]
    Open,
    /// The addresses are announced for the sake of open sessions, and new clients have to wait.
    Held,
    /// The addresses are no longer announced.
    Withdrawn,
}

/// The domains whose aliases their own managers keep.
#[async_trait]
pub trait ManagedDomains: Send + Sync {
    /// Lists the domain named `only`, or all of them if that is empty.
    fn list(&self, _only: &str) -> Result<Vec<pb::DomainInfo>, HookError> {
        Err(HookError::Starting)
    }
    /// Fetches the file of a domain now. A file with errors is a result, not an error.
    ///
    /// A file that has shrunk a lot is accepted only with `force`, because it may be incomplete, and
    /// mail for the missing aliases would bounce.
    async fn fetch(&self, _name: &str, _force: bool) -> Result<pb::FetchDomainReply, HookError> {
        Err(HookError::Starting)
    }
    /// Checks a domain in detail. With `notify_managers`, also sends the result to its managers.
    async fn check(
        &self,
        _name: &str,
        _notify_managers: bool,
    ) -> Result<pb::CheckDomainReply, HookError> {
        Err(HookError::Starting)
    }
}

/// The comparison of the DNS with what the cluster knows about itself.
#[async_trait]
pub trait DnsChecks: Send + Sync {
    /// Describes this node's addresses and certificates, as other mail servers see them.
    fn appearance(&self) -> Result<pb::NodeAppearance, HookError> {
        Err(HookError::Starting)
    }
    /// Returns the records that a domain should publish, in the format of a zone file.
    async fn records(&self, _: Appearances, _domain: &str) -> Result<String, HookError> {
        Err(HookError::Starting)
    }
    /// Whether one of our host names has TLSA records by which senders verify its certificate.
    async fn has_tlsa(&self, _host: &str) -> Result<bool, HookError> {
        Err(HookError::Starting)
    }
    /// Checks one domain, or all if `domain` is empty.
    async fn check(&self, _: Appearances, _domain: &str) -> Result<Vec<pb::DnsFinding>, HookError> {
        Err(HookError::Starting)
    }
}

/// The accounts of applications. `by` names the operator.
#[async_trait]
pub trait ApplicationAccounts: Send + Sync {
    async fn change(
        &self,
        _by: String,
        _: pb::ChangeApplicationRequest,
    ) -> Result<pb::ChangeApplicationReply, HookError> {
        Err(HookError::Starting)
    }
    fn list(&self) -> Result<Vec<pb::ApplicationInfo>, HookError> {
        Err(HookError::Starting)
    }
    async fn list_suppressions(
        &self,
        _: pb::ListSuppressionsRequest,
    ) -> Result<pb::ListSuppressionsReply, HookError> {
        Err(HookError::Starting)
    }
    async fn edit_suppressions(
        &self,
        _by: String,
        _: pb::EditSuppressionsRequest,
    ) -> Result<pb::EditSuppressionsReply, HookError> {
        Err(HookError::Starting)
    }
}

/// The appearance of each node by its number, or `None` if it has not answered.
pub type Appearances = BTreeMap<u64, Option<pb::NodeAppearance>>;

/// Stands in for every part while the node starts.
struct Starting;

impl Sessions for Starting {}
impl Entrance for Starting {}
impl Deliveries for Starting {}
impl Hints for Starting {}
impl SoftState for Starting {}
impl TrafficHistory for Starting {}
impl ManagedDomains for Starting {}
impl DnsChecks for Starting {}
impl ApplicationAccounts for Starting {}

impl Default for Parts {
    fn default() -> Self {
        Self {
            sessions: Arc::new(Starting),
            entrance: Arc::new(Starting),
            deliveries: Arc::new(Starting),
            callouts: Arc::new(Starting),
            flow: None,
            soft_state: Arc::new(Starting),
            traffic: Arc::new(Starting),
            domains: Arc::new(Starting),
            dns_checks: Arc::new(Starting),
            applications: Arc::new(Starting),
        }
    }
}

/// Holds the parts once they exist, and remembers a drain that was requested before that.
pub(crate) struct AttachedParts {
    parts: OnceLock<Parts>,
    is_draining: Mutex<bool>,
}

impl AttachedParts {
    pub(crate) const fn new(is_draining: bool) -> Self {
        Self { parts: OnceLock::new(), is_draining: Mutex::new(is_draining) }
    }

    pub(crate) fn attach(&self, parts: Parts) {
        let is_draining = self.is_draining.locked();
        self.parts.get_or_init(|| parts).sessions.drain(*is_draining);
    }

    /// Starts or ends the drain of the SMTP server.
    pub(crate) fn set_draining(&self, wanted: bool) {
        let mut is_draining = self.is_draining.locked();
        *is_draining = wanted;
        self.sessions.drain(wanted);
    }
}

impl std::ops::Deref for AttachedParts {
    type Target = Parts;

    fn deref(&self) -> &Parts {
        static STARTING: LazyLock<Parts> = LazyLock::new(Parts::default);
        self.parts.get().unwrap_or(&STARTING)
    }
}
