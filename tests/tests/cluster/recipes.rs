//! Carries out the recipes on the demo, in the order of `docs/guides/recipes.md`.
//!
//! An `sh` block is run. A `console` block is run after a push, and must print the lines that it
//! shows, in which `…` stands for any text. Any other block goes where the sentence before it says.

use std::{
    fs, io,
    net::SocketAddr,
    sync::atomic::{AtomicUsize, Ordering},
};

use ppsw_tests::{
    client::{Client, send_message},
    cluster::{Cluster, PATIENCE},
    poll,
    recipes::{self, Block, blocks, edit},
    sink::ID_FIELD,
    wait_for,
};
use regex::Regex;

use crate::demo::{root, shell};

const ANNA: &str = "anna@example.edu";
const BEN: &str = "ben@example.edu";
const DORA: &str = "dora@example.net";
const PAUSED: &str = "ben+paused@example.edu";

/// The password that the reader types when `openssl` asks.
const PASSWORD: &str = "correct-horse";

type Effect = fn(&Cluster);

/// The checks with real mail that follow each `console` block, in the order of the page.
const EFFECTS: &[(&str, Effect)] = &[
    ("Block a sender", |demo| {
        assert_refused(incoming(demo, "friend@spam.example", ANNA), "554 5.7.1");
        incoming(demo, DORA, ANNA).unwrap();
    }),
    ("Block an author", |demo| {
        let content = message("news@offers.example").1;
        assert_refused(send_message(demo.node(1).mx, DORA, &[ANNA], content.as_bytes()), "Blocked");
    }),
    ("Allow a sender", |demo| {
        copy(demo, &incoming(demo, "friend@spam.example", ANNA).unwrap(), ANNA);
        assert_refused(incoming(demo, "offers@spam.example", ANNA), "554 5.7.1");
        assert_refused(incoming(demo, "friend@spam.example", DORA), "Relaying");
        assert_refused(incoming(demo, "friend@spam.example", "nobody@example.edu"), "5.1.1");
    }),
    ("Add a domain", |demo| {
        for address in ["info@example.com", "postmaster@example.com"] {
            copy(demo, &incoming(demo, DORA, address).unwrap(), ANNA);
        }
    }),
    ("Give a second domain its own mailboxes", |demo| {
        let bob = "bob@example.com";
        copy(demo, &incoming(demo, DORA, "bob+x@example.com").unwrap(), "bob+x@example.com");
        assert_refused(incoming(demo, DORA, "bob@example.edu"), "5.1.1");
        assert_refused(incoming(demo, DORA, "ben@example.com"), "5.1.1");
        let (id, content) = message(bob);
        let mut client = log_in(demo, bob, PASSWORD).unwrap();
        client.send(bob, &[DORA], content.as_bytes()).unwrap().want(250).unwrap();
        copy(demo, &id, DORA);
    }),
    ("Add an alias", |demo| {
        let id = incoming(demo, DORA, "sales@example.edu").unwrap();
        copy(demo, &id, ANNA);
        copy(demo, &id, BEN);
    }),
    ("Let only staff write to an alias", |demo| {
        for (all, member) in [
            ("all@example.edu", BEN),
            ("All@example.edu", BEN),
            ("\"all\"@example.edu", BEN),
            ("all+x@example.org", "ben+x@example.edu"),
        ] {
            assert_refused(incoming(demo, DORA, all), "Only for staff");
            assert_refused(incoming(demo, ANNA, all), "Only for staff");
            copy(demo, &outgoing(demo, all), member);
        }
        copy(demo, &submit(demo, "all@example.edu", "text/plain").unwrap(), ANNA);
        copy(demo, &incoming(demo, DORA, "office+all@example.org").unwrap(), "ben+all@example.edu");

        let aliases = "everybody: all@example.edu\\nnews: all@example.edu, anna@example.edu\\n";
        run(demo, &format!("printf '{aliases}' >> domains/example.edu/aliases"));
        verify(demo, "$ ppswctl policy push . --reason aliases && echo pushed\npushed");
        let id =
            wait_for("the new aliases", PATIENCE, || incoming(demo, DORA, "news@example.edu").ok());
        copy(demo, &id, ANNA);
        assert!(copy(demo, &id, DORA).contains("Only for staff"));
        assert_refused(incoming(demo, DORA, "everybody@example.edu"), "Only for staff");
    }),
    ("Add a user", |demo| {
        let carol = "carol@example.edu";
        let (id, content) = message(carol);
        let mut client = log_in(demo, "carol", PASSWORD).unwrap();
        client.send(carol, &[carol], content.as_bytes()).unwrap().want(250).unwrap();
        copy(demo, &id, carol);
    }),
    ("Route one domain elsewhere", |demo| {
        assert_next_hop(demo, "eve@lab.example.edu", "mail.lab.example.edu");
    }),
    ("Archive all mail", |demo| {
        for (id, to) in [(incoming(demo, DORA, BEN).unwrap(), BEN), (outgoing(demo, DORA), DORA)] {
            let envelope = format!("X-Envelope-To: <{to}>");
            assert!(copy(demo, &id, "archive@example.edu").contains(&envelope));
            assert!(!copy(demo, &id, to).contains(&envelope));
        }
    }),
    ("Limit the size of messages", |demo| {
        let content = message(DORA).1 + &format!("{}\r\n", "x".repeat(898)).repeat(12_000);
        assert_refused(send_message(demo.node(1).mx, DORA, &[ANNA], content.as_bytes()), "5.3.4");
    }),
    ("Block attachments", |demo| {
        let attach = |kind: &str| {
            let content = format!("Content-Type: {kind}\r\n{}", message(DORA).1);
            send_message(demo.node(1).mx, DORA, &[ANNA], content.as_bytes())
        };
        assert_refused(attach("application/octet-stream; name=a.iso"), "Attachment blocked");
        assert_refused(attach("multipart/mixed"), "Malformed message");
        attach("application/pdf; name=a.pdf").unwrap();
    }),
    ("Block attachments", |demo| {
        assert_refused(
            submit(demo, DORA, "application/octet-stream; name=a.iso"),
            "Attachment blocked",
        );
        copy(demo, &submit(demo, DORA, "text/plain").unwrap(), DORA);
        copy(demo, &outgoing(demo, DORA), DORA);
    }),
    ("Add a disclaimer to outgoing mail", |demo| {
        assert!(copy(demo, &outgoing(demo, DORA), DORA).contains("charity"));
        assert!(!copy(demo, &outgoing(demo, BEN), BEN).contains("charity"));
    }),
    ("Mark external mail with a tag and a banner", |demo| {
        let forged = copy(demo, &incoming(demo, ANNA, BEN).unwrap(), BEN);
        let genuine = copy(demo, &outgoing(demo, BEN), BEN);
        for mark in ["[EXTERNAL]", "from outside"] {
            assert!(forged.contains(mark) && !genuine.contains(mark), "{forged}{genuine}");
        }
        let eve = "eve@lab.example.edu";
        assert!(!copy(demo, &outgoing(demo, eve), eve).contains("charity"));
    }),
    ("Rewrite From in forwarded mail", |demo| {
        let [strict, lenient] = ["news@bank.example", DORA].map(|from| {
            copy(demo, &incoming(demo, from, "fred@example.edu").unwrap(), "fred@example.net")
        });
        assert!(strict.contains("<forwarded@example.edu>"), "{strict}");
        assert!(strict.contains("DKIM-Signature:"), "{strict}");
        assert!(lenient.ends_with(&unchanged(DORA)), "{lenient}");
    }),
    ("Spare a partner the banner", |demo| {
        for (from, is_marked) in [("news@bank.example", false), (DORA, true)] {
            let stored = copy(demo, &incoming(demo, from, BEN).unwrap(), BEN);
            assert_eq!(stored.contains("from outside"), is_marked, "{stored}");
        }
    }),
    ("Let a partner past DMARC or the filter", |demo| {
        let commands = "EHLO test\nMAIL FROM:<>\nRCPT TO:<anna@example.edu>\nDATA\nFrom: news@bank.example\n\n.\n";
        let (_, forger) = demo.session(&["--client", "203.0.113.78"], commands);
        assert!(forger.contains("< 550 "), "{forger}");
    }),
    ("Add a field with the original recipient", |demo| {
        let id = send(demo.node(1).mx, DORA, &["webmaster@example.edu", ANNA]).unwrap();
        assert!(copy(demo, &id, BEN).contains("X-Original-To: webmaster@example.edu"));
        assert!(!copy(demo, &id, ANNA).contains("webmaster"));
    }),
    ("Use your own wording in bounces", |demo| {
        let bounce = copy(demo, &outgoing(demo, "fail@example.net"), ANNA);
        assert!(bounce.contains("Call 1234") && bounce.contains("Action: failed"), "{bounce}");
    }),
    ("Send through a provider with a password", |demo| {
        assert_next_hop(demo, "gina@example.net", "smtp.provider.example");
        assert_refused(incoming(demo, "dora@nowhere.invalid", ANNA), "5.1.8");
    }),
    ("Stop a stolen account", |demo| {
        wait_for("the lock", PATIENCE, || {
            let error = log_in(demo, "ben", demo.password("ben")).err()?;
            error.to_string().contains("535 ").then_some(())
        });
    }),
    ("Stop a stolen account", |demo| {
        wait_for("a login", PATIENCE, || log_in(demo, "ben", demo.password("ben")).ok());
    }),
    ("Pause a destination for maintenance", |demo| {
        let waits = |to| demo.ctl(&["queue", "list", "--cause", "suspended"]).1.contains(to);
        wait_for("the suspension", PATIENCE, || {
            outgoing(demo, BEN);
            waits(BEN).then_some(())
        });
        outgoing(demo, PAUSED);
        wait_for("mail that waits", PATIENCE, || waits(PAUSED).then_some(()));
        copy(demo, &outgoing(demo, DORA), DORA);
    }),
    ("Pause a destination for maintenance", |demo| {
        copy(demo, ID_FIELD, PAUSED);
    }),
];

