//! The case `crowd`: the day beside many slow sessions with TLS.
//!
//! All sessions go through the phases together, so that the memory of each phase can be measured.
//! They spend the day in the most expensive one, in the middle of a message.

use std::{io, net::SocketAddr, time::Duration};

use tokio::{
    net::TcpStream,
    task::JoinSet,
    time::{Instant, sleep_until, timeout},
};
use tokio_rustls::client::TlsStream;

use super::{
    Day, clients,
    stage::Stage,
    strangers::{self, GOOD_MAIL, NAME, UNLISTED, failures, good_mail},
    tls,
    wire::Wire,
    world::{self, SITE},
};
use crate::{
    bench::{Server, meter::memory_of},
    hops,
};

const SESSIONS: usize = 10_000;
/// The sessions that the limits leave for good mail.
const SPARE_SESSIONS: usize = 400;
/// Postfix needs two processes for a session, and a thread in each milter. This many stay below
/// 8 GiB. postscreen would not help, because these clients pass its tests.
const POSTFIX_SESSIONS_MAX: usize = 2_000;
/// The number of sessions that enter a phase at the same time.
const AT_ONCE: usize = 50;
/// A server that takes longer for a step counts as full.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);
/// The interval between two lines of a slow message.
const LINE_INTERVAL: Duration = Duration::from_secs(10);
const LINE: &str = "This line of a message has taken a long time to reach the server.\r\n";
/// The lines of a body that are sent at once: about 2 KB.
const FIRST_LINES: usize = 30;

type Session = Wire<TlsStream<TcpStream>>;

pub(super) fn run(stage: &mut Stage) {
    let rate = stage.rate();
    let time = stage.options.time;
    let count = stage.scaled(SESSIONS);
    let room = count + SPARE_SESSIONS;
    let place = "smtp_reserve_hosts";
    let limit = format!("smtp_accept_max {room}");
    for nodes in &stage.clusters {
        strangers::publish(nodes.cluster());
        hops::change_policy(nodes.cluster(), &[(place, &format!("{limit}\n{place}"))]);
    }
    if let Some(postfix) = &mut stage.postfix {
        let address = postfix.addresses()[0];
        let processes = room.min(POSTFIX_SESSIONS_MAX);
        postfix.listen_with(&format!("{address} inet n - n - {processes} smtpd\n"));
    }
    let rows = stage.each(|day, server| measure(day, server, count, rate, time));
    println!("{count} slow sessions and {rate:.0} good messages a second, for {time:?}.");
    println!("ppswitch has `{limit}`.\n");
    println!(
        "| server | sessions admitted | served to their end | errors | KiB each after EHLO / RCPT \
         / in DATA | MiB | {GOOD_MAIL} |"
    );
    println!("|---|---|---|---|---|---|---|---|---|");
    for (name, row) in rows {
        println!("| {name} | {row} |");
    }
}

/// Returns the table cells for one server.
fn measure(day: &Day, server: &dyn Server, count: usize, rate: f64, time: Duration) -> String {
    let addresses = server.addresses();
    let runtime = clients::runtime();
    let tls = tls::connector();
    let mut errors = Vec::new();
    let memory = || memory_of(&server.processes());
    let before = memory();
    let kib_each =
        |all: &[Session]| memory().saturating_sub(before) as f64 / 1024.0 / all.len() as f64;

    let greet = |(number, address): (usize, SocketAddr)| {
        let tls = tls.clone();
        async move { clients::greet(address, &tls, strangers::address(UNLISTED, number), NAME).await }
    };
    let arrivals = addresses.iter().copied().cycle().take(count).enumerate();
    let sessions = runtime.block_on(advance(arrivals.map(greet), &mut errors));
    let admitted = sessions.len();
    let greeted = kib_each(&sessions);
    let sessions = runtime.block_on(advance(sessions.into_iter().map(envelope), &mut errors));
    let addressed = kib_each(&sessions);
    let sessions = runtime.block_on(advance(sessions.into_iter().map(begin), &mut errors));
    let sending = kib_each(&sessions);
    let mib = memory() >> 20;

    let (served, paced) = std::thread::scope(|scope| {
        let paced = scope.spawn(|| day.paced(&addresses, rate, time));
        let sessions = runtime.block_on(trickle(sessions, time, &mut errors));
        let served = runtime.block_on(advance(sessions.into_iter().map(finish), &mut errors));
        (served.len(), paced.join().unwrap())
    });
    format!(
        "{admitted} | {served} | {} | {greeted:.0} / {addressed:.0} / {sending:.0} | {mib} | {}",
        failures(&errors),
        good_mail(&paced)
    )
}

/// Takes a step in each session. Gives the rest up after [`AT_ONCE`] failures, because a full
/// server would let each of them time out.
async fn advance<T: Send + 'static>(
    steps: impl Iterator<Item = impl Future<Output = io::Result<T>> + Send + 'static>,
    errors: &mut Vec<String>,
) -> Vec<T> {
    let mut steps = steps.map(|step| timeout(STEP_TIMEOUT, step));
    let mut running: JoinSet<_> = steps.by_ref().take(AT_ONCE).collect();
    let mut done = Vec::new();
    while let Some(ended) = running.join_next().await {
        match ended.unwrap() {
            Ok(Ok(session)) => {
                done.push(session);
                if let Some(step) = steps.next() {
                    running.spawn(step);
                }
            }
            Ok(Err(error)) => errors.push(error.to_string()),
            Err(_) => errors.push(format!("no reply within {STEP_TIMEOUT:?}")),
        }
    }
    done
}

async fn envelope(mut session: Session) -> io::Result<Session> {
    session.say(&format!("MAIL FROM:<slow@{}>\r\nRCPT TO:<user0@{SITE}>\r\n", world::domain(1)));
    session.hear("250").await?;
    session.hear("250").await?;
    Ok(session)
}

async fn begin(mut session: Session) -> io::Result<Session> {
    session.say("DATA\r\n");
    session.hear("354").await?;
    session.say(&format!("From: <slow@{}>\r\nSubject: Slow\r\n\r\n", world::domain(1)));
    session.say(&LINE.repeat(FIRST_LINES));
    session.flush().await?;
    Ok(session)
}

/// Lets the sessions send a line in turn, until `time` is over. Returns those that are left.
async fn trickle(
    mut sessions: Vec<Session>,
    time: Duration,
    errors: &mut Vec<String>,
) -> Vec<Session> {
    let mut due = Instant::now();
    let end = due + time;
    let mut turn = 0;
    while due < end && !sessions.is_empty() {
        due += LINE_INTERVAL.div_f64(sessions.len() as f64);
        sleep_until(due).await;
        turn = (turn + 1) % sessions.len();
        if let Err(error) = sessions[turn].send(LINE.as_bytes()).await {
            errors.push(error.to_string());
            sessions.swap_remove(turn);
        }
    }
    sessions
}

/// Ends the message, which fails DMARC. The refusal proves that the server has kept the session.
async fn finish(mut session: Session) -> io::Result<()> {
    session.say(".\r\n");
    session.hear("550 5.7.").await?;
    session.say("QUIT\r\n");
    session.hear("221").await
}
