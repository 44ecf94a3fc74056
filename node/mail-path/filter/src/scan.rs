//! Runs the check of one message by one scanner (clamd, spamd or rspamd) in a task of its own. If a
//! server fails, the next server of the same filter is tried.
//!
//! [`Filters`] remembers the connections and the circuit breaker of each server, and starts a
//! [`Scan`] for each check. The body reaches the task through a channel, and ends with `None`.
//! [`Chunks`] keeps a short message, so that it can be sent again to the next server. If no server
//! gives a verdict, the result is the fallback that the policy has set for the filter.
//!
//! A *filter* is an entry of the policy, and its *servers* are the addresses at which it can be
//! reached. A server's circuit breaker opens after several failures in a row. Messages then skip
//! that server, except for an occasional one that tests whether it is back.

use std::{
    pin::pin,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use futures::{
    StreamExt as _,
    future::{BoxFuture, Either, ready, select},
    stream::FuturesUnordered,
};
use metrics::{counter, histogram};
use ppsw_base::{Cache, lru_cache};
use ppsw_dial::Dialer;
use ppsw_policy::{Edit, Filter, FilterResult, Protocol, Verdict};
use tokio::{sync::OnceCell, task::JoinHandle, time::Instant};

use crate::{
    Facts, StoredBody,
    chunks::{Chunks, Sender},
    clamd,
    connection::Connection,
    failure::FilterError,
    milter::Link,
    rspamd,
    server::{Server, lock},
    spamd,
};

/// Servers are forgotten beyond this number, so that changes of the policy leave nothing behind.
const SERVERS_KNOWN_MAX: u64 = 1_000;

const TEST_MESSAGE: &[u8] =
    b"Subject: ppswitch health check\r\n\r\nThis message is not delivered.\r\n";

/// All filters that a node talks to.
#[derive(Clone, Debug)]
pub struct Filters {
    dialer: Arc<dyn Dialer>,
    servers: Cache<(Protocol, String), AnyServer>,
    /// Wraps the future of each check before it is spawned.
    wrap: Option<fn(CheckFuture) -> CheckFuture>,
}

/// The task that talks to a filter about one message.
type CheckFuture = BoxFuture<'static, FilterResult>;

/// A server with either kind of connection.
#[derive(Clone, Debug)]
enum AnyServer {
    /// A server of clamd, spamd or a milter. It keeps no idle connections.
    Plain(Arc<Server<Connection>>),
    /// A server of rspamd, whose HTTP connections are reused for later messages.
    Http(Arc<Server<rspamd::Link>>),
}

/// The check of one message by one filter. Dropping it before the end of the message aborts it.
#[derive(Debug)]
pub struct Scan {
    filter: Arc<Filter>,
    /// The channel for the body. It is `None` if the task reads a stored body itself, after the end
    /// of the message, and once the filter needs no more.
    sender: Option<Sender>,
    task: Mutex<Option<JoinHandle<FilterResult>>>,
    filter_result: OnceCell<FilterResult>,
}

impl Filters {
    #[must_use]
    pub fn new(dialer: Arc<dyn Dialer>) -> Self {
        Self { dialer, servers: lru_cache(SERVERS_KNOWN_MAX), wrap: None }
    }

    /// Returns the dialer, which also serves for the servers that check passwords.
    #[must_use]
    pub fn dialer(&self) -> &dyn Dialer {
        &*self.dialer
    }

    /// Passes each task through `wrap` before it is spawned.
    ///
    /// The node passes `contain::inherit`, so that a panic in a check is attributed to the work
    /// that has started it.
    #[must_use]
    pub fn with_tasks(self, wrap: fn(CheckFuture) -> CheckFuture) -> Self {
        Self { wrap: Some(wrap), ..self }
    }

    /// Starts to check a message that has arrived. `header` begins with our `Received` field, from
    /// which scanners learn the client. The empty line after the header belongs to `body`.
    #[must_use]
    pub fn scan(
        &self,
        filter: &Arc<Filter>,
        facts: &Arc<Facts>,
        header: &[u8],
        body: Arc<dyn StoredBody>,
    ) -> Scan {
        let (sender, check) = self.prepare(filter, facts, header);
        let task_filter = Arc::clone(filter);
        let check = async move {
            // The filter may decide before it has read the whole body.
            match select(check, pin!(feed_body(&*body, &sender))).await {
                Either::Left((filter_result, _)) => filter_result,
                Either::Right((Ok(()), check)) => check.await,
                Either::Right((Err(failure), _)) => failure.filter_result(&task_filter),
            }
        };
        self.spawn(filter, None, Box::pin(check))
    }

    /// Like [`Self::scan`], for a body that the caller passes to [`Scan::add`].
    ///
    /// A long message occupies one of the server's limited connections until [`Scan::end`]. So the
    /// body must not come straight from an SMTP client, whose slow upload would tie that up.
    #[must_use]
    pub fn begin(&self, filter: &Arc<Filter>, facts: &Arc<Facts>, header: &[u8]) -> Scan {
        let (sender, check) = self.prepare(filter, facts, header);
        self.spawn(filter, Some(sender), check)
    }

    /// Returns the channel for the body, and the check that reads from it.
    fn prepare(
        &self,
        filter: &Arc<Filter>,
        facts: &Arc<Facts>,
        header: &[u8],
    ) -> (Sender, CheckFuture) {
        // SpamAssassin takes the sender from this field, and ClamAV recognizes mail by it.
        let return_path = format!("Return-Path: <{}>\r\n", facts.sender.address);
        let header = Bytes::from([return_path.as_bytes(), header].concat());
        let (sender, chunks) = Chunks::new(header, filter.size_max);
        let servers = filter.servers.iter().map(|address| self.server(filter, address)).collect();
        (sender, Box::pin(check(servers, Arc::clone(filter), Arc::clone(facts), chunks)))
    }

    fn spawn(&self, filter: &Arc<Filter>, sender: Option<Sender>, check: CheckFuture) -> Scan {
        let task = tokio::spawn(match self.wrap {
            Some(wrap) => wrap(check),
            None => check,
        });
        let task = Mutex::new(Some(task));
        Scan { filter: Arc::clone(filter), sender, task, filter_result: OnceCell::new() }
    }

    /// Whether each server of a filter has failed on its last message.
    #[must_use]
    pub fn has_failed(&self, filter: &Filter) -> bool {
        filter.servers.iter().all(|address| self.server(filter, address).has_failed())
    }

    /// Whether any server of a filter checks a small message of our own, or, for a milter,
    /// negotiates a connection. The test bypasses the connection limits and circuit breakers, on
    /// which strangers have an influence.
    pub async fn works(&self, filter: &Filter, facts: &Facts) -> bool {
        // A confined dialer is a sandbox that refuses outside servers on purpose, so a failed test
        // would say nothing about the filter.
        if self.dialer.is_confined() {
            return true;
        }
        let tests = filter.servers.iter().map(|address| self.server_works(filter, address, facts));
        tests.collect::<FuturesUnordered<_>>().any(ready).await
    }

    async fn server_works(&self, filter: &Filter, address: &str, facts: &Facts) -> bool {
        if filter.protocol == Protocol::Milter {
            let opened = Connection::open(self.dialer(), address, filter.timeout).await;
            let Ok(connection) = opened else { return false };
            return Link::negotiate(connection, filter).await.is_ok();
        }

        self.check_test_message(filter, address, facts).await.is_some()
    }

    /// Whether a server of a filter finds a virus in a small message of our own. Milters give no
    /// such result, so they are not asked.
    pub async fn is_mistaken(&self, filter: &Filter, facts: &Facts) -> bool {
        if self.dialer.is_confined() || filter.protocol == Protocol::Milter {
            return false;
        }
        let tests = filter.servers.iter().map(|it| self.check_test_message(filter, it, facts));
        let results = tests.collect::<FuturesUnordered<_>>();
        results.any(|result| ready(result.is_some_and(|it| it.found_malware))).await
    }

    async fn check_test_message(
        &self,
        filter: &Filter,
        address: &str,
        facts: &Facts,
    ) -> Option<FilterResult> {
        let (sender, mut chunks) = Chunks::new(Bytes::from_static(TEST_MESSAGE), u64::MAX);
        // A fresh `Filters` gives the server its own connection limit and circuit breaker.
        let server = Self::new(Arc::clone(&self.dialer)).server(filter, address);
        // The whole test message was passed as the header, so the body ends at once.
        sender.send(None).await.ok()?;
        chunks.whole().await.ok()?;
        server.ask(filter, facts, &mut chunks).await.ok()
    }

    pub(crate) fn milter_servers(&self, filter: &Filter) -> Vec<Arc<Server<Connection>>> {
        let mut servers = Vec::new();
        for address in &filter.servers {
            if let AnyServer::Plain(server) = self.server(filter, address) {
                servers.push(server);
            }
        }
        servers
    }

    /// Returns the shared state of a server. It starts afresh if its connection limit has changed.
    fn server(&self, filter: &Filter, address: &str) -> AnyServer {
        let key = (filter.protocol, address.to_owned());
        let entry = self.servers.entry(key).or_insert_with_if(
            || self.new_server(filter, address),
            |server| server.connections_max() != filter.connections_max,
        );
        entry.into_value()
    }

    fn new_server(&self, filter: &Filter, address: &str) -> AnyServer {
        let max = filter.connections_max;
        match filter.protocol {
            Protocol::Clamd | Protocol::Spamd | Protocol::Milter => {
                AnyServer::Plain(Arc::new(Server::new(&self.dialer, address, max)))
            }
            Protocol::Rspamd => AnyServer::Http(Arc::new(Server::new(&self.dialer, address, max))),
        }
    }
}

impl Scan {
    #[must_use]
    pub fn filter(&self) -> &Filter {
        &self.filter
    }

    /// Passes on the next bytes. Waits while the filter is busy with earlier ones. Returns false if
    /// it needs nothing more.
    pub async fn add(&mut self, bytes: &Bytes) -> bool {
        if let Some(sender) = &self.sender
            && sender.send(Some(bytes.clone())).await.is_err()
        {
            // The filter has decided or failed, and needs nothing more.
            self.sender = None;
        }
        self.sender.is_some()
    }

    /// Says that the message is complete.
    pub async fn end(&mut self) {
        if let Some(sender) = self.sender.take() {
            // Sending fails only if the check has already ended.
            let _ = sender.send(None).await;
        }
    }

    /// Waits for the filter's result.
    pub async fn filter_result(&self) -> FilterResult {
        let wait = async {
            let task = lock(&self.task).take();
            let result = match task {
                Some(task) => task.await.ok(),
                None => None,
            };
            result.unwrap_or_else(|| FilterError::Aborted.filter_result(&self.filter))
        };
        self.filter_result.get_or_init(|| wait).await.clone()
    }
}

impl Drop for Scan {
    fn drop(&mut self) {
        if let Some(task) = lock(&self.task).take() {
            task.abort();
        }
    }
}

/// Checks a message, and turns a failure into the filter's fallback.
async fn check(
    servers: Vec<AnyServer>,
    filter: Arc<Filter>,
    facts: Arc<Facts>,
    mut chunks: Chunks,
) -> FilterResult {
    // Buffer a short message completely before it occupies a connection.
    let size = chunks.whole().await;
    let begun = Instant::now();
    let result = match size {
        Ok(_) => ask_servers(&servers, &filter, &facts, &mut chunks).await,
        Err(failure) => Err(failure),
    };
    let filter_result = match result {
        Ok(filter_result) => filter_result,
        Err(failure) => {
            failure.report(&filter, &facts);
            failure.filter_result(&filter)
        }
    };
    record_metrics(&filter, &filter_result, begun);
    filter_result
}

/// Passes a body on, as far as the filter reads it.
async fn feed_body(body: &dyn StoredBody, sender: &Sender) -> Result<(), FilterError> {
    for number in 0.. {
        let part = body.part(number).await.map_err(FilterError::unreadable)?;
        let is_last = part.is_none();
        if sender.send(part).await.is_err() || is_last {
            break;
        }
    }
    Ok(())
}

/// Adds a result to the metrics.
pub(crate) fn record_metrics(filter: &Filter, filter_result: &FilterResult, begun: Instant) {
    let name = filter.name.clone();
    let result = result_label(filter_result);
    counter!("ppsw_filter_messages_total", "filter" => name.clone(), "result" => result)
        .increment(1);
    histogram!("ppsw_filter_seconds", "filter" => name).record(begun.elapsed().as_secs_f64());
}

/// The result as a metric label.
fn result_label(filter_result: &FilterResult) -> &'static str {
    let is_held = filter_result.edits.iter().any(|edit| matches!(edit, Edit::Hold { .. }));
    match filter_result.verdict {
        _ if !filter_result.checked => "unchecked",
        Verdict::Accept if is_held => "hold",
        ref verdict => verdict.name(),
    }
}

