//! Holds the control group's record of policy and tables: the active version, the files that were
//! changed since, and the history. It stores only the hashes of files.
//!
//! A *version* is a set of files that was pushed together. The generation grows even when an older
//! version returns.
//!
//! Each command names the generation for which it was prepared, and is refused if that has passed.
//! It also has a random id. If the history has this id, the command is a repetition, and gets its
//! first result again.
//!
//! *User tables* are the files that can be changed without a push, such as `lists/staff/members`.
//! The listing of the changed ones is a stored file, so that the state needs only its hash.
//! Listings can be used only once all members support them (`JOURNAL_LEVEL`). Until a cluster has
//! one, the state names each changed table itself.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use ppsw_base::levels::PAGES_LEVEL;
use ppsw_proto::control::{self as pb, activate::Version as VersionChoice, activation::Kind};
use ppsw_spool::group::Reply;

use super::{BlobHash, Refusal, State, check_text, is_table_path, value_reply};
use crate::limits;

/// The most user tables that can differ from the version. Each needs 150 bytes of the state, which
/// is sent as a whole.
const CHANGED_PATHS_MAX: usize = 10_000;

/// Replaces [`CHANGED_PATHS_MAX`] from [`PAGES_LEVEL`] on, the feature level that adds the tables
/// which the web pages for managers write. With a listing, there is no limit.
const CHANGED_PATHS_OF_PAGES_MAX: usize = 20_000;

/// How many paths of a change the history names.
const PATHS_IN_HISTORY_MAX: usize = 3;

/// How many versions can be rolled back to. This covers some weeks of daily pushes.
const VERSIONS_MAX: usize = 20;

/// The length of the history. A command that is repeated after a lost answer is recognised as long
/// as it is in the history.
const HISTORY_MAX: usize = 100;

