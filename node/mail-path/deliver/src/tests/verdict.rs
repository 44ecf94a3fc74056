//! Compares the verdict with the fate of the mail at random sites, with the real deliverer on a paused clock. Each has junk and
//! broken mailboxes all the time, and one outage. The truth comes from the messages that arrive, and not from the deliverer.
//!
//! `PPSW_VERDICT_SITES=500` tries more seeds.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use ppsw_base::{AccountId, Envelope, MessageId, Owner, Provenance, Recipient, SenderKind, Status};
use ppsw_control::{
    Census,
    flow::{self, Facts},
};
use ppsw_mail::smtp::scope::Step;
use ppsw_policy::route::{Destination, RouteResult};
use ppsw_proto::control::{self as pb, flow_verdict::Level};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};

use super::{
    fake::{OWN_DOMAIN, START, Table, deliver_to},
    world::{CLOSED, SILENT, Seen, Site, ip, pass, routes, via},
};

const SEEDS: u64 = 36;
const MINUTE: Duration = Duration::from_secs(60);

/// The sizes of sites. The seeds go through all combinations.
const MESSAGES_A_DAY: [u32; 3] = [5, 1_000, 50_000];
const SENDERS: [u32; 3] = [1, 2, USERS];
const MAILBOXES: [u32; 2] = [4, USERS];

/// The time after which stuck or lost mail must be reported.
const PROMISED: Duration = Duration::from_secs(5 * 60);

/// The time after which a repaired path must no longer be red.
const RECOVERY: Duration = Duration::from_secs(7 * 60);

/// Younger mail may still be on its way.
const UNDER_WAY: Duration = Duration::from_secs(15);

/// The hosts. Those of the foreign domains follow.
const STORE: u32 = 0;
const SMARTHOST: u32 = 1;
const DEAD: u32 = 2;
const FIRST_DOMAIN: u32 = 3;

const USERS: u32 = 30;
const DOMAINS: u32 = 12;

/// An alias for people at many other domains.
const BOARD: &str = "board@own.example";

/// Replies of servers that are broken, or that block us.
const FAULTS: [&str; 7] = [
    "421 4.3.2 Shutting down",
    "451 4.3.0 Internal error",
    "451 4.3.5 Configuration problem",
    "450 4.7.1 Client host blocked",
    "554 5.3.0 Internal error",
    SILENT,
    SILENT,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Path {
    Store,
    WayOut,
}

#[derive(Clone, Copy, Debug)]
struct Outage {
    path: Path,
    step: Step,
    reply: &'static str,
    /// It spares one in four mailboxes, or else one in four commands.
    is_partial: bool,
}

impl Outage {
    fn random(random: &mut StdRng) -> Self {
        let path = *[Path::Store, Path::WayOut].choose(random).unwrap();
        let step = *[Step::Connect, Step::Mail, Step::Rcpt, Step::Data].choose(random).unwrap();
        let reply = match (step, random.random_range(0..4)) {
            (Step::Connect, 0 | 1) => CLOSED,
            (Step::Rcpt, 0) if path == Path::Store => "550 5.1.1 User doesn't exist",
            (Step::Rcpt, 0) => "554 5.7.1 Relay access denied",
            _ => *FAULTS.choose(random).unwrap(),
        };
        Self { path, step, reply, is_partial: random.random_bool(0.3) }
    }

    fn hits(self, step: Step, seen: &Seen, command: u32) -> bool {
        let (local, _) = seen.recipient().split_once('@').unwrap_or_default();
        let number = match step {
            Step::Connect | Step::Mail => command,
            Step::Rcpt | Step::Data => local.trim_start_matches('u').parse().unwrap_or(1),
        };
        step == self.step
            && (seen.host == ip(STORE)) == (self.path == Path::Store)
            && !(self.is_partial && number % 4 == 0)
    }
}

/// The answers of servers that work.
fn usual_reply(step: Step, seen: &Seen) -> Option<&'static str> {
    let recipient = seen.recipient();
    match step {
        Step::Connect if seen.host == ip(DEAD) => Some(CLOSED),
        Step::Rcpt if seen.sender.starts_with("pest") => Some("550 5.2.0 Rejected by a filter"),
        Step::Rcpt if recipient.starts_with("nobody") => Some("550 5.1.1 Unknown user"),
        Step::Rcpt if recipient.starts_with("full") => Some("452 4.2.2 Over quota"),
        Step::Data if recipient.starts_with("broken") => Some("451 4.2.0 Internal error"),
        Step::Data if seen.content.contains("Junk: 5") => Some("550 5.7.1 Spam"),
        Step::Data if seen.content.contains("Junk: 4") => Some("451 4.7.1 Looks like spam"),
        _ => None,
    }
}

