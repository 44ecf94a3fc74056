//! The real deliverer on a paused clock, with random aliases, lists, hosts, commands, pushes and changes of leader.
//! `judge.rs` knows nothing of the deliverer, and decides from the history when each address had to be tried.
//!
//! `PPSW_MODEL_DAYS=1000` tries more seeds.

mod judge;

use std::{
    sync::{Arc, Mutex, atomic::Ordering},
    time::Duration,
};

use judge::{Answer, Event, Mailbox, RETRY, Span, Try};
use ppsw_interface::Verb;
use ppsw_mail::smtp::scope::Step;
use ppsw_policy::route::RouteResult;
use ppsw_proto::control::{QueueFilter, QueueVerb, StandingRule};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};

use super::{
    fake::{Table, deliver_to, target},
    standing::{order, stand, suspend},
    waits::FULL,
    world::{CLOSED, Seen, Site, ip, pass, routes, via},
};

const SEEDS: u64 = 30;
const MESSAGES: usize = 5;
const EVENTS: usize = 50;
const ZONES: [&str; 3] = ["north", "south", "west"];

/// For each mailbox of a message, the recipients that lead to it: 0 and 1 are direct, 2 is an alias, and 3 a list.
const RECIPIENTS_OF: [&[u32]; 7] = [&[0, 2], &[1], &[2], &[2], &[3], &[3], &[3]];

fn random_mailbox(random: &mut StdRng, message: usize, place: usize) -> Mailbox {
    let seconds = [0, 0, 0, 2, 25, 70];
    let opens = [0, 0, 0, 0, 30, 100];
    Mailbox {
        message,
        recipients: RECIPIENTS_OF[place],
        zone: ZONES.choose(random).unwrap(),
        opens: Duration::from_secs(*opens.choose(random).unwrap()),
        rcpt_delay: Duration::from_secs(*seconds.choose(random).unwrap()),
        dot_delay: Duration::from_secs(*seconds.choose(random).unwrap()),
        deferrals: random.random_range(0..5),
        is_unknown: random.random_bool(0.15),
        tries: Vec::new(),
        deliveries: Vec::new(),
    }
}

/// Each mailbox has a host of its own, so that none waits for a slot.
fn address(number: usize, mailbox: &Mailbox) -> String {
    format!("u@{}{number}.example", mailbox.zone)
}

fn table(mailboxes: &[Mailbox]) -> Table {
    let mut table = Table {
        retry: Some(format!("F,1d,{}s", RETRY.as_secs()).parse().unwrap()),
        ..routes("", [])
    };
    let mut lists = vec![Vec::new(); MESSAGES];
    for (number, mailbox) in mailboxes.iter().enumerate() {
        let to = address(number, mailbox);
        let there = via(&[(&format!("mx{number}"), &[ip(number as u32)])]);
        for to in [to.clone(), format!("moved-{to}")] {
            table.routes.insert(to.clone(), vec![deliver_to(&to, &there)]);
        }
        if mailbox.recipients.contains(&2) {
            let alias = table.routes.entry(format!("alias{}@own", mailbox.message));
            alias.or_default().push(deliver_to(&to, &there));
        }
        if mailbox.recipients.contains(&3) {
            lists[mailbox.message].push(to);
        }
    }
    for (message, members) in lists.into_iter().enumerate() {
        let list = format!("list{message}@own");
        table.routes.insert(list.clone(), vec![target(&list, RouteResult::Expand(members))]);
    }
    table
}

fn answer(mailboxes: &mut [Mailbox], step: Step, seen: &Seen) -> Option<String> {
    let (_, mailbox) = (0..).zip(mailboxes).find(|(number, _)| ip(*number) == seen.host)?;
    match step {
        Step::Connect if seen.at < mailbox.opens => Some(CLOSED.to_owned()),
        Step::Rcpt => {
            let (answer, reply) = match mailbox.is_unknown {
                _ if mailbox.tries.len() < mailbox.deferrals => (Answer::Deferred, FULL),
                true => (Answer::Failed, "550 5.1.1 Unknown user"),
                false => (Answer::Accepted, "250 ok"),
            };
            mailbox.tries.push(Try { at: seen.at, answer });
            Some(reply.to_owned())
        }
        Step::Data => {
            mailbox.deliveries.push(seen.at);
            None
        }
        _ => None,
    }
}

fn sender(message: usize) -> String {
    format!("s{message}@s.example")
}

/// An operator, who notes what she has done.
struct Operator {
    site: Site,
    numbers: Vec<u64>,
    rules: Vec<StandingRule>,
    last_rule: u64,
    history: Vec<(Span, Event)>,
}

impl Operator {
    fn add_rule(&mut self, rule: StandingRule) {
        self.last_rule += 1;
        self.rules.push(StandingRule { id: self.last_rule, ..rule });
        stand(&self.site.setting, &self.rules);
    }

    async fn release(&mut self, message: usize) -> Event {
        self.rules.retain(|rule| rule.reason != sender(message));
        stand(&self.site.setting, &self.rules);
        // A standing rule needs a moment to hold a message.
        if self.site.operate(self.numbers[message], Verb::Release).await.is_err() {
            let _ = self.site.operate(self.numbers[message], Verb::Retry).await;
        }
        Event::Release(message)
    }

