//! Signs mail (DKIM, RFC 6376) with the keys of the cluster.

mod keys;
mod message;

pub use keys::{KeyRing, Keys, MissingSecrets};
pub use message::{Form, SharedHash, Signer, read_header, sign};
