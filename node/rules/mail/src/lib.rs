//! Formats of mail: headers, addresses, delivery status notifications, and the commands and replies
//! of SMTP. This crate does no I/O and reads no clock.
//!
//! As a crate of the rules, it must not know sockets, disks or the cluster.

mod address;
mod ascii;
pub mod local_part;
pub mod message;
mod names;
pub mod smtp;

pub use address::{AddrSpec, canonical, canonical_address};
pub use ascii::{ascii_address, escaped_address, percent_escaped, preferably_ascii};
pub use names::{canonical_login, canonical_path, canonical_user, login_key};
