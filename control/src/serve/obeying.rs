//! Waits until the leaders of all partitions obey a new standing rule, and counts the deliveries
//! that were already under way.

use std::time::Duration;

use ppsw_proto::control as pb;
use tokio::time::timeout;
use tonic::{Response, Status};

use crate::{
    context::{Context, ask::Question},
    dial::Client,
    hooks::Unanswered,
    state::ActiveRules,
};

/// How long the command waits for the leaders. It is longer than an election.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);

/// How long it waits for a drained node, which may be down.
const DRAINED_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a node without a vote asks for the state that has the rule.
const STATE_RETRY: Duration = Duration::from_millis(100);

/// Adds the answers of the leaders to a rule that stops deliveries.
pub(super) async fn confirm(context: &Context, rule: &mut pb::StandingRule) {
    let question = pb::AwaitRuleRequest { rule: rule.id };
    let (answers, unconfirmed) =
        context.ask_leaders(&question, CONFIRM_TIMEOUT, |answer| &answer.partitions).await;

    // A drained node leads nothing, but may still be waiting for answers.
    let mut drained = context.started_members();
    drained.retain(|node| context.last_state().drained(*node));
    let of_drained = context.ask_all(&drained, &question, DRAINED_TIMEOUT).await.by_node;

    // A drained node that still leads may have answered both questions, and must count once.
    let leading = answers.iter().filter(|answer| !answer.partitions.is_empty());
    let idle = of_drained.values().filter(|answer| answer.partitions.is_empty());
    rule.under_way = leading.chain(idle).map(|answer| answer.under_way).sum();
    rule.unconfirmed_partitions = unconfirmed;
}

impl Question for pb::AwaitRuleRequest {
    type Answer = pb::AwaitRuleReply;

    async fn answer(self, context: &Context) -> Result<Self::Answer, Status> {
        let rule = timeout(CONFIRM_TIMEOUT, until_known(context, self.rule)).await;
        let rule =
            rule.map_err(|_| Status::deadline_exceeded("this node does not know the rule"))?;
        let rules = ActiveRules::new(std::iter::once(rule));
        let mut unanswered = context.hooks.unanswered(None);
        unanswered.retain(|delivery| concerns(context, &rules, delivery));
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
async fn until_known(context: &Context, id: u64) -> pb::StandingRule {
    let mut changes = context.state.subscribe();
    loop {
        if let Some(rule) = context.last_state().standing.get(&id) {
            return rule.clone();
        }
        context.refresh.notify_one();
        // Either way, the state is read again.
        let _ = timeout(STATE_RETRY, changes.changed()).await;
    }
}

/// Whether the rules would have stopped a delivery that is under way.
fn concerns(context: &Context, rules: &ActiveRules, delivery: &Unanswered) -> bool {
    let now = context.now();
    let hosts = delivery.hosts.iter().map(String::as_str);
    if delivery.domains.iter().any(|domain| rules.suspended(domain, hosts.clone(), now).is_some()) {
        return true;
    }
    let message = context.spool.get(delivery.partition).and_then(|it| it.get(delivery.message));
    message.is_some_and(|message| rules.about(&message, now).is_some())
}
