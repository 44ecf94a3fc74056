//! Searches the mail log and the message history of this node (`ppswctl log`, and the web pages).
//!
//! The message history stands in for the mail log of a node that does not answer.
//!
//! A search has two passes, each with its own request, because the events of one message can be
//! spread over several nodes. The first pass finds the ids of matching messages. The caller merges
//! the ids from all nodes and chooses the newest, and the second pass reads their events. A *quick*
//! search is one for a web page: it uses the index and has a deadline.
//!
//! Each pass waits for a permit, and then runs on a thread of low priority. It streams its results
//! in *pages*, of which the last has the ids and the problems. An empty page only shows the caller
//! that the search is still waiting or running.

mod queries;

use std::{
    io,
    path::Path,
    sync::{Arc, Mutex, Weak},
    thread,
    time::{Duration, Instant},
};

use futures::{StreamExt, stream::BoxStream};
use ppsw_base::{Clock, MutexExt as _, SystemClock, units::millis};
use ppsw_interface::limits::HISTORY_AGE_MAX;
use ppsw_log_search::{History, Hit, INCOMPLETE, Id, Index, Place, Query, Since, Source};
use ppsw_proto::control as pb;
use tokio::{
    sync::{Semaphore, mpsc},
    time::timeout,
};
use tokio_stream::wrappers::ReceiverStream;

use self::queries::IdField;

/// How many searches of each kind, quick or not, run at the same time. Further ones wait.
const SEARCHES_MAX: usize = 2;

/// Niceness of the threads that search, so that mail gets the CPU first (nice(2)).
const SEARCH_NICENESS: i32 = 10;

/// How often an empty page shows that a search goes on.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// The most pages of results that wait to be sent.
const PAGES_WAITING_MAX: usize = 4;

/// The most threads that read files for an operator's search. Most searches read only two files.
const THREADS_MAX: usize = 4;

/// Time for each of the two passes, so that a web page appears within two seconds.
const QUICK_PASS_TIMEOUT: Duration = Duration::from_millis(750);

/// Lines are passed on in pages of about this size.
const PAGE_BYTES: usize = 256 << 10;

/// How often new lines are indexed. Searches scan the lines that are not indexed yet.
const INDEX_INTERVAL: Duration = Duration::from_secs(5);

/// The index gets only the processor time that mail leaves (nice(2)).
const INDEX_NICENESS: i32 = 19;

/// Searches the files of this node. Clones share the limits.
#[derive(Clone)]
pub struct Searcher {
    log: Place,
    history: Option<Arc<History>>,
    index: Arc<Index>,
    permits: Arc<Semaphore>,
    /// The web pages neither wait for the long searches of operators, nor delay them.
    quick_permits: Arc<Semaphore>,
}

/// Passes pages on to the caller of a search.
struct PageSender {
    sender: mpsc::Sender<pb::MailLogPage>,
    /// When the last empty page was due, which showed the caller that the search is running.
    last_sent: Mutex<Instant>,
}

/// One of the two passes of a search.
struct Pass {
    request: pb::MailLogQuery,
    queries: Vec<Query>,
    /// For each query, the field of the reply that receives its ids.
    fields: Vec<IdField>,
    /// The time that a search waits for its turn counts towards `QUICK_PASS_TIMEOUT`.
    requested_at: Instant,
}

impl Searcher {
    pub fn new(log: &Path, history: Option<Arc<History>>) -> Self {
        let log = Place { dir: log.to_owned(), prefix: "events.jsonl" };
        let permits = Arc::new(Semaphore::new(SEARCHES_MAX));
        let quick_permits = Arc::new(Semaphore::new(SEARCHES_MAX));
        Self { index: Arc::new(Index::new(log.clone())), log, history, permits, quick_permits }
    }

    /// Returns the place of the mail log and its rotated files.
    pub fn mail_log(&self) -> Place {
        self.log.clone()
    }

    /// Starts the thread that indexes the last week of the mail log while `is_needed` says so.
    pub fn keep_index(&self, is_needed: impl Fn() -> bool + Send + 'static) -> io::Result<()> {
        let index = Arc::downgrade(&self.index);
        let thread = thread::Builder::new().name("index".to_owned());
        thread.spawn(move || maintain_index(&index, is_needed))?;
        Ok(())
    }

