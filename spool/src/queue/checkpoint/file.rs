//! The file of a local checkpoint. Each frame continues the checksum of the previous one, so
//! whatever is read was written in this order, by one process, into one file
//! (docs/internals/spool.md, "Local checkpoints").
//!
//! A file is a header followed by *rounds*. Each round is one update of the checkpoint. It has any
//! number of *pieces*, which contain messages, and ends with a *mark*, a commit record that
//! contains the rest of the index.
//!
//! Pieces and marks are the two kinds of *frame*. The first round holds all messages, and later
//! rounds hold the changes. After a crash, a file may look like this:
//!
//! ```text
//! header | piece piece piece mark | piece mark | piece pie
//!          all messages             changes      ignored, because no mark follows
//! ```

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
    limits::{LOCAL_FRAME_BYTES_MAX, LOCAL_SYNC_BYTES},
    queue::{
        entry::FormatError,
        index::{Index, LoadedMessages},
    },
};

const MAGIC: &[u8; 8] = b"ppswckp\n";

/// Version of the format, including frames, messages and marks.
const VERSION: u32 = 1;

/// Length of the file's header: magic number, version, salt, node, partition, identity of the log,
/// padding and checksum.
const HEADER_LEN: usize = 64;
const HEADER_CRC: usize = HEADER_LEN - 4;

/// Offsets of the fields in the file's header. Each field ends where the next one begins.
mod header_field {
    pub(super) const VERSION: usize = 8;
    pub(super) const SALT: usize = 12;
    pub(super) const NODE: usize = 16;
    pub(super) const PARTITION: usize = 24;
    pub(super) const IDENTITY: usize = 28;
    pub(super) const PADDING: usize = 44;
}

/// Length of a frame's header: checksum, length, kind, padding and sequence number.
const FRAME_HEADER_LEN: usize = 16;

/// Offsets of the fields in a frame's header. The checksum comes first.
mod frame_field {
    pub(super) const LENGTH: usize = 4;
    pub(super) const KIND: usize = 8;
    pub(super) const NUMBER: usize = 12;
}

/// Kind of a frame with messages.
const PIECE: u8 = 1;

/// Kind of a frame that ends a round. Together, the pieces before it describe the messages as of
/// one log entry. This frame contains the rest of the index as of that entry.
const MARK: u8 = 2;

/// Identifies the replica whose index a file holds. The index refers to entries of one particular
/// log, so a file with any other owner is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Owner {
    pub(super) node: NodeId,
    pub(super) partition: PartitionId,
    /// Identity of the node's log.
    pub(super) identity: [u8; 16],
}

/// Reason why a file is not used.
#[derive(Debug, thiserror::Error)]
pub(super) enum LoadError {
    #[error("it cannot be read: {0}")]
    Disk(#[from] io::Error),
    #[error("it has format {found}, this program reads format {VERSION}: a newer ppswd wrote it")]
    Version { found: u32 },
    /// The file is intact, but was written for another node, partition or log.
    #[error(
        "it is {found:?}'s, not {expected:?}'s: copied from elsewhere, or the log is another one"
    )]
    Foreign { found: Owner, expected: Owner },
    #[error("it is damaged: {0}")]
    Damaged(#[from] FormatError),
}

/// Content of a file.
pub(super) struct Read {
    pub(super) index: Index,
    /// The Raft metadata that was stored with the last mark.
    pub(super) note: Bytes,
    /// Continues the same file.
    pub(super) writer: Writer,
}

/// The place in a file at which the next frame begins.
#[derive(Clone, Copy)]
struct Cursor {
    offset: u64,
    /// Checksum of the previous frame, or of the file's header.
    crc: u32,
    /// Sequence number of the next frame.
    number: u32,
}

impl Cursor {
    const fn after_header(crc: u32) -> Self {
        Self { offset: HEADER_LEN as u64, crc, number: 0 }
    }

    /// Moves past a frame with this length and checksum.
    const fn advance(&mut self, bytes: u64, crc: u32) {
        self.offset += bytes;
        self.crc = crc;
        self.number = self.number.wrapping_add(1);
    }
}

/// A file that is being written.
pub(super) struct Writer {
    file: Arc<dyn DiskFile>,
    path: PathBuf,
    cursor: Cursor,
    /// Bytes written since the last sync.
    unsynced: u64,
    /// Approximate size of a new file with the same messages; 0 until the first round is complete.
    compact_bytes: u64,
    /// The change counter of the imported messages (`Imports::changes`) at the last mark that this
    /// writer wrote. It is `None` before the first one, which therefore lists the imports in full.
    imports_revision: Option<u64>,
    /// The numbers of the idempotency keys in that mark.
    pub(super) keys_written: Option<std::ops::Range<usize>>,
}

