//! A Dovecot that accepts mail by LMTP, and checks passwords.

use std::{
    fmt::Write as _,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::Path,
    process::Command,
};

use rustix::process::Signal;
use tempfile::TempDir;

use super::{START, directory_of, maildir, open_directory, wait_for_listener};
use crate::{
    process::{Guard, signal},
    wait_for,
};

const PROGRAM: &str = "/usr/sbin/dovecot";
const ADMINISTRATOR: &str = "/usr/bin/doveadm";
/// User without privileges that matter.
const OWNER: u32 = 65_534;

/// TCP port of the authentication service.
const AUTH_PORT: u16 = 12_345;

/// A running Dovecot.
pub struct Dovecot {
    dir: TempDir,
    master: Guard,
    address: IpAddr,
}

impl Dovecot {
    /// Starts a Dovecot on two addresses with the same port. If a mailbox is full, `address` gives
    /// a temporary error (452), and `strict` a permanent one (552).
    pub fn start(address: SocketAddr, strict: IpAddr) -> Self {
        Self::start_in(address, strict, |_| String::new())
    }

    /// Starts a Dovecot that runs a Sieve script for all users, and sends mail through `relay`.
    pub fn start_with_sieve(address: SocketAddr, script: &str, relay: SocketAddr) -> Self {
        Self::start_in(address, Ipv4Addr::LOCALHOST.into(), |dir| {
            let path = dir.join("mail/all.sieve");
            std::fs::write(&path, script).unwrap();
            format!(
                "submission_host = {relay}\npostmaster_address = postmaster@example.org\n\
                 plugin {{\n  sieve_before = {}\n}}\n\
                 protocol lmtp {{\n  mail_plugins = $mail_plugins sieve\n}}\n",
                path.display()
            )
        })
    }

    /// `more_settings` gets the directory of this Dovecot.
    fn start_in(
        address: SocketAddr,
        strict: IpAddr,
        more_settings: impl Fn(&Path) -> String,
    ) -> Self {
        assert!(Path::new(PROGRAM).exists(), "{PROGRAM} is missing: tests/run installs it");
        let dir = open_directory("dovecot");
        directory_of(&dir, "run", None);
        directory_of(&dir, "mail", Some(OWNER));
        let path = dir.path().join("dovecot.conf");
        let settings = configuration(dir.path(), address, strict) + &more_settings(dir.path());
        std::fs::write(&path, settings).unwrap();
        std::fs::write(dir.path().join("users"), "").unwrap();
        let log = dir.path().join("log");
        let master = Guard::spawn(Command::new(PROGRAM).arg("-F").arg("-c").arg(&path), &log);
        for ip in [address.ip(), strict] {
            wait_for_listener(SocketAddr::new(ip, address.port()), &log);
        }
        Self { dir, master, address: address.ip() }
    }

    /// Returns the Unix socket and the TCP address that check passwords. All users have the password
    /// `any`.
    pub fn auth_sockets(&self) -> [String; 2] {
        let path = self.dir.path().join("run/auth-client");
        [path.display().to_string(), SocketAddr::new(self.address, AUTH_PORT).to_string()]
    }

    /// Returns the path of the Unix socket for LMTP.
    pub fn lmtp_socket(&self) -> String {
        self.dir.path().join("run/lmtp").display().to_string()
    }

    /// Sets the users, with the sizes of their mailboxes in bytes. 0 means any size.
    pub fn set_users(&self, users: &[(&str, u64)]) {
        let mut text = String::new();
        for (user, bytes) in users {
            let home = self.dir.path().join("mail").join(user);
            write!(text, "{user}:{{PLAIN}}any:{OWNER}:{OWNER}::{}::", home.display()).unwrap();
            writeln!(text, "userdb_quota_rule=*:bytes={bytes}").unwrap();
        }
        // Replace the file atomically, because Dovecot reads it when it has changed.
        let new = self.dir.path().join("users.new");
        std::fs::write(&new, text).unwrap();
        std::fs::rename(new, self.dir.path().join("users")).unwrap();
        // Dovecot checks the file at most once a second.
        for (user, bytes) in users {
            let rule = format!("*:bytes={bytes}");
            wait_for(&format!("{rule} of {user}"), START, || {
                let mut command = Command::new(ADMINISTRATOR);
                command.arg("-c").arg(self.dir.path().join("dovecot.conf"));
                let output = command.args(["user", "-f", "quota_rule", user]).output().unwrap();
                (String::from_utf8_lossy(&output.stdout).trim() == rule).then_some(())
            });
        }
    }

    /// Returns the messages in a user's folder, with CRLF line ends. The inbox is the folder with
    /// an empty name.
    pub fn mail(&self, user: &str, folder: &str) -> Vec<Vec<u8>> {
        let inbox = self.dir.path().join("mail").join(user).join("Maildir");
        maildir(&if folder.is_empty() { inbox } else { inbox.join(format!(".{folder}")) })
    }

    /// Returns Dovecot's log.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }
}

impl Drop for Dovecot {
    fn drop(&mut self) {
        // The master ends its child processes, which are not in its process group.
        signal(self.master.pid(), Signal::TERM);
        let _ = self.master.0.wait();
    }
}

fn configuration(dir: &Path, address: SocketAddr, strict: IpAddr) -> String {
    let here = dir.display();
    format!(
        "protocols = lmtp\n\
         base_dir = {here}/run\n\
         state_dir = {here}/run\n\
         log_path = /dev/stderr\n\
         ssl = no\n\
         first_valid_uid = 1\n\
         mail_location = maildir:~/Maildir\n\
         auth_username_format = %Ln\n\
         recipient_delimiter = +\n\
         passdb {{\n  driver = passwd-file\n  args = {here}/users\n}}\n\
         userdb {{\n  driver = passwd-file\n  args = {here}/users\n}}\n\
         mail_plugins = quota\n\
         plugin {{\n  quota = maildir:User quota\n  quota_grace = 0\n}}\n\
         lmtp_save_to_detail_mailbox = yes\n\
         lda_mailbox_autocreate = yes\n\
         service lmtp {{\n  \
           inet_listener lmtp {{\n    address = {0} {strict}\n    port = {1}\n  }}\n\
         }}\n\
         service auth {{\n  \
           inet_listener {{\n    address = {0}\n    port = {AUTH_PORT}\n  }}\n\
         }}\n\
         auth_failure_delay = 0\n\
         quota_full_tempfail = yes\n\
         local {strict} {{\n  quota_full_tempfail = no\n}}\n",
        address.ip(),
        address.port(),
    )
}
