//! Compares the verdict with the fate of the mail at random sites, with the real deliverer on a paused clock. Each has junk and
//! broken mailboxes all the time, and one outage. The truth comes from the messages that arrive, and not from the deliverer.
//!
//! `PPSW_VERDICT_SITES=500` tries more seeds.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, atomic::Ordering},
    time::Duration,
};

use ppsw_base::{AccountId, Envelope, Owner, Provenance, Recipient, SenderKind, Status};
use ppsw_control::{
    Census,
    flow::{self, Facts, usual::Hours},
};
use ppsw_mail::smtp::scope::Step;
use ppsw_policy::route::{Destination, RouteResult};
use ppsw_proto::control::{self as pb, flow_verdict::Level};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};

use super::{
    fake::{OWN_DOMAIN, START, Table, deliver_to},
    world::{CLOSED, SILENT, Seen, Site, ip, pass, routes, via},
};

const SEEDS: u64 = 20;
const STEPS_MAX: u32 = 300;
const MESSAGES_A_DAY: [u32; 5] = [20, 200, 2_000, 20_000, 200_000];
const MINUTE: Duration = Duration::from_secs(60);

/// The hosts. Those of the foreign domains follow, and the first of these is the largest provider.
const STORE: u32 = 0;
const SMARTHOST: u32 = 1;
const DEAD: u32 = 2;
const PROVIDER: u32 = 3;

const USERS: u32 = 30;
const DOMAINS: u32 = 10;

/// An alias for people at many other domains.
const BOARD: &str = "board@own.example";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    Store,
    WayOut,
    Provider,
}

#[derive(Clone, Debug)]
struct Outage {
    part: Part,
    step: Step,
    /// `None`: the server hangs.
    reply: Option<String>,
}

impl Outage {
    fn random(random: &mut StdRng) -> Self {
        let part =
            *[Part::Store, Part::Store, Part::WayOut, Part::Provider].choose(random).unwrap();
        let step = *[Step::Connect, Step::Mail, Step::Rcpt, Step::Data].choose(random).unwrap();
        let code = *[421, 450, 451, 452, 550, 552, 554].choose(random).unwrap();
        let (subject, detail) = (random.random_range(0..8), random.random_range(0..4));
        let reply = match (step, random.random_range(0..6)) {
            (Step::Connect, 0 | 1) => Some(CLOSED.to_owned()),
            (Step::Connect, 2) => Some(SILENT.to_owned()),
            (Step::Rcpt, 0) if part == Part::Store => None,
            _ => Some(format!("{code} {}.{subject}.{detail} Sorry", code / 100)),
        };
        Self { part, step, reply }
    }

    fn hits_host(&self, host: u32) -> bool {
        match self.part {
            Part::Store => host == STORE,
            Part::WayOut => host != STORE,
            Part::Provider => host == PROVIDER,
        }
    }
}

