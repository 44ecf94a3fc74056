//! Tells "absent" from "unknown" in the tables that a source, such as an LDAP query, fills.
//!
//! A table is *awaited* until its source has succeeded once. The keys of its pushed file are found,
//! but any other key is *unknown*. In a table with `refresh_on_miss`, a missing key is absent from
//! the copy, but the source may have it by now.
//!
//! Lookups happen deep inside lists, templates and searches, so the lookup itself records each such
//! *miss*, and no caller can forget to. A decision runs under [`Tables::watch`], which returns the
//! [`Misses`] of all its lookups. Code that knows that a miss cannot change its own result watches
//! too, and passes on only the others.

use std::{cell::RefCell, collections::HashMap, sync::Arc};

use ppsw_mail::canonical_path;

use super::{Tables, line::folded};

tokio::task_local! {
    /// The misses of the innermost watch. It is `None` within [`Tables::assume_absent`].
    static MISSES: RefCell<Option<Misses>>;
}

/// The state of a table that a source fills.
#[derive(Clone, Debug)]
pub struct TableSource {
    /// The name of the table in the settings of the source.
    pub table: Arc<str>,
    /// The source has never succeeded.
    pub is_awaited: bool,
    pub refreshes_on_miss: bool,
}

/// The sources whose tables may lack keys, by the canonical name of the table.
#[derive(Debug)]
pub(super) struct Sources {
    by_table: HashMap<String, TableSource>,
    awaits_any: bool,
    refreshes_any: bool,
}

/// The reason why a lookup has no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the table {0} has not been loaded from its source yet")]
pub struct Awaited(Arc<str>);

/// The answer to a lookup.
#[derive(Debug, PartialEq, Eq)]
#[must_use]
pub enum Lookup<T> {
    Found(T),
    Absent,
    Unknown(Awaited),
}

/// The tables in which a decision has not found a key that their sources may have.
#[derive(Debug, Default)]
#[must_use]
pub struct Misses(Vec<Miss>);

#[derive(Debug, PartialEq, Eq)]
struct Miss {
    table: Arc<str>,
    kind: MissKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MissKind {
    /// The table is awaited, so nothing may be decided.
    Unknown,
    /// The table is awaited, but its pushed file has a less specific key, such as the domain. That
    /// entry applies, unless it refuses mail for good.
    Covered,
    /// The source should run again before mail is refused for good.
    Outdated,
}

impl Misses {
    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns a table whose answer was unknown.
    pub fn unknown(&self) -> Option<Awaited> {
        self.tables(MissKind::Unknown).next().map(Awaited)
    }

    /// Returns an awaited table that forbids a permanent refusal.
    pub(crate) fn against_refusal(&self) -> Option<Awaited> {
        self.unknown().or_else(|| self.tables(MissKind::Covered).next().map(Awaited))
    }

    /// Returns the tables whose sources should run before a permanent refusal.
    pub fn to_refresh(&self) -> Vec<Arc<str>> {
        self.tables(MissKind::Outdated).collect()
    }

    fn tables(&self, kind: MissKind) -> impl Iterator<Item = Arc<str>> {
        self.0.iter().filter(move |miss| miss.kind == kind).map(|miss| Arc::clone(&miss.table))
    }

    pub(crate) fn add(&mut self, other: Self) {
        other.0.into_iter().for_each(|miss| self.insert(miss));
    }

    fn insert(&mut self, miss: Miss) {
        if !self.0.contains(&miss) {
            self.0.push(miss);
        }
    }

    /// Keeps only the misses that leave the decision open.
    pub(crate) fn only_unknown(mut self) -> Self {
        self.0.retain(|miss| miss.kind == MissKind::Unknown);
        self
    }

    /// Keeps only the misses that matter for nothing but a permanent refusal.
    pub(crate) fn without_unknown(mut self) -> Self {
        self.0.retain(|miss| miss.kind != MissKind::Unknown);
        self
    }

    /// Notes that a less specific key was found in each table that `has_entry` selects.
    pub(crate) fn cover(&mut self, has_entry: impl Fn(&str) -> bool) {
        for miss in &mut self.0 {
            if miss.kind == MissKind::Unknown && has_entry(&miss.table) {
                miss.kind = MissKind::Covered;
            }
        }
    }

    /// Reports the misses to the enclosing watch, because they may change its result too.
    pub(crate) fn pass_on(self) {
        if self.is_empty() {
            return;
        }
        // This fails outside a watch, as in a check of the policy, for which the files are all
        // that there is.
        let _ = MISSES.try_with(|outer| {
            if let Some(outer) = outer.borrow_mut().as_mut() {
                outer.add(self);
            }
        });
    }

    fn new_watch() -> RefCell<Option<Self>> {
        RefCell::new(Some(Self::default()))
    }

