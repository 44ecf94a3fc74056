//! The node's access to its machine: files, sockets, threads, programs, the load average and systemd.
//! Also the limits that several folders share, and the containment of panics.

pub(crate) mod blocking;
pub mod contain;
pub mod files;
pub mod journal;
pub mod limits;
pub mod load;
pub mod net;
pub mod owner;
pub(crate) mod program;
pub(crate) mod sandbox;
pub mod systemd;
pub(crate) mod tls;
