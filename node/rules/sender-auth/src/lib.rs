//! SPF, DKIM, DMARC and ARC.
//!
//! As a crate of the rules, it must not know sockets, disks or the cluster.
//!
//! The crate opens no sockets and reads no clock: the caller provides a [`Lookup`] and the time. No
//! message is kept in memory, because [`BodyHashes`] reads the body while it arrives.
//!
//! A `header` is the fields of a message with their CRLF, with or without the empty line after them.

pub mod arc;
mod body;
pub mod dkim;
pub mod dmarc;
mod header;
mod lookup;
mod name;
mod results;
pub mod spf;
mod tags;
#[cfg(test)]
mod testing;

pub use body::{BodyHashes, Hashes};
pub use dkim::SignError;
pub use lookup::{Family, Lookup, LookupError};
pub use results::results;
