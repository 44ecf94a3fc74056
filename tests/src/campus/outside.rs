//! The outside world: a Postfix that is the MX of some domains. It receives mail, and callouts that
//! verify senders.

use std::{
    net::{IpAddr, Ipv4Addr},
    os::unix::fs::chown,
    path::{Path, PathBuf},
};

use super::{ANSWERS, Network, maildir, read, subdirectory, submit};
use crate::postfix::{self, Master, Setup};

/// `mx.example.org`, `www.example.com`.
pub(super) const ADDRESSES: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)), IpAddr::V4(Ipv4Addr::new(203, 0, 113, 2))];

/// User without privileges that matter.
const OWNER: u32 = 65_534;

/// A running Postfix.
pub struct Outside {
    dir: PathBuf,
    _postfix: Master,
}

impl Outside {
    pub(super) fn start(network: &Network, dir: &Path) -> Self {
        for folder in ["etc", "mail"] {
            subdirectory(dir, folder);
        }
        chown(dir.join("mail"), Some(OWNER), None).unwrap();
        let etc = dir.join("etc");
        std::fs::write(etc.join("answers"), ANSWERS).unwrap();
        std::fs::write(etc.join("mailboxes"), "/^/ all/\n").unwrap();
        let setup = Setup {
            settings: &configuration(dir),
            services: "smtp inet n - n - - smtpd\n",
            ..Setup::default()
        };
        let postfix = setup.start_in(dir, |program| network.command(program));
        Self { dir: dir.to_owned(), _postfix: postfix }
    }

    /// Sends a message (lines end with LF) from this host.
    pub fn send(&self, network: &Network, from: &str, to: &str, message: &str) {
        let mut command = postfix::command_in("sendmail", |program| network.command(program));
        command.arg("-C").arg(self.dir.join("etc")).args(["-f", from, to]);
        submit(&mut command, message);
    }

    /// Returns the messages that were delivered here, with `Delivered-To`.
    pub fn mail(&self) -> Vec<String> {
        maildir(&self.dir.join("mail/all"))
    }

    /// Returns Postfix's log.
    pub fn log(&self) -> String {
        read(&self.dir.join("mail.log"))
    }
}

fn configuration(dir: &Path) -> String {
    let [mx, www] = ADDRESSES;
    let here = dir.display();
    format!(
        "myhostname = mx.example.org\n\
         mydestination =\n\
         alias_maps =\n\
         alias_database =\n\
         inet_interfaces = {mx}, {www}\n\
         mynetworks = 127.0.0.0/8\n\
         smtp_bind_address = {mx}\n\
         smtp_tls_security_level = may\n\
         smtpd_relay_restrictions = reject_unauth_destination\n\
         smtpd_recipient_restrictions = check_recipient_access texthash:{here}/etc/answers\n\
         virtual_mailbox_domains = example.org, forger.example, norfc.example, www.example.com, cambridge.org,\n  \
         r.cambridge.org\n\
         virtual_mailbox_base = {here}/mail\n\
         virtual_mailbox_maps = regexp:{here}/etc/mailboxes\n\
         virtual_uid_maps = static:{OWNER}\n\
         virtual_gid_maps = static:{OWNER}\n\
         virtual_minimum_uid = 1\n"
    )
}
