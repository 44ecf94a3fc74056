//! Policy directories that an operator has uploaded only to try them. They never become a version,
//! so their blobs are removed after a while.

use std::sync::Arc;

use ppsw_base::Review;
use ppsw_proto::control as pb;
use tonic::Status;

use super::tables::{self, status};
use crate::{
    context::Context,
    pki::Role,
    versions::{Files, files::ActiveFiles, transfer},
};

/// Returns the files that would be active after a push of `directory`, or `None` if that is empty.
pub(super) async fn as_if_pushed(
    context: &Arc<Context>,
    role: Option<Role>,
    directory: Vec<pb::FileRef>,
) -> Result<Option<Files>, Status> {
    if directory.is_empty() {
        return Ok(None);
    }
    // A policy can show the content of any table, and make the node contact other hosts.
    if role != Some(Role::Admin) {
        return Err(Status::permission_denied("--dir needs admin credentials, or --offline"));
    }

    let mut paths = tables::files_of_directory(directory)?;
    if context.state().versions.any() {
        let active = ActiveFiles::of(context, context.state()).await.map_err(status)?;
        // Tables that were changed without a push survive one. Version 0 means the active files.
        let separate = active.separate_tables();
        let unaffected = tables::files_of(context, 0, |path| separate.contains(path)).await?;
        let hashes = unaffected.values().copied().collect();
        let fetched = transfer::fetch(context, hashes, None).await;
        fetched.map_err(|error| Status::unavailable(error.to_string()))?;
        paths.extend(unaffected);
    }

    let paths = paths.into_iter().collect();
    let blobs = context.store.blobs.clone();
    Ok(Some(Files { paths, separate: None, review: Review::Done, blobs }))
}
