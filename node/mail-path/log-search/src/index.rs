//! An index of the recent mail log, so that a search reads a few blocks instead of gigabytes.
//!
//! It lists the tokens (hashed addresses, users and ids) of each block of lines. It lives in memory
//! and is made from the files, so it has no format to upgrade and cannot disagree with them. A
//! compressed file cannot be read from the middle, so its blocks are compressed again one by one,
//! into a file without a name.
//!
//! A background thread calls [`Index::update`] to add the blocks that the files have gained. A
//! search calls [`Index::feed`] with a [`Reader`]. That first gets the end of each file, which is
//! not indexed yet, and then the blocks whose times and [`Token`]s interest it.
#![allow(clippy::disallowed_methods, reason = "this module owns the index and its copies")]

use std::{
    cmp::Reverse,
    fs::File,
    io::{self, Read as _, Seek as _, Write as _},
    os::unix::fs::{FileExt as _, MetadataExt as _},
    sync::{Arc, Mutex},
};

use flate2::{Compression, read::DeflateDecoder, write::DeflateEncoder};
use memchr::{memchr, memrchr};
use ppsw_base::MutexExt as _;
use rustix::fs::{Mode, OFlags};

use crate::{
    files::{self, EventFile, Place, Since, parse_time, timestamp_text},
    token::{Token, Tokenizer},
};

/// A block ends with the first line after this many bytes.
const BLOCK_BYTES: usize = 64 << 10;

/// How much of a growing file is read at a time.
const READ_BYTES: usize = 4 << 20;

/// How much a search reads, at most, from the end of a file that is not indexed yet.
const TAIL_BYTES_MAX: u64 = 16 << 20;

/// The size of the index in tokens of four bytes. It is enough for a week with 400,000 messages a
/// day on a single node. Beyond it, the oldest blocks are dropped.
const TOKENS_MAX: usize = 24 << 20;

/// A search calls this regularly, and ends when it returns false.
pub(crate) type ShouldContinue<'a> = &'a (dyn Fn() -> bool + Sync);

/// One pass of a search.
pub(crate) trait Reader: Sync {
    /// Whether the lines of an indexed block may matter.
    fn wants(&self, block: &Block) -> bool;
    /// Processes some consecutive lines of a file.
    fn read(&self, lines: &[u8]);
}

/// The index of the files in one place.
pub struct Index {
    place: Place,
    files: Mutex<Vec<IndexedFile>>,
}

/// Recognises a file after it has been renamed.
#[derive(Clone, Copy, PartialEq, Eq)]
struct FileIdentity {
    inode: u64,
    /// Set only for a compressed file, because an uncompressed one may still grow.
    size_and_date: Option<(u64, i64)>,
}

/// The part of the index that covers one file.
#[derive(Clone)]
struct IndexedFile {
    identity: FileIdentity,
    /// The file itself, or the copy of a compressed one.
    content: Arc<File>,
    /// The blocks in the order of the file.
    blocks: Vec<Arc<Block>>,
    /// The position in the file itself up to which it is indexed.
    end: u64,
    /// Lines before this time were skipped because of their age.
    indexed_since_ms: u64,
    /// Lines up to this time were dropped because the index is full. It is 0 if none were.
    evicted_until_ms: u64,
}

/// Some consecutive lines of a file, which a search either reads or skips as a whole.
pub(crate) struct Block {
    /// The position and the stored length of the lines in the `content` of their file.
    offset: u64,
    bytes: usize,
    /// The earliest and the latest time of its lines.
    pub(crate) first_ms: u64,
    pub(crate) last_ms: u64,
    /// The tokens of all its lines, sorted and without duplicates.
    tokens: Box<[Token]>,
}

impl Block {
    pub(crate) fn has_token(&self, token: Token) -> bool {
        self.tokens.binary_search(&token).is_ok()
    }

    pub(crate) fn has_any_token(&self, tokens: &[Token]) -> bool {
        tokens.iter().any(|token| self.has_token(*token))
    }

