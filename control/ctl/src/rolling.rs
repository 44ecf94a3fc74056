//! `rolling-restart`: drains, restarts and undrains each node, and stops at the first problem.
//!
//! The restart itself is done by the operator's shell command, and is recognized by a later start
//! time in the node's status. The cluster must be healthy before and after each node's turn.

mod health;

use std::{collections::BTreeSet, fmt, process::Stdio, time::Duration};

use ppsw_base::units::counted;
use ppsw_control::state::{Layout, Survival, UnsafeStop};
use ppsw_proto::control::{NodeStatus, StatusReply};
use serde::Serialize;
use tokio::{
    process::Command,
    time::{Instant, sleep, timeout},
};

use crate::{
    Failure,
    address::{self, Cluster},
    drain::{self, POLL, StepPrinter, poll_status},
    names, status,
};
use health::{first_problem, unconfigured_nodes};

/// After a restart, a problem that ends within this time is normal.
const REPORT_AFTER: Duration = Duration::from_secs(5);

/// Placeholder for the configured name of a node.
const HOST_NAME: &str = "{host_name}";

pub(crate) struct Options {
    /// Shell command with the placeholders `{host}`, `{host_name}`, `{name}` and `{id}`.
    pub(crate) exec: String,
    /// Numbers or names; empty for all nodes.
    pub(crate) nodes: Vec<String>,
    /// Time limit for each step of each node.
    pub(crate) step_timeout: Duration,
}

/// Returns the nodes in the order of their restarts. Fails if `--exec` needs an unknown host name.
fn select_nodes(status: &StatusReply, options: &Options) -> Result<Vec<u64>, Failure> {
    let nodes: Vec<u64> = match options.nodes.as_slice() {
        // Go site by site, so that a fault which shows only later reaches as few sites as possible.
        [] => Layout::of_status(status).sites().flat_map(|(_, nodes)| nodes).copied().collect(),
        given => given
            .iter()
            .map(|given| status::find_node(status, given))
            .collect::<Result<_, Failure>>()?,
    };

    if options.exec.contains(HOST_NAME) {
        for node in &nodes {
            let member = require_node(status, *node)?.member.as_ref();
            if member.is_none_or(|member| member.host_name.is_empty()) {
                return Err(Failure::Refused(format!(
                    "--exec needs the name of node {node}, which the cluster does not know yet: use {{host}}, or update ppswd on all nodes"
                )));
            }
        }
    }
    Ok(nodes)
}

/// Restarts the nodes one by one. An error tells the operator how to continue.
pub(crate) async fn restart(
    cluster: &Cluster,
    options: &Options,
    as_json: bool,
) -> Result<(), Failure> {
    let mut admin = address::connect(cluster).await?;
    let status = status::ask(&mut admin).await?;
    let nodes = select_nodes(&status, options)?;

    let already_unconfigured = unconfigured_nodes(&status);
    for (restarted, node) in nodes.iter().enumerate() {
        if let Err(failure) =
            restart_node(cluster, *node, options, &already_unconfigured, as_json).await
        {
            let status = poll_status(cluster).await;
            let steps = recovery_steps(status.as_ref(), &nodes[restarted..], &options.exec);
            let total = nodes.len();
            let text = format!(
                "{failure}\nstopped at node {node}; {restarted} of {total} nodes restarted. {steps}"
            );
            return Err(match failure {
                Failure::TimedOut(_) => Failure::TimedOut(text),
                Failure::Unreachable(_) => Failure::Unreachable(text),
                _ => Failure::Refused(text),
            });
        }
    }
    crate::print(&Restarted { restarted: &nodes }, as_json);
    Ok(())
}

