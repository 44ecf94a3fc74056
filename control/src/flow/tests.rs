use std::collections::BTreeMap;

use jiff::tz::TimeZone;
use ppsw_base::UnixMs;
use ppsw_proto::control::{self as pb, FlowStep, flow_verdict::Level};

use super::{
    spread::{Failures, Kind},
    usual::Hours,
    *,
};

const MINUTE: u64 = 60_000;
/// 02:19 UTC.
const NOW: u64 = (20_000 * 24 * 60 + 139) * MINUTE;

struct Cluster {
    status: pb::StatusReply,
    standing: Vec<pb::StandingRule>,
    hours: Hours,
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
        Self { status, standing: Vec::new(), hours: Hours::new() }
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

    /// Lets a step fail at 02:14, with so many witnesses of each kind.
    fn fail_for(
        &mut self,
        node: usize,
        (step, name): (FlowStep, &str),
        spread: &[(Kind, u32)],
    ) -> &mut pb::FailureStreak {
        let mut witnesses = Vec::new();
        for &(kind, count) in spread {
            witnesses.extend((0..count).map(|id| (kind, 10 * node as u32 + id)));
        }
        let failures = Failures::one(UnixMs(NOW - 5 * MINUTE), "550".to_owned(), &witnesses);
        let streak = self.fail(node, step, name);
        *streak = failures.to_report(step, UnixMs(NOW));
        streak
    }

    fn succeed(&mut self, node: usize, step: FlowStep, name: &str) {
        let report = pb::StepReport {
            step: step.into(),
            name: name.to_owned(),
            success_age_ms: Some(2 * MINUTE),
            failures: None,
        };
        self.flow(node).steps.push(report);
    }

