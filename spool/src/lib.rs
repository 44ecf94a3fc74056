//! The replicated spool: a message is in the logs of a majority of its partition's voters, synced
//! to disk, before the client gets its `250`.
//!
//! It must not know SMTP, the policy or the control plane.
//!
//! Layers, each using only those before it:
//!
//! * [`env`]: all access to the disk, so that a simulation can replace it;
//! * [`log`]: one segmented log per node, group commit, recovery;
//! * [`group`]: Raft groups on that log, and their network;
//! * [`queue`]: the state machine of a partition (the queue index), writing and reading of
//!   messages.
//!
//! Nothing here knows SMTP.

pub mod env;
mod faults;
mod metrics;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing {
    //! Entry points of the targets in `chaos/fuzz`. Not part of the API.
    pub use crate::{
        group::fuzzing::raft_wire,
        log::fuzzing::log_record,
        queue::fuzzing::{queue_entry, queue_entry_input},
    };
}
pub mod group;
pub mod limits;
pub mod log;
mod opaque;
pub mod queue;
mod rate;
pub mod ticks;

pub use opaque::Opaque;
