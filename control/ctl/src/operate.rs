//! `queue retry|hold|release|bounce|drop|redirect`: changes the messages that match a filter.

use std::{fmt, process::ExitCode};

use ppsw_base::units::counted;
use ppsw_interface::{QueueAction, Verb};
use ppsw_proto::control::{OperateRequest, Operated};
use serde::Serialize;

use crate::{
    Failure,
    address::Admin,
    args::Selection,
    gaps::{Gaps, LeadersBefore},
    non_empty,
    preview::{self, Plan, Preview},
    queue, standing,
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
    if needs_confirmation {
        confirm_and_narrow(admin, &mut request, plan, &leaders_before).await?;
    }

    if let Some(duration) = selection.standing {
        standing::add(admin, request, duration, as_json).await?;
        return Ok(ExitCode::SUCCESS);
    }
    apply(admin, &verb, request, &leaders_before, as_json).await
}

/// Shows a preview, and fails if the user declines.
///
/// A confirmed command must not affect mail that the preview did not count, so the filter is
/// narrowed before and after the preview. A standing rule is meant to match later mail too.
async fn confirm_and_narrow(
    admin: &mut Admin,
    request: &mut OperateRequest,
    plan: Plan<'_>,
    leaders_before: &LeadersBefore,
) -> Result<(), Failure> {
    // Find the errors that the cluster would report before the user is asked.
    QueueAction::new(request)?;

    let filter = request.filter.get_or_insert_default();
    if plan.standing.is_none() {
        preview::limit_to_present_matches(admin, filter).await;
    }
    let preview = Preview::new(admin, leaders_before, filter).await?;
    preview.confirm(plan).await?;
    if plan.standing.is_none() {
        preview.exclude_newer(filter);
    }
    Ok(())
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
    request: OperateRequest,
    leaders_before: &LeadersBefore,
    as_json: bool,
) -> Result<ExitCode, Failure> {
    let filter = request.filter.clone().unwrap_or_default();
    let mut missing = filter.ids;
    let past_participle = verb.past();

    let mut pages = admin.operate(request).await?.into_inner();
    let mut items = Vec::new();
    let mut silent = Vec::new();
    let mut tally = Tally::default();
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

    let gaps = leaders_before.gaps(admin, filter.node, &silent).await;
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