fn named(name: &str, host: u32) -> Destination {
    let mut destination = via(&[(name, &[ip(host)])]);
    destination.hosts[0].mx = false;
    destination
}

fn table(has_smarthost: bool, store: &Destination) -> Table {
    let mut all = Vec::new();
    for number in 0..USERS {
        for name in ["u", "nobody", "full", "broken"] {
            all.push((format!("{name}{number}@{OWN_DOMAIN}"), store.clone()));
        }
        for domain in 0..DOMAINS {
            for (name, host) in [("d", FIRST_DOMAIN + domain), ("dead", DEAD)] {
                let direct = via(&[(&format!("mx.{name}{domain}"), &[ip(host)])]);
                let way = if has_smarthost { named("smarthost", SMARTHOST) } else { direct };
                all.push((format!("u{number}@{name}{domain}"), way.clone()));
                all.push((format!("grey{number}@{name}{domain}"), way.clone()));
                all.push((format!("nobody{number}@{name}{domain}"), way));
            }
        }
    }
    let mut table = routes("", all);
    let members = (1..DOMAINS).map(|domain| format!("u0@d{domain}"));
    let members = members.flat_map(|member| table.routes[&member].clone()).collect();
    table.routes.insert(BOARD.to_owned(), members);
    for number in 0..USERS {
        // The senders of junk get their bounces at a dead domain.
        let sender = format!("junk{number}@dead0");
        let way = via(&[("mx.dead0", &[ip(DEAD)])]);
        table.routes.insert(sender.clone(), vec![deliver_to(&sender, &way)]);
    }
    table
}

/// A message that is meant to arrive.
struct Good {
    id: MessageId,
    path: Path,
    sent: Duration,
    has_arrived: bool,
}

struct Day {
    description: String,
    random: StdRng,
    site: Site,
    outage: Outage,
    is_broken: Arc<AtomicBool>,
    last_broken: Option<Duration>,
    /// When any mail last passed the path of the outage, such as one that was greylisted.
    last_arrival: Duration,
    /// Since when most of the latest good mail has been missing.
    most_since: Option<Duration>,
    senders: u32,
    mailboxes: u32,
    /// The usual time between two messages.
    gap: Duration,
    sent: u64,
    good: Vec<Good>,
    /// How many good messages had suffered when the verdict first turned red.
    red_after: Option<usize>,
}

