//! smtp-sink with a fault at each command: which messages wait, which fail, and which arrive after
//! the server is repaired.

use std::{collections::BTreeMap, net::SocketAddr};

use ppsw_tests::{
    client::Client,
    cluster::{Cluster, PATIENCE},
    hops::{address, lead, queue, retry, wait_for_queue},
    sink::{ID_FIELD, field},
    stores::PostfixSink,
    wait_for,
};

use super::{client, expect_failure, message, send};

/// The result for a message if the server has a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    /// The message waits, or goes to another host if there is one. The last error contains this
    /// text.
    Waits(&'static str),
    /// The message waits even if there is another host, because this one may have accepted it.
    WaitsHere(&'static str),
    /// The message fails with this text.
    Fails(&'static str),
    /// The message is delivered in spite of the fault.
    Taken,
}
use Fate::{Fails, Taken, Waits, WaitsHere};

/// Options of smtp-sink(1), number of lines in the message, and the result. `-Q`: 421; `-q`: closes
/// the connection; `-r`: 4xx; `-f`: 5xx; `-A`: 5xx during the data; `-W` and `-w`: delays the reply
/// by this many seconds; `-H`: delays reading the data.
type Fault = (&'static str, &'static str, usize, Fate);

/// After a 421, or a temporary refusal of the session, messages are tried again within seconds.
const THROTTLING: [Fault; 8] = [
    ("-r", "CONNECT", FEW, Waits("after initial connection: 450 4.3.0 Error: command failed")),
    ("-r", "EHLO", FEW, Waits("after EHLO: 450 4.3.0 Error: command failed")),
    ("-Q", "CONNECT", FEW, Waits("after initial connection: 421 4.0.0 Server closing connection")),
    ("-Q", "EHLO", FEW, Waits("after EHLO: 421 4.0.0 Server closing connection")),
    ("-Q", "MAIL", FEW, Waits("after MAIL: 421 4.0.0 Server closing connection")),
    ("-Q", "RCPT", FEW, Waits("after RCPT: 421 4.0.0 Server closing connection")),
    ("-Q", "DATA", FEW, Waits("after DATA: 421 4.0.0 Server closing connection")),
    ("-Q", ".", FEW, Waits("after end of data: 421 4.0.0 Server closing connection")),
];

/// After these faults, messages wait for their retry schedule.
const FAULTS: [Fault; 26] = [
    ("-q", "CONNECT", FEW, Waits("remote host closed the connection after initial connection")),
    ("-q", "EHLO", FEW, Waits("remote host closed the connection after EHLO")),
    ("-q", "MAIL", FEW, Waits(" after MAIL")),
    ("-q", "RCPT", FEW, Waits(" after RCPT")),
    ("-q", "DATA", FEW, Waits(" after DATA")),
    ("-q", ".", FEW, WaitsHere("remote host closed the connection after end of data")),
    ("-r", "MAIL", FEW, Waits("after MAIL: 450 4.3.0 Error: command failed")),
    ("-r", "RCPT", FEW, Waits("after RCPT TO:<{to}>: 450 4.3.0 Error: command failed")),
    ("-r", "DATA", FEW, Waits("after DATA: 450 4.3.0 Error: command failed")),
    ("-r", ".", FEW, Waits("after end of data: 450 4.3.0 Error: command failed")),
    // At this point, the server refuses the client and not the message.
    ("-f", "CONNECT", FEW, Waits("after initial connection: 500 5.3.0 Error: command failed")),
    ("-f", "EHLO", FEW, Taken),
    ("-f", "EHLO,HELO", FEW, Waits("after HELO: 500 5.3.0 Error: command failed")),
    ("-f", "MAIL", FEW, Fails("after MAIL: 500 5.3.0 Error: command failed")),
    ("-f", "RCPT", FEW, Fails("after RCPT TO:<{to}>: 500 5.3.0 Error: command failed")),
    ("-f", "DATA", FEW, Fails("after DATA: 500 5.3.0 Error: command failed")),
    ("-f", ".", FEW, Fails("after end of data: 500 5.3.0 Error: command failed")),
    ("-A", "0", MANY, Fails("550 This violates SMTP")),
    ("-w", "2", FEW, Taken),
    // The test kills these servers before the delay is over.
    ("-W", "CONNECT:90", FEW, Waits(" after initial connection")),
    ("-W", "EHLO:90", FEW, Waits(" after EHLO")),
    ("-W", "MAIL:90", FEW, Waits(" after MAIL")),
    ("-W", "RCPT:90", FEW, Waits(" after RCPT")),
    ("-W", "DATA:90", FEW, Waits(" after DATA")),
    ("-W", ".:90", FEW, WaitsHere(" after end of data")),
    ("-H", "90", MANY, Waits(" after DATA")),
];
/// Lines of a message that fits into every buffer.
const FEW: usize = 3;
/// Lines of a message that fits into no buffer.
const MANY: usize = 100_000;

/// smtp-sink logs this for each connection.
const CONNECTED: &str = ": connect (";

/// A fault with its server and domains.
struct Case {
    number: u8,
    option: &'static str,
    command: &'static str,
    lines: usize,
    fate: Fate,
    at: SocketAddr,
    sink: PostfixSink,
}

impl Case {
    /// `alone`: use the domain whose only server is this one. The other domain has a second server.
    fn recipients(&self, alone: bool) -> [String; 2] {
        let kind = if alone { "alone" } else { "two" };
        ["a", "b"].map(|user| format!("{user}@{kind}{}.example.org", self.number))
    }

    fn id(&self, alone: bool) -> String {
        format!("{}-{}", if alone { "alone" } else { "two" }, self.number)
    }

    /// Whether the server does not answer while it runs.
    fn stalls(&self) -> bool {
        ["-W", "-H"].contains(&self.option)
    }

    /// The last log entry of the server before it stalls.
    fn last_word(&self) -> String {
        match self.command.split(':').next().unwrap() {
            "CONNECT" => CONNECTED.to_owned(),
            "90" => ": DATA".to_owned(),
            command => format!(": {command}"),
        }
    }

    fn send(&self, client: &mut Client, alone: bool) {
        let [a, b] = self.recipients(alone);
        send(client, &[&a, &b], &message(&self.id(alone), self.lines));
    }
}

/// How often each message arrived, by id.
fn counts<'a>(sinks: impl Iterator<Item = &'a PostfixSink>) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for dumped in sinks.flat_map(PostfixSink::dumped) {
        if let Some(id) = field(&dumped.content, ID_FIELD) {
            *counts.entry(id).or_default() += 1;
        }
    }
    counts
}