#[test]
fn every_recipe_works_on_the_demo() {
    let page = recipes::read(&root()).unwrap();
    let page = page.replace("openssl passwd -6", &format!("openssl passwd -6 {PASSWORD}"));
    let starter = root().join("deploy/starter");
    let demo = Cluster::start_with(&["--nodes", "1", "--policy", starter.to_str().unwrap()]);
    let page = page.replace(":2525 ", &format!(":{} ", demo.node(1).mx.port()));

    let mut sections = page.split("\n## ");
    let push = blocks(sections.next().unwrap())[0].code;
    let mut effects = EFFECTS.iter();
    for section in sections {
        let heading = section.lines().next().unwrap();
        println!("{heading}");
        let blocks = blocks(section);
        let is_verified = blocks.last().is_some_and(|block| block.language == "console");
        assert!(is_verified, "{heading}: no command verifies the recipe");
        for Block { prose, language, code } in blocks {
            match language {
                "sh" => println!("{}", run(&demo, code)),
                "console" => {
                    verify(&demo, &format!("$ {} && echo pushed\npushed", push.trim()));
                    verify(&demo, code);
                    let effect = effects.next().filter(|(name, _)| *name == heading);
                    effect.unwrap_or_else(|| panic!("{heading} is not next in EFFECTS")).1(&demo);
                    assert_ordinary_mail_flows(&demo);
                }
                _ => edit(&demo.dir().join("config"), prose, code),
            }
        }
    }
    assert_eq!(effects.next().map(|(name, _)| name), None, "the page lacks a recipe");
}