impl Day {
    fn new(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let outage = Outage::random(&mut random);
        let has_smarthost = random.random_bool(0.5);
        let is_broken = Arc::new(AtomicBool::new(false));
        let broken = Arc::clone(&is_broken);
        let mut commands = 0;
        let mut greylisted = BTreeMap::new();
        let site = Site::new(table(has_smarthost, &named("store", STORE)), move |step, seen| {
            commands += u32::from(step == outage.step);
            if broken.load(Ordering::SeqCst) && outage.hits(step, seen, commands) {
                return Some(outage.reply.to_owned());
            }
            if step == Step::Rcpt && seen.recipient().starts_with("grey") {
                let is_first = greylisted.insert(seen.recipient().to_owned(), ()).is_none();
                return is_first.then(|| "450 4.2.0 Greylisted".to_owned());
            }
            usual_reply(step, seen).map(str::to_owned)
        });
        let seed_index = seed as usize;
        let a_day = MESSAGES_A_DAY[seed_index % 3];
        let senders = SENDERS[seed_index / 3 % 3];
        let mailboxes = MAILBOXES[seed_index / 9 % 2];
        Self {
            description: format!(
                "seed {seed}, {a_day} a day, {senders} senders, {mailboxes} mailboxes, \
                 smarthost {has_smarthost}, {outage:?}"
            ),
            random,
            site,
            outage,
            is_broken,
            last_broken: None,
            last_arrival: Duration::ZERO,
            most_since: None,
            senders,
            mailboxes,
            gap: 24 * 60 * MINUTE / a_day,
            sent: 0,
            good: Vec::new(),
            red_after: None,
        }
    }

    fn now(&self) -> Duration {
        Duration::from_millis(self.site.setting.clock_now().0 - START)
    }

    /// Lets a quiet time pass. The clock jumps over most of it, because the idle deliverer has frequent timers.
    async fn rest(&self, time: Duration) {
        let lived = time.min(MINUTE / 6);
        let skipped = time.saturating_sub(lived).as_millis() as u64;
        self.site.setting.clock.0.fetch_add(skipped, Ordering::SeqCst);
        pass(lived.as_secs_f64()).await;
    }

    fn put(&mut self, kind: SenderKind, sender: &str, recipient: &str, fields: &str) -> MessageId {
        let is_user = recipient.ends_with(OWN_DOMAIN)
            && !recipient.starts_with("nobody")
            && recipient != BOARD;
        let account = AccountId { address: recipient.to_owned(), since_ms: 0 };
        let owner = if is_user { Owner::Account(account) } else { Owner::Nobody };
        let envelope = Envelope {
            sender: sender.to_owned(),
            recipients: vec![Recipient { address: recipient.to_owned(), owner, ..<_>::default() }],
            received: self.site.setting.clock_now(),
            provenance: Some(Provenance { kind, ..<_>::default() }),
            ..<_>::default()
        };
        self.sent += 1;
        // The census tells the age of a message by its id.
        let id = MessageId { second: envelope.received.0 / 1_000, counter: self.sent, node: 2 };
        let content = format!("{fields}Number: {}\r\n\r\nx\r\n", id.counter);
        self.site.setting.group.accept(id, envelope, content.into());
        id
    }

    /// The senders of a small site are its own applications. A large one also hears from strangers.
    fn send_good(&mut self, path: Path, domain: u32) {
        let from = self.random.random_range(0..self.senders);
        let to = self.random.random_range(0..self.mailboxes);
        let recipient = match path {
            Path::Store => format!("u{to}@{OWN_DOMAIN}"),
            Path::WayOut => format!("u{to}@d{domain}"),
        };
        let id = if path == Path::Store && from >= 2 {
            self.put(SenderKind::Stranger, &format!("u{from}@d{domain}"), &recipient, "")
        } else {
            self.put(SenderKind::User, &format!("u{from}@{OWN_DOMAIN}"), &recipient, "")
        };
        self.good.push(Good { id, path, sent: self.now(), has_arrived: false });
    }

