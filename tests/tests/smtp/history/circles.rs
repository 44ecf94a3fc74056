//! One message causes a bounded number of copies, however aliases, lists, their managers and
//! moderators, forwarding and a store that redirects lead to each other. `PPSW_SEED` varies them.

use std::{collections::BTreeMap, thread, time::Duration};

use ppsw_tests::{
    client::{scripted::Taken, send_message},
    hops::mainlog,
    sink::field,
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};

use super::{STRANGER, Site, letter};

const GRAPHS: u64 = 12;

/// A graph has twelve addresses, each of which leads to two others. A loop would pass this in seconds.
const MESSAGES_MAX: usize = 1_500;

const NAMES: [&str; 12] = [
    "aliasa",
    "aliasb",
    "usera",
    "userb",
    "lista",
    "lista-owner",
    "lista-request",
    "lista-bounces",
    "listb",
    "listb-owner",
    "listb-request",
    "away",
];

/// Writes the graphs. Returns the addresses to which stores and other providers forward.
fn write_graphs(site: &Site, random: &mut StdRng) -> BTreeMap<String, String> {
    let mut aliases = String::new();
    let mut users = vec!["anna".to_owned()];
    let mut forwards = BTreeMap::new();
    for graph in 0..GRAPHS {
        let moderated = random.random_bool(0.5);
        let mut any = || format!("g{graph}{}@example.edu", NAMES.choose(random).unwrap());
        for name in ["a", "b"] {
            aliases += &format!("g{graph}alias{name}: {}, {}\n", any(), any());
            users.push(format!("g{graph}user{name}"));
            forwards.insert(format!("g{graph}user{name}@example.edu"), any());
            for table in ["members", "managers", "moderators"] {
                // The first graph has the shortest circle for certain.
                let first =
                    if graph == 0 { format!("g0list{name}-request@example.edu") } else { any() };
                let text = format!("{first}\n{}\nanna@example.edu\n", any());
                site.write(&format!("lists/g{graph}list{name}/{table}"), &text);
            }
        }
        if moderated {
            site.write(&format!("lists/g{graph}listb/settings"), "posting: moderated\n");
        }
        aliases += &format!("g{graph}away: g{graph}@far.example\n");
        forwards.insert(format!("g{graph}@far.example"), any());
    }
    site.write("tables/aliases", &aliases);
    site.write_users(&users, site.store.address);
    site.cluster.apply_config();
    forwards
}

/// Forwards a message as Sieve does, which remembers the users that it has redirected from.
fn forward(site: &Site, message: &Taken, forwards: &BTreeMap<String, String>) {
    let address = |command: &str| command.split(['<', '>']).nth(1).unwrap().to_owned();
    for user in message.rcpts.iter().map(|it| address(it)) {
        let mark = format!("X-Sieve-Redirected-From: {user}\r\n");
        let is_new = !String::from_utf8_lossy(&message.data).contains(&mark);
        let Some(to) = forwards.get(&user).filter(|_| is_new) else { continue };
        let node = site.cluster.node(1);
        let server = if user.ends_with("far.example") { node.mx } else { node.smart };
        // A refusal ends the chain.
        let content = [mark.as_bytes(), &message.data].concat();
        let _ = send_message(server, &address(&message.mail), &[to], &content);
    }
}

#[test]
fn one_message_causes_a_bounded_number_of_copies() {
    let seed = std::env::var("PPSW_SEED").map_or(0, |seed| seed.parse().unwrap());
    let site = Site::new();
    let forwards = write_graphs(&site, &mut StdRng::seed_from_u64(seed));
    let arrivals = || mainlog(&site.cluster).matches(" <= ").count();
    let mut forwarded = [0, 0];
    for graph in 0..GRAPHS {
        let before = arrivals();
        let name = ["lista-owner", "lista", "listb", "usera"][graph as usize % 4];
        let content = letter(STRANGER, &format!("graph{graph}"), "");
        let to = [format!("g{graph}{name}@example.edu")];
        let _ = send_message(site.cluster.node(1).mx, STRANGER, &to, content.as_bytes());
        let mut count = before;
        let mut quiet_rounds = 0;
        while quiet_rounds < 4 {
            thread::sleep(Duration::from_millis(200));
            for (server, done) in [&site.store, &site.far].into_iter().zip(&mut forwarded) {
                let messages = server.complete();
                messages[*done..].iter().for_each(|message| forward(&site, message, &forwards));
                *done = messages.len();
            }
            let new_count = arrivals();
            assert!(new_count - before < MESSAGES_MAX, "seed {seed}, graph {graph}");
            quiet_rounds = if new_count == count { quiet_rounds + 1 } else { 0 };
            count = new_count;
        }
        println!("graph {graph}: {} messages", count - before);
    }
    let is_first = |it: &Taken| field(&it.data, "Subject").is_some_and(|it| it.ends_with("graph0"));
    assert!(site.store.complete().iter().any(is_first));
    assert!(mainlog(&site.cluster).contains("mail loop: the message has passed"));
}
