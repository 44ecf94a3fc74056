//! Stores the contents of policy and table files in `data/blobs`. The name of such a *blob* is the
//! SHA-256 of its content. Blobs never change, and incomplete ones are not visible.
//!
//! A new blob is written to a temporary file, which is renamed once its hash is verified. The time
//! of modification records when a blob was last needed. That protects the blobs of an unfinished
//! push from removal, although no version refers to them yet.

use std::{
    collections::{BTreeSet, VecDeque},
    fs,
    io::{self, Read},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use ppsw_base::UnixMs;
use ppsw_proto::control as pb;
use sha2::{Digest, Sha256};

use crate::{
    files::{self, Incoming},
    limits,
    state::BlobHash,
};

/// Suffix of incomplete files.
const PARTIAL: &str = ".part";

/// The blobs of a node. Clones share them. All functions block.
#[derive(Clone)]
pub(crate) struct Blobs {
    inner: Arc<Inner>,
}

struct Inner {
    dir: PathBuf,
    /// Number for the name of the next incomplete file.
    next: AtomicU64,
}

/// Size of all blobs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct BlobUsage {
    pub(crate) blobs: u64,
    pub(crate) bytes: u64,
}

impl Blobs {
    /// Creates the directory, and removes incomplete files of an earlier process.
    ///
    /// # Errors
    /// If the directory cannot be used.
    pub(crate) fn open(data: &Path) -> io::Result<Self> {
        let dir = data.join("blobs");
        files::make_private_dir(&dir)?;
        for name in files::names(&dir, "")?.iter().filter(|name| name.ends_with(PARTIAL)) {
            files::remove(&dir.join(name))?;
        }
        Ok(Self { inner: Arc::new(Inner { dir, next: AtomicU64::new(0) }) })
    }

    /// Whether a blob exists. Only reading shows whether it is intact.
    pub(crate) fn has(&self, hash: &BlobHash) -> bool {
        files::length(&self.path(hash)).is_some()
    }

    /// Returns the hashes of missing blobs, and protects the others from removal for another hour.
    ///
    /// The two belong together, because a caller transfers only the blobs that are missing. If an
    /// old, unused blob were reported as present and then cleaned up, the push would lack a file.
    pub(crate) fn missing(
        &self,
        hashes: impl IntoIterator<Item = BlobHash>,
        now: UnixMs,
    ) -> BTreeSet<BlobHash> {
        let mut missing = BTreeSet::new();
        for hash in hashes {
            // Touching a blob renews its protection, and fails if the blob does not exist.
            let touched = files::touch(&self.path(&hash), now);
            if touched.is_err() {
                missing.insert(hash);
            }
        }
        missing
    }

    /// Reads a blob and checks its hash. A damaged one is removed, so that it is fetched again.
    ///
    /// # Errors
    /// If it is missing or damaged, or cannot be read.
    pub(crate) fn read(&self, hash: &BlobHash) -> io::Result<Vec<u8>> {
        let path = self.path(hash);
        let content = files::read_bytes(&path, limits::BLOB_BYTES_MAX)?;
        if BlobHash::of(&content) == *hash {
            return Ok(content);
        }
        tracing::error!(blob = %hash, "blob is damaged, removing it to fetch it again");
        files::remove(&path)?;
        Err(io::Error::new(io::ErrorKind::InvalidData, format!("{}: damaged", path.display())))
    }

    /// Stores a blob. It is durable after [`Blobs::sync`].
    ///
    /// A blob that exists already is left untouched, so it may be due for removal. Call
    /// [`Blobs::missing`] afterwards to protect it.
    ///
    /// # Errors
    /// If it cannot be written.
    pub(crate) fn put(&self, content: &[u8]) -> io::Result<BlobHash> {
        let hash = BlobHash::of(content);
        if !self.has(&hash) {
            let mut incoming = self.begin(hash, content.len() as u64)?;
            incoming.write(content)?;
            incoming.finish()?;
        }
        Ok(hash)
    }

    /// Starts to receive a blob.
    ///
    /// # Errors
    /// If it is too large, or the file cannot be created.
    pub(crate) fn begin(&self, hash: BlobHash, bytes: u64) -> io::Result<IncomingBlob> {
        if bytes > limits::BLOB_BYTES_MAX {
            let max = limits::BLOB_BYTES_MAX;
            return Err(io::Error::other(format!("{bytes} bytes; a file has at most {max}")));
        }
        // The temporary name is a number and not the hash, so two transfers of the same blob never
        // write to the same file.
        let number = self.inner.next.fetch_add(1, Ordering::Relaxed);
        let file = Incoming::create(self.inner.dir.join(format!("{number}{PARTIAL}")))?;
        Ok(IncomingBlob {
            file,
            hasher: Sha256::new(),
            missing_bytes: bytes,
            hash,
            final_path: self.path(&hash),
        })
    }

