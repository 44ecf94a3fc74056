//! Collects the facts from which [`crate::flow`] makes its verdict on whether mail is flowing.

use std::{sync::Arc, time::Instant};

use ppsw_base::{MutexExt as _, UnixMs};
use ppsw_proto::control as pb;

use super::Context;
use crate::{
    flow::{self, Facts},
    state::Balancer,
    versions::grace,
};

impl Context {
    /// Returns the standing rules that have not expired.
    pub(crate) fn standing_rules(&self) -> Vec<pb::StandingRule> {
        let state = self.last_state();
        let now = self.now().0;
        state.standing.values().filter(|rule| now < rule.until_ms).cloned().collect()
    }

    /// Adds the verdict, and the facts about the whole cluster, to a survey of the nodes.
    pub(crate) fn with_verdict(&self, survey: pb::StatusReply) -> pb::StatusReply {
        let now = self.now();
        let status = pb::StatusReply {
            asked: self.node,
            push_grace: grace::shown(&self.last_state(), &survey.nodes, now),
            certificates: self.shared_certificates(),
            balancer: self.last_state().balancer().as_ref().map(Balancer::to_proto),
            ..survey
        };
        let silences = self.dialer.silences().into_iter();
        let last_heard = silences.map(|(node, silence)| {
            (node, UnixMs(now.0.saturating_sub(silence.as_millis() as u64)))
        });
        let verdict = flow::verdict(&Facts {
            status: &status,
            standing: &self.standing_rules(),
            last_heard: &last_heard.collect(),
            awaits_users: self.hooks.awaits_users(),
            now,
            zone: &self.hooks.time_zone(),
        });
        pb::StatusReply { flow: Some(verdict), ..status }
    }

    /// Notes whether this node is ready, and returns since when that has been so.
    pub(crate) fn note_readiness(&self, is_ready: bool) -> Instant {
        let readiness = &mut self.condition.locked().readiness;
        // A change of readiness clears the record, so that the time starts again from now.
        readiness.take_if(|(was_ready, _)| *was_ready != is_ready);
        let (_, since) = readiness.get_or_insert_with(|| (is_ready, self.clock.instant()));
        *since
    }

    /// Returns this node's contribution to the verdict.
    pub(super) fn flow_report(&self, is_ready: bool) -> pb::FlowReport {
        let since = self.note_readiness(is_ready);
        let readiness_age = self.elapsed(since);

        // New mail has a due time before its arrival, so it counts from the arrival. The time
        // before the last change of readiness does not count, because an outage is no backlog.
        let earliest_due = self
            .led()
            .iter()
            .filter_map(|partition| Some(partition.next_due()?.max(partition.oldest_queued()?)))
            .min();
        let overdue = earliest_due
            .map(|earliest_due| self.now().since(earliest_due).min(readiness_age))
            .unwrap_or_default();

        let census = Arc::clone(&self.census.locked());
        pb::FlowReport {
            steps: self
                .parts
                .flow
                .iter()
                .flat_map(|it| it.report(&census.waiting, self.now()))
                .collect(),
            is_counting: self.led().iter().any(|partition| census.lacks(partition, self.now())),
            readiness_age_ms: readiness_age.as_millis() as u64,
            overdue_ms: overdue.as_millis() as u64,
        }
    }
}