/// Sends mail through each personality. The last recipes stop Ben and the store, so it avoids both.
fn assert_ordinary_mail_flows(demo: &Cluster) {
    incoming(demo, DORA, ANNA).unwrap();
    copy(demo, &outgoing(demo, DORA), DORA);
    let (id, content) = message(ANNA);
    let mut client = log_in(demo, "anna", demo.password("anna")).unwrap();
    client.send(ANNA, &[DORA], content.as_bytes()).unwrap().want(250).unwrap();
    copy(demo, &id, DORA);
}

fn run(demo: &Cluster, script: &str) -> String {
    shell(demo, &format!("cd ./policy\n{script}"))
}

/// Repeats the commands of a `console` block until they print its other lines.
fn verify(demo: &Cluster, block: &str) {
    let (commands, shown): (Vec<_>, Vec<_>) =
        block.lines().partition(|line| line.starts_with("$ ") || line.starts_with("    "));
    let script = commands.iter().map(|line| &line[2..]).collect::<Vec<_>>().join("\n");
    let pattern = |line| format!("(?mR)^{}$", regex::escape(line).replace('…', ".*"));
    let shown: Vec<_> = shown.into_iter().map(|line| Regex::new(&pattern(line)).unwrap()).collect();
    let mut output = String::new();
    let matched = poll(PATIENCE, || {
        output = run(demo, &script);
        shown.iter().all(|line| line.is_match(&output)).then_some(())
    });
    assert!(matched.is_some(), "expected:\n{block}\nfound:\n{output}");
}

