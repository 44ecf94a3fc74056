//! Makes sure that a version's impact on mail is assessed before the version becomes active,
//! whether it comes from a push, a rollback or a restore.
//!
//! The impact is a preview for the operator. It decides on the grace period only if the policy does
//! not have the option `grace_period`.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use ppsw_proto::control::{self as pb, activate::Version as VersionChoice, command::Change};

use super::{VersionError, activate::submit, command_id, grace, impact, members};
use crate::{
    context::Context,
    hooks::Compiled,
    state::{BlobHash, FileSet, State},
};

/// A version that the members have prepared and checked against their mail, ready to be activated.
pub(super) struct Assessed {
    prepared: members::Prepared,
    impact: pb::PushImpact,
    removed_passwords: Vec<String>,
    grace_period: Option<Duration>,
    /// When the preparation of the members began.
    begun: Instant,
}

impl Assessed {
    /// Prepares the members, and asks them for the impact. `record_people` runs in between, because
    /// the assessment has to know which users the version adds and removes.
    pub(super) async fn new(
        context: &Arc<Context>,
        state: &State,
        file_set: &FileSet,
        compiled: &dyn Compiled,
        blobs: &[BlobHash],
        record_people: impl Future<Output = Result<Vec<String>, VersionError>>,
    ) -> Result<Self, VersionError> {
        let begun = context.clock.instant();
        let prepared = members::prepare(context, state, Some(file_set), blobs).await?;
        let removed_passwords = record_people.await?;
        let impact = impact::everywhere(context, state, file_set, &prepared).await;
        Ok(Self {
            prepared,
            impact,
            removed_passwords,
            grace_period: compiled.grace_period(),
            begun,
        })
    }

    /// Activates the version with the grace period that it needs. `to_command` turns the
    /// activation into the command to submit. Returns `None` if another change was faster.
    pub(super) async fn activate(
        self,
        context: &Arc<Context>,
        state: &State,
        version: VersionChoice,
        credit: &pb::Credit,
        to_command: impl FnOnce(pb::Activate) -> Change,
    ) -> Result<Option<pb::ActivatedEverywhere>, VersionError> {
        let Self { prepared, impact, removed_passwords, grace_period, begun } = self;
        let number = match version {
            VersionChoice::Push(_) => state.versions.next(),
            VersionChoice::Rollback(number) => number,
        };
        let now = context.now();
        // A new cluster has had no mail, so the nodes' own directories are not worth keeping.
        let samples = [impact.queued, impact.recent];
        let has_past = state.versions.any() || samples.iter().flatten().any(|it| it.checked > 0);
        let period = grace_period.filter(|_| has_past);
        let deciding_impact = if grace_period.is_none() { Some(&impact) } else { None };
        let command = to_command(pb::Activate {
            id: command_id(),
            expected: state.versions.generation,
            credit: Some(credit.clone()),
            version: Some(version),
            // Use the newest state, because an operator may have ended a grace period meanwhile.
            grace: grace::sampled::after_activation(
                &context.state(),
                number,
                deciding_impact,
                credit,
                now,
            ),
            replaced: period.and_then(|period| grace::replaced_by(state, number, period, now)),
        });

        let done = submit(context, state, prepared, begun, command).await?;
        let grace = grace::newest(&context.state(), context.now());
        Ok(done.map(|done| pb::ActivatedEverywhere {
            impact: Some(impact),
            grace,
            lacks_grace_period: grace_period.is_none(),
            removed_passwords,
            ..done
        }))
    }
}
