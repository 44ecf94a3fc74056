//! Runs the Postfix that `tests/install` has unpacked.
//!
//! An installed Postfix would replace the machine's mail server. The unpacked one uses nothing of
//! an installed one: no libraries, no files in `/etc/postfix`, and no users of its own.

use std::{
    fs::{self, File, Permissions},
    io::Write,
    os::unix::fs::{PermissionsExt, chown},
    path::{Path, PathBuf},
    process::Command,
    time::UNIX_EPOCH,
};

use rustix::process::Signal;

use crate::{
    cluster::PATIENCE,
    poll,
    process::{Guard, family, id_of, signal},
};

/// The `mail_owner` and the `setgid_group`. Every Debian system has both.
const OWNER: &str = "daemon";
const GROUP: &str = "mail";

/// The master daemon, from `/usr/sbin`.
const MASTER: &str = "../lib/postfix/sbin/master";

/// All services except smtpd, as in Debian's master.cf, without chroot.
const SERVICES: &str = "\
pickup unix n - n 60 1 pickup
cleanup unix n - n - 0 cleanup
qmgr unix n - n 300 1 qmgr
tlsmgr unix - - n 1000? 1 tlsmgr
tlsproxy unix - - n - 0 tlsproxy
rewrite unix - - n - - trivial-rewrite
bounce unix - - n - 0 bounce
defer unix - - n - 0 bounce
trace unix - - n - 0 bounce
verify unix - - n - 1 verify
flush unix n - n 1000? 0 flush
proxymap unix - - n - - proxymap
proxywrite unix - - n - 1 proxymap
smtp unix - - n - - smtp
relay unix - - n - - smtp
showq unix n - n - - showq
error unix - - n - - error
retry unix - - n - - error
discard unix - - n - - discard
local unix - n n - - local
virtual unix - n n - - virtual
anvil unix - - n - 1 anvil
scache unix - - n - 1 scache
postlog unix-dgram n - n - 1 postlogd
";

/// The configuration of a Postfix, without its paths.
#[derive(Default)]
pub struct Setup<'a> {
    /// Lines of `main.cf`.
    pub settings: &'a str,
    /// Lines of `master.cf`.
    pub services: &'a str,
    /// Whether these are the whole files of a site, which get no usual services or defaults.
    pub is_complete: bool,
    /// The queue directory, if it is not `DIR/queue`.
    pub queue: Option<&'a Path>,
    /// Variables that the daemons inherit, in the form of `import_environment`.
    pub environment: &'a str,
}

impl Setup<'_> {
    /// Starts Postfix with its configuration in `DIR/etc`, and its log in `DIR/mail.log`.
    pub fn start(&self, dir: &Path) -> Master {
        self.start_in(dir, |program| Command::new(program))
    }

    /// Like [`Self::start`]. For `wrap`, see [`command_in`].
    pub fn start_in(&self, dir: &Path, wrap: impl FnOnce(&Path) -> Command) -> Master {
        let etc = dir.join("etc");
        let log = dir.join("mail.log");
        let queue = self.queue.map_or_else(|| dir.join("queue"), Path::to_owned);
        let paths = prepare(&queue, &dir.join("data"), self.environment);
        let mut settings = format!(
            "{}\n{paths}inet_protocols = ipv4\nmaillog_file = {}\nmaillog_file_prefixes = {}\n",
            self.settings,
            log.display(),
            dir.display(),
        );
        let mut services = self.services.to_owned();
        if !self.is_complete {
            settings += "compatibility_level = 3.6\n";
            services += SERVICES;
        }
        fs::create_dir_all(&etc).unwrap();
        for (name, text) in [("main.cf", settings), ("master.cf", services)] {
            let mut file = File::create(etc.join(name)).unwrap();
            file.write_all(text.as_bytes()).unwrap();
            // Postfix waits for a file that has just been changed.
            file.set_modified(UNIX_EPOCH).unwrap();
        }
        let mut command = command_in(MASTER, wrap);
        command.arg("-c").arg(&etc).arg("-d").env("MAIL_CONFIG", &etc);
        let master = Master(Guard::spawn(&mut command, &log));
        // The master opens its sockets in the order of master.cf.
        let started = poll(PATIENCE, || queue.join("public/postlog").exists().then_some(()));
        assert!(started.is_some(), "Postfix does not start: {:?}", fs::read_to_string(&log));
        master
    }
}

/// A running Postfix. Dropping it kills all its daemons.
pub struct Master(Guard);

impl Master {
    pub fn processes(&self) -> Vec<u32> {
        family(self.0.pid())
    }
}

impl Drop for Master {
    fn drop(&mut self) {
        // In the foreground, the master does not end its children. It must not start new ones.
        signal(self.0.pid(), Signal::STOP);
        self.processes().into_iter().for_each(|pid| signal(pid, Signal::KILL));
    }
}

/// Prepares a program, given by its path from the package's `/usr/sbin`.
pub fn command(name: &str) -> Command {
    command_in(name, |program| Command::new(program))
}

/// Like [`command`], for a program that another one starts. `wrap` prepares that other one.
pub fn command_in(name: &str, wrap: impl FnOnce(&Path) -> Command) -> Command {
    let package = package();
    let mut command = wrap(&package.join("usr/sbin").join(name));
    command.env("LD_LIBRARY_PATH", package.join("usr/lib/postfix"));
    command
}

/// Creates a queue and a data directory, and returns the lines of `main.cf` that lead to them and
/// to the package. The daemons inherit the variables in `environment`.
fn prepare(queue: &Path, data: &Path, environment: &str) -> String {
    let (owner, group) = (id_of("/etc/passwd", OWNER), id_of("/etc/group", GROUP));
    let create = |dir: &Path, mode| {
        fs::create_dir_all(dir).unwrap();
        chown(dir, Some(owner), Some(group)).unwrap();
        fs::set_permissions(dir, Permissions::from_mode(mode)).unwrap();
    };
    // `postfix check` would create these, but it also inspects the installation.
    fs::create_dir_all(queue.join("pid")).unwrap();
    let private = "active bounce corrupt defer deferred flush hold incoming private saved trace";
    for name in private.split(' ') {
        create(&queue.join(name), 0o700);
    }
    create(&queue.join("maildrop"), 0o730);
    create(&queue.join("public"), 0o710);
    create(data, 0o700);
    let package = package();
    let [package, queue, data] = [package.as_path(), queue, data].map(Path::display);
    format!(
        "queue_directory = {queue}\n\
         data_directory = {data}\n\
         command_directory = {package}/usr/sbin\n\
         daemon_directory = {package}/usr/lib/postfix/sbin\n\
         shlib_directory = no\n\
         meta_directory = {data}\n\
         mail_owner = {OWNER}\n\
         setgid_group = {GROUP}\n\
         import_environment = MAIL_CONFIG MAIL_LOGTAG LD_LIBRARY_PATH {environment}\n\
         export_environment = MAIL_CONFIG LD_LIBRARY_PATH\n"
    )
}

fn package() -> PathBuf {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/postfix");
    path.canonicalize()
        .unwrap_or_else(|error| panic!("{}: {error}; tests/run unpacks it", path.display()))
}
