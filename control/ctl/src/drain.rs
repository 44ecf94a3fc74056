//! `drain` and `undrain`: takes a node out of service, and puts it back.
//!
//! A draining node finishes its SMTP transactions, and hands the partitions that it leads to other
//! nodes. It is then *idle*. Stopping it is *safe* if the cluster can also do without it, which
//! [`Survival`] decides. The cluster does the work: these commands only request it, and poll the
//! status to show the progress.

use std::{fmt, time::Duration};

use ppsw_base::units::{counted, millis};
use ppsw_control::state::{Survival, UnsafeStop};
use ppsw_proto::control::{
    DrainProgress, DrainRequest, NodeStatus, StatusReply, UndrainRequest, drain_progress::Phase,
};
use serde::Serialize;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    Failure,
    address::{self, Cluster},
    age::now_ms,
    names, status,
};

/// Interval between two status requests.
pub(crate) const POLL: Duration = Duration::from_millis(200);

/// A drain fails once stopping the node has been unsafe for this long. That is longer than an
/// election, and short enough not to hold up the shutdown of a whole cluster.
const UNSAFE_TIME_MAX: Duration = Duration::from_secs(6);

/// The other nodes repeat the deliveries of a silent node after this time, so an answer that it still
/// awaits no longer matters.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// Prints the steps of a long command for one node, unless the output is JSON.
pub(crate) struct StepPrinter<'a> {
    pub(crate) node_name: &'a str,
    pub(crate) as_json: bool,
}

impl StepPrinter<'_> {
    pub(crate) fn print(&self, text: &str) {
        if !self.as_json {
            say!("{}: {text}", self.node_name);
        }
    }
}

pub(crate) async fn drain(
    cluster: &Cluster,
    name_or_number: &str,
    time_limit: Duration,
    force: bool,
    as_json: bool,
) -> Result<(), Failure> {
    let mut admin = address::connect(cluster).await?;
    let status = status::ask(&mut admin).await?;
    let node = status::find_node(&status, name_or_number)?;
    let name = names::label_of(&status, node);

    let printer = StepPrinter { node_name: &name, as_json };
    let outcome = drain_and_wait(cluster, node, time_limit, force, &printer).await;
    // Scripts force the drain of a dead node, and their time limit may be shorter than the wait.
    let is_silent = force
        && matches!(outcome, Err(Failure::TimedOut(_)))
        && is_only_silent(cluster, node).await;
    let unsafe_reason = if is_silent { None } else { outcome? };
    let drained = Drained {
        node,
        state: "drained",
        safe_to_stop: unsafe_reason.is_none() && !is_silent,
        name,
        unsafe_reason,
        is_silent,
    };
    crate::print(&drained, as_json);
    Ok(())
}

/// Whether a node does not answer, while other nodes lead all partitions.
async fn is_only_silent(cluster: &Cluster, node: u64) -> bool {
    poll_status(cluster).await.is_some_and(|status| {
        names::node_status(&status, node).is_some_and(|it| it.report.is_none())
            && handover_state(&status, node, false).is_idle
    })
}

/// Drains a node, prints each step, and returns `None` once the node is safe to stop.
///
/// With `force`, this waits only until the node has handed over its work, and returns any reason
/// why stopping it is unsafe. It does the same without `force` if the only reason is that a
/// destination needs the node's address.
pub(crate) async fn drain_and_wait(
    cluster: &Cluster,
    node: u64,
    time_limit: Duration,
    force: bool,
    printer: &StepPrinter<'_>,
) -> Result<Option<UnsafeStop>, Failure> {
    let mut admin = address::connect(cluster).await?;
    admin.drain(DrainRequest { node, force }).await?;

    let mut last_step = String::new();
    let following = follow_drain(cluster, node, force, printer, &mut last_step);
    let outcome = timeout(time_limit, following).await;
    match outcome {
        Ok(DrainEnd::SafeToStop) => Ok(None),
        Ok(DrainEnd::IdleButUnsafe(why)) => Ok(Some(why)),
        Ok(DrainEnd::UnsafeTooLong(why)) => Err(Failure::Refused(format!(
            "node {node} must not be stopped: {why}. It stays out of service until you run `ppswctl undrain {node}`"
        ))),
        Ok(DrainEnd::Undrained) => Err(Failure::Refused(format!(
            "node {node} is back in service, because somebody has undrained it. Do not stop it"
        ))),
        Err(_) => Err(Failure::TimedOut(format!(
            "node {node} is not drained after {time_limit:?} ({last_step}). The drain continues: repeat this command to follow it"
        ))),
    }
}

