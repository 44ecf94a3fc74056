//! The answers that rules have got from counters and other hosts.
//!
//! Asking again would count an event twice, or trouble the host. So another configuration that
//! judges the same command is given these answers instead.

use super::{access::service::ServiceAnswer, callout::Answer};
use crate::rate::Rate;

/// An answer that rules have got.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Observation {
    /// The counter with this name has exceeded a rate.
    RateOver { rate: Rate, counter: String },
    /// A callout to the destination with this fingerprint has not confirmed the address.
    Callout { address: String, destination: u64, answer: Answer },
    /// The answer of a policy service.
    Service { server: String, answer: ServiceAnswer },
}
