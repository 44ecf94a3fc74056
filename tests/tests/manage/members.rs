//! The queue shows and changes the addresses that really wait, behind aliases, lists and forwarding.
//! `PPSW_SEED` varies the commands.

use std::{collections::BTreeMap, fs, thread, time::Duration};

use ppsw_tests::{
    client::{
        Client,
        scripted::{Script, Server},
    },
    cluster::{Cluster, PATIENCE},
    wait_for,
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use serde_json::Value;
use tokio::runtime::Runtime;

const POLICY: &str = r#"
qualify_domain "example.edu"
acl "smart" { rcpt { deny; } }
acl "submit" { rcpt { deny; } }
acl "mx" { rcpt { accept hosts="127.0.0.1"; deny; } }
retry { rule "F,1d,1h"; }
routers {
    redirect "aliases" domains="example.edu" to="{table:aliases:{local_part}}"
    redirect "lists" domains="example.edu" one-time=#true to="{table:clubs:{local_part}}"
    manualroute "out" route="{table:hops:{domain}}" transport="smtp"
}
transports { smtp "smtp"; }
"#;

const DOMAINS: [&str; 3] = ["a.example", "b.example", "c.example"];

/// Each recipient with its final addresses.
const RECIPIENTS: [(&str, &[&str]); 4] = [
    ("team@example.edu", &["t1@a.example", "t2@a.example", "t3@b.example", "t4@c.example"]),
    ("carol@example.edu", &["private@b.example"]),
    ("club@example.edu", &["m1@a.example", "m2@c.example"]),
    ("direct@c.example", &["direct@c.example"]),
];

/// A cluster whose next hop defers every address.
struct Site {
    cluster: Cluster,
    full: Server,
    runtime: Runtime,
}

/// The state of each waiting address, by message id and address.
type Queue = BTreeMap<(String, String), State>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct State {
    attempts: u64,
    is_held: bool,
}

impl Site {
    fn start(nodes: &str) -> Self {
        let runtime = Runtime::new().unwrap();
        let script = Script { rcpt: vec![("", "452 4.2.2 Mailbox full")], ..Script::default() };
        let full = runtime.block_on(Server::start(script));
        let site = Self { cluster: Cluster::start_with(&["--nodes", nodes]), full, runtime };
        let entry = |(name, members): (&str, &[&str])| {
            format!("{}: {}\n", name.trim_end_matches("@example.edu"), members.join(", "))
        };
        site.write("policy.kdl", POLICY);
        site.write("tables/aliases", &(entry(RECIPIENTS[0]) + &entry(RECIPIENTS[1])));
        site.write("tables/clubs", &entry(RECIPIENTS[2]));
        site.route([&site.full; 3]);
        site
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.cluster.dir().join("config").join(name), text).unwrap();
    }

    fn route(&self, servers: [&Server; 3]) {
        let hops =
            DOMAINS.iter().zip(servers).map(|(domain, to)| format!("{domain} {}\n", to.address));
        self.write("tables/hops", &String::from_iter(hops));
        self.cluster.apply_config();
    }

    /// Sends a message to all recipients, and adds its addresses to what the queue should have.
    fn send(&self, node: u64, expected: &mut Queue) {
        let id = wait_for("the message to be accepted", PATIENCE, || {
            let mut client = Client::connect(self.cluster.node(node).mx).ok()?;
            client.ehlo().ok()?;
            let to = RECIPIENTS.map(|(recipient, _)| recipient);
            let reply = client.send("s@a.example", &to, b"Subject: a\r\n\r\nHello\r\n").ok()?;
            Some(reply.text.rsplit_once("id=")?.1.to_owned())
        });
        for address in RECIPIENTS.iter().flat_map(|(_, members)| *members) {
            expected
                .insert((id.clone(), (*address).to_owned()), State { attempts: 1, is_held: false });
        }
    }

    fn json(&self, command: &str, selection: &[&str]) -> Value {
        let arguments =
            [&["--json", "queue"], &Vec::from_iter(command.split(' '))[..], selection].concat();
        let output = self.cluster.run_ctl(&arguments);
        serde_json::from_slice(&output.stdout).unwrap_or_default()
    }

    fn listed(&self, selection: &[&str]) -> Queue {
        let items = |value: &Value| value.as_array().cloned().unwrap_or_default();
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let mut queue = Queue::new();
        for message in items(&self.json("list", selection)) {
            let members =
                items(&message["recipients"]).into_iter().flat_map(|it| items(&it["members"]));
            for member in members.filter(|member| member["selected"] == true) {
                let is_held = member["held"] == true || message["state"] == "held";
                let state = State { attempts: member["attempts"].as_u64().unwrap(), is_held };
                queue.insert((text(&message["id"]), text(&member["address"])), state);
            }
        }
        queue
    }

    fn wait_for(&self, expected: &Queue) {
        wait_for(&format!("the queue {expected:?}"), PATIENCE, || {
            let listed = self.listed(&[]);
            println!(
                "{:?}",
                Vec::from_iter(listed.iter().filter(|it| expected.get(it.0) != Some(it.1)))
            );
            (listed == *expected).then_some(())
        });
    }
}

