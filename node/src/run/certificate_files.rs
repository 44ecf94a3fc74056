//! Watches the certificate files, because nothing sends SIGHUP after a renewal in a container.

use std::{
    collections::BTreeMap,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Tells the versions of a file apart. The time is that of the last change of status, so a repaired
/// permission counts too.
#[derive(PartialEq, Eq)]
struct Stamp {
    inode: u64,
    seconds: i64,
    nanoseconds: i64,
}

type Stamps = BTreeMap<PathBuf, Stamp>;

/// The state of the certificate directory at one moment.
pub(super) struct CertificateFiles {
    dir: PathBuf,
    stamps: Stamps,
}

impl CertificateFiles {
    /// Takes a snapshot of `dir`. Call this before the files are loaded, so that no change is
    /// missed.
    pub(super) fn note(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), stamps: read_stamps(dir) }
    }

    /// Waits until the files have changed and then stayed the same for one interval. Otherwise
    /// a new certificate could be loaded before its key has been written.
    pub(super) async fn changed(&self) {
        let mut previous = None;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let dir = self.dir.clone();
            let current = ppsw_sys::blocking::run(move || read_stamps(&dir)).await;
            if current != self.stamps && previous.as_ref() == Some(&current) {
                return;
            }
            previous = Some(current);
        }
    }
}

/// Returns the stamps of all certificates and keys. Errors are ignored, because loading the files
/// reports them.
fn read_stamps(dir: &Path) -> Stamps {
    let mut stamps = Stamps::new();
    let Ok(entries) = dir.read_dir() else { return stamps };
    for entry in entries.flatten() {
        let path = entry.path();
        if path.extension().is_none_or(|extension| extension != "pem" && extension != "key") {
            continue;
        }
        // This follows links, because Kubernetes and certbot replace only their targets.
        let Ok(metadata) = path.metadata() else { continue };
        let stamp = Stamp {
            inode: metadata.ino(),
            seconds: metadata.ctime(),
            nanoseconds: metadata.ctime_nsec(),
        };
        stamps.insert(path, stamp);
    }
    stamps
}
