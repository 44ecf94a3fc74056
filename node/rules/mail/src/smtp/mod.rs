//! Commands, replies and content of SMTP (RFC 5321), independent of any connection.

pub mod address;
pub mod codes;
pub mod command;
pub mod data;
pub mod dot;
mod header_lines;
pub mod line;
mod repair;
pub mod reply;
pub mod scope;
mod separator;
mod server_reply;

pub use address::mailbox_fault;
pub use data::{ContentReader, LineEnds, plain_length};

pub use server_reply::ServerReply;
