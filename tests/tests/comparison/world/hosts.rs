//! The kinds of next hops, and their answers. A host that is not listed here is modern and healthy.

pub(super) const MODERN: &str =
    "PIPELINING,SIZE 50000000,8BITMIME,ENHANCEDSTATUSCODES,DSN,SMTPUTF8,STARTTLS,AUTH PLAIN";

/// The extensions of a mail store.
pub(super) const STORE: &str = "PIPELINING,8BITMIME,ENHANCEDSTATUSCODES";

/// Healthy hosts with other extensions. One without any does not know `EHLO`.
pub(crate) const LIMITED: [(&str, &str); 5] = [
    ("ancient.example", ""),
    ("seven-bit.example", "SIZE,ENHANCEDSTATUSCODES"),
    ("ascii.example", "PIPELINING,8BITMIME,DSN"),
    ("small.example", "SIZE 2000,8BITMIME,SMTPUTF8"),
    ("chunks.example", "PIPELINING,8BITMIME,CHUNKING,BINARYMIME,SMTPUTF8,DSN,STARTTLS"),
];

/// The number of foreign domains whose mailboxes are full whenever those of the mail stores are.
pub(super) const BRANCHES: usize = 20;

/// Returns the name of such a domain. Its host has the prefix `mx.`.
pub(crate) fn branch(number: usize) -> String {
    assert!(number < BRANCHES, "expected at most {BRANCHES} branches; raise BRANCHES");
    format!("branch{number}.example")
}

/// The answer by which a host closes the connection without a word.
pub(super) const HANG_UP: &str = "";

/// Hosts with a fault: the name, the moment, and the answer. A node learns from such answers, and
/// the effect depends on time, so each of these hosts gets only one message.
pub(crate) const TROUBLED: [(&str, &str, &str); 13] = [
    ("busy.example", "greeting", "421 4.3.2 Too busy"),
    ("closed.example", "greeting", "554 5.3.2 No service here"),
    ("mute.example", "greeting", HANG_UP),
    ("no-tls-today.example", "STARTTLS", "454 4.7.0 TLS is not available"),
    ("bad-tls.example", "STARTTLS", HANG_UP),
    ("dislikes-sender.example", "MAIL", "553 5.1.8 Bad sender"),
    ("disk-full.example", "MAIL", "452 4.3.1 Insufficient storage"),
    ("throttles.example", "RCPT", "450 4.7.28 Unusual rate of mail"),
    ("blocklist.example", "RCPT", "554 5.7.1 Client host is on a block list"),
    ("no-data.example", "DATA", "554 5.5.0 No valid recipients"),
    ("scanner-down.example", "content", "451 4.3.0 The scanner is down"),
    ("too-large.example", "content", "552 5.3.4 Message too big"),
    ("crashes.example", "content", HANG_UP),
];

/// Domains with unusual records in `zone.txt`. Each of them also gets only one message.
pub(crate) const UNUSUAL: [&str; 8] = [
    "no-mx.example",
    "null-mx.example",
    "backup.example",
    "ipv6.example",
    "broken.example",
    "nowhere.example",
    "sts.example",
    "sts-no-tls.example",
];

/// Mailboxes for which every host has another answer: the local part, the moment, and the answer.
pub(crate) const MAILBOXES: [(&str, &str, &str); 6] = [
    ("gone", "RCPT", "550 5.1.1 No such user"),
    ("moved", "RCPT", "551 5.1.6 Try <dora@far.example>"),
    ("wordy", "RCPT", "550-This account does not exist.\r\n550 See https://far.example/help"),
    ("full", "RCPT", FULL),
    ("grey", "RCPT", "450 4.2.0 Greylisted, try again later"),
    ("picky", "content", "554 5.6.0 The content is refused"),
];

pub(super) const FULL: &str = "452 4.2.2 Mailbox is full";
