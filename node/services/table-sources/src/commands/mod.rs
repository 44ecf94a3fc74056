//! Updates the tables that a command generates (`[[table_source]]`), for example from an LDAP
//! server. The leader of the control group runs the commands, and mails problems to the postmaster.

mod content;
mod entries;
mod error;
mod ldif;
mod printed;
mod routes_first;
mod run;
mod skipped;
mod templates;
mod values;

use std::{collections::HashMap, fmt::Write as _, sync::Arc, time::Duration};

use futures::future::join_all;
use metrics::{describe_gauge, gauge};
use ppsw_base::{Clock, UnixMs, levels::PATTERNS_LEVEL};
use ppsw_config::TableSourceConfig;
use ppsw_control::{
    Plane,
    source_runs::SourceRuns,
    versions::{ActivationOutcome, Expected, NewContent, NewContents, VersionError},
};
use ppsw_deliver::reports::own_mail::OwnMail;
use ppsw_interface::{Cluster as _, flow::FlowRecords};
use ppsw_mail::message::{bounce::wrap, plain};
use ppsw_policy::{AddressForm, Configuration};
use ppsw_proto::control as pb;
use ppsw_soft_state::leader::OnLeader;
use ppsw_sys::{blocking, command::Printed};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use self::{
    error::{OutputError, UpdateError},
    skipped::Skipped,
};
use crate::domains::{Notification, Writer};

/// Interval between notifications about the same table.
const REMINDER_INTERVAL: Duration = Duration::from_secs(24 * 3_600);

/// How long a new cluster may need to find out that its nodes know all kinds of tables.
const FEATURE_LEVEL_WAIT: Duration = Duration::from_secs(10);
const FEATURE_LEVEL_POLL: Duration = Duration::from_millis(100);

/// Names the change in the cluster's audit trail.
const AUDIT_ACTOR: &str = "table source";

/// The table sources of a node, with what is needed to update their tables.
pub struct Sources {
    pub sources: Vec<TableSourceConfig>,
    pub plane: Plane,
    pub configuration: watch::Receiver<Arc<Configuration>>,
    /// Sends the messages that the node itself writes.
    pub own: OwnMail,
    pub flow: FlowRecords,
    pub clock: Arc<dyn Clock>,
    pub host_name: String,
}

/// A problem about which the postmaster is notified.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum ProblemKind {
    /// The table could not be updated at all.
    UpdateFailed,
    /// The table was updated without some rows.
    BadRows,
    /// The table was updated only so far that the doubtful mail waits.
    MailWaits,
}

/// The parts of a notification that depend on the problem.
struct Wording {
    subject: &'static str,
    finding: &'static str,
    consequence: &'static str,
}

impl ProblemKind {
    const fn wording(self) -> Wording {
        match self {
            Self::UpdateFailed => Wording {
                subject: "cannot be updated",
                finding: "Its last output cannot be used",
                consequence: "The table is unchanged.",
            },
            Self::MailWaits => Wording {
                subject: "cannot be updated",
                finding: "Its last output cannot be used as it is",
                consequence: "Meanwhile, the mail that depends on this is deferred.",
            },
            Self::BadRows => Wording {
                subject: "has bad rows",
                finding: "Some rows of its last output cannot be used",
                consequence: "The rest of the table is up to date. Mail for an alias without a usable address is deferred, and any other key without a usable value keeps its last one. If it has none, a table of routes defers its mail, and other tables leave it out.",
            },
        }
    }
}

impl Sources {
    /// Keeps the tables up to date while this node leads the control group. Never returns.
    pub async fn follow(self) {
        describe_gauge!(
            "ppsw_table_source_failing",
            "1 if the last update of this table has failed, on the node that runs the updates."
        );

        let tables = self.sources.iter().map(|it| (&*it.table, it.refresh_on_miss));
        let runs = SourceRuns::for_sources(&Vec::from_iter(tables));
        self.plane.set_sources(runs.clone());

        // Wait for the cluster's feature level. Otherwise the first run in a new cluster could
        // fail, and the next may be an hour away.
        let deadline = Instant::now() + FEATURE_LEVEL_WAIT;
        while !self.plane.supports(PATTERNS_LEVEL) && Instant::now() < deadline {
            sleep(FEATURE_LEVEL_POLL).await;
        }
        let sources = self.sources.iter().zip(&runs);
        join_all(sources.map(|(source, runs)| self.keep_table_updated(source, runs))).await;
        // Without any source, there is nothing to do.
        std::future::pending::<()>().await;
    }