    fn new(lines: &[u8], offset: u64, bytes: usize) -> Self {
        let tokenizer = Tokenizer::new();
        let mut tokens = Vec::new();
        let mut times = Vec::new();
        for line in lines_in_reverse(lines) {
            tokenizer.add(line, &mut tokens);
            times.extend(timestamp_text(line));
        }
        tokens.sort_unstable();
        tokens.dedup();

        // Times sort as text, so only two need to be parsed. They were collected backwards, and are
        // nearly sorted once they are reversed.
        times.reverse();
        times.sort();
        let mut times = times.into_iter().filter_map(parse_time);
        let first_ms = times.next().unwrap_or(0);
        let last_ms = times.next_back().unwrap_or(first_ms);
        Self { offset, bytes, first_ms, last_ms, tokens: tokens.into() }
    }
}

impl Index {
    /// Returns an empty index. Searches work at once, but are incomplete until [`Self::update`] has
    /// run.
    #[must_use]
    pub const fn new(place: Place) -> Self {
        Self { place, files: Mutex::new(Vec::new()) }
    }

    /// Frees everything.
    pub fn clear(&self) {
        self.files.locked().clear();
    }

    /// Indexes what is new, and forgets what is older than `since`. Only one thread may call this.
    ///
    /// # Errors
    /// A file cannot be read or copied. The others are indexed nevertheless.
    pub fn update(&self, since: Since) -> io::Result<()> {
        // Each search reports the files that cannot be opened.
        let (opened, _) = files::open(&self.place, since);
        let mut present_files = Vec::new();
        let mut result = Ok(());
        for log in opened {
            let identity = FileIdentity::read(&log)?;
            present_files.push(identity);
            match self.index_file(identity, log, since) {
                Ok(indexed) => self.insert_file(indexed),
                Err(error) => result = Err(error),
            }
        }

        // A removed file is forgotten only now, so that searches could use it while its compressed
        // successor was being indexed.
        let mut indexed_files = self.files.locked();
        indexed_files.retain(|indexed| present_files.contains(&indexed.identity));
        trim(&mut indexed_files, since, TOKENS_MAX);
        result
    }

    /// Extends the index of one file, or builds it anew if there is no usable one.
    fn index_file(
        &self,
        identity: FileIdentity,
        log: EventFile,
        since: Since,
    ) -> io::Result<IndexedFile> {
        let existing = self.find_file(identity).filter(|existing| existing.is_usable(&log, since));
        match existing {
            Some(existing) if log.compressed => Ok(existing),
            Some(existing) => existing.index_new_blocks(log.bytes),
            None if log.compressed => {
                IndexedFile::from_compressed(identity, log, &self.place, since)
            }
            None => IndexedFile::from_uncompressed(identity, log, since),
        }
    }

    /// Passes blocks to a reader, the newest first, while `should_continue` allows it. Returns
    /// whether nothing is missing.
    pub(crate) fn feed(
        &self,
        since: Since,
        reader: &dyn Reader,
        should_continue: ShouldContinue<'_>,
    ) -> bool {
        let (opened, problems) = files::open(&self.place, since);
        // The copy shares its blocks and open files with the index. It lets the search read from
        // the disk without holding the lock that updates and other searches need.
        let indexed_files = self.files.locked().clone();

        // The newest lines are those that are not indexed yet.
        let mut is_complete = problems.is_empty();
        for log in opened {
            let end = indexed_end(&indexed_files, &log);
            if log.compressed {
                // A compressed file is indexed either as a whole or not at all.
                is_complete &= end.is_some();
            } else {
                is_complete &= read_tail(log, end, reader).unwrap_or(false);
            }
        }
        // Blocks that were dropped for lack of room are not read in any other way, so the result
        // has a gap if they reach into the period.
        is_complete &= indexed_files.iter().all(|indexed| indexed.evicted_until_ms <= since.0);

        for (indexed, block) in newest_blocks(&indexed_files, since) {
            if !reader.wants(block) {
                continue;
            }
            if !should_continue() {
                return false;
            }
            match indexed.read(block) {
                Ok(lines) => reader.read(&lines),
                Err(_) => is_complete = false,
            }
        }
        is_complete
    }

    fn find_file(&self, identity: FileIdentity) -> Option<IndexedFile> {
        self.files.locked().iter().find(|existing| existing.identity == identity).cloned()
    }

