//! Gives the files that root creates in a data directory to the user who runs the node.

use std::{
    fs, io,
    os::{
        fd::OwnedFd,
        unix::fs::{MetadataExt as _, PermissionsExt as _, fchown},
    },
    path::Path,
};

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, fstat, fsync, open, openat, statat};

use super::files;

/// The user that the package creates for the service.
const SERVICE_USER: &str = "ppswd";

/// A new file system has this directory, which stays with root.
const LOST_AND_FOUND: &str = "lost+found";

/// A node nests its directories far less deeply than this.
const DEPTH_MAX: usize = 16;

const PASSWD_BYTES_MAX: u64 = 16 << 20;
const ROOT: u32 = 0;

/// Runs a command that writes to the data directory, and gives the new files to the node's user.
/// A command that fails may have written some, too.
pub async fn for_owner<T>(data: &Path, command: impl Future<Output = T>) -> T {
    let Some(owner) = Owner::of(data) else { return command.await };
    // The directory changes its owner first, so that after an interruption the next command still
    // finds out whose it is.
    let chown_before = owner.take(data);
    let result = command.await;
    let chown_after = owner.take(data);
    if let Err(error) = chown_before.and(chown_after) {
        let data = data.display();
        eprintln!("warning: cannot give {data} to the node's user: {error}; use `chown -R`");
    }
    result
}

/// The user and the group that a node runs as.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner {
    user: u32,
    group: u32,
}

impl Owner {
    /// Returns the owner of `data`, or the service's user if the directory is still unused.
    /// Returns `None` if the files stay with the user of this process.
    #[must_use]
    pub fn of(data: &Path) -> Option<Self> {
        if !rustix::process::geteuid().is_root() {
            return None;
        }
        if let Ok(metadata) = data.metadata()
            && metadata.uid() != ROOT
        {
            return Some(Self { user: metadata.uid(), group: metadata.gid() });
        }

        // Root keeps a directory that it already uses. One that cannot be read counts as empty.
        let mut entries = data.read_dir().into_iter().flatten().flatten();
        if entries.any(|entry| entry.file_name() != LOST_AND_FOUND) {
            return None;
        }
        let passwd = files::read_end(Path::new("/etc/passwd"), PASSWD_BYTES_MAX).ok()?;
        String::from_utf8_lossy(&passwd).lines().find_map(Self::parse_service_user)
    }

    fn parse_service_user(passwd_line: &str) -> Option<Self> {
        let fields: Vec<&str> = passwd_line.split(':').collect();
        let [SERVICE_USER, _, user, group, ..] = fields[..] else { return None };
        Some(Self { user: user.parse().ok()?, group: group.parse().ok()? })
    }

    /// Gives root's files in `data` to this owner. The directory is created if necessary.
    ///
    /// # Errors
    /// If a file cannot be opened, or its owner cannot be changed.
    pub fn take(self, data: &Path) -> io::Result<()> {
        if !files::exists(data) {
            fs::create_dir_all(data)?;
            fs::set_permissions(data, fs::Permissions::from_mode(0o700))?;
        }
        self.chown_tree(&open(data, OFlags::DIRECTORY, Mode::empty())?, 0)
    }

    /// Gives root's files at and below `file` to this owner. The owner can write here, and must not
    /// gain other files of root through a link. So this works on descriptors, and skips symbolic
    /// and hard links.
    fn chown_tree(self, file: &OwnedFd, depth: usize) -> io::Result<()> {
        if depth > DEPTH_MAX {
            return Err(io::Error::other("its directories are nested too deeply"));
        }
        let metadata = fstat(file)?;
        let is_dir = FileType::from_raw_mode(metadata.st_mode) == FileType::Directory;
        if metadata.st_uid == ROOT && (is_dir || metadata.st_nlink == 1) {
            fchown(file, Some(self.user), Some(self.group))?;
            fsync(file)?;
        }
        if !is_dir {
            return Ok(());
        }

        for entry in Dir::read_from(file)? {
            let entry = entry?;
            let name = entry.file_name();
            if matches!(name.to_str(), Ok("." | ".." | LOST_AND_FOUND)) {
                continue;
            }
            let mode = statat(file, name, AtFlags::SYMLINK_NOFOLLOW)?.st_mode;
            if matches!(FileType::from_raw_mode(mode), FileType::Directory | FileType::RegularFile)
            {
                let child = openat(file, name, OFlags::NOFOLLOW | OFlags::NONBLOCK, Mode::empty())?;
                self.chown_tree(&child, depth + 1)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{chown, symlink};

    use super::*;

    #[test]
    fn service_user_is_found_by_its_whole_name() {
        let owner = Owner::parse_service_user("ppswd:x:998:997::/var/lib/ppswd:/usr/sbin/nologin");
        assert_eq!(owner, Some(Owner { user: 998, group: 997 }));
        assert_eq!(Owner::parse_service_user("ppswd2:x:998:997::/:/bin/sh"), None);
    }

    #[test]
    #[ignore = "needs root"]
    fn owner_gets_the_files_but_not_the_targets_of_links() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        for name in ["data/identity/key.pem", "outside/soft", "outside/hard"] {
            files::write(&at(name), b"secret").unwrap();
        }
        symlink(at("outside"), at("data/soft")).unwrap();
        fs::hard_link(at("outside/hard"), at("data/hard")).unwrap();
        assert_eq!(Owner::of(&at("data")), None, "root keeps a directory that it uses");
        chown(at("data"), Some(71), Some(72)).unwrap();
        Owner::of(&at("data")).unwrap().take(&at("data")).unwrap();
        let key = at("data/identity/key.pem").metadata().unwrap();
        assert_eq!([key.uid(), key.gid()], [71, 72]);
        for name in ["outside", "outside/soft", "outside/hard"] {
            assert_eq!(at(name).metadata().unwrap().uid(), ROOT, "{name}");
        }
    }
}
