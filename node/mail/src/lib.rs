//! Formats of mail: headers, addresses, delivery status notifications, and the commands and replies
//! of SMTP. This crate does no I/O and reads no clock.

mod address;
pub mod message;
mod names;
pub mod smtp;

pub use address::{AddrSpec, canonical, canonical_address};
pub use names::{canonical_path, canonical_user};
