//! Checks the manual's statements about Postfix, which `tests/tests/manual/postfix.toml` lists.
//!
//! Each file in this folder has [`Case`]s. A case sends the same mail to Postfix and to a node, and
//! says what each of them must do with it.

mod mail;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
};

use ppsw_tests::{cluster::PATIENCE, hops::Dovecot, wait_for};
use serde::Deserialize;

use self::mail::Mail;
use super::servers::Postfix;
use crate::comparison::{Server, node::Node, world::World};

const ZONE: &str = include_str!("dns.txt");

/// The start of each `main.cf`. Later lines override these.
const MAIN_CF: &str = "\
compatibility_level = 3.6
myhostname = relay.firm.example
mydestination =
alias_maps =
alias_database =
mynetworks = 127.40.0.0/24
";

/// The start of each policy that is not imported.
const POLICY: &str = r#"
personality "mx" name="relay.firm.example"
acl "local" { rcpt { deny; }; }
"#;

/// The address on which Dovecot checks passwords, and a second one that it needs.
const DOVECOT: [Ipv4Addr; 2] = [Ipv4Addr::new(127, 21, 0, 1), Ipv4Addr::new(127, 21, 0, 2)];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Case {
    /// Lines of `main.cf`.
    main: String,
    /// The other files in `/etc/postfix`, which also has the CA of the next hops as `ca.pem`.
    #[serde(default)]
    files: BTreeMap<String, String>,
    /// The node's policy, if that is not the import of Postfix's configuration.
    policy: Option<String>,
    /// Tables of that policy, such as `tables/virtual`. Each is a copy of Postfix's file.
    #[serde(default)]
    tables: Vec<String>,
    /// Texts that the policy must contain, so that an import tests the keywords in question.
    #[serde(default)]
    uses: Vec<String>,
    /// Whether to wait until all mail has left the queues.
    #[serde(default)]
    to_the_end: bool,
    mail: Vec<Mail>,
}

#[test]
#[ignore = "needs root, Postfix and Dovecot"]
fn access() {
    check("access.toml");
}

#[test]
#[ignore = "needs root and Postfix"]
fn lifetimes() {
    check("lifetimes.toml");
}

#[test]
#[ignore = "needs root and Postfix"]
fn rewriting() {
    check("rewriting.toml");
}

#[test]
#[ignore = "needs root and Postfix"]
fn routing() {
    check("routing.toml");
}

#[test]
#[ignore = "needs root and Postfix"]
fn tables() {
    check("tables.toml");
}

#[test]
#[ignore = "needs root and Postfix"]
fn transports() {
    check("transports.toml");
}

fn check(file: &str) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/delivery/from_postfix/claims");
    let text = fs::read_to_string(folder.join(file)).unwrap();
    let cases: BTreeMap<String, Case> = toml::from_str(&text).unwrap();
    let node = Node::start();
    let world = World::start(ZONE);
    let mut faults = Vec::new();
    for (name, case) in &cases {
        println!("{name}");
        faults.extend(case.faults(name, &node, &world));
    }
    assert!(faults.is_empty(), "{} faults:\n{}", faults.len(), faults.join("\n"));
}

impl Case {
    /// Runs the case, and describes each message that does not end as expected.
    fn faults(&self, name: &str, node: &Node, world: &World) -> Vec<String> {
        let _dovecot = self.start_dovecot();
        let postfix = self.start_postfix(world);
        let policy = match &self.policy {
            Some(text) => node.replace_policy(|out| self.write(text, &postfix.original(), out)),
            None => node.import(&postfix.original()),
        };
        let policy = fs::read_to_string(policy.join("policy.kdl")).unwrap();
        for text in &self.uses {
            assert!(policy.contains(text), "{name}: the policy lacks {text}:\n{policy}");
        }

        let theirs = self.run(&postfix, &format!("{name}-peer"), world);
        let ours = self.run(node, &format!("{name}-node"), world);
        let mut faults = Vec::new();
        for (mail, found) in self.mail.iter().zip(theirs.into_iter().zip(ours)) {
            if mail.expected() != (found.0.as_str(), found.1.as_str()) {
                let (theirs, ours) = found;
                faults.push(format!("{name}: {mail:?}\n   Postfix: {theirs}\n  ppswitch: {ours}"));
            }
        }
        if !faults.is_empty() {
            println!("{policy}\n{}", fs::read_to_string(postfix.log()).unwrap());
        }
        faults
    }

    /// Starts a Dovecot that knows the users who log in, if there are any.
    fn start_dovecot(&self) -> Option<Dovecot> {
        let users = self.mail.iter().filter_map(|mail| Some((mail.login.as_deref()?, 0)));
        let users = Vec::from_iter(users.collect::<BTreeSet<_>>());
        if users.is_empty() {
            return None;
        }
        let dovecot = Dovecot::start(SocketAddr::from((DOVECOT[0], 24)), DOVECOT[1].into());
        dovecot.set_users(&users);
        Some(dovecot)
    }

    fn start_postfix(&self, world: &World) -> Postfix {
        let etc = tempfile::tempdir().unwrap();
        fs::write(etc.path().join("main.cf"), format!("{MAIN_CF}{}\n", self.main)).unwrap();
        fs::write(etc.path().join("ca.pem"), world.authority()).unwrap();
        for (name, text) in &self.files {
            fs::write(etc.path().join(name), text).unwrap();
        }
        Postfix::start(etc.path())
    }

    /// Writes a policy directory. The policy may name the files in `etc` as Postfix does.
    fn write(&self, policy: &str, etc: &Path, out: &Path) {
        fs::create_dir_all(out).unwrap();
        let policy = policy.replace("/etc/postfix", etc.to_str().unwrap());
        fs::write(out.join("policy.kdl"), format!("{POLICY}{policy}")).unwrap();
        for table in &self.tables {
            let path = out.join(table);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::copy(etc.join(path.file_name().unwrap()), path).unwrap();
        }
    }

    /// Sends the mail to a server, and describes what becomes of each message.
    fn run(&self, server: &dyn Server, name: &str, world: &World) -> Vec<String> {
        let mut sent = Vec::new();
        for (index, mail) in self.mail.iter().enumerate() {
            let id = format!("{name}-{index}");
            sent.push((mail, mail.send(server, &id), id));
        }
        if self.to_the_end {
            // Postfix moves a message between its queues for each attempt, so one look can miss it.
            let is_empty = || (0..3).all(|_| server.settle().is_empty()).then_some(());
            wait_for(&format!("the queue of {name} to empty"), PATIENCE, is_empty);
        }
        let waiting = server.settle();
        let mut fates = Vec::new();
        for (mail, code, id) in sent {
            fates.push(mail.fate(code, &world.deliveries(&id), waiting.contains(&id)));
        }
        fates
    }
}
