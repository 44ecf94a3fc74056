//! Reads the state cache of release 0.3.0, which had a file for each part.
//!
//! A file consists of [`MAGIC`], the keys and values, each after its length, and the SHA-256 of all
//! that.

use std::{io, path::Path};

use aws_lc_rs::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use ppsw_sys::files;

use super::Record;

const MAGIC: &[u8] = b"ppswitch learned 1\n";

/// The largest part takes about a tenth of this when it is full.
const FILE_BYTES_MAX: u64 = 512 << 20;

/// Returns the records of a part. There are none if it has no file.
pub(super) fn read(dir: &Path, part: &str) -> io::Result<Vec<Record>> {
    let path = dir.join(part).with_extension("records");
    if !files::exists(&path) {
        return Ok(Vec::new());
    }
    let file = files::read(&path, FILE_BYTES_MAX)?;
    decode(&file).ok_or_else(|| io::Error::other(format!("{} is damaged", path.display())))
}

/// Removes the file of a part, once its records are in the database.
pub(super) fn remove(dir: &Path, part: &str) -> io::Result<()> {
    let path = dir.join(part).with_extension("records");
    if files::exists(&path) { files::remove(&path) } else { Ok(()) }
}

/// Returns the records in a file, or `None` if its checksum or its header is wrong.
fn decode(file: &[u8]) -> Option<Vec<Record>> {
    let (content, checksum) = file.split_last_chunk::<SHA256_OUTPUT_LEN>()?;
    if digest(&SHA256, content).as_ref() != checksum {
        return None;
    }

    let mut rest = content.strip_prefix(MAGIC)?;
    let mut records = Vec::new();
    while let Some((key, after_key)) = split_field(rest)
        && let Some((value, after_value)) = split_field(after_key)
    {
        records.push((key.to_vec(), value.to_vec()));
        rest = after_value;
    }
    Some(records)
}

/// Returns the field at the start of `bytes`, without its length, and the bytes after it.
fn split_field(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}