/// The answers of servers that work.
fn usual_reply(step: Step, seen: &Seen) -> Option<&'static str> {
    let recipient = seen.recipient();
    match step {
        Step::Connect if seen.host == ip(DEAD) => Some(CLOSED),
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
            for (name, host) in [("d", PROVIDER + domain), ("dead", DEAD)] {
                let direct = via(&[(&format!("mx.{name}{domain}"), &[ip(host)])]);
                let way = if has_smarthost { named("smarthost", SMARTHOST) } else { direct };
                all.push((format!("u{number}@{name}{domain}"), way.clone()));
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
    sender: String,
    host: u32,
    sent: Duration,
}

struct Day {
    seed: u64,
    random: StdRng,
    site: Site,
    outage: Outage,
    is_broken: Arc<Mutex<bool>>,
    has_smarthost: bool,
    /// The usual time between two messages.
    gap: Duration,
    sent: u64,
    steps: u32,
    /// The good messages that have not arrived, by their numbers.
    missing: BTreeMap<u64, Good>,
    hours: Hours,
}

impl Day {
    fn new(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let outage = Outage::random(&mut random);
        let has_smarthost = outage.part != Part::Provider && random.random_bool(0.5);
        let is_broken = Arc::new(Mutex::new(false));
        let (broken, fault) = (Arc::clone(&is_broken), outage.clone());
        let store = named("store", STORE);
        let site = Site::new(table(has_smarthost, &store), move |step, seen| {
            let is_hit =
                (0..PROVIDER + DOMAINS).any(|it| ip(it) == seen.host && fault.hits_host(it));
            if is_hit && step == fault.step && *broken.lock().unwrap() {
                return fault.reply.clone();
            }
            usual_reply(step, seen).map(str::to_owned)
        });
        let gap = 24 * 60 * MINUTE / MESSAGES_A_DAY[seed as usize % MESSAGES_A_DAY.len()];
        let (missing, hours) = Default::default();
        Self {
            seed,
            random,
            site,
            outage,
            is_broken,
            has_smarthost,
            gap,
            sent: 0,
            steps: 0,
            missing,
            hours,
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

    fn put(&mut self, kind: SenderKind, sender: &str, recipient: &str, fields: &str) -> u64 {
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
        let number = 1_000_000 + self.sent;
        self.site.setting.put_content(
            number,
            envelope,
            &format!("{fields}Number: {number}\r\n\r\nx\r\n"),
        );
        number
    }

    fn send_good(&mut self) {
        let (from, to) = (self.random.random_range(0..USERS), self.random.random_range(0..USERS));
        let domain = self.random.random_range(0..2 * DOMAINS);
        let domain = if domain < DOMAINS { domain } else { 0 };
        let (kind, sender, recipient, host) = if self.random.random_bool(0.5) {
            (
                SenderKind::Stranger,
                format!("u{from}@d{domain}"),
                format!("u{to}@{OWN_DOMAIN}"),
                STORE,
            )
        } else {
            let host = if self.has_smarthost { SMARTHOST } else { PROVIDER + domain };
            (SenderKind::User, format!("u{from}@{OWN_DOMAIN}"), format!("u{to}@d{domain}"), host)
        };
        let number = self.put(kind, &sender, &recipient, "");
        self.missing.insert(number, Good { sender, host, sent: self.now() });
    }

    /// Sends a mistake of a user, or a burst of junk from many forged senders.
    fn send_noise(&mut self) {
        let kind = self.random.random_range(0..8);
        for _ in 0..if kind < 2 { 1 } else { self.random.random_range(1..9) } {
            let [one, other] = [(); 2].map(|()| self.random.random_range(0..USERS));
            let (recipient, fields) = match kind {
                0 => (format!("u{one}@dead{}", other % DOMAINS), ""),
                1 => (format!("nobody{one}@d{}", other % DOMAINS), ""),
                2 => (format!("u{one}@{OWN_DOMAIN}"), "Junk: 5\r\n"),
                3 => (format!("u{one}@{OWN_DOMAIN}"), "Junk: 4\r\n"),
                4 => (BOARD.to_owned(), "Junk: 5\r\n"),
                5 => (format!("nobody{one}@{OWN_DOMAIN}"), ""),
                6 => (format!("full{one}@{OWN_DOMAIN}"), ""),
                _ => (format!("broken{}@{OWN_DOMAIN}", one % 3), ""),
            };
            if kind < 2 {
                self.put(SenderKind::User, &format!("u{other}@{OWN_DOMAIN}"), &recipient, fields);
            } else {
                self.put(SenderKind::Stranger, &format!("junk{other}@dead0"), &recipient, fields);
            }
        }
    }

    /// Lets mail come for about half a minute, or sends one message if they are rarer.
    async fn step(&mut self) {
        let begun = self.now();
        if self.random.random_bool(0.25) {
            self.send_noise();
            pass(15.0).await;
            return;
        }
        self.send_good();
        while self.now() + self.gap < begun + MINUTE / 2 {
            pass(self.gap.as_secs_f64()).await;
            self.send_good();
        }
        pass(self.gap.min(MINUTE / 2).as_secs_f64()).await;
    }

    /// Returns whether a good message has passed the broken part.
    fn note_arrivals(&mut self) -> bool {
        let arrived = std::mem::take(&mut *self.site.world.delivered.lock().unwrap());
        let hour = self.site.setting.clock_now().0 / 3_600_000;
        self.hours.entry(hour).or_default().delivered += arrived.len() as u64;
        // A bounce quotes the number too.
        let originals = arrived.iter().filter(|seen| !seen.sender.is_empty());
        let good = originals.filter_map(|seen| self.missing.remove(&seen.number()));
        good.filter(|good| self.outage.hits_host(good.host)).count() > 0
    }

    /// Whether good mail from three senders has been stuck or lost for five minutes.
    fn is_suffering(&self) -> bool {
        let now = self.now();
        let old = self.missing.values().filter(|good| now >= good.sent + 5 * MINUTE);
        BTreeSet::from_iter(old.map(|good| &good.sender)).len() >= 3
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
            hours: &self.hours,
            awaits_users: false,
            now,
            zone: &flow::TimeZone::UTC,
        })
    }

    /// Runs one step, and checks the verdict soon after it and in the quiet time until the next.
    async fn step_and_check(&mut self, forbidden: impl Fn(&Self) -> Option<Level>) -> bool {
        self.steps += 1;
        assert!(
            self.steps < STEPS_MAX,
            "seed {}: {:?} has no effect, or no end",
            self.seed,
            self.outage
        );
        self.step().await;
        let mut has_passed = false;
        let quiet = self.gap.saturating_sub(MINUTE / 2);
        let first = quiet.min(5 * MINUTE);
        for pause in [Duration::ZERO, first, quiet.saturating_sub(first)] {
            self.rest(pause).await;
            has_passed |= self.note_arrivals();
            let verdict = self.verdict().await;
            let Self { seed, outage, gap, .. } = &*self;
            let now = self.now();
            let sentence = &verdict.sentence;
            assert_ne!(
                Some(verdict.level()),
                forbidden(self),
                "seed {seed}, {gap:?}, {outage:?}, at {now:?}: {sentence}"
            );
        }
        has_passed
    }

    fn set_broken(&self, is_broken: bool) {
        *self.is_broken.lock().unwrap() = is_broken;
        if self.outage.reply.is_none() {
            self.site.world.delays.lock().unwrap().clear();
            let delay = if is_broken { 60 * MINUTE } else { Duration::ZERO };
            self.site.world.slow_down(ip(STORE), Step::Rcpt, delay);
        }
    }

    /// Returns the verdict at the end of the outage.
    async fn run(mut self) -> Level {
        for _ in 0..8 {
            self.step_and_check(|_| Some(Level::Critical)).await;
        }
        self.set_broken(true);
        // Connections that are open may go on working for a while, so the truth decides when the outage has begun.
        let mut steps_left = 12;
        while steps_left > 0 {
            self.step_and_check(|day| day.is_suffering().then_some(Level::Flowing)).await;
            steps_left -= u32::from(self.is_suffering());
        }
        let level = self.verdict().await.level();
        self.set_broken(false);
        // Nobody can know of the repair before mail has passed.
        while !self.step_and_check(|_| None).await {}
        for _ in 0..4 {
            self.step_and_check(|_| Some(Level::Critical)).await;
        }
        level
    }
}

#[test]
fn verdict_agrees_with_the_mail_at_random_sites() {
    let seeds = std::env::var("PPSW_VERDICT_SITES").map_or(SEEDS, |seeds| seeds.parse().unwrap());
    let mut red = 0;
    for seed in 0..seeds {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
        let level = runtime.unwrap().block_on(async { Day::new(seed).run().await });
        red += u64::from(level == Level::Critical);
    }
    println!("{red} of {seeds} outages were red at their end, and the others yellow");
    assert!(3 * red >= seeds, "a verdict that is always yellow would pass the other checks");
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
        for (name, expected) in [("nobody", Level::Warning), ("u", Level::Critical)] {
            for number in 0..8 {
                let recipient = format!("{name}{number}@{OWN_DOMAIN}");
                day.put(SenderKind::Stranger, &format!("u{number}@d0"), &recipient, "");
            }
            pass(15.0).await;
            assert_eq!(day.verdict().await.level(), expected, "{name}");
        }
    }
}
