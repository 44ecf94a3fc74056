//! Asks the leader of the control group to run table sources, after a miss or for an operator, and
//! waits until the result is in use. [`crate::source_runs`] has the leader's part.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::future::select_ok;
use ppsw_base::{NodeId, levels::REFRESH_LEVEL, units::millis};
use ppsw_proto::control::{self as pb, miss_reply::Freshness};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Response, Status};

use super::members;
use crate::{
    context::{Context, ask::Question},
    dial::Client,
    limits,
};

/// Time for the leader's answer to arrive, and for this node to switch to the new tables.
const ANSWER_TIME: Duration = Duration::from_secs(1);

/// Time between two tries while there is no leader, or this node lacks the new tables.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Time for the run that is under way, and for a further one. A command may take ten minutes, and
/// its output five more to reach the nodes.
const OPERATOR_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// Replaces an error that only administrators may read, because they alone may see tables.
const HIDDEN_ERROR: &str = "the output of its command cannot be used; the postmaster is told why";

impl Question for pb::MissRequest {
    type Answer = pb::MissReply;

    async fn answer(self, context: &Context) -> Result<Self::Answer, Status> {
        while_leading(context, context.source_runs.after_miss(&self)).await
    }

    async fn send(self, mut client: Client) -> Result<Response<Self::Answer>, Status> {
        client.refresh_on_miss(self).await
    }
}

impl Question for pb::RefreshTablesRequest {
    type Answer = pb::RefreshTablesReply;

    async fn answer(self, context: &Context) -> Result<Self::Answer, Status> {
        let runs = while_leading(context, context.source_runs.run_now(&self)).await?;
        let generation = runs.iter().map(|run| run.generation).max().unwrap_or_default();
        Ok(pb::RefreshTablesReply { runs, generation, ..<_>::default() })
    }

    async fn send(self, mut client: Client) -> Result<Response<Self::Answer>, Status> {
        client.run_sources(self).await
    }
}

/// Waits for an answer of the schedule, for as long as this node is the one that runs the sources.
async fn while_leading<T>(
    context: &Context,
    answer: impl Future<Output = Option<T>>,
) -> Result<T, Status> {
    let deposed = async {
        while context.control.leads() {
            sleep(RETRY_DELAY).await;
        }
    };
    let answer = if context.leads_control() {
        tokio::select! {
            answer = answer => answer,
            () = deposed => None,
        }
    } else {
        None
    };
    answer.ok_or_else(|| Status::unavailable(format!("node {} does not lead", context.node)))
}

/// Asks the leader, or all members if it is unknown. Those that do not lead refuse at once.
async fn ask_leader<Q: Question>(
    context: &Context,
    question: &Q,
    time_limit: Duration,
) -> Result<Q::Answer, Status> {
    let nodes = context.known_leader().map_or_else(|| context.started_members(), |it| vec![it]);
    let mut calls = Vec::new();
    for node in nodes {
        calls.push(Box::pin(context.ask(node, question.clone(), time_limit)));
    }
    if calls.is_empty() {
        return Err(Status::unavailable("no leader is known"));
    }
    Ok(select_ok(calls).await?.0)
}

/// Has the tables of a request refreshed, and waits until this node runs them.
pub(crate) async fn after_miss(context: &Context, request: &pb::MissRequest) -> Freshness {
    let began = Instant::now();
    let time_limit = Duration::from_millis(request.wait_ms) + ANSWER_TIME;
    let asking = async {
        loop {
            let state = context.state();
            if state.require_level(REFRESH_LEVEL).is_ok() {
                let elapsed_ms = millis(began.elapsed());
                let question = pb::MissRequest {
                    age_ms: request.age_ms.saturating_add(elapsed_ms),
                    wait_ms: request.wait_ms.saturating_sub(elapsed_ms),
                    ..request.clone()
                };
                if let Ok(reply) = ask_leader(context, &question, time_limit).await {
                    until_running(context, reply.generation).await;
                    return reply.freshness();
                }
            } else if state.known() {
                // While older nodes remain, the copy decides, as it does on them.
                return Freshness::Fresh;
            }
            sleep(RETRY_DELAY).await;
        }
    };
    timeout(time_limit, asking).await.unwrap_or(Freshness::Late)
}

async fn until_running(context: &Context, generation: u64) {
    while timeout(RETRY_DELAY, context.store.until_generation(generation)).await.is_err() {
        // A node without a vote has to ask others for the state.
        context.refresh.notify_one();
    }
}

/// Runs sources for an operator, and waits until the members run the result. With `hides_output`,
/// the reply has no text from the tables.
pub(crate) async fn for_operator(
    context: &Arc<Context>,
    request: &pb::RefreshTablesRequest,
    hides_output: bool,
) -> Result<pb::RefreshTablesReply, Status> {
    context.catch_up().await.map_err(Status::unavailable)?;
    let state = context.state();
    state
        .require_level(REFRESH_LEVEL)
        .map_err(|why| Status::failed_precondition(why.to_string()))?;
    if !state.versions.any() {
        return Err(Status::failed_precondition("sources run only once a policy has been pushed"));
    }

    let mut reply = run_on_leader(context, request).await?;
    for run in reply.runs.iter_mut().filter(|run| hides_output && run.may_quote_output) {
        HIDDEN_ERROR.clone_into(&mut run.error);
    }
    if reply.generation > 0 {
        let members: BTreeSet<NodeId> =
            state.staying().filter(|it| state.has_started(*it)).collect();
        let answering = context.answering(members.clone()).await;
        let waiting = members::wait_until_running(
            context,
            Vec::from_iter(answering.clone()),
            reply.generation,
        );
        (reply.running, reply.behind) = waiting.await;
        for &node in members.difference(&answering) {
            reply.behind.push(pb::LeftBehind { node, why: "does not answer".to_owned() });
        }
    }
    Ok(reply)
}

/// Passes an operator's request to the leader, which may still have to be elected or to start.
async fn run_on_leader(
    context: &Context,
    request: &pb::RefreshTablesRequest,
) -> Result<pb::RefreshTablesReply, Status> {
    let began = Instant::now();
    loop {
        match ask_leader(context, request, OPERATOR_TIMEOUT).await {
            Err(status) if status.code() == Code::Unavailable => {
                if began.elapsed() > limits::COMMAND_TIMEOUT {
                    let why = status.message();
                    return Err(Status::unavailable(format!(
                        "the leader of the control group has not run the sources ({why}): try again"
                    )));
                }
                sleep(RETRY_DELAY).await;
            }
            result => return result,
        }
    }
}
