//! Submits commands to the control group. A node that does not lead it sends them to the leader.
//!
//! The command goes to the leader that this node knows, or else to one member after the other. A
//! node that does not lead answers with a hint at the leader, which is tried next. This goes on
//! until there is a result or the time is up. An answer can get lost, so the state machine may see
//! a command twice, and a command that has timed out may still be applied.

use std::time::Duration;

use bytes::Bytes;
use ppsw_base::{NodeId, levels::CONFIRMATION_LEVEL};
use ppsw_proto::control::{self as pb, command::Change};
use ppsw_spool::group::{ProposeError, Reply};
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::Context;
use crate::{
    error::PlaneError,
    limits,
    state::{self, placement::has_majority, unknown::are_down},
};

/// Time between two requests for a newer state. The node that is asked may not have it yet either.
const STATE_RETRY: Duration = Duration::from_millis(100);

/// Time between two tries while there is no leader.
const LEADER_RETRY: Duration = Duration::from_millis(100);

/// Why a command failed.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum CommandError {
    /// The state machine refused it, with a reason for the operator.
    #[error("{0}")]
    Refused(String),
    /// There was no leader or no majority in time. The command may still be applied later.
    #[error("{0}. The request may still take effect: check before you repeat it")]
    NoMajority(String),
}

/// A command that was applied.
struct Applied {
    /// The result from the state machine.
    value: Bytes,
    /// A revision of the state that includes the command. 0 if unknown.
    revision: u64,
}

/// The result of proposing a command to one node.
enum ProposalResult {
    Done(Result<Applied, CommandError>),
    /// The node does not lead or does not answer. `leader` is its hint at whom to ask next.
    Retry {
        leader: Option<NodeId>,
        why: String,
    },
}

impl ProposalResult {
    /// Asks for another try, without a hint at the leader.
    const fn retry(why: String) -> Self {
        Self::Retry { leader: None, why }
    }
}

impl From<CommandError> for tonic::Status {
    fn from(error: CommandError) -> Self {
        match error {
            CommandError::Refused(why) => Self::failed_precondition(why),
            CommandError::NoMajority(_) => Self::unavailable(error.to_string()),
        }
    }
}

impl From<CommandError> for PlaneError {
    fn from(error: CommandError) -> Self {
        match error {
            CommandError::Refused(why) => Self::Refused(why),
            CommandError::NoMajority(_) => Self::Peer(error.to_string()),
        }
    }
}

impl Context {
    /// Submits a command and returns the result from the state machine.
    pub(crate) async fn command(&self, change: Change) -> Result<Bytes, CommandError> {
        self.submit(change).await.map(|applied| applied.value)
    }

    /// Submits a command, and waits until this node knows the new state, so that the caller sees
    /// the effect. The agent, which is the background task that updates the state, must not call
    /// this, because it would wait for itself.
    pub(crate) async fn command_and_wait(&self, change: Change) -> Result<Bytes, CommandError> {
        let Applied { value, revision } = self.submit(change).await?;
        // A timeout is ignored, because the command is applied even if this node has not seen it.
        let _ = timeout(limits::STATE_TIMEOUT, self.await_revision(revision)).await;
        Ok(value)
    }

    /// Waits until this node's state is as new as the one that a majority has now. An answer such as
    /// "nothing has changed" needs this, because a node that is cut off keeps its last state.
    ///
    /// # Errors
    /// Why the leader has not confirmed the state, for the operator.
    pub(crate) async fn catch_up(&self) -> Result<(), String> {
        if self.last_state().require_level(CONFIRMATION_LEVEL).is_err() {
            return Ok(());
        }
        let confirmed = async {
            loop {
                if let Some(revision) = self.newest_revision().await {
                    return self.await_revision(revision).await;
                }
                sleep(LEADER_RETRY).await;
            }
        };
        if timeout(limits::COMMAND_TIMEOUT, confirmed).await.is_ok() {
            return Ok(());
        }
        let why = self.why_no_majority("no leader has confirmed the state").await;
        Err(format!("node {} may not know the latest changes, because {why}", self.node))
    }

    /// Asks the leader for its revision, or all members if the leader is unknown.
    async fn newest_revision(&self) -> Option<u64> {
        if let Some(leader) = self.known_leader() {
            return self.report_of(leader).await?.confirmed_revision;
        }
        let reports = self.reports(&self.last_state()).await;
        reports.values().filter_map(|report| report.confirmed_revision).max()
    }

    async fn await_revision(&self, revision: u64) {
        let mut state = self.state.subscribe();
        while state.borrow_and_update().revision < revision {
            // A node without a vote has to ask others for the state.
            self.refresh.notify_one();
            let _ = timeout(STATE_RETRY, state.changed()).await;
        }
    }

    /// Returns the leader of the control group. Returns `None` if this node has no vote, because a
    /// former voter may remember a leader that is gone.
    pub(crate) fn known_leader(&self) -> Option<NodeId> {
        self.control.leader().filter(|_| self.has_control_vote())
    }

