//! Looks up names in `/etc/hosts`, so that a route can name a host that the DNS does not know.

use std::{
    io,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Mutex,
    time::{Duration, Instant},
};

use hickory_resolver::{
    Hosts,
    proto::{op::Query, rr::RecordType},
};
use ppsw_base::MutexExt as _;
use ppsw_sys::files;

use super::name;

/// A change of the file takes effect after this time.
const REREAD_INTERVAL: Duration = Duration::from_secs(5);

const FILE_BYTES_MAX: u64 = 16 << 20;

pub(super) struct HostsFile {
    path: PathBuf,
    /// The content, and when the file was read.
    cached: Mutex<(Hosts, Option<Instant>)>,
}

impl HostsFile {
    pub(super) fn new(path: &Path) -> Self {
        Self { path: path.to_owned(), cached: Mutex::default() }
    }

    /// Returns the addresses of a host, those of IPv6 first.
    pub(super) fn addresses(&self, host: &str, now: Instant) -> Vec<IpAddr> {
        let Some(name) = name::parse(host) else { return Vec::new() };
        let (hosts, read_at) = &mut *self.cached.locked();
        if read_at.is_none_or(|read_at| now >= read_at + REREAD_INTERVAL) {
            *read_at = Some(now);
            match self.parse() {
                Ok(new) => *hosts = new,
                Err(error) if error.kind() == io::ErrorKind::NotFound => *hosts = Hosts::default(),
                // The former content is better than none, with which mail might bounce.
                Err(error) => {
                    tracing::warn!(path = %self.path.display(), %error, "cannot read the hosts file")
                }
            }
        }

        let mut addresses = Vec::new();
        for kind in [RecordType::AAAA, RecordType::A] {
            if let Some(lookup) = hosts.lookup_static_host(&Query::query(name.clone(), kind)) {
                addresses
                    .extend(lookup.answers().iter().filter_map(|record| record.data.ip_addr()));
            }
        }
        addresses
    }

    fn parse(&self) -> io::Result<Hosts> {
        let bytes = files::read(&self.path, FILE_BYTES_MAX)?;
        let mut hosts = Hosts::default();
        // A comment in Latin-1 would otherwise make the whole file unreadable.
        hosts.read_hosts_conf(String::from_utf8_lossy(&bytes).as_bytes())?;
        Ok(hosts)
    }
}

#[cfg(test)]
mod tests {
    use ppsw_base::{Clock as _, SystemClock};

    use super::*;

    #[test]
    fn names_and_aliases_are_found_and_follow_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("hosts");
        let text = b"# B\xfcro\r\n10.0.0.24\tStore.example.edu store # mail\r\nfd00::24 store\n";
        files::replace(&path, text).unwrap();
        let (file, now) = (HostsFile::new(&path), SystemClock.instant());
        let found = |host, now| format!("{:?}", file.addresses(host, now));
        assert_eq!(found("store.example.edu", now), "[10.0.0.24]");
        assert_eq!(found("store", now), "[fd00::24, 10.0.0.24]");
        assert_eq!(found("mail", now), "[]");
        files::replace(&path, b"10.0.0.25 store\n").unwrap();
        assert_eq!(found("store", now + REREAD_INTERVAL), "[10.0.0.25]");
    }
}
