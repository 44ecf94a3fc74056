//! Versions of policy and tables in the state of the control group: which one is active, the files that were changed
//! since, and the history. Only hashes are stored here, not the files.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use ppsw_base::levels::PAGES_LEVEL;
use ppsw_proto::control::{self as pb, activate::Version as Which, activation::Kind};
use ppsw_spool::group::Reply;
use prost::Message;

use super::{BlobHash, State, check_text, is_table_path};
use crate::limits;

/// User tables that are changed outside of a version. Each needs 150 bytes of the state, which is sent as a whole.
const CHANGED_PATHS_MAX: usize = 10_000;

/// The same from [`PAGES_LEVEL`] on. With a listing, there is no limit.
const CHANGED_PATHS_OF_PAGES_MAX: usize = 20_000;

/// Paths of a change that the history names.
const ACTIVATION_PATHS: usize = 3;

/// Versions that can be rolled back to: some weeks of daily pushes.
const VERSIONS_MAX: usize = 20;

/// Activations in the history. A command that is repeated after a lost answer is recognised as long as it is there.
const HISTORY_MAX: usize = 100;

/// The versions that the control group knows.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Versions {
    /// Number of activations and changes. 0 before the first push.
    pub generation: u64,
    /// Number of the active version.
    pub active: u64,
    /// Highest number so far.
    last: u64,
    /// Versions that can be rolled back to, by number.
    pub kept: BTreeMap<u64, pb::Version>,
    /// User tables that were changed without a new version, by path. They apply to any active version.
    /// Empty once there is a `listing`.
    pub changes: BTreeMap<String, pb::ChangedPath>,
    /// The blob that lists the changed tables from `JOURNAL_LEVEL` on.
    pub listing: Option<BlobHash>,
    /// Past activations, newest last.
    pub history: VecDeque<pb::Activation>,
}

impl Versions {
    /// Whether a version was ever pushed.
    #[must_use]
    pub const fn any(&self) -> bool {
        self.generation > 0
    }

    /// Returns the hash of a version's manifest.
    #[must_use]
    pub fn manifest(&self, version: u64) -> Option<BlobHash> {
        let content = self.kept.get(&version)?.content.as_ref()?;
        BlobHash::from_bytes(&content.manifest)
    }

    /// Returns the number that the next push will get.
    pub(crate) const fn next(&self) -> u64 {
        self.last + 1
    }

    /// Returns the last activation.
    #[must_use]
    pub fn newest(&self) -> Option<&pb::Activation> {
        self.history.back()
    }

    /// Encodes the versions for a checkpoint.
    #[must_use]
    pub fn to_proto(&self) -> pb::Versions {
        pb::Versions {
            generation: self.generation,
            active: self.active,
            last: self.last,
            kept: self.kept.values().cloned().collect(),
            changes: self.changes.values().cloned().collect(),
            history: self.history.iter().cloned().collect(),
            listing: self.listing.map(BlobHash::to_bytes).unwrap_or_default(),
        }
    }

    /// Decodes versions from [`Versions::to_proto`].
    #[must_use]
    pub fn from_proto(versions: pb::Versions) -> Self {
        Self {
            generation: versions.generation,
            active: versions.active,
            last: versions.last,
            kept: versions.kept.into_iter().map(|version| (version.number, version)).collect(),
            changes: versions.changes.into_iter().map(|c| (c.path.clone(), c)).collect(),
            history: versions.history.into(),
            listing: BlobHash::from_bytes(&versions.listing),
        }
    }

    fn activate(&mut self, activate: pb::Activate) -> Result<pb::Activated, String> {
        if let Some(done) = self.find_done(&activate.id) {
            return Ok(done);
        }
        self.check_generation(activate.expected)?;
        let credit = checked_credit(&activate.id, activate.credit)?;
        let (kind, version) = match activate.version {
            Some(Which::Push(content)) => {
                if BlobHash::from_bytes(&content.manifest).is_none() {
                    return Err("a version without a manifest".to_owned());
                }
                self.last += 1;
                let version = pb::Version {
                    number: self.last,
                    content: Some(content),
                    credit: Some(credit.clone()),
                };
                self.kept.insert(self.last, version);
                (Kind::Push, self.last)
            }
            Some(Which::Rollback(version)) => {
                if version == self.active {
                    return Err(format!("version {version} is already active"));
                }
                if !self.kept.contains_key(&version) {
                    return Err(not_kept(version));
                }
                (Kind::Rollback, version)
            }
            None => return Err("an activation without a version".to_owned()),
        };
        self.active = version;
        self.forget_old_versions();
        Ok(self.record(pb::Activation {
            kind: kind.into(),
            credit: Some(credit),
            id: activate.id,
            ..pb::Activation::default()
        }))
    }

