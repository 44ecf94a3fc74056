//! Shows the entries that a reset discards, so that a recent edit is not lost unnoticed.

use ppsw_proto::control as pb;

use super::{Diff, LIVE_TABLES, resolve_version};
use crate::{Failure, address::Admin};

/// The most entries that are shown of each table.
const ENTRIES_MAX: u32 = 100;

/// Returns how the live tables at these paths differ from the pushed files.
pub(super) async fn find(admin: &mut Admin, paths: &[String]) -> Result<pb::DiffReply, Failure> {
    let pushed = resolve_version(admin, "pushed").await?;
    let mut all = pb::DiffReply::default();
    for path in paths {
        let request = pb::DiffRequest {
            a: pushed,
            b: LIVE_TABLES,
            limit: ENTRIES_MAX,
            path: path.clone(),
            ..pb::DiffRequest::default()
        };
        all.files.extend(admin.diff(request).await?.into_inner().files);
    }
    // A file may differ only in its comments or its order.
    all.files.retain(|file| file.added + file.removed + file.changed > 0);
    Ok(all)
}

/// Prints the result of [`find`] after the reset.
pub(super) fn warn(found: Result<pb::DiffReply, Failure>) {
    match found {
        Ok(reply) if reply.files.is_empty() => {}
        Ok(reply) => note!(
            "warning: the reset has discarded these changes to the pushed files:\n{}",
            Diff::new(&reply).to_string().trim_end()
        ),
        // A reset may be the way out of a fault, so it does not depend on the comparison.
        Err(_) => note!("warning: the changes that the reset has discarded could not be listed"),
    }
}