    /// Sends a mistake of a user, mail that is greylisted, or a burst of junk.
    fn send_noise(&mut self) {
        let kind = self.random.random_range(0..10);
        for _ in 0..if kind < 2 { 1 } else { self.random.random_range(1..9) } {
            let [one, other] = [(); 2].map(|()| self.random.random_range(0..USERS));
            let (recipient, fields) = match kind {
                0 => (format!("u{one}@dead{}", other % DOMAINS), ""),
                1 => (format!("nobody{one}@d{}", other % DOMAINS), ""),
                2 => (format!("grey{one}@d{}", other % DOMAINS), ""),
                3 => (format!("u{one}@{OWN_DOMAIN}"), "Junk: 5\r\n"),
                4 => (format!("u{one}@{OWN_DOMAIN}"), "Junk: 4\r\n"),
                5 => (BOARD.to_owned(), "Junk: 5\r\n"),
                6 => (format!("nobody{one}@{OWN_DOMAIN}"), ""),
                7 => (format!("full{one}@{OWN_DOMAIN}"), ""),
                8 => (format!("broken0@{OWN_DOMAIN}"), ""),
                _ => (format!("u{one}@{OWN_DOMAIN}"), ""),
            };
            let (kind, sender) = match kind {
                0..3 => (SenderKind::User, format!("u{other}@{OWN_DOMAIN}")),
                9 => (SenderKind::Stranger, "pest@dead0".to_owned()),
                _ => (SenderKind::Stranger, format!("junk{other}@dead0")),
            };
            self.put(kind, &sender, &recipient, fields);
        }
    }

    /// Lets mail come for about half a minute, or sends one message if they are rarer.
    async fn send_some(&mut self) {
        if self.random.random_bool(0.25) {
            self.send_noise();
            pass(1.0).await;
        }
        let end = self.now() + MINUTE / 2;
        while self.now() < end {
            let path = *[Path::Store, Path::WayOut].choose(&mut self.random).unwrap();
            let domain = self.random.random_range(0..DOMAINS);
            self.send_good(path, domain);
            pass(self.gap.min(MINUTE / 2).as_secs_f64()).await;
        }
    }

    fn note_arrivals(&mut self) {
        let arrived = std::mem::take(&mut *self.site.world.delivered.lock().unwrap());
        // A bounce quotes the number too.
        let originals = arrived.iter().filter(|seen| !seen.sender.is_empty());
        let is_store = self.outage.path == Path::Store;
        if originals.clone().any(|seen| (seen.host == ip(STORE)) == is_store) {
            self.last_arrival = self.now();
        }
        let numbers = BTreeSet::from_iter(originals.map(Seen::number));
        self.good
            .iter_mut()
            .for_each(|good| good.has_arrived |= numbers.contains(&good.id.counter));
    }

    fn is_queued(&self, good: &Good) -> bool {
        self.site.setting.queue.get(good.id).is_some()
    }

    /// Returns the good mail of the broken path that has had time to arrive, the latest first.
    fn on_path(&self) -> impl Iterator<Item = &Good> {
        let now = self.now();
        let latest_first = self.good.iter().rev();
        latest_first.filter(move |it| it.path == self.outage.path && it.sent + UNDER_WAY <= now)
    }

    /// If for five minutes all good mail has been stuck or lost, or two in three of the latest
    /// messages, returns their number.
    fn suffering(&mut self) -> Option<usize> {
        let now = self.now();
        let recent = Vec::from_iter(self.on_path().take_while(|it| it.sent + PROMISED >= now));
        let missing = recent.iter().filter(|it| !it.has_arrived).count();
        let is_most = missing > 0 && 3 * missing >= 2 * recent.len();
        let in_a_row = Vec::from_iter(self.on_path().take_while(|it| !it.has_arrived));
        let is_all = in_a_row.last().is_some_and(|first| first.sent + PROMISED <= now)
            && (missing > 0 || self.is_queued(in_a_row[0]) && self.last_arrival < in_a_row[0].sent);
        let in_a_row = in_a_row.len();

        self.most_since = if is_most { self.most_since.or(Some(now)) } else { None };
        if is_all {
            return Some(in_a_row);
        }
        self.most_since.filter(|since| *since + PROMISED <= now).map(|_| missing)
    }

