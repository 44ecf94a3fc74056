//! Measures what the distance between sites costs: the wait for a `250`, and messages per second.

use std::{
    io,
    sync::atomic::{AtomicU64, Ordering},
    thread,
    time::{Duration, Instant},
};

use comfy_table::{Table, presets};

use super::{
    HarnessError, READY_MAX, RealArgs, Run, cluster, load,
    nemesis::FaultReport,
    network::Site,
    sink::{self, Shared},
    wan::Wan,
};
use crate::{
    checker::{Answer, Item, body_hash},
    report::{Report, Row},
    traffic::domain,
};

/// Each node votes in every group, so the sites need no names.
const SITES: [Site; 3] = [site(&[1]), site(&[2]), site(&[3])];
const NODES: u16 = 3;
const ROUND_TRIPS_MS: [u64; 3] = [2, 20, 80];
/// Each load is a number of parallel sessions, and the size of their messages in bytes.
const LOADS: [(u16, usize); 4] = [(1, 4 << 10), (1, 1 << 20), (30, 4 << 10), (300, 4 << 10)];
/// Time for the sessions to connect, and for TCP to open its windows.
const WARM_UP: Duration = Duration::from_secs(2);
const MEASURED: Duration = Duration::from_secs(8);
/// A session with large messages sends no more than this, because the disks are small.
const SESSION_BYTES_PER_SECOND: f64 = (8 << 20) as f64;
const PATIENCE: Duration = Duration::from_secs(60);

const fn site(nodes: &'static [u16]) -> Site {
    Site { name: "", nodes, is_witness: false }
}

/// The clients of one measurement.
struct Clients<'a> {
    shared: &'a Shared,
    round: u64,
    body: Vec<u8>,
    /// The number of the next message.
    next: AtomicU64,
    begin: Instant,
}

/// Measures each load at each round-trip time. The checker still follows every message.
pub(super) fn run(run: &mut Run<'_>, args: &RealArgs) -> Result<Report, HarnessError> {
    let round_trips = match args.round_trip.as_slice() {
        [] => &ROUND_TRIPS_MS[..],
        given => given,
    };
    run.network = run.network.with_sites(&SITES)?;
    let mut wan = Wan::create(run.dir, args.impairments)?;
    let mut table = Table::new();
    table.load_style(presets::UTF8_BORDERS_ONLY);
    table.set_header([
        "round trip",
        "sessions",
        "size",
        "median",
        "99 %",
        "accepted/s",
        "delivered/s",
    ]);

    let mut rows = Vec::new();
    let mut round = 0;
    for &ms in round_trips {
        wan.set(Duration::from_millis(ms))?;
        // A new cluster each time, so that TCP remembers nothing of the other distance.
        let mut cluster = run.create(NODES)?;
        for (sessions, bytes) in LOADS {
            round += 1;
            cluster.wait_ready(READY_MAX)?;
            let load = [format!("{ms} ms"), sessions.to_string(), format!("{} KiB", bytes >> 10)];
            let faults = format!("{}, {sessions} × {}", load[0], load[2]);
            println!("round {round}: {faults}");
            let figures = measure(&run.shared, round, sessions, bytes)?;
            table.add_row([load.as_slice(), figures.as_slice()].concat());

            let mut outcome = FaultReport::default();
            run.drain(round, &mut cluster, &mut outcome)?;
            let mut verdict = run.shared.with(round, |history| history.check());
            verdict
                .violations
                .extend(outcome.violations.iter().map(|line| format!("nodes: {line}")));
            rows.push(Row { name: round.to_string(), faults, verdict, ..Row::default() });
        }
    }
    let title = "time from DATA to 250, and messages per second to one destination:".to_owned();
    Ok(Report { rows, measured: vec![title, table.to_string()] })
}

/// Runs one load. Returns the table cells for the median and the 99th percentile of the waits, and
/// for the rates of acceptance and delivery.
fn measure(
    shared: &Shared,
    round: u64,
    sessions: u16,
    bytes: usize,
) -> Result<[String; 4], HarnessError> {
    let line = [[b'x'; 62].as_slice(), b"\r\n"].concat();
    let body = line.repeat(bytes / line.len());
    let clients = &Clients { shared, round, body, next: AtomicU64::new(1), begin: Instant::now() };

    let mut backlog_before = 0;
    let mut backlog_after = 0;
    let session_waits = thread::scope(|scope| {
        let mut threads = Vec::new();
        for session in 0..sessions {
            let node = session % NODES + 1;
            threads.push(scope.spawn(move || {
                clients.session(node).map_err(|error| HarnessError::Client { node, error })
            }));
        }
        backlog_before = clients.backlog_at(WARM_UP);
        backlog_after = clients.backlog_at(WARM_UP + MEASURED);

        // A client does not panic. If it did, its messages would be missing in the history.
        let results = threads.into_iter().filter_map(|thread| thread.join().ok());
        results.collect::<Result<Vec<_>, _>>()
    })?;

    let mut waits = session_waits.concat();
    waits.sort_unstable();
    let delivered = (waits.len() + backlog_before).saturating_sub(backlog_after);
    Ok([
        percentile_cell(&waits, 50),
        percentile_cell(&waits, 99),
        rate_cell(waits.len()),
        rate_cell(delivered),
    ])
}

fn percentile_cell(sorted_waits: &[Duration], percent: usize) -> String {
    match sorted_waits.get(sorted_waits.len() * percent / 100) {
        Some(wait) => format!("{:.1} ms", wait.as_secs_f64() * 1e3),
        None => "-".to_owned(),
    }
}

fn rate_cell(messages: usize) -> String {
    format!("{:.0}", messages as f64 / MEASURED.as_secs_f64())
}

impl Clients<'_> {
    /// Sleeps until `time` after the start, and counts the messages that still await delivery.
    fn backlog_at(&self, time: Duration) -> usize {
        thread::sleep(time.saturating_sub(self.begin.elapsed()));
        self.shared.with(self.round, |history| history.missing().count())
    }

    /// Sends one message after another. Returns the wait for each `250` in the measured period.
    fn session(&self, node: u16) -> io::Result<Vec<Duration>> {
        let mut client = load::connect(cluster::smtp(node), PATIENCE)?;
        let hash = body_hash(&self.body);
        let mut waits = Vec::new();
        let period = Duration::from_secs_f64(self.body.len() as f64 / SESSION_BYTES_PER_SECOND);
        while self.begin.elapsed() < WARM_UP + MEASURED {
            let message = self.next.fetch_add(1, Ordering::Relaxed);
            let item = Item { message, recipient: 0 };
            let to = format!("r0.{message}@{}", domain(1));
            let head = format!("{}: {}-{message}\r\nTo: {to}\r\n\r\n", sink::ID_FIELD, self.round);
            let content = [head.as_bytes(), self.body.as_slice(), b".\r\n"].concat();
            self.shared.with(self.round, |history| history.offer(item, hash));

            client.envelope(sink::SENDER, &[to])?.want(354)?;
            let sent = Instant::now();
            client.send_raw(&content)?;
            client.reply()?.want(250)?;
            let wait = sent.elapsed();

            self.shared.with(self.round, |history| history.answer(item, Answer::Acknowledged));
            if (WARM_UP..WARM_UP + MEASURED).contains(&self.begin.elapsed()) {
                waits.push(wait);
            }
            thread::sleep(period.saturating_sub(wait));
        }
        client.quit();
        Ok(waits)
    }
}