/// Asks one server after the other, until one answers.
async fn ask_servers(
    servers: &[AnyServer],
    filter: &Filter,
    facts: &Facts,
    chunks: &mut Chunks,
) -> Result<FilterResult, FilterError> {
    let mut last_failure = FilterError::CircuitOpen;
    for server in servers.iter().filter(|server| server.may_ask()) {
        match server.ask(filter, facts, chunks).await {
            Ok(filter_result) => {
                server.succeeded();
                return Ok(filter_result);
            }
            Err(failure) if failure.is_server_fault() => {
                // A server is not faulty just because all its connections are in use.
                if !matches!(failure, FilterError::Busy) {
                    server.failed();
                }
                last_failure = failure;
                // The chunks of a long message are dropped as they are read. Once that has begun,
                // the message cannot be sent to another server.
                if !chunks.rewind() {
                    break;
                }
            }
            // The failure is about the message, so another server would do no better.
            Err(failure) => {
                server.succeeded();
                return Err(failure);
            }
        }
    }
    Err(last_failure)
}

/// Calls a method of the server, whatever its connections are.
macro_rules! with_server {
    ($any:expr, $server:ident => $call:expr) => {
        match $any {
            AnyServer::Plain($server) => $call,
            AnyServer::Http($server) => $call,
        }
    };
}

