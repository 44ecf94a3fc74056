//! The control plane: membership of the cluster, placement of partitions, drains, versions of
//! policy and tables, and the gRPC services between nodes and for operators.
//!
//! It must not know the policy, the mail path or any service.
//!
//! Layers, from the bottom:
//!
//! * [`pki`], [`token`]: certificates and join tokens;
//! * [`state`]: the state machine of the control group, and what follows from it, without I/O;
//! * [`flow`], [`report`]: the verdict on the flow of mail, and the results of commands, also
//!   without I/O;
//! * [`identity`], `credential`, [`kept`], `levels`, `dial`, `reach`, [`founding`]: the files of
//!   nodes and operators, and connections to other nodes;
//! * `context`: data that all parts of a running node share, with its version store and event log.
//!   It starts nothing;
//! * `reconcile`, `peers`, [`versions`], `events`, `serve`: the parts that run;
//! * [`Plane`]: the public handle, which starts and stops the parts. They never use it.
//!
//! [`client`] is for operators. [`requeue`] serves both them and the nodes.

mod access;
pub mod client;
mod context;
mod credential;
mod dial;
mod enrol;
mod error;
mod events;
pub mod expiry;
mod files;
pub mod flow;
pub mod founding;
mod hooks;
mod https;
pub mod identity;
mod import;
pub mod kept;
mod keys;
mod levels;
pub mod limits;
pub mod listing;
mod metrics;
mod outcome;
pub mod parts;
mod peers;
pub mod pki;
mod plane;
mod reach;
mod reconcile;
mod recover;
mod rejoin;
pub mod report;
pub mod requeue;
mod scan;
pub mod secrets;
mod serve;
pub mod slowed;
mod sockets;
pub mod source_runs;
pub mod state;
pub mod token;
mod tunnel;
pub mod versions;

pub use context::PlaneOptions;
pub use credential::{NewCredential, make_credential};
pub use enrol::{Applicant, init, join};
pub use error::PlaneError;
pub use files::{write_public_file, write_secret_file};
pub use flow::census::Census;
pub use hooks::{
    CompileError, Compiled, ConfigurationHooks, DiagnosticHooks, DryRun, GracePeriod, HealingHooks,
    NodeHooks, Unconfigured,
};
pub use plane::Plane;
pub use recover::{Recovered, recover};
pub use rejoin::{
    QuarantinedLogs, finish_rejoin, rejoin, rejoin_when_possible, require_peers, set_aside,
};
pub use serve::{
    operator::{Operated, Operator},
    rates::MailRates,
    view::ClusterView,
};
pub use state::{no_leader, unknown_partitions};
