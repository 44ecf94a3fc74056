//! The log's identity: a random number in a file beside the segments. Data that is derived from a
//! log and stored elsewhere carries it, so that it is never used with another log.

use std::path::Path;

use crate::env::Disk;

const NAME: &str = "identity";
const MAGIC: &[u8; 8] = b"ppswlid\n";

// The file contains the magic number, the identity, and a checksum over both.
const CRC_OFFSET: usize = 24;
const FILE_BYTES: usize = CRC_OFFSET + 4;

/// Returns the log's identity. If the file is missing or unreadable, creates a new identity; data
/// derived from the log is then created again.
pub(super) fn identity(disk: &dyn Disk, dir: &Path) -> [u8; 16] {
    let path = dir.join(NAME);
    if let Some(stored) = read(disk, &path) {
        return stored;
    }

    let new_identity: [u8; 16] = rand::random();
    let mut bytes = [0; FILE_BYTES];
    bytes[..MAGIC.len()].copy_from_slice(MAGIC);
    bytes[MAGIC.len()..CRC_OFFSET].copy_from_slice(&new_identity);
    let crc = crc32c::crc32c(&bytes[..CRC_OFFSET]);
    bytes[CRC_OFFSET..].copy_from_slice(&crc.to_le_bytes());

    // A damaged file would make `create` fail. Usually there is none, so an error is ignored.
    let _ = disk.remove(&path);
    let written = disk.create(&path).and_then(|file| {
        file.write_at(0, &[&bytes])?;
        file.sync_data()?;
        disk.sync_dir(dir)
    });
    if let Err(error) = written {
        tracing::warn!(file = %path.display(), "cannot write the ID of the log: {error}");
    }
    new_identity
}

fn read(disk: &dyn Disk, path: &Path) -> Option<[u8; 16]> {
    let mut bytes = [0; FILE_BYTES];
    disk.open(path).ok()?.read_at(0, &mut bytes).ok()?;
    let crc = crc32c::crc32c(&bytes[..CRC_OFFSET]);
    if !bytes.starts_with(MAGIC) || bytes[CRC_OFFSET..] != crc.to_le_bytes() {
        return None;
    }
    bytes[MAGIC.len()..].first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::SystemDisk;

    #[test]
    fn identity_is_kept_unless_its_file_is_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let first = identity(&SystemDisk, dir.path());
        assert_eq!(identity(&SystemDisk, dir.path()), first);
        let file = SystemDisk.open(&dir.path().join(NAME)).unwrap();
        file.write_at(10, &[b"???"]).unwrap();
        let second = identity(&SystemDisk, dir.path());
        assert_ne!(second, first);
        assert_eq!(identity(&SystemDisk, dir.path()), second);
    }
}
