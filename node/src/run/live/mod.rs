//! The configuration that this node runs: its own directory, or a version of the cluster
//! (docs/internals/consensus.md).
//!
//! The control plane has the files of a version compiled into a [`Prepared`], inspects that, and
//! may then activate it. From then on, the node ignores its own directory. Sessions and deliveries
//! follow through [`Live::watch`].
//!
//! Tables can be large, so a file that has not changed is parsed once and shared between versions.

mod diff;
mod listeners;
mod look_up;
mod open_relays;

use std::{
    any::Any,
    collections::{BTreeSet, HashMap},
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use ppsw_base::{
    MutexExt as _, Review,
    levels::{APPLICATIONS_LEVEL, LABEL_LEVEL, REPLACED_LEVEL},
    people::{Cause, Entry, Moment},
};
use ppsw_config::TableSourceConfig;
use ppsw_control::{
    CompileError, Compiled, Unconfigured,
    versions::{BlobHash, Files},
};
use ppsw_policy::{
    Configuration, POLICY, Problem,
    limits::CONFIGURATION_ERRORS_MAX,
    return_path::ReturnPaths,
    tables::{Parsed, SharedTable, TableSource, Tables},
};
use ppsw_proto::control as pb;
use tokio::sync::{Notify, oneshot, watch};

pub(super) use self::{diff::diff, listeners::Listeners};

/// Niceness of the thread that compiles versions, so that mail gets the CPU first (nice(2)).
const COMPILE_NICENESS: i32 = 10;

/// The running configuration, and the parsed tables that later ones can share. Clones share both.
#[derive(Clone, Default)]
pub(super) struct Live(Arc<Shared>);

#[derive(Default)]
struct Shared {
    running: Mutex<Running>,
    /// Parsed files that some configuration still uses.
    table_cache: Mutex<TableCache>,
    /// The secrets for SRS and BATV addresses. All configurations share them, so that a bounce is
    /// still recognised after a push.
    return_paths: ReturnPaths,
    /// The settings of the commands that fill tables.
    sources: Vec<TableSourceConfig>,
    /// Signals a switch that has replaced the policy or whole tables, unlike an edit of some entries.
    replaced: Notify,
}

/// Weak references to parsed files, by path and content.
type TableCache = HashMap<(String, BlobHash), SharedTable>;

/// The files of a version, ready for compiling the policy.
struct ParsedFiles {
    policy: Option<Vec<u8>>,
    tables: Vec<Parsed>,
    /// The same tables, to be cached if the version turns out to be valid.
    cacheable: TableCache,
}

#[derive(Default)]
struct Running {
    configuration: Option<Arc<Configuration>>,
    /// Whether this is a version of the cluster, rather than the node's own directory.
    is_version: bool,
    /// Passes each new configuration to sessions and delivery attempts.
    publisher: Option<watch::Sender<Arc<Configuration>>>,
    listeners: Listeners,
    /// The gaps in the configuration of the listeners.
    unconfigured: Unconfigured,
    /// The findings of the last open-relay check.
    open_relays: Vec<String>,
    /// The active version may be an open relay. That also holds after a change of its tables.
    allows_open_relay: bool,
}

impl Running {
    fn switch_to(&mut self, configuration: Arc<Configuration>) {
        if let Some(publisher) = &self.publisher {
            publisher.send_replace(Arc::clone(&configuration));
        }
        self.configuration = Some(configuration);
        self.update_unconfigured();
    }

    /// Finds the listeners that the configuration does not serve, and logs the new ones.
    fn update_unconfigured(&mut self) {
        let Some(configuration) = &self.configuration else { return };
        let unconfigured = self.listeners.unconfigured(configuration);
        for reason in
            unconfigured.reasons.iter().filter(|new| !self.unconfigured.reasons.contains(new))
        {
            tracing::warn!("not ready: {reason}");
        }
        self.unconfigured = unconfigured;
    }
}

impl Live {
    pub(super) fn new(sources: &[TableSourceConfig]) -> Self {
        Self(Arc::new(Shared { sources: sources.to_vec(), ..Shared::default() }))
    }

    pub(super) fn return_paths(&self) -> ReturnPaths {
        self.0.return_paths.clone()
    }

    /// Sets the listeners that every configuration has to serve.
    pub(super) fn set_listeners(&self, listeners: Listeners) {
        let mut running = self.lock();
        running.listeners = listeners;
        running.update_unconfigured();
    }

    pub(super) fn unconfigured(&self) -> Unconfigured {
        self.lock().unconfigured.clone()
    }

    /// Activates the node's own directory, unless a version became active while it was read.
    pub(super) fn activate_own_directory(&self, configuration: Arc<Configuration>) {
        configuration.set_return_paths(self.return_paths());
        let mut running = self.lock();
        if !running.is_version {
            running.switch_to(configuration);
            self.0.replaced.notify_one();
        }
    }

    fn activate_version(&self, configuration: Arc<Configuration>) {
        configuration.set_return_paths(self.return_paths());
        let mut running = self.lock();
        running.is_version = true;
        configuration.allow_open_relay(running.allows_open_relay);
        running.switch_to(configuration);
    }

    pub(super) fn running(&self) -> Option<Arc<Configuration>> {
        self.lock().configuration.clone()
    }

    /// Follows the running configuration. Returns `None` if there is none yet.
    pub(super) fn watch(&self) -> Option<watch::Receiver<Arc<Configuration>>> {
        let mut running = self.lock();
        let current = Arc::clone(running.configuration.as_ref()?);
        let publisher = running.publisher.get_or_insert_with(|| watch::Sender::new(current));
        Some(publisher.subscribe())
    }

    /// Returns the running configuration as the control plane sees it.
    pub(super) fn compiled(&self) -> Option<Arc<dyn Compiled>> {
        let configuration = self.running()?;
        Some(Arc::new(Prepared { configuration, live: self.clone(), has_new_files: false }))
    }

    /// Compiles the files of a version, so that they can be activated.
    pub(super) async fn compile(&self, files: Files) -> Result<Arc<dyn Compiled>, CompileError> {
        let configuration = self.compile_configuration(files).await?;
        Ok(Arc::new(Prepared { configuration, live: self.clone(), has_new_files: true }))
    }

    /// Compiles files in a thread of its own, because that would block the event loop.
    pub(super) async fn compile_configuration(
        &self,
        files: Files,
    ) -> Result<Arc<Configuration>, CompileError> {
        let live = self.clone();
        let (sender, receiver) = oneshot::channel();
        let thread = std::thread::Builder::new().name("compile".to_owned()).spawn(move || {
            // This affects only the new thread. Mail goes first: no client waits for a version.
            if let Err(error) = rustix::process::nice(COMPILE_NICENESS) {
                tracing::debug!(%error, "cannot lower the priority of the compiler thread");
            }
            // Fails if the caller no longer waits.
            let _ = sender.send(live.compile_blocking(&files));
        });
        thread.map_err(|error| {
            CompileError::Unread(format!("cannot start a thread to compile in: {error}"))
        })?;
        receiver.await.map_err(|error| CompileError::Unread(error.to_string()))?
    }

    /// Reads the policy, and parses the tables that are not cached.
    fn parse_files(&self, files: &Files) -> Result<ParsedFiles, CompileError> {
        let mut policy = None;
        let mut tables = Vec::new();
        let mut errors = Vec::new();
        let mut cacheable = TableCache::new();
        for (path, hash) in &files.paths {
            if path == POLICY {
                policy = Some(files.read(hash).map_err(|error| read_error(path, &error))?);
                continue;
            }
            let key = (path.clone(), *hash);
            let parsed = match self.cached_table(&key) {
                Some(parsed) => Ok(parsed),
                None => {
                    let content = files.read(hash).map_err(|error| read_error(path, &error))?;
                    Parsed::of(path, &content)
                }
            };
            match parsed {
                Ok(table) => {
                    cacheable.insert(key, table.downgrade());
                    tables.push(table);
                }
                Err(parse_errors) => errors.extend(parse_errors.iter().map(ToString::to_string)),
            }
            if errors.len() > CONFIGURATION_ERRORS_MAX {
                break;
            }
        }
        if !errors.is_empty() {
            return Err(CompileError::Wrong(errors));
        }
        Ok(ParsedFiles { policy, tables, cacheable })
    }

    /// Compiles and reviews a version, and offers its tables for reuse.
    fn compile_blocking(&self, files: &Files) -> Result<Arc<Configuration>, CompileError> {
        let ParsedFiles { policy, tables, cacheable } = self.parse_files(files)?;
        let built = Configuration::from_parts(policy.as_deref(), Tables::from_parsed(tables));
        let configuration = built.map_err(|reports| {
            CompileError::Wrong(
                reports.iter().map(|report| format_problem(&Problem::of_report(report))).collect(),
            )
        })?;

        // The review looks for entries that compile but cannot work for mail. They are errors in
        // newly pushed files, but are only logged for files that have been active before. It reads
        // the policy again, which cannot fail in practice because we have just compiled that file.
        let policy = files.paths.iter().find(|(path, _)| path == POLICY);
        ppsw_policy::review(&configuration, &files.review, || {
            policy.and_then(|(_, hash)| files.read(hash).ok())
        })
        .map_err(CompileError::Wrong)?;
        // `separate` is `None` for files that will not become active, as in a dry run.
        if let Some(set_without_push) = &files.separate {
            // A source that has succeeded has set its table without a push, even if its output
            // equals the pushed file.
            configuration.tables().set_sources(self.0.sources.iter().map(|source| TableSource {
                table: source.table.as_str().into(),
                is_awaited: !set_without_push.contains(&table_path(&source.table)),
                refreshes_on_miss: source.refresh_on_miss,
            }));
        }

        let mut cache = self.0.table_cache.locked();
        cache.retain(|_, table| table.upgrade().is_some());
        cache.extend(cacheable);
        Ok(configuration)
    }

    /// Returns the parsed form of a file, if some configuration still uses it.
    fn cached_table(&self, key: &(String, BlobHash)) -> Option<Parsed> {
        self.0.table_cache.locked().get(key)?.upgrade()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Running> {
        self.0.running.locked()
    }
}

fn read_error(path: &str, error: &std::io::Error) -> CompileError {
    CompileError::Unread(format!("{path} cannot be read: {error}"))
}

/// Formats a problem as one line for the person who pushes.
///
/// The form is `policy.kdl:12:5: PROBLEM (ADVICE)`, where the place and the advice are optional.
fn format_problem(problem: &Problem) -> String {
    let place = match problem {
        Problem { file: Some(file), line: Some(line), column: Some(column), .. } => {
            format!("{file}:{line}:{column}: ")
        }
        _ => String::new(),
    };
    let help = problem.help.as_ref().map(|help| format!(" ({help})")).unwrap_or_default();
    format!("{place}{}{help}", problem.what)
}

/// A compiled configuration, in the form in which the control plane inspects and activates it.
struct Prepared {
    configuration: Arc<Configuration>,
    live: Live,
    /// Whether this was compiled from files, rather than derived from the running configuration.
    has_new_files: bool,
}

impl Prepared {
    fn with(&self, configuration: Arc<Configuration>) -> Arc<dyn Compiled> {
        Arc::new(Self { configuration, live: self.live.clone(), has_new_files: self.has_new_files })
    }
}

/// Returns the configuration behind a handle from [`Live`], ready for routing.
///
/// The control plane does not know the type [`Configuration`], so the handle has to be downcast.
/// The result is `None` only for a handle that this module has not created.
pub(super) fn configuration_of(compiled: &dyn Compiled) -> Option<Arc<Configuration>> {
    let Prepared { configuration, live, .. } = (compiled as &dyn Any).downcast_ref()?;
    configuration.set_return_paths(live.return_paths());
    Some(Arc::clone(configuration))
}

#[async_trait]
impl Compiled for Prepared {
    /// Returns the path and the number of entries of each table.
    fn tables(&self) -> Vec<(String, u64)> {
        let sizes = self.configuration.tables().sizes();
        sizes.map(|(name, entries)| (table_path(name), entries as u64)).collect()
    }

    fn entries_of(&self, path: &str) -> u64 {
        self.configuration.tables().len(path.strip_prefix("tables/").unwrap_or(path)) as u64
    }

    fn with_table(
        &self,
        path: &str,
        content: &[u8],
        review: &Review,
    ) -> Result<Arc<dyn Compiled>, CompileError> {
        match self.configuration.with_table(path, content, review) {
            Ok(configuration) => Ok(self.with(configuration)),
            Err(errors) => {
                Err(CompileError::Wrong(errors.iter().map(ToString::to_string).collect()))
            }
        }
    }

    fn bytes(&self) -> u64 {
        self.configuration.tables().bytes()
    }

    fn feature_level(&self) -> u32 {
        if self.grace_period().is_some() {
            return REPLACED_LEVEL;
        }
        let has_domain = self.configuration.options().applications_domain.is_some();
        if has_domain || self.configuration.takes_late_reports() {
            return APPLICATIONS_LEVEL;
        }
        if self.configuration.uses_labels() { LABEL_LEVEL } else { 0 }
    }

    async fn objections(&self) -> Vec<String> {
        open_relays::find(&self.configuration).await
    }

    fn look_up(&self, table: &str, key: &str, search: &str) -> Option<pb::GetReply> {
        look_up::look_up(self.configuration.tables(), table, key, search)
    }

    fn synonyms(&self, name: &str) -> Vec<String> {
        self.configuration.synonyms(name)
    }

    /// Returns the entries that record the added and removed users if `after` replaces this
    /// version.
    fn turnover(&self, after: &dyn Compiled, edited: &[String], moment: Moment) -> Vec<Entry> {
        let after = configuration_of(after);
        after.map(|after| self.configuration.turnover(&after, edited, moment)).unwrap_or_default()
    }

    fn removed_passwords(&self, after: &dyn Compiled, cause: Cause) -> Vec<String> {
        let after = configuration_of(after);
        after.map(|after| self.configuration.removed_passwords(&after, cause)).unwrap_or_default()
    }

    /// Describes each password, right and relay network that a rollback to `earlier` brings back.
    async fn revived_by(&self, earlier: &dyn Compiled) -> Vec<String> {
        match configuration_of(earlier) {
            Some(earlier) => self.configuration.revived_by(&earlier).await,
            None => Vec::new(),
        }
    }

    /// Returns the times at which a user with a new password may have been mistaken for a new user.
    ///
    /// Release 0.5.0 took a person whose password was removed and then reissued for a new owner of
    /// the address, and withheld their queued mail. This method and the next one repair that.
    fn doubtful_arrivals(&self) -> BTreeSet<u64> {
        self.configuration.doubtful_arrivals()
    }

    /// Returns the entries that release the mail which was withheld at `at_ms`, one of the
    /// `doubtful_arrivals`. `push` has the versions before and after that time, unless only
    /// passwords changed.
    fn free_withheld_mail(&self, at_ms: u64, push: Option<[&dyn Compiled; 2]>) -> Vec<Entry> {
        match push.map(|versions| versions.map(configuration_of)) {
            None => self.configuration.free_withheld_mail(at_ms, None),
            Some([Some(before), Some(after)]) => {
                self.configuration.free_withheld_mail(at_ms, Some((&before, &after)))
            }
            Some(_) => Vec::new(),
        }
    }

    fn grace_period(&self) -> Option<Duration> {
        self.configuration.options().grace_period
    }

    fn awaits(&self, path: &str) -> bool {
        self.configuration.tables().awaited(path).is_some()
    }

    fn as_baseline(&self) -> Option<Arc<dyn Compiled>> {
        let configuration = self.configuration.as_baseline();
        Some(self.with(configuration))
    }

    fn with_edits_of(
        &self,
        before: &dyn Compiled,
        after: &dyn Compiled,
        paths: &[String],
    ) -> Option<Arc<dyn Compiled>> {
        let before = configuration_of(before)?;
        let after = configuration_of(after)?;
        // Only the tables of domains and lists are edited, and their names are their paths.
        let tables: Vec<&str> = paths.iter().map(String::as_str).collect();
        let configuration = self.configuration.with_edits_of(&before, &after, &tables);
        Some(self.with(configuration))
    }

    fn extra_bytes_of(&self, others: &[&dyn Compiled]) -> u64 {
        let others: Vec<_> = others.iter().copied().filter_map(configuration_of).collect();
        let tables: Vec<_> = others.iter().map(|other| other.tables()).collect();
        self.configuration.tables().extra_bytes_of(&tables)
    }

    fn entries_unlike(&self, others: [&dyn Compiled; 2]) -> u64 {
        let [Some(first), Some(second)] = others.map(configuration_of) else { return 0 };
        self.configuration.tables().entries_unlike([first.tables(), second.tables()])
    }

    fn activate(&self) {
        self.live.activate_version(Arc::clone(&self.configuration));
        if self.has_new_files {
            self.live.0.replaced.notify_one();
        }
    }
}

/// Returns the path of a table's file: `aliases` is in `tables/aliases`, while a name with a slash,
/// such as `users/passwd`, is already a path.
fn table_path(table: &str) -> String {
    if table.contains('/') { table.to_owned() } else { format!("tables/{table}") }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn shown(diff: &pb::FileDiff) -> Vec<(&str, Option<&str>, Option<&str>)> {
        let entry = |e| {
            let e: &pb::EntryDiff = e;
            (e.key.as_str(), e.before.as_deref(), e.after.as_deref())
        };
        diff.shown.iter().map(entry).collect()
    }

    #[test]
    fn late_local_directory_does_not_replace_a_version() {
        let built = || {
            let files =
                BTreeMap::from([(POLICY.to_owned(), b"qualify_domain \"a.example\"".to_vec())]);
            Configuration::from_files(&files).unwrap()
        };
        let (own, version) = (built(), built());
        let live = Live::default();
        live.activate_own_directory(own.clone());
        let watch = live.watch().unwrap();
        assert!(Arc::ptr_eq(&watch.borrow(), &own));
        live.activate_version(version.clone());
        live.activate_own_directory(own);
        assert!(Arc::ptr_eq(&watch.borrow(), &version));
    }

    #[test]
    fn tables_are_compared_by_entry() {
        let (a, b) = (b"x one\ny two\nz three\n", b"# new\nz three\ny 2\nw four\n");
        let found = diff("tables/t", Some(a), Some(b), 10);
        assert_eq!((found.added, found.removed, found.changed), (1, 1, 1));
        assert_eq!(
            shown(&found),
            [("w", None, Some("four")), ("x", Some("one"), None), ("y", Some("two"), Some("2"))]
        );
        assert_eq!(diff("tables/t", Some(a), Some(b), 1).shown.len(), 1);
        let hidden = diff("users/passwd", Some(a), None, 1);
        assert_eq!(shown(&hidden), [("x", Some("(not shown)"), None)]);
    }

    #[test]
    fn lists_and_policies_are_compared_by_line() {
        let found = diff("lists/p/members", Some(b"a@x\nb@x\n"), Some(b"b@x\nc@x\n"), 10);
        assert_eq!(shown(&found), [("", Some("a@x"), None), ("", None, Some("c@x"))]);
        let found = diff(POLICY, Some(b"accept\ndeny\n"), Some(b"accept\naccept\n"), 10);
        assert_eq!((found.added, found.removed), (1, 1));
        let found = diff(POLICY, None, Some(b"accept\n"), 10);
        assert_eq!(shown(&found), [("", None, Some("accept"))]);
    }
}
