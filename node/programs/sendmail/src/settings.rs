//! Reads `sendmail.toml`, and what the system knows about this machine and its users.

use std::{
    cell::RefCell,
    collections::BTreeSet,
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use ppsw_sys::files;
use serde::Deserialize;

use super::{
    aliases::{AliasError, Aliases, Include},
    users::{LOCALHOST, Users},
};

/// Environment variable with another configuration file.
const CONFIG_PATH_VARIABLE: &str = "PPSW_SENDMAIL";
const CONFIG_FILE: &str = "/etc/ppswd/sendmail.toml";
const CONFIG_BYTES_MAX: u64 = 64 << 10;

const ALIASES_FILE: &str = "/etc/aliases";
const ALIASES_BYTES_MAX: u64 = 4 << 20;

const PASSWD_BYTES_MAX: u64 = 64 << 20;

#[derive(Debug, thiserror::Error)]
pub(super) enum SettingsError {
    #[error("{path}: {error}")]
    Read { path: PathBuf, error: io::Error },
    #[error("{path}: {error}")]
    Parse { path: PathBuf, error: toml::de::Error },
}

/// `sendmail.toml`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SettingsFile {
    address: Vec<String>,
    spool: PathBuf,
    domain: Option<String>,
    aliases: Option<PathBuf>,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) struct Settings {
    /// SMTP listeners of the nodes, the nearest first.
    pub(super) nodes: Vec<String>,
    /// Directory for messages that wait.
    pub(super) spool: PathBuf,
    /// Domain of local users.
    pub(super) domain: String,
    pub(super) aliases: PathBuf,
    /// Names of this machine.
    machine_names: Vec<String>,
}

impl Settings {
    pub(super) fn path() -> PathBuf {
        std::env::var_os(CONFIG_PATH_VARIABLE).map_or_else(|| CONFIG_FILE.into(), PathBuf::from)
    }

    /// Reads the file, and fills in the defaults from the names of this machine.
    pub(super) fn load() -> Result<Self, SettingsError> {
        let path = Self::path();
        let text = read(&path, CONFIG_BYTES_MAX)
            .map_err(|error| SettingsError::Read { path: path.clone(), error })?;
        let file: SettingsFile =
            toml::from_str(&text).map_err(|error| SettingsError::Parse { path, error })?;

        let name_files = ["/etc/mailname", "/proc/sys/kernel/hostname"];
        let machine_names: Vec<String> = name_files.into_iter().filter_map(first_line).collect();
        let domain = file.domain.or_else(|| machine_names.first().cloned());
        Ok(Self {
            nodes: file.address,
            spool: file.spool,
            domain: domain.unwrap_or_else(|| LOCALHOST.to_owned()),
            aliases: file.aliases.unwrap_or_else(|| ALIASES_FILE.into()),
            machine_names,
        })
    }

    /// Reads the aliases.
    pub(super) fn users(&self) -> Users<'_> {
        self.users_with(&|path| read(Path::new(path), ALIASES_BYTES_MAX))
    }

    /// Reads the aliases, and calls `include` to read each file that they name with `:include:`.
    fn users_with(&self, include: Include<'_>) -> Users<'_> {
        let (text, unreadable) = match read(&self.aliases, ALIASES_BYTES_MAX) {
            Ok(text) => (text, None),
            Err(error) if error.kind() == io::ErrorKind::NotFound => (String::new(), None),
            Err(error) => (String::new(), Some(format!("{}: {error}", self.aliases.display()))),
        };
        let aliases = Aliases::parse(&text, include);
        Users { domain: &self.domain, machine_names: &self.machine_names, aliases, unreadable }
    }

    /// Returns all faults of the aliases, including those that only other users would meet.
    pub(super) fn check_aliases(&self) -> Vec<String> {
        // Record the included files during parsing, so that their permissions can be checked too.
        let paths = RefCell::new(BTreeSet::from([self.aliases.clone()]));
        let Users { aliases, unreadable, .. } = self.users_with(&|path| {
            paths.borrow_mut().insert(path.into());
            read(Path::new(path), ALIASES_BYTES_MAX)
        });
        let mut faults: Vec<String> = unreadable.into_iter().collect();
        faults.extend(aliases.faults.iter().map(|fault| self.describe(fault)));
        faults.extend(paths.into_inner().iter().filter_map(|path| permission_fault(path)));
        faults
    }

    pub(super) fn describe(&self, fault: &AliasError) -> String {
        format!("{}:{}: {}", self.aliases.display(), fault.line, fault.why)
    }
}