    #[track_caller]
    fn says(&self, level: Level, sentence: &str) -> String {
        let verdict = verdict(&Facts {
            status: &self.status,
            standing: &self.standing,
            last_heard: &BTreeMap::from([(3, UnixMs(NOW - 5 * MINUTE))]),
            hours: &self.hours,
            awaits_users: false,
            now: UnixMs(NOW),
            zone: &TimeZone::UTC,
        });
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
fn deferral_on_a_healthy_node_does_not_shorten_the_outage_of_another() {
    let mut cluster = Cluster::new();
    cluster
        .fail_for(1, (FlowStep::Accept, "our hosts"), &[(Kind::Victim, 3), (Kind::Message, 3)])
        .detail = "451 4.3.5".to_owned();
    let recent = cluster.fail(2, FlowStep::Accept, "our hosts");
    recent.first_age_ms = 0;
    recent.last_age_ms = 0;
    recent.is_conclusive = false;
    cluster.succeed(3, FlowStep::Accept, "our hosts");
    cluster.says(Level::Warning, "Mail is flowing, but all mail from our hosts has been deferred on ppsw-1 (node 1) since 02:14 UTC, with 451 4.3.5.");
}

#[test]
fn deferrals_without_a_known_cause_count_unless_the_node_was_not_ready() {
    let mut cluster = Cluster::new();
    cluster
        .fail_for(1, (FlowStep::Accept, "our hosts"), &[(Kind::Victim, 3), (Kind::Message, 3)])
        .detail = "451 4.3.5".to_owned();
    cluster.says(
        Level::Critical,
        "No mail from our hosts is accepted since 02:14 UTC: it is deferred with 451 4.3.5.",
    );
    cluster.succeed(2, FlowStep::Accept, "our hosts");
    cluster.says(Level::Warning, "Mail is flowing, but all mail from our hosts has been deferred on ppsw-1 (node 1) since 02:14 UTC, with 451 4.3.5.");
    cluster.flow(1).readiness_age_ms = 1_000;
    cluster.says(Level::Flowing, "Mail is flowing.");
}

#[test]
fn most_severe_problem_comes_first() {
    let mut cluster = Cluster::new();
    let waiting = cluster.fail(1, FlowStep::Store, "old.example");
    waiting.is_conclusive = false;
    waiting.is_waiting = true;
    waiting.first_age_ms = 24 * 60 * MINUTE;
    cluster.says(
        Level::Warning,
        "Mail is flowing, but 1 message has waited for old.example since 2024-10-03 02:19 UTC: 451 4.3.5.",
    );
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
    cluster.says(Level::Critical, "Users have been unable to log in since 02:14 UTC: Dovecot does not answer on ppsw-2 (node 2).");
}

#[test]
fn bounces_on_several_nodes_add_up_and_stay_yellow_until_a_delivery() {
    let mut cluster = Cluster::new();
    let spread = [(Kind::Sender, 1), (Kind::Message, 2), (Kind::Victim, 2)];
    cluster.fail_for(1, (FlowStep::Store, "store"), &spread);
    cluster.fail_for(2, (FlowStep::Store, "store"), &spread);
    cluster.says(Level::Flowing, "Mail is flowing.");
    cluster.fail_for(3, (FlowStep::Store, "store"), &spread);
    let advice =
        cluster.says(Level::Critical, "No mail has been delivered to store since 02:14 UTC: 550.");
    assert!(advice.starts_with("First run `ppswctl soft-bounce"), "{advice}");
    cluster.standing.push(pb::StandingRule { soft_bounce: true, ..Default::default() });
    let advice =
        cluster.says(Level::Critical, "No mail has been delivered to store since 02:14 UTC: 550.");
    assert!(advice.contains("soft-bounce --end"), "{advice}");
    cluster.standing.clear();
    for node in 1..=3 {
        let streak = cluster.flow(node).steps[0].failures.as_mut().unwrap();
        streak.first_age_ms = 60 * MINUTE;
        streak.last_age_ms = 60 * MINUTE;
    }
    cluster.says(
        Level::Warning,
        "Mail is flowing, but the latest mail for store has all failed since 01:19 UTC: 550.",
    );
    cluster.succeed(2, FlowStep::Store, "store");
    cluster.says(Level::Flowing, "Mail is flowing.");
}

#[test]
fn foreign_domain_counts_only_if_it_is_large_or_has_worked() {
    let mut cluster = Cluster::new();
    let spread =
        [(Kind::Sender, 3), (Kind::Message, 3), (Kind::OwnSender, 3), (Kind::OwnRecipient, 5)];
    cluster.fail_for(1, (FlowStep::ForeignDomain, "far.example"), &spread).count = 5;
    let sentence =
        "Mail is flowing, but the latest mail for far.example has all failed since 02:14 UTC: 550.";
    cluster.says(Level::Warning, sentence);
    cluster
        .hours
        .insert(NOW / (60 * MINUTE), pb::Outcomes { delivered: 1_000, ..Default::default() });
    cluster.says(Level::Flowing, "Mail is flowing.");
    cluster.flow(1).steps[0].success_age_ms = Some(60 * MINUTE);
    cluster.says(Level::Warning, sentence);
}

#[test]
fn refusals_and_losses_are_compared_with_the_usual_share() {
    let mut cluster = Cluster::new();
    let hour = NOW / (60 * MINUTE);
    let mostly_junk = pb::Outcomes {
        accepted: 100,
        refused: 900,
        delivered: 98,
        failed: 2,
        ..Default::default()
    };
    cluster.hours.insert(hour - 5, mostly_junk);
    cluster.fail_for(1, (FlowStep::PassRules, "the Internet"), &[(Kind::Sender, 5)]).count = 40;
    cluster.says(Level::Flowing, "Mail is flowing.");
    cluster.hours.insert(hour - 5, pb::Outcomes { refused: 100, ..mostly_junk });
    let sentence = "Mail is flowing, but all mail from the Internet has been refused since 02:14 UTC, most recently with 550.";
    cluster.says(Level::Warning, sentence);
    cluster.succeed(2, FlowStep::PassRules, "the Internet");
    cluster.hours.insert(hour, pb::Outcomes { delivered: 40, failed: 4, ..Default::default() });
    cluster.says(Level::Flowing, "Mail is flowing.");
    cluster.hours.insert(hour, pb::Outcomes { delivered: 40, failed: 40, ..Default::default() });
    cluster.says(
        Level::Warning,
        "Mail is flowing, but 50 % of it has bounced since 02:00 UTC, instead of the usual 2 %.",
    );
    cluster.hours.insert(hour, pb::Outcomes { delivered: 40, discarded: 40, ..Default::default() });
    cluster.says(Level::Warning, "Mail is flowing, but 100 % of it has been discarded since 02:00 UTC, instead of the usual 0 %.");
}

#[test]
fn one_working_mailbox_does_not_hide_the_bounces_of_a_new_site() {
    let mut cluster = Cluster::new();
    cluster.succeed(1, FlowStep::Store, "store");
    cluster.hours.insert(
        NOW / (60 * MINUTE),
        pb::Outcomes { delivered: 6, failed: 24, ..Default::default() },
    );
    cluster.says(Level::Warning, "Mail is flowing, but 80 % of it has bounced since 02:00 UTC.");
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
        include_str!("deliveries.rs"),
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
