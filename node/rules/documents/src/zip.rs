//! Unpacks the files of a ZIP archive with `zip`, within one budget for all of them.

use std::{
    cell::Cell,
    collections::HashMap,
    io::{self, Cursor, Read, Seek, SeekFrom},
    rc::Rc,
};

use zip::{
    ZipArchive,
    read::{ArchiveOffset, Config},
};

use crate::DocumentError;

/// Maximum unpacked size of a workbook. A small archive can claim, or really contain, gigabytes.
const UNPACKED_MIB_MAX: usize = 64;

/// Bytes that may be read to list the files. The library needs many times as much memory for them,
/// and starts again for each false end record.
const DIRECTORY_BYTES_MAX: usize = 2 << 20;

const UNUSUAL_PACKING: DocumentError = DocumentError::Damaged("it is packed in an unusual way");

pub struct Archive<'a> {
    files: ZipArchive<Metered<'a>>,
    /// The indexes of the files, by their names in lower case.
    indexes: HashMap<String, usize>,
    /// Bytes that may still be unpacked.
    budget: usize,
}

impl<'a> Archive<'a> {
    pub fn open(file: &'a [u8]) -> Result<Self, DocumentError> {
        let bytes_left = Rc::new(Cell::new(DIRECTORY_BYTES_MAX));
        let metered = Metered { file: Cursor::new(file), bytes_left: Rc::clone(&bytes_left) };
        let config = Config { archive_offset: ArchiveOffset::Known(0) };
        let files =
            ZipArchive::with_config(config, metered).map_err(|_| match bytes_left.get() {
                0 => DocumentError::Damaged("its list of parts is too long"),
                _ => DocumentError::Damaged("it is incomplete"),
            })?;
        // The directory has been read, so lift its limit. From here on, `budget` applies.
        bytes_left.set(usize::MAX);

        let names = files.file_names_raw().map(String::from_utf8_lossy);
        let indexes = names.map(|name| name.replace('\\', "/").to_lowercase()).zip(0..).collect();
        Ok(Self { files, indexes, budget: UNPACKED_MIB_MAX << 20 })
    }

    /// Returns the alphabetically first file name with this ending, in lower case.
    pub fn find(&self, ending: &str) -> Option<String> {
        self.indexes.keys().filter(|name| name.ends_with(ending)).min().cloned()
    }

    pub fn has(&self, name: &str) -> bool {
        self.indexes.contains_key(name)
    }

    /// Unpacks a text file. Returns `None` if the archive does not have it.
    pub fn text(&mut self, name: &str) -> Result<Option<String>, DocumentError> {
        let Some(&index) = self.indexes.get(&name.to_lowercase()) else { return Ok(None) };
        let entry = self.files.by_index_data(index).map_err(|_| UNUSUAL_PACKING)?;
        let size = entry.size();
        // Packed bytes count too, because many names can point to the same ones.
        let cost = size.max(entry.compressed_size());
        self.charge_budget(usize::try_from(cost).unwrap_or(usize::MAX))?;

        let mut content = Vec::new();
        // The library stops after the claimed size, and verifies the checksum.
        let mut file = self.files.by_index(index).map_err(|_| UNUSUAL_PACKING)?;
        let unpacked = file.read_to_end(&mut content);
        if unpacked.is_err() || content.len() as u64 != size {
            return Err(DocumentError::Damaged("it cannot be unpacked"));
        }
        String::from_utf8(content)
            .map(Some)
            .map_err(|_| DocumentError::Damaged("a part of it is not in UTF-8"))
    }

    /// Deducts bytes that the content takes in memory from the budget, or fails if they exceed it.
    pub fn charge_budget(&mut self, bytes: usize) -> Result<(), DocumentError> {
        self.budget =
            self.budget.checked_sub(bytes).ok_or(DocumentError::Unpacked(UNPACKED_MIB_MAX))?;
        Ok(())
    }
}

/// A file that ends when a number of bytes have been read, from whichever positions.
struct Metered<'a> {
    file: Cursor<&'a [u8]>,
    /// The bytes that may still be read. It is shared, so that the limit can be inspected and
    /// lifted after the library has taken ownership of the reader.
    bytes_left: Rc<Cell<usize>>,
}

impl Read for Metered<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.by_ref().take(self.bytes_left.get() as u64).read(buffer)?;
        self.bytes_left.update(|bytes_left| bytes_left - count);
        Ok(count)
    }
}

impl Seek for Metered<'_> {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.file.seek(position)
    }
}