    /// Whether no good message has failed lately, and some has arrived since the outage, if there
    /// has been one.
    fn is_well(&self) -> bool {
        let now = self.now();
        let mut recent = self.good.iter().filter(|it| it.sent + RECOVERY >= now);
        let has_recovered = self.last_broken.is_none_or(|end| {
            let latest = self.on_path().next();
            end + RECOVERY < now && latest.is_some_and(|it| it.has_arrived && it.sent > end)
        });
        recent.all(|it| it.has_arrived) && has_recovered
    }

    async fn verdict(&self) -> pb::FlowVerdict {
        let setting = &self.site.setting;
        let now = setting.clock_now();
        let census = Census::take(std::slice::from_ref(&setting.queue), now).await;
        let steps = setting.deliverer.dispatcher.context.deps.flow.report(&census.waiting, now);
        let flow = Some(pb::FlowReport { steps, ..<_>::default() });
        let node = pb::NodeStatus {
            member: Some(pb::Member { id: 1, started: true, ..<_>::default() }),
            report: Some(pb::NodeReport { node: 1, flow, ..<_>::default() }),
            ..<_>::default()
        };
        let partition = pb::GroupStatus { id: 1, leader: 1, voters: vec![1], ..<_>::default() };
        flow::verdict(&Facts {
            status: &pb::StatusReply {
                nodes: vec![node],
                partitions: vec![partition],
                ..<_>::default()
            },
            standing: &[],
            last_heard: &BTreeMap::new(),
            awaits_users: false,
            now,
            zone: &flow::TimeZone::UTC,
        })
    }

    /// Sends some mail, and checks the verdict soon after it and in the quiet time until the next.
    async fn step(&mut self) {
        self.send_some().await;
        let quiet = self.gap.saturating_sub(MINUTE / 2);
        let first = quiet.min(PROMISED - MINUTE / 2);
        for pause in [Duration::ZERO, first, quiet.saturating_sub(first)] {
            self.rest(pause).await;
            self.note_arrivals();
            if self.is_broken.load(Ordering::SeqCst) {
                self.last_broken = Some(self.now());
            }
            let verdict = self.verdict().await;
            let level = verdict.level();
            let context =
                format!("{}, at {:?}: {}", self.description, self.now(), verdict.sentence);
            if level == Level::Critical {
                assert!(!self.is_well(), "red while mail flows: {context}");
                let missing = self.on_path().filter(|it| !it.has_arrived).count();
                self.red_after.get_or_insert(missing);
            }
            if let Some(messages) =
                self.suffering().filter(|_| self.is_broken.load(Ordering::SeqCst))
            {
                assert!(!verdict.sentence.starts_with("Mail is flowing."), "green: {context}");
                // Nobody can tell a few failed messages from bad luck, but no site may lose the mail
                // of a whole day of the smallest one without an alarm.
                let is_beyond_doubt = messages >= MESSAGES_A_DAY[0] as usize;
                assert!(level == Level::Critical || !is_beyond_doubt, "not red: {context}");
            }
        }
    }

    /// Runs until the broken path has been given `count` more messages, and `time` has passed.
    async fn run_for(&mut self, count: usize, time: Duration) {
        let wanted = self.on_path().count() + count;
        let end = self.now() + time;
        while self.on_path().count() < wanted || self.now() < end {
            self.step().await;
        }
    }

    async fn run(mut self) -> Option<usize> {
        // The site has written to its partners before.
        (0..DOMAINS).for_each(|domain| self.send_good(Path::WayOut, domain));
        self.send_good(Path::Store, 0);
        pass(30.0).await;
        self.rest(RECOVERY).await;

        self.run_for(4, 3 * MINUTE).await;
        self.is_broken.store(true, Ordering::SeqCst);
        self.run_for(8, 12 * MINUTE).await;
        self.is_broken.store(false, Ordering::SeqCst);
        self.run_for(4, 2 * RECOVERY).await;
        self.red_after
    }
}

