//! The plain types and helpers that the other crates share.
//!
//! It must not know any other crate of ours.
//!
//! A change here rebuilds everything, so this crate holds only what several others need.

mod application;
pub mod ascii;
mod cache;
mod clock;
mod envelope;
mod glob;
mod ids;
pub mod levels;
mod obstacle;
mod owner;
pub mod people;
mod provenance;
mod reason;
mod review;
mod status;
mod sync;
pub mod units;

pub use application::{
    ApplicationMail, EventKind, FirstUse, RequestKey, Submission, webhook_domain,
};
pub use cache::{Cache, lru_cache};
pub use clock::{Clock, SystemClock, UnixMs};
pub use envelope::{Envelope, Expansion, Origin, Quarantine, Recipient, Ret, TlsDemand};
pub use glob::Glob;
pub use ids::{MessageId, NODE_IN_ID_MAX, NodeId, PartitionId};
pub use obstacle::{Blame, HopKind, NextHop, Obstacle};
pub use owner::{AccountId, Owner};
pub use provenance::{
    AuthResult, Authentication, FilterVerdict, JudgedRecipient, Provenance, SenderKind,
};
pub use reason::Reason;
pub use review::Review;
pub use status::Status;
pub use sync::{MutexExt, RwLockExt};
