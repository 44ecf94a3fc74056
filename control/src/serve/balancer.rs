//! Records the service address and its balancer.

use ppsw_base::levels::BALANCER_LEVEL;
use ppsw_proto::control::{self as pb, command::Change};
use tonic::Status;

use crate::{context::Context, pki::Peer, state::Balancer};

pub(super) async fn configure(
    context: &Context,
    caller: &Peer,
    request: &pb::SetBalancer,
) -> Result<pb::SetBalancerReply, Status> {
    // An older member would stop at the entry, so the state machine's own check comes too late.
    context.state().require_level(BALANCER_LEVEL).map_err(Status::failed_precondition)?;
    let balancer = request.balancer.as_ref().map(Balancer::from_proto).transpose();
    let balancer = balancer.map_err(|error| Status::invalid_argument(error.to_string()))?;

    tracing::info!(by = caller.name, ?balancer, "change of the service address requested");
    let set = pb::SetBalancer { balancer: balancer.as_ref().map(Balancer::to_proto) };
    context.command_and_wait(Change::SetBalancer(set)).await?;
    Ok(pb::SetBalancerReply {})
}
