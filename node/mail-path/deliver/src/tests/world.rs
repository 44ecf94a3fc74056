//! Mail servers in memory, so that the real deliverer can run on the paused clock of the runtime.

use std::{
    collections::{BTreeMap, HashMap},
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex, atomic::AtomicU64, atomic::Ordering},
    time::Duration,
};

use async_trait::async_trait;
use ppsw_base::{Envelope, MessageId, Recipient};
use ppsw_client::connect::{Connector, Dialer, Stream};
use ppsw_interface::{QueueAction, Verb};
use ppsw_mail::smtp::scope::Step;
use ppsw_policy::{
    Configuration,
    route::{Destination, Host, Protocol},
};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, DuplexStream},
    time::{Instant, sleep},
};

use super::{
    dialogue::destination,
    fake::{Fixed, Setting, Table, deliver_to, id},
};
use crate::traits::Router;

/// A connection to a server takes this long to get a reply to the content.
const LATENCY: Duration = Duration::from_millis(20);

/// A large message takes longer.
const BYTES_PER_SECOND: u64 = 10_000;

/// A transaction as a server has seen it.
#[derive(Clone, Debug)]
pub(super) struct Seen {
    pub(super) host: IpAddr,
    pub(super) sender: String,
    pub(super) recipients: Vec<String>,
    pub(super) content: String,
    /// Since the world began.
    pub(super) at: Duration,
}

impl Seen {
    pub(super) fn recipient(&self) -> &str {
        self.recipients.last().map_or("", String::as_str)
    }

    /// The number that [`Site::send`] has given the message.
    pub(super) fn number(&self) -> u64 {
        let number = self.content.lines().find_map(|line| line.strip_prefix("Number: "));
        number.and_then(|number| number.parse().ok()).unwrap_or(0)
    }
}

/// A judge's answers for a port that is closed, and for packets that vanish.
pub(super) const CLOSED: &str = "closed";
pub(super) const SILENT: &str = "silent";

/// A judge's answers for servers that accept a connection, and greet after a minute, or never.
pub(super) const SLOW: &str = "220 at last";
pub(super) const HUNG: &str = "hung";

/// Returns the reply that replaces the usual one.
pub(super) type Judge = Box<dyn FnMut(Step, &Seen) -> Option<String> + Send>;

pub(super) struct World {
    begun: Instant,
    judge: Mutex<Judge>,
    pub(super) delivered: Mutex<Vec<Seen>>,
    pub(super) refused: Mutex<Vec<Seen>>,
    /// How long hosts take to answer `RCPT` or the final dot.
    pub(super) delays: Mutex<Vec<(IpAddr, Step, Duration)>>,
    /// The connections of each host: now, and at most.
    pub(super) connections: Mutex<HashMap<IpAddr, (usize, usize)>>,
}

struct Network(Arc<World>);

impl Connector for Network {}

#[async_trait]
impl Dialer for Network {
    async fn connect(
        &self,
        _: Option<IpAddr>,
        to: SocketAddr,
        limit: Duration,
    ) -> io::Result<Box<dyn Stream>> {
        let world = Arc::clone(&self.0);
        let host = to.ip();
        let mut seen = Seen {
            host,
            sender: String::new(),
            recipients: Vec::new(),
            content: String::new(),
            at: Duration::ZERO,
        };
        let greeting = world.reply(Step::Connect, &mut seen, "220 hello");
        match greeting.as_str() {
            CLOSED => return Err(io::ErrorKind::ConnectionRefused.into()),
            SILENT => {
                sleep(limit).await;
                return Err(io::ErrorKind::TimedOut.into());
            }
            _ => {}
        }
        let (ours, theirs) = tokio::io::duplex(1 << 16);
        tokio::spawn(async move {
            world.count(host, 1);
            let _ = world.talk(theirs, greeting, seen).await;
            world.count(host, -1);
        });
        Ok(Box::new(ours))
    }
}

impl World {
    pub(super) fn now(&self) -> Duration {
        self.begun.elapsed()
    }