#[test]
fn verdict_agrees_with_the_mail_at_random_sites() {
    let seeds = std::env::var("PPSW_VERDICT_SITES").map_or(SEEDS, |seeds| seeds.parse().unwrap());
    let first = std::env::var("PPSW_SEED").map_or(0, |seed| seed.parse().unwrap());
    let mut red = 0;
    for seed in first..first + seeds {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
        runtime.unwrap().block_on(async {
            let day = Day::new(seed);
            let description = day.description.clone();
            let red_after = day.run().await;
            println!("{description}: red after {red_after:?} messages");
            red += u64::from(red_after.is_some());
        });
    }
    assert!(2 * red > seeds, "only {red} of {seeds} faults have stopped much mail");
}

/// Returns a site whose store answers like `judge`, after it has taken one message.
async fn with_store(judge: fn(Step, &Seen) -> Option<&'static str>) -> Day {
    let site = Site::new(table(false, &named("store", STORE)), |_, _| None);
    let mut day = Day { site, ..Day::new(0) };
    day.put(SenderKind::Stranger, "friend@d0", &format!("u0@{OWN_DOMAIN}"), "");
    pass(1.0).await;
    day.site.world.judge_by(move |step, seen| judge(step, seen).map(str::to_owned));
    day
}

#[tokio::test(start_paused = true)]
async fn store_is_asked_whether_it_refuses_a_stranger_a_mailbox_or_everybody() {
    type Judge = fn(Step, &Seen) -> Option<&'static str>;
    const REFUSAL: &str = "554 5.7.1 Access denied";
    let stranger: Judge =
        |step, seen| (step == Step::Rcpt && seen.sender == "s@d0").then_some(REFUSAL);
    let leaver: Judge = |step, seen| {
        (step == Step::Rcpt && seen.recipient().starts_with("u1@")).then_some("550 5.1.1 Unknown")
    };
    let everybody: Judge = |step, _| (step == Step::Rcpt).then_some(REFUSAL);
    for (judge, users, is_red) in
        [(stranger, 1..9, false), (leaver, 1..2, false), (everybody, 1..2, true)]
    {
        let mut day = with_store(judge).await;
        for user in users {
            day.put(SenderKind::Stranger, "s@d0", &format!("u{user}@{OWN_DOMAIN}"), "");
        }
        pass(15.0).await;
        let verdict = day.verdict().await;
        assert_eq!(verdict.level() == Level::Critical, is_red, "{}", verdict.sentence);
    }
}

#[tokio::test(start_paused = true)]
async fn refusal_of_our_own_mail_is_neither_greylisting_nor_a_full_mailbox() {
    for (stage, reply, is_red) in [
        (Step::Mail, "451 4.7.1 Service unavailable - try again later", true),
        (Step::Data, "451 4.7.1 Service unavailable - try again later", true),
        (Step::Rcpt, "450 4.7.1 Rate limit reached", true),
        (Step::Data, "554 5.2.2 Mailbox full", true),
        (Step::Rcpt, "451 Temporary local problem", true),
        (Step::Rcpt, "550 Unrouteable address", true),
        (Step::Data, "451 4.7.1 Greylisted", false),
    ] {
        let mut day = with_store(|_, _| None).await;
        day.site.world.judge_by(move |step, _| (step == stage).then(|| reply.to_owned()));
        for user in 1..7 {
            day.put(SenderKind::User, "u0@own.example", &format!("u{user}@{OWN_DOMAIN}"), "");
        }
        pass(60.0).await;
        assert_eq!(day.verdict().await.level() == Level::Critical, is_red, "{reply}");
    }
}

