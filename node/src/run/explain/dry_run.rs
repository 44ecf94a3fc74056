//! A dry run: a real session on one end of a pipe, and an operator's lines on the other.
//!
//! The session runs the ordinary SMTP server, on a [`FrontEnd`] that discards the message and
//! records how the policy reached each decision. [`Dialogue`] plays the client. It sends a line,
//! reads the reply, and returns it with these explanations. It has to track DATA and BDAT itself,
//! because the lines of a message get no reply.

use std::{
    future::{Future, poll_fn},
    io,
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use async_trait::async_trait;
use bytes::BytesMut;
use metrics::NoopRecorder;
use ppsw_base::{Envelope, MessageId, MutexExt as _};
use ppsw_control::DryRun;
use ppsw_mail::smtp::{command::chunk_size, dot::DotStuffer, reply::Reply};
use ppsw_observe::trace::Tracer;
use ppsw_policy::{
    Answer, CalloutRequest, Callouts, Configuration, Connection, Decision, EvaluationContext,
    Stage, Transaction, rate::Rates, wire,
};
use ppsw_proto::control as pb;
use ppsw_smtp::{
    Activity, Arrival, Events, FrontEnd, Incoming, Intake, Peer, Rejection, Rules, SigningNote,
    StoredBody, Transport, serve_from,
};
use ppsw_spool::queue::AcceptError;
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader, DuplexStream, ReadBuf},
    sync::OwnedSemaphorePermit,
    task::JoinSet,
};

/// Maximum length of a line. People type them, so it can be less than in real sessions.
const LINE_BYTES_MAX: usize = 4_096;

/// Maximum size of a BDAT chunk. People type them.
const CHUNK_BYTES_MAX: u64 = 64 * 1024;

/// Size of the pipe's buffer in each direction: the longest reply fits.
const PIPE_BYTES: usize = 64 * 1024;

/// Starts a session of `connection` with the rules of `configuration`. Everything else is as in
/// `front`. Other hosts are asked to verify addresses only if `makes_callouts` is set.
pub(super) fn begin(
    front: &FrontEnd,
    configuration: Arc<Configuration>,
    connection: Connection,
    makes_callouts: bool,
    permit: OwnedSemaphorePermit,
) -> Dialogue {
    let rules = Arc::new(ExplainingRules {
        configuration,
        stages: Mutex::default(),
        notes: Mutex::default(),
        recipient_count: AtomicUsize::default(),
    });
    let simulated = Arc::new(simulated_front_end(front, &rules, makes_callouts));

    let (client_end, server_end) = tokio::io::duplex(PIPE_BYTES);
    let mut session = JoinSet::new();
    session.spawn(without_metrics(serve_from(
        simulated,
        Box::new(PipeTransport(server_end)),
        connection,
    )));
    Dialogue {
        pipe: BufReader::new(client_end),
        rules,
        in_message: false,
        stuffer: DotStuffer::new(/* strip_nul */ false),
        chunk_bytes_left: 0,
        _session: session,
        _permit: permit,
    }
}

/// Copies a front end, but replaces the parts that store, log or count anything.
///
/// DNS and the filters remain real, so a dry run does send its message to the scanners.
fn simulated_front_end(
    front: &FrontEnd,
    rules: &Arc<ExplainingRules>,
    makes_callouts: bool,
) -> FrontEnd {
    let eval_context = EvaluationContext {
        dns: Arc::clone(&front.eval_context.dns),
        facts: Arc::clone(&front.eval_context.facts),
        callouts: if makes_callouts {
            Arc::clone(&front.eval_context.callouts)
        } else {
            Arc::new(NoCallouts)
        },
        // Dry runs count neither for the real rate limits nor for reputations.
        rates: Rates::default().into(),
        clients: front.eval_context.clients.reader(),
    };
    FrontEnd {
        host_name: front.host_name.clone(),
        cluster_tag: front.cluster_tag.clone(),
        stamp_key: front.stamp_key.clone(),
        rules: Arc::clone(rules) as _,
        eval_context,
        keys: front.keys.clone(),
        filters: front.filters.clone(),
        intake: Arc::new(DiscardingIntake),
        events: Arc::new(DryRunEvents(Arc::clone(rules))),
        certificates: front.certificates.clone(),
        is_locked: Arc::clone(&front.is_locked),
        lock_user: Arc::new(|_, _| {}),
        supports: Arc::clone(&front.supports),
        clock: Arc::clone(&front.clock),
        tagged: front.tagged.clone(),
        dmarc_results: ppsw_soft_state::daily::DailyCounts::of_dmarc(),
        activity: Activity::default(),
        // A separate tracer, so that `ppswctl trace` does not show dry runs.
        tracer: Tracer::default(),
    }
}

