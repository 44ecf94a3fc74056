//! A property test of the scheduler: the real deliverer, on a simulated clock, with random mixtures of troubles.
//!
//! `PPSW_BAD_DAYS=1000` tries more seeds.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use ppsw_interface::Verb;
use ppsw_mail::smtp::scope::Step;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};

use super::{
    fake::OWN_DOMAIN,
    world::{CLOSED, SILENT, Seen, Site, ip, pass, routes, via},
};

const SEEDS: u64 = 12;

/// Mail arrives for this many tenths of a second.
const TICKS: usize = 200;

const PROMISE: Duration = Duration::from_secs(5);

/// The domains, each with its host and the number of that. The first five share a provider.
const DOMAINS: [(&str, &str, u32); 8] = [
    (OWN_DOMAIN, "own.mail.protection.outlook.com", 1),
    ("a.example", "a.mail.protection.outlook.com", 1),
    ("b.example", "b.mail.protection.outlook.com", 1),
    ("c.example", "c.mail.protection.outlook.com", 1),
    ("d.example", "d.mail.protection.outlook.com", 1),
    ("e.example", "mx.e.example", 2),
    ("f.example", "mx.f.example", 3),
    ("paced.example", "mx.paced.example", PACED),
];
const PACED: u32 = 4;
const PACED_RATE: usize = 4;
const PACED_CONNECTIONS: usize = 2;
const POLICY: &str = r#"destination "paced" hosts="mx.paced.example" rate="4/1s" connections=2"#;

const USERS: usize = 12;
const SENDERS: usize = 6;
const DEAD_DOMAINS: u32 = 250;