    /// Makes the names of new blobs durable.
    ///
    /// # Errors
    /// If the directory cannot be synced.
    pub(crate) fn sync(&self) -> io::Result<()> {
        files::sync_dir(&self.inner.dir)
    }

    /// Reads blobs in chunks for the wire. Skips those that do not exist.
    pub(crate) fn chunks(&self, hashes: impl IntoIterator<Item = BlobHash>) -> Chunks {
        Chunks { blobs: self.clone(), waiting: hashes.into_iter().collect(), open: None }
    }

    /// Removes the blobs that are not in `keep` and were not needed for an hour. Returns the size
    /// of those that remain.
    ///
    /// # Errors
    /// If a file cannot be removed.
    pub(crate) fn remove_unused(
        &self,
        keep: &BTreeSet<BlobHash>,
        now: UnixMs,
    ) -> io::Result<BlobUsage> {
        let mut kept = BlobUsage::default();
        for name in files::names(&self.inner.dir, "")? {
            let path = self.inner.dir.join(&name);
            // The directory also holds incomplete transfers and the saved journal, `edits`. Their
            // names are not hashes, and they must stay.
            let Ok(hash) = name.parse::<BlobHash>() else { continue };
            if is_idle(&path, now) && !keep.contains(&hash) {
                tracing::info!(blob = %hash, "unused blob removed");
                files::remove(&path)?;
            } else {
                kept.blobs += 1;
                kept.bytes += files::length(&path).unwrap_or(0);
            }
        }
        Ok(kept)
    }

    fn path(&self, hash: &BlobHash) -> PathBuf {
        self.inner.dir.join(hash.to_string())
    }
}

/// Whether a blob has not been needed for a long time. One whose age is unknown counts as needed.
fn is_idle(path: &Path, now: UnixMs) -> bool {
    let Some(last_needed) = files::modified(path) else { return false };
    Duration::from_millis(now.0.saturating_sub(last_needed.0)) > limits::BLOB_IDLE_MAX
}

/// A blob that is being received.
pub(crate) struct IncomingBlob {
    file: Incoming,
    hasher: Sha256,
    /// The number of bytes that are still expected.
    missing_bytes: u64,
    hash: BlobHash,
    /// The path that the complete blob will get.
    final_path: PathBuf,
}

impl IncomingBlob {
    /// Writes the next chunk.
    ///
    /// # Errors
    /// If the blob becomes longer than announced, or cannot be written.
    pub(crate) fn write(&mut self, piece: &[u8]) -> io::Result<()> {
        let length = piece.len() as u64;
        if length > self.missing_bytes {
            return Err(io::Error::other(format!("blob {} is longer than announced", self.hash)));
        }
        self.missing_bytes -= length;
        self.hasher.update(piece);
        self.file.write(piece)
    }

    /// Whether the announced length has been received.
    pub(crate) const fn is_complete(&self) -> bool {
        self.missing_bytes == 0
    }

    /// Stores the blob if its hash is correct.
    ///
    /// # Errors
    /// If it is incomplete or has another hash, or cannot be written.
    pub(crate) fn finish(self) -> io::Result<()> {
        let Self { file, hasher, missing_bytes, hash, final_path } = self;
        let found = BlobHash::finish(hasher);
        if missing_bytes > 0 || found != hash {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!(
                    "blob {hash} was not received correctly: {missing_bytes} bytes are missing, its hash is {found}"
                ),
            ));
        }
        file.finish(&final_path)
    }
}

/// Reads blobs in chunks for the wire.
///
/// The blobs follow each other in one stream. A chunk with a hash begins a blob and announces its
/// length, and chunks with an empty hash continue it. There is no end marker, so the receiver
/// counts the bytes. An empty blob is one chunk without data.
pub(crate) struct Chunks {
    blobs: Blobs,
    /// The blobs that have not been begun.
    waiting: VecDeque<BlobHash>,
    /// The blob that is being read.
    open: Option<fs::File>,
}

impl Chunks {
    /// Returns the next chunk, or `None` at the end. Unreadable blobs are skipped or truncated,
    /// which the receiver notices.
    pub(crate) fn next(&mut self) -> Option<pb::BlobChunk> {
        if let Some(mut file) = self.open.take() {
            let data = read_chunk(&mut file).unwrap_or_default();
            if !data.is_empty() {
                self.open = Some(file);
                return Some(pb::BlobChunk { data, ..pb::BlobChunk::default() });
            }
        }
        self.begin_next_blob()
    }

