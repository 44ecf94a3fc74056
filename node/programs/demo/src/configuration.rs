//! The configuration of a `dev` cluster: the Cambridge example, with all remote mail routed to the
//! sink.

use std::{io, net::SocketAddr, path::Path};

use ppsw_policy::example;
use ppsw_sys::files;

/// Writes `policy.kdl` and its tables below `dir/config`.
///
/// `sink` receives all remote mail, and `lmtp` replaces every message store. Node N, from 1 to
/// `nodes`, has the addresses 127.10.N.1 (mx), 127.10.N.2 (smart) and 127.10.N.3 (submit).
/// `accounts` pairs users with their crypt(3) hashes, and `filters` pairs kinds of content filters
/// with their servers.
pub fn dev_configuration(
    dir: &Path,
    sink: SocketAddr,
    lmtp: SocketAddr,
    nodes: u16,
    accounts: &[(String, String)],
    filters: &[(&str, &str)],
) -> io::Result<()> {
    let dir = dir.join("config");
    for (name, content) in example::content(sink, lmtp, nodes, accounts, filters)? {
        files::write(&dir.join(name), content.as_bytes())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn configuration_loads_from_its_directory() {
        let dir = tempfile::tempdir().unwrap();
        let sink = "127.10.0.1:2525".parse().unwrap();
        dev_configuration(dir.path(), sink, sink, 3, &[], &[]).unwrap();
        ppsw_policy_dir::load(&dir.path().join("config")).unwrap();
    }
}
