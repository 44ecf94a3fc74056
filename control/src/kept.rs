//! The copies that a node keeps of diverged replicas. They are the directories
//! `log.kept-GROUP-TIME` in its data directory (docs/internals/consensus.md, "Diverged replicas").
//!
//! A replica that has diverged is replaced, and the copy allows the mail in the entries that the
//! rest of its group lacks to be queued again.

use std::{io, path::Path};

use ppsw_base::UnixMs;
use ppsw_proto::control as pb;
use ppsw_spool::group::GroupId;

use crate::{
    files::{self, Access},
    state::CONTROL_GROUP,
};

const PREFIX: &str = "kept-";

/// This file in a copy says that its mail is in the queue again.
const QUEUED_MARKER: &str = "QUEUED";

/// Returns what a new copy appends to the name of the log.
pub(crate) fn extension(group: GroupId, now: UnixMs) -> String {
    format!("{PREFIX}{group}-{}", now.0)
}

/// Whether a directory has the name of a copy.
#[must_use]
pub fn is_copy(dir: &Path) -> bool {
    dir.extension().and_then(|name| name.to_str()).is_some_and(|name| name.starts_with(PREFIX))
}

/// Lists the copies in a data directory.
///
/// # Errors
/// If the directory cannot be read.
pub fn list(data: &Path) -> io::Result<Vec<pb::KeptCopy>> {
    let prefix = format!("log.{PREFIX}");
    let mut copies = Vec::new();
    for name in files::names(data, &prefix)? {
        let Some(group) = group_in_name(&name, &prefix) else { continue };
        let path = data.join(name);
        let has_mail = group != CONTROL_GROUP && !files::exists(&path.join(QUEUED_MARKER));
        copies.push(pb::KeptCopy { group, path: path.display().to_string(), has_mail });
    }
    Ok(copies)
}

fn group_in_name(name: &str, prefix: &str) -> Option<GroupId> {
    let (group, _time) = name.strip_prefix(prefix)?.split_once('-')?;
    group.parse().ok()
}

/// Records that the mail of a copy is in the queue again.
pub(crate) fn mark_queued(copy: &Path) -> io::Result<()> {
    let text = "The mail in this directory was added to the queue. You may delete the directory.\n";
    files::write(&copy.join(QUEUED_MARKER), text, Access::Public)
}

/// Tells an operator what a copy means, and what to do.
#[must_use]
pub fn describe(kept: &pb::KeptCopy) -> String {
    let pb::KeptCopy { group, path, has_mail } = kept;
    if *group == CONTROL_GROUP {
        format!(
            "it had committed entries that the control group lacks: when the cluster works again, \
             repeat recent changes, and delete {path}"
        )
    } else if *has_mail {
        format!(
            "it had committed entries that partition {group} lacks: their mail is being queued \
             again from {path}"
        )
    } else {
        format!(
            "it had committed entries that partition {group} lacks: their mail was queued again, \
             so repeat recent holds and drops, and delete {path}"
        )
    }
}
