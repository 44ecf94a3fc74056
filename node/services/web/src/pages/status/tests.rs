use ppsw_base::UnixMs;
use ppsw_control::{MailRates, flow};
use ppsw_proto::control::{
    AgeSummary, BusySender, BusySenders, CertificateInfo, DiskSpace, DomainSummary, Drain,
    DrainProgress, GroupStatus, Member, NodeReport, NodeStatus, OperateRequest, QueueSummary, Shed,
    Shedding, StandingRule, StatusReply, TablesReport, drain_progress::Phase,
};

use super::{nodes::PAGE_NODES_MAX, queue::PAGE_DESTINATIONS_MAX, *};

const NOW: u64 = 1_795_944_269_000;
const HOUR: u64 = 3_600_000;

/// Renders a view with its verdict.
fn render(reasons: &[String], view: &ClusterView, refreshes: bool) -> String {
    let mut judged = view.clone();
    judged.status.flow = Some(flow::verdict(&flow::Facts {
        status: &view.status,
        standing: &view.standing,
        last_heard: &<_>::default(),
        awaits_users: false,
        now: view.taken,
        zone: &jiff::tz::TimeZone::UTC,
    }));
    super::render(reasons, &judged, refreshes)
}

fn node(id: u64, not_ready: &[&str]) -> NodeStatus {
    NodeStatus {
        member: Some(Member { id, name: format!("relay{id}"), started: true, ..Member::default() }),
        state: "up".to_owned(),
        report: Some(NodeReport {
            node: id,
            version: "0.1.0".to_owned(),
            not_ready: not_ready.iter().map(|reason| (*reason).to_owned()).collect(),
            started_ms: NOW - 2 * HOUR,
            tables: Some(TablesReport { version: 4, generation: 7, ..TablesReport::default() }),
            flow: Some(<_>::default()),
            ..NodeReport::default()
        }),
        ..NodeStatus::default()
    }
}

fn group(id: u32, leader: u64) -> GroupStatus {
    GroupStatus { id, leader, voters: vec![1, 2, 3], term: 12, ..GroupStatus::default() }
}

fn domain(name: &str, recipients: u64) -> DomainSummary {
    let oldest_ms = NOW - 90 * 60_000;
    DomainSummary { domain: name.to_owned(), recipients, deferred: 1, oldest_ms, ..<_>::default() }
}

fn view() -> ClusterView {
    ClusterView {
        taken: UnixMs(NOW),
        traffic: Vec::new(),
        status: StatusReply {
            cluster: "cam".to_owned(),
            asked: 2,
            nodes: vec![node(1, &[]), node(2, &[]), node(3, &[])],
            partitions: vec![group(1, 1), group(2, 2), group(3, 3)],
            control: Some(group(0, 1)),
            ..StatusReply::default()
        },
        queue: QueueSummary {
            messages: 1_131,
            ages: vec![
                AgeSummary { from_ms: 0, messages: 131 },
                AgeSummary { from_ms: HOUR, messages: 1_000 },
            ],
            ..QueueSummary::default()
        },
        rates: None,
        standing: Vec::new(),
        version: 4,
        generation: 7,
    }
}