impl Writer {
    /// Creates a file.
    pub(super) fn create(disk: &dyn Disk, path: PathBuf, owner: &Owner) -> io::Result<Self> {
        let mut header = [0; HEADER_LEN];
        header[..header_field::VERSION].copy_from_slice(MAGIC);
        header[header_field::VERSION..header_field::SALT].copy_from_slice(&VERSION.to_le_bytes());
        // The salt is never read back. It makes the header's checksum random, and with it the whole
        // chain, so that frames of another file are not valid in this one.
        header[header_field::SALT..header_field::NODE].copy_from_slice(&rand::random::<[u8; 4]>());
        header[header_field::NODE..header_field::PARTITION]
            .copy_from_slice(&owner.node.to_le_bytes());
        header[header_field::PARTITION..header_field::IDENTITY]
            .copy_from_slice(&owner.partition.to_le_bytes());
        header[header_field::IDENTITY..header_field::PADDING].copy_from_slice(&owner.identity);
        let crc = crc32c::crc32c(&header[..HEADER_CRC]);
        header[HEADER_CRC..].copy_from_slice(&crc.to_le_bytes());

        let file = disk.create(&path)?;
        file.write_at(0, &[&header])?;
        let cursor = Cursor::after_header(crc);
        Ok(Self {
            file,
            path,
            cursor,
            unsynced: cursor.offset,
            compact_bytes: 0,
            imports_revision: None,
            keys_written: None,
        })
    }

    pub(super) fn write_piece(&mut self, piece: &[u8]) -> io::Result<()> {
        self.push(PIECE, piece)
    }

    /// Ends a round and syncs the file.
    ///
    /// The *imports* are the former ids of messages that were salvaged from another cluster. There
    /// may be very many, and they hardly ever change. So if the previous mark has the same ones,
    /// this mark only says so, and [`read`] carries them forward.
    pub(super) fn write_mark(
        &mut self,
        mut index_state: pb::IndexState,
        imports_revision: u64,
    ) -> io::Result<()> {
        if self.imports_revision == Some(imports_revision) {
            index_state.imports = Vec::new();
            index_state.same_imports = true;
        }
        self.push(MARK, &index_state.encode_to_vec())?;
        self.sync()?;
        self.imports_revision = Some(imports_revision);
        // The first round is a full copy of the queue, so its end shows how long a new file would
        // be.
        if self.compact_bytes == 0 {
            self.compact_bytes = self.cursor.offset;
        }
        Ok(())
    }

