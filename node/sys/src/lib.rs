//! The node's access to its machine: files, sockets, threads, programs, the load average and systemd.
//! Also the limits that several folders share, and the containment of panics.

pub mod blocking;
pub mod contain;
pub mod files;
pub mod journal;
pub mod limits;
pub mod load;
pub mod net;
pub mod owner;
pub mod program;
pub mod sandbox;
pub mod systemd;
pub mod tls;

/// The reason why a command of `ppswd` has failed. Most reasons are only texts for people, but some also set the exit code.
pub type Failure = Box<dyn std::error::Error + Send + Sync>;