    fn end_watch() -> Self {
        MISSES.try_with(RefCell::take).ok().flatten().unwrap_or_default()
    }
}

/// Returns the name of a table in the form in which [`Tables`] stores it.
pub(super) fn canonical_name(table: &str) -> String {
    folded(&canonical_path(table.strip_prefix("tables/").unwrap_or(table))).into_owned()
}

impl Tables {
    /// Names the tables that sources fill. Only the first call that names any has an effect.
    pub fn set_sources(&self, sources: impl IntoIterator<Item = TableSource>) {
        let sources = sources.into_iter().filter(|it| it.is_awaited || it.refreshes_on_miss);
        let by_table: HashMap<_, _> = sources.map(|it| (canonical_name(&it.table), it)).collect();
        if by_table.is_empty() {
            return;
        }
        let awaits_any = by_table.values().any(|source| source.is_awaited);
        let refreshes_any = by_table.values().any(|source| source.refreshes_on_miss);
        self.sources.get_or_init(|| Arc::new(Sources { by_table, awaits_any, refreshes_any }));
    }

    /// Returns a copy for which the files are all that there is.
    pub(crate) fn without_sources(&self) -> Self {
        Self { sources: <_>::default(), ..self.with([]) }
    }

    /// Whether any lookup can record a miss.
    pub(crate) fn has_sources(&self) -> bool {
        self.sources.get().is_some()
    }

    /// Whether a lookup in this table can record a miss.
    pub(crate) fn has_source(&self, table: &str) -> bool {
        self.source(table).is_some()
    }

    /// Whether any table is awaited.
    pub(crate) fn awaits_any(&self) -> bool {
        self.sources.get().is_some_and(|sources| sources.awaits_any)
    }

    /// Whether any table has `refresh_on_miss`.
    pub fn refreshes_any(&self) -> bool {
        self.sources.get().is_some_and(|sources| sources.refreshes_any)
    }

    /// Returns the name by which to ask for a run of a table's source, if it has `refresh_on_miss`.
    pub fn to_refresh(&self, table: &str) -> Option<Arc<str>> {
        let source = self.source(table).filter(|source| source.refreshes_on_miss)?;
        Some(Arc::clone(&source.table))
    }

    /// Returns the reason to wait for a table, if it is awaited.
    pub fn awaited(&self, table: &str) -> Option<Awaited> {
        let source = self.source(table).filter(|source| source.is_awaited)?;
        Some(Awaited(Arc::clone(&source.table)))
    }

    /// Runs lookups, and answers with what they find. If they find nothing, the answer says whether
    /// that is certain.
    pub fn answer<T>(&self, look_up: impl FnOnce() -> Option<T>) -> Lookup<T> {
        let (found, misses) = self.watch(look_up);
        match found {
            Some(found) => Lookup::Found(found),
            None => misses.unknown().map_or(Lookup::Absent, Lookup::Unknown),
        }
    }

    /// Returns the result of a decision, and the misses of its lookups. An enclosing watch does not
    /// see them, unless they are passed on.
    pub fn watch<T>(&self, decide: impl FnOnce() -> T) -> (T, Misses) {
        if !self.records_misses() {
            return (decide(), Misses::default());
        }
        MISSES.sync_scope(Misses::new_watch(), || (decide(), Misses::end_watch()))
    }

    /// Like [`Self::watch`], for a future. It is boxed or pinned, so that it is stored only once.
    pub async fn watch_async<T>(&self, decide: impl Future<Output = T> + Unpin) -> (T, Misses) {
        if !self.records_misses() {
            return (decide.await, Misses::default());
        }
        MISSES.scope(Misses::new_watch(), async { (decide.await, Misses::end_watch()) }).await
    }

    /// Runs a future for which every missing key is absent. This is for questions about the policy
    /// itself, such as whether it relays for strangers, to which "not now" is no answer.
    pub(crate) async fn assume_absent<T>(&self, ask: impl Future<Output = T> + Unpin) -> T {
        if self.has_sources() { MISSES.scope(RefCell::new(None), ask).await } else { ask.await }
    }

    fn records_misses(&self) -> bool {
        self.has_sources() && MISSES.try_with(|misses| misses.borrow().is_some()).unwrap_or(true)
    }

    /// Records that a decision depends on all entries of a table, which an awaited one lacks.
    pub(crate) fn need_whole(&self, table: &str) {
        if self.awaited(table).is_some() {
            self.note_miss(table);
        }
    }

    /// Returns the result of a lookup in a table, and records a miss if it has found nothing.
    pub(super) fn noted<T>(&self, table: &str, found: Option<T>) -> Option<T> {
        if found.is_none() {
            self.note_miss(table);
        }
        found
    }

    pub(super) fn note_miss(&self, table: &str) {
        let Some(source) = self.source(table) else { return };
        let kind = if source.is_awaited { MissKind::Unknown } else { MissKind::Outdated };
        Misses(vec![Miss { table: Arc::clone(&source.table), kind }]).pass_on();
    }

    fn source(&self, table: &str) -> Option<&TableSource> {
        let by_table = &self.sources.get()?.by_table;
        by_table.get(table).or_else(|| by_table.get(&canonical_name(table)))
    }
}
