//! Signs mail (DKIM, RFC 6376) with the keys of the cluster.

mod keys;
mod message;
mod records;

pub(crate) use keys::KeyRing;
pub use keys::Keys;
pub use message::{Form, SharedHash, Signer, read_header, sign};
pub use records::watch_records;