fn start(faults: &[Fault]) -> (Cluster, Vec<Case>, PostfixSink) {
    let cluster = Cluster::start();
    let port = cluster.file.sink.smtp.port();
    let other = address(2, 1, port);
    let mut domains = Vec::new();
    let cases = faults.iter().zip(1..).map(|(&(option, command, lines, fate), number)| {
        let at = address(1, number, port);
        domains.push((format!("alone{number}"), vec![at.ip()]));
        domains.push((format!("two{number}"), vec![at.ip(), other.ip()]));
        // smtp-sink gets confused if it receives commands while it delays a reply. Without
        // PIPELINING, this cannot happen.
        let options: &[&str] = if option.eq_ignore_ascii_case("-w") { &["-p"] } else { &[] };
        let sink = PostfixSink::start_with(at, &[&[option, command], options].concat());
        Case { number, option, command, lines, fate, at, sink }
    });
    let cases = cases.collect();
    lead(&cluster, &domains);
    (cluster, cases, PostfixSink::start(other))
}

#[test]
#[ignore = "needs root, Postfix and Python"]
fn faulty_servers_cause_neither_loss_nor_duplicates() {
    let (cluster, mut cases, other) = start(&FAULTS);
    let mut client = client(&cluster);
    one_server(&cluster, &mut client, &mut cases);
    another_server(&cluster, &mut client, &cases, &other);
    repaired(&cluster, cases, &other);
    client.quit();
}

