use std::collections::BTreeMap;

use jiff::tz::TimeZone;
use ppsw_base::UnixMs;
use ppsw_interface::flow::counts::{Counts, Fate, Trouble, Weight};
use ppsw_proto::control::{self as pb, FlowStep, flow_verdict::Level};

use super::*;

const MINUTE: u64 = 60_000;
/// 02:19 UTC.
const NOW: u64 = (20_000 * 24 * 60 + 139) * MINUTE;

const STORE: (FlowStep, &str) = (FlowStep::Store, "store");
const OUTBOUND: (FlowStep, &str) = (FlowStep::Outbound, "");
const INTERNET: (FlowStep, &str) = (FlowStep::Accept, "the Internet");
const BOUNCED: (Fate, Weight) = (Fate::Lost, Weight::Good);
const WAITING: (Fate, Weight) = (Fate::Queued, Weight::Good);

struct Cluster {
    status: pb::StatusReply,
    standing: Vec<pb::StandingRule>,
}

impl Cluster {
    fn new() -> Self {
        let flow = pb::FlowReport { readiness_age_ms: 60 * MINUTE, ..Default::default() };
        let node = |id| pb::NodeStatus {
            member: Some(pb::Member {
                id,
                host_name: format!("ppsw-{id}"),
                started: true,
                ..Default::default()
            }),
            state: "up".to_owned(),
            report: Some(pb::NodeReport {
                node: id,
                flow: Some(flow.clone()),
                ..Default::default()
            }),
            ..Default::default()
        };
        let group =
            |id| pb::GroupStatus { id, leader: 1, voters: vec![1, 2, 3], ..Default::default() };
        let status = pb::StatusReply {
            asked: 1,
            nodes: (1..=3).map(node).collect(),
            partitions: (1..=3).map(group).collect(),
            control: Some(group(0)),
            ..Default::default()
        };
        Self { status, standing: Vec::new() }
    }

    fn report(&mut self, node: usize) -> &mut pb::NodeReport {
        self.status.nodes[node - 1].report.as_mut().unwrap()
    }

    fn flow(&mut self, node: usize) -> &mut pb::FlowReport {
        self.report(node).flow.as_mut().unwrap()
    }

    /// Lets a step fail since 02:14, as a node of 0.5.0 reports it.
    fn fail(&mut self, node: usize, step: FlowStep, name: &str) -> &mut pb::FailureStreak {
        let steps = &mut self.flow(node).steps;
        steps.push(pb::StepReport {
            step: step.into(),
            name: name.to_owned(),
            ..Default::default()
        });
        steps.last_mut().unwrap().failures.insert(pb::FailureStreak {
            first_age_ms: 5 * MINUTE,
            last_age_ms: MINUTE,
            is_conclusive: true,
            detail: "451 4.3.5".to_owned(),
            ..Default::default()
        })
    }

    fn count(&mut self, node: usize, (step, name): (FlowStep, &str), counts: &Counts) {
        self.flow(node).steps.push(counts.to_report(step, name, UnixMs(NOW)));
    }

    /// Lets so many different messages fail between 02:14 and 02:18.
    fn trouble(
        &mut self,
        node: usize,
        path: (FlowStep, &str),
        kind: (Fate, Weight),
        messages: u32,
    ) {
        let mut counts = Counts::default();
        for number in 0..messages {
            let at = UnixMs(NOW - if number == 0 { 5 } else { 1 } * MINUTE);
            let id = 100 * node as u32 + number;
            counts.add_trouble(&Trouble::new(kind.0, kind.1, id, at, "with 550".to_owned()));
        }
        self.count(node, path, &counts);
    }

    /// Lets so many recipients pass, the last one at 02:17.
    fn pass(&mut self, node: usize, path: (FlowStep, &str), passed: u64) {
        let succeeded = Some(UnixMs(NOW - 2 * MINUTE));
        self.count(node, path, &Counts { passed, succeeded, troubles: Vec::new() });
    }

    fn succeed(&mut self, node: usize, step: FlowStep, name: &str) {
        self.pass(node, (step, name), 1);
    }

    fn verdict(&self) -> FlowVerdict {
        verdict(&Facts {
            status: &self.status,
            standing: &self.standing,
            last_heard: &BTreeMap::from([(3, UnixMs(NOW - 5 * MINUTE))]),
            awaits_users: false,
            now: UnixMs(NOW),
            zone: &TimeZone::UTC,
        })
    }

    #[track_caller]
    fn says(&self, level: Level, sentence: &str) -> String {
        let verdict = self.verdict();
        assert_eq!((verdict.level(), verdict.sentence.as_str()), (level, sentence));
        assert_eq!(verdict.next_step.is_empty(), level == Level::Flowing);
        verdict.next_step
    }
}