/// The reason why there is no need to follow a drain any longer.
enum DrainEnd {
    SafeToStop,
    /// The drain has succeeded, but the operator must be warned.
    IdleButUnsafe(UnsafeStop),
    /// The cluster has needed the node for more than [`UNSAFE_TIME_MAX`].
    UnsafeTooLong(UnsafeStop),
    Undrained,
}

/// Polls the status and prints each new step. The latest one is kept in `last_step`, so that the
/// caller can name it after a timeout.
async fn follow_drain(
    cluster: &Cluster,
    node: u64,
    force: bool,
    printer: &StepPrinter<'_>,
    last_step: &mut String,
) -> DrainEnd {
    let mut last_safe_at = Instant::now();
    let mut was_drained = false;
    let mut may_deliver_until = Instant::now() + SILENCE_MAX;
    loop {
        let Some(status) = poll_status(cluster).await else {
            sleep(POLL).await;
            continue;
        };
        // The node that answers may not know of the drain yet, so only its end is conclusive.
        let entry = names::node_status(&status, node);
        if was_drained && entry.is_some_and(is_undrained) {
            return DrainEnd::Undrained;
        }
        match entry.and_then(own_phase) {
            Some(Phase::Safe) => may_deliver_until = Instant::now(),
            Some(_) => may_deliver_until = Instant::now() + SILENCE_MAX,
            None if entry.is_some_and(|it| it.away.is_some()) => may_deliver_until = Instant::now(),
            // Otherwise each repetition of the command would wait anew for a node that has failed.
            None if force && !was_drained && entry.is_some_and(has_long_been_asked) => {
                may_deliver_until = Instant::now();
            }
            None => {}
        }
        let Handover { is_idle, text } =
            handover_state(&status, node, Instant::now() < may_deliver_until);
        was_drained |=
            entry.is_some_and(|entry| own_phase(entry).is_some_and(|it| it != Phase::None));
        if text != *last_step {
            printer.print(&text);
        }
        *last_step = text;

        let is_unsafe_too_long = last_safe_at.elapsed() > UNSAFE_TIME_MAX;
        // Two independent things decide whether to go on waiting: whether the node is idle, and
        // whether the cluster can do without it. In a cluster of three with one node down, for
        // example, a second node can hand over all its work, but its vote is still needed.
        match Survival::of(&status).may_stop(node) {
            Ok(()) if is_idle => {
                print_remaining_tolerance(&status, printer);
                return DrainEnd::SafeToStop;
            }
            // Some destination takes mail only from this node's IP address. Waiting would not
            // change that, and any stranger's server can cause it. So it only earns a warning, and
            // the next arm does not count it as time during which a stop was unsafe.
            Err(why @ UnsafeStop::OnlyWay(_)) if is_idle => return DrainEnd::IdleButUnsafe(why),
            Ok(()) | Err(UnsafeStop::OnlyWay(_)) => last_safe_at = Instant::now(),
            // An election or a failed probe may be over in a moment, so wait even with `force`.
            Err(UnsafeStop::Unsettled(_)) if !is_unsafe_too_long => {}
            Err(why) if force && is_idle => return DrainEnd::IdleButUnsafe(why),
            Err(why) if !force && is_unsafe_too_long => return DrainEnd::UnsafeTooLong(why),
            // Keep waiting: with `force` until the node is idle, and without it for recovery.
            Err(_) => {}
        }
        sleep(POLL).await;
    }
}

fn has_long_been_asked(node: &NodeStatus) -> bool {
    node.drain
        .as_ref()
        .is_some_and(|it| now_ms().saturating_sub(it.since_ms) >= millis(SILENCE_MAX))
}

/// Returns the phase of the drain that a node reports itself, if it answers.
fn own_phase(node: &NodeStatus) -> Option<Phase> {
    Some(node.report.as_ref()?.drain.as_ref()?.phase())
}

/// Whether the cluster and the node itself agree that the node is not drained.
fn is_undrained(node: &NodeStatus) -> bool {
    node.state == "up" && own_phase(node) == Some(Phase::None)
}

/// Prints which failures the cluster survives without its drained nodes, if any node names a site.
///
/// A site is a group of nodes that can fail together. `any_site` says whether the cluster survives
/// the loss of any one of them, and is `None` if no sites are configured.
fn print_remaining_tolerance(status: &StatusReply, printer: &StepPrinter<'_>) {
    let survival = Survival::without_drained(status);
    if survival.any_site().is_some() {
        printer.print(&format!("while it is stopped, the cluster {survival}"));
    }
}

