//! Runs the Postfix that `tests/install` has unpacked.
//!
//! An installed Postfix would replace the machine's mail server. The unpacked one uses nothing of
//! an installed one: no libraries, no files in `/etc/postfix`, and no users of its own.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{PermissionsExt, chown},
    path::{Path, PathBuf},
    process::Command,
};

use crate::process::id_of;

/// The `mail_owner` and the `setgid_group`. Every Debian system has both.
const OWNER: &str = "daemon";
const GROUP: &str = "mail";

/// The master daemon, from `/usr/sbin`.
const MASTER: &str = "../lib/postfix/sbin/master";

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
pub fn prepare(queue: &Path, data: &Path, environment: &str) -> String {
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
        "compatibility_level = 3.6\n\
         queue_directory = {queue}\n\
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

/// Prepares the master daemon in the foreground, with the configuration in `etc`.
pub fn master(etc: &Path, wrap: impl FnOnce(&Path) -> Command) -> Command {
    let mut command = command_in(MASTER, wrap);
    command.arg("-c").arg(etc).arg("-d").env("MAIL_CONFIG", etc);
    command
}

fn package() -> PathBuf {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/postfix");
    path.canonicalize()
        .unwrap_or_else(|error| panic!("{}: {error}; tests/run unpacks it", path.display()))
}