#[test]
#[ignore = "needs root, Postfix and Python"]
fn servers_that_reply_421_cause_neither_loss_nor_duplicates() {
    let (cluster, cases, other) = start(&THROTTLING);
    let mut client = client(&cluster);
    // The domains with a second server come first, while no destination has been slowed down.
    for case in &cases {
        case.send(&mut client, false);
    }
    wait_for_queue(&cluster, &waiting(&cases, false));
    let passed_on = cases.iter().filter(|case| matches!(case.fate, Waits(_)));
    assert_eq!(counts([&other].into_iter()), passed_on.map(|case| (case.id(false), 1)).collect());

    for case in &cases {
        case.send(&mut client, true);
    }
    client.quit();
    for case in &cases {
        let (Waits(why) | WaitsHere(why)) = case.fate else { unreachable!() };
        let [to, _] = case.recipients(true);
        wait_for(&format!("{why:?} for {to}"), PATIENCE, || {
            queue(&cluster)
                .into_iter()
                .find(|one| one.address == to && one.last_error.contains(why))
        });
    }

    let expected =
        cases.iter().flat_map(|case| [(case.id(true), 1), (case.id(false), 1)]).collect();
    let addresses: Vec<SocketAddr> = cases.iter().map(|case| case.at).collect();
    drop(cases);
    let healthy: Vec<PostfixSink> = addresses.into_iter().map(PostfixSink::start).collect();
    // An attempt may have begun while the servers were being replaced.
    wait_for("an empty queue", PATIENCE, || {
        retry(&cluster);
        queue(&cluster).is_empty().then_some(())
    });
    assert_eq!(counts(healthy.iter().chain([&other])), expected);
}

/// The recipients of all messages that must wait, in the order of the cases.
fn waiting(cases: &[Case], alone: bool) -> Vec<String> {
    let wait = |case: &&Case| match case.fate {
        Waits(_) => alone,
        WaitsHere(_) => alone || !case.stalls(),
        Fails(_) | Taken => false,
    };
    cases.iter().filter(wait).flat_map(|case| case.recipients(alone)).collect()
}

/// Tests domains with a single server.
fn one_server(cluster: &Cluster, client: &mut Client, cases: &mut [Case]) {
    for case in cases.iter() {
        case.send(client, true);
    }
    // Wait until each stalling server has received the command that it does not answer. Then kill
    // it.
    for case in cases.iter_mut().filter(|case| case.stalls()) {
        let word = case.last_word();
        wait_for(&format!("{word:?} at {}", case.id(true)), PATIENCE, || {
            case.sink.log().contains(&word).then_some(())
        });
        let waits = queue(cluster).into_iter().find(|one| one.address == case.recipients(true)[0]);
        assert_eq!(waits.unwrap().last_error, "", "{}", case.id(true));
        case.sink.kill();
    }
    let waiting = wait_for_queue(cluster, &waiting(cases, true));
    for case in cases.iter() {
        for (number, to) in case.recipients(true).into_iter().enumerate() {
            let found = waiting.iter().find(|one| one.address == to);
            match case.fate {
                Waits(why) | WaitsHere(why) => {
                    let found = found.unwrap();
                    if number == 0 {
                        println!("{} {}: {}", case.option, case.command, found.last_error);
                    }
                    assert!(found.last_error.contains(&why.replace("{to}", &to)), "{found:?}");
                    assert_eq!(found.attempts, 1, "{found:?}");
                }
                Fails(why) => {
                    let status = if case.option == "-A" { "5.0.0" } else { "5.3.0" };
                    expect_failure(cluster, &to, status, &why.replace("{to}", &to));
                }
                Taken => {}
            }
        }
        // Further connections are probes of a host that is down.
        let transactions = case.sink.log().matches(": MAIL FROM").count();
        assert!(transactions <= 1, "{}:\n{}", case.id(true), case.sink.log());
    }
}

/// Tests domains with a second server. It gets the messages that the first server cannot have
/// accepted. A permanent refusal is final, so the second server does not get those.
fn another_server(cluster: &Cluster, client: &mut Client, cases: &[Case], other: &PostfixSink) {
    // Matches no message, but makes the nodes use failed hosts again at once.
    cluster.ctl_json(&["queue", "retry", "--domain", "nowhere.example.org"]);
    let begun = cases.iter().filter(|case| !case.stalls());
    for case in begun.clone() {
        case.send(client, false);
    }
    let expected = [waiting(cases, true), waiting(cases, false)].concat();
    wait_for_queue(cluster, &expected);
    for case in begun.clone() {
        if let Fails(why) = case.fate {
            let to = &case.recipients(false)[0];
            let status = if case.option == "-A" { "5.0.0" } else { "5.3.0" };
            expect_failure(cluster, to, status, &why.replace("{to}", to));
        }
    }
    let passed_on = begun.filter(|case| matches!(case.fate, Waits(_)));
    let expected: BTreeMap<String, usize> = passed_on.map(|case| (case.id(false), 1)).collect();
    assert_eq!(counts([other].into_iter()), expected);
    println!("{} messages were taken by the second server", expected.len());
    let taken = cases.iter().filter(|case| case.fate == Taken);
    let ids = taken.clone().flat_map(|case| [(case.id(true), 1), (case.id(false), 1)]);
    assert_eq!(counts(taken.clone().map(|case| &case.sink)), ids.collect());
    // A server that refuses EHLO gets HELO.
    let by_helo = taken.filter(|case| case.option == "-f").flat_map(|case| case.sink.dumped());
    assert_eq!(by_helo.map(|dumped| dumped.protocol).collect::<Vec<_>>(), ["SMTP", "SMTP"]);
}

