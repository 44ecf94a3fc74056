//! The policy of a site of some size, and its mail.

use std::io::Write;

use ppsw_tests::client::{Client, tcp};

use super::{
    hosts::{FOREIGN_PORT, SPARE_PORT, STORE_PORT},
    scenario::{Path, Size},
};
use crate::{node::PORT_OFFSET, policy::Policy};

/// The starter's tables name the first two.
const USERS: [&str; 12] =
    ["anna", "ben", "cleo", "dan", "eva", "finn", "gus", "hana", "ivo", "jan", "kim", "lea"];

const FOREIGN_DOMAINS: usize = 8;
const SPARE_HOST: &str = "spare.example.edu";

/// A site has this many senders of its own before strangers write to its mailboxes too.
const OWN_SENDERS_FIRST: usize = 2;

/// The mail on each path. This is enough for the alerts, which ignore low rates. A message has
/// several recipients because they cost less than messages do.
const MESSAGES_PER_MINUTE: usize = 2;
const RECIPIENTS_MAX: usize = 6;

struct Message {
    client: &'static str,
    sender: String,
    recipients: Vec<String>,
}

/// Returns the hosts and domains that the DNS needs besides those of the starter.
pub(super) fn host_names() -> String {
    let domains = Vec::from_iter((0..FOREIGN_DOMAINS).map(foreign_domain));
    format!("{SPARE_HOST} {}", domains.join(" "))
}

/// Gives the starter the mailboxes and the senders of a site, and the ports of the test's hosts.
pub(super) fn fit(policy: &mut Policy, size: Size) {
    let stores = USERS[..size.mailboxes].iter().map(|user| format!("{user} store.example.edu\n"));
    policy.files.insert("users/stores".to_owned(), stores.collect());
    let aliases = policy.files.get_mut("domains/example.edu/aliases").unwrap();
    for number in 0..size.senders {
        *aliases += &format!("sender-{number}: {}@example.edu\n", USERS[number % size.mailboxes]);
    }
    replace(policy, "policy.kdl", "port=24", &format!("port={STORE_PORT}"));
    replace(policy, "policy.kdl", "port=25", &format!("port={FOREIGN_PORT}"));
}

/// Sends the mail of a path to another store, or to a smarthost.
pub(super) fn move_to_spare_host(policy: &mut Policy, path: Path) {
    let port = match path {
        Path::Store => {
            replace(policy, "users/stores", "store.example.edu", SPARE_HOST);
            STORE_PORT
        }
        Path::ForeignDomains => {
            let router = format!("manualroute \"internet\" route=\"{SPARE_HOST}\"");
            replace(policy, "policy.kdl", "dnslookup \"internet\"", &router);
            FOREIGN_PORT
        }
    };
    replace(policy, "policy.kdl", &format!("port={port}"), &format!("port={SPARE_PORT}"));
}

fn replace(policy: &mut Policy, file: &str, old: &str, new: &str) {
    let text = policy.files.get_mut(file).unwrap();
    assert!(text.contains(old), "expected {old:?} in {file} of the starter");
    *text = text.replace(old, new);
}

pub(super) fn subject(minute: usize) -> String {
    format!("Minute {minute}")
}

/// Sends the mail of a minute, and returns the number of its recipients.
pub(super) fn send_mail(size: Size, minute: usize) -> usize {
    let mut recipients = 0;
    for number in minute * MESSAGES_PER_MINUTE..(minute + 1) * MESSAGES_PER_MINUTE {
        for message in [to_mailboxes(size, number), to_foreign_domain(size, number)] {
            message.send(&subject(minute));
            recipients += message.recipients.len();
        }
    }
    recipients
}

fn to_mailboxes(size: Size, number: usize) -> Message {
    let count = size.mailboxes.min(RECIPIENTS_MAX);
    let users = USERS[..size.mailboxes].iter().cycle().skip(number).take(count);
    let recipients = users.map(|user| format!("{user}@example.edu")).collect();
    let sender = number % size.senders;
    if sender < OWN_SENDERS_FIRST {
        return from_own_sender(sender, recipients);
    }
    Message { client: "192.0.2.77", sender: format!("stranger-{sender}@far.example"), recipients }
}

fn to_foreign_domain(size: Size, number: usize) -> Message {
    let domain = foreign_domain(number % FOREIGN_DOMAINS);
    let recipients = (0..RECIPIENTS_MAX).map(|reader| format!("reader-{reader}@{domain}"));
    from_own_sender(number % size.senders, recipients.collect())
}

fn from_own_sender(sender: usize, recipients: Vec<String>) -> Message {
    Message { client: "10.0.0.24", sender: format!("sender-{sender}@example.edu"), recipients }
}

fn foreign_domain(number: usize) -> String {
    format!("partner-{number}.example")
}

impl Message {
    fn send(&self, subject: &str) {
        let listener = ([127, 0, 0, 1], 25 + PORT_OFFSET).into();
        let mut stream = tcp([127, 0, 0, 1].into(), listener).unwrap();
        let header = format!("PROXY TCP4 {} 192.0.2.10 40000 25\r\n", self.client);
        stream.write_all(header.as_bytes()).unwrap();
        let mut client = Client::over(stream).unwrap();
        client.ehlo().unwrap();
        let content = format!("From: {}\r\nSubject: {subject}\r\n\r\nHello\r\n", self.sender);
        let reply = client.send(&self.sender, &self.recipients, content.as_bytes()).unwrap();
        assert_eq!(reply.code, 250, "{subject}, from {}: {reply:?}", self.sender);
        client.quit();
    }
}