/// The versions that the control group knows.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Versions {
    /// Number of activations and changes. 0 before the first push.
    pub generation: u64,
    /// Number of the active version.
    pub active: u64,
    /// The highest number that a version has had.
    last: u64,
    /// Versions that can be rolled back to, by number.
    pub kept: BTreeMap<u64, pb::Version>,
    /// User tables that were changed without a new version, by path. They apply to any active
    /// version. This is empty once there is a `listing`.
    pub changes: BTreeMap<String, pb::ChangedPath>,
    /// The blob that lists the changed tables from `JOURNAL_LEVEL` on.
    pub listing: Option<BlobHash>,
    /// Past activations, newest last.
    pub history: VecDeque<pb::Activation>,
    /// The configurations that are kept for their grace periods, newest last.
    pub replaced: Vec<pb::Replaced>,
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

    /// Whether the active version was pushed with leave to be an open relay.
    #[must_use]
    pub fn allows_open_relay(&self) -> bool {
        let content = self.kept.get(&self.active).and_then(|version| version.content.as_ref());
        // Older releases have recorded `--allow-open-relay` and `--force` alike.
        content.is_some_and(|content| content.allows_open_relay.unwrap_or(content.forced))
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
            replaced: self.replaced.clone(),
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
            replaced: versions.replaced,
        }
    }

    /// Applies a push or a rollback.
    fn activate(&mut self, activate: pb::Activate) -> Result<pb::Activated, Refusal> {
        if let Some(done) = self.find_done(&activate.id) {
            return Ok(done);
        }
        self.check_generation(activate.expected)?;
        let credit = checked_credit(&activate.id, activate.credit)?;

        let (kind, version) = match activate.version {
            Some(VersionChoice::Push(content)) => (Kind::Push, self.add_version(content, &credit)?),
            Some(VersionChoice::Rollback(version)) => {
                self.check_rollback(version)?;
                (Kind::Rollback, version)
            }
            None => return Err(Refusal::Malformed("an activation without a version")),
        };

        self.active = version;
        self.forget_old_versions();
        self.keep_replaced(activate.replaced);
        Ok(self.begin_generation(pb::Activation {
            kind: kind.into(),
            credit: Some(credit),
            id: activate.id,
            ..pb::Activation::default()
        }))
    }

    /// Stores a pushed version, and returns its number.
    fn add_version(
        &mut self,
        content: pb::NewVersion,
        credit: &pb::Credit,
    ) -> Result<u64, Refusal> {
        if BlobHash::from_bytes(&content.manifest).is_none() {
            return Err(Refusal::Malformed("a version without a manifest"));
        }
        self.last += 1;
        let version =
            pb::Version { number: self.last, content: Some(content), credit: Some(credit.clone()) };
        self.kept.insert(self.last, version);
        Ok(self.last)
    }

    fn check_rollback(&self, version: u64) -> Result<(), Refusal> {
        if version == self.active {
            return Err(Refusal::AlreadyActive(version));
        }
        if !self.kept.contains_key(&version) {
            return Err(Refusal::UnknownVersion(version));
        }
        Ok(())
    }

    /// Changes user tables. At most `changed_max` of them may differ from the version.
    fn change_tables(
        &mut self,
        change: pb::ChangePaths,
        changed_max: usize,
    ) -> Result<pb::Activated, Refusal> {
        if let Some(done) = self.find_done(&change.id) {
            return Ok(done);
        }
        if !self.any() {
            return Err(Refusal::NothingPushed);
        }
        self.check_generation(change.expected)?;
        let source = change.source();
        let credit = checked_credit(&change.id, change.credit)?;
        let paths = change.paths;
        check_paths(&paths)?;
        // A command with `relist` brings a new listing that already includes these tables, so they
        // take up no room in the state.
        if change.relist.is_none() {
            self.check_room_for(&paths, changed_max)?;
        }

        let activation = pb::Activation {
            kind: Kind::Change.into(),
            paths: paths.iter().take(PATHS_IN_HISTORY_MAX).map(|c| c.path.clone()).collect(),
            // The count fits, because `check_paths` has limited it.
            changed: u32::try_from(paths.len()).unwrap_or(u32::MAX),
            source: source.into(),
            credit: Some(credit.clone()),
            id: change.id,
            ..pb::Activation::default()
        };
        match &change.relist {
            Some(relist) => self.relist(relist),
            None => self.store_changes(paths, source, &credit),
        }
        self.keep_replaced(change.replaced);
        Ok(self.begin_generation(activation))
    }

    /// Checks that the state can name these tables too, which it must if there is no listing.
    fn check_room_for(&self, paths: &[pb::PathChange], changed_max: usize) -> Result<(), Refusal> {
        let newly_changed_count =
            paths.iter().filter(|c| !self.changes.contains_key(&c.path)).count();
        if self.changes.len() + newly_changed_count > changed_max {
            return Err(Refusal::TooManyChangedTables(self.changes.len()));
        }
        Ok(())
    }

    /// Names each changed table in the state, for lack of a listing. An empty hash undoes a change.
    fn store_changes(
        &mut self,
        paths: Vec<pb::PathChange>,
        source: pb::Source,
        credit: &pb::Credit,
    ) {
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
                // The caller begins the generation of this change only afterwards.
                generation: self.generation + 1,
            };
            self.changes.insert(change.path, changed);
        }
    }

    /// Switches to a new listing, which names all changed tables.
    pub(super) fn relist(&mut self, relist: &pb::Relist) {
        self.listing = BlobHash::from_bytes(&relist.after);
        self.changes.clear();
    }

    /// Whether there was no push or rollback after a generation, but only changes of single tables.
    ///
    /// Each entry of the history is one generation. If generation 10 is active and the history ends
    /// with two changes, the version was activated in generation 8, so the answer is true for 8 to
    /// 10. If that activation has dropped out of the history, the answer is false for the
    /// generations that the history no longer covers.
    pub(crate) fn is_same_version(&self, generation: u64) -> bool {
        let changes = self.history.iter().rev().take_while(|done| done.kind() == Kind::Change);
        let activated_at = self.generation.saturating_sub(changes.count() as u64);
        activated_at <= generation && generation <= self.generation
    }

    /// Finds the result of a command that was applied before.
    pub(super) fn find_done(&self, id: &Bytes) -> Option<pb::Activated> {
        let before = self.history.iter().rev().find(|activation| activation.id == *id)?;
        Some(pb::Activated { generation: before.generation, version: before.version })
    }

    /// Refuses a command that was prepared for an older generation.
    pub(crate) fn check_generation(&self, expected: u64) -> Result<(), Refusal> {
        if expected == self.generation {
            return Ok(());
        }
        let description =
            self.newest().map(|newest| format!(" ({})", describe(newest))).unwrap_or_default();
        Err(Refusal::StaleGeneration { expected, active: self.generation, description })
    }

    /// Begins the next generation, and adds its activation to the history.
    fn begin_generation(&mut self, activation: pb::Activation) -> pb::Activated {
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
    /// Applies a push or a rollback together with its grace period, during which mail that would
    /// fail only under the new version is deferred.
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

    /// Replaces whole tables, and drops their edits from the journal.
    ///
    /// The journal holds edits of single lines, which apply on top of a table's file. They were
    /// made for the old content, so they must not be applied to the new one.
    pub(super) fn change_paths(&mut self, change: pb::ChangePaths) -> Reply {
        let paths: Vec<String> = change.paths.iter().map(|table| table.path.clone()).collect();
        // A command is repeated if its answer was lost. The repetition must skip `check_relist`,
        // which would fail because the first attempt has replaced the listing. It must also leave
        // the journal alone, which may have edits of the new content by now.
        let is_first_attempt = self.versions.find_done(&change.id).is_none();
        // If a domain's aliases are fetched from its own web server, only a fetch may replace them.
        for path in &paths {
            if let Err(refusal) = self.check_fetched(path, change.source()) {
                return refusal.into();
            }
        }
        if is_first_attempt && let Err(refusal) = self.check_relist(change.relist.as_ref(), &paths)
        {
            return refusal.into();
        }

        let has_pages = self.require_level(PAGES_LEVEL).is_ok();
        let changed_max = if has_pages { CHANGED_PATHS_OF_PAGES_MAX } else { CHANGED_PATHS_MAX };
        let reply = self.change_versions(|versions| versions.change_tables(change, changed_max));
        if is_first_attempt && !matches!(reply, Reply::Refused(_)) {
            Arc::make_mut(&mut self.journal).forget(&paths);
        }
        reply
    }

    fn change_versions(
        &mut self,
        change: impl FnOnce(&mut Versions) -> Result<pb::Activated, Refusal>,
    ) -> Reply {
        // There is nothing to undo after a refusal, because `change` makes all its checks before it
        // modifies anything.
        match change(Arc::make_mut(&mut self.versions)) {
            Ok(done) => value_reply(&done),
            Err(refusal) => refusal.into(),
        }
    }
}

