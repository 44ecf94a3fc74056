//! Runs the schedules of [`crate::comparison`] on real clusters.

mod world;

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread::{scope, sleep},
    time::{Duration, Instant},
};

use ppsw_base::MutexExt as _;
use ppsw_smtp_kit::{Client, patient};

use super::{
    HarnessError, Run,
    cluster::{self, Cluster, Node},
    network::{self, Network},
    sites,
};
use crate::{
    comparison::{
        Ledger, MessageState, STANDS_ASIDE, compare,
        schedule::{Domain, LENGTH, Message, NODES, Schedule, Server, Trouble},
    },
    report::Report,
};
use world::{BOUNCE_PORT, NUMBER_FIELD, OUR_DOMAIN, SMTP_PORT, Stage, World, domain_name};

/// How long a run goes on after the faults, so that mail can catch up and blame can show.
const AFTERMATH: Duration = Duration::from_secs(12);
/// How long the run with healing waits for the mail that has arrived without. A node may have to return first.
const CATCH_UP_MAX: Duration = Duration::from_secs(90);
const POLL: Duration = Duration::from_millis(100);
/// The pause between two tries of a client, and between two looks at the faults that the nodes report.
const PAUSE: Duration = Duration::from_secs(1);
/// The clients that keep a link full, and the lines of each of their messages.
const FILLERS: usize = 3;
const FILLER_LINES: usize = 4_000;

pub(super) fn run(run: &mut Run<'_>, count: u64) -> Result<Report, HarnessError> {
    let world = Arc::new(Mutex::new(Stage::new(&Schedule::new(run.seed))));
    let _servers = world::start(run.network, &world)?;
    compare(run.seed, count, |schedule, without| {
        let heals = without.is_some();
        println!("schedule {} with self_healing = {heals}", schedule.seed);
        *world.locked() = Stage::new(schedule);
        let cluster = run.create_with(3, &policy(), &format!("self_healing = {heals}\n"))?;
        sites::wait_placed(&cluster, |survives| survives["nodes"] == 1)?;
        // The nodes need two rounds of checks to know each other.
        sleep(4 * PAUSE);
        play(&cluster, run.network, &world, without)
    })
}

fn play(
    cluster: &Cluster,
    network: Network,
    world: &World,
    without: Option<&Ledger>,
) -> Result<Ledger, HarnessError> {
    let begin = Instant::now();
    world.locked().begin = Some(begin);
    let messages = world.locked().schedule.messages.clone();
    let is_over = &AtomicBool::new(false);
    let blamed = scope(|scope| {
        for (number, message) in messages.iter().enumerate() {
            scope.spawn(move || offer(world, number, message, is_over));
        }
        for node in NODES.into_iter().flat_map(|node| [node; FILLERS]) {
            scope.spawn(move || fill_link(world, node, is_over));
        }
        let blamed = scope.spawn(|| watch_blame(is_over));
        let injected = inject(cluster, network, world, begin);
        sleep(AFTERMATH);
        let end = Instant::now() + patient(CATCH_UP_MAX);
        while without.is_some_and(|it| is_behind(world, it)) && Instant::now() < end {
            sleep(POLL);
        }
        is_over.store(true, Ordering::Relaxed);
        injected.map(|()| blamed.join().unwrap_or_default())
    })?;
    Ok(Ledger { fates: world.locked().fates.clone(), blamed })
}

fn is_behind(world: &World, without: &Ledger) -> bool {
    let stage = world.locked();
    let mut fates = without.fates.iter().zip(&stage.fates);
    fates.any(|(without, with)| without.is_success() && *with == MessageState::Waiting)
}

