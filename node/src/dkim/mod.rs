//! Signs mail (DKIM, RFC 6376) with the keys of the cluster.

mod keys;
mod records;
mod sign;

pub(crate) use keys::KeyRing;
pub use keys::Keys;
pub(crate) use records::watch_records;
pub(crate) use sign::{Form, Signer, read_header, sign};
