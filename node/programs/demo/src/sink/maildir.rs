//! Stores each transaction as a file, which moves from `tmp` to `new` when it is complete.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use ppsw_base::Clock;
use ppsw_sys::limits::SINK_BUFFER_BYTES;

use crate::files;

/// A Maildir that messages are delivered to.
pub(crate) struct Maildir {
    dir: PathBuf,
    clock: Arc<dyn Clock>,
    count: AtomicU64,
}

impl Maildir {
    /// Creates the three folders if they are missing.
    pub(crate) fn create(dir: &Path, clock: Arc<dyn Clock>) -> io::Result<Self> {
        for folder in ["tmp", "new", "cur"] {
            fs::create_dir_all(dir.join(folder))?;
        }
        Ok(Self { dir: dir.to_owned(), clock, count: AtomicU64::new(0) })
    }

    /// Starts a message whose file begins with `head`.
    pub(super) fn begin(&self, head: Vec<u8>) -> Draft {
        // The name is unique by time, process and counter, and sorts by arrival. Only one process
        // writes to a Maildir.
        let count = self.count.fetch_add(1, Ordering::Relaxed);
        let name = format!("{}.P{}Q{count:09}.sink", self.clock.now().0, std::process::id());
        Draft {
            temporary_path: self.dir.join("tmp").join(&name),
            final_path: self.dir.join("new").join(name),
            file: None,
            buffer: head,
        }
    }
}

/// A message that is being written to the Maildir. If it is dropped before [`Self::finish`],
/// nothing remains of it.
pub(super) struct Draft {
    temporary_path: PathBuf,
    final_path: PathBuf,
    /// The file in `tmp`. It is created by the first write.
    file: Option<File>,
    /// Bytes to write next. At most `SINK_BUFFER_BYTES` and the result of one read.
    pub(super) buffer: Vec<u8>,
}

impl Draft {
    /// Writes the buffer to the file if it is full.
    pub(super) fn flush_if_full(&mut self) -> io::Result<()> {
        if self.buffer.len() < SINK_BUFFER_BYTES { Ok(()) } else { self.write() }
    }

    /// Writes the rest, and moves the message to `new`.
    pub(super) fn finish(mut self) -> io::Result<()> {
        self.write()?;
        fs::rename(&self.temporary_path, &self.final_path)?;
        // This tells `drop` that there is no temporary file left to remove.
        self.file = None;
        Ok(())
    }

    fn write(&mut self) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(files::create_new(&self.temporary_path)?),
        };
        file.write_all(&self.buffer)?;
        self.buffer.clear();
        Ok(())
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        if self.file.take().is_some() {
            // Ignore errors, because `tmp` may contain leftovers by the rules of Maildir.
            let _ = fs::remove_file(&self.temporary_path);
        }
    }
}
