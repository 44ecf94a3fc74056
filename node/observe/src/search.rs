//! Searches the mail log and the message history of this node (`ppswctl log`, and the web pages).

mod queries;

use std::{
    io,
    path::Path,
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use futures::{StreamExt, stream::BoxStream};
use ppsw_base::{Clock, MutexExt as _, SystemClock};
use ppsw_control::limits::HISTORY_AGE_MAX;
use ppsw_proto::control as pb;
use ppsw_search::{History, Hit, INCOMPLETE, Id, Index, Place, Query, Since, Source};
use tokio::{
    sync::{Semaphore, mpsc},
    time::timeout,
};
use tokio_stream::wrappers::ReceiverStream;

use self::queries::IdField;

/// Searches at the same time on a node. Others wait.
const SEARCHES_MAX: usize = 2;

/// Niceness of the threads that search, so that mail gets the CPU first (nice(2)).
const SEARCH_NICENESS: i32 = 10;

/// How often an empty page shows that a search goes on.
const ALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Pages that wait for the network.
const PAGES_WAITING_MAX: usize = 4;

/// Threads that read files for an operator. Most searches read only two files.
const THREADS_MAX: usize = 4;

/// Time for each of the two passes, so that a web page appears within two seconds.
const PASS_TIME: Duration = Duration::from_millis(750);

/// Lines are passed on in pages of about this size.
const PAGE_BYTES: usize = 256 << 10;

/// How often new lines are indexed. Searches read the others one by one.
const INDEX_INTERVAL: Duration = Duration::from_secs(5);

/// The index gets only the processor time that mail leaves (nice(2)).
const INDEX_NICENESS: i32 = 19;

/// Searches the files of this node. Clones share the limits.
#[derive(Clone)]
pub struct Searcher {
    log: Place,
    history: Option<Arc<History>>,
    index: Arc<Index>,
    searches: Arc<Semaphore>,
    /// The web pages neither wait for the long searches of operators, nor delay them.
    quick_searches: Arc<Semaphore>,
}

/// Passes pages on to the caller of a search.
struct Pages {
    sender: mpsc::Sender<pb::MailLogPage>,
    /// When the caller last got one.
    last: Mutex<Instant>,
}

/// One of the two passes of a search.
struct Pass {
    request: pb::MailLogQuery,
    queries: Vec<Query>,
    /// One for each query.
    fields: Vec<IdField>,
    /// The time that a search waits for its turn counts towards `PASS_TIME`.
    requested: Instant,
}

impl Searcher {
    pub fn new(log: &Path, history: Option<Arc<History>>) -> Self {
        let log = Place { dir: log.to_owned(), prefix: "events.jsonl" };
        let [searches, quick_searches] = [(); 2].map(|()| Arc::new(Semaphore::new(SEARCHES_MAX)));
        Self { index: Arc::new(Index::new(log.clone())), log, history, searches, quick_searches }
    }

    /// Returns the place of the mail log and its rotated files.
    pub fn mail_log(&self) -> Place {
        self.log.clone()
    }

    /// Starts the thread that indexes the last week of the mail log while `is_needed` says so.
    pub fn keep_index(&self, is_needed: impl Fn() -> bool + Send + 'static) -> io::Result<()> {
        let index = Arc::downgrade(&self.index);
        let work = move || {
            // This affects only the current thread.
            let _ = rustix::process::nice(INDEX_NICENESS);
            let mut was_failing = false;
            while let Some(index) = index.upgrade() {
                let age = u64::try_from(HISTORY_AGE_MAX.as_millis()).unwrap_or(u64::MAX);
                if !is_needed() {
                    index.clear();
                } else if let Err(error) =
                    index.update(Since::new(SystemClock.now().0.saturating_sub(age)))
                {
                    if !std::mem::replace(&mut was_failing, true) {
                        tracing::warn!(%error, "cannot index the mail log, so the web pages may miss messages");
                    }
                } else {
                    was_failing = false;
                }
                drop(index);
                thread::sleep(INDEX_INTERVAL);
            }
        };
        thread::Builder::new().name("index".to_owned()).spawn(work).map(drop)
    }

    /// Starts a search, which ends early if the stream is dropped.
    ///
    /// # Errors
    /// A condition is invalid. The text says what was expected.
    pub fn search(
        &self,
        query: &pb::MailLogQuery,
    ) -> Result<BoxStream<'static, pb::MailLogPage>, String> {
        let history = self.history.clone().filter(|_| query.history);
        let threads = if query.quick { 1 } else { THREADS_MAX };
        let scanned = |place| Source::Scanned { place, threads };
        // The index may have gaps, which operators cannot accept. The message history has no index,
        // because it is needed only while a node is down.
        let mut sources = Vec::from_iter(query.log.then(|| match query.quick {
            true => Source::Indexed(Arc::clone(&self.index)),
            false => scanned(self.log.clone()),
        }));
        sources.extend(history.as_ref().map(|history| scanned(history.place())));
        let (fields, queries) = queries::of(query)?.into_iter().unzip();
        let pass =
            Pass { request: query.clone(), queries, fields, requested: SystemClock.instant() };
        let (sender, pages) = mpsc::channel(PAGES_WAITING_MAX);
        let searches = Arc::clone(if query.quick { &self.quick_searches } else { &self.searches });
        tokio::spawn(async move {
            let permit = loop {
                let free = Arc::clone(&searches).acquire_owned();
                match timeout(ALIVE_INTERVAL, free).await {
                    Ok(permit) => break permit,
                    Err(_) if sender.send(pb::MailLogPage::default()).await.is_err() => return,
                    Err(_) => {}
                }
            };
            let pages = Pages { sender, last: Mutex::new(SystemClock.instant()) };
            let search = move || {
                // This affects only the new thread and those that it starts.
                let _ = rustix::process::nice(SEARCH_NICENESS);
                if let Some(history) = history {
                    history.write();
                }
                pass.run(&sources, &pages);
                drop(permit);
            };
            // If it fails, the stream ends without a result, which the caller takes for silence.
            if let Err(error) = thread::Builder::new().name("search".to_owned()).spawn(search) {
                tracing::warn!(%error, "cannot start a thread to search the mail log");
            }
        });
        Ok(ReceiverStream::new(pages).boxed())
    }
}