#[derive(Clone, Debug)]
enum Trouble {
    Mailbox(String),
    Sender(String, Step),
    Domain(&'static str),
    /// All messages with some content, which come from one sender.
    Content,
    /// A host is away until then.
    Host(u32, &'static str, Duration),
}

#[derive(Clone, Debug)]
struct Mail {
    sender: String,
    recipient: String,
    host: u32,
    is_suspicious: bool,
}

const SUSPICIOUS: &str = "Subject: prize\r\n";

impl Trouble {
    fn random(random: &mut StdRng) -> Self {
        match random.random_range(0..6) {
            0 | 1 => Self::Mailbox(Mail::random(random).recipient),
            2 => Self::Sender(
                Mail::random(random).sender,
                *[Step::Mail, Step::Rcpt, Step::Data].choose(random).unwrap(),
            ),
            3 => Self::Domain(DOMAINS[random.random_range(0..7)].0),
            4 => Self::Content,
            _ => {
                let until = Duration::from_secs(random.random_range(1..8));
                Self::Host(
                    random.random_range(2..4),
                    [CLOSED, SILENT].choose(random).unwrap(),
                    until,
                )
            }
        }
    }

    fn refuses(&self, step: Step, seen: &Seen) -> bool {
        match self {
            Self::Mailbox(to) => step == Step::Rcpt && seen.recipient() == to,
            Self::Sender(sender, at) => step == *at && seen.sender == *sender,
            Self::Domain(domain) => {
                step == Step::Rcpt && seen.recipient().ends_with(&format!("@{domain}"))
            }
            Self::Content => step == Step::Data && seen.content.contains(SUSPICIOUS),
            Self::Host(host, _, until) => {
                step == Step::Connect && seen.host == ip(*host) && seen.at < *until
            }
        }
    }

    fn concerns(&self, mail: &Mail) -> bool {
        match self {
            Self::Mailbox(to) => mail.recipient == *to,
            Self::Sender(sender, _) => mail.sender == *sender,
            Self::Domain(domain) => mail.recipient.ends_with(&format!("@{domain}")),
            Self::Content => mail.is_suspicious,
            Self::Host(host, ..) => mail.host == *host,
        }
    }

    /// Returns a message of the flood that comes with this trouble.
    fn flood(&self, random: &mut StdRng) -> Mail {
        if matches!(self, Self::Content) {
            return Mail {
                sender: "prizes@s.example".into(),
                is_suspicious: true,
                ..Mail::random(random)
            };
        }
        std::iter::repeat_with(|| Mail::random(random)).find(|mail| self.concerns(mail)).unwrap()
    }
}

impl Mail {
    fn random(random: &mut StdRng) -> Self {
        let (domain, _, host) = DOMAINS[random.random_range(0..7)];
        Self {
            sender: format!("s{}@s.example", random.random_range(0..SENDERS)),
            recipient: format!("u{}@{domain}", random.random_range(0..USERS)),
            host,
            is_suspicious: false,
        }
    }
}

/// Invents a reply. Some have the words of a rate limit, and several troubles may have the same codes.
fn invented(random: &mut StdRng) -> String {
    let code = ["421", "450", "451", "452"].choose(random).unwrap();
    let status = ["", "4.0.0 ", "4.3.0 ", "4.7.0 ", "4.7.1 "].choose(random).unwrap();
    let words = ["the moon is full", "rate limit exceeded", "not now", "ask the porter"]
        .choose(random)
        .unwrap();
    format!("{code} {status}{words}")
}

async fn bad_day(seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let count = random.random_range(1..=5);
    let troubles: Vec<_> =
        (0..count).map(|_| (Trouble::random(&mut random), invented(&mut random))).collect();
    let users = DOMAINS.iter().flat_map(|(domain, name, host)| {
        (0..USERS).map(move |user| (format!("u{user}@{domain}"), via(&[(name, &[ip(*host)])])))
    });
    let dead = (0..DEAD_DOMAINS)
        .map(|n| (format!("u@dead{n}"), via(&[(&format!("dead{n}"), &[ip(100 + n)])])));
    let judged = troubles.clone();
    let mut replies = 0;
    let site = Site::new(routes(POLICY, users.chain(dead)), move |step, seen| {
        if seen.host >= ip(100) {
            return Some(SILENT.to_owned());
        }
        replies += 1;
        match judged.iter().find(|(trouble, _)| trouble.refuses(step, seen))? {
            (Trouble::Host(_, how, _), _) => Some((*how).to_owned()),
            (_, reply) => Some(format!("{reply} (id {replies})")),
        }
    });
    if random.random_bool(0.3) {
        (0..DEAD_DOMAINS)
            .for_each(|n| _ = site.send("news@s.example", &[&format!("u@dead{n}")], ""));
    }
    // A mail merge for the destination with limits, some of which is held while it waits.
    let merge: Vec<u64> = (0..60)
        .map(|n| site.send("news@s.example", &[&format!("u{}@paced.example", n % USERS)], ""))
        .collect();
    let mut healthy = BTreeMap::new();
    let mut held = BTreeSet::new();
    for tick in 0..TICKS {
        let mut mail = vec![Mail::random(&mut random)];
        mail.extend(
            troubles
                .iter()
                .filter(|_| tick < TICKS / 2)
                .map(|(trouble, _)| trouble.flood(&mut random)),
        );
        if tick % 50 == 5 {
            mail.push(Mail {
                recipient: "u0@paced.example".into(),
                sender: "anna@s.example".into(),
                host: PACED,
                is_suspicious: false,
            });
        }
        for mail in mail {
            let number = site.send(
                &mail.sender,
                &[&mail.recipient],
                if mail.is_suspicious { SUSPICIOUS } else { "" },
            );
            if !troubles.iter().any(|(trouble, _)| trouble.concerns(&mail)) {
                healthy.insert(number, (site.world.now(), mail));
            }
        }
        let number = *merge.choose(&mut random).unwrap();
        if tick % 5 == 0 && site.operate(number, Verb::Hold).await.is_ok() {
            held.insert(number);
        }
        pass(0.1).await;
    }
    pass(PROMISE.as_secs_f64()).await;

    let delivered = site.delivered();
    let arrived: BTreeMap<u64, Duration> =
        delivered.iter().map(|seen| (seen.number(), seen.at)).collect();
    assert_eq!(arrived.len(), delivered.len(), "seed {seed}: duplicates");
    for (number, (sent, mail)) in &healthy {
        let took = arrived.get(number).map(|at| *at - *sent);
        let slowed = || site.setting.deliverer.destinations().slowed_destinations();
        assert!(
            took.is_some_and(|took| took <= PROMISE),
            "seed {seed}: {mail:?} at {sent:?} took {took:?}; {troubles:#?} {:#?}",
            slowed()
        );
    }
    assert!(
        !held.is_empty() && held.iter().all(|number| !arrived.contains_key(number)),
        "seed {seed}: held mail has left"
    );
    assert!(
        merge.iter().all(|it| held.contains(it) || arrived.contains_key(it)),
        "seed {seed}: the mail merge is not over"
    );
    let paced: Vec<Duration> =
        delivered.iter().filter(|seen| seen.host == ip(PACED)).map(|seen| seen.at).collect();
    // The cluster may be half a second ahead of its rate.
    assert!(
        paced
            .windows(3 * PACED_RATE + 1)
            .all(|it| it[3 * PACED_RATE] - it[0] >= Duration::from_millis(2_500)),
        "seed {seed}: {paced:?}"
    );
    assert!(
        site.world.connections.lock().unwrap()[&ip(PACED)].1 <= PACED_CONNECTIONS,
        "seed {seed}"
    );
}

#[test]
#[ignore = "slow"]
fn trouble_delays_only_the_mail_that_it_concerns() {
    for seed in 0..std::env::var("PPSW_BAD_DAYS").map_or(SEEDS, |seeds| seeds.parse().unwrap()) {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
        runtime.unwrap().block_on(bad_day(seed));
    }
}
