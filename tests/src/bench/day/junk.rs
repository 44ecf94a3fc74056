//! The case `junk`: the day beside a flood of sessions whose recipient is refused.

use std::{
    collections::BTreeSet,
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use tokio::{net::TcpStream, task::JoinSet};

use super::{
    clients,
    stage::Stage,
    strangers::{self, DNSBL, GOOD_MAIL, LISTED, NAME, UNLISTED, failures, good_mail},
    wire::Wire,
    world::{self, SITE},
};
use crate::{
    bench::{Meter, Server as _, meter::peak_memory},
    hops,
};

/// The number of simultaneous sessions of the flood.
const SESSIONS: usize = 200;

/// A kind of junk. Its reply proves that the server has refused it for the right reason.
struct Kind {
    network: u8,
    helo: &'static str,
    user: &'static str,
    reply: &'static str,
}

const KINDS: [Kind; 3] = [
    Kind { network: LISTED, helo: NAME, user: "user0", reply: "550 5.7.1" },
    Kind { network: UNLISTED, helo: "desktop", user: "user0", reply: "504 5.5.2" },
    Kind { network: UNLISTED, helo: NAME, user: "nobody", reply: "550 5.1.1" },
];

struct Flood {
    refusals: usize,
    per_second: f64,
    /// The sessions that ended in any other way.
    errors: Vec<String>,
}

pub(super) fn run(stage: &mut Stage) {
    let rate = stage.rate();
    let time = stage.options.time;
    let sessions = stage.scaled(SESSIONS);
    let syncs = stage.syncs.clone();
    configure_nodes(stage);
    configure_postfix(stage);
    let results = stage.each(|day, server| {
        let addresses = server.addresses();
        let meter = Meter::begin(&[], &syncs);
        let ((paced, flood), memory) = peak_memory(server, || {
            std::thread::scope(|scope| {
                let junk = || clients::runtime().block_on(flood(&addresses, sessions, time));
                let junk = scope.spawn(junk);
                (day.paced(&addresses, rate, time), junk.join().unwrap())
            })
        });
        (flood, paced, meter.end(&[]).cpu, memory)
    });
    println!("{sessions} sessions of junk and {rate:.0} good messages a second, for {time:?}.\n");
    println!(
        "| server | refusals/s | other outcomes | {GOOD_MAIL} | all CPU ms / refusals | MiB |"
    );
    println!("|---|---|---|---|---|---|---|---|");
    for (name, (flood, paced, cpu, memory)) in &results {
        println!(
            "| {name} | {:.0} | {} | {} | {:.2} | {} |",
            flood.per_second,
            failures(&flood.errors),
            good_mail(paced),
            cpu.as_secs_f64() * 1e3 / flood.refusals as f64,
            memory >> 20,
        );
    }
    let (_, (ours, ..)) = &results[0];
    for (name, (theirs, ..)) in &results[1..] {
        println!("\nratio to {name}, refusals: {:.2}", ours.per_second / theirs.per_second);
    }
}

fn configure_nodes(stage: &Stage) {
    let recipients = stage.day.mail.messages().flat_map(|message| &message.recipients);
    let suffix = format!("@{SITE}");
    let users: BTreeSet<&str> = recipients.filter_map(|to| to.strip_suffix(&suffix)).collect();
    let users = Vec::from_iter(users).join(" ");
    let place = r#"require verify="sender""#;
    let rules = format!(
        r#"deny dnslists="{DNSBL}" message="Listed by {{dnslist}}"
        deny helo-matches="^[^.]+$" code="504 5.5.2" message="Greet with a fully qualified name"
        {place}
        require local-parts="{users}" code="550 5.1.1" message="Unknown user""#
    );
    for nodes in &stage.clusters {
        strangers::publish(nodes.cluster());
        hops::change_policy(nodes.cluster(), &[(place, &rules)]);
    }
}

/// Follows POSTSCREEN_README, with two changes in favour of Postfix. There is no pregreet test,
/// which would keep each new client waiting for six seconds, and the cache is in memory.
fn configure_postfix(stage: &mut Stage) {
    let Some(postfix) = &mut stage.postfix else { return };
    let address = postfix.addresses()[0];
    postfix.listen_with(&format!(
        "{address} inet n - n - 1 postscreen\n\
         smtpd pass - - n - - smtpd\n\
         dnsblog unix - - n - 0 dnsblog\n"
    ));
    postfix.tune(&format!(
        "smtpd_upstream_proxy_protocol =\n\
         postscreen_upstream_proxy_protocol = haproxy\n\
         postscreen_greet_banner =\n\
         postscreen_cache_map = internal:postscreen_cache\n\
         postscreen_dnsbl_sites = {DNSBL}\n\
         postscreen_dnsbl_action = enforce\n\
         smtpd_helo_restrictions = permit_mynetworks, reject_non_fqdn_helo_hostname\n\
         relay_recipient_maps = regexp:{{ {{/^user[0-9]+@/ OK}} }}\n"
    ));
}

/// Begins a new session whenever one has ended, until `time` is over.
async fn flood(addresses: &[SocketAddr], sessions: usize, time: Duration) -> Flood {
    let begun = Instant::now();
    let next = Arc::new(AtomicUsize::new(0));
    let mut bots = JoinSet::new();
    for &address in addresses.iter().cycle().take(sessions) {
        let next = Arc::clone(&next);
        bots.spawn(async move {
            let mut errors = Vec::new();
            while begun.elapsed() < time {
                if let Err(error) = session(address, next.fetch_add(1, Ordering::Relaxed)).await {
                    errors.push(error.to_string());
                }
            }
            errors
        });
    }
    let errors = bots.join_all().await.concat();
    let refusals = next.load(Ordering::Relaxed) - errors.len();
    Flood { refusals, per_second: refusals as f64 / begun.elapsed().as_secs_f64(), errors }
}

async fn session(address: SocketAddr, number: usize) -> io::Result<()> {
    assert!(address.ip().is_loopback(), "{address}");
    let Kind { network, helo, user, reply } = KINDS[number % KINDS.len()];
    let client = strangers::address(network, number);
    let stream = TcpStream::connect(address).await?;
    let port = stream.local_addr()?.port();
    let mut wire = Wire::new(stream);
    for (line, code) in [
        (format!("PROXY TCP4 {client} {} {port} {}\r\n", address.ip(), address.port()), "220"),
        (format!("EHLO {helo}\r\n"), "250"),
        (format!("MAIL FROM:<offer{number}@{}>\r\n", world::domain(1)), "250"),
        (format!("RCPT TO:<{user}@{SITE}>\r\n"), reply),
        ("QUIT\r\n".to_owned(), "221"),
    ] {
        wire.say(&line);
        wire.hear(code).await?;
    }
    Ok(())
}
