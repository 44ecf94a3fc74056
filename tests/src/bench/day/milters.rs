//! Sets Postfix up for `bench day`, with OpenDKIM, OpenDMARC and a caching resolver.
//!
//! The milters of [`crate::filters`] are not made for speed. These use Unix sockets, which are cheaper
//! than TCP, and they write no logs.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    process::Command,
};

use super::{
    dkim::{Key, SELECTOR},
    world::{INSIDE, PORT, SITE, STORE, UNFILTERED},
};
use crate::{
    cluster::PATIENCE,
    process::{Guard, family},
    stores, wait_for,
};

const OPENDKIM: &str = "/usr/sbin/opendkim";
const OPENDMARC: &str = "/usr/sbin/opendmarc";
const UNBOUND: &str = "/usr/sbin/unbound";
const SUFFIXES: &str = "/usr/share/publicsuffix/public_suffix_list.dat";

/// Files that must exist, each with its Debian package.
pub(super) const NEEDED: [(&str, &str); 5] = [
    (OPENDKIM, "opendkim"),
    (OPENDMARC, "opendmarc"),
    (SUFFIXES, "publicsuffix"),
    (UNBOUND, "unbound"),
    ("/usr/bin/mount", "mount"),
];

/// Address of the resolver. Its port is 53, because `resolv.conf` cannot name another one.
const RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 12, 0, 53);

/// The programs beside Postfix. They run until this is dropped.
pub(in crate::bench) struct Milters {
    dir: PathBuf,
    daemons: Vec<Guard>,
}

impl Milters {
    /// Starts them in a directory below `dir`. The resolver passes all questions to `dns`.
    pub(super) fn start(dir: &Path, key: &Key, dns: SocketAddr) -> Self {
        let dir = dir.join("milters");
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("resolv.conf"), format!("nameserver {RESOLVER}\n")).unwrap();
        let mut milters = Self { dir: dir.clone(), daemons: Vec::new() };
        let (here, key) = (dir.display(), key.file.display());

        // Unbound would answer for the reverse zones of documentation addresses by itself.
        let unbound = format!(
            "server:\n interface: {RESOLVER}\n do-ip6: no\n username: \"\"\n chroot: \"\"\n \
             pidfile: \"\"\n use-syslog: no\n do-not-query-localhost: no\n \
             module-config: \"iterator\"\n local-zone: \"2.0.192.in-addr.arpa.\" nodefault\n \
             local-zone: \"100.51.198.in-addr.arpa.\" nodefault\n\
             forward-zone:\n name: \".\"\n forward-addr: {}@{}\n",
            dns.ip(),
            dns.port()
        );
        milters.add(UNBOUND, ["-d", "-c"], &unbound, || stores::listens((RESOLVER, 53).into()));

        // Canonicalization and oversigning are as in Debian's configuration.
        let opendkim = format!(
            "Socket local:{here}/opendkim.socket\nUMask 0\nSyslog no\nMode sv\n\
             Canonicalization relaxed/simple\nOversignHeaders From\nInternalHosts {INSIDE}\n\
             Domain {SITE}\nSelector {SELECTOR}\nKeyFile {key}\nRequireSafeKeys no\n\
             Nameservers {RESOLVER}\n"
        );
        milters.add(OPENDKIM, ["-f", "-x"], &opendkim, || dir.join("opendkim.socket").exists());

        // It checks SPF itself, which costs less than a policy daemon beside it.
        let opendmarc = format!(
            "Socket local:{here}/opendmarc.socket\nUMask 0\nSyslog false\nRejectFailures true\n\
             SPFSelfValidate true\nSPFIgnoreResults true\nPublicSuffixList {SUFFIXES}\n"
        );
        milters.add(OPENDMARC, ["-f", "-c"], &opendmarc, || dir.join("opendmarc.socket").exists());
        milters
    }

    /// Starts a daemon whose last option takes its configuration, and waits until it is `ready`.
    fn add(&mut self, program: &str, options: [&str; 2], settings: &str, ready: impl Fn() -> bool) {
        let base = self.dir.join(Path::new(program).file_name().unwrap());
        let (file, log) = (base.with_extension("conf"), base.with_extension("log"));
        fs::write(&file, settings).unwrap();
        let mut command = self.command(Path::new(program));
        let mut daemon = Guard::spawn(command.args(options).arg(file), &log);
        wait_for(program, PATIENCE, || {
            assert!(daemon.alive(), "{program} has ended:\n{}", fs::read_to_string(&log).unwrap());
            ready().then_some(())
        });
        self.daemons.push(daemon);
    }

    /// Prepares a program that sees our resolver in `/etc/resolv.conf`, instead of the machine's.
    pub(in crate::bench) fn command(&self, program: &Path) -> Command {
        let mut command = Command::new("unshare");
        let script = "mount --bind \"$0\" /etc/resolv.conf && exec \"$@\"";
        command.args(["--mount", "sh", "-c", script]).arg(self.dir.join("resolv.conf"));
        command.arg(program);
        command
    }

    pub(in crate::bench) fn processes(&self) -> Vec<u32> {
        self.daemons.iter().flat_map(|daemon| family(daemon.pid())).collect()
    }

    /// Returns the lines of `main.cf` for the day.
    ///
    /// Outgoing mail skips OpenDMARC. Connections to next hops are reused in spite of TLS, and TLS
    /// sessions are cached in memory, because Debian's file costs a sync for each. The mail store gets
    /// as many connections as from three nodes. Deliveries do not begin slowly, because Postfix is
    /// started anew for each run.
    pub(in crate::bench) fn postfix_settings(&self) -> String {
        let here = self.dir.display();
        format!(
            "mynetworks = {INSIDE}\n\
             smtpd_upstream_proxy_protocol = haproxy\n\
             relay_domains = {SITE}\n\
             relay_transport = relay:[{STORE}]:{PORT}\n\
             smtpd_relay_restrictions = permit_mynetworks, reject_unauth_destination\n\
             smtpd_sender_restrictions = permit_mynetworks, reject_unknown_sender_domain\n\
             smtpd_recipient_restrictions = reject_unknown_recipient_domain\n\
             smtpd_milters = unix:{here}/opendkim.socket, unix:{here}/opendmarc.socket\n\
             smtpd_milter_maps = cidr:{{ {{{UNFILTERED} DISABLE}}, \
             {{{INSIDE} unix:{here}/opendkim.socket}} }}\n\
             smtp_tcp_port = {PORT}\n\
             smtp_tls_security_level = may\n\
             smtp_tls_session_cache_database = internal:smtp_scache\n\
             smtp_tls_connection_reuse = yes\n\
             relay_destination_concurrency_limit = 60\n\
             initial_destination_concurrency = 20\n"
        )
    }
}
