//! The node's access to its machine: files, sockets, threads, programs, the load average and
//! systemd. It also has the limits that several crates share, and the containment of panics.
//!
//! As a crate of the mail path, it must not know web pages, importers, or how the control plane
//! works inside.

pub mod blocking;
pub mod command;
pub mod contain;
pub mod files;
pub mod gate;
pub mod journal;
pub mod limits;
pub mod load;
pub mod lock;
pub mod net;
pub mod owner;
pub mod probe;
pub mod program;
pub mod proxy;
pub mod sandbox;
pub mod systemd;
pub mod tls;

/// Why a command of `ppswd` has failed. Most errors are only shown to the user, but some also set
/// the exit code.
pub type Failure = Box<dyn std::error::Error + Send + Sync>;
