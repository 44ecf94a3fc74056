//! The result of `queue groups`.

use std::fmt;

use ppsw_base::{PartitionId, units::counted};
use ppsw_proto::control::{self as pb, queue_group::Condition};
use serde::Serialize;

use super::time::Time;

/// The queued messages that match a filter, grouped by destination, sender or cause.
#[derive(Clone, Debug, Default, Serialize)]
pub struct QueueGroups {
    pub messages: u64,
    pub recipients: u64,
    /// The largest groups, in descending order of size.
    pub groups: Vec<QueueGroup>,
    /// The partitions whose messages are not counted, because no leader has answered for them.
    pub missing_partitions: Vec<PartitionId>,
}

/// The queued messages that share one destination, sender, user or cause.
#[derive(Clone, Debug, Serialize)]
pub struct QueueGroup {
    /// The option of `ppswctl queue` that selects the group with `value`.
    pub condition: &'static str,
    pub value: String,
    pub messages: u64,
    pub oldest: Time,
    /// Why the oldest message waits.
    pub why: String,
}

impl From<pb::BrowseReply> for QueueGroups {
    fn from(reply: pb::BrowseReply) -> Self {
        Self {
            messages: reply.messages,
            recipients: reply.recipients,
            groups: reply.groups.into_iter().map(QueueGroup::from).collect(),
            missing_partitions: reply.missing,
        }
    }
}

impl From<pb::QueueGroup> for QueueGroup {
    fn from(group: pb::QueueGroup) -> Self {
        let condition = match group.condition() {
            Condition::Domain => "domain",
            Condition::Sender => "sender",
            Condition::User => "user",
            Condition::Cause => "cause",
        };
        Self {
            condition,
            value: group.value,
            messages: group.messages,
            oldest: Time(group.oldest_ms),
            why: group.why,
        }
    }
}

impl QueueGroups {
    /// Returns a text like `3 messages for 5 recipients`.
    #[must_use]
    pub fn total(&self) -> String {
        format!(
            "{} for {}",
            counted(self.messages, "message"),
            counted(self.recipients, "recipient")
        )
    }
}

impl fmt::Display for QueueGroups {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for QueueGroup { condition, value, messages, oldest, why } in &self.groups {
            writeln!(
                f,
                "{messages:>8}  {condition} {}, since {oldest}",
                value.replace(char::is_control, "?")
            )?;
            writeln!(f, "{:10}{why}", "")?;
        }
        writeln!(f, "{}", self.total())
    }
}