/// Says whether an option selects an address, without asking the cluster.
fn selects([option, value]: [&str; 2], address: &str, state: State) -> bool {
    let (recipient, _) = RECIPIENTS.iter().find(|(_, members)| members.contains(&address)).unwrap();
    match option {
        "--domain" => address.ends_with(value),
        "--recipient" => value == address || value == *recipient,
        _ => state.is_held == (value == "held"),
    }
}

fn random_option(random: &mut StdRng) -> [&'static str; 2] {
    let (recipient, members) = RECIPIENTS.choose(random).unwrap();
    match random.random_range(0..6) {
        0..2 => ["--domain", DOMAINS.choose(random).unwrap()],
        2 => ["--recipient", recipient],
        3 | 4 => ["--recipient", members.choose(random).unwrap()],
        _ => ["--state", ["held", "queued"].choose(random).unwrap()],
    }
}

#[test]
fn commands_change_exactly_what_the_listing_shows_across_failovers() {
    let seed = std::env::var("PPSW_SEED").map_or(0, |seed| seed.parse().unwrap());
    let mut random = StdRng::seed_from_u64(seed);
    let mut site = Site::start("3");
    let mut expected = Queue::new();
    for step in 0..60 {
        if step % 7 == 0 {
            site.send(random.random_range(1..=3), &mut expected);
        }
        site.wait_for(&expected);
        if step % 20 == 10 {
            let node = random.random_range(1..=3);
            site.cluster.kill(node);
            wait_for("new leaders", PATIENCE, || {
                (site.cluster.ctl(&["queue", "summary"]).0 == 0).then_some(())
            });
            site.wait_for(&expected);
            site.cluster.restart(node);
            site.cluster.wait_ready(node);
            wait_for("each partition to be at home", PATIENCE, || {
                site.cluster
                    .leaders()
                    .iter()
                    .all(|(id, leader)| *id == 0 || id == leader)
                    .then_some(())
            });
            site.wait_for(&expected);
        }

        let option = random_option(&mut random);
        let mut selected = expected.clone();
        selected.retain(|(_, address), state| selects(option, address, *state));
        assert_eq!(site.listed(&option), selected, "seed {seed}, step {step}: {option:?}");
        for total in ["summary", "groups", "drop --dry-run"] {
            assert_eq!(
                site.json(total, &option)["recipients"],
                selected.len(),
                "{total} {option:?}"
            );
        }

        let verbs = ["hold", "hold", "retry", "retry", "release", "drop --reason test"];
        let verb = *verbs.choose(&mut random).unwrap();
        println!("step {step}: {verb} {option:?}: {}", site.json(verb, &option));
        for (key, State { attempts, is_held }) in selected {
            let tried = State { attempts: attempts + 1, is_held: false };
            match (verb, is_held) {
                ("hold", _) => expected.insert(key, State { attempts, is_held: true }),
                ("retry", false) | ("release", true) => expected.insert(key, tried),
                ("retry" | "release", _) => None,
                _ => expected.remove(&key),
            };
        }
    }
    site.wait_for(&expected);
}

#[test]
fn corrected_route_is_used_at_once_and_hurries_no_other_mail() {
    let site = Site::start("1");
    let mut expected = Queue::new();
    site.send(1, &mut expected);
    site.wait_for(&expected);
    let (_, said) = site.cluster.ctl(&["queue", "list", "--domain", "b.example"]);
    assert!(said.contains("-> private@b.example") && !said.contains("a.example\n"), "{said}");
    assert_eq!(site.json("summary", &[])["domains"][0]["domain"], "a.example");

    let working = site.runtime.block_on(Server::start(Script::default()));
    site.route([&site.full, &working, &site.full]);
    expected.retain(|(_, address), _| !address.ends_with("b.example"));
    site.wait_for(&expected);
    thread::sleep(Duration::from_secs(3));
    assert_eq!(site.listed(&[]), expected);

    // Neither a missing route nor a missing member is a reason to hurry.
    site.write("tables/hops", &format!("a.example {}\n", site.full.address));
    site.write("tables/aliases", "team: t1@a.example\n");
    site.cluster.apply_config();
    thread::sleep(Duration::from_secs(3));
    assert_eq!(site.listed(&[]), expected);
    assert_eq!(working.complete().iter().map(|it| it.rcpts.len()).sum::<usize>(), 2);
}

#[test]
fn corrected_route_is_used_although_the_leader_dies() {
    let mut site = Site::start("3");
    let mut expected = Queue::new();
    site.send(2, &mut expected);
    site.wait_for(&expected);

    let working = site.runtime.block_on(Server::start(Script::default()));
    site.route([&site.full, &working, &site.full]);
    site.cluster.kill(2);
    wait_for("new leaders", PATIENCE, || {
        (site.cluster.ctl(&["queue", "summary"]).0 == 0).then_some(())
    });
    expected.retain(|(_, address), _| !address.ends_with("b.example"));
    site.wait_for(&expected);
}
