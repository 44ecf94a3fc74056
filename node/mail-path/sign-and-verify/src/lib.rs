//! Sender authentication in both directions: `verify` checks incoming mail, and `sign` signs and seals
//! outgoing mail with the keys that `secrets` decrypts.

pub mod alignment;
pub mod provenance;
pub mod sign;
pub mod verify;
