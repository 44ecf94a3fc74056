//! `queue retry|hold|release|bounce|drop|redirect`: changes the messages that match a filter.

use std::{fmt, process::ExitCode};

use ppsw_base::units::counted;
use ppsw_interface::{QueueAction, Verb};
use ppsw_proto::control::{OperateRequest, Operated, QueueFilter};
use serde::Serialize;

use crate::{
    Failure,
    address::Admin,
    args::Selection,
    gaps::{Gaps, LeadersBefore},
    non_empty,
    preview::{self, Plan, Preview},
    queue, standing, status,
};

/// Previews an operation, stores it as a standing rule, or applies it, as `selection` asks.
pub(crate) async fn operate(
    admin: &mut Admin,
    verb: Verb,
    selection: &Selection,
    as_json: bool,
) -> Result<ExitCode, Failure> {
    let (leaders_before, filter) = queue::prepare(admin, selection.filter.clone()).await?;
    let (wire_verb, to) = verb.to_proto();
    let mut request = OperateRequest {
        filter: Some(filter),
        verb: wire_verb.into(),
        reason: selection.reason.clone().unwrap_or_default(),
        to,
        by: String::new(),
        all: selection.all,
        rejection: None,
        only_quarantined: false,
        counts_members: true,
    };

    let plan = Plan { verb: &verb, standing: selection.standing };
    // Operations on recipients cannot be undone.
    let needs_confirmation =
        verb.is_about_recipients() && !selection.yes && preview::is_interactive();
    if selection.dry_run {
        validate_dry_run(&request)?;
        let filter = request.filter.get_or_insert_default();
        let preview = Preview::new(admin, &leaders_before, filter).await?;
        return Ok(preview.print(plan, as_json));
    }
    let filter = request.filter.clone().unwrap_or_default();
    let mut confirmed = None;
    if needs_confirmation {
        // Find the errors that the cluster would report before the user is asked.
        QueueAction::new(&request)?;
        let preview = Preview::new(admin, &leaders_before, &filter).await?;
        preview.confirm(plan).await?;
        confirmed = Some(preview);
    }

    // A standing rule is meant to match later mail too.
    if let Some(duration) = selection.standing {
        standing::add(admin, request, duration, as_json).await?;
        return Ok(ExitCode::SUCCESS);
    }
    let scope = match confirmed {
        Some(preview) => Scope::confirmed(admin, preview, &filter).await?,
        None => Scope { filters: vec![filter], uncounted: Gaps::default(), leaders_before },
    };
    apply(admin, &verb, request, scope, as_json).await
}

/// The mail that an operation is applied to.
struct Scope {
    /// Each takes one request.
    filters: Vec<QueueFilter>,
    /// The parts of the queue that are left out, because the confirmed count did not cover them.
    uncounted: Gaps,
    leaders_before: LeadersBefore,
}

impl Scope {
    async fn confirmed(
        admin: &mut Admin,
        preview: Preview,
        filter: &QueueFilter,
    ) -> Result<Self, Failure> {
        // A leader that was elected while the user read the question leaves no gap.
        let status = status::ask(admin).await.map_err(|_| {
            let text =
                "nothing was changed, because the node no longer answers: repeat the command";
            Failure::Unreachable(text.to_owned())
        })?;
        let (filters, uncounted) = preview.into_confirmed(filter);
        Ok(Self { filters, uncounted, leaders_before: LeadersBefore::new(status) })
    }
}

/// Counts the results of an operation.
#[derive(Default)]
struct Tally {
    changed: u64,
    refused: u64,
    /// The deliveries of changed messages that were too far along to be stopped.
    under_way: u64,
}

impl Tally {
    fn add(&mut self, item: &Operated) {
        if item.refused.is_empty() {
            self.under_way += u64::from(item.under_way);
            self.changed += 1;
        } else {
            self.refused += 1;
        }
    }
}

