//! The SMTP front end: accepts connections, speaks SMTP, asks the rules, and streams messages into
//! the spool.
//!
//! As a crate of the mail path, it must not know web pages, importers, or how the control plane
//! works inside.
//!
//! [`Listener`] accepts and limits connections. Each becomes a session: a state machine (`session`)
//! over a `wire`, which buffers lines and replies. Sessions use the rest of the node through
//! traits, so that tests can replace it: [`Rules`] (decisions), [`Intake`] (the spool),
//! [`Events`] (the log), and `Dns`.

mod admission;
mod auth;
mod client_certificate;
mod client_name;
mod content;
mod counts;
mod events;
mod filtering;
mod front_end;
mod handshake;
mod intake;
mod listener;
mod log;
mod new_body;
mod pressure;
mod rules;
mod senders;
mod session;
pub(crate) mod tls;
mod validity;
mod wire;

pub use auth::{Login, check_password};
pub use events::{Arrival, Events, Peer, RefusedMail, Rejection, SigningNote};
pub use front_end::{Activity, FrontEnd, IsLocked, LockUser, Supports};
pub use intake::{ClusterIntake, Incoming, Intake, StoredBody};
pub use listener::Listener;
pub use rules::Rules;
pub use session::{direct, serve_from};
pub use tls::{Certificates, Deleted, TlsError, TlsErrors};
pub use wire::Transport;
