//! A Postfix with several personalities, each on its own address.

use std::{
    fmt::Write as _,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use rcgen::{CertificateParams, KeyPair, date_time_ymd};
use tempfile::TempDir;

use super::{directory_of, maildir, open_directory};
use crate::postfix::{Master, Setup};

/// User without privileges that matter.
const OWNER: u32 = 65_534;

/// An smtpd with its address and special options. `{dir}` in an option becomes the directory with
/// `certificate` and `key`.
pub struct Service<'a> {
    pub address: SocketAddr,
    pub options: &'a [&'a str],
}

/// A running Postfix. It accepts mail for `a` and `b` in all domains below `example.org`.
pub struct Postfix {
    _master: Master,
    dir: TempDir,
}

impl Postfix {
    pub fn start(services: &[Service<'_>]) -> Self {
        let dir = open_directory("postfix");
        for (name, owner) in [("etc", None), ("mail", Some(OWNER))] {
            directory_of(&dir, name, owner);
        }
        let etc = dir.path().join("etc");
        make_certificate(&etc);
        std::fs::write(etc.join("mailboxes"), "/^a@/ a/\n/^b@/ b/\n").unwrap();
        std::fs::write(etc.join("domains"), "/\\.example\\.org$/ here\n").unwrap();
        let mut master = String::new();
        for service in services {
            write!(master, "{} inet n - n - - smtpd", service.address).unwrap();
            for option in service.options {
                let option = option.replace("{dir}", &etc.display().to_string());
                write!(master, " -o {option}").unwrap();
            }
            master.push('\n');
        }
        let settings = configuration(dir.path());
        let setup = Setup { settings: &settings, services: &master, ..Setup::default() };
        Self { _master: setup.start(dir.path()), dir }
    }

    /// Returns the messages in a mailbox, with CRLF line ends.
    pub fn mail(&self, user: &str) -> Vec<Vec<u8>> {
        maildir(&self.dir.path().join("mail").join(user))
    }

    /// Whether every message that Postfix has queued has left its queue again.
    pub fn is_idle(&self) -> bool {
        let log = self.log();
        let queued = log.matches(": message-id=").count();
        queued > 0 && queued == log.matches(": removed").count()
    }

    /// Returns Postfix's log.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("mail.log")).unwrap_or_default()
    }
}

/// Creates `certificate` and `key` that nobody should trust: expired, for another name, and
/// self-signed.
pub fn make_certificate(dir: &Path) {
    let mut params = CertificateParams::new(vec!["mail.elsewhere.example".to_owned()]).unwrap();
    params.not_before = date_time_ymd(2001, 1, 1);
    params.not_after = date_time_ymd(2002, 1, 1);
    // The clients of `bench day` accept no other kind of key.
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let certificate = params.self_signed(&key).unwrap();
    let write = |name: &str, text: String| {
        let path: PathBuf = dir.join(name);
        std::fs::write(path, text).unwrap();
    };
    write("certificate", certificate.pem());
    write("key", key.serialize_pem());
}

fn configuration(dir: &Path) -> String {
    let here = dir.display();
    format!(
        "myhostname = mx.example.org\n\
         mydestination =\n\
         alias_maps =\n\
         alias_database =\n\
         mynetworks = 127.0.0.2/32\n\
         disable_dns_lookups = yes\n\
         smtpd_peername_lookup = no\n\
         smtpd_client_connection_count_limit = 0\n\
         smtpd_error_sleep_time = 0\n\
         smtpd_tls_security_level = none\n\
         smtpd_tls_received_header = yes\n\
         smtpd_relay_restrictions = reject_unauth_destination\n\
         local_header_rewrite_clients =\n\
         virtual_mailbox_domains = regexp:{here}/etc/domains\n\
         virtual_mailbox_base = {here}/mail\n\
         virtual_mailbox_maps = regexp:{here}/etc/mailboxes\n\
         virtual_uid_maps = static:{OWNER}\n\
         virtual_gid_maps = static:{OWNER}\n\
         virtual_minimum_uid = 1\n"
    )
}
