//! Sets up a machine that joins an existing cluster.

use std::path::Path;

use ppsw_base::NodeId;
use ppsw_config::NodeConfig;
use ppsw_control::{
    Applicant,
    identity::{self, Identity},
    token::Token,
};
use ppsw_proto::control::NewMachine;
use ppsw_sys::{Failure, net, owner::for_owner};
use serde_json::Value;

use super::{
    args::JoinArgs,
    balancer, local_mail, operator, other_servers, policy, service,
    settings::Settings,
    shell::{retry_during_start, say},
    survey,
};

/// Joins the cluster, starts the node, and reports whether the other nodes can reach it.
pub(super) async fn set_up(args: &JoinArgs, token_text: &str) -> Result<(), Failure> {
    let token = Token::parse(token_text)?;
    service::check_machine()?;
    let peer = args.peer.as_ref().map_or(token.peer, |peer| peer.parse().ok());
    let settings = Settings::plan(&args.machine, peer.map(|peer| peer.ip()))?;
    let config = &settings.config;

    // Join the cluster, unless an earlier run has already done so.
    let identity = settings.identity()?;
    let is_new = identity.is_none();
    let node = match identity {
        Some(identity) => check_cluster(&identity, &token, &config.data)?,
        None => {
            survey::check_sending_addresses(config).await;
            let node = enrol_with_checks(config, args, token_text).await?;
            if args.replace {
                say(
                    "The disk of a replaced node has the CA's key. Unless it was wiped, replace the CA with `ppswctl ca rotate`.",
                );
            }
            other_servers::disable_stopped();
            node
        }
    };
    settings.save()?;

    let was_running = service::is_running();
    service::start().map_err(|error| {
        let data = config.data.display();
        format!("{error}. If node {node} has been removed from the cluster, empty {data} first")
    })?;
    let verdict = wait_for_the_cluster(config, node).await;

    // Set up `ppswctl` even if the cluster has not reached the node. That error is returned later.
    if is_new && verdict.is_ok() {
        operator::set_aside_if_refused(config, node);
    }
    operator::create_credential(config, node);
    operator::write_settings(config)?;
    balancer::acquire_addresses(config);
    say(&settings.firewall_advice());

    let verdict = match verdict {
        // Scripts repeat this command, also while other nodes are down.
        Err(error) if was_running => format!("Warning: {error}."),
        verdict => verdict?,
    };
    if let Some(policy) = policy::active(config)? {
        local_mail::connect_sendmail(config, &policy.options().qualify_domain)?;
        if policy.routes().pipes().next().is_some() {
            say(
                "The policy has pipes. Install their programs here, and run `systemctl enable --now ppswd-runner.socket`.",
            );
        }
    }
    if !was_running {
        let others = operator::other_nodes(config)?;
        let ask = |member: &str| status_from(config, &[member.to_owned()]);
        // A member may need a moment to learn of this node.
        if let Err(error) = retry_during_start(|| check_each_member(&others, node, ask)).await {
            say(&format!("Warning: {error}."));
        }
    }
    say("`ppswctl dns records DOMAIN` now includes the address of this node.");
    say(&verdict);
    Ok(())
}

/// Obtains the node's identity. Without `machine`, the cluster checks only the node's name.
pub(super) async fn enrol(
    config: &NodeConfig,
    args: &JoinArgs,
    token: &str,
    machine: Option<NewMachine>,
) -> Result<NodeId, Failure> {
    let peer = args.peer.as_deref();
    let applicant =
        machine.map_or_else(|| Applicant::Named(config.name.clone()), Applicant::Listening);
    let join = ppsw_control::join(&config.data, config.control, token, peer, Some(applicant));
    let node = for_owner(&config.data, join).await?;
    say(&format!("joined the cluster as node {node}"));
    Ok(node)
}

/// Like [`enrol`], but listens at the control address meanwhile, so that the peer can check that it
/// reaches this machine.
async fn enrol_with_checks(
    config: &NodeConfig,
    args: &JoinArgs,
    token: &str,
) -> Result<NodeId, Failure> {
    let listener = net::listen(config.control)?;
    let machine = NewMachine { host_name: config.name.clone(), replace: args.replace };
    let mut enrolled = std::pin::pin!(enrol(config, args, token, Some(machine)));
    loop {
        tokio::select! {
            result = &mut enrolled => return result,
            // Members that look for a former node at this address must not wait for an answer.
            connection = listener.accept() => drop(connection),
        }
    }
}

