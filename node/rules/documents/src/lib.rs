//! Reads ZIP archives and XML within limits, and the DMARC reports ([`feedback`]) that come in them.
//!
//! As a crate of the rules, it must not know sockets, disks or the cluster.

pub mod feedback;
pub mod xml;
pub mod zip;

/// Why a document cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DocumentError {
    /// The text is a clause that gives the reason.
    Damaged(&'static str),
    /// The content is larger than this many MiB.
    Unpacked(usize),
}