/// Runs a future without recording its metrics.
///
/// A local recorder applies to a thread, but a task shares its thread with real sessions and may
/// move to another. The recorder is therefore installed anew for each poll.
fn without_metrics<F: Future + Send>(work: F) -> impl Future<Output = F::Output> + Send {
    let mut work = Box::pin(work);
    poll_fn(move |context| {
        metrics::with_local_recorder(&NoopRecorder, || work.as_mut().poll(context))
    })
}

/// The operator's end of the pipe.
pub(super) struct Dialogue {
    pipe: BufReader<DuplexStream>,
    rules: Arc<ExplainingRules>,
    /// The server has answered `354`, and the final dot has not been sent.
    in_message: bool,
    /// Encodes a message that comes from a file.
    stuffer: DotStuffer,
    /// Bytes of the BDAT chunk that are still missing.
    chunk_bytes_left: u64,
    /// Dropping this ends the session.
    _session: JoinSet<()>,
    /// Counts this dry run against the limit of concurrent ones.
    _permit: OwnedSemaphorePermit,
}

#[async_trait]
impl DryRun for Dialogue {
    async fn banner(&mut self) -> pb::SessionStep {
        self.read_reply(String::new()).await
    }

    async fn line(&mut self, line: String) -> Result<pb::SessionStep, String> {
        if line.len() > LINE_BYTES_MAX || line.contains(['\r', '\n']) {
            let max = LINE_BYTES_MAX;
            return Err(format!("expected one line of at most {max} bytes"));
        }
        if self.chunk_bytes_left > 0 {
            return self.send_chunk_line(line).await;
        }

        // This is the size that a BDAT command announces, and 0 for any other line. After DATA, a
        // line that looks like BDAT is just text.
        let chunk_bytes =
            if self.in_message { 0 } else { chunk_size(line.as_bytes()).unwrap_or(0) };
        if chunk_bytes > CHUNK_BYTES_MAX {
            let max = CHUNK_BYTES_MAX;
            return Err(format!("a chunk of a simulated session has at most {max} bytes"));
        }

        self.write(format!("{line}\r\n").as_bytes()).await;
        self.chunk_bytes_left = chunk_bytes;
        // The server replies only after the whole chunk or the final dot. Until then it waits for
        // more input, so we must not wait for it in turn.
        if chunk_bytes > 0 || (self.in_message && line != ".") {
            return Ok(step_without_reply(line));
        }
        Ok(self.read_reply(line).await)
    }

    /// Sends a piece of a message from a file, and returns the reply after the last piece.
    ///
    /// Unless the server has accepted DATA, the pieces are dropped, as it would read them as
    /// commands.
    async fn content(&mut self, part: pb::SessionContent) -> Option<pb::SessionStep> {
        if !self.in_message {
            return None;
        }
        let mut bytes = Vec::new();
        self.stuffer.encode(&part.data, &mut bytes);
        if !part.last {
            self.write(&bytes).await;
            return None;
        }
        self.stuffer.finish(&mut bytes);
        self.stuffer = DotStuffer::new(/* strip_nul */ false);
        bytes.extend_from_slice(b".\r\n");
        self.write(&bytes).await;
        Some(self.read_reply(".".to_owned()).await)
    }
}

impl Dialogue {
    /// Sends a line of a BDAT chunk, with as much of its CRLF as fits into the chunk.
    ///
    /// An operator cannot type a line without ending it. The line `hello` is therefore sent without
    /// CRLF after `BDAT 5`, and with it after `BDAT 7`. After `BDAT 4`, it is refused.
    async fn send_chunk_line(&mut self, line: String) -> Result<pb::SessionStep, String> {
        if line.len() as u64 > self.chunk_bytes_left {
            let left = self.chunk_bytes_left;
            return Err(format!("the chunk ends inside this line: it has {left} more bytes"));
        }
        let mut bytes = format!("{line}\r\n").into_bytes();
        bytes.truncate(usize::try_from(self.chunk_bytes_left).unwrap_or(usize::MAX));
        self.write(&bytes).await;
        self.chunk_bytes_left -= bytes.len() as u64;
        if self.chunk_bytes_left > 0 {
            return Ok(step_without_reply(line));
        }
        Ok(self.read_reply(line).await)
    }

    async fn write(&mut self, bytes: &[u8]) {
        // A session that has ended reads nothing more. The missing reply shows that.
        let _ = self.pipe.write_all(bytes).await;
    }

    /// Reads the reply to a command, and adds the rules that led to it.
    async fn read_reply(&mut self, command: String) -> pb::SessionStep {
        let ReplyLines { lines: mut reply, ends_session: mut closed } =
            self.read_reply_lines().await;
        // With PRDR, 353 announces a reply for each recipient, and a last one for the message.
        if reply.last().is_some_and(|line| line.starts_with("353")) {
            for _ in 0..=self.rules.recipient_count.load(Ordering::Relaxed) {
                let next = self.read_reply_lines().await;
                reply.extend(next.lines);
                closed = next.ends_session;
            }
        }
        self.in_message = reply.last().is_some_and(|line| line.starts_with("354"));

        let mut stages = self.rules.stages.locked();
        let stages = std::mem::take(&mut *stages);
        let mut notes = self.rules.notes.locked();
        pb::SessionStep { command, reply, stages, closed, notes: std::mem::take(&mut *notes) }
    }

