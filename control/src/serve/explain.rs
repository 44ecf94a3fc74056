//! Explanations of what a node would do: routes of addresses, and dry runs of SMTP sessions.

use std::{mem::take, sync::Arc};

use futures::{StreamExt, stream, stream::BoxStream};
use ppsw_proto::control::{self as pb, session_input::Input};
use tonic::{Status, Streaming};

use super::directory;
use crate::{context::Context, hooks::DryRun, pki::Role};

/// Explains where mail for an address would go.
pub(super) async fn route(
    context: &Arc<Context>,
    role: Option<Role>,
    mut request: pb::RouteRequest,
) -> Result<pb::RouteReply, Status> {
    let files = directory::as_if_pushed(context, role, take(&mut request.directory)).await?;
    Ok(context.hooks.route(request, files).await?)
}

/// Starts a dry run and streams the answer to each line of the operator.
pub(super) async fn session(
    context: &Arc<Context>,
    role: Option<Role>,
    mut inputs: Streaming<pb::SessionInput>,
) -> Result<BoxStream<'static, Result<pb::SessionStep, Status>>, Status> {
    let first = inputs.message().await?.and_then(|first| first.input);
    let Some(Input::Open(mut open)) = first else {
        return Err(Status::invalid_argument("expected the settings of the session first"));
    };
    if open.callouts && role != Some(Role::Admin) {
        return Err(Status::permission_denied(
            "--callout needs admin credentials, because it contacts other hosts",
        ));
    }

    let files = directory::as_if_pushed(context, role, take(&mut open.directory)).await?;
    let dry_run = context.hooks.begin_dry_run(open, files).await?;
    let dialogue = Dialogue { dry_run, inputs, is_banner_sent: false };
    // The state becomes `None` after an error or a closing reply, which ends the stream.
    let steps = stream::unfold(Some(dialogue), |dialogue| async move {
        let mut dialogue = dialogue?;
        match dialogue.next_step().await {
            Ok(None) => None,
            Ok(Some(step)) if step.closed => Some((Ok(step), None)),
            Ok(Some(step)) => Some((Ok(step), Some(dialogue))),
            Err(status) => Some((Err(status), None)),
        }
    });
    Ok(steps.boxed())
}

/// A dry run of an SMTP session, in which the operator plays the client.
struct Dialogue {
    dry_run: Box<dyn DryRun>,
    inputs: Streaming<pb::SessionInput>,
    is_banner_sent: bool,
}

impl Dialogue {
    /// Returns the server's next reply, or `None` when the operator's input ends.
    async fn next_step(&mut self) -> Result<Option<pb::SessionStep>, Status> {
        if !self.is_banner_sent {
            self.is_banner_sent = true;
            return Ok(Some(self.dry_run.banner().await));
        }
        loop {
            match self.inputs.message().await?.and_then(|input| input.input) {
                None => return Ok(None),
                Some(Input::Line(line)) => {
                    let step = self.dry_run.line(line).await;
                    return step.map(Some).map_err(Status::invalid_argument);
                }
                Some(Input::Content(part)) => {
                    if let Some(step) = self.dry_run.content(part).await {
                        return Ok(Some(step));
                    }
                }
                Some(Input::Open(_)) => {
                    return Err(Status::invalid_argument("the session is already open"));
                }
            }
        }
    }
}
