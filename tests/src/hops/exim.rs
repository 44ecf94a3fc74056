//! An Exim that accepts mail for one domain.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
};

use tempfile::TempDir;

use super::{directory_of, maildir, open_directory, wait_for_listener};
use crate::{
    process::{GroupGuard, id_of},
    stores::exim,
};

/// User that is compiled into Exim.
const USER: &str = "Debian-exim";

/// A running Exim. It accepts mail for `a` and `b` in one domain and those below it.
pub struct Exim {
    dir: TempDir,
    _daemon: GroupGuard,
}

impl Exim {
    pub fn start(address: SocketAddr, domain: &str) -> Self {
        Self::start_with(address, domain, &[])
    }

    /// Like [`Self::start`], with more main options.
    pub fn start_with(address: SocketAddr, domain: &str, options: &[&str]) -> Self {
        let options: String = options.iter().map(|option| format!("{option}\n")).collect();
        Self::start_configured(address, domain, |dir| options + &mailboxes(dir, domain))
    }

    /// Starts an Exim with other rules. `rest` returns the configuration after the options for its
    /// files and its address, given its directory.
    pub fn start_configured(
        address: SocketAddr,
        domain: &str,
        rest: impl FnOnce(&Path) -> String,
    ) -> Self {
        let dir = open_directory("exim");
        for name in ["spool", "mail"] {
            directory_of(&dir, name, Some(id_of("/etc/passwd", USER)));
        }
        let path = dir.path().join("exim.conf");
        std::fs::write(&path, basics(dir.path(), address, domain) + &rest(dir.path())).unwrap();
        let log = dir.path().join("log");
        let mut command = Command::new(exim());
        let daemon = GroupGuard::spawn(command.arg("-C").arg(&path).args(["-bdf", "-q1m"]), &log);
        wait_for_listener(address, &log);
        Self { dir, _daemon: daemon }
    }

    /// Returns the path of the main log.
    pub fn mainlog(&self) -> PathBuf {
        self.dir.path().join("spool/mainlog")
    }

    /// Returns the messages in a mailbox, with CRLF line ends.
    pub fn mail(&self, user: &str) -> Vec<Vec<u8>> {
        maildir(&self.dir.path().join("mail").join(user))
    }
}

fn basics(dir: &Path, address: SocketAddr, domain: &str) -> String {
    let here = dir.display();
    format!(
        "primary_hostname = mx.{domain}\n\
         exim_path = {}\n\
         spool_directory = {here}/spool\n\
         log_file_path = {here}/spool/%slog\n\
         keep_environment =\n\
         local_interfaces = {}\n\
         daemon_smtp_ports = {}\n\
         host_lookup =\n\
         rfc1413_hosts =\n\
         tls_advertise_hosts =\n\
         deliver_drop_privilege\n",
        exim().display(),
        address.ip(),
        address.port(),
    )
}

fn mailboxes(dir: &Path, domain: &str) -> String {
    let here = dir.display();
    format!(
        "acl_smtp_rcpt = rcpt\n\
         begin acl\n\
         rcpt:\n  \
           require domains = {domain} : *.{domain}\n  \
           require verify = recipient\n  \
           accept\n\
         short_lines:\n  \
           deny condition = ${{if >{{$max_received_linelength}}{{998}}}}\n    \
             message = maximum allowed line length is 998 octets\n  \
           accept\n\
         begin routers\n\
         here:\n  \
           driver = accept\n  domains = {domain} : *.{domain}\n  local_parts = a : b\n  transport = maildir\n\
         begin transports\n\
         maildir:\n  \
           driver = appendfile\n  directory = {here}/mail/$local_part_data\n  maildir_format\n  \
           user = {USER}\n  envelope_to_add\n  return_path_add\n"
    )
}