    /// Appends a frame, and syncs after every [`LOCAL_SYNC_BYTES`].
    ///
    /// Only a mark has to be durable. The syncs in between limit how much unwritten data a sync of
    /// the log may have to wait for.
    fn push(&mut self, kind: u8, payload: &[u8]) -> io::Result<()> {
        let len = u32::try_from(payload.len()).unwrap_or(u32::MAX);
        if payload.len() > LOCAL_FRAME_BYTES_MAX {
            return Err(io::Error::other(format!(
                "a frame of {len} bytes; at most {LOCAL_FRAME_BYTES_MAX} may be"
            )));
        }

        let mut header = [0; FRAME_HEADER_LEN];
        header[frame_field::LENGTH..frame_field::KIND].copy_from_slice(&len.to_le_bytes());
        header[frame_field::KIND] = kind;
        header[frame_field::NUMBER..].copy_from_slice(&self.cursor.number.to_le_bytes());
        let crc = frame_checksum(self.cursor.crc, &header, payload);
        header[..frame_field::LENGTH].copy_from_slice(&crc.to_le_bytes());
        self.file.write_at(self.cursor.offset, &[&header, payload])?;

        let bytes = (FRAME_HEADER_LEN + payload.len()) as u64;
        self.cursor.advance(bytes, crc);
        self.unsynced += bytes;
        if self.unsynced >= LOCAL_SYNC_BYTES { self.sync() } else { Ok(()) }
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
    pub(super) const fn has_complete_round(&self) -> bool {
        self.compact_bytes > 0
    }

    /// Size that a new file would save.
    pub(super) const fn wasted_bytes(&self) -> u64 {
        self.cursor.offset.saturating_sub(self.compact_bytes)
    }

    /// Approximate size of a new file with the same messages.
    pub(super) const fn compact_bytes(&self) -> u64 {
        self.compact_bytes
    }
}

fn frame_checksum(previous_crc: u32, header: &[u8; FRAME_HEADER_LEN], payload: &[u8]) -> u32 {
    crc32c::crc32c_append(
        crc32c::crc32c_append(previous_crc, &header[frame_field::LENGTH..]),
        payload,
    )
}

/// Reads a file up to its last mark.
pub(super) fn read(disk: &dyn Disk, path: &Path, owner: &Owner) -> Result<Read, LoadError> {
    let file = disk.open(path)?;
    let mut frames = Frames::begin(file, owner)?;
    let mut loaded = LoadedMessages::default();
    // Pieces after the last mark. They count only if another mark follows.
    let mut pending_pieces = Vec::new();
    let mut last_mark: Option<(pb::IndexState, Cursor)> = None;
    while let Some((kind, payload)) = frames.next()? {
        match kind {
            // The first round need not be buffered: without its mark, the whole file is rejected.
            PIECE if last_mark.is_none() => loaded.enter(&payload)?,
            PIECE => pending_pieces.push(payload),
            MARK => {
                let mut index_state = pb::IndexState::decode(payload).map_err(FormatError::from)?;
                let before = last_mark.take().map(|(before, ..)| before).unwrap_or_default();
                if index_state.same_imports {
                    index_state.imports = before.imports;
                }
                crate::queue::keys::carry_forward(&mut index_state, before.keys);
                for piece in pending_pieces.drain(..) {
                    loaded.enter(&piece)?;
                }
                last_mark = Some((index_state, frames.cursor));
            }
            _ => return Err(FormatError::UnknownFrame(kind).into()),
        }
    }

    let (mut index_state, cursor) =
        last_mark.ok_or(FormatError::Invalid("no round in it is complete"))?;
    let compact_bytes = loaded.bytes + HEADER_LEN as u64;
    let note = std::mem::take(&mut index_state.group);
    let index = Index::read(loaded, index_state)?;
    // The writer continues right after the last mark, and so overwrites any unfinished round.
    let writer = Writer {
        file: frames.file,
        path: path.to_path_buf(),
        cursor,
        unsynced: 0,
        compact_bytes,
        imports_revision: None,
        keys_written: None,
    };
    Ok(Read { index, note, writer })
}

/// Reads the valid frames at the beginning of a file.
struct Frames {
    file: Arc<dyn DiskFile>,
    len: u64,
    cursor: Cursor,
}

impl Frames {
    fn begin(file: Arc<dyn DiskFile>, owner: &Owner) -> Result<Self, LoadError> {
        let len = file.len()?;
        if len < HEADER_LEN as u64 {
            return Err(FormatError::Invalid("it has no header").into());
        }
        let mut header = [0; HEADER_LEN];
        file.read_at(0, &mut header)?;
        let crc = crc32c::crc32c(&header[..HEADER_CRC]);
        if !header.starts_with(MAGIC) || header[HEADER_CRC..] != crc.to_le_bytes() {
            return Err(FormatError::Invalid("its header is not valid").into());
        }

        let found = u32_at(&header, header_field::VERSION);
        if found != VERSION {
            return Err(LoadError::Version { found });
        }

        let mut identity = [0; 16];
        identity.copy_from_slice(&header[header_field::IDENTITY..header_field::PADDING]);
        let mut node = [0; 8];
        node.copy_from_slice(&header[header_field::NODE..header_field::PARTITION]);
        let partition = u32_at(&header, header_field::PARTITION);
        let found = Owner { node: u64::from_le_bytes(node), partition, identity };
        if found != *owner {
            return Err(LoadError::Foreign { found, expected: *owner });
        }
        Ok(Self { file, len, cursor: Cursor::after_header(crc) })
    }

    /// Returns the kind and payload of the next frame, or `None` at the end of the valid part.
    ///
    /// An invalid frame is not an error, whether it is torn or damaged. The caller falls back to
    /// the last mark before it, and the later changes are replayed from the log.
    fn next(&mut self) -> io::Result<Option<(u8, Bytes)>> {
        let cursor = self.cursor;
        let remaining = self.len - cursor.offset;
        if remaining < FRAME_HEADER_LEN as u64 {
            return Ok(None);
        }
        let mut header = [0; FRAME_HEADER_LEN];
        self.file.read_at(cursor.offset, &mut header)?;
        let bytes = u32_at(&header, frame_field::LENGTH) as usize;
        let frame_len = (FRAME_HEADER_LEN + bytes) as u64;
        if bytes > LOCAL_FRAME_BYTES_MAX
            || frame_len > remaining
            || u32_at(&header, frame_field::NUMBER) != cursor.number
        {
            return Ok(None);
        }

        let mut payload = vec![0; bytes];
        self.file.read_at(cursor.offset + FRAME_HEADER_LEN as u64, &mut payload)?;
        let crc = frame_checksum(cursor.crc, &header, &payload);
        if header[..frame_field::LENGTH] != crc.to_le_bytes() {
            return Ok(None);
        }
        self.cursor.advance(frame_len, crc);
        Ok(Some((header[frame_field::KIND], payload.into())))
    }
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    bytes.get(at..).and_then(|b| b.first_chunk()).map_or(0, |b| u32::from_le_bytes(*b))
}