    /// Changes user tables. At most `changed_max` of them may differ from the version.
    fn change(
        &mut self,
        change: pb::ChangePaths,
        changed_max: usize,
    ) -> Result<pb::Activated, String> {
        if let Some(done) = self.find_done(&change.id) {
            return Ok(done);
        }
        if !self.any() {
            return Err(NOTHING_YET.to_owned());
        }
        self.check_generation(change.expected)?;
        let source = change.source();
        let credit = checked_credit(&change.id, change.credit)?;
        let paths = change.paths;
        if paths.is_empty() || paths.len() > limits::CHANGE_PATHS_MAX {
            return Err(format!("expected 1 to {} paths", limits::CHANGE_PATHS_MAX));
        }
        if let Some(other) = paths.iter().find(|change| !is_table_path(&change.path)) {
            return Err(format!("{} cannot be changed without a push", other.path));
        }
        if paths.iter().any(|c| !c.sha256.is_empty() && BlobHash::from_bytes(&c.sha256).is_none()) {
            return Err("a change without the hash of its content".to_owned());
        }
        let new = paths.iter().filter(|c| !self.changes.contains_key(&c.path)).count();
        if change.relist.is_none() && self.changes.len() + new > changed_max {
            return Err(format!(
                "{} user tables are changed already, which is the limit of older nodes: update ppswd on all nodes",
                self.changes.len()
            ));
        }
        let activation = pb::Activation {
            kind: Kind::Change.into(),
            paths: paths.iter().take(ACTIVATION_PATHS).map(|c| c.path.clone()).collect(),
            // At most CHANGE_PATHS_MAX.
            changed: u32::try_from(paths.len()).unwrap_or(u32::MAX),
            source: source.into(),
            credit: Some(credit.clone()),
            id: change.id,
            ..pb::Activation::default()
        };
        if let Some(relist) = &change.relist {
            self.relist(relist);
            return Ok(self.record(activation));
        }
        for change in paths {
            if change.sha256.is_empty() {
                self.changes.remove(&change.path);
                continue;
            }
            let changed = pb::ChangedPath {
                path: change.path.clone(),
                sha256: change.sha256,
                bytes: change.bytes,
                entries: change.entries,
                source: source.into(),
                credit: Some(credit.clone()),
                generation: self.generation + 1,
            };
            self.changes.insert(change.path, changed);
        }
        Ok(self.record(activation))
    }

    pub(super) fn relist(&mut self, relist: &pb::Relist) {
        self.listing = BlobHash::from_bytes(&relist.after);
        self.changes.clear();
    }

    /// Whether there was no push or rollback after a generation, but only changes of single tables.
    pub(crate) fn is_same_version(&self, generation: u64) -> bool {
        let changes = self.history.iter().rev().take_while(|done| done.kind() == Kind::Change);
        (self.generation.saturating_sub(changes.count() as u64)..=self.generation)
            .contains(&generation)
    }

    /// Finds the result of a command that was applied before.
    pub(super) fn find_done(&self, id: &Bytes) -> Option<pb::Activated> {
        let before = self.history.iter().rev().find(|activation| activation.id == *id)?;
        Some(pb::Activated { generation: before.generation, version: before.version })
    }

    /// Refuses a command that was prepared for an older generation.
    pub(crate) fn check_generation(&self, expected: u64) -> Result<(), String> {
        if expected == self.generation {
            return Ok(());
        }
        let newest =
            self.newest().map(|newest| format!(" ({})", describe(newest))).unwrap_or_default();
        Err(format!(
            "this was prepared for generation {expected}, but generation {} is active now{newest}: check what it \
             changed, and try again",
            self.generation
        ))
    }

    fn record(&mut self, activation: pb::Activation) -> pb::Activated {
        self.generation += 1;
        let done = pb::Activated { generation: self.generation, version: self.active };
        self.history.push_back(pb::Activation {
            generation: self.generation,
            version: self.active,
            ..activation
        });
        while self.history.len() > HISTORY_MAX {
            self.history.pop_front();
        }
        done
    }

