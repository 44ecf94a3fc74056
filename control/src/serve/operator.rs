//! The commands that the web console offers. They take the same path as those of `ppswctl`, with
//! the rights of the role `operator`.

use std::{sync::Arc, time::Duration};

use futures::StreamExt as _;
use ppsw_base::{levels::CONSOLE_LEVEL, units::millis};
use ppsw_interface::{DestinationAction, parts::HookError};
use ppsw_proto::control as pb;
use tonic::{Code, Status};

use super::{admin::Service, browse, destination, standing, users, view};
use crate::{
    ClusterView,
    context::Context,
    limits,
    pki::Role,
    report::{Destinations, QueueGroups, Traffic},
    slowed::Slowed,
    state::{Versions, overview},
};

/// A handle that runs commands on behalf of one user of the console.
#[derive(Clone)]
pub struct Operator {
    pub(crate) context: Arc<Context>,
    /// The name under which their actions are recorded.
    pub(crate) name: String,
}

/// The result of an action on queued messages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Operated {
    /// The number of messages that were changed.
    pub done: u64,
    /// The number of messages that could not be changed.
    pub refused: u64,
    /// The reason for the first refusal.
    pub why: String,
    /// Whether all partitions that the request covers have been searched.
    pub is_complete: bool,
}

#[allow(clippy::missing_errors_doc, reason = "each error is that of the same command of ppswctl")]
impl Operator {
    /// Returns a new view of the nodes. It lacks the queue, whose summary may take long.
    pub async fn view_of_nodes(&self) -> ClusterView {
        let status = view::status(&self.context).await;
        let Versions { active: version, generation, .. } = *self.context.last_state().versions;
        ClusterView { taken: self.context.now(), status, version, generation, ..<_>::default() }
    }

    /// Returns the nodes that the cluster has.
    #[must_use]
    pub fn members(&self) -> Vec<pb::Member> {
        self.context.last_state().members.values().cloned().collect()
    }

    /// Whether all nodes support a feature level.
    #[must_use]
    pub fn has_level(&self, level: u32) -> bool {
        self.context.state().require_level(level).is_ok()
    }

    /// Returns the users with the most recipients in this hour and the last one, on any node.
    #[must_use]
    pub fn busiest_users(&self) -> Vec<pb::NamedCount> {
        self.context.parts.traffic.summary(pb::traffic_request::Period::Day).recent_users
    }

    pub fn applications(&self) -> Result<Vec<pb::ApplicationInfo>, HookError> {
        self.context.parts.applications.list()
    }

    /// Returns the groups of the matching messages, and the messages that the request lists.
    pub async fn browse(
        &self,
        request: pb::BrowseRequest,
    ) -> Result<(QueueGroups, Vec<pb::QueueItem>), HookError> {
        let mut reply = browse::everywhere(&self.context, request).await.map_err(console_error)?;
        let items = std::mem::take(&mut reply.items);
        Ok((reply.into(), items))
    }

    /// Applies a verb to the matching messages, and counts the results.
    pub async fn operate(&self, request: pb::OperateRequest) -> Result<Operated, HookError> {
        let state = self.context.state();
        state.require_level(CONSOLE_LEVEL).map_err(|why| HookError::Unavailable(why.into()))?;
        let is_for_one_node = request.filter.as_ref().is_some_and(|filter| filter.node != 0);
        let service = Service(Arc::clone(&self.context));
        let mut pages = service
            .operate_as(self.name.clone(), Role::Operator, request)
            .map_err(console_error)?;

        let mut result = Operated::default();
        let mut searched = Vec::new();
        let mut all_answered = true;
        while let Some(page) = pages.next().await {
            searched.extend(page.searched);
            all_answered &= page.silent.is_empty();
            for item in page.items {
                // `refused` holds the reason for a refusal, and is empty after a success.
                if item.refused.is_empty() {
                    result.done += 1;
                } else {
                    result.refused += 1;
                }
                if result.why.is_empty() {
                    result.why = item.refused;
                }
            }
        }

        let all_partitions_searched =
            state.partitions.keys().all(|partition| searched.contains(partition));
        result.is_complete = if is_for_one_node { all_answered } else { all_partitions_searched };
        Ok(result)
    }

    /// Returns what the nodes have learned about a destination, or about all if `name` is empty.
    pub async fn destinations(&self, name: &str) -> Destinations {
        let request = pb::DestinationRequest { name: name.to_owned() };
        let replies = destination::everywhere(
            &self.context,
            request,
            DestinationAction::Show,
            limits::REPORT_TIMEOUT,
        );
        Destinations::new(replies.await, DestinationAction::Show)
    }

    /// Returns the destinations to which the nodes have slowed down their deliveries.
    pub async fn slowed(&self) -> Vec<Slowed> {
        let state = self.context.last_state();
        let reports = self.context.reports(&state).await;
        Slowed::all(&overview::status(&state, &reports, &overview::Probes::new()))
    }

    /// Returns the standing rules that suspend deliveries to a destination.
    #[must_use]
    pub fn suspensions(&self) -> Vec<pb::StandingRule> {
        let mut rules = self.context.standing_rules();
        rules.retain(|rule| rule.order.is_none() && !rule.destination.is_empty());
        rules
    }

    /// Adds a standing rule that pauses deliveries to a destination.
    pub async fn suspend(
        &self,
        destination: &str,
        duration: Duration,
        reason: &str,
    ) -> Result<(), HookError> {
        let request = pb::AddStandingRequest {
            destination: destination.to_owned(),
            reason: reason.to_owned(),
            duration_ms: millis(duration),
            ..Default::default()
        };
        standing::add(&self.context, self.name.clone(), request)
            .await
            .map(drop)
            .map_err(console_error)
    }

    /// Ends one suspension. A newer one of the same destination stays.
    pub async fn resume(&self, rule: u64) -> Result<(), HookError> {
        let request = pb::CancelStandingRequest { ids: vec![rule], ..Default::default() };
        standing::cancel(&self.context, &self.name, request).await.map(drop).map_err(console_error)
    }

    /// Locks a user until an operator unlocks them.
    pub async fn lock(&self, user: &str, reason: &str) -> Result<(), HookError> {
        let request = pb::LockUserRequest {
            user: user.to_owned(),
            reason: reason.to_owned(),
            duration_ms: 0,
        };
        users::lock(&self.context, self.name.clone(), request)
            .await
            .map(drop)
            .map_err(console_error)
    }

    pub async fn unlock(&self, user: &str) -> Result<(), HookError> {
        users::unlock(&self.context, &self.name, user.to_owned())
            .await
            .map(drop)
            .map_err(console_error)
    }

    #[must_use]
    pub fn traffic(&self, period: pb::traffic_request::Period) -> Traffic {
        self.context.parts.traffic.summary(period).into()
    }
}

/// Converts the gRPC status of a command into an error for the console.
fn console_error(status: Status) -> HookError {
    let text = status.message().to_owned();
    match status.code() {
        Code::InvalidArgument => HookError::Invalid(text),
        Code::Unavailable | Code::DeadlineExceeded => HookError::Unavailable(text),
        _ => HookError::Refused(text),
    }
}