    /// Returns the files that a search reads.
    fn sources(&self, query: &pb::MailLogQuery, history: Option<&History>) -> Vec<Source> {
        let threads = if query.quick { 1 } else { THREADS_MAX };
        let mut sources = Vec::new();
        if query.log && query.quick {
            sources.push(Source::Indexed(Arc::clone(&self.index)));
        } else if query.log {
            // The index may have gaps, which operators cannot accept.
            sources.push(Source::Scanned { place: self.log.clone(), threads });
        }

        // The message history has no index, because it is needed only while a node is down.
        if let Some(history) = history {
            sources.push(Source::Scanned { place: history.place(), threads });
        }
        sources
    }

    /// Starts a search, which ends early if the stream is dropped.
    ///
    /// # Errors
    /// A condition is invalid. The text says what was expected.
    pub fn search(
        &self,
        query: &pb::MailLogQuery,
    ) -> Result<BoxStream<'static, pb::MailLogPage>, String> {
        let history = if query.history { self.history.clone() } else { None };
        let sources = self.sources(query, history.as_deref());
        let queries = queries::for_request(query).map_err(|error| error.to_string())?;
        let (fields, queries) = queries.into_iter().unzip();
        let pass =
            Pass { request: query.clone(), queries, fields, requested_at: SystemClock.instant() };

        let (sender, pages) = mpsc::channel(PAGES_WAITING_MAX);
        let permits = Arc::clone(if query.quick { &self.quick_permits } else { &self.permits });
        tokio::spawn(pass.start_when_permitted(sources, history, permits, sender));
        Ok(ReceiverStream::new(pages).boxed())
    }
}

/// Keeps an index up to date, or empty while it is not needed, until the index is dropped.
fn maintain_index(index: &Weak<Index>, is_needed: impl Fn() -> bool) {
    // This affects only the current thread.
    let _ = rustix::process::nice(INDEX_NICENESS);
    let age_ms = millis(HISTORY_AGE_MAX);

    let mut was_failing = false;
    while let Some(index) = index.upgrade() {
        if is_needed() {
            let result = index.update(Since::new(SystemClock.now().0.saturating_sub(age_ms)));
            if let Err(error) = &result
                && !was_failing
            {
                tracing::warn!(%error, "cannot index the mail log, so the web pages may miss messages");
            }
            was_failing = result.is_err();
        } else {
            index.clear();
        }
        // The index must not be kept alive while this thread sleeps.
        drop(index);
        thread::sleep(INDEX_INTERVAL);
    }
}

impl PageSender {
    /// Sends a page, and blocks while the channel is full. Returns false if the caller has gone.
    fn send(&self, page: pb::MailLogPage) -> bool {
        self.sender.blocking_send(page).is_ok()
    }

    /// Sends lines in as many pages as they need.
    fn send_lines(&self, mut lines: &[u8]) {
        while !lines.is_empty() {
            let (page, rest) = lines.split_at(first_page_length(lines));
            self.send(pb::MailLogPage {
                lines: page.to_vec().into(),
                ..pb::MailLogPage::default()
            });
            lines = rest;
        }
    }

    /// Shows the caller now and then that the search goes on. Returns false if nobody waits for it.
    fn keep_alive(&self) -> bool {
        let now = SystemClock.instant();
        let mut last_sent = self.last_sent.locked();
        if now.saturating_duration_since(*last_sent) >= KEEP_ALIVE_INTERVAL {
            *last_sent = now;
            // If the channel is full, the pages in it already show that the search is alive.
            let _ = self.sender.try_send(pb::MailLogPage::default());
        }
        !self.sender.is_closed()
    }
}

/// Returns the length of the first page, which ends at the first line end after [`PAGE_BYTES`].
fn first_page_length(lines: &[u8]) -> usize {
    match lines.iter().skip(PAGE_BYTES).position(|byte| *byte == b'\n') {
        Some(excess) => PAGE_BYTES + excess + 1,
        None => lines.len(),
    }
}

