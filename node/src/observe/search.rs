//! Searches the mail log and the message history of this node (`ppswctl log`, and the web pages).

mod quick;
mod rejected;

use std::{
    collections::HashSet,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use futures::{StreamExt, stream::BoxStream};
use ipnet::IpNet;
use ppsw_control::{Pattern, sync::MutexExt as _};
use ppsw_mail::message::date;
use ppsw_proto::control as pb;
use ppsw_search::{Event, History, Id, Index, Kind, Needle, Place, Query, Since, Test};
use ppsw_spool::{
    env::{Clock, SystemClock, UnixMs},
    queue::MessageId,
};
use tokio::{
    sync::{Semaphore, mpsc},
    time::timeout,
};
use tokio_stream::wrappers::ReceiverStream;

/// Searches at the same time on a node. Others wait.
const SEARCHES_MAX: usize = 2;

/// Niceness of the threads that search, so that mail gets the CPU first (nice(2)).
const SEARCH_NICENESS: i32 = 10;

/// How often an empty page shows that a search goes on.
const ALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Pages that wait for the network.
const PAGES_WAITING_MAX: usize = 4;

/// Longest condition. A Message-ID can be a whole line.
const CONDITION_BYTES_MAX: usize = 1_000;

/// Highest numbers in an id, for the end of a period.
const LAST_COUNTER: u64 = 62_u64.pow(6) - 1;
const LAST_NODE: u16 = 62 * 62 - 1;

/// Searches the files of this node. Clones share the limits.
#[derive(Clone)]
pub(crate) struct Searcher {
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

/// A search that is ready to run on a thread of its own.
type Work = Box<dyn FnOnce(&Pages) + Send>;

impl Searcher {
    pub(crate) fn new(log: &Path, history: Option<Arc<History>>) -> Self {
        let log = Place { dir: log.to_owned(), prefix: "events.jsonl" };
        let [searches, quick_searches] = [(); 2].map(|()| Arc::new(Semaphore::new(SEARCHES_MAX)));
        Self { index: Arc::new(Index::new(log.clone())), log, history, searches, quick_searches }
    }

    /// Returns the file to which events are written now.
    pub(crate) fn newest_file(&self) -> PathBuf {
        self.log.dir.join(self.log.prefix)
    }

    /// Starts a search, which ends early if the stream is dropped.
    ///
    /// # Errors
    /// A condition is invalid. The text says what was expected.
    pub(crate) fn search(
        &self,
        query: &pb::MailLogQuery,
    ) -> Result<BoxStream<'static, pb::MailLogPage>, String> {
        let history = self.history.clone().filter(|_| query.history);
        let log = query.log.then(|| self.log.clone());
        let places: Vec<Place> =
            log.into_iter().chain(history.iter().map(|history| history.place())).collect();
        let work = if query.quick {
            let index = query.log.then(|| Arc::clone(&self.index));
            quick::work(index, history.as_ref().map(|history| history.place()), query)?
        } else if query.read {
            read(places, query)
        } else {
            rejected::and_accepted(places, query)?
        };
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
                work(&pages);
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

/// The second pass: sends all lines about the ids of a query.
fn read(places: Vec<Place>, query: &pb::MailLogQuery) -> Work {
    let ids: HashSet<Id> = query.ids.iter().filter_map(|id| Id::new(id)).collect();
    let since = since_reception(&query.ids);
    Box::new(move |pages| {
        let problems = ppsw_search::read(&places, &since, &ids, &|lines| {
            if lines.is_empty() {
                return pages.go_on();
            }
            pages.send(pb::MailLogPage { lines: lines.into(), ..pb::MailLogPage::default() })
        });
        pages.send(pb::MailLogPage { problems, ..pb::MailLogPage::default() });
    })
}

/// The first pass: sends the ids of matching messages.
fn find(places: Vec<Place>, query: &pb::MailLogQuery) -> Result<Work, String> {
    let conditions = Conditions::new(query)?;
    let about_arrival =
        conditions.user.is_some() || conditions.client.is_some() || conditions.message_id.is_some();
    let about_addresses = conditions.recipient.is_some() || !about_arrival;
    let conditions = Arc::new(conditions);
    let arrived = about_arrival.then(|| {
        let conditions = Arc::clone(&conditions);
        let needle = conditions.needle_of_arrival();
        Test { needle, matches: Box::new(move |event| conditions.match_arrival(event)) }
    });
    let addressed = about_addresses.then(|| {
        let conditions = Arc::clone(&conditions);
        let needle = conditions.needle_of_addresses(&query.ids);
        Test { needle, matches: Box::new(move |event| conditions.match_addresses(event)) }
    });
    let id = |second, counter, node| {
        let text = MessageId { second, counter, node }.to_string();
        Id::new(&text).ok_or("expected another period")
    };
    let last_second = match query.until_ms {
        0 => LAST_COUNTER,
        until_ms => (until_ms / 1000).min(LAST_COUNTER),
    };
    let query = Query {
        since: since(query.since_ms),
        ids: id((query.since_ms / 1000).min(LAST_COUNTER), 0, 0)?
            ..=id(last_second, LAST_COUNTER, LAST_NODE)?,
        only: query.ids.iter().filter_map(|id| Id::new(id)).collect(),
        tests: arrived.into_iter().chain(addressed).collect(),
        limit: query.limit as usize,
    };
    Ok(Box::new(move |pages| {
        let found = ppsw_search::find(&places, &query, &|| pages.go_on());
        let mut ids = found
            .ids
            .into_iter()
            .map(|ids| ids.iter().map(|id| id.as_str().to_owned()).collect::<Vec<String>>());
        pages.send(pb::MailLogPage {
            arrived: if about_arrival { ids.next() } else { None }.unwrap_or_default(),
            addressed: ids.next().unwrap_or_default(),
            more: found.more,
            problems: found.problems,
            ..pb::MailLogPage::default()
        });
    }))
}

fn since_reception(ids: &[String]) -> Since {
    let received = ids.iter().filter_map(|id| id.parse::<MessageId>().ok());
    since(received.map(|id| id.second.saturating_mul(1000)).min().unwrap_or(0))
}

fn since(unix_ms: u64) -> Since {
    Since::new(unix_ms, |ms| date::rfc3339(UnixMs(ms)))
}

/// The conditions of a query. All must match.
struct Conditions {
    sender: Option<Pattern>,
    recipient: Option<Pattern>,
    user: Option<Pattern>,
    client: Option<Client>,
    message_id: Option<Pattern>,
}

/// A condition for the client.
enum Client {
    Network(IpNet),
    Name(Pattern),
}

impl Conditions {
    fn new(query: &pb::MailLogQuery) -> Result<Self, String> {
        let text = |option: &str, text: &Option<String>| match text {
            Some(text) if text.is_empty() || text.len() > CONDITION_BYTES_MAX => Err(format!(
                "expected --{option} with a text of at most {CONDITION_BYTES_MAX} bytes"
            )),
            text => Ok(text.clone()),
        };
        let pattern = |option: &str, given: &Option<String>| {
            Ok::<_, String>(text(option, given)?.map(|t| Pattern::new(&t)))
        };
        let message_id = text("message-id", &query.message_id)?;
        Ok(Self {
            sender: pattern("sender", &query.sender)?,
            recipient: pattern("recipient", &query.recipient)?,
            user: pattern("user", &query.user)?,
            client: text("client", &query.client)?.map(|text| Client::new(&text)),
            message_id: message_id.map(|text| Pattern::new(bare(&text))),
        })
    }

    /// Returns the longest text that a matching arrival must have.
    fn needle_of_arrival(&self) -> Needle {
        let of_client = self.client.as_ref().and_then(Client::needle);
        let patterns = [&self.sender, &self.user, &self.message_id].into_iter().flatten();
        let longest = patterns.map(needle).chain(of_client).max_by_key(Needle::len);
        longest
            .filter(|needle| !needle.is_empty())
            .unwrap_or_else(|| Needle::new("\"event\":\"arrival\""))
    }

    fn match_arrival(&self, event: &Event) -> bool {
        event.kind == Kind::Arrival && self.match_sender(event) && self.match_origin(event)
    }

    fn match_origin(&self, event: &Event) -> bool {
        let fits = |pattern: &Option<Pattern>, text: &str| {
            pattern.as_ref().is_none_or(|pattern| pattern.matches(text))
        };
        fits(&self.user, &event.authenticated)
            && fits(&self.message_id, bare(&event.message_id))
            && self.client.as_ref().is_none_or(|client| client.matches(event))
    }

    fn needle_of_addresses(&self, ids: &[String]) -> Needle {
        match (&self.recipient, &self.sender, ids) {
            (Some(pattern), ..) | (None, Some(pattern), _) => needle(pattern),
            (None, None, [id]) => Needle::new(id),
            _ => Needle::new("\"id\":\""),
        }
    }

    fn match_addresses(&self, event: &Event) -> bool {
        let Some(pattern) = &self.recipient else { return self.match_sender(event) };
        self.match_sender(event) && event.all_addresses().any(|found| pattern.matches(found))
    }

    fn match_sender(&self, event: &Event) -> bool {
        self.sender.as_ref().is_none_or(|pattern| {
            event.sender.as_ref().is_some_and(|sender| pattern.matches(sender))
        })
    }
}

impl Client {
    fn new(text: &str) -> Self {
        let address = text.parse::<IpAddr>().map(|address| IpNet::from(address.to_canonical()));
        match address.or_else(|_| text.parse()) {
            Ok(net) => Self::Network(net),
            Err(_) => Self::Name(Pattern::new(text)),
        }
    }

    /// Returns a text that the lines about such a client have, if there is one.
    fn needle(&self) -> Option<Needle> {
        match self {
            Self::Name(name) => Some(Needle::of_pattern(name.text())),
            // Addresses are logged in this form, too.
            Self::Network(net) => (net.prefix_len() == net.max_prefix_len())
                .then(|| Needle::new(&net.addr().to_string())),
        }
    }

    fn matches(&self, event: &Event) -> bool {
        match self {
            Self::Network(net) => {
                let address = event.client.parse::<SocketAddr>();
                address.is_ok_and(|address| net.contains(&address.ip().to_canonical()))
            }
            Self::Name(name) => name.matches(event.client_name.trim_end_matches('.')),
        }
    }
}

fn needle(pattern: &Pattern) -> Needle {
    match pattern.text() {
        // The empty address has no text of its own.
        "<>" => Needle::new("\"sender\":\"\""),
        text => Needle::of_pattern(text),
    }
}

/// Removes the brackets of a Message-ID.
fn bare(message_id: &str) -> &str {
    message_id.trim().trim_start_matches('<').trim_end_matches('>')
}

#[cfg(test)]
mod tests;