#[test]
fn healthy_cluster_is_shown_as_such() {
    let page = render(&[], &view(), true);
    assert!(
        page.contains(r#"class="health healthy"><strong>Mail is flowing.</strong></div>"#),
        "{page}"
    );
    assert!(page.contains("node 2 (relay2)") && page.contains("2026-11-29 09:24:29 UTC"), "{page}");
    assert!(page.contains("partition 1; control group"), "{page}");
    assert!(page.contains("version 4, generation 7") && !page.contains("behind"), "{page}");
    assert!(page.contains("1\u{202f}131") && page.contains("2\u{a0}h\u{a0}00\u{a0}min"), "{page}");
    assert!(page.contains("less than 1 h") && page.contains("1 h or more"), "{page}");
    assert!(page.contains(r#"<rect width="131" "#), "{page}");
    assert!(page.contains("Node 2 accepts new connections."), "{page}");
    // Nothing that its Content-Security-Policy forbids.
    assert!(!page.contains("<script") && !page.contains("style=") && !page.contains("src="));
}

#[test]
fn problems_are_sorted_by_severity() {
    let mut view = view();
    view.status.nodes[0].drain =
        Some(Drain { node: 1, since_ms: NOW - 60_000, by: "admin".to_owned() });
    view.status.nodes[0].state = "drained".to_owned();
    let report = view.status.nodes[0].report.as_mut().unwrap();
    report.drain = Some(DrainProgress { phase: Phase::Safe.into(), ..DrainProgress::default() });
    report.shedding = Some(Shedding { signal: "queue".to_owned(), percent: 40 });
    view.status.nodes[1].report.as_mut().unwrap().tables.as_mut().unwrap().generation = 6;
    view.status.nodes[2].state = "down".to_owned();
    view.status.nodes[2].report = None;
    view.queue.silent = vec![2, 3];
    view.status.partitions[2].leader = 0;
    view.standing = vec![
        StandingRule {
            shed: Some(Shed { personality: "mx".to_owned(), percent: 50 }),
            until_ms: NOW + HOUR,
            reason: "bo@secret.example asked".to_owned(),
            ..StandingRule::default()
        },
        StandingRule {
            destination: "slow.example".to_owned(),
            until_ms: NOW + HOUR,
            ..StandingRule::default()
        },
        StandingRule {
            order: Some(OperateRequest { to: "bo@secret.example".to_owned(), ..<_>::default() }),
            ..StandingRule::default()
        },
    ];
    let page = render(&["this node is drained".to_owned()], &view, true);
    let at = |text: &str| page.find(text).unwrap_or_else(|| panic!("{text} is not in {page}"));
    assert!(at("stops all of it") < at("node 3 is down"));
    assert!(at("node 3 is down") < at("node 1 has been drained since 09:23 UTC"));
    at("partition 3 has no leader at the moment");
    at("Node 2 did not report its queue");
    at(r#"health critical"><strong>No mail"#);
    at("drain requested 1\u{a0}min ago");
    at("do not stop it: ");
    assert!(!page.contains("safe to stop"), "node 3 is down: {page}");
    at("sheds 40 % of the sessions of mx (queue)");
    at("behind: version 4, generation 7 is active");
    at("50 % of the sessions of <bdi>mx</bdi>");
    at("deliveries to <bdi>slow.example</bdi>");
    at("1 standing rule for messages");
    at("accepts no new connections: this node is drained.");
    assert!(!page.contains("secret.example"), "no reason and no address is shown: {page}");
}

#[test]
fn totals_are_complete_once_a_silent_node_has_lost_its_partition() {
    let mut view = view();
    view.queue.silent = vec![3];
    assert!(render(&[], &view, true).contains("the totals exclude it"));
    view.status.partitions[2].leader = 1;
    assert!(!render(&[], &view, true).contains("the totals exclude it"));
}

#[test]
fn destinations_say_why_mail_waits() {
    let mut view = view();
    // Older nodes do not report these.
    view.queue.domains = vec![domain("old.example", 9)];
    let page = render(&[], &view, true);
    assert!(page.contains(r#"data-label="next retry">–</td><td class="why">–</td>"#), "{page}");
    assert!(page.contains(r#"data-label="free disk"><div>–</div>"#), "{page}");
    assert!(page.contains("Rates appear when the page refreshes."), "{page}");
    let (over, accepted, delivered) = (Duration::from_secs(60), 12.4, 0.24);
    view.rates = Some(MailRates { over, accepted, delivered });
    view.queue.bounces = 8;
    view.queue.domains = vec![DomainSummary {
        bounces: 7,
        next_retry_ms: NOW + 12 * 60_000,
        last_error: "451 <b>later</b>\u{202e}".to_owned(),
        ..domain("slow.example", 9)
    }];
    let report = view.status.nodes[0].report.as_mut().unwrap();
    report.disk = Some(DiskSpace { free_bytes: 3 << 30, low: true });
    let page = render(&[], &view, true);
    for text in [
        "in\u{a0}12\u{a0}min</td><td class=\"why\"><bdi>451 &lt;b&gt;later&lt;/b&gt;\\u{202e}</bdi>",
        "undeliverable bounces: 7",
        "Undeliverable bounces: 8.",
        "accepted/s</dt><dd id=\"accepted\">12</dd>",
        "delivered/s</dt><dd id=\"delivered\">0.2</dd>",
        "over the last 1\u{a0}min.",
        "3.0 GiB <span class=\"chip warn\">low</span>",
    ] {
        assert!(page.contains(text), "{text} is not in {page}");
    }
}

#[test]
fn many_deferred_messages_are_noted_without_an_alarm() {
    let warned = |deferred, messages, old| {
        let mut view = view();
        let (new, day) = (messages - old, 24 * HOUR);
        let ages = [(0, new), (day, old)];
        view.queue = QueueSummary {
            deferred: Some(deferred),
            messages,
            ages: ages.map(|(from_ms, messages)| AgeSummary { from_ms, messages }).into(),
            ..QueueSummary::default()
        };
        let page = render(&[], &view, true);
        let warned = page.contains(" messages are deferred.");
        assert!(page.contains("Mail is flowing."), "{page}");
        warned
    };
    assert!(warned(3_307, 3_307, 0) && warned(3_307, 3_307, 3_307));
    assert!(!warned(100, 100, 0) && warned(101, 101, 0), "a few always wait");
    assert!(!warned(900, 900, 500) && warned(900, 900, 400), "they have collected for days");
    assert!(!warned(900, 100_000, 0) && warned(3_307, 100_000, 0), "a newsletter");
}

#[test]
fn certificates_that_expire_first_are_shown() {
    let info = |kind: &str, name: &str, days: u64| CertificateInfo {
        kind: kind.to_owned(),
        name: name.to_owned(),
        expires_ms: NOW + days * 24 * HOUR,
        problem: String::new(),
    };
    let mut view = view();
    let report = |view: &mut ClusterView, node: usize, info| {
        view.status.nodes[node].report.as_mut().unwrap().certificates.push(info);
    };
    report(&mut view, 0, info("node", "node-1", 300));
    view.status.certificates = vec![info("ca", "x", 3_000), info("credential", "anna", 299)];
    let page = render(&[], &view, true);
    let first = "Next to expire: the credential of an operator, in 299 days.";
    assert!(page.contains(first) && page.contains("healthy"), "{page}");
    view.status.certificates[1] = info("credential", "anna", 20);
    report(&mut view, 0, info("smtp", "mx.example", 5));
    report(&mut view, 2, info("smtp", "mx.example", 5));
    let page = render(&[], &view, true);
    let lines = "<li>the certificate of mx.example expires in 5 days (nodes 1, 3)</li>\
                 <li>the credential of an operator expires in 20 days</li>";
    assert!(page.contains(lines), "{page}");
    assert!(page.contains("Mail is flowing, but the certificate of mx.example expires"), "{page}");
    assert!(!page.contains("anna"), "{page}");
}

#[test]
fn busiest_senders_are_shown_without_their_addresses() {
    let sender = |name: &str, recipients| BusySender { name: name.to_owned(), recipients };
    let mut view = view();
    assert!(render(&[], &view, true).contains("No mail in the last hour."));
    view.status.busy = Some(BusySenders {
        users: vec![sender("anna@home.example", 2_000), sender("<b>", 1)],
        senders: vec![sender("x@a.example", 7), sender("y@b.example", 6), sender("z@b.example", 5)],
        clients: vec![sender("192.0.2.7", 9)],
    });
    let page = render(&[], &view, true);
    for row in [
        "<td>user</td><td><bdi>anna</bdi></td><td class=\"n\">2\u{202f}000</td>",
        "<td><bdi>b.example</bdi></td><td class=\"n\">11</td>",
        "<td>client</td><td><bdi>192.0.2.7</bdi></td>",
    ] {
        assert!(page.contains(row), "{row}: {page}");
    }
    assert!(!page.contains("anna@"), "{page}");
    assert!(!page.contains("home.example") && !page.contains("<b>"), "{page}");
}

#[test]
fn unknown_partitions_are_not_shown_as_empty() {
    let page = render(&[], &view(), true);
    assert!(page.contains("The queue is empty.") && !page.contains("unconfirmed"), "{page}");
    let mut view = view();
    for node in &mut view.status.nodes[..2] {
        (node.state, node.report) = ("down".to_owned(), None);
    }
    (view.status.control.as_mut().unwrap().leader, view.status.partitions[1].leader) = (0, 0);
    view.queue.unconfirmed = 31;
    let page = render(&[], &view, true);
    for text in [
        "<li>the control group has no majority: nodes 1, 2 are down<p>",
        "partition 2 has no majority: nodes 1, 2 are down",
        "31 of these messages are unconfirmed, and there may be more",
        "Unknown.",
    ] {
        assert!(page.contains(text), "{text} is not in {page}");
    }
    assert!(!page.contains("The queue is empty."), "{page}");
}

#[test]
fn names_are_escaped_and_lists_truncated() {
    let mut view = view();
    view.queue.domains = vec![domain("<script>alert(1)</script>\u{202e}.example", 900)];
    for number in 0..30 {
        view.queue.domains.push(domain(&format!("d{number}.example"), 10));
    }
    view.queue.domains.push(domain("*", 5));
    for id in 4..100 {
        view.status.nodes.push(node(id, &["<b>"; 20]));
        view.status.partitions.push(group(u32::try_from(id).unwrap(), 1));
    }
    // Such a rule can no longer be created, but one may still be stored.
    let destination = "<img src=x onerror=alert(1)>".to_owned();
    view.standing = vec![StandingRule { destination, until_ms: NOW + HOUR, ..<_>::default() }];
    let page = render(&[], &view, true);
    assert!(page.contains("deliveries to <bdi>&lt;img src=x onerror=alert(1)&gt;</bdi>"), "{page}");
    assert!(page.contains("&lt;script&gt;alert(1)&lt;/script&gt;\\u{202e}.example"), "{page}");
    assert!(!page.contains("<script") && !page.contains("<b>"), "{page}");
    let rows = page.matches("<td class=\"name\">").count();
    assert_eq!(rows, PAGE_DESTINATIONS_MAX);
    // 31 domains, of which 20 are shown. The recipients include those counted as `*`.
    assert!(page.contains("and 115 recipients in more than 11 other domains"), "{page}");
    assert_eq!(page.matches("<tr id=\"node-").count(), PAGE_NODES_MAX);
    assert!(page.contains("and 49 more") && page.contains("and 12 more"), "{page}");
    assert!(page.len() < 200_000, "{} bytes", page.len());
}

#[test]
fn refreshing_can_be_stopped() {
    let (running, paused) = (render(&[], &view(), true), render(&[], &view(), false));
    assert!(running.contains(r#"<a href="?refresh=off">Stop refreshing"#), "{running}");
    assert!(paused.contains("Refresh every 10 s") && !running.contains("http-equiv"), "{paused}");
}
