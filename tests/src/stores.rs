//! Real peers from Debian: Cyrus, and Postfix's smtp-sink.

use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr, TcpStream},
    os::unix::fs::{PermissionsExt, chown},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use tempfile::TempDir;

use crate::{
    client::Client,
    corpus::without_field,
    imap::Imap,
    process::{GroupGuard, Guard, id_of},
    sink::{ID_FIELD, field},
    wait_for,
};

const CYRUS: &str = "/usr/lib/cyrus/bin/master";
const IMAP_PORT: u16 = 1_143;
/// Numbers of the users `spqr1` to `spqr9`.
const USERS: std::ops::RangeInclusive<u8> = 1..=9;
const PATIENCE: Duration = Duration::from_secs(60);

/// Returns the path of Exim. `tests/run` only unpacks it, because installing the package would
/// replace the machine's mail server.
pub fn exim() -> PathBuf {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/exim/usr/sbin/exim4");
    assert!(path.exists(), "{} is missing: tests/run unpacks it", path.display());
    path
}

/// A private Cyrus that accepts mail by LMTP for the users of `ppswd dev`.
pub struct Cyrus {
    dir: TempDir,
    imap: SocketAddr,
    _master: GroupGuard,
}

impl Cyrus {
    /// Starts an lmtpd on `address`, and an imapd to read the mailboxes.
    pub fn start(address: SocketAddr) -> Self {
        let imap = SocketAddr::new(address.ip(), IMAP_PORT);
        assert!(Path::new(CYRUS).exists(), "{CYRUS} is missing: tests/run installs cyrus-imapd");
        let dir = tempfile::Builder::new().prefix("ppswitch-cyrus-").tempdir().unwrap();
        std::fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o755)).unwrap();
        let (user, group) = (id_of("/etc/passwd", "cyrus"), id_of("/etc/group", "mail"));
        // Create `stage.` here, because two lmtpd that both find it missing race. The one that
        // loses the mkdir(2) ends with an assertion in append.c, and its message waits for a retry.
        for folder in ["conf", "conf/db", "mail", "mail/stage.", "sieve"] {
            let path = dir.path().join(folder);
            std::fs::create_dir(&path).unwrap();
            chown(&path, Some(user), Some(group)).unwrap();
        }
        let path = dir.path().display();
        let imapd = format!(
            "configdirectory: {path}/conf\ndefaultpartition: default\npartition-default: {path}/mail\n\
             sievedir: {path}/sieve\ncyrus_user: cyrus\ncyrus_group: mail\nadmins: cyrus\n\
             virtdomains: userid\ndefaultdomain: hermes.cam.ac.uk\nunixhierarchysep: yes\naltnamespace: yes\n\
             lmtp_downcase_rcpt: yes\nduplicatesuppression: no\nmunge8bit: no\nreject8bit: no\n\
             autocreate_post: yes\nautocreate_quota: 0\nservername: store.example.org\n\
             allowplaintext: yes\n"
        );
        std::fs::write(dir.path().join("imapd.conf"), imapd).unwrap();
        let services = format!(
            "START {{\n  recover cmd=\"ctl_cyrusdb -C {path}/imapd.conf -r\"\n}}\n\
             SERVICES {{\n  lmtp cmd=\"lmtpd -C {path}/imapd.conf -a\" listen=\"{address}\" prefork=1 maxchild=20\n  \
             imap cmd=\"imapd -C {path}/imapd.conf -N\" listen=\"{imap}\" prefork=0 maxchild=5\n}}\n\
             EVENTS {{\n}}\n"
        );
        std::fs::write(dir.path().join("cyrus.conf"), services).unwrap();
        let mut command = Command::new(CYRUS);
        command.arg("-C").arg(dir.path().join("imapd.conf"));
        command.arg("-M").arg(dir.path().join("cyrus.conf"));
        command.arg("-p").arg(dir.path().join("master.pid"));
        let mut master = GroupGuard::spawn(&mut command, &dir.path().join("master.log"));
        wait_for("Cyrus", PATIENCE, || {
            assert!(
                master.alive(),
                "Cyrus ended: {:?}",
                std::fs::read_to_string(dir.path().join("master.log"))
            );
            TcpStream::connect(address).ok()
        });
        make_mailboxes(address);
        Self { dir, imap, _master: master }
    }

    /// Returns what Cyrus stores of a message. It replaces `Return-Path` by its own (RFC 5321
    /// §4.4). It refuses NUL bytes, so those who deliver to it leave them out.
    pub fn keeps(content: &[u8]) -> Vec<u8> {
        let mut kept = without_field(content, "Return-Path");
        // The search is much faster than `retain`, which matters for huge messages.
        if kept.contains(&0) {
            kept.retain(|byte| *byte != 0);
        }
        kept
    }

    /// Runs an IMAP command as administrator.
    pub fn administer(&self, command: &str) {
        Imap::login(self.imap, "cyrus").command(command);
    }

    /// Returns all messages in a user's folder. The inbox is `INBOX`.
    pub fn mail(&self, user: &str, folder: &str) -> Vec<Vec<u8>> {
        Imap::login(self.imap, user).messages(folder)
    }

    /// Returns all stored messages that have a test id, by this id.
    pub fn messages(&self) -> HashMap<String, Vec<u8>> {
        let mut messages = HashMap::new();
        let mut folders = vec![self.dir.path().join("mail")];
        while let Some(folder) = folders.pop() {
            for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
                let path = entry.path();
                if path.is_dir() {
                    folders.push(path);
                } else if is_message(&path)
                    && let Ok(content) = std::fs::read(&path)
                    && let Some(id) = field(&content, ID_FIELD)
                {
                    messages.insert(id, content);
                }
            }
        }
        messages
    }
}