/// Says why not all users can read a file. The program runs with the rights of whoever sends mail.
fn permission_fault(path: &Path) -> Option<String> {
    let real = path.canonicalize().ok()?;
    for part in real.ancestors() {
        // Others must be able to read the file, and to enter each directory above it.
        let (mode_bit, chmod_letter) = if part == real { (0o004, 'r') } else { (0o001, 'x') };
        let Ok(metadata) = part.metadata() else { continue };
        let mode = metadata.mode() & 0o777;
        if mode & mode_bit == 0 {
            let file = path.display();
            let part = part.display();
            return Some(format!(
                "{file}: expected a file that all users can read, found mode {mode:04o}: \
                 run chmod o+{chmod_letter} {part}"
            ));
        }
    }
    None
}

/// Returns name and full name of the user who runs this process.
pub(super) fn this_user() -> (String, String) {
    let id = rustix::process::getuid().as_raw().to_string();
    // A line begins with `name:password:uid:gid:gecos`. GECOS has the full name up to a comma.
    let users = read(Path::new("/etc/passwd"), PASSWD_BYTES_MAX).unwrap_or_default();
    let mut users = users.lines().map(|line| line.split(':').collect::<Vec<_>>());
    let user = users.find(|fields| matches!(fields[..], [_, _, uid, ..] if uid == id));
    let (name, full_name) = match user.as_deref() {
        Some([name, _, _, _, gecos, ..]) => {
            let full_name = gecos.split(',').next().unwrap_or_default();
            ((*name).to_owned(), full_name.to_owned())
        }
        _ => (std::env::var("LOGNAME").unwrap_or(id), String::new()),
    };
    (name, std::env::var("NAME").unwrap_or(full_name))
}

/// Returns the first line of a file, unless it is blank or cannot be read.
fn first_line(path: &str) -> Option<String> {
    let text = read(Path::new(path), CONFIG_BYTES_MAX).ok()?;
    let line = text.lines().next()?.trim();
    if line.is_empty() { None } else { Some(line.to_owned()) }
}

fn read(path: &Path, bytes_max: u64) -> io::Result<String> {
    let bytes = files::read(path, bytes_max)?;
    let text = match bytes[..] {
        // These are the byte order marks of UTF-16.
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => ppsw_policy::files::text(&bytes)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?,
        // Old files have names and comments in Latin-1, which must not stop all mail.
        _ => String::from_utf8_lossy(&bytes),
    };
    Ok(text.into_owned())
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt as _};

    use super::*;

    #[test]
    fn files_that_others_cannot_read_are_faults() {
        let dir = tempfile::tempdir().unwrap();
        let (aliases, list) = (dir.path().join("aliases"), dir.path().join("list"));
        files::write(&aliases, format!("a: :include:{}\n", list.display()).as_bytes()).unwrap();
        files::write(&list, b"b@x\n").unwrap();
        for (path, mode) in [(&*aliases, 0o644), (&*list, 0o600), (dir.path(), 0o700)] {
            fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
        }
        let (nodes, machine_names, spool) = (Vec::new(), Vec::new(), PathBuf::new());
        let mut settings = Settings { nodes, spool, domain: "d".into(), aliases, machine_names };
        let faults = settings.check_aliases();
        assert_eq!(faults.len(), 2, "{faults:?}");
        assert!(faults[0].contains("0700: run chmod o+x"), "{faults:?}");
        assert!(faults[1].contains("0600: run chmod o+r"), "{faults:?}");

        // Not even root can read a directory as a file.
        settings.aliases = dir.path().to_owned();
        assert!(settings.users().expand_recipients(&["root".to_owned()]).is_err());
    }
}
