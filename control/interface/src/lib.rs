//! What the control plane and the mail path know of each other.
//!
//! It must not know how either side works inside.
//!
//! [`Cluster`] and its neighbours are the requests of the mail path, and [`parts`] has those of the
//! control plane. The other modules are the types that both sides use.

mod action;
mod cluster;
pub mod deferrals;
pub mod dkim;
pub mod filter;
pub mod flow;
pub mod https;
pub mod limits;
mod locks;
pub mod parts;
pub mod portable;
mod rules;
mod tally;
pub mod traffic;

pub use action::{QueueAction, Verb};
pub use cluster::{
    Cluster, ClusterError, Forward, FoundKeys, KeyedQueue, Lenders, Member, Peers, RefreshToken,
    SharedGrants,
};
pub use filter::{Cause, Pattern};
pub use locks::{Locks, lock_text};
pub use parts::{DestinationAction, Unanswered};
pub use rules::{ActiveRules, Order, Suspension};
pub use tally::Tally;
