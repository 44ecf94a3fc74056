//! Locks the node's data directory. Two processes with the same log would destroy messages that the
//! other one has accepted.

use std::{fs::File, io, path::Path, time::Duration};

use tokio::time::sleep;

use crate::files;

/// Maximum wait for the lock. A killed process keeps it until the kernel has finished its last
/// writes and freed its memory.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Pause between two tries.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Locks a directory. If another process uses it, waits for that process to end.
///
/// # Errors
/// `WouldBlock` if the other process continues.
pub async fn lock(dir: &Path) -> io::Result<File> {
    lock_within(dir, TIMEOUT).await
}

async fn lock_within(dir: &Path, max_wait: Duration) -> io::Result<File> {
    let mut waited = Duration::ZERO;
    loop {
        match files::lock(dir) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock && waited < max_wait => {}
            result => return result,
        }
        if waited.is_zero() {
            tracing::warn!(dir = %dir.display(), "another ppswd uses this directory; waiting for it to exit");
        }
        sleep(RETRY_INTERVAL).await;
        waited += RETRY_INTERVAL;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn lock_of_a_process_that_is_ending_is_awaited() {
        let dir = tempfile::tempdir().unwrap();
        let first = lock(dir.path()).await.unwrap();
        let refused = lock_within(dir.path(), 2 * RETRY_INTERVAL).await.unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::WouldBlock);
        assert!(refused.to_string().contains("in use by another ppswd"), "{refused}");
        let ends = async {
            sleep(3 * RETRY_INTERVAL).await;
            drop(first);
        };
        let (second, ()) = tokio::join!(lock(dir.path()), ends);
        second.unwrap();
    }
}