    fn insert_file(&self, indexed: IndexedFile) {
        let mut indexed_files = self.files.locked();
        indexed_files.retain(|existing| existing.identity != indexed.identity);
        indexed_files.push(indexed);
    }
}

/// Returns the position up to which a file is indexed, or `None` if the index does not know it.
fn indexed_end(files: &[IndexedFile], log: &EventFile) -> Option<u64> {
    let identity = FileIdentity::read(log).ok()?;
    let indexed = files.iter().find(|indexed| indexed.identity == identity)?;
    Some(indexed.end)
}

/// Returns the blocks that have lines of the period, each with its file, the newest first.
fn newest_blocks(files: &[IndexedFile], since: Since) -> Vec<(&IndexedFile, &Block)> {
    let mut blocks = Vec::new();
    for indexed in files {
        let recent = indexed.blocks.iter().rev().filter(|block| block.last_ms >= since.0);
        blocks.extend(recent.map(|block| (indexed, &**block)));
    }
    blocks.sort_by_key(|(_, block)| Reverse(block.last_ms));
    blocks
}

impl FileIdentity {
    fn read(log: &EventFile) -> io::Result<Self> {
        let metadata = log.file.metadata()?;
        let size_and_date =
            if log.compressed { Some((metadata.len(), metadata.mtime())) } else { None };
        Ok(Self { inode: metadata.ino(), size_and_date })
    }
}

impl IndexedFile {
    fn new(identity: FileIdentity, content: File, end: u64, since: Since) -> Self {
        let content = Arc::new(content);
        Self {
            identity,
            content,
            blocks: Vec::new(),
            end,
            indexed_since_ms: since.0,
            evicted_until_ms: 0,
        }
    }

    /// Whether these blocks still cover the file and the period. They do not after the file was
    /// truncated, or the clock was set back.
    fn is_usable(&self, log: &EventFile, since: Since) -> bool {
        self.end <= log.bytes && self.indexed_since_ms <= since.0
    }

    /// Indexes an uncompressed file from the beginning of the period.
    fn from_uncompressed(
        identity: FileIdentity,
        mut log: EventFile,
        since: Since,
    ) -> io::Result<Self> {
        // `files::open` has already moved the position to shortly before the period.
        let start = log.file.stream_position()?;
        Self::new(identity, log.file, start, since).index_new_blocks(log.bytes)
    }

    /// Indexes the whole blocks that a growing file has gained.
    ///
    /// A remainder that is too short for a block waits for a later update. Until then, each search
    /// reads it with [`read_tail`].
    fn index_new_blocks(mut self, size: u64) -> io::Result<Self> {
        while size - self.end > BLOCK_BYTES as u64 {
            let mut text = vec![0; (size - self.end).min(READ_BYTES as u64) as usize];
            self.content.read_exact_at(&mut text, self.end)?;
            let mut rest = text.as_slice();
            while let Some(length) = block_length(rest) {
                self.blocks.push(Arc::new(Block::new(&rest[..length], self.end, length)));
                rest = &rest[length..];
                self.end += length as u64;
            }

            let has_found_block = rest.len() < text.len();
            if has_found_block {
                continue;
            }
            // No line ends late enough to close a block. At the end of the file, that means that
            // the last line is still being written.
            if text.len() < READ_BYTES {
                break;
            }
            // No event is as long as this, so the file is damaged here.
            self.end += READ_BYTES as u64;
        }
        Ok(self)
    }

    /// Indexes a compressed file, and copies its blocks into a temporary one.
    fn from_compressed(
        identity: FileIdentity,
        log: EventFile,
        place: &Place,
        since: Since,
    ) -> io::Result<Self> {
        // A file that is opened with `TMPFILE` has no name. It cannot be mistaken for a rotated
        // log, and the kernel frees its space when it is closed, even after a crash.
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let copy = File::from(rustix::fs::open(&place.dir, flags, Mode::RUSR | Mode::WUSR)?);
        let mut indexed = Self::new(identity, copy, log.bytes, since);

        let mut result = Ok(());
        log.read(|mut rest| {
            while !rest.is_empty() && result.is_ok() {
                let (block, later) = rest.split_at(block_length(rest).unwrap_or(rest.len()));
                result = indexed.append_compressed(block);
                rest = later;
            }
            result.is_ok()
        })?;
        result.map(|()| indexed)
    }

