//! Waits until the leaders of all partitions obey a new standing rule, and counts the deliveries
//! that were already under way.
//!
//! A standing rule is an operator's temporary instruction, such as to hold the mail of a sender. It
//! cannot stop a delivery that only awaits the receiving server's reply.

use std::time::Duration;

use ppsw_interface::{ActiveRules, Unanswered};
use ppsw_proto::control as pb;
use tokio::time::timeout;
use tonic::{Response, Status};

use crate::{
    context::{Context, ask::Question},
    dial::Client,
};

/// How long the command waits for the leaders. It is longer than an election.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);

/// How long the command waits for a drained node, which may be down.
const DRAINED_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a node without a vote asks for the state that has the rule.
const STATE_RETRY: Duration = Duration::from_millis(100);

/// Waits for the leaders to confirm a rule that stops deliveries. Records in `rule` how many
/// deliveries it came too late for, and which partitions and drained nodes have not answered.
pub(super) async fn confirm(context: &Context, rule: &mut pb::StandingRule) {
    let question = pb::AwaitRuleRequest { rule: rule.id };
    let (answers, unconfirmed) =
        context.ask_leaders(&question, CONFIRM_TIMEOUT, |answer| &answer.partitions).await;

    // A drained node leads nothing, but its last deliveries may still await their replies.
    let mut drained = context.started_members();
    drained.retain(|node| context.last_state().drained(*node));
    let drained_answers = context.ask_all(&drained, &question, DRAINED_TIMEOUT).await;

    // A drained node that still leads may have answered both questions, and must count once.
    let leading = answers.iter().filter(|answer| !answer.partitions.is_empty());
    let idle = drained_answers.by_node.values().filter(|answer| answer.partitions.is_empty());
    rule.under_way = leading.chain(idle).map(|answer| answer.under_way).sum();
    rule.unconfirmed_partitions = unconfirmed;
    rule.uncounted_nodes = drained_answers.silent;
}

impl Question for pb::AwaitRuleRequest {
    type Answer = pb::AwaitRuleReply;

    async fn answer(self, context: &Context) -> Result<Self::Answer, Status> {
        let rule = timeout(CONFIRM_TIMEOUT, wait_for_rule(context, self.rule)).await;
        let rule =
            rule.map_err(|_| Status::deadline_exceeded("this node does not know the rule"))?;
        let rules = ActiveRules::new(std::iter::once(rule));
        let mut unanswered = context.parts.deliveries.unanswered(None);
        unanswered.retain(|delivery| would_have_stopped(context, &rules, delivery));
        Ok(pb::AwaitRuleReply {
            partitions: context.led().iter().map(|partition| partition.id()).collect(),
            under_way: u32::try_from(unanswered.len()).unwrap_or(u32::MAX),
        })
    }

    async fn send(self, mut client: Client) -> Result<Response<Self::Answer>, Status> {
        client.await_rule(self).await
    }
}

/// Waits until this node's state contains a rule.
async fn wait_for_rule(context: &Context, id: u64) -> pb::StandingRule {
    let mut changes = context.state.subscribe();
    loop {
        if let Some(rule) = context.last_state().standing.get(&id) {
            return rule.clone();
        }
        context.refresh.notify_one();
        // The state is read again whether it has changed or the wait has timed out.
        let _ = timeout(STATE_RETRY, changes.changed()).await;
    }
}

/// Whether the rules would have stopped a delivery that is under way.
fn would_have_stopped(context: &Context, rules: &ActiveRules, delivery: &Unanswered) -> bool {
    let now = context.now();
    let hosts = delivery.hosts.iter().map(String::as_str);
    if delivery.domains.iter().any(|domain| rules.suspended(domain, hosts.clone(), now).is_some()) {
        return true;
    }
    let message =
        context.spool.get(delivery.partition).and_then(|partition| partition.get(delivery.message));
    message.is_some_and(|message| rules.about(&message, now).is_some())
}
