//! Sends unusual messages through all three personalities to a real Cyrus and a real Postfix
//! smtp-sink, which must receive them unchanged.

use std::{
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    time::Duration,
};

use ppsw_tests::{
    client::Client,
    cluster::Cluster,
    corpus::{self, Likeness, Specimen},
    hops::change_policy,
    stores::{Cyrus, PostfixSink},
    wait_for,
};

/// Minimum number of messages that come from installed packages.
const SHIPPED_MIN: usize = 40;
/// Maximum message size for `mx` and `smart`, which accept up to 100M.
const HUGE: usize = 50 * 1024 * 1024;
/// Maximum message size for `submit`, which accepts up to 25M.
const HUGE_SUBMITTED: usize = 20 * 1024 * 1024;
/// An outside client whose address has a host name.
const FOREIGNER: [u8; 4] = [127, 200, 1, 1];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Way {
    MxToCyrus,
    SmartToCyrus,
    SmartToPostfix,
    SubmitToCyrus,
    SubmitToPostfix,
}

impl Way {
    const ALL: [Self; 5] = [
        Self::MxToCyrus,
        Self::SmartToCyrus,
        Self::SmartToPostfix,
        Self::SubmitToCyrus,
        Self::SubmitToPostfix,
    ];

    fn to_cyrus(self) -> bool {
        matches!(self, Self::MxToCyrus | Self::SmartToCyrus | Self::SubmitToCyrus)
    }

    fn submits(self) -> bool {
        matches!(self, Self::SubmitToCyrus | Self::SubmitToPostfix)
    }

    fn recipient(self) -> &'static str {
        if self.to_cyrus() { "spqr2@hermes.cam.ac.uk" } else { "somebody@example.org" }
    }

    fn sender(self) -> &'static str {
        if self.submits() { "spqr1@hermes.cam.ac.uk" } else { "sender@example.org" }
    }

    fn connect(self, cluster: &Cluster, node: u64) -> Client {
        let node = cluster.node(node);
        let mut client = match self {
            Self::MxToCyrus => Client::connect_from(IpAddr::from(FOREIGNER), node.mx).unwrap(),
            Self::SmartToCyrus | Self::SmartToPostfix => Client::connect(node.smart).unwrap(),
            Self::SubmitToCyrus => Client::connect_tls(node.submissions).unwrap(),
            Self::SubmitToPostfix => Client::connect(node.submission).unwrap(),
        };
        client.ehlo().unwrap();
        if self == Self::SubmitToPostfix {
            client.start_tls().unwrap();
        }
        if self.submits() {
            client.auth_plain("spqr1", cluster.password("spqr1")).unwrap();
        }
        client
    }

    /// The content that must arrive.
    fn expected(self, sent: &[u8]) -> Vec<u8> {
        // The policy lists these in `drop_headers`.
        let kept = corpus::without_field(sent, "Return-Path");
        let kept = corpus::without_field(&kept, "Delivery-Date");
        if self.to_cyrus() { Cyrus::keeps(&kept) } else { kept }
    }
}

#[test]
#[ignore = "needs root, Postfix and Cyrus"]
fn unusual_messages_arrive_unchanged() {
    let shipped = corpus::shipped();
    assert!(
        shipped.len() >= SHIPPED_MIN,
        "only {} messages from packages: tests/run installs them",
        shipped.len()
    );
    let mut cluster = Cluster::start();
    // Some of these messages have no valid From field, which the example policy refuses.
    change_policy(&cluster, &[(r#"dmarc="reject permerror""#, r#"dmarc="reject""#)]);
    cluster.kill_sink();
    let cyrus = Cyrus::start(cluster.file.sink.lmtp);
    let postfix = PostfixSink::start(cluster.file.sink.smtp);

    let mut sent = BTreeMap::new();
    for (number, way) in Way::ALL.into_iter().enumerate() {
        let generated = corpus::generated(if way.submits() { HUGE_SUBMITTED } else { HUGE });
        let specimens: Vec<&Specimen> = shipped.iter().chain(&generated).collect();
        send(way, &cluster, u64::try_from(number).unwrap() % 3 + 1, &specimens, &mut sent);
    }
    let missing = |stored: &HashMap<String, Vec<u8>>, cyrus: bool| {
        sent.iter()
            .filter(|(id, (way, ..))| way.to_cyrus() == cyrus && !stored.contains_key(*id))
            .count()
    };
    let (stored, dumped) = (
        wait_for("all mail in Cyrus", Duration::from_secs(180), || {
            Some(cyrus.messages()).filter(|stored| missing(stored, true) == 0)
        }),
        wait_for("all mail in smtp-sink", Duration::from_secs(180), || {
            // smtp-sink may still be writing the file, so check its length.
            let dumped = postfix.messages();
            let whole = |(id, (way, _, content)): (&String, &(Way, String, Vec<u8>))| {
                way.to_cyrus() || dumped.get(id).is_some_and(|dump| dump.len() >= content.len())
            };
            sent.iter().all(whole).then_some(dumped)
        }),
    );

    let mut faults = Vec::new();
    let mut separated = 0;
    for (id, (way, name, content)) in &sent {
        let arrived = if way.to_cyrus() { &stored[id] } else { &dumped[id] };
        match corpus::compare(&way.expected(content), arrived) {
            Ok(Likeness::Same) => {}
            Ok(Likeness::Separated) => separated += 1,
            Err(difference) => faults.push(format!("{way:?}, {name}: {difference}")),
        }
    }
    println!(
        "{} messages from packages and {} made here, {} deliveries compared, {separated} of them got the empty line \
         that their header lacked",
        shipped.len(),
        corpus::generated(1).len(),
        sent.len()
    );
    assert!(faults.is_empty(), "{} of {} differ:\n{}", faults.len(), sent.len(), faults.join("\n"));
}

/// Sends all messages over one connection. Records the sent content by id.
fn send(
    way: Way,
    cluster: &Cluster,
    node: u64,
    specimens: &[&Specimen],
    sent: &mut BTreeMap<String, (Way, String, Vec<u8>)>,
) {
    let mut client = way.connect(cluster, node);
    for (number, specimen) in specimens.iter().enumerate() {
        let id = format!("{way:?}-{number}");
        let mut content = corpus::with_id(specimen, &id);
        if way.submits() {
            // The submission service removes the client's `Sender` field, because it determines the
            // submitter itself (RFC 6409 §8.1).
            content = corpus::without_field(&content, "Sender");
        }
        let reply = client
            .send(way.sender(), &[way.recipient()], &content)
            .unwrap_or_else(|error| panic!("{way:?}, {}: {error:?}", specimen.name));
        assert_eq!(reply.code, 250, "{way:?}, {}: {reply:?}", specimen.name);
        sent.insert(id, (way, specimen.name.clone(), content));
    }
    client.quit();
}
