//! Makes sure that a version's impact on mail is assessed before the version becomes active,
//! whether it comes from a push, a rollback or a restore.
//!
//! A version that affects many recipients gets a *grace period*. During it, mail that would fail
//! only under the new version is deferred, so that an operator has time to roll back.

use std::{sync::Arc, time::Instant};

use ppsw_proto::control::{self as pb, activate::Version as VersionChoice, command::Change};

use super::{VersionError, activate::submit, command_id, grace, impact, members};
use crate::{
    context::Context,
    state::{BlobHash, FileSet, State},
};

/// A version that the members have prepared and checked against their mail, ready to be activated.
pub(super) struct Assessed {
    prepared: members::Prepared,
    impact: pb::PushImpact,
    removed_passwords: Vec<String>,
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
        blobs: &[BlobHash],
        record_people: impl Future<Output = Result<Vec<String>, VersionError>>,
    ) -> Result<Self, VersionError> {
        let begun = context.clock.instant();
        let prepared = members::prepare(context, state, Some(file_set), blobs).await?;
        let removed_passwords = record_people.await?;
        let impact = impact::everywhere(context, state, file_set, &prepared).await;
        Ok(Self { prepared, impact, removed_passwords, begun })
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
        let Self { prepared, impact, removed_passwords, begun } = self;
        let number = match version {
            VersionChoice::Push(_) => state.versions.next(),
            VersionChoice::Rollback(number) => number,
        };
        let command = to_command(pb::Activate {
            id: command_id(),
            expected: state.versions.generation,
            credit: Some(credit.clone()),
            version: Some(version),
            // Use the newest state, because an operator may have ended a grace period meanwhile.
            grace: grace::after_activation(
                &context.state(),
                number,
                &impact,
                credit,
                context.now(),
            ),
        });

        let done = submit(context, state, prepared, begun, command).await?;
        let grace = context.state().grace(context.now()).cloned();
        Ok(done.map(|done| pb::ActivatedEverywhere {
            impact: Some(impact),
            grace,
            removed_passwords,
            ..done
        }))
    }
}
