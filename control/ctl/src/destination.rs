//! `destination`: what the cluster has learned about other mail servers.

use ppsw_control::report::Destinations;
use ppsw_interface::DestinationAction;
use ppsw_proto::control::DestinationRequest;

use crate::{Failure, address::Admin, args::DestinationCommand};

/// Shows or forgets what the nodes know. If a node does not answer, the command prints the answers
/// of the others, and then fails.
pub(crate) async fn run(
    admin: &mut Admin,
    command: DestinationCommand,
    as_json: bool,
) -> Result<(), Failure> {
    let (reply, action) = match command {
        DestinationCommand::Show { name } => {
            let request = DestinationRequest { name: name.unwrap_or_default() };
            (admin.show_destination(request).await?, DestinationAction::Show)
        }
        DestinationCommand::Forget { name } => (
            admin.forget_destination(DestinationRequest { name }).await?,
            DestinationAction::Forget,
        ),
    };
    let report = Destinations::new(reply.into_inner(), action);
    crate::print(&report, as_json);
    if report.silent.is_empty() {
        return Ok(());
    }
    let silent_nodes: Vec<String> =
        report.silent.iter().map(|node| format!("node {node}")).collect();
    Err(Failure::Unreachable(format!(
        "no answer from {}, which may be down or of an earlier release; repeat the command when it is back",
        silent_nodes.join(" and ")
    )))
}
