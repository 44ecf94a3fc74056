use std::collections::BTreeMap;

use jiff::tz::TimeZone;
use ppsw_base::UnixMs;
use ppsw_proto::control::{self as pb, FlowStep};

use super::*;

const MINUTE: u64 = 60_000;
/// 02:19 UTC.
const NOW: u64 = (20_000 * 24 * 60 + 139) * MINUTE;

struct Cluster {
    status: pb::StatusReply,
    standing: Vec<pb::StandingRule>,
}

impl Cluster {
    fn new() -> Self {
        let flow = pb::FlowReport { readiness_age_ms: 60 * MINUTE, ..<_>::default() };
        let node = |id| pb::NodeStatus {
            member: Some(pb::Member {
                id,
                host_name: format!("ppsw-{id}"),
                started: true,
                ..<_>::default()
            }),
            state: "up".to_owned(),
            report: Some(pb::NodeReport { node: id, flow: Some(flow.clone()), ..<_>::default() }),
            ..<_>::default()
        };
        let group = |id| pb::GroupStatus { id, leader: 1, voters: vec![1, 2, 3], ..<_>::default() };
        let status = pb::StatusReply {
            asked: 1,
            nodes: (1..=3).map(node).collect(),
            partitions: (1..=3).map(group).collect(),
            control: Some(group(0)),
            ..<_>::default()
        };
        Self { status, standing: Vec::new() }
    }

    fn report(&mut self, node: usize) -> &mut pb::NodeReport {
        self.status.nodes[node - 1].report.as_mut().unwrap()
    }

    fn flow(&mut self, node: usize) -> &mut pb::FlowReport {
        self.report(node).flow.as_mut().unwrap()
    }

    /// Lets a step fail since 02:14.
    fn fail(&mut self, node: usize, step: FlowStep, name: &str) -> &mut pb::FailureStreak {
        let steps = &mut self.flow(node).steps;
        steps.push(pb::StepReport { step: step.into(), name: name.to_owned(), ..<_>::default() });
        steps.last_mut().unwrap().failures.insert(pb::FailureStreak {
            first_age_ms: 5 * MINUTE,
            last_age_ms: MINUTE,
            is_conclusive: true,
            detail: "451 4.3.5".to_owned(),
        })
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
    fn says(&self, level: Level, sentence: &str) {
        let verdict = verdict(&Facts {
            status: &self.status,
            standing: &self.standing,
            last_heard: &BTreeMap::from([(3, UnixMs(NOW - 5 * MINUTE))]),
            now: UnixMs(NOW),
            zone: &TimeZone::UTC,
        });
        assert_eq!((verdict.level(), verdict.sentence.as_str()), (level, sentence));
        assert_eq!(verdict.next_step.is_empty(), level == Level::Flowing);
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
fn deferrals_without_a_known_cause_count_unless_the_node_was_not_ready() {
    let mut cluster = Cluster::new();
    cluster.fail(1, FlowStep::Accept, "our hosts");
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
    waiting.first_age_ms = 24 * 60 * MINUTE;
    cluster.says(
        Level::Warning,
        "Mail is flowing, but some has been waiting for old.example since 2024-10-03 02:19 UTC.",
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
        ..<_>::default()
    });
    cluster.says(
        Level::Critical,
        "No mail has been delivered since 02:19 UTC: operator rule 7 stops all of it.",
    );
    cluster.fail(2, FlowStep::Login, "Dovecot");
    cluster.says(Level::Critical, "Users have been unable to log in since 02:14 UTC: Dovecot does not answer on ppsw-2 (node 2).");
}

#[test]
fn all_advice_leads_to_an_entry_of_the_runbook() {
    let runbook = include_str!("../../../docs/runbook.md");
    let code =
        concat!(include_str!("cluster.rs"), include_str!("steps.rs"), include_str!("rules.rs"));
    let entries: Vec<&str> =
        code.split("runbook: \"").skip(1).filter_map(|it| it.split('"').next()).collect();
    assert!(entries.len() > 20);
    for entry in entries {
        assert!(runbook.contains(&format!("## {}\n", entry.replace('-', " "))), "{entry}");
    }
}
