//! Policy services, which speak Postfix's policy delegation protocol.

use std::time::Duration;

/// A policy service, as a rule describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolicyService {
    /// `HOST:PORT` or the path of a socket.
    pub server: String,
    /// Time for one request, including the connection.
    pub timeout: Duration,
    /// The value of the attribute `policy_context`.
    pub context: String,
    /// The action if the service fails.
    pub default_action: String,
}

/// The result of a request to a policy service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServiceAnswer {
    Action(String),
    /// There was no valid answer, for this reason.
    Failed(String),
    /// A simulation contacts no service, because that would count the request.
    NotAsked,
}