    pub(super) fn judge_by(
        &self,
        judge: impl FnMut(Step, &Seen) -> Option<String> + Send + 'static,
    ) {
        *self.judge.lock().unwrap() = Box::new(judge);
    }

    pub(super) fn slow_down(&self, host: IpAddr, step: Step, delay: Duration) {
        self.delays.lock().unwrap().push((host, step, delay));
    }

    async fn dawdle(&self, host: IpAddr, step: Step) {
        let found =
            self.delays.lock().unwrap().iter().find(|it| (it.0, it.1) == (host, step)).copied();
        if let Some((.., delay)) = found {
            sleep(delay).await;
        }
    }

    fn count(&self, host: IpAddr, change: isize) {
        let mut connections = self.connections.lock().unwrap();
        let (open, most) = connections.entry(host).or_default();
        *open = open.strict_add_signed(change);
        *most = (*most).max(*open);
    }

    fn reply(&self, step: Step, seen: &mut Seen, usual: &str) -> String {
        seen.at = self.now();
        let reply = (self.judge.lock().unwrap())(step, seen).unwrap_or_else(|| usual.to_owned());
        if !reply.starts_with('2') {
            self.refused.lock().unwrap().push(seen.clone());
        }
        reply
    }

    /// Like [`Self::reply`], but hangs for as long as the judge is silent.
    async fn answer(&self, step: Step, seen: &mut Seen) -> String {
        loop {
            match self.reply(step, seen, "250 ok") {
                reply if reply == SILENT => sleep(Duration::from_secs(5)).await,
                reply => return reply,
            }
        }
    }

    async fn talk(
        &self,
        stream: DuplexStream,
        mut reply: String,
        mut seen: Seen,
    ) -> io::Result<()> {
        let mut stream = BufReader::new(stream);
        match reply.as_str() {
            SLOW => sleep(Duration::from_mins(1)).await,
            HUNG => return stream.read_line(&mut reply).await.map(drop),
            _ => {}
        }
        loop {
            stream.write_all(format!("{reply}\r\n").as_bytes()).await?;
            let mut line = String::new();
            if reply.starts_with("421") || stream.read_line(&mut line).await? == 0 {
                return Ok(());
            }
            let address = line.split(['<', '>']).nth(1).unwrap_or_default().to_owned();
            reply = match &line[..4] {
                "MAIL" => {
                    (seen.sender, seen.recipients, seen.content) =
                        (address, Vec::new(), String::new());
                    self.answer(Step::Mail, &mut seen).await
                }
                "RCPT" => {
                    seen.recipients.push(address);
                    let reply = self.answer(Step::Rcpt, &mut seen).await;
                    seen.recipients
                        .truncate(seen.recipients.len() - usize::from(!reply.starts_with('2')));
                    self.dawdle(seen.host, Step::Rcpt).await;
                    reply
                }
                "DATA" => {
                    stream.write_all(b"354 go on\r\n").await?;
                    while !seen.content.ends_with("\r\n.\r\n") {
                        if stream.read_line(&mut seen.content).await? == 0 {
                            return Ok(());
                        }
                    }
                    let reply = self.answer(Step::Data, &mut seen).await;
                    if reply.starts_with('2') {
                        self.delivered.lock().unwrap().push(seen.clone());
                    }
                    sleep(
                        LATENCY + Duration::from_secs(seen.content.len() as u64 / BYTES_PER_SECOND),
                    )
                    .await;
                    self.dawdle(seen.host, Step::Data).await;
                    reply
                }
                "QUIT" => return stream.write_all(b"221 bye\r\n").await,
                _ => "250 ok".to_owned(),
            };
        }
    }
}

/// Returns the address of the server with this number.
pub(super) fn ip(number: u32) -> IpAddr {
    Ipv4Addr::from(0xC612_0000 + number).into()
}

/// Returns a destination with these hosts, by preference.
pub(super) fn via(hosts: &[(&str, &[IpAddr])]) -> Destination {
    let host = |((name, addresses), preference): (&(&str, &[IpAddr]), u16)| Host {
        name: (*name).to_owned(),
        addresses: addresses.to_vec(),
        port: 25,
        preference,
        mx: true,
        demands: Default::default(),
    };
    Destination {
        hosts: hosts.iter().zip(1..).map(host).collect(),
        ..destination(&[], Protocol::Smtp)
    }
}