impl AnyServer {
    fn connections_max(&self) -> usize {
        with_server!(self, server => server.connections_max)
    }

    fn has_failed(&self) -> bool {
        with_server!(self, server => server.has_failed())
    }

    fn may_ask(&self) -> bool {
        with_server!(self, server => server.may_ask())
    }

    fn succeeded(&self) {
        with_server!(self, server => server.succeeded());
    }

    fn failed(&self) {
        with_server!(self, server => server.failed());
    }

    async fn ask(
        &self,
        filter: &Filter,
        facts: &Facts,
        chunks: &mut Chunks,
    ) -> Result<FilterResult, FilterError> {
        match self {
            Self::Plain(_) if filter.protocol == Protocol::Milter => {
                Err(FilterError::Skipped("a milter needs an SMTP session".to_owned()))
            }
            Self::Plain(server) => {
                let _permit = server.permit(filter.timeout).await?;
                let connection =
                    Connection::open(&*server.dialer, &server.address, filter.timeout).await?;
                if filter.protocol == Protocol::Clamd {
                    clamd::check(connection, filter, chunks).await
                } else {
                    spamd::check(connection, filter, chunks).await
                }
            }
            Self::Http(server) => rspamd::check(server, filter, facts, chunks).await,
        }
    }
}

#[cfg(test)]
#[path = "scan_tests.rs"]
mod tests;