#[test]
fn quiet_night_junk_and_dead_domains_are_no_problem() {
    let mut cluster = Cluster::new();
    cluster.says(Level::Flowing, "Mail is flowing.");
    for node in 1..=3 {
        cluster.fail(node, FlowStep::Accept, "the Internet").is_conclusive = false;
        cluster.fail(node, FlowStep::Outbound, "").is_conclusive = false;
        cluster.fail(node, FlowStep::Store, "restarting.example").first_age_ms = 2_000;
    }
    cluster.says(Level::Flowing, "Mail is flowing.");
}

#[test]
fn one_dead_node_differs_from_two() {
    let mut cluster = Cluster::new();
    cluster.status.nodes[2].report = None;
    cluster.says(Level::Warning, "Mail is flowing, but ppsw-3 (node 3) has been down since 02:14 UTC. One more failure would stop it.");
    cluster.status.nodes[1].report = None;
    cluster.status.partitions.iter_mut().for_each(|group| group.leader = 0);
    cluster.report(1).not_ready = vec!["partition 1 has no majority".to_owned()];
    cluster.flow(1).readiness_age_ms = MINUTE;
    cluster.says(Level::Critical, "No mail is accepted since 02:18 UTC, as far as ppsw-1 (node 1) can tell: it cannot reach ppsw-2 (node 2) and ppsw-3 (node 3).");
}

#[test]
fn unready_nodes_are_not_said_to_refuse_all_mail() {
    let mut cluster = Cluster::new();
    for node in 1..=3 {
        cluster.report(node).not_ready = vec!["drained".to_owned()];
    }
    let expected = "No node is ready for mail since 01:19 UTC (ppsw-1 (node 1): drained).";
    cluster.says(Level::Critical, expected);
}

#[test]
fn damaged_entries_count_as_missing_replicas_but_are_no_outage() {
    let mut cluster = Cluster::new();
    let text = "has a damaged entry".to_owned();
    let damaged =
        (1..=3).map(|group| pb::DamagedEntry { group, text: text.clone(), ..Default::default() });
    cluster.report(2).damaged = damaged.collect();
    assert_eq!(crate::state::Survival::of(&cluster.status).nodes, 0);
    cluster.report(3).damaged = cluster.report(2).damaged.clone();
    cluster.says(Level::Warning, "Mail is flowing, but ppsw-2 (node 2) has a damaged entry.");
}

#[test]
fn filter_is_critical_only_on_every_node() {
    let mut cluster = Cluster::new();
    cluster.fail(1, FlowStep::RequiredFilter, "clamd");
    cluster.says(
        Level::Warning,
        "Mail is flowing, but clamd has not answered on ppsw-1 (node 1) since 02:14 UTC.",
    );
    cluster.fail(2, FlowStep::RequiredFilter, "clamd");
    cluster.fail(3, FlowStep::RequiredFilter, "clamd");
    cluster.fail(1, FlowStep::Accept, "the Internet");
    cluster.succeed(1, FlowStep::Accept, "our users");
    cluster.says(
        Level::Critical,
        "No mail from the Internet is accepted since 02:14 UTC: clamd does not answer on any node.",
    );
    cluster.succeed(2, FlowStep::Accept, "the Internet");
    cluster.says(Level::Critical, "Mail that must be filtered has been delayed since 02:14 UTC: clamd does not answer on any node.");
}

#[test]
fn colour_follows_the_table_of_the_manual() {
    use Level::{Critical, Flowing, Warning};
    for (path, kind, messages, passed, expected) in [
        (STORE, BOUNCED, 18, 3, Critical),
        (STORE, BOUNCED, 3, 0, Critical),
        (STORE, BOUNCED, 2, 0, Warning),
        (STORE, BOUNCED, 8, 8, Warning),
        (STORE, BOUNCED, 8, 24, Flowing),
        (STORE, WAITING, 1, 0, Warning),
        (STORE, WAITING, 1, 100, Warning),
        (STORE, (Fate::Queued, Weight::Own), 1, 0, Critical),
        (STORE, (Fate::Queued, Weight::Own), 1, 1, Warning),
        (STORE, (Fate::Queued, Weight::Proof), 2, 1_000, Critical),
        (STORE, (Fate::Lost, Weight::Unsure), 100, 0, Warning),
        (STORE, (Fate::Lost, Weight::Unsure), 2, 0, Flowing),
        (OUTBOUND, WAITING, 24, 8, Critical),
        (OUTBOUND, WAITING, 1, 100, Flowing),
        (OUTBOUND, (Fate::Queued, Weight::NewDomain), 5, 0, Critical),
        (OUTBOUND, (Fate::Queued, Weight::NewDomain), 4, 0, Warning),
        (OUTBOUND, (Fate::Queued, Weight::NewDomain), 2, 0, Flowing),
        ((FlowStep::ForeignDomain, "far.example"), BOUNCED, 100, 0, Warning),
        (INTERNET, (Fate::Deferred, Weight::Good), 3, 0, Critical),
        (INTERNET, (Fate::Deferred, Weight::Good), 2, 0, Flowing),
        (INTERNET, (Fate::Held, Weight::Unsure), 75, 1, Warning),
        (INTERNET, (Fate::Lost, Weight::Junk), 100, 1, Flowing),
        (INTERNET, (Fate::Lost, Weight::Junk), 100, 0, Warning),
    ] {
        let mut cluster = Cluster::new();
        cluster.trouble(1, path, kind, messages);
        if passed > 0 {
            cluster.pass(1, path, passed);
        }
        let verdict = cluster.verdict();
        assert_eq!(verdict.level(), expected, "{path:?} {kind:?} {messages} {passed}: {verdict:?}");
    }
}