/// Lists what an operator has to do to continue. The first remaining node is the one that failed.
fn recovery_steps(status: Option<&StatusReply>, remaining_nodes: &[u64], exec: &str) -> String {
    let mut steps = vec!["fix the problem".to_owned()];
    let nodes = status.iter().flat_map(|status| &status.nodes);
    let drained = nodes.filter(|node| node.drain.is_some()).filter_map(|node| node.member.as_ref());
    steps.extend(drained.map(|member| {
        format!("ppswctl undrain {}    # {} is still drained", member.id, names::label(member))
    }));
    if status.is_none()
        && let Some(node) = remaining_nodes.first()
    {
        steps.push(format!("ppswctl undrain {node}    # it may still be drained"));
    }
    let remaining_nodes: Vec<String> = remaining_nodes.iter().map(u64::to_string).collect();
    // Escape the command for use between single quotes in a shell.
    let exec = exec.replace('\'', r"'\''");
    steps.push(format!(
        "ppswctl rolling-restart --nodes {} --exec '{exec}'",
        remaining_nodes.join(",")
    ));
    let numbered = (1..).zip(steps).map(|(number, step)| format!("\n  {number}. {step}"));
    format!("To continue:{}", numbered.collect::<String>())
}

/// Drains, restarts and undrains one node. The nodes in `already_unconfigured` lacked part of their
/// configuration before the first restart, so that does not count as a health problem.
async fn restart_node(
    cluster: &Cluster,
    node: u64,
    options: &Options,
    already_unconfigured: &BTreeSet<u64>,
    as_json: bool,
) -> Result<(), Failure> {
    wait_until_healthy(cluster, already_unconfigured, options.step_timeout, as_json).await?;
    let status = poll_status(cluster).await;
    let status = status.ok_or_else(|| Failure::Unreachable("no node answered".to_owned()))?;
    let name = names::label_of(&status, node);
    let printer = StepPrinter { node_name: &name, as_json };
    let node_status = require_node(&status, node)?;
    let old_start_ms = start_time_ms(node_status);
    let command = restart_command(&options.exec, node_status);

    let is_drained = drain_if_possible(cluster, &status, node, options, &printer).await?;

    printer.print(&command);
    run_shell(&command, options.step_timeout).await?;
    let restarted = wait_for_restart(cluster, node, old_start_ms);
    timeout(options.step_timeout, restarted).await.map_err(|_| {
        Failure::TimedOut(format!("{name} has not restarted after {:?}", options.step_timeout))
    })?;
    printer.print("restarted");

    if is_drained {
        drain::undrain_and_wait(cluster, node, options.step_timeout).await?;
    }
    wait_until_healthy(cluster, already_unconfigured, options.step_timeout, as_json).await?;
    printer.print("back in service");
    Ok(())
}

/// Drains a node, unless no other one could take over its mail. Returns whether it is drained.
async fn drain_if_possible(
    cluster: &Cluster,
    status: &StatusReply,
    node: u64,
    options: &Options,
    printer: &StepPrinter<'_>,
) -> Result<bool, Failure> {
    let name = printer.node_name;
    let obstacle = Survival::of(status).may_stop(node);
    if let Err(UnsafeStop::NoSuccessor(_)) = obstacle {
        note!("ppswctl: mail stops while {name} restarts: no other node can take over");
        return Ok(false);
    }

    // A cluster with too few nodes can never spare one. It must still be upgraded, so the drain is
    // forced.
    let force = matches!(obstacle, Err(UnsafeStop::TooFew(_)));
    match drain::drain_and_wait(cluster, node, options.step_timeout, force, printer).await? {
        Some(UnsafeStop::OnlyWay(why)) => note!("ppswctl: {why}"),
        Some(why) => note!("ppswctl: mail stops while {name} restarts: {why}"),
        None => {}
    }
    Ok(true)
}

async fn run_shell(command: &str, time_limit: Duration) -> Result<(), Failure> {
    let running = Command::new("/bin/sh").args(["-c", command]).stdin(Stdio::null()).status();
    let exit = timeout(time_limit, running).await.map_err(|_| {
        Failure::TimedOut(format!("the command is still running after {time_limit:?}"))
    })?;
    match exit {
        Ok(code) if code.success() => Ok(()),
        Ok(code) => Err(Failure::Refused(format!("the command failed: {code}"))),
        Err(error) => Err(Failure::Refused(format!("cannot run the command: {error}"))),
    }
}

