//! `queue retry|hold|release|bounce|drop|redirect`.

use std::process::ExitCode;

use ppsw_base::units::counted;
use ppsw_control::{Verb, Wanted};
use ppsw_proto::control::{OperateRequest, Operated};
use serde_json::{Value, json};

use crate::{
    Failure,
    address::Admin,
    args::{QueueCommand, Selection},
    preview::{self, Plan, Preview},
    queue, standing,
};

/// A command that changes queued messages, and its selection.
pub(crate) struct Operation<'a> {
    verb: Verb,
    selection: &'a Selection,
}

impl<'a> Operation<'a> {
    /// Returns `None` for commands that change nothing.
    pub(crate) fn of(command: &'a QueueCommand) -> Option<Self> {
        let (verb, selection) = match command {
            QueueCommand::Retry(selection) => (Verb::Retry, selection),
            QueueCommand::Hold(selection) => (Verb::Hold, selection),
            QueueCommand::Release(selection) => (Verb::Release, selection),
            QueueCommand::Bounce(selection) => (Verb::Bounce, selection),
            QueueCommand::Drop(selection) => (Verb::Drop, selection),
            QueueCommand::Redirect { selection, to } => {
                (Verb::Redirect { to: to.clone() }, selection)
            }
            QueueCommand::Summary(_)
            | QueueCommand::Groups { .. }
            | QueueCommand::List(_)
            | QueueCommand::Show { .. }
            | QueueCommand::Cat { .. }
            | QueueCommand::Rules
            | QueueCommand::Cancel { .. } => return None,
        };
        Some(Self { verb, selection })
    }
}

/// Runs the operation, and prints the result for each message. Exit code 1 if a message was refused, an id is not in the queue, or
/// the leader of a partition did not answer.
pub(crate) async fn operate(
    admin: &mut Admin,
    operation: &Operation<'_>,
    as_json: bool,
) -> Result<ExitCode, Failure> {
    let selection = operation.selection;
    let (before, filter) = queue::prepare(admin, selection.filter.clone()).await?;
    let node = filter.node;
    let mut missing = filter.ids.clone();
    let (verb, to) = operation.verb.to_proto();
    let mut request = OperateRequest {
        filter: Some(filter),
        verb: verb.into(),
        reason: selection.reason.clone().unwrap_or_default(),
        to,
        by: String::new(),
        all: selection.all,
        rejection: None,
        only_quarantined: false,
    };
    // These commands cannot be undone.
    let needs_confirmation =
        operation.verb.is_about_recipients() && !selection.yes && preview::is_interactive();
    if selection.dry_run || needs_confirmation {
        check(&request, selection.dry_run)?;
        let plan = Plan { verb: &operation.verb, standing: selection.standing };
        let filter = request.filter.get_or_insert_default();
        let preview = Preview::new(admin, &before, filter).await?;
        if selection.dry_run {
            return Ok(preview.print(plan, as_json));
        }
        preview.confirm(plan).await?;
        if selection.standing.is_none() {
            preview.exclude_newer(filter);
        }
    }
    if let Some(duration) = selection.standing {
        standing::add(admin, request, duration, as_json).await?;
        return Ok(ExitCode::SUCCESS);
    }
    let past = operation.verb.past();
    let mut pages = admin.operate(request).await?.into_inner();
    let (mut items, mut silent): (Vec<Operated>, Vec<u64>) = Default::default();
    let (mut done, mut refused) = (0_u64, 0_u64);
    while let Some(page) = pages.message().await? {
        silent.extend(page.silent);
        for item in page.items {
            missing.retain(|id| *id != item.id);
            if item.refused.is_empty() {
                done += 1
            } else {
                refused += 1
            }
            if as_json {
                items.push(item);
            } else {
                say!("{}", line(&item, past));
            }
        }
    }
    let gaps = before.gaps(admin, node, &silent).await;
    gaps.warn();
    if as_json {
        let messages = Value::from_iter(items.iter().map(item_json));
        say!(
            "{}",
            json!({
                "done": past,
                "messages": messages,
                "missing": missing,
                "silent": silent,
                "missing_partitions": gaps.partitions,
            })
        );
    } else {
        for id in &missing {
            say!("{}", gaps.not_found(id));
        }
        say!("{} {past}, {refused} refused", counted(done, "message"));
    }
    let all_done = refused == 0 && gaps.is_empty() && missing.is_empty();
    Ok(if all_done { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Finds errors that the cluster would report, before the user is asked to confirm. A dry run needs no reason.
fn check(request: &OperateRequest, dry_run: bool) -> Result<(), Failure> {
    let mut request = request.clone();
    if dry_run && request.reason.is_empty() {
        request.reason = "a dry run".to_owned();
    }
    Wanted::new(&request)?;
    Ok(())
}

fn item_json(item: &Operated) -> Value {
    json!({
        "id": item.id,
        "node": item.node,
        "recipients": item.recipients,
        "refused": (!item.refused.is_empty()).then_some(&item.refused),
    })
}

fn line(item: &Operated, past: &str) -> String {
    match item.refused.as_str() {
        "" => format!("{}: {past}, {}", item.id, counted(item.recipients, "recipient")),
        why => format!("{}: not {past}: {why}", item.id),
    }
}
