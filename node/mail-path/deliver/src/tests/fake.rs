//! A deliverer for a queue whose log is in memory, with routes from a table.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::Bytes;
use ppsw_base::{Clock, Envelope, MessageId, PartitionId, Recipient, UnixMs};
use ppsw_client::{
    callout::CalloutClient,
    connect::{Connector, TcpConnector},
    tokens::Tokens,
    traits::{FormAnswer, SendForm},
};
use ppsw_config::Sources;
use ppsw_interface::{ActiveRules, ClusterError, Forward, RefreshToken, SharedGrants, Verb};
use ppsw_observe::{
    maillog::{LogThread, MailLog},
    otlp::Spans,
    trace::Tracer,
};
use ppsw_policy::{
    Options,
    retry::{DeliveryError, RULE_OTHERS, RetryRule},
    route::{Destination, RouteResult, Target},
};
use ppsw_proto::otlp::Span;
use ppsw_sign_and_verify::sign::Keys;
use ppsw_spool::{
    group::Reply,
    queue::{AttemptOutcome, Created, QueuedMessage, Replica, memory::MemoryGroup},
};
use ppsw_sys::load::{Load, LoadAverage};
use tokio::sync::mpsc;

use crate::{
    Deliverer, DeliveryDeps, Programs,
    attempt::loops::LoopGuard,
    traits::{ListProgram, ListResult, Queues, Router, Routing},
};

/// A clock that tests advance. `instant` also runs by itself, with the time of the runtime.
pub(crate) struct TestClock(pub(crate) AtomicU64);

thread_local! {
    /// If set, the wall clock also follows the time of the runtime since then.
    static FOLLOWS: std::cell::Cell<Option<tokio::time::Instant>> = const { std::cell::Cell::new(None) };
}

impl TestClock {
    /// Lets the wall clock run with the paused clock of a runtime that has a single thread.
    pub(super) fn follow_runtime(&self) {
        FOLLOWS.set(Some(tokio::time::Instant::now()));
    }
}

impl Clock for TestClock {
    fn now(&self) -> UnixMs {
        UnixMs(self.0.load(Ordering::SeqCst))
            .plus(FOLLOWS.get().map_or(Duration::ZERO, |since| since.elapsed()))
    }
    #[allow(clippy::disallowed_methods, reason = "time-outs of a test are real")]
    fn instant(&self) -> Instant {
        tokio::time::Instant::now().into_std()
            + Duration::from_millis(self.0.load(Ordering::SeqCst).saturating_sub(START))
    }
}

struct Node {
    queue: Arc<Replica>,
    next: AtomicU64,
}

impl Queues for Node {
    fn partitions(&self) -> Vec<Arc<Replica>> {
        vec![Arc::clone(&self.queue)]
    }
    fn new_id(&self) -> Option<MessageId> {
        Some(id(self.next.fetch_add(1, Ordering::SeqCst)))
    }
}

/// Routing panics at this address.
pub(super) const PANICS: &str = "panics@y";

pub(super) const OWN_DOMAIN: &str = "own.example";

/// Routes by a table.
#[derive(Clone, Default)]
pub(super) struct Table {
    pub(super) routes: BTreeMap<String, Vec<Target>>,
    /// Once it is set, `moved_routes` come before `routes`.
    pub(super) moved: Arc<AtomicBool>,
    pub(super) moved_routes: BTreeMap<String, Vec<Target>>,
    pub(super) options: Options,
    /// Replaces the usual retry rule.
    pub(super) retry: Option<RetryRule>,
}

#[async_trait]
impl Routing for Table {
    async fn route(&self, message: &QueuedMessage, numbers: &[u32]) -> Vec<Vec<Target>> {
        let routed = |number: &u32| {
            let address = &message.recipients[*number as usize].recipient.address;
            assert_ne!(address, PANICS, "a bug on purpose");
            let moved = self.moved.load(Ordering::SeqCst);
            let moved = moved.then(|| self.moved_routes.get(address)).flatten();
            moved.or_else(|| self.routes.get(address)).cloned().unwrap_or_else(|| {
                vec![target(address, RouteResult::Fail(format!("5.1.1 no route to {address}")))]
            })
        };
        numbers.iter().map(routed).collect()
    }
    fn options(&self) -> &Options {
        &self.options
    }
    fn is_own_domain(&self, domain: &str) -> bool {
        domain == OWN_DOMAIN
    }
    fn retry(&self, _: &str, _: &DeliveryError) -> RetryRule {
        self.retry.clone().unwrap_or_else(|| RULE_OTHERS.parse().unwrap())
    }
}

pub(super) struct Fixed(pub(super) Arc<Table>);

impl Router for Fixed {
    fn version(&self) -> u64 {
        self.0.moved.load(Ordering::SeqCst).into()
    }
    fn current(&self) -> Arc<dyn Routing> {
        Arc::clone(&self.0) as Arc<dyn Routing>
    }
}