#[test]
fn bounces_on_several_nodes_add_up_and_outlast_a_success() {
    let mut cluster = Cluster::new();
    (1..=3).for_each(|node| cluster.trouble(node, STORE, BOUNCED, 1));
    let none = "No mail has been delivered to store since 02:14 UTC: with 550.";
    let advice = cluster.says(Level::Critical, none);
    assert!(advice.starts_with("First run `ppswctl soft-bounce"), "{advice}");

    cluster.standing.push(pb::StandingRule { soft_bounce: true, ..Default::default() });
    cluster.pass(2, STORE, 1);
    let most = "Most mail for store has not been delivered since 02:14 UTC (3 of the latest 4 \
                recipients): with 550.";
    let advice = cluster.says(Level::Critical, most);
    assert!(advice.contains("soft-bounce --end"), "{advice}");
}

#[test]
fn only_node_that_fails_is_named() {
    let mut cluster = Cluster::new();
    cluster.trouble(3, INTERNET, (Fate::Deferred, Weight::Good), 6);
    cluster.pass(1, INTERNET, 100);
    let deferring = "No mail from the Internet is accepted on ppsw-3 (node 3) since 02:14 UTC: it is \
                     deferred with 550.";
    cluster.says(Level::Warning, deferring);
    // A node that was not ready is expected to have deferred mail.
    cluster.flow(3).readiness_age_ms = 1_000;
    cluster.says(Level::Flowing, "Mail is flowing.");

    cluster.trouble(3, STORE, WAITING, 6);
    cluster.pass(1, STORE, 100);
    let stuck = "No mail has been delivered to store on ppsw-3 (node 3) since 02:14 UTC: with 550.";
    assert!(cluster.says(Level::Critical, stuck).contains("ppswctl drain"));
}

#[test]
fn every_problem_has_its_advice_and_lost_mail_comes_first() {
    let mut cluster = Cluster::new();
    cluster.status.nodes[2].report = None;
    cluster.trouble(1, (FlowStep::ForeignDomain, "far.example"), BOUNCED, 12);
    let text = crate::report::Flow::from(cluster.verdict()).to_string();
    let lines = Vec::from_iter(text.lines().map(str::trim));
    assert!(lines[0].starts_with("No mail has been delivered to far.example"), "{text}");
    assert!(lines[1].contains("soft-bounce") && lines[2].contains("(node 3)"), "{text}");
    assert!(lines[3].starts_with("Start the node"), "{text}");
}

#[test]
fn most_severe_problem_comes_first() {
    let mut cluster = Cluster::new();
    cluster.fail(1, FlowStep::TableSource, "users");
    cluster.says(
        Level::Warning,
        "Mail is flowing, but updates of the table users have been failing since 02:14 UTC.",
    );
    cluster.standing.push(pb::StandingRule {
        id: 7,
        destination: "*".to_owned(),
        since_ms: NOW,
        ..Default::default()
    });
    cluster.says(
        Level::Critical,
        "No mail has been delivered since 02:19 UTC: operator rule 7 stops all of it.",
    );
    cluster.fail(2, FlowStep::Login, "Dovecot");
    let logins = "Users have been unable to log in since 02:14 UTC: Dovecot did not answer.";
    cluster.says(Level::Critical, logins);
}

#[test]
fn standing_order_is_named_without_its_conditions() {
    let mut cluster = Cluster::new();
    let filter =
        pb::QueueFilter { sender: Some("anna@example.org".to_owned()), ..Default::default() };
    let order = pb::OperateRequest {
        filter: Some(filter),
        verb: pb::QueueVerb::Drop.into(),
        ..Default::default()
    };
    cluster.standing.push(pb::StandingRule {
        id: 7,
        order: Some(order),
        until_ms: NOW + MINUTE,
        ..Default::default()
    });
    cluster.says(
        Level::Warning,
        "Mail is flowing, but operator rule 7 drops some of it until 02:20 UTC.",
    );
}