    fn resume(&mut self, zone: &'static str) -> Event {
        self.rules.retain(|rule| !rule.destination.starts_with(zone));
        stand(&self.site.setting, &self.rules);
        Event::Resume(zone)
    }

    fn hold_by_rule(&mut self, message: usize) -> Event {
        let mut rule = StandingRule { reason: sender(message), ..order(0, QueueVerb::Hold, "") };
        let filter = QueueFilter { sender: Some(sender(message)), ..QueueFilter::default() };
        rule.order.as_mut().unwrap().filter = Some(filter);
        self.add_rule(rule);
        Event::Hold(message)
    }

    async fn change_leader(&self) -> Event {
        let group = &self.site.setting.group;
        group.lease.store(false, Ordering::SeqCst);
        pass(1.0).await;
        group.elect();
        group.lease.store(true, Ordering::SeqCst);
        Event::Election
    }

    /// Returns `None` if nothing has happened that could matter.
    async fn act(&mut self, random: &mut StdRng, second_addresses: &[String]) -> Option<Event> {
        let message = random.random_range(0..MESSAGES);
        let number = self.numbers[message];
        let zone = *ZONES.choose(random).unwrap();
        Some(match random.random_range(0..40) {
            0..4 => {
                self.site.operate(number, Verb::Hold).await.ok().map(|()| Event::Hold(message))?
            }
            4..6 => self.hold_by_rule(message),
            6..14 => self.release(message).await,
            14..19 => {
                self.site.operate(number, Verb::Retry).await.ok().map(|()| Event::Retry(message))?
            }
            19..23 => {
                let verb = [Verb::Drop, Verb::Bounce].choose(random).unwrap().clone();
                let recipient = *[0, 0, 1, 2].choose(random).unwrap();
                match self.site.operate_on(number, recipient, verb).await {
                    Ok(()) => Event::Drop(message, recipient),
                    Err(_) => Event::Interruption(message),
                }
            }
            23..25 => {
                let to = format!("moved-{}", second_addresses[message]);
                let _ = self.site.operate_on(number, 1, Verb::Redirect { to }).await;
                Event::Interruption(message)
            }
            25..29 => {
                self.add_rule(suspend(0, &format!("{zone}*")));
                Event::Suspend(zone)
            }
            29..39 => self.resume(zone),
            _ => self.change_leader().await,
        })
    }

    fn note(&mut self, from: Duration, event: Event) {
        self.history.push((from..self.site.world.now(), event));
    }
}

async fn day(seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let places = RECIPIENTS_OF.len();
    let all =
        (0..MESSAGES * places).map(|it| random_mailbox(&mut random, it / places, it % places));
    let all = Vec::from_iter(all);
    let addresses = Vec::from_iter(all.iter().enumerate().map(|(number, it)| address(number, it)));
    let table = table(&all);
    let policy_version = Arc::clone(&table.moved);
    let mailboxes = Arc::new(Mutex::new(all.clone()));
    let served = Arc::clone(&mailboxes);
    let site = Site::new(table, move |step, seen| answer(&mut served.lock().unwrap(), step, seen));
    for (number, mailbox) in (0..).zip(&all) {
        site.world.slow_down(ip(number), Step::Rcpt, mailbox.rcpt_delay);
        site.world.slow_down(ip(number), Step::Data, mailbox.dot_delay);
    }
    let mut numbers = Vec::new();
    for (message, own) in addresses.chunks(places).enumerate() {
        let to = [&*own[0], &own[1], &format!("alias{message}@own"), &format!("list{message}@own")];
        numbers.push(site.send(&sender(message), &to, ""));
    }
    let second_addresses = Vec::from_iter(addresses.iter().skip(1).step_by(places).cloned());
    let mut operator =
        Operator { site, numbers, rules: Vec::new(), last_rule: 0, history: Vec::new() };
    for _ in 0..EVENTS {
        pass(*[0.013, 0.31, 1.7, 6.1, 13.3].choose(&mut random).unwrap()).await;
        policy_version.fetch_xor(random.random_bool(0.2), Ordering::SeqCst);
        let from = operator.site.world.now();
        if let Some(event) = operator.act(&mut random, &second_addresses).await {
            operator.note(from, event);
        }
    }
    for zone in ZONES {
        let event = operator.resume(zone);
        operator.note(operator.site.world.now(), event);
    }
    for message in 0..MESSAGES {
        let from = operator.site.world.now();
        let event = operator.release(message).await;
        operator.note(from, event);
    }
    pass(700.0).await;

    let end = operator.site.world.now();
    for mailbox in mailboxes.lock().unwrap().iter() {
        let concerning = Vec::from_iter(
            operator.history.iter().filter(|it| mailbox.is_concerned(&it.1)).cloned(),
        );
        if let Err(fault) = mailbox.judge(&concerning, end) {
            panic!("seed {seed}: {fault}\n{mailbox:?}\n{concerning:?}");
        }
    }
    let queued = operator.site.setting.queue.list();
    assert!(queued.iter().all(|it| it.envelope.sender.is_empty()), "seed {seed}: {queued:?}");
}

#[test]
#[ignore = "slow"]
fn each_address_is_tried_when_it_must_be_and_at_no_other_time() {
    for seed in 0..std::env::var("PPSW_MODEL_DAYS").map_or(SEEDS, |seeds| seeds.parse().unwrap()) {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().start_paused(true).build().unwrap().block_on(day(seed));
    }
}
