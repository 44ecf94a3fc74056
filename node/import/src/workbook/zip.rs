//! Unpacks the files of a ZIP archive, within one budget for all of them.

use std::{collections::HashMap, io::Read as _};

use flate2::{Crc, read::DeflateDecoder};

use crate::error::Unreadable;

/// Unpacked content of a workbook. A small archive can claim, or really contain, gigabytes.
const UNPACKED_MIB_MAX: usize = 64;

const TRUNCATED: Unreadable = Unreadable::Damaged("it is incomplete");

pub(crate) struct Archive<'a> {
    file: &'a [u8],
    /// The headers in the central directory, by the name of their file in lower case.
    headers: HashMap<String, &'a [u8]>,
    /// Bytes that may still be unpacked.
    budget: usize,
}

/// Reads a little-endian number.
fn number(bytes: &[u8], at: usize, length: usize) -> Result<usize, Unreadable> {
    let bytes = bytes.get(at..at + length).ok_or(TRUNCATED)?;
    Ok(bytes.iter().rev().fold(0, |number, byte| (number << 8) | usize::from(*byte)))
}

impl<'a> Archive<'a> {
    pub(crate) fn open(file: &'a [u8]) -> Result<Self, Unreadable> {
        let end = file.windows(4).rposition(|mark| mark == b"PK\x05\x06").ok_or(TRUNCATED)?;
        let mut rest = file.get(number(file, end + 16, 4)?..).ok_or(TRUNCATED)?;
        let mut headers = HashMap::new();
        for _ in 0..number(file, end + 10, 2)? {
            if !rest.starts_with(b"PK\x01\x02") {
                return Err(TRUNCATED);
            }
            let name = rest.get(46..46 + number(rest, 28, 2)?).ok_or(TRUNCATED)?;
            headers.insert(String::from_utf8_lossy(name).replace('\\', "/").to_lowercase(), rest);
            let length = 46 + name.len() + number(rest, 30, 2)? + number(rest, 32, 2)?;
            rest = rest.get(length..).ok_or(TRUNCATED)?;
        }
        Ok(Self { file, headers, budget: UNPACKED_MIB_MAX << 20 })
    }

    /// Returns the name of some file that ends like this.
    pub(crate) fn find(&self, ending: &str) -> Option<String> {
        self.headers.keys().filter(|name| name.ends_with(ending)).min().cloned()
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.headers.contains_key(name)
    }

    /// Unpacks a text file. `None`: the archive does not have it.
    pub(crate) fn text(&mut self, name: &str) -> Result<Option<String>, Unreadable> {
        let Some(header) = self.headers.get(&name.to_lowercase()).copied() else { return Ok(None) };
        let local = self.file.get(number(header, 42, 4)?..).ok_or(TRUNCATED)?;
        let start = 30 + number(local, 26, 2)? + number(local, 28, 2)?;
        let packed = local.get(start..start + number(header, 20, 4)?).ok_or(TRUNCATED)?;
        let size = number(header, 24, 4)?;
        // Packed bytes count too, because many names can point to the same ones.
        self.spend(size.max(packed.len()))?;
        let mut content = Vec::new();
        match number(header, 10, 2)? {
            0 => content.extend_from_slice(packed),
            8 => {
                let mut unpacked = DeflateDecoder::new(packed).take(size as u64 + 1);
                unpacked
                    .read_to_end(&mut content)
                    .map_err(|_| Unreadable::Damaged("it cannot be unpacked"))?;
            }
            _ => return Err(Unreadable::Damaged("it is packed in an unusual way")),
        }
        let mut crc = Crc::new();
        crc.update(&content);
        if content.len() != size || crc.sum() as usize != number(header, 16, 4)? {
            return Err(Unreadable::Damaged("a checksum is wrong"));
        }
        String::from_utf8(content)
            .map(Some)
            .map_err(|_| Unreadable::Damaged("a part of it is not in UTF-8"))
    }

    /// Counts bytes that the content takes in memory.
    pub(crate) fn spend(&mut self, bytes: usize) -> Result<(), Unreadable> {
        self.budget =
            self.budget.checked_sub(bytes).ok_or(Unreadable::Unpacked(UNPACKED_MIB_MAX))?;
        Ok(())
    }
}
