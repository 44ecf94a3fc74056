//! The directory in which a container keeps everything that it writes.

use std::{
    fs, io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use ppsw_config::NODE_CONFIG_BYTES_MAX;
use ppsw_sys::{Failure, files};
use rustix::{
    fs::{Access, access},
    process::{getegid, geteuid},
};

use super::variables::var;

/// The mode of the directory in the image. A new volume inherits it, so that any user can begin.
const MODE_IN_IMAGE: u32 = 0o1777;

/// The usual place for credentials that several containers share.
const SHARED_CREDENTIALS: &str = "/run/ppswd";

/// A path of which it is unknown whether it exists, as in a directory that may not be entered.
#[derive(Clone, Debug, thiserror::Error)]
#[error("cannot examine {}: {reason}", path.display())]
pub(super) struct Unexamined {
    path: PathBuf,
    reason: String,
}

impl Unexamined {
    /// Returns `None` if the error proves that nothing is at the path.
    pub(super) fn unless_missing(path: &Path, error: &io::Error) -> Option<Self> {
        match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => None,
            _ => Some(Self { path: path.to_owned(), reason: error.to_string() }),
        }
    }
}

/// The path of the volume.
#[derive(Clone)]
pub(super) struct Volume(pub(super) PathBuf);

impl Volume {
    pub(super) fn settings(&self) -> PathBuf {
        self.0.join("ppswd.toml")
    }

    /// Writes the settings, unless they are unchanged. So a node with a full disk can start.
    pub(super) fn store_settings(&self, text: &str) -> Result<(), Failure> {
        if self.0.metadata().is_ok_and(|it| it.permissions().mode() & 0o7777 == MODE_IN_IMAGE) {
            // Only the owner can close it. Other users have to leave it as it is.
            let _ = fs::set_permissions(&self.0, fs::Permissions::from_mode(0o700));
        }
        let stored = files::read(&self.settings(), NODE_CONFIG_BYTES_MAX);
        if stored.is_ok_and(|stored| stored == text.as_bytes()) {
            return Ok(());
        }
        files::replace(&self.settings(), text.as_bytes()).map_err(|error| self.explain(&error))
    }

    /// Explains why the volume cannot be locked or written.
    pub(super) fn explain(&self, error: &io::Error) -> Failure {
        let volume = self.0.display();
        let owner = format!("{}:{}", geteuid().as_raw(), getegid().as_raw());
        match error.kind() {
            io::ErrorKind::WouldBlock => error.to_string().into(),
            io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => format!(
                "cannot write to {volume}: {error}. Mount a writable volume there, and give it to \
                 this container's user with `chown -R {owner}`"
            )
            .into(),
            _ => format!("cannot write to {volume}: {error}").into(),
        }
    }

    /// Returns the directory for the credentials that the founder creates. It is in this volume if
    /// the usual one is just a part of a read-only image.
    pub(super) fn credentials(&self) -> PathBuf {
        if let Some(given) = var("PPSW_CREDENTIALS") {
            return given.into();
        }
        let shared = Path::new(SHARED_CREDENTIALS);
        let is_usable = is_mount_point(SHARED_CREDENTIALS)
            // Credentials that cannot be examined must not be passed over.
            || shared.join("admin").try_exists().unwrap_or(true)
            || shared.ancestors().find(|it| it.exists()).is_some_and(is_writable);
        if is_usable { shared.into() } else { self.0.join("credentials") }
    }

    /// Makes an empty directory for the temporary files of programs, if the usual one is read-only.
    /// In Kubernetes, a volume for `/tmp` would block `kubectl drain`.
    pub(super) fn temporary_directory(&self) -> io::Result<Option<PathBuf>> {
        if is_writable(Path::new(var("TMPDIR").as_deref().unwrap_or("/tmp"))) {
            return Ok(None);
        }
        let directory = self.0.join("tmp");
        if files::exists(&directory) {
            files::remove_dir(&directory)?;
        }
        fs::create_dir(&directory)?;
        Ok(Some(directory))
    }
}

fn is_writable(directory: &Path) -> bool {
    access(directory, Access::WRITE_OK).is_ok()
}

pub(super) fn is_mount_point(directory: &str) -> bool {
    let mounts = files::read_proc("self/mountinfo").unwrap_or_default();
    mounts.lines().any(|line| line.split(' ').nth(4) == Some(directory))
}
