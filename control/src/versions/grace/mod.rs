//! The grace period that follows a change of the policy or its tables.
//!
//! Each change keeps the configuration that it replaces, as a *baseline*. Until the period ends,
//! mail that fails under the running configuration, but would not have failed under a baseline, is
//! deferred. That gives an operator time to undo a mistake (docs/reference/grace.md).
//!
//! This file begins and ends periods. [`baselines`] has the configurations that a node holds for
//! them, and [`deferrals`] notes whether the deferred mail looks like a mistake.

pub(crate) mod baselines;
pub(crate) mod loader;
pub(super) mod sampled;

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use ppsw_base::{NodeId, UnixMs, people::Cause};
use ppsw_interface::deferrals;
use ppsw_proto::control::{self as pb, command::Change};
use tokio::time::sleep;

use super::{
    VersionError,
    files::{self, ActiveFiles},
};
use crate::{
    context::{CommandError, Context},
    limits,
    state::{BlobHash, State, is_bookkeeping},
};

const PASSWORDS: &str = "users/passwd";

/// How long a confirmation waits for the members, so that it is in force when the command returns.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(3);

/// Describes the active configuration, which `version` is about to replace.
pub(super) fn replaced_by(
    state: &State,
    version: u64,
    period: Duration,
    now: UnixMs,
) -> Option<pb::Replaced> {
    if period.is_zero() {
        return None;
    }
    let versions = &state.versions;
    let grace = pb::PushGrace { version, baseline: versions.active, ..pb::PushGrace::default() };
    let period = pb::StandingRule {
        grace: Some(grace),
        since_ms: now.0,
        until_ms: now.plus(period).0,
        ..pb::StandingRule::default()
    };
    Some(pb::Replaced { generation: versions.generation, ..files_of(state, period) })
}

/// Adds the files of its baseline to a period: that version, with the tables that are set now.
fn files_of(state: &State, period: pb::StandingRule) -> pb::Replaced {
    let baseline = period.grace.as_ref().map_or(0, |grace| grace.baseline);
    pb::Replaced {
        period: Some(period),
        manifest: state.versions.manifest(baseline).map(BlobHash::to_bytes).unwrap_or_default(),
        listing: state.versions.listing.map(BlobHash::to_bytes).unwrap_or_default(),
        ..pb::Replaced::default()
    }
}

/// Describes the active configuration, in which the tables at `paths` are about to be replaced.
///
/// That drops their edits from the journal, so the edited contents are stored as blobs.
pub(super) async fn replaced_tables(
    context: &Arc<Context>,
    files: &ActiveFiles,
    paths: &[&str],
    period: Duration,
    now: UnixMs,
) -> Result<Option<pb::Replaced>, VersionError> {
    let state = &files.state;
    let running = context.hooks.running();
    // An empty file that only waits for its source says nothing about which mail should pass.
    let is_placeholder =
        |path: &str| running.as_ref().is_some_and(|it| it.awaits(path) && it.entries_of(path) == 0);
    let mut paths = paths.to_vec();
    paths.retain(|path| !is_bookkeeping(path) && !is_placeholder(path));
    let Some(first) = paths.first() else { return Ok(None) };
    let Some(mut replaced) = replaced_by(state, state.versions.active, period, now) else {
        return Ok(None);
    };
    if let Some(grace) = replaced.period.as_mut().and_then(|period| period.grace.as_mut()) {
        table_name(first).clone_into(&mut grace.table);
    }
    for path in paths {
        if !files.is_edited(path) {
            continue;
        }
        let content = files.read(context, path).await?.unwrap_or_default();
        let sha256 = BlobHash::of(&content).to_bytes();
        let bytes = content.len() as u64;
        replaced.edited.push(pb::FileRef { path: path.to_owned(), sha256, bytes });
        files::store(context, vec![content]).await?;
    }
    Ok(Some(replaced))
}

fn table_name(path: &str) -> &str {
    path.strip_prefix("tables/").unwrap_or(path)
}

