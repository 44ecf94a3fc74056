//! `destination`: what the cluster has learned about other mail servers.

use std::time::Duration;

use ppsw_base::units::format_duration;
use ppsw_proto::control::{DestinationReply, DestinationRequest, Remembered};
use serde_json::{Value, json};

use crate::{Failure, address::Admin, args::DestinationCommand};

pub(crate) async fn run(
    admin: &mut Admin,
    command: DestinationCommand,
    as_json: bool,
) -> Result<(), Failure> {
    let forgets = matches!(command, DestinationCommand::Forget { .. });
    let reply = match command {
        DestinationCommand::Show { name } => {
            admin.show_destination(DestinationRequest { name: name.unwrap_or_default() }).await?
        }
        DestinationCommand::Forget { name } => {
            admin.forget_destination(DestinationRequest { name }).await?
        }
    };
    let DestinationReply { remembered, silent, omitted } = reply.into_inner();
    if as_json {
        let remembered: Value = remembered.iter().map(to_json).collect();
        say!("{}", json!({ "remembered": remembered, "omitted": omitted, "silent": silent }));
    } else if remembered.is_empty() && silent.is_empty() {
        say!("The cluster remembers no trouble and no callout under this name.");
        say!(
            "Trouble with a whole server is listed under its host name, which `ppswctl route` shows."
        );
    } else {
        for entry in &remembered {
            say!("{}", line(entry, forgets));
        }
        if omitted > 0 {
            say!("{omitted} more are not shown.");
        }
    }
    if silent.is_empty() {
        return Ok(());
    }
    let nodes: Vec<String> = silent.iter().map(|node| format!("node {node}")).collect();
    Err(Failure::Unreachable(format!(
        "no answer from {}, which may be down or of an earlier release; repeat the command when it is back",
        nodes.join(" and ")
    )))
}

fn line(entry: &Remembered, is_forgotten: bool) -> String {
    let Remembered { node, kind, subject, reason, seconds_left } = entry;
    let left = format_duration(Duration::from_secs(*seconds_left));
    let state = match kind.as_str() {
        _ if is_forgotten => "forgotten".to_owned(),
        "down" => format!("next probe in {left}"),
        _ => format!("for another {left}"),
    };
    format!("node {node}: {kind}: {subject} ({state})\n    {reason}")
}

fn to_json(entry: &Remembered) -> Value {
    json!({
        "node": entry.node,
        "kind": entry.kind,
        "subject": entry.subject,
        "reason": entry.reason,
        "seconds_left": entry.seconds_left,
    })
}