/// Runs the operation, and prints the result for each message. The exit code is 1 if a message was
/// refused, an id is not in the queue, or the leader of a partition did not answer.
async fn apply(
    admin: &mut Admin,
    verb: &Verb,
    mut request: OperateRequest,
    Scope { filters, uncounted, leaders_before }: Scope,
    as_json: bool,
) -> Result<ExitCode, Failure> {
    let mut missing = request.filter.take().unwrap_or_default().ids;
    let node = filters.first().map_or(0, |filter| filter.node);
    let past_participle = verb.past();

    let mut items = Vec::new();
    let mut silent = Vec::new();
    let mut tally = Tally::default();
    for filter in filters {
        let request = OperateRequest { filter: Some(filter), ..request.clone() };
        let mut pages = admin.operate(request).await?.into_inner();
        while let Some(page) = pages.message().await? {
            silent.extend(page.silent);
            for item in page.items {
                missing.retain(|id| *id != item.id);
                tally.add(&item);
                if as_json {
                    items.push(item);
                } else {
                    crate::print(&MessageResult::new(&item, past_participle), false);
                }
            }
        }
    }
    silent.sort_unstable();
    silent.dedup();

    let mut gaps = leaders_before.gaps(admin, node, &silent).await;
    gaps.include(uncounted);
    gaps.warn();
    let Tally { changed, refused, under_way } = tally;
    let report = OperationReport {
        done: past_participle,
        messages: items.iter().map(|item| MessageResult::new(item, past_participle)).collect(),
        missing: &missing,
        silent: &silent,
        missing_partitions: &gaps.partitions,
        gaps: &gaps,
        under_way,
        changed,
        refused,
    };
    crate::print(&report, as_json);
    let all_done = refused == 0 && gaps.is_empty() && missing.is_empty();
    Ok(if all_done { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Finds the errors that the cluster would report, except that a dry run needs no `--reason`.
fn validate_dry_run(request: &OperateRequest) -> Result<(), Failure> {
    let mut request = request.clone();
    if request.reason.is_empty() {
        request.reason = "a dry run".to_owned();
    }
    QueueAction::new(&request)?;
    Ok(())
}

/// The result of an operation. Its text form leaves out the messages, because each was printed when
/// it arrived.
#[derive(Serialize)]
struct OperationReport<'a> {
    /// The past participle of the verb, such as "held".
    done: &'static str,
    messages: Vec<MessageResult<'a>>,
    /// The requested message ids that were not found.
    missing: &'a [String],
    /// The nodes that did not answer.
    silent: &'a [u64],
    missing_partitions: &'a [u32],
    /// The number of deliveries that were too far along to be stopped.
    under_way: u64,
    /// The parts of the queue that the answer does not cover.
    #[serde(skip)]
    gaps: &'a Gaps,
    #[serde(skip)]
    changed: u64,
    #[serde(skip)]
    refused: u64,
}

impl fmt::Display for OperationReport<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for id in self.missing {
            writeln!(f, "{}", self.gaps.not_found(id))?;
        }
        if self.under_way > 0 {
            writeln!(f, "{}", standing::describe_unstoppable(self.under_way))?;
        }
        writeln!(f, "{} {}, {} refused", counted(self.changed, "message"), self.done, self.refused)
    }
}

#[derive(Serialize)]
struct MessageResult<'a> {
    id: &'a str,
    node: u64,
    recipients: u32,
    /// The reason why the message was not changed, or `None` if it was.
    refused: Option<&'a str>,
    #[serde(skip)]
    past_participle: &'static str,
}

impl<'a> MessageResult<'a> {
    fn new(item: &'a Operated, past_participle: &'static str) -> Self {
        Self {
            id: &item.id,
            node: item.node,
            recipients: item.recipients,
            refused: non_empty(&item.refused),
            past_participle,
        }
    }
}

impl fmt::Display for MessageResult<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, past_participle, .. } = self;
        match self.refused {
            None => {
                writeln!(f, "{id}: {past_participle}, {}", counted(self.recipients, "recipient"))
            }
            Some(why) => writeln!(f, "{id}: not {past_participle}: {why}"),
        }
    }
}