/// Returns the cause with which the replacement of the tables at `paths` is recorded for people.
pub(super) fn cause_of_replacing(state: &State, paths: &[&str], now: UnixMs) -> Cause {
    let first = paths.iter().find(|path| !is_bookkeeping(path)).map(|path| table_name(path));
    let periods = state.versions.replaced_at(now).filter_map(|replaced| replaced.period.as_ref());
    let of_table = periods.filter(|it| it.grace.as_ref().map(|it| it.table.as_str()) == first);
    match of_table.map(|period| period.since_ms).min() {
        // People who return with their passwords are recognised by those.
        Some(since_ms) if !paths.contains(&PASSWORDS) => Cause::ChangeInGrace { since_ms },
        _ => Cause::Change,
    }
}

/// Returns the grace periods that are in force, with their baselines, the oldest first.
fn in_force(state: &State, now: UnixMs) -> Vec<pb::Replaced> {
    let sampled = state.grace(now).map(|rule| files_of(state, rule.clone()));
    sampled.into_iter().chain(state.versions.replaced_at(now).cloned()).collect()
}

/// Returns the grace period of the last change that has one, if it is still in force.
pub(crate) fn newest(state: &State, now: UnixMs) -> Option<pb::StandingRule> {
    let periods = in_force(state, now).into_iter().filter_map(|replaced| replaced.period);
    periods.max_by_key(|period| period.since_ms)
}

/// Returns the period that operators should see: the oldest one whose deferrals raise the alarm,
/// or else the newest.
pub(crate) fn shown(
    state: &State,
    nodes: &[pb::NodeStatus],
    now: UnixMs,
) -> Option<pb::StandingRule> {
    let mut period = newest(state, now)?;
    let oldest_alarming = alarming(nodes.iter().filter_map(|node| node.report.as_ref()));
    if let Some(alarming) = oldest_alarming {
        period.clone_from(alarming);
    }
    period.grace.get_or_insert_default().refuses = oldest_alarming.is_some();
    Some(period)
}

/// Returns the oldest period whose deferrals on these nodes look like a mistake.
pub(crate) fn alarming<'a>(
    reports: impl Iterator<Item = &'a pb::NodeReport>,
) -> Option<&'a pb::StandingRule> {
    let tables = reports.filter_map(|report| report.tables.as_ref());
    deferrals::alarming(tables.flat_map(|tables| &tables.deferrals))
}

/// Ends all grace periods, and waits until the members have done so too.
pub(crate) async fn confirm(
    context: &Arc<Context>,
    by: &str,
) -> Result<pb::ConfirmReply, CommandError> {
    let state = context.last_state();
    let periods = in_force(&state, context.now()).into_iter();
    let ended: Vec<_> = periods.filter_map(|replaced| replaced.period).collect();
    let Some(newest_ms) = ended.iter().map(|period| period.since_ms).max() else {
        return Ok(pb::ConfirmReply::default());
    };

    if let Some(rule) = ended.iter().find(|period| period.id > 0) {
        let ids = vec![rule.id];
        context.command_and_wait(Change::CancelStanding(pb::CancelStanding { ids })).await?;
    }
    // Only a cluster that knows this command can have replaced configurations.
    if !state.versions.replaced.is_empty() {
        let generation = state.versions.generation;
        context.command_and_wait(Change::ConfirmChanges(pb::ConfirmChanges { generation })).await?;
    }
    tracing::info!(by, generation = state.versions.generation, "changes confirmed");

    let answers = state.staying().map(|node| async move {
        if has_ended_periods(context, node, newest_ms).await { None } else { Some(node) }
    });
    Ok(pb::ConfirmReply { behind: join_all(answers).await.into_iter().flatten().collect(), ended })
}

/// Waits until a node applies no period that has begun by `since_ms`, unless it does not answer.
async fn has_ended_periods(context: &Context, node: NodeId, since_ms: u64) -> bool {
    let begun = context.clock.instant();
    while context.elapsed(begun) < CONFIRMATION_TIMEOUT {
        let Some(report) = context.report_of(node).await else { return false };
        let oldest_ms = report.tables.map_or(0, |tables| tables.grace_since_ms);
        if oldest_ms == 0 || oldest_ms > since_ms {
            return true;
        }
        sleep(limits::ACTIVATION_POLL).await;
    }
    false
}
