//! Debian's amavisd-new, without its scanners for spam and viruses.

use std::{fs, net::SocketAddr, process::Command};

use tempfile::TempDir;

use super::{directory_of, open_directory, wait_for_listener};
use crate::process::GroupGuard;

/// The user `nobody`.
const OWNER: u32 = 65_534;

/// A running amavisd-new. It bounces messages with `.exe` files.
pub struct Amavis {
    _process: GroupGuard,
    dir: TempDir,
}

impl Amavis {
    /// Starts a filter on `address` that returns mail to `back`. `settings` are lines of Perl.
    pub fn start(address: SocketAddr, back: SocketAddr, settings: &str) -> Self {
        let dir = open_directory("amavis");
        let home = directory_of(&dir, "home", Some(OWNER));
        let text = format!(
            r"$MYHOME = $TEMPBASE = '{home}';
            $daemon_user = 'nobody';
            @daemon_groups = ('nogroup');
            $myhostname = 'filter.example.org';
            $inet_socket_bind = $local_client_bind_address = '{ip}';
            $inet_socket_port = {port};
            $unix_socketname = undef;
            @inet_acl = ('127.0.0.0/8');
            $forward_method = $notify_method = 'smtp:{back}';
            $do_syslog = $enable_db = $enable_dkim_verification = 0;
            $logfile = '{home}/log';
            @local_domains_maps = @bypass_virus_checks_maps = @bypass_spam_checks_maps = (1);
            @decoders = ();
            $banned_filename_re = new_RE(qr'\.exe$');
            $final_banned_destiny = D_BOUNCE;
            {settings}
            1;",
            home = home.display(),
            ip = address.ip(),
            port = address.port(),
        );
        let path = dir.path().join("amavisd.conf");
        fs::write(&path, text).unwrap();
        let output = dir.path().join("output");
        let mut command = Command::new("/usr/sbin/amavisd");
        let process = GroupGuard::spawn(command.arg("-c").arg(path).arg("foreground"), &output);
        wait_for_listener(address, &output);
        Self { _process: process, dir }
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("home/log")).unwrap()
    }
}