/// Waits until a node reports a start time after `old_start_ms`.
async fn wait_for_restart(cluster: &Cluster, node: u64, old_start_ms: u64) {
    loop {
        if let Some(status) = poll_status(cluster).await
            && let Some(node_status) = names::node_status(&status, node)
            && start_time_ms(node_status) > old_start_ms
        {
            return;
        }
        sleep(POLL).await;
    }
}

/// Waits until the cluster can do without any one of its nodes. Says why, if it takes long.
async fn wait_until_healthy(
    cluster: &Cluster,
    already_unconfigured: &BTreeSet<u64>,
    time_limit: Duration,
    as_json: bool,
) -> Result<(), Failure> {
    let mut last_problem = "no node answered".to_owned();
    let healthy = async {
        let mut problem_since = Instant::now();
        let mut is_reported = false;
        loop {
            if let Some(status) = poll_status(cluster).await {
                let Some(problem) = first_problem(&status, already_unconfigured) else { return };
                if problem != last_problem {
                    last_problem = problem;
                    problem_since = Instant::now();
                    is_reported = false;
                }
            }
            if !is_reported && problem_since.elapsed() >= REPORT_AFTER {
                is_reported = true;
                if !as_json {
                    say!("waiting: {last_problem}");
                }
            }
            sleep(POLL).await;
        }
    };
    let waited = timeout(time_limit, healthy).await;
    waited.map_err(|_| Failure::TimedOut(format!("the cluster is not healthy: {last_problem}")))
}

fn require_node(status: &StatusReply, node: u64) -> Result<&NodeStatus, Failure> {
    let found = names::node_status(status, node);
    found.ok_or_else(|| Failure::Refused(format!("node {node} is not in the cluster any more")))
}

/// Returns when a node's process started, or 0 if it does not answer.
fn start_time_ms(node: &NodeStatus) -> u64 {
    node.report.as_ref().map_or(0, |report| report.started_ms)
}

/// Fills in the placeholders of `--exec` for a node.
fn restart_command(exec: &str, node: &NodeStatus) -> String {
    let member = node.member.clone().unwrap_or_default();
    let host = member.control.rsplit_once(':').map_or(member.control.as_str(), |(host, _)| host);
    exec.replace("{host}", host)
        .replace(HOST_NAME, &member.host_name)
        .replace("{name}", &member.name)
        .replace("{id}", &member.id.to_string())
}

#[derive(Serialize)]
struct Restarted<'a> {
    restarted: &'a [u64],
}

impl fmt::Display for Restarted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} restarted", counted(self.restarted.len(), "node"))
    }
}

#[cfg(test)]
mod tests {
    use ppsw_proto::control::{Drain, Member};

    use super::*;

    fn node(id: u64) -> NodeStatus {
        let control = format!("192.0.2.{id}:3590");
        let host_name = format!("ppsw-{id}.example.edu");
        let member =
            Member { id, name: format!("node-{id}"), control, host_name, ..Member::default() };
        NodeStatus { member: Some(member), ..NodeStatus::default() }
    }

    #[test]
    fn placeholders_are_replaced() {
        let text = restart_command("ssh {host} restart {name} ({id}) on {host_name}", &node(7));
        assert_eq!(text, "ssh 192.0.2.7 restart node-7 (7) on ppsw-7.example.edu");
    }

    #[test]
    fn steps_undrain_and_repeat_the_command() {
        let mut status = StatusReply { nodes: vec![node(1), node(2)], ..StatusReply::default() };
        let last = r"ppswctl rolling-restart --nodes 1,2 --exec 'echo '\''a b'\'''";
        let list = |status: Option<&StatusReply>| recovery_steps(status, &[1, 2], "echo 'a b'");
        let text = list(Some(&status));
        assert_eq!(text, format!("To continue:\n  1. fix the problem\n  2. {last}"));
        status.nodes[0].drain = Some(Drain::default());
        let text = list(Some(&status));
        let undrain = "\n  2. ppswctl undrain 1    # node 1 (ppsw-1.example.edu) is still drained";
        assert!(text.contains(undrain) && text.ends_with(&format!("\n  3. {last}")), "{text}");
        let text = list(None);
        assert!(text.contains("\n  2. ppswctl undrain 1 "), "{text}");
    }
}
