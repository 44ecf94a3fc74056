//! Content filters from Debian, each with a configuration and data of its own: clamd, rspamd, spamd,
//! opendkim and opendmarc.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    path::Path,
    process::Command,
    thread,
    time::Duration,
};

use rustix::process::{Signal, kill_process_group};
use tempfile::TempDir;

use crate::{patient, process::GroupGuard, wait_for};

/// The test string that all virus scanners know (eicar.org).
pub const EICAR: &str = r"X5O!P%@AP[4\PZX54(P^)7CC)7}$EICAR-STANDARD-ANTIVIRUS-TEST-FILE!$H+H*";

/// The test string that all spam filters know (SpamAssassin).
pub const GTUBE: &str = "XJS*C4JDBQADN1.NSBN3*2IDNEN*GTUBE-STANDARD-ANTI-UBE-TEST-EMAIL*C.34X";

/// The same for mail that rspamd only marks.
pub const GTUBE_MARKED: &str =
    "YJS*C4JDBQADN1.NSBN3*2IDNEN*GTUBE-STANDARD-ANTI-UBE-TEST-EMAIL*C.34X";

/// Text that our own rule of SpamAssassin gives 10 points.
pub const OWN_SPAM: &str = "ppswitch-test-spam";

/// clamd calls no larger file clean here.
pub const CLAMD_BYTES_MAX: usize = 1 << 20;

/// Time for a filter to start: rspamd compiles its rules first.
const START_MAX: Duration = Duration::from_secs(120);

/// A running filter. Dropping it kills it.
pub struct Filter {
    pub address: String,
    command: Command,
    process: GroupGuard,
    dir: TempDir,
}

impl Filter {
    pub fn clamd() -> Self {
        Self::start(|dir, port| {
            let signature: String = EICAR.bytes().map(|byte| format!("{byte:02x}")).collect();
            fs::write(dir.join("test.ndb"), format!("Eicar-Test:0:*:{signature}\n")).unwrap();
            let (data, limit) = (dir.display(), CLAMD_BYTES_MAX);
            let text = format!(
                "TCPSocket {port}\nTCPAddr 127.0.0.1\nDatabaseDirectory {data}\nForeground yes\n\
                 AlertExceedsMax yes\nMaxFileSize {limit}\nMaxScanSize {limit}\nMaxThreads 4\n"
            );
            fs::write(dir.join("clamd.conf"), text).unwrap();
            let mut command = Command::new("clamd");
            command.arg("-c").arg(dir.join("clamd.conf"));
            command
        })
    }

    pub fn rspamd() -> Self {
        Self::start(|dir, port| {
            let data = dir.display();
            let text = format!(
                ".include \"$CONFDIR/common.conf\"\noptions {{\n.include \"$CONFDIR/options.inc\"\n\
                 enable_test_patterns = true;\n\
                 dns {{ nameserver = [\"127.0.0.1\"]; timeout = 0.1s; retransmits = 1; }}\n\
                 control_socket = \"{data}/rspamd.sock mode=0600\";\n}}\n\
                 logging {{ type = \"console\"; level = \"info\"; }}\n\
                 worker \"normal\" {{ bind_socket = \"127.0.0.1:{port}\"; count = 1; }}\n"
            );
            fs::write(dir.join("rspamd.conf"), text).unwrap();
            let mut command = Command::new("rspamd");
            command.args(["--no-fork", "--insecure", "--config"]).arg(dir.join("rspamd.conf"));
            for name in ["DBDIR", "RUNDIR", "LOGDIR"] {
                command.arg(format!("--var={name}={data}"));
            }
            command
        })
    }

    pub fn spamd() -> Self {
        Self::start(|dir, port| {
            for file in fs::read_dir("/etc/spamassassin").unwrap() {
                let file = file.unwrap().path();
                if file.is_file() {
                    fs::copy(&file, dir.join(file.file_name().unwrap())).unwrap();
                }
            }
            let rule = format!("body TEST_OWN /{OWN_SPAM}/\nscore TEST_OWN 10\n");
            fs::write(dir.join("zz-test.cf"), rule).unwrap();
            let mut command = Command::new("/usr/sbin/spamd");
            command.args([
                "--listen",
                "127.0.0.1",
                "--local",
                "--nouser-config",
                "--syslog=stderr",
            ]);
            command.args(["--max-children=2", "--username=nobody", "--port", &port.to_string()]);
            command.arg("--siteconfigpath").arg(dir);
            command
        })
    }

    /// Starts opendkim, which refuses messages with a broken signature. `dns` has the keys. Debian's
    /// version crashes under load if it has a resolver of its own.
    pub fn opendkim(dns: Option<SocketAddr>) -> Self {
        let settings =
            "Mode v\nOn-BadSignature reject\nAuthservID dkim.test\nAlwaysAddARHeader yes\n";
        Self::opendkim_with(dns, settings)
    }

