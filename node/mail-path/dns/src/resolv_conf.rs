//! Follows the `nameserver` lines of `/etc/resolv.conf`.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use ppsw_sys::{files, net};

/// A change of the file takes effect after this time.
pub(super) const REREAD_INTERVAL: Duration = Duration::from_secs(1);

pub(super) const FILE_BYTES_MAX: u64 = 1 << 20;

/// A generous limit: the C library uses only the first three servers.
const SERVERS_MAX: usize = 16;

const PORT: u16 = 53;

/// The server that the C library asks if the file names none.
pub(super) const DEFAULT_SERVER: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), PORT);

pub(super) struct ResolvConf {
    path: PathBuf,
    read_at: Option<Instant>,
    /// Whether the last reading failed. Only the first failure in a row is logged.
    is_failing: bool,
}

impl ResolvConf {
    pub(super) fn new(path: &Path) -> Self {
        Self { path: path.to_owned(), read_at: None, is_failing: false }
    }

    /// Returns the servers, unless they were read a moment ago. It also returns `None` while the
    /// file is missing or empty, as it is while a program replaces it.
    pub(super) fn poll(&mut self, now: Instant) -> Option<Vec<SocketAddr>> {
        if self.read_at.is_some_and(|read_at| now < read_at + REREAD_INTERVAL) {
            return None;
        }
        self.read_at = Some(now);

        let servers = self.read();
        if !self.is_failing
            && let Err(error) = &servers
        {
            tracing::warn!(path = %self.path.display(), %error,
                "cannot read the DNS servers, so the last known ones or 127.0.0.1 are asked; \
                 repair the file, or set dns in ppswd.toml");
        }
        self.is_failing = servers.is_err();
        servers.ok()
    }

    fn read(&self) -> io::Result<Vec<SocketAddr>> {
        let bytes = files::read(&self.path, FILE_BYTES_MAX)?;
        let servers = parse_servers(&String::from_utf8_lossy(&bytes));
        if servers.is_empty() {
            return Err(io::Error::other("expected a nameserver line with an address, found none"));
        }
        Ok(servers)
    }
}

fn parse_servers(text: &str) -> Vec<SocketAddr> {
    text.lines().filter_map(parse_nameserver_line).take(SERVERS_MAX).collect()
}

fn parse_nameserver_line(line: &str) -> Option<SocketAddr> {
    let mut words = line.split_ascii_whitespace();
    if words.next()? != "nameserver" {
        return None;
    }

    // A comment or an interface may follow the address.
    let value = words.next()?.split(['#', ';']).next()?;
    let (address, interface) = value.split_once('%').unwrap_or((value, ""));
    let mut server = SocketAddr::new(address.parse().ok()?, PORT);
    if let SocketAddr::V6(server) = &mut server
        && !interface.is_empty()
    {
        // Like the C library, ask the server anyway if the interface is unknown.
        let index = interface.parse().or_else(|_| net::interface_index(interface));
        server.set_scope_id(index.unwrap_or(0));
    }
    Some(server)
}

#[cfg(test)]
mod tests {
    use ppsw_base::{Clock as _, SystemClock};

    use super::*;

    #[test]
    fn only_nameserver_lines_are_read() {
        let text = "# nameserver 192.0.2.1\ndomain (none)\nsearch a..b\nnameserver 192.0.2.53#a\r\n\
                    options odd\nnameserver\nnameserver none\nnameservers 192.0.2.2\n\
                    \tnameserver\t2001:db8::53 ; b";
        let expected = ["192.0.2.53:53", "[2001:db8::53]:53"].map(|text| text.parse().unwrap());
        assert_eq!(parse_servers(text), expected);
        assert_eq!(parse_servers(&"nameserver ::1\n".repeat(99)).len(), SERVERS_MAX);
    }

    #[test]
    fn server_keeps_its_interface() {
        let expected = ["[fe80::53%1]:53", "[fe80::53%7]:53"].map(|text| text.parse().unwrap());
        assert_eq!(parse_servers("nameserver fe80::53%lo\nnameserver fe80::53%7"), expected);
    }

    #[test]
    fn file_without_servers_changes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("resolv.conf");
        let mut file = ResolvConf::new(&path);
        let start = SystemClock.instant();
        assert_eq!(file.poll(start), None);
        files::replace(&path, b"# B\xfcro\nnameserver 127.0.0.1\n").unwrap();
        assert_eq!(file.poll(start), None, "it was read a moment ago");
        assert_eq!(file.poll(start + REREAD_INTERVAL), Some(vec![DEFAULT_SERVER]));
        files::replace(&path, b"").unwrap();
        assert_eq!(file.poll(start + REREAD_INTERVAL * 2), None);
    }
}
