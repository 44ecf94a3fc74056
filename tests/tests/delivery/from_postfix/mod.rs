//! Imports configurations of Postfix, sends the same envelopes to Postfix and to a node, and
//! compares the replies and the deliveries. Then replays the log of Postfix against the policy.
//! docs/internals/testing.md lists its environment variables.

mod envelopes;
mod replay;
mod servers;
mod world;

use std::{
    collections::BTreeSet,
    env, fs,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use ppsw_tests::{client::Client, postfix};

use self::{
    envelopes::Envelope,
    servers::{Node, Postfix, Server},
    world::World,
};

/// The number of envelopes for each configuration.
const ENVELOPES: u64 = 700;
/// The number of clients at a time.
const CLIENTS: usize = 4;

/// The fate of a message.
#[derive(Debug, PartialEq, Eq)]
struct Outcome {
    /// The first digit of the reply that decided about each recipient.
    classes: Vec<u16>,
    deliveries: BTreeSet<String>,
    /// Whether it is held or deferred.
    waits: bool,
}

#[test]
#[ignore = "needs root and Postfix"]
fn imported_policies_decide_as_postfix_does() {
    let own = || Path::new(env!("CARGO_MANIFEST_DIR")).join("postfix");
    let root = env::var_os("PPSW_POSTFIX_SAMPLES").map_or_else(own, PathBuf::from);
    let number = |name, usual| env::var(name).map_or(usual, |text| text.parse().unwrap());
    let count = number("PPSW_POSTFIX_ENVELOPES", ENVELOPES);
    let folders = fs::read_dir(&root).unwrap().map(|entry| entry.unwrap().path());
    let folders: BTreeSet<_> = folders.filter(|path| path.join("main.cf").exists()).collect();
    assert!(!folders.is_empty(), "no configuration in {}", root.display());
    let zone = fs::read_to_string(root.join("dns.txt")).unwrap();
    let node = Node::start();
    let world = World::start(&zone);
    let mut differences = 0;
    for folder in folders {
        let envelopes = envelopes::generate(&folder, &zone, count, number("PPSW_POSTFIX_SEED", 1));
        differences += compare(&folder, &envelopes, &node, &world);
    }
    assert_eq!(differences, 0, "envelopes end differently");
}

/// A unit test of the importer ensures that each parameter in its list of defaults has a review.
#[test]
#[ignore = "needs Postfix"]
fn importer_knows_every_parameter_of_postfix() {
    let defaults = include_str!("../../../../node/postfix/src/read/defaults.txt");
    let names = |text: &str| -> BTreeSet<String> {
        text.lines().map(|line| line.split_once('=').unwrap().0.trim().to_owned()).collect()
    };
    // The other classes depend on the master.cf of this machine.
    let output = postfix::command("postconf").args(["-d", "-C", "builtin"]).output().unwrap();
    let all = names(&String::from_utf8_lossy(&output.stdout));
    assert!(all.contains("relayhost"), "{output:?}");
    assert_eq!(&all - &names(defaults), BTreeSet::new());
}

/// Prints the envelopes that end differently with a configuration, and returns their number.
fn compare(folder: &Path, envelopes: &[Envelope], node: &Node, world: &World) -> usize {
    let name = folder.file_name().unwrap().to_str().unwrap();
    let postfix = Postfix::start(folder);
    let policy = node.import(&postfix.original());
    let expected = run(&postfix, &format!("{name}-postfix"), envelopes, world);
    let found = run(node, &format!("{name}-node"), envelopes, world);
    if let Some(logs) = env::var_os("PPSW_POSTFIX_LOGS") {
        let logs = Path::new(&logs).join(name);
        fs::create_dir_all(&logs).unwrap();
        fs::copy(postfix.log(), logs.join("mail.log")).unwrap();
        servers::copy(&policy, &logs.join("policy"));
    }
    let mut differences = 0;
    for ((envelope, expected), found) in envelopes.iter().zip(&expected).zip(&found) {
        if expected.0 != found.0 {
            println!("{name}: {envelope:?}\n   Postfix: {expected:?}\n  ppswitch: {found:?}");
            differences += 1;
        }
    }
    if differences == 0 {
        replay::check(name, &postfix, &policy);
    }
    let with = |test: fn(&Outcome) -> bool| expected.iter().filter(|one| test(&one.0)).count();
    let delivered = with(|outcome| !outcome.deliveries.is_empty());
    let refused = with(|outcome| !outcome.classes.contains(&2));
    println!(
        "{name}: {} envelopes, {delivered} delivered, {refused} refused, {} waiting, {differences} different",
        envelopes.len(),
        with(|outcome| outcome.waits),
    );
    // Otherwise the two servers might agree only because nothing works.
    assert!(delivered.min(refused) >= envelopes.len() / 10, "{}", postfix.log().display());
    differences
}

/// Sends all envelopes to a server. Returns the outcome of each, and the replies that led to it.
fn run(
    server: &dyn Server,
    name: &str,
    envelopes: &[Envelope],
    world: &World,
) -> Vec<(Outcome, Vec<String>)> {
    let id = |index: usize| format!("{name}-{index}");
    let addresses = [server.address(false), server.address(true)];
    let mut replies: Vec<(usize, Vec<(u16, String)>)> = std::thread::scope(|scope| {
        let client = |first: usize| {
            let share = envelopes.iter().enumerate().skip(first).step_by(CLIENTS);
            let send = move |(index, envelope): (usize, &Envelope)| {
                (index, session(addresses[usize::from(envelope.submission)], envelope, &id(index)))
            };
            scope.spawn(move || share.map(send).collect::<Vec<_>>())
        };
        let clients: Vec<_> = (0..CLIENTS).map(client).collect();
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    });
    replies.sort();
    let waiting = server.settle();
    let outcome = |(index, replies): (usize, Vec<(u16, String)>)| {
        let classes = replies.iter().map(|(code, _)| code / 100).collect();
        let id = id(index);
        let outcome =
            Outcome { classes, deliveries: world.deliveries(&id), waits: waiting.contains(&id) };
        (outcome, replies.into_iter().map(|(code, text)| format!("{code} {text}")).collect())
    };
    replies.into_iter().map(outcome).collect()
}

/// Sends a message, and returns the reply that decided about each recipient.
fn session(server: SocketAddr, envelope: &Envelope, id: &str) -> Vec<(u16, String)> {
    let mut client = Client::connect_from(envelope.client, server).unwrap();
    let mut say = |text: &str| {
        let reply = client.command(text).unwrap_or_else(|error| panic!("{envelope:?}: {error}"));
        (reply.code, reply.text)
    };
    for command in [format!("EHLO {}", envelope.helo), format!("MAIL FROM:<{}>", envelope.sender)] {
        let reply = say(&command);
        if reply.0 != 250 {
            return vec![reply; envelope.recipients.len()];
        }
    }
    let mut replies: Vec<_> =
        envelope.recipients.iter().map(|to| say(&format!("RCPT TO:<{to}>"))).collect();
    if replies.iter().any(|reply| reply.0 == 250) {
        let mut last = say("DATA");
        if last.0 == 354 {
            last = say(&content(envelope, id));
        }
        replies.iter_mut().filter(|reply| reply.0 == 250).for_each(|reply| reply.clone_from(&last));
    }
    client.quit();
    replies
}

/// Returns a message with addresses to rewrite, fields to drop, dots, 8-bit text and a long line.
fn content(envelope: &Envelope, id: &str) -> String {
    let author = if envelope.sender.is_empty() { "daemon@home.example" } else { &envelope.sender };
    let lines: [&str; 14] = [
        &format!("{}: {id}", world::ID_FIELD),
        "Return-Path: <earlier@home.example>",
        &format!("From: Author <{author}>"),
        &format!("To: {}", envelope.recipients[0]),
        "Bcc: hidden@home.example",
        "Date: Tue, 6 Jan 2026 09:00:00 +0000",
        &format!("Message-ID: <{id}@home.example>"),
        "Comments: one field\r\n\tin two lines",
        &envelope.field,
        "",
        "Grüße ",
        "..",
        &"0123456789".repeat(210),
        ".",
    ];
    lines.join("\r\n")
}
