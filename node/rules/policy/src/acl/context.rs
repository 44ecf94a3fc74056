//! The services that rules may use.

use std::time::Duration;

use async_trait::async_trait;

use super::{
    access::service::{PolicyService, ServiceAnswer},
    callout::CalloutOptions,
    connection::Connection,
};
use crate::{
    accounts::{Account, Record},
    clients::Clients,
    dns::Dns,
    language::listing::Listing,
    rate::Rates,
};

/// The services that rules may use while they run.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    pub(crate) dns: &'a dyn Dns,
    /// The current load of this node.
    pub(crate) facts: &'a dyn LoadMetrics,
    /// The counters of rate limits.
    pub(crate) rates: &'a Rates,
    /// The reputations of clients, and the greylist.
    pub(crate) clients: &'a Clients,
    pub(crate) verifier: &'a dyn Verifier,
    /// Set if the caller wants to know whether the rules find the recipient in a table or list.
    pub(crate) listing: Option<&'a Listing>,
    /// The rules run only to find out whom they admit. Nothing is counted, and no limit is reached.
    pub(crate) is_simulation: bool,
}

/// Load metrics of this node.
pub trait LoadMetrics: Send + Sync + 'static {
    /// Number of messages that wait for their first attempt, in the queues that this node leads
    /// (`queue-over`, `shed_queue_over`). Held and deferred mail is no load.
    fn queue_length(&self) -> u64;
    /// Load average of the last minute, times 100 (`load-over`). `None`: unknown.
    fn load(&self) -> Option<u32>;
    /// Time until a majority has recent entries on disk (`shed_commit_over`).
    fn commit_time(&self) -> Duration {
        Duration::ZERO
    }
    /// Free bytes of the spool (`shed_space_under`). `None`: unknown.
    fn room_bytes(&self) -> Option<u64> {
        None
    }
    /// Percentage of new sessions of a personality that `ppswctl shed` refuses.
    fn shed_percent(&self, personality: &str) -> u8 {
        let _ = personality;
        0
    }
    /// Whether soft bounce makes all refusals temporary.
    fn soft_bounces(&self) -> bool {
        false
    }
}

/// An address to verify.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Request<'a> {
    /// The address as the client gave it.
    pub(crate) address: &'a str,
    /// True for the sender of the message, false for a recipient.
    pub(crate) is_sender: bool,
    /// The sender of the message; empty for a bounce.
    pub(crate) sender: &'a str,
    /// The authenticated user; empty if there is none.
    pub(crate) user: &'a str,
    /// The personality that receives the message.
    pub(crate) personality: &'a str,
}

/// The result of a verification: whether mail for the address could be delivered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verification {
    Yes,
    /// A permanent failure. `by_host` means that a host on the route has refused the address.
    No {
        why: String,
        by_host: bool,
    },
    /// A temporary failure, with its reason.
    Later(String),
    /// A temporary failure of the DNS, where the rule does not insist on a callout.
    Unresolved(String),
}

/// Verifies addresses. The implementation uses routes and callouts, which ACLs do not depend on.
#[async_trait]
pub(crate) trait Verifier: Send + Sync {
    /// Verifies an address by its route. With callout options, also asks the hosts.
    async fn verify(&self, request: &Request<'_>, callout: Option<&CalloutOptions>)
    -> Verification;
    /// Whether redirections lead from an address to `mailbox`, which is in canonical form.
    async fn leads_to(&self, request: &Request<'_>, mailbox: &str) -> bool;
    /// Whether the client is one of the site's own.
    async fn is_own_client(&self, connection: &Connection, sender: &str) -> bool;
    /// Returns the account that gets the mail for an address or a bare name.
    fn owner_of(&self, name: &str) -> Option<Account>;
    /// Returns the personal settings of the account that gets the mail for an address.
    fn record_at(&self, address: &str) -> Option<Record>;
    /// Whether the entry for `user` in the table `grant`, such as `users/send_as`, is meant for the
    /// person who has that user name now.
    fn may_use(&self, user: &str, grant: &str) -> bool;
    /// Sends a complete request to a policy service.
    async fn ask_service(&self, service: &PolicyService, request: &str) -> ServiceAnswer;
    /// Returns the domain of the address if a router looks it up in the DNS.
    fn domain_in_dns(&self, request: &Request<'_>) -> Option<String>;
}