pub(crate) async fn undrain(
    cluster: &Cluster,
    name_or_number: &str,
    time_limit: Duration,
    as_json: bool,
) -> Result<(), Failure> {
    let mut admin = address::connect(cluster).await?;
    let status = status::ask(&mut admin).await?;
    let node = status::find_node(&status, name_or_number)?;
    if names::node_status(&status, node).is_some_and(|node| node.report.is_none()) {
        note!("ppswctl: waiting for {}, which is down: start it", names::label_of(&status, node));
    }

    undrain_and_wait(cluster, node, time_limit).await?;
    let latest = poll_status(cluster).await.unwrap_or_default();
    if let Some(doubt) = doubt_about_disk(names::node_status(&latest, node)) {
        note!("ppswctl: warning: {} {doubt}; see `ppswctl status`", names::label_of(&status, node));
    }
    let report = Undrained {
        node,
        state: "up",
        name: names::label_of(&status, node),
        is_witness: is_witness(&status, node),
    };
    crate::print(&report, as_json);
    Ok(())
}

/// Says why a node's disk may not work. A node can lead its partition for a while with a disk that
/// hangs.
fn doubt_about_disk(node: Option<&NodeStatus>) -> Option<&'static str> {
    let Some(node) = node.filter(|node| node.report.is_some()) else {
        return Some("has not answered, so its disk was not tested");
    };
    // A node of an old release has no probe.
    let probe = node.probe.as_ref()?;
    if probe.is_missing {
        Some("has not answered the test of its disk in time")
    } else if probe.stores {
        None
    } else {
        Some("could not write to its disk in time")
    }
}

/// Undrains a node, and waits until it leads its own partition, unless it is a witness.
pub(crate) async fn undrain_and_wait(
    cluster: &Cluster,
    node: u64,
    time_limit: Duration,
) -> Result<(), Failure> {
    let mut admin = address::connect(cluster).await?;
    admin.undrain(UndrainRequest { node }).await?;
    let wait_until_in_service = timeout(time_limit, async {
        while !is_in_service(cluster, node).await {
            sleep(POLL).await;
        }
    });
    if wait_until_in_service.await.is_err() {
        return Err(Failure::TimedOut(format!(
            "node {node} is back in service, but does not lead its own partition after {time_limit:?}; see `ppswctl status`"
        )));
    }
    Ok(())
}

/// Asks any node for the cluster's status. It connects anew each time, because the node that was
/// asked before may be restarting.
pub(crate) async fn poll_status(cluster: &Cluster) -> Option<StatusReply> {
    let mut admin = address::connect(cluster).await.ok()?;
    status::ask(&mut admin).await.ok()
}

/// How far a draining node has got.
struct Handover {
    is_idle: bool,
    /// The current step, in words for the operator.
    text: String,
}

/// Reads the progress of a drain from the status. A node that does not answer counts as idle once
/// other nodes lead all partitions, unless it `may_deliver` still.
fn handover_state(status: &StatusReply, node: u64, may_deliver: bool) -> Handover {
    let node_status = names::node_status(status, node);
    let is_leader = status.partitions.iter().any(|partition| partition.leader == node);
    match node_status.and_then(|node| node.report.as_ref()) {
        Some(report) => {
            let progress = report.drain.clone().unwrap_or_default();
            let is_idle = progress.phase() == Phase::Safe && !is_leader;
            Handover { is_idle, text: describe_progress(&progress) }
        }
        None => {
            // The leader 0 means that a partition has none. The silent node may have led it, so the
            // handover is not complete until another node has been elected.
            let leaderless = status.partitions.iter().find(|partition| partition.leader == 0);
            let text = match leaderless {
                None if may_deliver => format!(
                    "does not answer, and may be in the middle of a delivery; waiting up to {SILENCE_MAX:?}"
                ),
                None => "does not answer; others lead all partitions".to_owned(),
                Some(partition) => {
                    format!("does not answer; partition {} has no leader", partition.id)
                }
            };
            Handover { is_idle: leaderless.is_none() && !is_leader && !may_deliver, text }
        }
    }
}

fn is_witness(status: &StatusReply, node: u64) -> bool {
    status.nodes.iter().any(|n| n.member.as_ref().is_some_and(|m| m.id == node && m.witness))
}

/// Whether a node is up and leads its own partition, which has the node's number. A witness only
/// has to be up.
async fn is_in_service(cluster: &Cluster, node: u64) -> bool {
    let Some(status) = poll_status(cluster).await else { return false };
    let is_up = names::node_status(&status, node).is_some_and(|node| node.state == "up");
    let is_leader = status.partitions.iter().any(|p| u64::from(p.id) == node && p.leader == node);
    is_up && (is_leader || is_witness(&status, node))
}

