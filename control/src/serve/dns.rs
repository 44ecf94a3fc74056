//! Lets the node check the DNS against the addresses and certificates of all nodes.

use ppsw_interface::parts::HookError;
use ppsw_proto::control as pb;
use tonic::{Response, Status};

use crate::{
    context::{Context, ask::Question},
    dial::Client,
    limits,
    parts::Appearances,
};

/// Checks the DNS of a domain, or of all domains if `domain` is empty.
pub(crate) async fn check(
    context: &Context,
    domain: &str,
) -> Result<Vec<pb::DnsFinding>, HookError> {
    context.parts.dns_checks.check(appearances(context).await, domain).await
}

/// Returns the records that should be published, as the text of a zone file.
pub(super) async fn records(context: &Context, domain: &str) -> Result<String, HookError> {
    context.parts.dns_checks.records(appearances(context).await, domain).await
}

/// Asks a node how it appears to other mail servers: its names, addresses and certificates.
#[derive(Clone)]
struct AppearanceQuestion;

impl Question for AppearanceQuestion {
    type Answer = pb::NodeAppearance;

    async fn answer(self, context: &Context) -> Result<Self::Answer, Status> {
        Ok(context.parts.dns_checks.appearance()?)
    }

    async fn send(self, mut client: Client) -> Result<Response<Self::Answer>, Status> {
        client.appearance(pb::ReportRequest {}).await
    }
}

async fn appearances(context: &Context) -> Appearances {
    let nodes = context.started_members();
    let mut answers = context.ask_all(&nodes, &AppearanceQuestion, limits::QUEUE_TIMEOUT).await;
    nodes.into_iter().map(|node| (node, answers.by_node.remove(&node))).collect()
}