/// Stores forwarded outcomes, after refusing the first `refusals`.
#[derive(Default)]
pub(super) struct Forwarded {
    pub(super) refusals: Mutex<u32>,
    pub(super) outcomes: Mutex<Vec<AttemptOutcome>>,
}

#[async_trait]
impl Forward for Forwarded {
    async fn forward(
        &self,
        _: PartitionId,
        outcome: AttemptOutcome,
        _: Duration,
    ) -> Result<(), String> {
        let mut refusals = self.refusals.lock().unwrap();
        if *refusals > 0 {
            *refusals -= 1;
            return Err("no leader".into());
        }
        self.outcomes.lock().unwrap().push(outcome);
        Ok(())
    }
}

/// The state of the cluster, as the control plane reports it to the deliverer.
#[derive(Default)]
pub(super) struct ClusterFacts {
    pub(super) clock_epoch: AtomicU64,
    pub(super) is_clock_wrong: AtomicBool,
    pub(super) stands_in: AtomicBool,
}

/// A cluster that has stored no refresh tokens.
struct NoGrants;

#[async_trait]
impl SharedGrants for NoGrants {
    async fn claim(&self, _: &str) -> Result<RefreshToken, ClusterError> {
        Ok(RefreshToken::default())
    }

    async fn release(&self, _: &str, _: &str, _: u64) -> Result<(), ClusterError> {
        Ok(())
    }
}

/// The list program of a site without built-in lists.
struct NoLists;

#[async_trait]
impl ListProgram for NoLists {
    async fn process(&self, _: &Arc<Replica>, _: &QueuedMessage, address: &str) -> ListResult {
        panic!("{address} was routed to a built-in list");
    }

    async fn notice(
        &self,
        _: &Arc<Replica>,
        _: &QueuedMessage,
        _: &Verb,
    ) -> Result<Option<Vec<Created>>, String> {
        Ok(None)
    }

    fn member_fields(&self, _: &str, _: Option<&str>) -> String {
        String::new()
    }
}

struct NoApplications;

#[async_trait]
impl crate::traits::ApplicationProgram for NoApplications {
    fn write_event(&self, event: &crate::reports::events::Event<'_>) -> Option<Created> {
        panic!("unexpected event {event:?}");
    }

    async fn process(&self, _: &Arc<Replica>, _: &QueuedMessage, address: &str) -> ListResult {
        panic!("{address} was routed to the program for applications");
    }
}

/// A deliverer with everything that it needs.
pub(super) struct Setting {
    pub(super) queue: Arc<Replica>,
    pub(super) group: Arc<MemoryGroup>,
    pub(super) clock: Arc<TestClock>,
    pub(super) forwarded: Arc<Forwarded>,
    pub(super) deliverer: Deliverer,
    /// Standing rules.
    pub(super) active_rules: Arc<Mutex<Arc<ActiveRules>>>,
    pub(super) cluster: Arc<ClusterFacts>,
    /// The spans of the messages' traces.
    pub(super) spans: Mutex<mpsc::Receiver<Span>>,
    dir: tempfile::TempDir,
    _thread: LogThread,
}

pub(crate) const START: u64 = 1_795_464_000_000;

impl Setting {
    pub(super) fn new(table: Table) -> Self {
        Self::with(table, Arc::new(|| None), Sources::default())
    }

    pub(super) fn with(table: Table, load: LoadAverage, sources: Sources) -> Self {
        Self::connected(table, load, sources, Arc::new(TcpConnector::default()))
    }

    pub(super) fn connected(
        table: Table,
        load: LoadAverage,
        sources: Sources,
        connector: Arc<dyn Connector>,
    ) -> Self {
        Self::routed(Arc::new(Fixed(Arc::new(table))), load, sources, connector)
    }

