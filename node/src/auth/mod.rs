//! Sender authentication in both directions: `verify` checks incoming mail, and `sign` signs and seals
//! outgoing mail with the keys that `secrets` decrypts.

pub(crate) mod alignment;
pub(crate) mod provenance;
pub(crate) mod secrets;
pub mod sign;
pub mod verify;