    /// Proposes a command until some node accepts it as the leader, or the time is up.
    async fn submit(&self, change: Change) -> Result<Applied, CommandError> {
        let mut last_failure = String::from("no leader is known");
        let retry_loop = async {
            let mut leader_hint = None;
            loop {
                let proposal = match leader_hint.take().or_else(|| self.known_leader()) {
                    Some(leader) if leader == self.node => self.propose_locally(&change).await,
                    Some(leader) => self.propose_to_peer(leader, &change).await,
                    None => self.propose_to_peers_in_turn(&change).await,
                };
                match proposal {
                    ProposalResult::Done(result) => return result,
                    ProposalResult::Retry { leader, why } => {
                        leader_hint = leader;
                        last_failure = why;
                    }
                }
                sleep(LEADER_RETRY).await;
            }
        };

        let outcome = timeout(limits::COMMAND_TIMEOUT, retry_loop).await;
        match outcome.unwrap_or_else(|_| Err(CommandError::NoMajority(last_failure))) {
            Err(CommandError::NoMajority(why)) => {
                Err(CommandError::NoMajority(self.why_no_majority(&why).await))
            }
            outcome => outcome,
        }
    }

    /// Names the voters of the control group that do not answer, for the operator.
    async fn why_no_majority(&self, why: &str) -> String {
        let mut voters = self.control.status().voters;
        if voters.is_empty() {
            // This node has no replica of the group.
            voters = self.last_state().layout().control_voters();
        }
        let answering = self.answering(voters.iter().copied()).await;
        if voters.is_empty() || has_majority(&voters, &answering) {
            return format!(
                "the control group does not answer in time ({why}): wait until it does"
            );
        }
        voters.retain(|node| !answering.contains(node));
        format!(
            "the control group has no majority: {}. Start them, or run `ppswd recover` if they are lost for good",
            are_down(&voters)
        )
    }

    /// Proposes a command if this node leads the control group.
    pub(crate) async fn propose_if_leader(
        &self,
        command: pb::Command,
        deadline: Duration,
    ) -> pb::ProposeReply {
        use pb::propose_reply::Result as Wire;
        let payload = prost::Message::encode_to_vec(&command).into();
        let result = match self.control.propose(payload, deadline).await {
            Ok(Reply::Done) => Wire::Done(Bytes::new()),
            Ok(Reply::Value(value)) => Wire::Done(value),
            Ok(Reply::Refused(why)) => Wire::Refused(why),
            Err(ProposeError::NotLeader { leader }) => Wire::NotLeader(leader.unwrap_or(0)),
            Err(error) => Wire::Unknown(error.to_string()),
        };
        let is_applied = matches!(result, Wire::Done(_));
        let revision = if is_applied { self.machine.watch().borrow().revision } else { 0 };
        pb::ProposeReply { result: Some(result), revision }
    }

    async fn propose_locally(&self, change: &Change) -> ProposalResult {
        let command = state::command(change.clone());
        let reply = self.propose_if_leader(command, limits::COMMAND_TIMEOUT).await;
        read_reply(self.node, reply)
    }

    async fn propose_to_peer(&self, leader: NodeId, change: &Change) -> ProposalResult {
        let Some(mut client) = self.dialer.node(leader) else {
            return ProposalResult::retry(format!("the address of node {leader} is not known"));
        };
        let deadline_ms = u32::try_from(limits::COMMAND_TIMEOUT.as_millis()).unwrap_or(u32::MAX);
        let command = state::command(change.clone());
        let request = pb::ProposeRequest { command: Some(command), deadline_ms };
        match client.propose(request).await {
            Ok(reply) => read_reply(leader, reply.into_inner()),
            // A command can be repeated safely.
            Err(status) if status.code() == Code::Unavailable => {
                ProposalResult::retry(format!("node {leader} does not answer"))
            }
            Err(status) => {
                let why = format!("node {leader}: {}", status.message());
                ProposalResult::Done(Err(CommandError::NoMajority(why)))
            }
        }
    }

    /// Proposes to each other node until one gives a result or names the leader. This is needed
    /// when this node has no vote, or during an election.
    async fn propose_to_peers_in_turn(&self, change: &Change) -> ProposalResult {
        let mut result = ProposalResult::retry("no leader is known".to_owned());
        for node in self.dialer.known().into_iter().filter(|node| *node != self.node) {
            result = self.propose_to_peer(node, change).await;
            if !matches!(result, ProposalResult::Retry { leader: None, .. }) {
                break;
            }
        }
        result
    }
}

/// Interprets the answer of a node that was expected to lead.
fn read_reply(asked: NodeId, reply: pb::ProposeReply) -> ProposalResult {
    use pb::propose_reply::Result as Wire;
    let pb::ProposeReply { result, revision } = reply;
    match result {
        Some(Wire::Done(value)) => ProposalResult::Done(Ok(Applied { value, revision })),
        Some(Wire::Refused(why)) => ProposalResult::Done(Err(CommandError::Refused(why))),
        Some(Wire::NotLeader(other)) => ProposalResult::Retry {
            // 0 means that the node knows no leader.
            leader: if other == 0 || other == asked { None } else { Some(other) },
            why: format!("node {asked} does not lead the control group"),
        },
        Some(Wire::Unknown(why)) => ProposalResult::Done(Err(CommandError::NoMajority(why))),
        None => ProposalResult::Done(Err(CommandError::NoMajority(format!(
            "node {asked} gave an answer that this version does not know"
        )))),
    }
}