    pub(super) fn routed(
        router: Arc<dyn Router>,
        load: LoadAverage,
        sources: Sources,
        connector: Arc<dyn Connector>,
    ) -> Self {
        let clock = Arc::new(TestClock(AtomicU64::new(START)));
        let (group, queue) = MemoryGroup::with_replica(Arc::clone(&clock) as _);
        group.elect();
        let forwarded = Arc::new(Forwarded::default());
        let dir = tempfile::tempdir().unwrap();
        let time: Arc<dyn Clock> = Arc::clone(&clock) as _;
        let (log, thread) = MailLog::open(dir.path(), None, 1, Arc::clone(&time)).unwrap();
        let (sender, spans) = mpsc::channel(100);
        let log = log.traced(Spans::new(sender));
        let spans = Mutex::new(spans);
        let active_rules: Arc<Mutex<Arc<ActiveRules>>> = Arc::default();
        let given = Arc::clone(&active_rules);
        let cluster = Arc::new(ClusterFacts::default());
        let callouts =
            CalloutClient::new(Arc::clone(&connector), Arc::clone(&time), "us.example".into());
        let parts = DeliveryDeps {
            callouts: Arc::new(callouts),
            own_hostname: "us.example".into(),
            queues: Arc::new(Node { queue: Arc::clone(&queue), next: AtomicU64::new(1_000) }),
            router,
            connector,
            source_addresses: sources,
            load: Arc::new(Load::new(load)),
            confirmed_clock: {
                let cluster = Arc::clone(&cluster);
                Arc::new(move || Some(cluster.clock_epoch.load(Ordering::SeqCst)))
            },
            may_use_clock: {
                let cluster = Arc::clone(&cluster);
                Arc::new(move || !cluster.is_clock_wrong.load(Ordering::SeqCst))
            },
            stands_in_for: {
                let cluster = Arc::clone(&cluster);
                Arc::new(move |_| cluster.stands_in.load(Ordering::SeqCst))
            },
            active_rules: Arc::new(move || Arc::clone(&given.lock().unwrap())),
            reinjection_tickets: <_>::default(),
            loops: LoopGuard::new("cluster"),
            dkim_keys: Keys::default(),
            forward: Arc::clone(&forwarded) as _,
            clock: time,
            log,
            flow: <_>::default(),
            programs: Programs {
                host: "us.example".to_owned(),
                input_dir: dir.path().join("programs"),
                local_smtp: None,
                is_confined: false,
            },
            received_reports: Default::default(),
            tls_sessions: crate::reports::tls::TlsSessions::default(),
            oauth_tokens: Tokens::new(
                Arc::new(Web),
                Arc::new(NoGrants),
                Arc::new(ppsw_base::SystemClock),
            ),
            tracer: Tracer::default(),
            list_processor: Arc::new(NoLists),
            applications: Arc::new(NoApplications),
        };
        let deliverer = Deliverer::new(parts, crate::suspects::Suspects::default());
        let running = deliverer.clone();
        tokio::spawn(async move { running.run_all().await });
        Self {
            queue,
            group,
            clock,
            forwarded,
            deliverer,
            active_rules,
            cluster,
            spans,
            dir,
            _thread: thread,
        }
    }

    /// Stops delivery, which must end soon.
    pub(super) async fn finish(&self) {
        assert!(self.deliverer.finish(Duration::from_secs(5)).await);
    }

    /// Queues a message. `number` becomes part of its id.
    pub(super) fn put(&self, number: u64, sender: &str, recipients: &[&str]) -> MessageId {
        let recipient = |a: &&str| Recipient { address: (*a).into(), ..Recipient::default() };
        let envelope = Envelope {
            sender: sender.into(),
            recipients: recipients.iter().map(recipient).collect(),
            received: self.clock.now(),
            ..Envelope::default()
        };
        self.put_envelope(number, envelope)
    }

    pub(super) fn put_envelope(&self, number: u64, envelope: Envelope) -> MessageId {
        self.put_content(number, envelope, "Subject: hello\r\n\r\nbody\r\n")
    }

    pub(super) fn put_content(&self, number: u64, envelope: Envelope, content: &str) -> MessageId {
        let body = Bytes::copy_from_slice(content.as_bytes());
        assert_eq!(self.group.accept(id(number), envelope, body), Reply::Done);
        id(number)
    }

    pub(super) fn clock_now(&self) -> UnixMs {
        self.clock.now()
    }

    /// Advances the clock.
    pub(super) fn later(&self, time: Duration) {
        let ms = u64::try_from(time.as_millis()).unwrap();
        self.clock.0.fetch_add(ms, Ordering::SeqCst);
    }

    /// Waits until a condition holds.
    pub(super) async fn until(&self, what: &str, is_so: impl Fn() -> bool) {
        for _ in 0..1_500 {
            if is_so() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("not so after 15 s: {what}; outcomes: {:#?}", self.outcomes());
    }

    pub(super) fn outcomes(&self) -> Vec<AttemptOutcome> {
        self.group.outcomes()
    }

    pub(super) fn outcomes_of(&self, id: MessageId) -> usize {
        self.outcomes().iter().filter(|outcome| outcome.message == id).count()
    }

    #[allow(clippy::disallowed_methods, reason = "tests look at the files")]
    pub(super) fn mainlog(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("mainlog")).unwrap()
    }
}

pub(super) fn id(counter: u64) -> MessageId {
    MessageId { second: START / 1_000, counter, node: 1 }
}

pub(super) fn target(address: &str, result: RouteResult) -> Target {
    Target {
        address: address.into(),
        copy: None,
        is_blind: false,
        parents: vec![],
        errors_to: None,
        result,
        status: None,
        missing_hop: None,
    }
}

pub(super) fn deliver_to(address: &str, destination: &Destination) -> Target {
    target(address, RouteResult::Deliver(Box::new(destination.clone())))
}

/// Grants every request for an access token.
struct Web;

#[async_trait]
impl SendForm for Web {
    async fn send_form(&self, _: &str, _: &str, _: &str) -> Result<FormAnswer, String> {
        let content = br#"{"access_token": "tok"}"#.to_vec().into();
        Ok(FormAnswer { status: hyper::StatusCode::OK, content })
    }
}
