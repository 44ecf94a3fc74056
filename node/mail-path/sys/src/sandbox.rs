//! Asks systemd what the node's unit forbids, with all its drop-ins.
//!
//! `systemctl show` prints the effective properties of the unit. This module applies the rules of
//! systemd.exec(5) to them, to predict which configured paths the node will be unable to use.

use std::{
    collections::HashMap,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use super::program::RUNNER_VARIABLE;

/// The unit of the package.
pub const UNIT: &str = "ppswd.service";

const PROPERTIES: &str = "ExecStart,User,Environment,ProtectSystem,ProtectHome,PrivateTmp,ReadWritePaths,\
                          BindPaths,BindReadOnlyPaths,Wants";

/// The directories that `ProtectHome` applies to.
const HOME_DIRS: &[&str] = &["/home", "/root", "/run/user"];

/// The kind of access that the node needs to a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    Write,
}

/// The values of the properties of the node's systemd unit, by name.
#[derive(Debug)]
pub struct Sandbox(HashMap<String, String>);

impl Sandbox {
    /// Returns the unit that runs the node with the settings file `settings`, if there is one.
    pub fn of_node(settings: &Path) -> Option<Self> {
        let mut show = Command::new("systemctl");
        show.args(["show", "--property", PROPERTIES, UNIT]).stdin(Stdio::null());
        let unit = Self::parse(&String::from_utf8_lossy(&show.output().ok()?.stdout));
        let settings = resolve_links(&std::path::absolute(settings).ok()?);
        let is_ours =
            unit.words("ExecStart").any(|word| resolve_links(Path::new(word)) == settings);
        if is_ours { Some(unit) } else { None }
    }

    fn parse(text: &str) -> Self {
        let properties = text.lines().filter_map(|line| line.split_once('='));
        Self(properties.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
    }

    fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    fn words(&self, name: &str) -> impl Iterator<Item = &str> {
        self.get(name).split_whitespace()
    }

    /// Returns the node's user, unless that is root.
    pub fn user(&self) -> Option<&str> {
        match self.get("User") {
            "" | "root" | "0" => None,
            user => Some(user),
        }
    }

    /// Whether the unit names a runner: a service that starts the node's programs outside the
    /// sandbox.
    pub fn has_runner(&self) -> bool {
        let mut variables = self.words("Environment").filter_map(|it| it.split_once('='));
        variables.any(|(name, socket)| name == RUNNER_VARIABLE && !socket.is_empty())
    }

    /// Whether the runner's socket is enabled, so that it starts with the node.
    pub fn starts_runner(&self) -> bool {
        self.words("Wants").any(|unit| unit == "ppswd-runner.socket")
    }

    /// Describes each path that the unit forbids. A path comes with the name of its setting.
    pub fn forbidden<'a>(
        &self,
        paths: impl Iterator<Item = (&'static str, &'a Path, Access)>,
    ) -> Vec<String> {
        let mut problems = Vec::new();
        for (setting, path, access) in paths {
            let Some(remedy) = self.remedy(path, access) else { continue };
            let lines = remedy.replace('\n', "\n    ");
            problems.push(format!(
                "`{setting}` is {}, which {UNIT} does not allow. Run `systemctl edit ppswd`, and add \
                 this drop-in:\n    [Service]\n    {lines}",
                path.display()
            ));
        }
        problems
    }

    /// If the unit forbids this access, returns the lines of a drop-in that allows it.
    fn remedy(&self, path: &Path, access: Access) -> Option<String> {
        let path = resolve_links(path);
        let quoted_path = quote(&path);
        let bind = match access {
            Access::Read => format!("BindReadOnlyPaths={quoted_path}"),
            Access::Write => format!("BindPaths={quoted_path}"),
        };

        if is_below(&path, HOME_DIRS) && self.get("ProtectHome") == "yes" {
            // `ProtectHome=yes` also hides bind mounts, so it has to be relaxed first.
            Some(format!("ProtectHome=tmpfs\n{bind}"))
        } else if self.is_bind_mounted(&path, access) {
            None
        } else if self.is_private(&path) {
            Some(bind)
        } else if access == Access::Write && self.is_read_only(&path) {
            Some(format!("ReadWritePaths={quoted_path}"))
        } else {
            None
        }
    }