/// Replaces the faulty servers by working ones. All waiting messages must arrive once.
fn repaired(cluster: &Cluster, cases: Vec<Case>, other: &PostfixSink) {
    let mut expected = BTreeMap::new();
    for case in &cases {
        if matches!(case.fate, Waits(_) | WaitsHere(_)) {
            expected.insert(case.id(true), 1);
        }
        if matches!(case.fate, WaitsHere(_)) && !case.stalls() {
            expected.insert(case.id(false), 1);
        }
    }
    let before = counts([other].into_iter());
    let addresses: Vec<SocketAddr> = cases.iter().map(|case| case.at).collect();
    drop(cases);
    let healthy: Vec<PostfixSink> = addresses.into_iter().map(PostfixSink::start).collect();
    retry(cluster);
    wait_for_queue(cluster, &[]);
    assert_eq!(counts(healthy.iter()), expected);
    // The second server gets nothing while the first one works.
    assert_eq!(counts([other].into_iter()), before);
    println!("{} messages arrived when the servers were mended, each once", expected.len());
}

/// A 5xx reply counts, however much of the message was sent before it arrived.
#[test]
#[ignore = "needs root, Postfix and Python"]
fn refusal_during_the_data_is_final() {
    let cluster = Cluster::start();
    let at = address(1, 100, cluster.file.sink.smtp.port());
    lead(&cluster, &[("refusing".to_owned(), vec![at.ip()])]);
    let sink = PostfixSink::start_with(at, &["-A", "0"]);
    let mut client = client(&cluster);
    // The sizes range from messages that fit into every buffer to ones that fit into none.
    let recipients: Vec<String> =
        (1..=40).map(|number| format!("user{number}@refusing.example.org")).collect();
    for (recipient, number) in recipients.iter().zip(1..) {
        send(&mut client, &[recipient], &message(recipient, number * 500));
    }
    client.quit();
    wait_for_queue(&cluster, &[]);
    for recipient in &recipients {
        expect_failure(&cluster, recipient, "5.0.0", "550 This violates SMTP");
    }
    drop(sink);
}

/// Earlier versions gave up after 30 s, and the next leader sent the message again.
#[test]
fn commands_tell_of_a_missing_answer_to_the_final_dot_and_a_drain_waits_for_it() {
    let (cluster, cases, _other) = start(&[("-W", ".:45", FEW, Taken)]);
    let case = &cases[0];
    case.send(&mut client(&cluster), true);
    wait_for("the final dot", PATIENCE, || case.sink.log().contains(": .").then_some(()));

    let (_, said) = cluster.ctl(&["suspend", "alone1.example.org", "--reason", "a test"]);
    assert!(
        said.contains("1 transaction had already sent") && !said.contains("confirms"),
        "{said}"
    );
    cluster.ctl_json(&["resume", "alone1.example.org"]);
    assert_eq!(cluster.ctl_json(&["queue", "hold", "--all"])["under_way"], 1);
    cluster.ctl_json(&["queue", "release", "--all"]);

    let listed = cluster.ctl_json(&["queue", "list"]);
    let id = listed[0]["id"].as_str().unwrap();
    let node = listed[0]["node"].to_string();
    let (code, said) = cluster.ctl(&["drain", &node, "--timeout", "8s"]);
    assert!(code != 0 && said.contains(&format!("may arrive twice: {id}")), "{said}");
    // A node that stalls is not idle, although the others lead all partitions by now.
    cluster.stop_node(node.parse().unwrap());
    let (code, said) = cluster.ctl(&["drain", &node, "--timeout", "8s"]);
    cluster.continue_node(node.parse().unwrap());
    assert!(code != 0 && !said.contains("safe to stop"), "{said}");
    let (code, said) = cluster.ctl(&["drain", &node]);
    assert!(code == 0 && said.contains("safe to stop"), "{said}");
    assert!(queue(&cluster).is_empty());
    assert_eq!(case.sink.log().matches(": DATA").count(), 1);
}
