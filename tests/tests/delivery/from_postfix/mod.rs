//! Imports configurations of Postfix, sends the same envelopes to Postfix and to a node, and
//! compares the replies and the deliveries. Then replays the log of Postfix against the policy.
//! docs/internals/testing.md lists its environment variables.

mod cases;
mod claims;
mod replay;
mod servers;

use std::{
    collections::BTreeSet,
    env, fs, mem,
    path::{Path, PathBuf},
};

use ppsw_tests::{
    envelopes::{self, Envelope},
    folders::copy,
    postfix,
};

use self::servers::Postfix;
use crate::comparison::{
    Outcome,
    node::Node,
    run,
    world::{self, Delivery, World},
};

/// The number of envelopes for each configuration.
const ENVELOPES: u64 = 700;

/// The fields that the access tables of our configurations add with `PREPEND`.
const PREPENDED: [&str; 2] = ["X-Supplier: yes", "X-Bounce: yes"];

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
        let seed = number("PPSW_POSTFIX_SEED", 1);
        let mut envelopes = envelopes::generate(&folder, &zone, count, seed);
        for envelope in &mut envelopes {
            // The manual lists this difference: only Postfix merges such recipients.
            envelope.recipients.dedup_by(|a, b| a != b && a.eq_ignore_ascii_case(b));
        }
        if folder.ends_with("hosting") {
            envelopes.push(bounced_to_rewritten_address());
        }
        if folder.ends_with("gateway") {
            envelopes.extend(["loop@home.example", "suspect@home.example"].map(partly_unknown));
        }
        differences += compare(&folder, &envelopes, &node, &world);
    }
    assert_eq!(differences, 0, "envelopes end differently");
}

/// A unit test of the importer ensures that each parameter in its list of defaults has a review.
#[test]
#[ignore = "needs Postfix"]
fn importer_knows_every_parameter_of_postfix() {
    let defaults = include_str!("../../../../node/programs/postfix-import/src/read/defaults.txt");
    let names = |text: &str| -> BTreeSet<String> {
        text.lines().map(|line| line.split_once('=').unwrap().0.trim().to_owned()).collect()
    };
    // The other classes depend on the master.cf of this machine.
    let output = postfix::command("postconf").args(["-d", "-C", "builtin"]).output().unwrap();
    let all = names(&String::from_utf8_lossy(&output.stdout));
    assert!(all.contains("relayhost"), "{output:?}");
    assert_eq!(&all - &names(defaults), BTreeSet::new());
}

/// The replay needs a discarded and a held message with an ordinary recipient, which some seeds lack.
fn partly_unknown(sender: &str) -> Envelope {
    Envelope {
        client: [127, 40, 0, 9].into(),
        submission: false,
        helo: "pc.firm.example".to_owned(),
        sender: sender.to_owned(),
        recipients: vec!["anna@firm.example".to_owned(), "nobody@firm.example".to_owned()],
        field: "Subject: one recipient is unknown".to_owned(),
    }
}

/// The bounce of this message reaches its sender only through `recipient_canonical_maps`.
fn bounced_to_rewritten_address() -> Envelope {
    Envelope {
        client: [127, 40, 1, 1].into(),
        submission: false,
        helo: "client.home.example".to_owned(),
        sender: "w@www.club.example".to_owned(),
        recipients: vec!["gone@home.example".to_owned()],
        field: "Subject: this bounces".to_owned(),
    }
}

/// Prints the envelopes that end differently with a configuration, and returns their number.
fn compare(folder: &Path, envelopes: &[Envelope], node: &Node, world: &World) -> usize {
    let name = folder.file_name().unwrap().to_str().unwrap();
    let postfix = Postfix::start(folder);
    let policy = node.import(&postfix.original());
    let mut expected = run(&postfix, &format!("{name}-peer"), envelopes, content, world);
    for (envelope, (outcome, _)) in envelopes.iter().zip(&mut expected) {
        let deliveries = mem::take(&mut outcome.deliveries).into_iter();
        outcome.deliveries = deliveries.map(|one| with_known_differences(one, envelope)).collect();
    }
    let found = run(node, &format!("{name}-node"), envelopes, content, world);
    if let Some(logs) = env::var_os("PPSW_POSTFIX_LOGS") {
        let logs = Path::new(&logs).join(name);
        fs::create_dir_all(&logs).unwrap();
        fs::copy(postfix.log(), logs.join("mail.log")).unwrap();
        copy(&policy, &logs.join("policy"));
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

/// Changes a delivery by Postfix in the two ways that docs/reference/postfix.md lists for `PREPEND`
/// and the null sender.
fn with_known_differences(mut delivery: Delivery, envelope: &Envelope) -> Delivery {
    delivery.fields.dedup_by(|one, other| one == other && PREPENDED.contains(&one.as_str()));
    if envelope.sender.is_empty() && delivery.sender.starts_with("owner-") {
        delivery.sender.clear();
    }
    delivery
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