    /// Whether a bind mount gives the unit this access to the host's path.
    fn is_bind_mounted(&self, path: &Path, access: Access) -> bool {
        self.property_covers("BindPaths", path)
            || (access == Access::Read && self.property_covers("BindReadOnlyPaths", path))
    }

    /// Whether the unit sees a directory of its own there instead of the host's. Only a bind mount
    /// makes the host's path visible again.
    fn is_private(&self, path: &Path) -> bool {
        (is_below(path, HOME_DIRS) && self.get("ProtectHome") == "tmpfs")
            || (is_below(path, &["/tmp", "/var/tmp"]) && self.get("PrivateTmp") == "yes")
    }

    fn is_read_only(&self, path: &Path) -> bool {
        let is_system = match self.get("ProtectSystem") {
            // The exceptions are the unit's state, log and runtime directories.
            "strict" => !is_below(path, &["/var/lib/ppswd", "/var/log/ppswd", "/run/ppswd"]),
            "full" => is_below(path, &["/usr", "/boot", "/efi", "/etc"]),
            "yes" => is_below(path, &["/usr", "/boot", "/efi"]),
            _ => false,
        };
        let is_home = is_below(path, HOME_DIRS) && self.get("ProtectHome") == "read-only";
        (is_system || is_home) && !self.property_covers("ReadWritePaths", path)
    }

    /// Whether a property lists `path`, or a directory above it.
    fn property_covers(&self, property: &str, path: &Path) -> bool {
        // An entry may begin with the modifiers `-` and `+`. A bind mount is `SOURCE:DESTINATION`.
        let entries = self.words(property).map(|entry| entry.trim_start_matches(['-', '+']));
        entries.filter_map(|entry| entry.split(':').next()).any(|dir| path.starts_with(dir))
    }
}

fn is_below(path: &Path, dirs: &[&str]) -> bool {
    dirs.iter().any(|dir| path.starts_with(dir))
}

/// Formats a path for a unit file.
fn quote(path: &Path) -> String {
    let escaped = path.display().to_string().replace('%', "%%");
    if escaped.contains(' ') { format!("\"{escaped}\"") } else { escaped }
}

/// Follows the links in the part of `path` that exists.
fn resolve_links(path: &Path) -> PathBuf {
    for ancestor in path.ancestors() {
        if let Ok(mut real) = ancestor.canonicalize()
            && let Ok(rest) = path.strip_prefix(ancestor)
        {
            real.extend(rest);
            return real;
        }
    }
    path.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACKAGED: &str = "ProtectSystem=full\nProtectHome=yes\nPrivateTmp=yes\n";

    #[test]
    fn forbidden_path_has_a_remedy_that_ends_the_warning() {
        for (path, access, expected) in [
            ("/usr/local/mail", Access::Write, "ReadWritePaths=/usr/local/mail"),
            ("/var/tmp/mail", Access::Write, "BindPaths=/var/tmp/mail"),
            ("/home/a/certs", Access::Read, "ProtectHome=tmpfs\nBindReadOnlyPaths=/home/a/certs"),
        ] {
            let remedy = Sandbox::parse(PACKAGED).remedy(Path::new(path), access).unwrap();
            assert_eq!(remedy, expected);
            let changed = Sandbox::parse(&format!("{PACKAGED}{remedy}"));
            assert_eq!(changed.remedy(Path::new(path), access), None, "{path}");
        }
    }

    #[test]
    fn other_disks_need_no_drop_in() {
        let unit = Sandbox::parse(PACKAGED);
        assert_eq!(unit.remedy(Path::new("/srv/spool/ppswd"), Access::Write), None);
        assert_eq!(unit.remedy(Path::new("/homes/mail"), Access::Write), None);
        assert_eq!(unit.remedy(Path::new("/etc/ppswd/certs"), Access::Read), None);
    }
}