/// Returns the end of every test message from this author.
fn unchanged(from: &str) -> String {
    format!("From: {from}\r\nSubject: Plan\r\n\r\nHello\r\n")
}

/// Returns a unique header field, and a message that has it.
fn message(from: &str) -> (String, String) {
    static COUNT: AtomicUsize = AtomicUsize::new(0);
    let id = format!("{ID_FIELD}: {}\r\n", COUNT.fetch_add(1, Ordering::Relaxed));
    let content = format!("{id}{}", unchanged(from));
    (id, content)
}

/// Sends a new message, and returns its unique field.
fn send(server: SocketAddr, from: &str, to: &[&str]) -> io::Result<String> {
    let (id, content) = message(from);
    send_message(server, from, to, content.as_bytes()).map(|_| id)
}

fn incoming(demo: &Cluster, from: &str, to: &str) -> io::Result<String> {
    send(demo.node(1).mx, from, &[to])
}

fn outgoing(demo: &Cluster, to: &str) -> String {
    send(demo.node(1).smart, ANNA, &[to]).unwrap()
}

/// Sends a new message with this content type as the user Ben, and returns its unique field.
fn submit(demo: &Cluster, to: &str, kind: &str) -> io::Result<String> {
    let (id, content) = message(BEN);
    let content = format!("Content-Type: {kind}\r\n{content}");
    let mut client = log_in(demo, "ben", demo.password("ben"))?;
    client.send(BEN, &[to], content.as_bytes()).map_err(|error| error.source)?.want(250)?;
    Ok(id)
}

fn log_in(demo: &Cluster, user: &str, password: &str) -> io::Result<Client> {
    let mut client = Client::connect_tls(demo.node(1).submissions)?;
    client.ehlo()?;
    client.auth_plain(user, password)?;
    Ok(client)
}

/// Waits until a recipient has a message that contains `id`, and returns its content.
#[track_caller]
fn copy(demo: &Cluster, id: &str, recipient: &str) -> String {
    let mut maildir = demo.maildir();
    wait_for(&format!("mail to {recipient}"), PATIENCE, || {
        let own = maildir.messages().filter(|it| it.recipients.iter().any(|to| to == recipient));
        own.map(|it| String::from_utf8_lossy(&it.content).into_owned()).find(|it| it.contains(id))
    })
}

#[track_caller]
fn assert_refused<T>(result: io::Result<T>, reply: &str) {
    let error = result.map(drop).unwrap_err().to_string();
    assert!(error.contains(reply), "{error}");
}

/// Sends a message. The sink stands in for every host, so only the log shows which one was meant.
fn assert_next_hop(demo: &Cluster, recipient: &str, host: &str) {
    copy(demo, &outgoing(demo, recipient), recipient);
    let parts = [format!(" => {recipient} "), format!(" H={host} ")];
    wait_for(&format!("a delivery to {host} in the log"), PATIENCE, || {
        let log = fs::read_to_string(demo.node_dir(1).join("log/mainlog")).ok()?;
        log.lines().any(|line| parts.iter().all(|part| line.contains(part))).then_some(())
    });
}