/// Checks that an existing node belongs to the token's cluster, and returns its number.
fn check_cluster(identity: &Identity, token: &Token, data: &Path) -> Result<NodeId, Failure> {
    let Identity { node, cluster, .. } = identity;
    if !token.is_of(&identity.ca) {
        return Err(format!(
            "this machine is node {node} of the cluster {cluster}, but the token belongs to another one. \
             To move it, make sure that {} has no mail that you need, stop ppswd, and empty that directory",
            data.display()
        )
        .into());
    }
    say(&format!("This machine has already joined as node {node}."));
    Ok(*node)
}

/// Waits until another member has heard from this node. Returns the cluster's verdict: a few
/// sentences that say whether mail flows, and what to do next.
async fn wait_for_the_cluster(config: &NodeConfig, node: NodeId) -> Result<String, Failure> {
    // A node may stay unready for reasons that the verdict explains.
    let status = match retry_during_start(|| status_if_ready(config, node)).await {
        Ok(status) => status,
        Err(_) => status_from_others(config)?,
    };

    // `not_ready` lists the reasons that the node itself reports. It is null without a report.
    if node_status(&status, node)["not_ready"].is_null() {
        return Err(format!(
            "this machine is node {node}, but the others cannot reach it at {}. Open that port between all nodes, and read \
             `journalctl -u ppswd`. To give up, stop ppswd and run `ppswctl node remove {node} --force --reason TEXT`",
            config.control
        )
        .into());
    }
    let mut verdict = format!("The cluster has reached node {node}.");
    for text in ["sentence", "next_step"].iter().filter_map(|key| status["flow"][key].as_str()) {
        verdict += &format!(" {text}");
    }
    Ok(verdict)
}

/// Fails if a member does not reach this node. A firewall may admit only some of them, and each
/// answers `ask` with what it has heard itself. One that is down cannot be tested.
fn check_each_member(
    members: &[String],
    node: NodeId,
    ask: impl Fn(&str) -> Result<Value, Failure>,
) -> Result<(), Failure> {
    let misses_node = |status: Value| node_status(&status, node)["not_ready"].is_null();
    let mut cut_off = members.to_vec();
    cut_off.retain(|member| ask(member).is_ok_and(misses_node));
    if cut_off.is_empty() {
        return Ok(());
    }
    Err(format!(
        "node {node} cannot be reached from {}. Open the control port of this machine to all nodes, and \
         check `ppswctl status`",
        cut_off.join(", ")
    )
    .into())
}

/// Returns the cluster's status if it shows this node as ready. A witness node takes no mail from
/// clients, so any report from it is enough.
fn status_if_ready(config: &NodeConfig, node: NodeId) -> Result<Value, Failure> {
    let status = status_from_others(config)?;
    let entry = node_status(&status, node);
    let is_ready =
        entry["not_ready"].as_array().is_some_and(|reasons| reasons.is_empty() || config.witness);
    if is_ready { Ok(status) } else { Err("the node is not ready".into()) }
}

/// Returns the output of `ppswctl --json status`. Asks this node only if no other one is known.
fn status_from_others(config: &NodeConfig) -> Result<Value, Failure> {
    let mut others = operator::other_nodes(config)?;
    if others.is_empty() {
        others.push(config.control.to_string());
    }
    status_from(config, &others)
}

/// Returns the status according to the first of these nodes that answers.
fn status_from(config: &NodeConfig, addresses: &[String]) -> Result<Value, Failure> {
    let mut command = operator::ppswctl_command();
    for address in addresses {
        command.arg("--address").arg(address);
    }
    command.arg("--credentials").arg(identity::dir(&config.data));
    // The exit code says nothing here, because it also reports a partition without a leader.
    let output = command.args(["--json", "status"]).output()?;
    let status: Value = serde_json::from_slice(&output.stdout)?;
    match status["error"].as_str() {
        Some(why) => {
            Err(format!("this machine has joined, but cannot get the cluster's status: {why}")
                .into())
        }
        None => Ok(status),
    }
}

/// Returns the entry of a node in the cluster's status, or null if it has none.
fn node_status(status: &Value, node: NodeId) -> &Value {
    let mut nodes = status["nodes"].as_array().into_iter().flatten();
    nodes.find(|entry| entry["id"] == node).unwrap_or(&Value::Null)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_member_that_answers_must_reach_the_new_node() {
        let ask = |member: &str| -> Result<Value, Failure> {
            match member {
                "open" => Ok(json!({ "nodes": [{ "id": 4, "not_ready": [] }] })),
                "closed" => Ok(json!({ "nodes": [{ "id": 4, "not_ready": null }] })),
                _ => Err("no answer".into()),
            }
        };
        let members = ["open", "down", "closed"].map(str::to_owned);
        assert!(check_each_member(&members[..2], 4, ask).is_ok());
        let error = check_each_member(&members, 4, ask).unwrap_err().to_string();
        assert!(error.starts_with("node 4 cannot be reached from closed."), "{error}");
    }
}
