//! Supplies both passes of a search with lines, either through an index or by scanning files.
//!
//! The first pass finds messages, and the second collects their lines. Each is a [`Reader`].

use std::{
    sync::{Arc, Mutex},
    thread,
};

use ppsw_base::MutexExt as _;

use crate::{
    files::{self, EventFile, Place, Since},
    index::{Index, Reader, ShouldContinue},
};

/// The warning for a search that has run out of time, or whose index has gaps.
pub const INCOMPLETE: &str = "a part of the mail log was not searched";

/// The files to search.
pub enum Source {
    /// Only the blocks that may match are read, and the lines that are not indexed yet.
    Indexed(Arc<Index>),
    /// All lines of the period are read, by at most this number of threads.
    Scanned { place: Place, threads: usize },
}

impl Source {
    /// Passes lines to a reader, and returns the reasons why some are missing.
    pub(crate) fn feed(
        &self,
        since: Since,
        reader: &dyn Reader,
        should_continue: ShouldContinue<'_>,
    ) -> Vec<String> {
        match self {
            Self::Indexed(index) => {
                let is_complete = index.feed(since, reader, should_continue);
                if is_complete { Vec::new() } else { vec![INCOMPLETE.to_owned()] }
            }
            Self::Scanned { place, threads } => {
                scan(place, *threads, since, reader, should_continue)
            }
        }
    }
}

/// Reads all files of the period on several threads, and returns the problems with them.
fn scan(
    place: &Place,
    threads: usize,
    since: Since,
    reader: &dyn Reader,
    should_continue: ShouldContinue<'_>,
) -> Vec<String> {
    let (files, problems) = files::open(place, since);
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let threads = threads.min(cores).min(files.len());
    let files = Mutex::new(files.into_iter());
    let problems = Mutex::new(problems);

    thread::scope(|scope| {
        for _ in 1..threads {
            // If no thread can be started, this one reads all files.
            let thread = thread::Builder::new().name("search".to_owned());
            let _ = thread
                .spawn_scoped(scope, || read_files(&files, reader, should_continue, &problems));
        }
        read_files(&files, reader, should_continue, &problems);
    });
    problems.locked().clone()
}

/// Takes files from a shared queue and reads them, until none is left or the search must end.
fn read_files(
    files: &Mutex<impl Iterator<Item = EventFile>>,
    reader: &dyn Reader,
    should_continue: ShouldContinue<'_>,
    problems: &Mutex<Vec<String>>,
) {
    while should_continue() {
        let Some(file) = files.locked().next() else { return };
        let path = file.path.display().to_string();
        let read = file.read(|lines| {
            reader.read(lines);
            should_continue()
        });
        if let Err(error) = read {
            problems.locked().push(format!("{path} was not read to its end: {error}"));
        }
    }
    problems.locked().push(INCOMPLETE.to_owned());
}