    /// Returns the first chunk of the next readable blob. Only that chunk has the hash and length.
    fn begin_next_blob(&mut self) -> Option<pb::BlobChunk> {
        loop {
            let hash = self.waiting.pop_front()?;
            let Ok((mut file, bytes)) = files::open(&self.blobs.path(&hash)) else { continue };
            let Ok(data) = read_chunk(&mut file) else { continue };
            self.open = Some(file);
            return Some(pb::BlobChunk { sha256: hash.to_bytes(), bytes, data });
        }
    }
}

fn read_chunk(file: &mut fs::File) -> io::Result<Bytes> {
    let mut data = Vec::with_capacity(limits::BLOB_CHUNK_BYTES);
    file.take(limits::BLOB_CHUNK_BYTES as u64).read_to_end(&mut data)?;
    Ok(data.into())
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tests use the machine as it is")]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    fn blobs() -> (tempfile::TempDir, Blobs) {
        let dir = tempfile::tempdir().unwrap();
        let blobs = Blobs::open(dir.path()).unwrap();
        (dir, blobs)
    }

    #[test]
    fn blobs_survive_a_transfer() {
        let (_one, here) = blobs();
        let (_two, there) = blobs();
        let large: Vec<u8> = (0..700_001_u32).map(|n| (n % 251) as u8).collect();
        let hashes = [here.put(&large).unwrap(), here.put(b"").unwrap(), here.put(b"x").unwrap()];
        let mut chunks = here.chunks(hashes.into_iter().chain([BlobHash::of(b"not here")]));
        let mut incoming: Option<IncomingBlob> = None;
        let mut count = 0;
        while let Some(chunk) = chunks.next() {
            count += 1;
            if let Some(hash) = BlobHash::from_bytes(&chunk.sha256) {
                assert!(incoming.is_none(), "the one before is complete");
                incoming = Some(there.begin(hash, chunk.bytes).unwrap());
            }
            let mut coming = incoming.take().unwrap();
            coming.write(&chunk.data).unwrap();
            if coming.is_complete() {
                coming.finish().unwrap();
            } else {
                incoming = Some(coming);
            }
        }
        assert_eq!(count, 5);
        assert_eq!(there.read(&hashes[0]).unwrap(), large);
        assert!(there.missing(hashes, UnixMs(1)).is_empty());
    }

    #[test]
    fn wrong_blobs_are_not_stored() {
        let (dir, blobs) = blobs();
        let hash = BlobHash::of(b"hello");
        for (bytes, content) in [(5, "hallo"), (4, "hell"), (9, "hello")] {
            let mut incoming = blobs.begin(hash, bytes).unwrap();
            incoming.write(content.as_bytes()).unwrap();
            assert!(incoming.finish().is_err(), "{content}");
        }
        assert!(blobs.begin(hash, 4).unwrap().write(b"hello").is_err(), "longer than was said");
        assert!(blobs.begin(hash, limits::BLOB_BYTES_MAX + 1).is_err());
        assert!(!blobs.has(&hash));
        assert_eq!(
            fs::read_dir(dir.path().join("blobs")).unwrap().count(),
            0,
            "nothing is left behind"
        );
    }

    #[test]
    fn damaged_blobs_are_removed() {
        let (dir, blobs) = blobs();
        let hash = blobs.put(b"hello").unwrap();
        fs::write(dir.path().join("blobs").join(hash.to_string()), "hellO").unwrap();
        assert!(blobs.read(&hash).is_err());
        assert!(!blobs.has(&hash));
        blobs.put(b"hello").unwrap();
        assert_eq!(blobs.read(&hash).unwrap(), b"hello");
    }

    #[test]
    fn only_unused_blobs_are_removed() {
        let (dir, blobs) = blobs();
        let [wanted, asked, idle] = ["a", "b", "c"].map(|text| blobs.put(text.as_bytes()).unwrap());
        fs::write(dir.path().join("blobs").join(format!("7{PARTIAL}")), "half").unwrap();
        let now = UnixMs(1_800_000_000_000);
        assert!(blobs.missing([wanted, asked, idle], now).is_empty());
        let later = UnixMs(now.0 + HOUR + 1);
        assert!(blobs.missing([asked], later).is_empty());
        let kept = blobs.remove_unused(&BTreeSet::from([wanted]), later).unwrap();
        assert_eq!(kept, BlobUsage { blobs: 2, bytes: 2 });
        assert!(blobs.has(&wanted) && blobs.has(&asked) && !blobs.has(&idle));
        let again = Blobs::open(dir.path()).unwrap();
        assert!(!dir.path().join("blobs").join(format!("7{PARTIAL}")).exists());
        assert!(again.has(&wanted));
    }
}
