//! Runs a source once, and decides when it runs ahead of its interval.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use ppsw_config::TableSourceConfig;
use ppsw_control::{
    source_runs::SourceRuns,
    versions::{ActivationOutcome, BlobHash, VersionError},
};
use ppsw_policy::Configuration;
use ppsw_proto::control as pb;
use ppsw_soft_state::leader::OnLeader;
use ppsw_sys::{
    blocking,
    command::{self, Printed},
};
use tokio::time::{Instant, sleep};

use super::{Sources, error::UpdateError, skipped::Skipped};

/// The longest interval of a source that has never succeeded, because mail waits for it.
const AWAITED_INTERVAL: Duration = Duration::from_secs(10);

/// The result of a run.
type Updated = Arc<Result<(Skipped, ActivationOutcome), UpdateError>>;

/// The last output of a command, and what became of it. Reading a large table takes seconds, so
/// that is not repeated unless the output or the configuration has changed.
pub(super) struct LastOutput {
    hash: BlobHash,
    /// An empty output is judged by this.
    has_stderr: bool,
    generation: u64,
    configuration: Weak<Configuration>,
    updated: Updated,
}

impl Sources {
    /// Waits until a source should run ahead of its interval, and this node leads.
    pub(super) async fn extra_turn(&self, table: &str, runs: &SourceRuns) {
        tokio::select! {
            () = runs.until_due() => {}
            () = self.until_awaited_for_long(table) => {}
        }
        OnLeader::every(Duration::ZERO, || self.may_update()).starting_now().turn().await;
    }

    async fn until_awaited_for_long(&self, table: &str) {
        loop {
            sleep(AWAITED_INTERVAL).await;
            if self.configuration.borrow().tables().awaited(table).is_some() {
                return;
            }
        }
    }

    /// Runs the command, updates the table, and tells those who wait for that.
    pub(super) async fn run(
        &self,
        source: &TableSourceConfig,
        runs: &SourceRuns,
        last: &mut Option<LastOutput>,
    ) -> Updated {
        let began = Instant::now();
        let updated = match command::run(&source.command).await {
            Ok(output) if runs.is_forced(began) => {
                *last = None;
                Arc::new(self.update(source, runs, output, true).await)
            }
            Ok(output) => self.update_unless_repeated(source, runs, output, last).await,
            Err(error) => Arc::new(Err(error.into())),
        };
        runs.record(began, describe(&source.table, &updated));
        updated
    }

    async fn update_unless_repeated(
        &self,
        source: &TableSourceConfig,
        runs: &SourceRuns,
        output: Printed,
        last: &mut Option<LastOutput>,
    ) -> Updated {
        let (hash, output) = blocking::run(move || (BlobHash::of(&output.stdout), output)).await;
        let has_stderr = !output.stderr.is_empty();
        let generation = self.plane.versions().generation;
        let configuration = Arc::downgrade(&self.configuration.borrow());
        if let Some(last) = last.as_ref()
            && last.hash == hash
            && last.has_stderr == has_stderr
            && last.generation == generation
            && last.configuration.ptr_eq(&configuration)
        {
            return Arc::clone(&last.updated);
        }

        let updated = Arc::new(self.update(source, runs, output, false).await);
        let may_differ_next_time = matches!(
            *updated,
            Ok((_, ActivationOutcome::Activated(_)))
                | Err(UpdateError::Cluster(VersionError::Unable(_) | VersionError::Changed(_)))
        );
        let known = LastOutput {
            hash,
            has_stderr,
            generation,
            configuration,
            updated: Arc::clone(&updated),
        };
        *last = if may_differ_next_time { None } else { Some(known) };
        updated
    }
}

fn describe(table: &str, updated: &Updated) -> pb::SourceRun {
    let mut run = pb::SourceRun { table: table.to_owned(), ..pb::SourceRun::default() };
    match &**updated {
        Ok((skipped, outcome)) => {
            run.skipped = skipped.count as u64;
            run.changed = matches!(outcome, ActivationOutcome::Activated(_));
            run.generation = match outcome {
                ActivationOutcome::Activated(activated) => activated.generation,
                ActivationOutcome::Unchanged(active) => active.generation,
                // Only a rollback asks for a confirmation.
                ActivationOutcome::Unconfirmed(_) => 0,
            };
        }
        Err(error) => {
            run.error = error.to_string();
            run.may_quote_output = matches!(
                error,
                UpdateError::Output(_)
                    | UpdateError::RecipientsUnknown(_)
                    | UpdateError::NeedsForce { skipped: Skipped { count: 1.., .. }, .. }
                    | UpdateError::Cluster(VersionError::Refused { .. })
            );
        }
    }
    run
}
