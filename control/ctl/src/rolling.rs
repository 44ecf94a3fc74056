//! `rolling-restart`: drains, restarts and undrains each node, and stops at the first problem.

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
    drain::{self, POLL, poll_status},
    names, status,
};
use health::{first_problem, unconfigured};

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

pub(crate) async fn restart(
    cluster: &Cluster,
    options: &Options,
    as_json: bool,
) -> Result<(), Failure> {
    let mut admin = address::connect(cluster).await?;
    let status = status::ask(&mut admin).await?;
    let nodes: Vec<u64> = match options.nodes.as_slice() {
        // If the restart breaks nodes in a way that shows only later, it has then reached as few sites as possible.
        [] => Layout::of_status(&status).sites().flat_map(|(_, nodes)| nodes).copied().collect(),
        given => given
            .iter()
            .map(|given| status::find_node(&status, given))
            .collect::<Result<_, Failure>>()?,
    };
    if options.exec.contains(HOST_NAME) {
        for node in &nodes {
            let member = find(&status, *node)?.member.as_ref();
            if member.is_none_or(|member| member.host_name.is_empty()) {
                return Err(Failure::Refused(format!(
                    "--exec needs the name of node {node}, which the cluster does not know yet: use {{host}}, or update ppswd on all nodes"
                )));
            }
        }
    }
    let excused = unconfigured(&status);
    for (done, node) in nodes.iter().enumerate() {
        if let Err(failure) = restart_node(cluster, *node, options, &excused, as_json).await {
            let status = poll_status(cluster).await;
            let steps = steps(status.as_ref(), &nodes[done..], &options.exec);
            let all = nodes.len();
            let text = format!(
                "{failure}\nstopped at node {node}; {done} of {all} nodes restarted. {steps}"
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

/// Lists what an operator has to do to continue with the nodes that are left. The first of them has failed.
fn steps(status: Option<&StatusReply>, left: &[u64], exec: &str) -> String {
    let mut steps = vec!["fix the problem".to_owned()];
    let nodes = status.iter().flat_map(|status| &status.nodes);
    let drained = nodes.filter(|node| node.drain.is_some()).filter_map(|node| node.member.as_ref());
    steps.extend(drained.map(|member| {
        format!("ppswctl undrain {}    # {} is still drained", member.id, names::label(member))
    }));
    if let (None, Some(node)) = (status, left.first()) {
        steps.push(format!("ppswctl undrain {node}    # it may still be drained"));
    }
    let left: Vec<String> = left.iter().map(u64::to_string).collect();
    // Quoted for a shell.
    let exec = exec.replace('\'', r"'\''");
    steps.push(format!("ppswctl rolling-restart --nodes {} --exec '{exec}'", left.join(",")));
    let numbered = (1..).zip(steps).map(|(number, step)| format!("\n  {number}. {step}"));
    format!("To continue:{}", numbered.collect::<String>())
}

async fn restart_node(
    cluster: &Cluster,
    node: u64,
    options: &Options,
    excused: &BTreeSet<u64>,
    as_json: bool,
) -> Result<(), Failure> {
    wait_until_healthy(cluster, excused, options.step_timeout, as_json).await?;
    let status = poll_status(cluster).await;
    let status = status.ok_or_else(|| Failure::Unreachable("no node answered".to_owned()))?;
    let name = names::label_of(&status, node);
    let report = |text: &str| {
        if !as_json {
            say!("{name}: {text}");
        }
    };
    let (started, command) = {
        let found = find(&status, node)?;
        (started(found), command(&options.exec, found))
    };
    // Waiting would not help a cluster of two nodes, which must be upgraded all the same.
    let force = matches!(Survival::of(&status).may_stop(node), Err(UnsafeStop::TooFew(_)));
    let mut show = |text: &str| report(text);
    let drained = drain::drain_and_wait(cluster, node, options.step_timeout, force, &mut show);
    match drained.await? {
        Some(UnsafeStop::OnlyWay(why)) => note!("ppswctl: {why}"),
        Some(why) => note!("ppswctl: mail stops while {name} restarts: {why}"),
        None => {}
    }
    report(&command);
    let ended = Command::new("/bin/sh").args(["-c", &command]).stdin(Stdio::null()).status();
    let ended = timeout(options.step_timeout, ended).await.map_err(|_| {
        Failure::TimedOut(format!("the command is still running after {:?}", options.step_timeout))
    })?;
    match ended {
        Ok(code) if code.success() => {}
        Ok(code) => return Err(Failure::Refused(format!("the command failed: {code}"))),
        Err(error) => return Err(Failure::Refused(format!("cannot run the command: {error}"))),
    }
    let back = async {
        loop {
            let status = poll_status(cluster).await;
            let found = status.as_ref().and_then(|status| find(status, node).ok());
            if found.is_some_and(|found| self::started(found) > started) {
                return;
            }
            sleep(POLL).await;
        }
    };
    timeout(options.step_timeout, back).await.map_err(|_| {
        Failure::TimedOut(format!("{name} has not restarted after {:?}", options.step_timeout))
    })?;
    report("restarted");
    drain::undrain_and_wait(cluster, node, options.step_timeout).await?;
    wait_until_healthy(cluster, excused, options.step_timeout, as_json).await?;
    report("back in service");
    Ok(())
}

/// Waits until the cluster can do without any one of its nodes. Says why, if it takes long.
async fn wait_until_healthy(
    cluster: &Cluster,
    excused: &BTreeSet<u64>,
    time_limit: Duration,
    as_json: bool,
) -> Result<(), Failure> {
    let mut last = "no node answered".to_owned();
    let well = async {
        let (mut since, mut told) = (Instant::now(), false);
        loop {
            match poll_status(cluster).await.map(|status| first_problem(&status, excused)) {
                Some(None) => return,
                Some(Some(problem)) if problem != last => {
                    (last, since, told) = (problem, Instant::now(), false);
                }
                _ => {}
            }
            if !told && since.elapsed() >= REPORT_AFTER {
                told = true;
                if !as_json {
                    say!("waiting: {last}");
                }
            }
            sleep(POLL).await;
        }
    };
    let waited = timeout(time_limit, well).await;
    waited.map_err(|_| Failure::TimedOut(format!("the cluster is not healthy: {last}")))
}

fn find(status: &StatusReply, node: u64) -> Result<&NodeStatus, Failure> {
    let found = status.nodes.iter().find(|n| n.member.as_ref().is_some_and(|m| m.id == node));
    found.ok_or_else(|| Failure::Refused(format!("node {node} is not in the cluster any more")))
}

fn started(node: &NodeStatus) -> u64 {
    node.report.as_ref().map_or(0, |report| report.started_ms)
}

fn command(exec: &str, node: &NodeStatus) -> String {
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
        let text = command("ssh {host} restart {name} ({id}) on {host_name}", &node(7));
        assert_eq!(text, "ssh 192.0.2.7 restart node-7 (7) on ppsw-7.example.edu");
    }

    #[test]
    fn steps_undrain_and_repeat_the_command() {
        let mut status = StatusReply { nodes: vec![node(1), node(2)], ..StatusReply::default() };
        let last = r"ppswctl rolling-restart --nodes 1,2 --exec 'echo '\''a b'\'''";
        let list = |status: Option<&StatusReply>| steps(status, &[1, 2], "echo 'a b'");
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
