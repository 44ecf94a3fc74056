//! Delivery to real mail servers, both working and faulty.

mod faults;
mod limits;
mod servers;
mod stores;

use ppsw_tests::{
    client::Client,
    cluster::{Cluster, PATIENCE},
    corpus::{self, Likeness},
    hops::SENDER,
    report,
    sink::{ID_FIELD, field},
    wait_for,
};

/// Unusual messages that every server must keep unchanged.
const ODD: [&str; 11] = [
    "empty body",
    "lines of 998",
    "every byte",
    "eight bits",
    "dots",
    "dot at the end",
    "empty lines",
    "spaces at line ends",
    "From at line start",
    "commands",
    "around one chunk",
];

/// The unusual messages with their ids.
fn odd_messages() -> Vec<(String, Vec<u8>)> {
    let specimens = corpus::generated(0);
    let odd = specimens.iter().filter(|specimen| ODD.contains(&specimen.name.as_str()));
    let odd: Vec<_> = odd
        .enumerate()
        .map(|(number, specimen)| {
            let id = format!("odd-{number}");
            (id.clone(), corpus::with_id(specimen, &id))
        })
        .collect();
    assert_eq!(odd.len(), ODD.len());
    odd
}

/// Waits for a message in a mailbox. It must be there once and unchanged. Returns its text without
/// folding.
#[track_caller]
fn expect(what: &str, mailbox: impl Fn() -> Vec<Vec<u8>>, id: &str, sent: &[u8]) -> String {
    let kept = wait_for(&format!("{id} in {what}"), PATIENCE, || one(&mailbox(), id));
    assert_eq!(corpus::compare(sent, &kept), Ok(Likeness::Same), "{what}");
    String::from_utf8_lossy(&kept).replace("\r\n\t", " ").replace("\r\n ", " ")
}

/// Finds the message with this id. Fails if there are two.
fn one(mail: &[Vec<u8>], id: &str) -> Option<Vec<u8>> {
    let mut found = mail.iter().filter(|text| field(text, ID_FIELD).as_deref() == Some(id));
    let first = found.next().cloned();
    assert!(found.next().is_none(), "{id} is there twice");
    first
}

/// Creates a message with this id and number of body lines.
fn message(id: &str, lines: usize) -> Vec<u8> {
    let line = "as good a line as any other in a message that says nothing\r\n";
    let body = line.repeat(lines);
    format!(
        "{ID_FIELD}: {id}\r\nFrom: {SENDER}\r\nDate: Mon, 23 Nov 2026 12:00:00 +0000\r\n\
         Message-ID: <{id}@test.example.org>\r\nSubject: {id}\r\n\r\n{body}"
    )
    .into_bytes()
}

/// Connects to the smarthost of node 1.
fn client(cluster: &Cluster) -> Client {
    let mut client = Client::connect(cluster.node(1).smart).unwrap();
    client.ehlo().unwrap();
    client
}

/// Submits a message to the smarthost.
fn send(client: &mut Client, recipients: &[&str], content: &[u8]) {
    let reply = client.send(SENDER, recipients, content).unwrap();
    assert_eq!(reply.code, 250, "{recipients:?}: {reply:?}");
}

/// Returns the fields about an address in the bounce. There must be exactly one bounce about it.
fn failure(cluster: &Cluster, address: &str) -> Vec<(String, String)> {
    let mut maildir = cluster.maildir();
    let named = format!("Final-Recipient: rfc822; {address}\r\n");
    let content = wait_for(&format!("the report on {address}"), PATIENCE, || {
        let to_sender = maildir.messages().filter(|filed| filed.recipients == [SENDER]);
        let about = |content: &&Vec<u8>| String::from_utf8_lossy(content).contains(&named);
        let reports: Vec<Vec<u8>> =
            to_sender.map(|filed| &filed.content).filter(about).cloned().collect();
        assert!(reports.len() < 2, "{} reports on {address}", reports.len());
        reports.into_iter().next()
    });
    let fields = report::read(&content)
        .recipients
        .into_iter()
        .find(|fields| report::value(fields, "final-recipient").ends_with(&format!(" {address}")));
    let fields = fields.unwrap();
    assert_eq!(report::value(&fields, "action"), "failed");
    fields
}

/// Checks the status and text of a failure. `diagnostic` may begin with the command that the server
/// refused. The log contains this part, but the diagnostic code contains only the reply.
#[track_caller]
fn expect_failure(cluster: &Cluster, address: &str, status: &str, diagnostic: &str) {
    let fields = failure(cluster, address);
    // Join folded lines.
    let of = |name: &str| -> String {
        report::value(&fields, name).split_whitespace().collect::<Vec<_>>().join(" ")
    };
    let (said, why) = (of("status"), of("diagnostic-code"));
    assert_eq!(said, status, "{address}: {why}");
    let reply = match diagnostic.find(": 5") {
        Some(at) if diagnostic.starts_with("after ") => &diagnostic[at + 2..],
        _ => diagnostic,
    };
    assert!(why.contains(reply), "{address}: {reply:?} is not in {why:?}");
    let logs: String = (1..=3)
        .map(|node| std::fs::read_to_string(cluster.node_dir(node).join("log/mainlog")).unwrap())
        .collect();
    let line = logs.lines().find(|line| line.contains(&format!(" ** {address} ")));
    assert!(
        line.is_some_and(|line| line.contains(diagnostic)),
        "{diagnostic:?} is not in {line:?}"
    );
    // The type `smtp` is only for the exact reply of a server, which begins with its code (RFC 3461
    // §9.2).
    let code = why.strip_prefix("smtp; ").and_then(|text| text.get(..3));
    assert!(
        code.is_some_and(|code| code.parse().is_ok_and(|code| (500..600).contains(&code))),
        "{why}"
    );
    println!("{address} fails: {said}, {why}");
}