/// Begins and ends the faults that the servers cannot imitate, until all are over.
fn inject(
    cluster: &Cluster,
    network: Network,
    world: &World,
    begin: Instant,
) -> Result<(), HarnessError> {
    const TROUBLES: [Trouble; 4] =
        [Trouble::ClosedPort, Trouble::SilentPort, Trouble::FullLink, Trouble::HangingDisk];
    let mut injected = [[false; TROUBLES.len()]; NODES.len()];
    loop {
        let is_last = begin.elapsed() >= LENGTH;
        for (node, injected) in cluster.nodes().iter().zip(&mut injected) {
            let wanted = TROUBLES.map(|trouble| world.locked().has(node.number, trouble));
            if std::mem::replace(injected, wanted) == wanted {
                continue;
            }
            let [is_closed, is_silent, is_full, hangs] = wanted;
            // Open connections are reset, because a client must wait ten minutes for the answer to a final dot.
            let rules = [
                is_silent.then(|| format!("tcp dport {SMTP_PORT} tcp flags syn drop")),
                (is_closed || is_silent)
                    .then(|| format!("tcp dport {SMTP_PORT} reject with tcp reset")),
            ];
            network.filter(node.number, "output", &Vec::from_iter(rules.into_iter().flatten()))?;
            network.throttle(node.number, is_full)?;
            node.disk.hang(hangs)?;
        }
        if is_last {
            return Ok(());
        }
        sleep(POLL);
    }
}

/// Offers a message to its node until that accepts it or refuses it for good.
fn offer(world: &World, number: usize, message: &Message, is_over: &AtomicBool) {
    sleep(message.at);
    let content = format!("{NUMBER_FIELD}: {number}\r\n\r\ntext\r\n");
    while !is_over.load(Ordering::Relaxed) {
        match send(message.node, message.domain, &content) {
            Some(250) => return,
            Some(500..) => return world.locked().note(number, MessageState::Failed),
            _ => sleep(PAUSE),
        }
    }
}

fn fill_link(world: &World, node: u16, is_over: &AtomicBool) {
    let content = format!("\r\n{}", format!("{}\r\n", "x".repeat(498)).repeat(FILLER_LINES));
    while !is_over.load(Ordering::Relaxed) {
        if world.locked().has(node, Trouble::FullLink) {
            send(node, Domain::Of(Server::Plain), &content);
        }
        sleep(POLL);
    }
}

/// Returns the code of the last reply.
fn send(node: u16, domain: Domain, content: &str) -> Option<u16> {
    let mut client = Client::connect_from(network::harness(0).ip(), cluster::smtp(node)).ok()?;
    client.ehlo().ok()?.want(250).ok()?;
    let to = [format!("kim@{}", domain_name(domain))];
    Some(client.send(&format!("ben@{OUR_DOMAIN}"), &to, content.as_bytes()).ok()?.code)
}

fn watch_blame(is_over: &AtomicBool) -> BTreeSet<(u16, String)> {
    let mut blamed = BTreeSet::new();
    while !is_over.load(Ordering::Relaxed) {
        for node in NODES {
            for line in Node::metrics(node).unwrap_or_default().lines() {
                let fault = line.strip_prefix("ppsw_node_fault{cause=\"");
                let cause = fault.and_then(|rest| rest.strip_suffix("\"} 1"));
                let aside = (line == "ppsw_standing_aside 1").then_some(STANDS_ASIDE);
                blamed.extend(cause.or(aside).map(|cause| (node, cause.to_owned())));
            }
        }
        sleep(PAUSE);
    }
    blamed
}

fn policy() -> String {
    format!(
        r#"
qualify_domain "{OUR_DOMAIN}"
check_spool_space "16M"
check_spool_inodes 100
acl "relay" {{
    rcpt {{
        require verify="recipient"
        accept
    }}
}}
acl "checking" {{ rcpt {{ deny; }} }}
routers {{
    manualroute "bounces" domains="{OUR_DOMAIN}" route="{bounces}" transport="smtp"
    dnslookup "internet" transport="smtp"
}}
transports {{ smtp "smtp" port={SMTP_PORT}; }}
"#,
        bounces = network::harness(BOUNCE_PORT),
    )
}
