//! Supplies both passes of a search with lines, either through an index or by scanning files.

use std::{
    sync::{Arc, Mutex},
    thread,
};

use ppsw_base::MutexExt as _;

use crate::{
    files::{self, Place, Since},
    index::{GoesOn, Index, Reader},
};

/// The problem of a search that has run out of time, or whose index has gaps.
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
        goes_on: GoesOn<'_>,
    ) -> Vec<String> {
        match self {
            Self::Indexed(index) => {
                let is_complete = index.feed(since, reader, goes_on);
                if is_complete { Vec::new() } else { vec![INCOMPLETE.to_owned()] }
            }
            Self::Scanned { place, threads } => scan(place, *threads, since, reader, goes_on),
        }
    }
}

fn scan(
    place: &Place,
    threads: usize,
    since: Since,
    reader: &dyn Reader,
    goes_on: GoesOn<'_>,
) -> Vec<String> {
    let (files, problems) = files::open(place, since);
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let threads = threads.min(cores).min(files.len());
    let files = Mutex::new(files.into_iter());
    let problems = Mutex::new(problems);
    let work = || {
        while goes_on() {
            let Some(file) = files.locked().next() else { return };
            let path = file.path.display().to_string();
            let read = file.read(|lines| {
                reader.read(lines);
                goes_on()
            });
            if let Err(error) = read {
                problems.locked().push(format!("{path} was not read to its end: {error}"));
            }
        }
        problems.locked().push(INCOMPLETE.to_owned());
    };
    thread::scope(|scope| {
        for _ in 1..threads {
            // If no thread can be started, this one reads all files.
            let _ = thread::Builder::new().name("search".to_owned()).spawn_scoped(scope, work);
        }
        work();
    });
    problems.locked().clone()
}
