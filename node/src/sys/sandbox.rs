//! Cuts a node of `ppswd dev --policy` off from everything that its policy names.
//!
//! The state belongs to the process, and is checked where sockets are opened and programs are
//! started. So it also holds for policies that are pushed later, and for every user of a connector.

use std::{io, net::SocketAddr, sync::OnceLock};

use serde::{Deserialize, Serialize};

static SINK: OnceLock<Sink> = OnceLock::new();

/// The addresses of the mail sink that replaces every destination.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Sink {
    pub(crate) smtp: SocketAddr,
    pub(crate) lmtp: SocketAddr,
}

/// Confines this process for the rest of its life.
pub(crate) fn enter(sink: Sink) {
    SINK.get_or_init(|| sink);
    ppsw_filter::switch_off();
    tracing::warn!(sink = %sink.smtp, "dev_sink is set: no mail is filtered or really delivered");
}

/// Returns the sink if this process is confined.
pub(crate) fn sink() -> Option<&'static Sink> {
    SINK.get()
}

/// Fails if this process may not connect to an address. Loopback addresses are no exception,
/// because a mail server or proxy on this machine could pass the data on.
pub(crate) fn check(to: SocketAddr) -> io::Result<()> {
    if sink().is_none_or(|sink| to == sink.smtp || to == sink.lmtp) {
        return Ok(());
    }
    let text = "a node of `ppswd dev --policy` connects only to its mail sink";
    Err(io::Error::new(io::ErrorKind::PermissionDenied, text))
}
