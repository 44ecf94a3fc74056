//! The file of a local checkpoint. Each frame continues the checksum of the previous one, so
//! whatever is read was written in this order, by one process, into one file
//! (docs/internals/spool.md, "Local checkpoints").

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use ppsw_base::{NodeId, PartitionId};
use ppsw_proto::queue as pb;
use prost::Message as _;

use crate::{
    env::{Disk, DiskFile},
    limits::{KEPT_FRAME_BYTES_MAX, KEPT_SYNC_BYTES},
    queue::index::{Index, Kept},
};

const MAGIC: &[u8; 8] = b"ppswckp\n";

/// Version of the format, including frames, messages and marks.
const VERSION: u32 = 1;

/// Magic, version, salt, node, partition, identity of the log, zeros, checksum.
const HEADER: usize = 64;
const HEADER_CRC: usize = HEADER - 4;

/// Checksum, length, kind, zeros, number.
const FRAME: usize = 16;

/// Kind of a frame with messages.
const PIECE: u8 = 1;

/// Kind of a frame that ends a round. All pieces so far are the messages after one entry; this
/// frame contains the rest of the index.
const MARK: u8 = 2;

/// Owner of a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Owner {
    pub(super) node: NodeId,
    pub(super) partition: PartitionId,
    /// Identity of the node's log.
    pub(super) identity: [u8; 16],
}

/// Reason why a file is not used.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unusable {
    #[error("it cannot be read: {0}")]
    Disk(#[from] io::Error),
    #[error("it has format {found}, this program reads format {VERSION}: a newer ppswd wrote it")]
    Version { found: u32 },
    #[error(
        "it is {found:?}'s, not {expected:?}'s: copied from elsewhere, or the log is another one"
    )]
    Foreign { found: Owner, expected: Owner },
    #[error("it is damaged: {0}")]
    Damaged(String),
}

/// Content of a file.
pub(super) struct Read {
    pub(super) index: Index,
    /// The note of the group.
    pub(super) note: Bytes,
    /// Continues the same file.
    pub(super) writer: Writer,
}

/// A file that is being written.
pub(super) struct Writer {
    file: Arc<dyn DiskFile>,
    path: PathBuf,
    offset: u64,
    /// Checksum of the last frame.
    crc: u32,
    number: u32,
    unsynced: u64,
    /// Approximate size of a new file with the same messages.
    base: u64,
    /// The change of the imported messages that the last mark contains (`Imports::changes`).
    imports: Option<u64>,
}

impl Writer {
    /// Creates a file.
    pub(super) fn create(disk: &dyn Disk, path: PathBuf, owner: &Owner) -> io::Result<Self> {
        let mut head = [0; HEADER];
        head[..8].copy_from_slice(MAGIC);
        head[8..12].copy_from_slice(&VERSION.to_le_bytes());
        head[12..16].copy_from_slice(&rand::random::<[u8; 4]>());
        head[16..24].copy_from_slice(&owner.node.to_le_bytes());
        head[24..28].copy_from_slice(&owner.partition.to_le_bytes());
        head[28..44].copy_from_slice(&owner.identity);
        let crc = crc32c::crc32c(&head[..HEADER_CRC]);
        head[HEADER_CRC..].copy_from_slice(&crc.to_le_bytes());
        let file = disk.create(&path)?;
        file.write_at(0, &[&head])?;
        let offset = HEADER as u64;
        Ok(Self { file, path, offset, crc, number: 0, unsynced: offset, base: 0, imports: None })
    }

    pub(super) fn piece(&mut self, piece: &[u8]) -> io::Result<()> {
        self.push(PIECE, piece)
    }

    /// Ends a round and syncs the file. Leaves out the imported messages if the last mark has them:
    /// there may be very many, and they hardly ever change.
    pub(super) fn mark(&mut self, mut rest: pb::IndexState, imports: u64) -> io::Result<()> {
        if self.imports == Some(imports) {
            (rest.imports, rest.same_imports) = (Vec::new(), true);
        }
        self.push(MARK, &rest.encode_to_vec())?;
        self.sync()?;
        self.imports = Some(imports);
        if self.base == 0 {
            self.base = self.offset;
        }
        Ok(())
    }

    fn push(&mut self, kind: u8, payload: &[u8]) -> io::Result<()> {
        let len = u32::try_from(payload.len()).unwrap_or(u32::MAX);
        if payload.len() > KEPT_FRAME_BYTES_MAX {
            return Err(io::Error::other(format!(
                "a frame of {len} bytes; at most {KEPT_FRAME_BYTES_MAX} may be"
            )));
        }
        let mut head = [0; FRAME];
        head[4..8].copy_from_slice(&len.to_le_bytes());
        head[8] = kind;
        head[12..].copy_from_slice(&self.number.to_le_bytes());
        let crc = continued(self.crc, &head, payload);
        head[..4].copy_from_slice(&crc.to_le_bytes());
        self.file.write_at(self.offset, &[&head, payload])?;
        let bytes = (FRAME + payload.len()) as u64;
        self.offset += bytes;
        self.unsynced += bytes;
        (self.crc, self.number) = (crc, self.number.wrapping_add(1));
        if self.unsynced >= KEPT_SYNC_BYTES { self.sync() } else { Ok(()) }
    }