fn describe_phase(progress: &DrainProgress) -> String {
    match progress.phase() {
        Phase::None => "has not received the drain request yet".to_owned(),
        Phase::Sessions if progress.open_transactions == 0 => {
            "no SMTP transaction is open".to_owned()
        }
        Phase::Sessions => {
            format!(
                "waiting for {} to end",
                counted(progress.open_transactions, "SMTP transaction")
            )
        }
        Phase::Partitions if progress.partitions.is_empty() => {
            "leads no partition, but has deliveries to finish".to_owned()
        }
        Phase::Partitions => format!("handing over {}", list_led_groups(progress)),
        Phase::Safe => "leads no partition".to_owned(),
    }
}

/// Lists the groups that a draining node still leads, with the work that each has left.
fn list_led_groups(progress: &DrainProgress) -> String {
    let descriptions = progress.partitions.iter().map(|group| match group.partition {
        0 => "control group".to_owned(),
        id => {
            let messages = counted(group.messages, "message");
            let attempts = counted(group.attempts, "attempt");
            format!("partition {id} ({messages}, {attempts} in flight)")
        }
    });
    descriptions.collect::<Vec<_>>().join(", ")
}

/// Describes the phase of a drain, and whatever holds it up.
///
/// A delivery is *unanswered* if it has sent the whole message and waits for the reply. If the node
/// stopped now, nobody would learn the result, and the message would be sent again. The text is one
/// line, such as:
///
/// ```text
/// handing over partition 2 (40 messages, 1 attempt in flight); waiting for 1 answer,
/// without which these may arrive twice: 1vN3kq-000001-02 to mx.example.org
/// ```
fn describe_progress(progress: &DrainProgress) -> String {
    let mut text = describe_phase(progress);
    if progress.unanswered_count > 0 {
        let named = progress
            .unanswered
            .iter()
            .map(|delivery| format!("{} to {}", delivery.id, delivery.destination));
        let named = named.collect::<Vec<_>>().join(", ");
        let answers = counted(progress.unanswered_count, "answer");
        text.push_str(&format!(
            "; waiting for {answers}, without which these may arrive twice: {named}"
        ));
    }
    if !progress.trouble.is_empty() {
        text.push_str(&format!("; problem: {}", progress.trouble));
    }
    text
}

#[derive(Serialize)]
struct Drained {
    node: u64,
    state: &'static str,
    safe_to_stop: bool,
    #[serde(skip)]
    name: String,
    /// Why stopping the node is unsafe, if it is.
    #[serde(skip)]
    unsafe_reason: Option<UnsafeStop>,
    /// The time limit has ended before the wait for a node that does not answer.
    #[serde(skip)]
    is_silent: bool,
}

impl fmt::Display for Drained {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        match &self.unsafe_reason {
            Some(UnsafeStop::OnlyWay(why)) => writeln!(f, "{name}: drained, but {why}"),
            Some(why) => writeln!(f, "{name}: drained, but stopping it halts mail: {why}"),
            None if self.is_silent => {
                writeln!(f, "{name}: drained, but it may still be delivering")
            }
            None => writeln!(f, "{name}: drained, safe to stop"),
        }
    }
}

#[derive(Serialize)]
struct Undrained {
    node: u64,
    state: &'static str,
    #[serde(skip)]
    name: String,
    #[serde(skip)]
    is_witness: bool,
}

impl fmt::Display for Undrained {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_witness {
            writeln!(f, "{}: back in service as a witness", self.name)
        } else {
            writeln!(f, "{}: back in service, leads its own partition", self.name)
        }
    }
}

#[cfg(test)]
mod tests {
    use ppsw_proto::control::{NodeReport, ProbeReply};

    use super::*;

    #[test]
    fn disk_is_in_doubt_unless_its_probe_has_succeeded() {
        let doubt = |stores, is_missing| {
            let probe = Some(ProbeReply { stores, is_missing, ..ProbeReply::default() });
            let report = Some(NodeReport::default());
            doubt_about_disk(Some(&NodeStatus { report, probe, ..NodeStatus::default() }))
        };
        assert_eq!(doubt(true, false), None);
        assert!(doubt(false, false).unwrap().contains("could not write"));
        assert!(doubt(false, true).unwrap().contains("has not answered"));
        assert!(doubt_about_disk(None).unwrap().contains("not tested"));
    }
}