#[tokio::test(start_paused = true)]
async fn callout_that_fails_for_another_reason_proves_no_outage() {
    type Judge = fn(Step, &Seen) -> Option<&'static str>;
    let is_busy: Judge = |step, seen| match step {
        Step::Mail if seen.sender.starts_with("postmaster") => Some("421 4.7.0 Too many sessions"),
        Step::Rcpt => Some("451 4.3.0 This mailbox is broken"),
        _ => None,
    };
    let both_are_full: Judge = |step, _| (step == Step::Rcpt).then_some("452 4.2.2 Over quota");
    let both_have_left: Judge = |step, _| (step == Step::Rcpt).then_some("550 5.1.1 Unknown");
    for judge in [is_busy, both_are_full, both_have_left] {
        let mut day = with_store(judge).await;
        day.put(SenderKind::Stranger, "s@d0", &format!("u1@{OWN_DOMAIN}"), "");
        pass(15.0).await;
        let verdict = day.verdict().await;
        assert_ne!(verdict.level(), Level::Critical, "{}", verdict.sentence);
    }
}

#[tokio::test(start_paused = true)]
async fn smarthost_that_has_never_worked_and_knows_no_address_is_an_outage() {
    for reply in ["451 Temporary local problem", "550 Unrouteable address", "550 5.1.1 Unknown"] {
        let judge = move |step, _: &Seen| (step == Step::Rcpt).then(|| reply.to_owned());
        let mut day =
            Day { site: Site::new(table(true, &named("store", STORE)), judge), ..Day::new(0) };
        (0..6).for_each(|domain| day.send_good(Path::WayOut, domain));
        pass(60.0).await;
        assert_eq!(day.verdict().await.level(), Level::Critical, "{reply}");
    }
}

#[tokio::test(start_paused = true)]
async fn archive_that_has_the_name_of_its_domain_hides_no_outage() {
    let mut table = table(false, &named("store", STORE));
    let vault = Destination { has_fixed_route: true, ..named("vault", SMARTHOST) };
    table.routes.insert("copy@vault".to_owned(), vec![deliver_to("copy@vault", &vault)]);
    let site = Site::new(table, |step, seen| usual_reply(step, seen).map(str::to_owned));
    let mut day = Day { site, ..Day::new(0) };
    for domain in 0..DOMAINS {
        day.put(SenderKind::User, "u0@own.example", &format!("u0@dead{domain}"), "");
        pass(1.0).await;
        day.put(SenderKind::User, "u0@own.example", "copy@vault", "");
    }
    pass(15.0).await;
    assert_eq!(day.verdict().await.level(), Level::Critical);
}

#[tokio::test(start_paused = true)]
async fn store_that_hangs_is_named() {
    let mut day = with_store(|step, _| (step == Step::Data).then_some(SILENT)).await;
    day.put(SenderKind::Stranger, "s@d0", &format!("u1@{OWN_DOMAIN}"), "");
    pass(305.0).await;
    let verdict = day.verdict().await;
    assert_eq!(verdict.level(), Level::Critical, "{}", verdict.sentence);
    assert!(verdict.sentence.starts_with("No mail has been delivered to store"));
}

#[tokio::test(start_paused = true)]
async fn own_domain_is_down_if_its_server_is_dead_or_has_no_address() {
    let by_mx = table(false, &via(&[("mx.own", &[ip(DEAD)])]));
    let mut unknown = by_mx.clone();
    for target in unknown.routes.values_mut().flatten() {
        target.result = RouteResult::Defer("4.4.3 the name of the store is not found".to_owned());
        target.status = Some(Status::DIRECTORY);
    }
    for table in [by_mx, unknown] {
        let site = Site::new(table, |step, seen| usual_reply(step, seen).map(str::to_owned));
        let mut day = Day { site, ..Day::new(0) };
        for (name, expected) in [("nobody", Level::Flowing), ("u", Level::Critical)] {
            for number in 0..8 {
                let recipient = format!("{name}{number}@{OWN_DOMAIN}");
                day.put(SenderKind::Stranger, &format!("u{number}@d0"), &recipient, "");
            }
            pass(15.0).await;
            assert_eq!(day.verdict().await.level(), expected, "{name}");
        }
    }
}
