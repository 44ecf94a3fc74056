//! Knows which servers are asked now: fixed ones, or those of `/etc/resolv.conf`.

use std::{
    net::SocketAddr,
    path::Path,
    sync::{Arc, Mutex},
};

use hickory_resolver::net::NetError;
use ppsw_base::{Clock as _, MutexExt as _, SystemClock};
use tracing::{info, warn};

use super::{
    resolv_conf::{DEFAULT_SERVER, ResolvConf},
    servers::Servers,
};

/// The current DNS servers of a resolver.
pub(super) struct Upstream(Mutex<State>);

struct State {
    servers: Arc<Servers>,
    /// The file whose changes are followed, or `None` if the servers are fixed.
    file: Option<ResolvConf>,
}

impl Upstream {
    pub(super) fn fixed(addresses: &[SocketAddr]) -> Result<Self, NetError> {
        let servers = Arc::new(Servers::new(addresses, 0)?);
        Ok(Self(Mutex::new(State { servers, file: None })))
    }

    pub(super) fn following(path: &Path) -> Result<Self, NetError> {
        let mut file = ResolvConf::new(path);
        let addresses = file.poll(SystemClock.instant()).unwrap_or_else(|| vec![DEFAULT_SERVER]);
        let servers = Arc::new(Servers::new(&addresses, 0)?);
        Ok(Self(Mutex::new(State { servers, file: Some(file) })))
    }

    /// Returns the servers for a new question. Questions that are under way keep theirs.
    pub(super) fn servers(&self) -> Arc<Servers> {
        let mut state = self.0.locked();
        if let Some(file) = &mut state.file
            && let Some(addresses) = file.poll(SystemClock.instant())
            && addresses != state.servers.addresses
        {
            state.change_to(&addresses);
        }
        Arc::clone(&state.servers)
    }
}

impl State {
    fn change_to(&mut self, addresses: &[SocketAddr]) {
        let servers = match Servers::new(addresses, self.servers.generation + 1) {
            Ok(servers) => servers,
            Err(error) => return warn!(?addresses, %error, "cannot use the new DNS servers"),
        };
        info!(?addresses, "the DNS servers have changed");
        if self.servers.is_local() && !servers.is_local() {
            warn!(
                ?addresses,
                "DANE is off, because /etc/resolv.conf now names a server on another machine; \
                 name only loopback addresses there, or set dns in ppswd.toml"
            );
        }
        self.servers = Arc::new(servers);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ppsw_sys::files;

    use super::*;

    #[test]
    fn servers_and_their_trust_follow_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("resolv.conf");
        let upstream = Upstream::following(&path).unwrap();
        assert_eq!(upstream.servers().addresses, [DEFAULT_SERVER]);
        for (text, first, is_local, generation) in [
            ("nameserver 192.0.2.53\nnameserver ::1\n", "192.0.2.53:53", false, 1),
            ("", "192.0.2.53:53", false, 1),
            ("domain (none)\nnameserver ::1\n", "[::1]:53", true, 2),
            ("nameserver ::1\n", "[::1]:53", true, 2),
        ] {
            files::replace(&path, text.as_bytes()).unwrap();
            std::thread::sleep(Duration::from_millis(1_010));
            let servers = upstream.servers();
            assert_eq!(servers.addresses[0].to_string(), first);
            assert_eq!((servers.is_local(), servers.generation), (is_local, generation), "{text}");
        }
    }
}
