//! Reads `sendmail.toml`, and what the system knows about this machine and its users.

use std::{
    io,
    path::{Path, PathBuf},
};

use serde::Deserialize;

use super::{
    aliases::Aliases,
    users::{LOCALHOST, Users},
};
use crate::sys::files;

/// Environment variable with another configuration file.
const CONFIG: &str = "PPSW_SENDMAIL";
const CONFIG_FILE: &str = "/etc/ppswd/sendmail.toml";
const CONFIG_BYTES_MAX: u64 = 64 << 10;

const ALIASES_FILE: &str = "/etc/aliases";
const ALIASES_BYTES_MAX: u64 = 4 << 20;

/// `sendmail.toml`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    address: Vec<String>,
    spool: PathBuf,
    domain: Option<String>,
    aliases: Option<PathBuf>,
}

pub(super) struct Settings {
    /// SMTP listeners of the nodes, the nearest first.
    pub(super) nodes: Vec<String>,
    /// Directory for messages that wait.
    pub(super) spool: PathBuf,
    /// Domain of local users.
    pub(super) domain: String,
    pub(super) aliases: PathBuf,
    /// Names of this machine.
    machine: Vec<String>,
}

impl Settings {
    /// # Errors
    /// A text that names the file and its fault.
    pub(super) fn load() -> Result<Self, String> {
        let path = std::env::var_os(CONFIG).map_or_else(|| CONFIG_FILE.into(), PathBuf::from);
        let wrong = |why: String| format!("{}: {why}", path.display());
        let text = read(&path, CONFIG_BYTES_MAX).map_err(|error| wrong(error.to_string()))?;
        let file: File = toml::from_str(&text).map_err(|error| wrong(error.to_string()))?;
        let first_line = |path: &str| {
            let text = read(Path::new(path), CONFIG_BYTES_MAX).ok()?;
            Some(text.lines().next()?.trim().to_owned()).filter(|line| !line.is_empty())
        };
        let names = ["/etc/mailname", "/proc/sys/kernel/hostname"];
        let machine: Vec<String> = names.into_iter().filter_map(first_line).collect();
        let domain = file.domain.or_else(|| machine.first().cloned());
        Ok(Self {
            nodes: file.address,
            spool: file.spool,
            domain: domain.unwrap_or_else(|| LOCALHOST.to_owned()),
            aliases: file.aliases.unwrap_or_else(|| ALIASES_FILE.into()),
            machine,
        })
    }

    /// Reads the aliases. Returns the users, and the faults of the file.
    pub(super) fn users(&self) -> (Users<'_>, Vec<String>) {
        let file = self.aliases.display();
        let (text, mut faults) = match read(&self.aliases, ALIASES_BYTES_MAX) {
            Ok(text) => (text, Vec::new()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Default::default(),
            Err(error) => (String::new(), vec![format!("{file}: {error}")]),
        };
        let aliases = Aliases::parse(&text, &|path| read(Path::new(path), ALIASES_BYTES_MAX));
        faults.extend(aliases.faults.iter().map(|(line, why)| format!("{file}:{line}: {why}")));
        (Users { domain: &self.domain, machine: &self.machine, aliases }, faults)
    }
}

/// Returns name and full name of the user who runs this process.
pub(super) fn this_user() -> (String, String) {
    let id = rustix::process::getuid().as_raw().to_string();
    let users = read(Path::new("/etc/passwd"), 64 << 20).unwrap_or_default();
    let mut users = users.lines().map(|line| line.split(':').collect::<Vec<_>>());
    let user = users.find(|user| user.get(2) == Some(&&*id));
    let (name, full_name) = match user.as_deref() {
        Some([name, _, _, _, about, ..]) => {
            ((*name).to_owned(), about.split(',').next().unwrap_or_default().to_owned())
        }
        _ => (std::env::var("LOGNAME").unwrap_or(id), String::new()),
    };
    (name, std::env::var("NAME").unwrap_or(full_name))
}

fn read(path: &Path, bytes_max: u64) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&files::read(path, bytes_max)?).into_owned())
}