    async fn read_reply_lines(&mut self) -> ReplyLines {
        let mut lines = Vec::new();
        loop {
            let mut line = String::new();
            if matches!(self.pipe.read_line(&mut line).await, Ok(0) | Err(_)) {
                return ReplyLines { lines, ends_session: true };
            }
            let line = line.trim_end();
            lines.push(line.to_owned());
            // A hyphen after the code announces another line.
            if line.as_bytes().get(3) != Some(&b'-') {
                // The server closes the connection after these two codes.
                let ends_session = line.starts_with("421") || line.starts_with("221");
                return ReplyLines { lines, ends_session };
            }
        }
    }
}

/// One reply of the server, or as much of it as came before the pipe was closed.
struct ReplyLines {
    lines: Vec<String>,
    ends_session: bool,
}

/// Returns the step for a line after which the server expects more content.
fn step_without_reply(line: String) -> pb::SessionStep {
    pb::SessionStep { command: line, ..pb::SessionStep::default() }
}

/// The session's end of the pipe. It counts as encrypted as soon as TLS begins, without a
/// handshake.
struct PipeTransport(DuplexStream);

impl Transport for PipeTransport {
    fn assumes_tls(&self) -> bool {
        true
    }
}

impl AsyncRead for PipeTransport {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl AsyncWrite for PipeTransport {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

/// The configuration, and the explanations of its decisions since the last reply.
struct ExplainingRules {
    configuration: Arc<Configuration>,
    stages: Mutex<Vec<pb::ExplainedStage>>,
    notes: Mutex<Vec<String>>,
    /// The number of accepted recipients of the last message.
    recipient_count: AtomicUsize,
}

#[async_trait]
impl Rules for ExplainingRules {
    fn current(&self) -> Arc<Configuration> {
        Arc::clone(&self.configuration)
    }

    async fn check(
        &self,
        stage: Stage,
        connection: &mut Connection,
        transaction: &Transaction,
        eval_context: &EvaluationContext,
    ) -> Decision {
        if stage == Stage::Data {
            self.recipient_count.store(transaction.recipients_accepted, Ordering::Relaxed);
        }
        let explained =
            self.configuration.explain(stage, connection, transaction, eval_context).await;
        let (mut decision, explanation) = explained;
        let stage = wire::stage(explanation, &decision);
        self.stages.locked().push(stage);
        // The delay is shown instead of applied.
        decision.delay = Duration::ZERO;
        decision
    }
}

/// Answers callouts without calling anybody: every address is accepted.
struct NoCallouts;

#[async_trait]
impl Callouts for NoCallouts {
    async fn ask(&self, _: CalloutRequest<'_>) -> Answer {
        Answer::Yes
    }
}

/// Discards the messages of dry runs.
struct DiscardingIntake;

/// A message of a dry run. Its content may be needed by filters.
struct DiscardedMessage(BytesMut);

#[async_trait]
impl Intake for DiscardingIntake {
    async fn begin(&self) -> Result<Box<dyn Incoming>, AcceptError> {
        Ok(Box::new(DiscardedMessage(BytesMut::new())))
    }
}

#[async_trait]
impl Incoming for DiscardedMessage {
    fn id(&self) -> MessageId {
        MessageId { second: 0, counter: 0, node: 0 }
    }

    async fn write(&mut self, bytes: &[u8]) -> Result<(), AcceptError> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    async fn so_far(&mut self) -> Result<Arc<dyn StoredBody>, AcceptError> {
        Ok(Arc::new(self.0.clone().freeze()))
    }

    async fn accept(self: Box<Self>, _: Envelope, _: Duration) -> Result<MessageId, AcceptError> {
        Ok(self.id())
    }

    async fn abort(self: Box<Self>) {}
}

/// Logs nothing, and only keeps the notes about DKIM signing for the operator.
struct DryRunEvents(Arc<ExplainingRules>);

impl Events for DryRunEvents {
    fn arrival(&self, _: &Peer<'_>, _: &Arrival<'_>) {}
    fn rejected(&self, _: &Peer<'_>, _: &Rejection<'_>) {}
    fn authentication_failed(&self, _: &Peer<'_>, _: &str, _: &str) {}
    fn protocol_error(&self, _: &Peer<'_>, _: &Reply) {}
    fn connection_lost(&self, _: &Peer<'_>, _: &str, _: bool) {}
    fn connection_refused(&self, _: SocketAddr, _: SocketAddr, _: &str) {}
    fn note(&self, _: &Peer<'_>, _: &str) {}

    fn signing(&self, _: &Peer<'_>, note: &SigningNote<'_>) {
        let text = format!("Sender: {}. DKIM: the message is {note}.", note.kind.name());
        self.0.notes.locked().push(text);
    }
}