    /// Updates one table at its interval, and when `runs` asks for it. While a kind of problem lasts,
    /// the postmaster is notified of it once per [`REMINDER_INTERVAL`]. Never returns.
    async fn keep_table_updated(&self, source: &TableSourceConfig, runs: &SourceRuns) {
        let mut last_output = None;
        let mut notified_at: HashMap<ProblemKind, UnixMs> = HashMap::new();
        let mut job = OnLeader::every(source.every, || self.may_update()).starting_now();
        let table = &source.table;
        let failing = gauge!("ppsw_table_source_failing", "table" => table.clone());
        loop {
            // A node that is not in charge of the updates forgets its earlier failures.
            let turn = job.turn_or(|| {
                notified_at.clear();
                failing.set(0.0);
            });
            tokio::select! {
                () = turn => {}
                () = self.extra_turn(table, runs) => {}
            }
            let result = self.run(source, runs, &mut last_output).await;
            failing.set(f64::from(u8::from(result.is_err())));
            self.record_flow_status(table, result.is_ok());

            // With extra runs, a source that fails now and then must not cause more mail than without.
            let now = self.clock.now();
            let (problem, why) = match &*result {
                Ok((Skipped { count: 0, .. }, _)) => {
                    notified_at.retain(|_, at| now.since(*at) < source.every);
                    continue;
                }
                Ok((skipped, _)) => {
                    let count = skipped.count;
                    let examples = skipped.examples.join("; ");
                    tracing::warn!(table, count, examples, "values of a table source are skipped");
                    notified_at.retain(|kind, at| {
                        *kind == ProblemKind::BadRows || now.since(*at) < source.every
                    });
                    (ProblemKind::BadRows, skipped.explain(format!("Skipped: {count}")))
                }
                Err(error) => {
                    let why = error.to_string();
                    tracing::warn!(table, why, "a table cannot be updated");
                    match error {
                        UpdateError::RecipientsUnknown(_) => (ProblemKind::MailWaits, why),
                        _ => (ProblemKind::UpdateFailed, why),
                    }
                }
            };

            if notified_at.get(&problem).is_none_or(|last| now.since(*last) >= REMINDER_INTERVAL) {
                match self.notify_postmaster(source, problem, &why).await {
                    Ok(()) => {
                        notified_at.insert(problem, now);
                    }
                    Err(why) => tracing::warn!(why, "cannot notify the postmaster"),
                }
            }
        }
    }

    /// Whether this node should run the commands now. A new cluster has no tables before its first
    /// push, so an earlier update would fail, and the next one would come a whole interval later.
    fn may_update(&self) -> bool {
        self.plane.leads_control() && self.plane.versions().any()
    }

    /// Records the result of an update for the monitoring of the mail flow.
    fn record_flow_status(&self, table: &str, has_succeeded: bool) {
        let now = self.clock.now();
        if has_succeeded {
            self.flow.works(pb::FlowStep::TableSource, table, now);
        } else {
            self.flow.is_broken(pb::FlowStep::TableSource, table, now);
        }
    }

    /// Replaces the table by the output of its command, if that changes it. `is_forced` skips the
    /// guards against large losses.
    async fn update(
        &self,
        source: &TableSourceConfig,
        runs: &SourceRuns,
        output: Printed,
        is_forced: bool,
    ) -> Result<(Skipped, ActivationOutcome), UpdateError> {
        let settings = source.clone();
        let configuration = self.configuration.borrow().clone();
        let read = blocking::run(move || {
            content::from_output(&settings, &output, &configuration, is_forced)
        });
        let content::Content { text, skipped, force } = match read.await {
            Ok(content) => content,
            Err(error) => return Err(self.defer_if_in_doubt(source, error).await),
        };

        self.load_routes_for(source, runs, &text).await?;
        match self.replace(source, text, force).await {
            Ok(outcome) => Ok((skipped, outcome)),
            Err(VersionError::Refused { lines, forcible: true }) => Err(UpdateError::NeedsForce {
                reasons: lines.join("\n"),
                table: source.table.clone(),
                skipped,
            }),
            Err(error) => Err(error.into()),
        }
    }

    /// Makes mail wait if an unusable output may have removed its recipients. Returns what to report.
    async fn defer_if_in_doubt(
        &self,
        source: &TableSourceConfig,
        error: OutputError,
    ) -> UpdateError {
        let settings = source.clone();
        let configuration = self.configuration.borrow().clone();
        let (text, error) =
            blocking::run(move || (content::deferring(&settings, &configuration, &error), error))
                .await;
        let Some(text) = text else { return error.into() };
        match self.replace(source, text, false).await {
            Ok(_) => UpdateError::RecipientsUnknown(error),
            // The policy also uses the table in a way that does not allow `:defer:`.
            Err(VersionError::Refused { .. }) => error.into(),
            Err(failure) => failure.into(),
        }
    }

    async fn replace(
        &self,
        source: &TableSourceConfig,
        text: String,
        force: bool,
    ) -> Result<ActivationOutcome, VersionError> {
        let path = content::path(source);
        let file = NewContent { path, content: Some(text.into()), expected: Expected::Anything };
        let new = NewContents {
            files: vec![file],
            by: AUDIT_ACTOR.to_owned(),
            author: String::new(),
            reason: "new output of its command".to_owned(),
            source: pb::Source::Edit,
            force,
        };
        self.plane.change(new).await
    }

    /// Sends a description of the problem to the postmaster of this system.
    async fn notify_postmaster(
        &self,
        source: &TableSourceConfig,
        problem: ProblemKind,
        why: &str,
    ) -> Result<(), String> {
        let configuration = self.configuration.borrow().clone();
        let options = configuration.options();
        let table = &source.table;
        let command = source.command.join(" ");

        let mut body =
            format!("The table {table} is printed by\r\n\r\n    {}\r\n\r\n", plain(&command));
        let Wording { subject, finding, consequence } = problem.wording();
        let _ = write!(body, "{finding}:\r\n\r\n");
        for line in why.lines() {
            let _ = write!(body, "{}", wrap(&plain(line), "    ", "      "));
        }
        let footer = format!(
            "{consequence} You will get a daily reminder until the problem is fixed, and no further notice after that."
        );
        let _ = write!(body, "\r\n{}", wrap(&footer, "", ""));

        let notification = Notification {
            from: "Mail tables",
            domain: options.qualify_domain.clone(),
            subject: format!("The table {table} {subject}"),
            body,
        };
        let host_name = &*self.host_name;
        let sent = self.own.send(AddressForm::Original, |id, now| {
            notification.to_message(&Writer { options, host_name, id, now })
        });
        sent.await.map(drop)
    }
}