    /// Compresses some lines, and appends them to the copy as a block.
    fn append_compressed(&mut self, lines: &[u8]) -> io::Result<()> {
        let mut encoder = DeflateEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(lines)?;
        let compressed = encoder.finish()?;

        let offset = self.blocks.last().map_or(0, |last| last.offset + last.bytes as u64);
        self.content.write_all_at(&compressed, offset)?;
        self.blocks.push(Arc::new(Block::new(lines, offset, compressed.len())));
        Ok(())
    }

    fn drop_expired_blocks(&mut self, since: Since) {
        let expired_count = self.blocks.iter().take_while(|block| block.last_ms < since.0).count();
        if expired_count > 0 {
            self.blocks.drain(..expired_count);
            self.indexed_since_ms = since.0;
        }
    }

    /// Keeps only the newest blocks that fit below `tokens_left`. Returns the room for older files.
    fn evict_beyond(&mut self, mut tokens_left: usize) -> usize {
        for index in (0..self.blocks.len()).rev() {
            let block = &self.blocks[index];
            tokens_left = tokens_left.saturating_sub(block.tokens.len());
            if tokens_left == 0 {
                self.evicted_until_ms = block.last_ms;
                self.blocks.drain(..=index);
                break;
            }
        }
        tokens_left
    }

    /// Returns the lines of a block, uncompressed.
    fn read(&self, block: &Block) -> io::Result<Vec<u8>> {
        let mut stored = vec![0; block.bytes];
        self.content.read_exact_at(&mut stored, block.offset)?;
        let is_compressed = self.identity.size_and_date.is_some();
        if !is_compressed {
            return Ok(stored);
        }
        let mut lines = Vec::with_capacity(2 * BLOCK_BYTES);
        DeflateDecoder::new(stored.as_slice()).read_to_end(&mut lines)?;
        Ok(lines)
    }
}

/// Returns the length of the first block of a text, or `None` if the text is too short for one.
fn block_length(text: &[u8]) -> Option<usize> {
    let line_end = memchr(b'\n', text.get(BLOCK_BYTES..)?)?;
    Some(BLOCK_BYTES + line_end + 1)
}

/// Iterates over the lines of a block, the last one first.
pub(crate) fn lines_in_reverse(mut lines: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        if lines.is_empty() {
            return None;
        }
        let text = lines.strip_suffix(b"\n").unwrap_or(lines);
        let start = memrchr(b'\n', text).map_or(0, |end| end + 1);
        lines = &text[..start];
        Some(&text[start..])
    })
}

/// Passes the part of a file that is not indexed yet to the reader.
///
/// Returns false if that part exceeds [`TAIL_BYTES_MAX`], as it may before the first update. Only
/// its end is read then, so the search is incomplete.
fn read_tail(
    mut log: EventFile,
    indexed_end: Option<u64>,
    reader: &dyn Reader,
) -> io::Result<bool> {
    let period_start = log.file.stream_position()?;
    let unindexed_start = match indexed_end {
        Some(end) if end <= log.bytes => end,
        // The file is not indexed yet, or has been truncated since.
        _ => period_start,
    };
    let start = unindexed_start.max(log.bytes.saturating_sub(TAIL_BYTES_MAX));
    let mut tail = vec![0; log.bytes.saturating_sub(start) as usize];
    log.file.read_exact_at(&mut tail, start)?;
    reader.read(&tail);
    Ok(start == unindexed_start)
}

/// Drops the blocks that are too old, and then the oldest ones whose tokens exceed `tokens_left`.
fn trim(indexed_files: &mut [IndexedFile], since: Since, mut tokens_left: usize) {
    indexed_files
        .sort_by_cached_key(|indexed| Reverse(indexed.blocks.last().map(|block| block.last_ms)));
    for indexed in indexed_files {
        indexed.drop_expired_blocks(since);
        tokens_left = indexed.evict_beyond(tokens_left);
    }
}