    fn forget_old_versions(&mut self) {
        while self.kept.len() > VERSIONS_MAX {
            let Some(oldest) = self.kept.keys().copied().find(|number| *number != self.active)
            else {
                return;
            };
            self.kept.remove(&oldest);
        }
    }
}

impl State {
    pub(super) fn activate(&mut self, mut activate: pb::Activate) -> Reply {
        let grace = activate.grace.take();
        let generation = self.versions.generation;
        let reply = self.change_versions(|versions| versions.activate(activate));
        // A command that is refused or repeated must leave the grace period alone.
        if self.versions.generation != generation {
            self.replace_grace(grace);
        }
        reply
    }

    pub(super) fn change_paths(&mut self, change: pb::ChangePaths) -> Reply {
        let paths: Vec<String> = change.paths.iter().map(|one| one.path.clone()).collect();
        let is_new = self.versions.find_done(&change.id).is_none();
        let mut checked =
            paths.iter().try_for_each(|path| self.check_fetched(path, change.source()));
        if is_new {
            checked = checked.and_then(|()| self.check_relist(change.relist.as_ref(), &paths));
        }
        if let Err(why) = checked {
            return Reply::Refused(why);
        }
        let has_pages = self.require_level(PAGES_LEVEL).is_ok();
        let most = if has_pages { CHANGED_PATHS_OF_PAGES_MAX } else { CHANGED_PATHS_MAX };
        let reply = self.change_versions(|versions| versions.change(change, most));
        if is_new && !matches!(reply, Reply::Refused(_)) {
            Arc::make_mut(&mut self.journal).forget(&paths);
        }
        reply
    }

    fn change_versions(
        &mut self,
        change: impl FnOnce(&mut Versions) -> Result<pb::Activated, String>,
    ) -> Reply {
        // A refused command has changed nothing.
        match change(Arc::make_mut(&mut self.versions)) {
            Ok(done) => Reply::Value(done.encode_to_vec().into()),
            Err(why) => Reply::Refused(why),
        }
    }
}

/// Error for changes before the first push.
pub(crate) const NOTHING_YET: &str =
    "no version has been pushed yet: begin with `ppswctl tables push DIR`";

pub(crate) fn not_kept(version: u64) -> String {
    format!("version {version} is not available: `ppswctl tables versions` shows all")
}

/// Describes an activation.
pub(crate) fn describe(activation: &pb::Activation) -> String {
    let credit = activation.credit.clone().unwrap_or_default();
    let who = if credit.author.is_empty() {
        credit.by
    } else {
        format!("{} ({})", credit.author, credit.by)
    };
    let what = match activation.kind() {
        Kind::Push => format!("version {} pushed", activation.version),
        Kind::Rollback => format!("rolled back to version {}", activation.version),
        Kind::Change | Kind::Unspecified => {
            let first = activation.paths.first().map_or("", String::as_str);
            match activation.changed {
                0 | 1 => format!("{first} changed"),
                count => format!("{first} and {} more changed", count - 1),
            }
        }
    };
    let at =
        i64::try_from(credit.at_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    let at = at.map(|at| format!(" at {at:.0}")).unwrap_or_default();
    format!("{what} by {who}{at}: {}", credit.reason)
}

pub(super) fn checked_credit(id: &Bytes, credit: Option<pb::Credit>) -> Result<pb::Credit, String> {
    let credit = credit.unwrap_or_default();
    check_credit(&credit)?;
    if id.len() != limits::COMMAND_ID_BYTES {
        return Err("an activation without its id".to_owned());
    }
    Ok(credit)
}

/// Checks who changes something and why. The reason must fit into one line.
pub(crate) fn check_credit(credit: &pb::Credit) -> Result<(), String> {
    check_text("name", &credit.by)?;
    check_text("author", &credit.author)?;
    if credit.reason.len() > limits::REASON_BYTES_MAX || credit.reason.chars().any(char::is_control)
    {
        return Err(format!(
            "expected a reason of at most {} bytes without control characters",
            limits::REASON_BYTES_MAX
        ));
    }
    if credit.reason.trim().is_empty() {
        return Err("expected a --reason, for the audit trail".to_owned());
    }
    Ok(())
}

#[cfg(test)]
mod tests;
