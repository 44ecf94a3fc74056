//! Lets `dev` act as an operator of its own cluster: it creates join tokens, pushes the
//! configuration, and asks for the status.

use std::{collections::BTreeMap, net::SocketAddr, path::Path, time::Duration};

use ppsw_control::client::{self, Credentials};
use ppsw_proto::control::activate_reply::Result as PushOutcome;
use ppsw_sys::limits::DEV_START_MAX;
use tokio::time::timeout;

/// Timeout for an answer of the control plane, which may have to ask nodes that are down.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// The part of the cluster's status that `dev` waits for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ClusterStatus {
    partitions: Vec<PartitionStatus>,
    /// The cluster has not yet noticed that all nodes support the newest features.
    is_upgrading: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct PartitionStatus {
    id: u64,
    /// The number of the leading node, or 0 if there is none.
    leader: u64,
    voters: Vec<u64>,
}

/// On a busy machine, a connection may miss a ping and be closed. Repeating a push is harmless.
const PUSH_TRIES: usize = 3;

/// Number of voters of a partition, if there are enough nodes.
const VOTERS: usize = 3;

impl ClusterStatus {
    /// Returns what a cluster of `nodes` still lacks: each partition must have all its voters, and
    /// its home (the node with the same number) must lead it.
    pub(super) fn reasons_not_ready(&self, nodes: u16) -> Vec<String> {
        let voters = VOTERS.min(usize::from(nodes));
        let mut reasons = Vec::new();
        if self.is_upgrading {
            reasons.push("the newest features are not enabled yet".to_owned());
        }
        for home in 1..=u64::from(nodes) {
            let Some(partition) = self.partitions.iter().find(|partition| partition.id == home)
            else {
                reasons.push(format!("partition {home} does not exist yet"));
                continue;
            };
            if partition.voters.len() < voters {
                reasons.push(format!(
                    "partition {home} has {} of {voters} voters",
                    partition.voters.len()
                ));
            }
            if partition.leader != home {
                reasons.push(format!("partition {home} is led by node {}", partition.leader));
            }
        }
        reasons
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum OperatorError {
    #[error("no node runs")]
    NoNode,
    #[error(transparent)]
    Connect(#[from] client::ConnectError),
    #[error("no answer within {} s", ANSWER_TIMEOUT.as_secs())]
    Timeout,
    #[error("no answer to a push")]
    PushTimeout,
    #[error("{}: {}", .0.code(), .0.message())]
    Call(#[from] tonic::Status),
    /// The directory cannot be read, or the cluster has refused it, for these reasons.
    #[error("{}", .0.join("\n"))]
    InvalidPolicy(Vec<String>),
}

/// A connection to the control plane.
pub(super) struct Operator {
    client: client::Operator,
}

impl Operator {
    pub(super) async fn connect(
        address: SocketAddr,
        credentials: &Path,
    ) -> Result<Self, OperatorError> {
        let credentials = Credentials::load(credentials)?;
        let address = address.to_string();
        let connect = client::Operator::connect(&address, &credentials);
        let client = with_timeout(connect).await??;
        Ok(Self { client })
    }

    /// Creates a token with which the other nodes of this cluster can join now.
    pub(super) async fn create_token(&self) -> Result<String, OperatorError> {
        Ok(with_timeout(self.client.create_token(DEV_START_MAX)).await??)
    }

    /// Pushes a directory as the cluster's version of policy and tables. Does nothing if it is
    /// active already.
    pub(super) async fn push(&self, dir: &Path) -> Result<(), OperatorError> {
        let files = ppsw_policy_dir::read_tree(dir).map_err(|errors| {
            OperatorError::InvalidPolicy(errors.iter().map(ToString::to_string).collect())
        })?;
        let files: BTreeMap<_, _> =
            files.into_iter().map(|(path, content)| (path, content.into())).collect();

        let mut admin = self.client.admin();
        let push = async {
            let mut tries = 1;
            loop {
                let version = client::NewVersion {
                    files: files.clone(),
                    reason: "ppswd dev".to_owned(),
                    ..client::NewVersion::default()
                };
                match client::push(&mut admin, version).await {
                    Err(_) if tries < PUSH_TRIES => tries += 1,
                    pushed => return pushed,
                }
            }
        };
        let pushed =
            timeout(DEV_START_MAX, push).await.map_err(|_| OperatorError::PushTimeout)??;
        match pushed.done {
            PushOutcome::Refused(refusal) => Err(OperatorError::InvalidPolicy(refusal.lines)),
            PushOutcome::Activated(_) | PushOutcome::Unchanged(_) | PushOutcome::Unconfirmed(_) => {
                Ok(())
            }
        }
    }

    pub(super) async fn change_application(
        &self,
        request: ppsw_proto::control::ChangeApplicationRequest,
    ) -> Result<ppsw_proto::control::ChangeApplicationReply, OperatorError> {
        let mut admin = self.client.admin();
        let changed = timeout(DEV_START_MAX, admin.change_application(request)).await;
        Ok(changed.map_err(|_| OperatorError::Timeout)??.into_inner())
    }

    pub(super) async fn status(&self) -> Result<ClusterStatus, OperatorError> {
        let reply = with_timeout(self.client.status()).await??;
        let partitions = reply.partitions.into_iter().map(|group| PartitionStatus {
            id: u64::from(group.id),
            leader: group.leader,
            voters: group.voters,
        });
        let reports = reply.nodes.iter().filter_map(|node| node.report.as_ref());
        let level_supported_by_all = reports.map(|report| report.feature_level).min();
        Ok(ClusterStatus {
            is_upgrading: reply.settings.map(|settings| settings.feature_level)
                < level_supported_by_all,
            partitions: partitions.collect(),
        })
    }
}

async fn with_timeout<T>(call: impl Future<Output = T>) -> Result<T, OperatorError> {
    timeout(ANSWER_TIMEOUT, call).await.map_err(|_| OperatorError::Timeout)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_must_be_at_home_with_all_voters() {
        let partition =
            |id, leader, voters: &[u64]| PartitionStatus { id, leader, voters: voters.to_vec() };
        let mut status = ClusterStatus {
            partitions: vec![
                partition(1, 1, &[1, 2, 3]),
                partition(2, 3, &[1, 2, 3]),
                partition(3, 3, &[3]),
            ],
            is_upgrading: false,
        };
        assert_eq!(
            status.reasons_not_ready(3),
            ["partition 2 is led by node 3", "partition 3 has 1 of 3 voters"]
        );
        assert_eq!(status.reasons_not_ready(4)[2], "partition 4 does not exist yet");
        status.partitions = vec![partition(1, 1, &[1])];
        assert!(status.reasons_not_ready(1).is_empty());
        status.is_upgrading = true;
        assert_eq!(status.reasons_not_ready(1), ["the newest features are not enabled yet"]);
    }
}