/// Postfix's smtp-sink, which writes each message to a file.
pub struct PostfixSink {
    dir: TempDir,
    process: Guard,
}

/// A message that smtp-sink received, and how.
#[derive(Clone, Debug)]
pub struct Dumped {
    /// `SMTP`, `ESMTP` or `LMTP`.
    pub protocol: String,
    /// Arguments of `MAIL`.
    pub mail: String,
    /// Content as it arrived, with CRLF line ends.
    pub content: Vec<u8>,
}

impl PostfixSink {
    /// Starts an smtp-sink on `address`.
    pub fn start(address: SocketAddr) -> Self {
        Self::start_with(address, &[])
    }

    /// Like [`Self::start`], with more options (smtp-sink(1)).
    pub fn start_with(address: SocketAddr, options: &[&str]) -> Self {
        let dir = tempfile::Builder::new().prefix("ppswitch-postfix-").tempdir().unwrap();
        // smtp-sink gives up root, and creates its files as the user nobody.
        std::fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o777)).unwrap();
        let log = dir.path().join("log");
        let mut command = crate::postfix::command("smtp-sink");
        command.args(["-v", "-u", "nobody", "-d"]).arg(dir.path().join("message."));
        command.args(options).arg(address.to_string()).arg("100");
        let mut process = Guard::spawn(&mut command, &log);
        // Look into /proc instead of connecting, because smtp-sink counts connections.
        wait_for("smtp-sink", PATIENCE, || {
            assert!(process.alive(), "smtp-sink ended: {:?}", std::fs::read_to_string(&log));
            listens(address).then_some(())
        });
        Self { dir, process }
    }

    /// Returns all messages that have a test id, by this id. They have CRLF line ends, as they
    /// arrived.
    pub fn messages(&self) -> HashMap<String, Vec<u8>> {
        let dumped = self.dumped().into_iter();
        dumped.filter_map(|one| Some((field(&one.content, ID_FIELD)?, one.content))).collect()
    }

    /// Returns everything that was written to files, including unfinished messages.
    pub fn dumped(&self) -> Vec<Dumped> {
        let files = std::fs::read_dir(self.dir.path()).into_iter().flatten().flatten();
        let dumps = files.filter(|file| file.file_name() != "log");
        dumps
            .filter_map(|file| {
                let content = undump(&std::fs::read(file.path()).ok()?)?;
                let protocol = field(&content, "X-Client-Proto")?;
                Some(Dumped { protocol, mail: field(&content, "X-Mail-Args")?, content })
            })
            .collect()
    }

    /// Returns smtp-sink's log of commands and connections.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap()
    }

    /// Kills the process, as in a crash.
    pub fn kill(&mut self) {
        self.process.0.kill().unwrap();
        self.process.0.wait().unwrap();
    }
}

/// Whether a server listens on an IPv4 address (proc_net_tcp(5)).
pub(crate) fn listens(address: SocketAddr) -> bool {
    let IpAddr::V4(ip) = address.ip() else { panic!("{address} is not an IPv4 address") };
    let wanted = format!("{:08X}:{:04X}", u32::from_le_bytes(ip.octets()), address.port());
    let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
    table.lines().any(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        fields.get(1) == Some(&wanted.as_str()) && fields.get(3) == Some(&"0A")
    })
}

/// Creates the mailboxes one by one. Cyrus creates a mailbox at the first RCPT for it, and fails if
/// two sessions do that at the same time.
fn make_mailboxes(address: SocketAddr) {
    let mut client = Client::connect(address).unwrap();
    for line in ["LHLO test", "MAIL FROM:<>"] {
        assert_eq!(client.command(line).unwrap().code, 250, "{line}");
    }
    for user in USERS {
        let reply = client.command(&format!("RCPT TO:<spqr{user}@hermes.cam.ac.uk>")).unwrap();
        assert_eq!(reply.code, 250, "{reply:?}");
    }
    client.quit();
}

/// Restores a message. In its files, smtp-sink omits the CR of each line end, and adds an empty
/// line at the end.
fn undump(dump: &[u8]) -> Option<Vec<u8>> {
    let dump = dump.strip_suffix(b"\n")?;
    let mut content = Vec::with_capacity(dump.len() + dump.len() / 32);
    let mut start = 0;
    for end in memchr::memchr_iter(b'\n', dump) {
        content.extend_from_slice(&dump[start..end]);
        content.push(b'\r');
        start = end;
    }
    content.extend_from_slice(&dump[start..]);
    Some(content)
}

/// Whether a file is a message. Cyrus gives them names like `17.`.
fn is_message(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.strip_suffix('.')
        .is_some_and(|number| !number.is_empty() && number.bytes().all(|b| b.is_ascii_digit()))
}
