//! An SMTP client and the connections of SMTP servers, for tests, chaos and `ppswd dev`.
//!
//! As part of a program, it must not know anything below `tests`.
//!
//! They have nothing in common with the SMTP code of `ppswd`. Otherwise, a test could not find a
//! mistake that both sides make.
//!
//! The tests of all crates also get their deadlines and the programs under test from here.

mod client;
mod connection;
mod dots;
mod patience;
mod programs;
pub mod scripted;
pub mod server;
mod tls;

pub use client::{Client, Reply, SendError, send_message};
pub use connection::{Connection, tcp};
pub use dots::stuff;
pub use patience::patient;
pub use programs::program;
pub use tls::ClientIdentity;