#[test]
fn all_advice_leads_to_an_entry_of_the_runbook() {
    let runbook = include_str!("../../../docs/runbook.md");
    let code = concat!(
        include_str!("cluster.rs"),
        include_str!("services.rs"),
        include_str!("paths.rs"),
        include_str!("rules.rs")
    );
    let entries: Vec<&str> =
        code.split("runbook: \"").skip(1).filter_map(|it| it.split('"').next()).collect();
    assert!(entries.len() > 20);
    for entry in entries {
        assert!(runbook.contains(&format!("## {}\n", entry.replace('-', " "))), "{entry}");
    }
}

#[test]
fn refused_proxy_is_an_outage_only_if_it_is_the_balancer_of_all_nodes() {
    let refused = |is_balancer, is_beside_trusted| {
        let refused = pb::RefusedProxy {
            address: "192.0.2.101".to_owned(),
            listener: "192.0.2.1:3525".to_owned(),
            is_balancer,
            is_beside_trusted,
            ..Default::default()
        };
        Some(pb::EntranceReport { refused: vec![refused], ..Default::default() })
    };
    let problem = "ppsw-1 (node 1) refuses the PROXY headers that 192.0.2.101 sends to \
                   192.0.2.1:3525, because its `proxy_from` lacks that address.";
    let yellow = format!("Mail is flowing, but {problem}");
    let red = format!("Clients cannot reach any node: {problem}");
    for (nodes, entrance, level, sentence) in [
        (3, refused(false, true), Level::Flowing, "Mail is flowing."),
        (2, refused(false, false), Level::Warning, &yellow),
        (3, refused(false, false), Level::Warning, &format!("Mail may not be arriving: {problem}")),
        (3, refused(true, true), Level::Warning, &yellow),
        (2, refused(true, false), Level::Warning, &yellow),
        (3, refused(true, false), Level::Critical, &red),
    ] {
        let mut cluster = Cluster::new();
        for node in 1..=nodes {
            cluster.report(node).entrance.clone_from(&entrance);
        }
        cluster.says(level, sentence);
    }
}

#[test]
fn node_without_a_listener_is_a_problem_only_if_clients_should_reach_it() {
    let entrance = Some(pb::EntranceReport { has_no_listener: true, ..Default::default() });
    let mut cluster = Cluster::new();
    cluster.report(1).entrance.clone_from(&entrance);
    cluster.says(Level::Flowing, "Mail is flowing.");
    cluster.status.balancer = Some(pb::Balancer::default());
    cluster.says(Level::Warning, "Mail is flowing, but ppsw-1 (node 1) has no SMTP listener.");

    cluster.status.balancer = None;
    cluster.report(2).entrance.clone_from(&entrance);
    cluster.report(3).entrance = entrance;
    let outage = "Clients cannot reach any node: ppsw-1 (node 1) has no SMTP listener.";
    cluster.says(Level::Critical, outage);
}

#[test]
fn node_that_has_returned_under_a_new_number_is_not_to_be_started() {
    let mut cluster = Cluster::new();
    cluster.status.nodes[1].report = None;
    assert!(cluster.verdict().next_step.starts_with("Start the node"));

    // An older namesake has replaced nothing.
    let rename = |cluster: &mut Cluster, index: usize| {
        cluster.status.nodes[index].member.as_mut().unwrap().host_name = "ppsw-2".to_owned();
    };
    rename(&mut cluster, 0);
    assert!(cluster.verdict().next_step.starts_with("Start the node"));

    rename(&mut cluster, 2);
    let verdict = cluster.verdict();
    assert!(verdict.sentence.contains("the newer node 3 has its name"), "{verdict:?}");
    assert!(verdict.next_step.contains("ppswctl node remove"), "{verdict:?}");
}

#[test]
fn slow_link_is_in_the_first_line() {
    let mut cluster = Cluster::new();
    cluster.status.nodes[0].probe = Some(pb::ProbeReply {
        stores: true,
        unreached: vec![3],
        too_far: [(3, 900)].into(),
        ..Default::default()
    });
    let verdict = cluster.verdict();
    assert_eq!(verdict.level(), Level::Warning);
    assert!(verdict.sentence.contains("a round trip of 900 ms to node 3"), "{verdict:?}");
}

#[test]
fn note_about_a_proxy_header_says_if_anybody_could_have_sent_it() {
    for is_balancer in [false, true] {
        let refusal = pb::refused_proxy::Refusal::NoHeaderExpected.into();
        let refused = vec![pb::RefusedProxy { refusal, is_balancer, ..Default::default() }];
        let notes = entrance_notes(&pb::EntranceReport { refused, ..Default::default() });
        assert_eq!(notes[0].contains("only if that is your balancer"), !is_balancer, "{notes:?}");
    }
}