/// Returns routes for these addresses, with the options and `destination` statements of a policy.
pub(super) fn routes(
    policy: &str,
    routes: impl IntoIterator<Item = (String, Destination)>,
) -> Table {
    let policy = format!("qualify_domain \"own.example\"\n{policy}");
    let files = BTreeMap::from([("policy.kdl".to_owned(), policy.into_bytes())]);
    let options = Configuration::from_files(&files).unwrap().options().clone();
    let routes = routes.into_iter().map(|(to, there)| (to.clone(), vec![deliver_to(&to, &there)]));
    Table { routes: routes.collect(), options, ..Table::default() }
}

/// A deliverer in a world.
pub(super) struct Site {
    pub(super) setting: Setting,
    pub(super) world: Arc<World>,
    sent: AtomicU64,
}

impl Site {
    pub(super) fn new(
        table: Table,
        judge: impl FnMut(Step, &Seen) -> Option<String> + Send + 'static,
    ) -> Self {
        Self::routed(Arc::new(Fixed(Arc::new(table))), judge)
    }

    pub(super) fn routed(
        router: Arc<dyn Router>,
        judge: impl FnMut(Step, &Seen) -> Option<String> + Send + 'static,
    ) -> Self {
        let world = Arc::new(World {
            begun: Instant::now(),
            judge: Mutex::new(Box::new(judge)),
            delivered: Mutex::default(),
            refused: Mutex::default(),
            delays: Mutex::default(),
            connections: Mutex::default(),
        });
        let network = Arc::new(Network(Arc::clone(&world)));
        let setting = Setting::routed(router, Arc::new(|| None), Default::default(), network);
        setting.clock.follow_runtime();
        Self { setting, world, sent: AtomicU64::new(100_000) }
    }

    /// Queues a message with these further header fields, and returns its number.
    pub(super) fn send(&self, sender: &str, recipients: &[&str], fields: &str) -> u64 {
        let number = self.sent.fetch_add(1, Ordering::SeqCst);
        let recipient = |to: &&str| Recipient { address: (*to).into(), ..Recipient::default() };
        let envelope = Envelope {
            sender: sender.into(),
            recipients: recipients.iter().map(recipient).collect(),
            received: self.setting.clock_now(),
            received_count: 1,
            ..Envelope::default()
        };
        self.setting.put_content(
            number,
            envelope,
            &format!("{fields}Number: {number}\r\n\r\nbody\r\n"),
        );
        number
    }

    /// Applies a verb to the whole message.
    pub(super) async fn operate(&self, number: u64, verb: Verb) -> Result<(), String> {
        let count = self.setting.queue.get(id(number)).map_or(0, |it| it.recipients.len());
        self.operate_on_all(number, &Vec::from_iter((0..).take(count)), verb).await
    }

    pub(super) async fn operate_on(
        &self,
        number: u64,
        recipient: u32,
        verb: Verb,
    ) -> Result<(), String> {
        self.operate_on_all(number, &[recipient], verb).await
    }

    async fn operate_on_all(
        &self,
        number: u64,
        recipients: &[u32],
        verb: Verb,
    ) -> Result<(), String> {
        let wanted = QueueAction { verb, by: "test".into(), reason: String::new() };
        let (setting, id): (_, MessageId) = (&self.setting, id(number));
        setting.deliverer.operate(&setting.queue, id, recipients, &wanted).await
    }

    pub(super) fn delivered(&self) -> Vec<Seen> {
        self.world.delivered.lock().unwrap().clone()
    }

    pub(super) fn refusals(&self) -> usize {
        self.world.refused.lock().unwrap().len()
    }

    pub(super) fn has_arrived(&self, number: u64) -> bool {
        self.world.delivered.lock().unwrap().iter().any(|seen| seen.number() == number)
    }
}

pub(super) async fn pass(seconds: f64) {
    sleep(Duration::from_secs_f64(seconds)).await;
}
