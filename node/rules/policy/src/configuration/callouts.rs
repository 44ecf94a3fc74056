//! The interface to callouts, which ask other hosts whether they accept an address.

use async_trait::async_trait;

pub use crate::acl::callout::Answer;
use crate::{
    acl::{
        access::service::{PolicyService, ServiceAnswer},
        callout::CalloutOptions,
    },
    route::Destination,
};

/// The address to ask about, and how.
#[derive(Clone, Copy, Debug)]
pub struct CalloutRequest<'a> {
    /// The address after routing.
    pub address: &'a str,
    /// The destination of the address. If it has no hosts, no callout is made.
    pub destination: &'a Destination,
    /// Reverse-path for `MAIL FROM`, empty for `<>`.
    pub reverse_path: &'a str,
    /// The address is the sender of the message. A stranger may have forged it, so each host gets
    /// only a limited number of these callouts.
    pub calls_back: bool,
    pub options: &'a CalloutOptions,
}

/// Makes callouts. Tests have their own implementation.
#[async_trait]
pub trait Callouts: Send + Sync {
    /// Asks the hosts about an address. Returns within `maxwait` of the options.
    async fn ask(&self, question: CalloutRequest<'_>) -> Answer;

    /// Sends a complete request to a policy service. Simulations keep this default.
    async fn ask_service(&self, _service: &PolicyService, _request: &str) -> ServiceAnswer {
        ServiceAnswer::NotAsked
    }
}