impl Pages {
    /// Returns false if nobody reads them any more.
    fn send(&self, page: pb::MailLogPage) -> bool {
        self.sender.blocking_send(page).is_ok()
    }

    fn send_lines(&self, mut lines: &[u8]) {
        while !lines.is_empty() {
            let line_end = lines.iter().skip(PAGE_BYTES).position(|byte| *byte == b'\n');
            let (page, rest) =
                lines.split_at(line_end.map_or(lines.len(), |end| PAGE_BYTES + end + 1));
            self.send(pb::MailLogPage {
                lines: page.to_vec().into(),
                ..pb::MailLogPage::default()
            });
            lines = rest;
        }
    }

    /// Shows the caller now and then that the search goes on. Returns false if nobody waits for it.
    fn go_on(&self) -> bool {
        let now = SystemClock.instant();
        let mut last = self.last.locked();
        if now.saturating_duration_since(*last) >= ALIVE_INTERVAL {
            *last = now;
            // If there is no room, others are waiting for the caller.
            let _ = self.sender.try_send(pb::MailLogPage::default());
        }
        !self.sender.is_closed()
    }
}

impl Pass {
    fn run(&self, sources: &[Source], pages: &Pages) {
        let is_quick = self.request.quick;
        let is_late = || is_quick && SystemClock.instant() >= self.requested + PASS_TIME;
        let goes_on = || !is_late() && pages.go_on();
        let mut last = pb::MailLogPage::default();
        for source in sources {
            if self.request.read {
                let ids: Vec<Id> = self.request.ids.iter().filter_map(|id| Id::new(id)).collect();
                let excerpt = self.queries.first().filter(|_| is_quick).map(|query| &*query.tokens);
                let send = |lines: &[u8]| pages.send_lines(lines);
                last.problems.extend(source.read(&ids, excerpt, &goes_on, &send));
                continue;
            }
            let (found, problems) = source.find(&self.queries, &goes_on);
            last.problems.extend(problems);
            // Refusals have no id, so their lines are sent in the first pass.
            let mut refusals = Vec::new();
            for (hits, field) in found.into_iter().zip(&self.fields) {
                last.more |= hits.more;
                let ids = match field {
                    IdField::Arrived => &mut last.arrived,
                    IdField::Addressed => &mut last.addressed,
                };
                for (_, hit) in hits.newest {
                    match hit {
                        Hit::Message(id) => ids.push(id.as_str().to_owned()),
                        Hit::Refusal(line) => refusals.extend(line),
                    }
                }
            }
            pages.send_lines(&refusals);
        }
        if is_quick {
            // Each message has matched both kinds of conditions.
            last.arrived.clone_from(&last.addressed);
            // The names of files are only for operators.
            last.problems = Vec::from_iter(last.problems.first().map(|_| INCOMPLETE.to_owned()));
        }
        pages.send(last);
    }
}

#[cfg(test)]
mod tests;