    /// Starts opendkim with these lines in its configuration.
    pub fn opendkim_with(dns: Option<SocketAddr>, settings: &str) -> Self {
        Self::start(|dir, port| {
            let mut text = format!("Socket inet:{port}@127.0.0.1\nSyslog no\n{settings}");
            if let Some(dns) = dns {
                let (ip, dns_port) = (dns.ip(), dns.port());
                let resolver = format!(
                    "server:\n  do-not-query-localhost: no\n  module-config: \"iterator\"\n\
                     forward-zone:\n  name: \".\"\n  forward-addr: {ip}@{dns_port}\n"
                );
                let file = dir.join("unbound.conf");
                fs::write(&file, resolver).unwrap();
                text += &format!("ResolverConfiguration {}\n", file.display());
            }
            fs::write(dir.join("opendkim.conf"), text).unwrap();
            let mut command = Command::new("opendkim");
            command.args(["-f", "-x"]).arg(dir.join("opendkim.conf"));
            command
        })
    }

    /// Starts opendmarc, which refuses what a domain wants refused. It knows the results of SPF and DKIM
    /// from the `Authentication-Results` of the server `trusted`.
    pub fn opendmarc(dns: SocketAddr, trusted: &str) -> Self {
        Self::opendmarc_with(dns, &format!("TrustedAuthservIDs {trusted}\nAuthservID dmarc.test\n"))
    }

    /// Starts opendmarc with `RejectFailures` and these lines in its configuration.
    pub fn opendmarc_with(dns: SocketAddr, settings: &str) -> Self {
        let resolver = forward_port_53(dns);
        Self::start(move |dir, port| {
            fs::write(dir.join("resolv.conf"), format!("nameserver {resolver}\n")).unwrap();
            let text = format!(
                "Socket inet:{port}@127.0.0.1\nSyslog false\nRejectFailures true\n{settings}"
            );
            fs::write(dir.join("opendmarc.conf"), text).unwrap();
            // It asks the servers of /etc/resolv.conf, so it gets one of its own.
            let mut command = Command::new("unshare");
            let script = "mount --bind \"$1/resolv.conf\" /etc/resolv.conf && \
                          exec opendmarc -f -c \"$1/opendmarc.conf\"";
            command.args(["--mount", "sh", "-c", script, "sh"]).arg(dir);
            command
        })
    }

    fn start(prepare: impl FnOnce(&Path, u16) -> Command) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let free = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = free.local_addr().unwrap();
        drop(free);
        let mut command = prepare(dir.path(), address.port());
        let process = GroupGuard::spawn(&mut command, &dir.path().join("output"));
        let mut filter = Self { address: address.to_string(), command, process, dir };
        filter.wait();
        filter
    }

    fn wait(&mut self) {
        wait_for(&format!("{:?}", self.command), START_MAX, || {
            assert!(self.process.alive(), "{:?} has ended:\n{}", self.command, self.output());
            TcpStream::connect(&self.address).ok()
        });
    }

    /// Starts the filter again after it was killed.
    pub fn restart(&mut self) {
        wait_for("a restarted filter", START_MAX, || {
            // Its port may not be free at once.
            if !self.process.alive() {
                let output = self.dir.path().join("output");
                self.process = GroupGuard::spawn(&mut self.command, &output);
            }
            TcpStream::connect(&self.address).ok()
        });
    }

    /// Stops the filter in the middle of its work.
    pub fn freeze(&self) {
        self.signal(Signal::STOP);
    }

    /// Lets it go on.
    pub fn thaw(&self) {
        self.signal(Signal::CONT);
    }

    /// Lets it work only a tenth of this time.
    pub fn slow_down(&self, time: Duration) {
        for _ in 0..time.as_millis() / 100 {
            self.freeze();
            thread::sleep(Duration::from_millis(90));
            self.thaw();
            thread::sleep(Duration::from_millis(10));
        }
    }

    pub fn kill(&self) {
        self.signal(Signal::KILL);
    }

    /// Returns what it has printed.
    pub fn output(&self) -> String {
        fs::read_to_string(self.dir.path().join("output")).unwrap()
    }

    fn signal(&self, signal: Signal) {
        let group = rustix::process::Pid::from_raw(self.process.pid().try_into().unwrap()).unwrap();
        kill_process_group(group, signal).unwrap();
    }
}

/// Passes questions at port 53 of a loopback address on to `dns`. Returns that address.
fn forward_port_53(dns: SocketAddr) -> Ipv4Addr {
    let address = Ipv4Addr::new(127, 53, 0, 1);
    let socket = UdpSocket::bind((address, 53)).unwrap();
    thread::spawn(move || {
        let mut buffer = [0; 4096];
        while let Ok((length, client)) = socket.recv_from(&mut buffer) {
            let forward = UdpSocket::bind("127.0.0.1:0").unwrap();
            forward.set_read_timeout(Some(patient(Duration::from_secs(2)))).unwrap();
            forward.send_to(&buffer[..length], dns).unwrap();
            if let Ok(length) = forward.recv(&mut buffer) {
                let _ = socket.send_to(&buffer[..length], client);
            }
        }
    });
    address
}