/// Checks that a change names only user tables, each with a valid hash or with none.
fn check_paths(paths: &[pb::PathChange]) -> Result<(), Refusal> {
    if paths.is_empty() || paths.len() > limits::CHANGE_PATHS_MAX {
        return Err(Refusal::InvalidPathCount);
    }
    if let Some(other) = paths.iter().find(|change| !is_table_path(&change.path)) {
        return Err(Refusal::NeedsPush(other.path.clone()));
    }
    for change in paths {
        if !change.sha256.is_empty() && BlobHash::from_bytes(&change.sha256).is_none() {
            return Err(Refusal::Malformed("a change without the hash of its content"));
        }
    }
    Ok(())
}

/// Describes an activation for operators.
///
/// If the person behind it is known, the name of the credential follows in parentheses:
///
/// ```text
/// version 3 pushed by alice (admin) at 2025-03-01T09:30:00Z: add a relay host
/// ```
pub(crate) fn describe(activation: &pb::Activation) -> String {
    let credit = activation.credit.clone().unwrap_or_default();
    let who = if credit.author.is_empty() {
        credit.by
    } else {
        format!("{} ({})", credit.author, credit.by)
    };
    let what = describe_action(activation);
    let at =
        i64::try_from(credit.at_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    let at = at.map(|at| format!(" at {at:.0}")).unwrap_or_default();
    format!("{what} by {who}{at}: {}", credit.reason)
}

/// Says what an activation did, such as "version 3 pushed".
fn describe_action(activation: &pb::Activation) -> String {
    match activation.kind() {
        Kind::Push => format!("version {} pushed", activation.version),
        Kind::Rollback => format!("rolled back to version {}", activation.version),
        Kind::Change | Kind::Unspecified => {
            let first = activation.paths.first().map_or("", String::as_str);
            match activation.changed {
                0 | 1 => format!("{first} changed"),
                count => format!("{first} and {} more changed", count - 1),
            }
        }
    }
}

/// Checks the id of a command and its credit, which says who made the change and why.
pub(super) fn checked_credit(
    id: &Bytes,
    credit: Option<pb::Credit>,
) -> Result<pb::Credit, Refusal> {
    let credit = credit.unwrap_or_default();
    check_credit(&credit)?;
    if id.len() != limits::COMMAND_ID_BYTES {
        return Err(Refusal::Malformed("an activation without its id"));
    }
    Ok(credit)
}

/// Checks who changes something and why. The reason must fit into one line.
pub(crate) fn check_credit(credit: &pb::Credit) -> Result<(), Refusal> {
    check_text("name", &credit.by)?;
    check_text("author", &credit.author)?;
    if credit.reason.len() > limits::REASON_BYTES_MAX || credit.reason.chars().any(char::is_control)
    {
        return Err(Refusal::InvalidText { field: "a reason", max: limits::REASON_BYTES_MAX });
    }
    if credit.reason.trim().is_empty() {
        return Err(Refusal::NoReason);
    }
    Ok(())
}

#[cfg(test)]
mod tests;