    fn sync(&mut self) -> io::Result<()> {
        self.file.sync_data()?;
        self.unsynced = 0;
        Ok(())
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the file contains a complete round.
    pub(super) const fn is_begun(&self) -> bool {
        self.base > 0
    }

    /// Size that a new file would save.
    pub(super) const fn waste(&self) -> u64 {
        self.offset.saturating_sub(self.base)
    }

    /// Approximate size of a new file with the same messages.
    pub(super) const fn base(&self) -> u64 {
        self.base
    }
}

fn continued(before: u32, head: &[u8; FRAME], payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c_append(before, &head[4..]), payload)
}

/// Reads a file up to its last mark.
pub(super) fn read(disk: &dyn Disk, path: &Path, owner: &Owner) -> Result<Read, Unusable> {
    let file = disk.open(path)?;
    let mut frames = Frames::begin(file, owner)?;
    let mut kept = Kept::default();
    // Pieces after the last mark. They count only if another mark follows.
    let mut ahead = Vec::new();
    let mut last: Option<(pb::IndexState, u64, u32, u32)> = None;
    while let Some((kind, payload)) = frames.next()? {
        match kind {
            PIECE if last.is_none() => kept.enter(&payload).map_err(Unusable::Damaged)?,
            PIECE => ahead.push(payload),
            MARK => {
                let mut rest = pb::IndexState::decode(payload)
                    .map_err(|error| Unusable::Damaged(error.to_string()))?;
                if rest.same_imports {
                    rest.imports =
                        last.take().map(|(before, ..)| before.imports).unwrap_or_default();
                }
                for piece in ahead.drain(..) {
                    kept.enter(&piece).map_err(Unusable::Damaged)?;
                }
                last = Some((rest, frames.offset, frames.crc, frames.number));
            }
            _ => return Err(Unusable::Damaged(format!("a frame of the unknown kind {kind}"))),
        }
    }
    let (mut rest, offset, crc, number) =
        last.ok_or_else(|| Unusable::Damaged("no round in it is complete".to_owned()))?;
    let (file, path) = (frames.file, path.to_path_buf());
    let base = kept.bytes + HEADER as u64;
    let note = std::mem::take(&mut rest.group);
    let index = Index::read(kept, rest).map_err(Unusable::Damaged)?;
    let writer = Writer { file, path, offset, crc, number, unsynced: 0, base, imports: None };
    Ok(Read { index, note, writer })
}

/// Reads the valid frames at the beginning of a file.
struct Frames {
    file: Arc<dyn DiskFile>,
    len: u64,
    offset: u64,
    crc: u32,
    number: u32,
}

impl Frames {
    fn begin(file: Arc<dyn DiskFile>, owner: &Owner) -> Result<Self, Unusable> {
        let len = file.len()?;
        let damaged = |what: &str| Err(Unusable::Damaged(what.to_owned()));
        if len < HEADER as u64 {
            return damaged("it has no header");
        }
        let mut head = [0; HEADER];
        file.read_at(0, &mut head)?;
        let crc = crc32c::crc32c(&head[..HEADER_CRC]);
        if !head.starts_with(MAGIC) || head[HEADER_CRC..] != crc.to_le_bytes() {
            return damaged("its header is not valid");
        }
        let found = u32_at(&head, 8);
        if found != VERSION {
            return Err(Unusable::Version { found });
        }
        let mut identity = [0; 16];
        identity.copy_from_slice(&head[28..44]);
        let node = u64::from(u32_at(&head, 16)) | u64::from(u32_at(&head, 20)) << 32;
        let found = Owner { node, partition: u32_at(&head, 24), identity };
        if found != *owner {
            return Err(Unusable::Foreign { found, expected: *owner });
        }
        Ok(Self { file, len, offset: HEADER as u64, crc, number: 0 })
    }

    /// Returns the next frame. `None` at the end of the file or of its valid part.
    fn next(&mut self) -> io::Result<Option<(u8, Bytes)>> {
        if self.len - self.offset < FRAME as u64 {
            return Ok(None);
        }
        let mut head = [0; FRAME];
        self.file.read_at(self.offset, &mut head)?;
        let bytes = u32_at(&head, 4) as usize;
        let end = self.offset + (FRAME + bytes) as u64;
        if bytes > KEPT_FRAME_BYTES_MAX || end > self.len || u32_at(&head, 12) != self.number {
            return Ok(None);
        }
        let mut payload = vec![0; bytes];
        self.file.read_at(self.offset + FRAME as u64, &mut payload)?;
        let crc = continued(self.crc, &head, &payload);
        if head[..4] != crc.to_le_bytes() {
            return Ok(None);
        }
        (self.offset, self.crc, self.number) = (end, crc, self.number.wrapping_add(1));
        Ok(Some((head[8], payload.into())))
    }
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    bytes.get(at..).and_then(|b| b.first_chunk()).map_or(0, |b| u32::from_le_bytes(*b))
}