impl Pass {
    /// Waits for a permit, and then starts the thread that runs this pass.
    async fn start_when_permitted(
        self,
        sources: Vec<Source>,
        history: Option<Arc<History>>,
        permits: Arc<Semaphore>,
        sender: mpsc::Sender<pb::MailLogPage>,
    ) {
        // While other searches hold all permits, we send an empty page every second, so that the
        // caller can tell a busy node from a dead one. If sending fails, the caller has gone.
        let permit = loop {
            let acquire = Arc::clone(&permits).acquire_owned();
            if let Ok(permit) = timeout(KEEP_ALIVE_INTERVAL, acquire).await {
                break permit;
            }
            if sender.send(pb::MailLogPage::default()).await.is_err() {
                return;
            }
        };

        let pages = PageSender { sender, last_sent: Mutex::new(SystemClock.instant()) };
        let spawned = thread::Builder::new().name("search".to_owned()).spawn(move || {
            // This affects only the new thread and those that it starts.
            let _ = rustix::process::nice(SEARCH_NICENESS);
            if let Some(history) = history {
                // Flush the buffered lines, so that the search finds them in the files.
                history.write();
            }
            self.run(&sources, &pages);
            drop(permit);
        });
        // If the thread cannot start, its closure is dropped together with the sender. The stream
        // ends without a result, and the caller treats this node as one that has not answered.
        if let Err(error) = spawned {
            tracing::warn!(%error, "cannot start a thread to search the mail log");
        }
    }

    /// Searches all sources, and ends with a page that has the ids and the problems.
    fn run(&self, sources: &[Source], pages: &PageSender) {
        let mut last_page = pb::MailLogPage::default();
        for source in sources {
            if self.request.read {
                self.read_events(source, pages, &mut last_page);
            } else {
                self.find_ids(source, pages, &mut last_page);
            }
        }

        if self.request.quick {
            // If a request has conditions on both the arrival and the recipient, the caller keeps
            // only the ids that are in both lists. A quick search tests all conditions in one
            // query, which fills only `addressed`, so without this copy it would find nothing.
            last_page.arrived.clone_from(&last_page.addressed);
            // The problems name files, which only operators may see.
            if !last_page.problems.is_empty() {
                last_page.problems = vec![INCOMPLETE.to_owned()];
            }
        }
        pages.send(last_page);
    }

    /// Whether there is time left, and the caller still waits.
    fn should_continue(&self, pages: &PageSender) -> bool {
        let is_late =
            self.request.quick && SystemClock.instant() >= self.requested_at + QUICK_PASS_TIMEOUT;
        !is_late && pages.keep_alive()
    }

    /// Runs the second pass, which sends the events of the requested messages.
    fn read_events(&self, source: &Source, pages: &PageSender, last_page: &mut pb::MailLogPage) {
        let ids: Vec<Id> = self.request.ids.iter().filter_map(|id| Id::new(id)).collect();
        // A post to a list can have thousands of delivery attempts, so a quick search reads only an
        // excerpt of such a message. The query's tokens, which are its keys in the index, identify
        // the attempts that must not be left out. `None` asks for every event.
        let excerpt_tokens = match self.queries.first() {
            Some(query) if self.request.quick => Some(query.tokens.as_slice()),
            _ => None,
        };
        let problems =
            source.read(&ids, excerpt_tokens, &|| self.should_continue(pages), &|lines| {
                pages.send_lines(lines);
            });
        last_page.problems.extend(problems);
    }

    /// Runs the first pass, which adds the ids of matching messages to the last page.
    fn find_ids(&self, source: &Source, pages: &PageSender, last_page: &mut pb::MailLogPage) {
        let (found, problems) = source.find(&self.queries, &|| self.should_continue(pages));
        last_page.problems.extend(problems);

        // Refusals have no id, so their lines are sent in the first pass.
        let mut refusals = Vec::new();
        for (hits, field) in found.into_iter().zip(&self.fields) {
            last_page.more |= hits.more;
            let ids = match field {
                IdField::Arrived => &mut last_page.arrived,
                IdField::Addressed => &mut last_page.addressed,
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
}

#[cfg(test)]
mod tests;
