//! Schedules the extra runs of table sources on the leader of the control group, and tells those who
//! have asked for one whether the tables are fresh.
//!
//! A table is *fresh* for a miss if a run that began after the miss has succeeded. All misses that
//! arrive before a run begins share that run, and a pause follows each run, so the number of misses
//! has no influence on the number of runs.
//!
//! If the run takes too long, the mail is deferred. Its retry would be just as late, so the leader
//! remembers the time of the first miss, and a run since then is enough for the retry.
//!
//! A new key often comes with entries in other tables, such as its route, whose absence refuses
//! nothing. So if a run for a miss changes its table, the other sources with `refresh_on_miss`
//! *follow* it with a run of their own. The sources of routes cannot be left until then, because any
//! mail may use the key at once. They [run ahead](SourceRuns::run_ahead) of its activation.

use std::{
    collections::HashMap,
    hash::{BuildHasher as _, RandomState},
    sync::{Arc, Mutex, OnceLock, Weak},
    time::Duration,
};

use futures::future::join_all;
use ppsw_base::MutexExt as _;
use ppsw_proto::control::{self as pb, miss_reply::Freshness};
use tokio::{
    sync::watch,
    time::{Instant, sleep_until, timeout},
};

/// The shortest time between the end of a run and a run for a miss.
const PAUSE_MIN: Duration = Duration::from_secs(3);

/// The pause is also this many times as long as the run, so that a slow source mostly rests.
const PAUSE_FACTOR: u32 = 2;

/// The longest time for which a request may wait.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// How long a deferral is remembered. Mail servers retry far sooner.
const DEFERRAL_LIFETIME: Duration = Duration::from_secs(4 * 3_600);

/// At least this many deferrals are remembered, and at most twice as many.
const DEFERRALS_MIN: usize = 200_000;

/// The runs of one table source. Clones share them.
#[derive(Clone)]
pub struct SourceRuns {
    table: String,
    refreshes_on_miss: bool,
    state: watch::Sender<State>,
    /// The other sources with `refresh_on_miss`.
    followers: Vec<Self>,
}

#[derive(Default)]
struct State {
    /// The time of the latest miss.
    missed: Option<Instant>,
    /// The time of the latest request that does not wait for the pause, such as an operator's.
    ordered: Option<Instant>,
    /// The time of an order with `--force`. It lapses with the request, so that it cannot apply to a
    /// much later run.
    forced: Weak<Instant>,
    /// The start of the last run for a miss that has changed another table. The run for this is not
    /// followed in turn, or two sources whose outputs always differ would never rest.
    follows: Option<Instant>,
    /// The end of the last run that has changed the table.
    changed: Option<Instant>,
    last: Option<Run>,
    last_success: Option<Run>,
}

#[derive(Clone)]
struct Run {
    began: Instant,
    ended: Instant,
    result: pb::SourceRun,
}

impl State {
    /// Returns the time for the next extra run, if one is wanted.
    fn due(&self) -> Option<Instant> {
        if let Some(ordered) = self.ordered.filter(|at| self.run_since(*at).is_none()) {
            return Some(ordered);
        }
        let missed = self.missed.max(self.follows).filter(|at| self.run_since(*at).is_none())?;
        let Some(last) = &self.last else { return Some(missed) };
        Some(last.ended + PAUSE_MIN.max((last.ended - last.began) * PAUSE_FACTOR))
    }

    fn run_since(&self, since: Instant) -> Option<&Run> {
        self.last.as_ref().filter(|run| run.began >= since)
    }
}

impl SourceRuns {
    /// Returns the runs of a node's sources, given the table and `refresh_on_miss` of each.
    #[must_use]
    pub fn for_sources(sources: &[(&str, bool)]) -> Vec<Self> {
        let mut all = Vec::new();
        for &(table, refreshes_on_miss) in sources {
            let state = watch::Sender::default();
            all.push(Self { table: table.to_owned(), refreshes_on_miss, state, followers: vec![] });
        }
        let mut refreshing = all.clone();
        refreshing.retain(|it| it.refreshes_on_miss);
        for source in &mut all {
            let others = refreshing.iter().filter(|it| it.table != source.table);
            source.followers = others.cloned().collect();
        }
        all
    }

    #[must_use]
    pub fn table(&self) -> &str {
        &self.table
    }

    /// Returns the other sources with `refresh_on_miss`.
    #[must_use]
    pub fn followers(&self) -> &[Self] {
        &self.followers
    }

    /// Orders a run for the sake of another source, and waits for its end. It needs no pause of its
    /// own, because the wait lengthens the run of the other source, and so its pause.
    pub async fn run_ahead(&self) {
        let now = Instant::now();
        self.request(|state| state.ordered = Some(now));
        self.result_since(now).await;
    }

    /// Whether the run that has begun at this time must skip the guard against large losses.
    #[must_use]
    pub fn is_forced(&self, began: Instant) -> bool {
        let state = self.state.borrow();
        state.forced.upgrade().is_some_and(|at| *at <= began && state.run_since(*at).is_none())
    }

    /// Waits until an extra run is due.
    pub async fn until_due(&self) {
        let mut state = self.state.subscribe();
        loop {
            let due = state.borrow_and_update().due();
            tokio::select! {
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => return,
                // The sender lives in `self`.
                _ = state.changed() => {}
            }
        }
    }

    /// Records the end of a run, whether it was an extra one or not.
    pub fn record(&self, began: Instant, result: pb::SourceRun) {
        let run = Run { began, ended: Instant::now(), result };
        let change = run.result.changed.then_some(run.ended);
        let mut was_for_miss = false;
        self.state.send_modify(|state| {
            was_for_miss = state.missed.is_some_and(|at| state.run_since(at).is_none());
            state.changed = state.changed.max(change);
            if run.result.error.is_empty() {
                state.last_success = Some(run.clone());
            }
            state.last = Some(run);
        });
        if was_for_miss && change.is_some() {
            for follower in &self.followers {
                follower.state.send_modify(|state| state.follows = state.follows.max(Some(began)));
            }
        }
    }

    /// Notes a request, and wakes the waiting tasks only if that changes the schedule.
    fn request(&self, note: impl FnOnce(&mut State)) {
        self.state.send_if_modified(|state| {
            let was_due = state.due();
            note(state);
            state.due() != was_due
        });
    }

    /// Waits for the end of a run that has begun at `since` or later.
    async fn result_since(&self, since: Instant) -> pb::SourceRun {
        let mut state = self.state.subscribe();
        loop {
            if let Some(run) = state.borrow_and_update().run_since(since) {
                return run.result.clone();
            }
            // The sender lives in `self`.
            let _ = state.changed().await;
        }
    }

    /// Returns the generation with the output of a successful run that has begun at `since` or later.
    fn generation_since(&self, since: Instant) -> Option<u64> {
        let state = self.state.borrow();
        let run = state.last_success.as_ref().filter(|run| run.began >= since)?;
        Some(run.result.generation)
    }

    fn has_changed_since(&self, since: Instant) -> bool {
        self.state.borrow().changed >= Some(since)
    }

    fn is_failing(&self) -> bool {
        self.state.borrow().last.as_ref().is_some_and(|run| !run.result.error.is_empty())
    }

    /// Whether this is the source of a table, whose name may begin with its directory.
    fn fills(&self, table: &str) -> bool {
        self.table.trim_start_matches("tables/") == table.trim_start_matches("tables/")
    }
}

/// The table sources of this node.
#[derive(Default)]
pub(crate) struct Schedule {
    /// Unset while the node starts.
    sources: OnceLock<Vec<SourceRuns>>,
    deferrals: Mutex<Deferrals>,
}

impl Schedule {
    pub(crate) fn set_sources(&self, sources: Vec<SourceRuns>) {
        self.sources.get_or_init(|| sources);
    }

    /// Asks for runs after a miss, and waits for them. Returns `None` while the node starts.
    ///
    /// A table counts as fresh if this node's settings lack `refresh_on_miss` for it, as they may
    /// during a rolling restart.
    pub(crate) async fn after_miss(&self, request: &pb::MissRequest) -> Option<pb::MissReply> {
        let refreshing = self.sources.get()?.iter().filter(|it| it.refreshes_on_miss);
        let (sources, others): (Vec<_>, Vec<_>) =
            refreshing.partition(|it| request.tables.iter().any(|table| it.fills(table)));
        let now = Instant::now();
        let since = now.checked_sub(Duration::from_millis(request.age_ms)).unwrap_or(now);
        for source in &sources {
            source.request(|state| state.missed = state.missed.max(Some(since)));
        }
        let runs = async {
            join_all(sources.iter().map(|source| source.result_since(since))).await;
            if sources.iter().any(|source| source.has_changed_since(since)) {
                for other in &others {
                    other.request(|state| state.follows = state.follows.max(Some(since)));
                }
                join_all(others.iter().map(|other| other.result_since(since))).await;
            }
        };
        // The state of the sources tells below whether they have run in time.
        let _ = timeout(Duration::from_millis(request.wait_ms).min(WAIT_MAX), runs).await;

        let mut deferrals = self.deferrals.locked();
        if let Some(generation) = generation_since(&sources, since) {
            deferrals.forget(&request.mail);
            // The mail may not need the other tables, so one that is late or fails does not stop it.
            let followed = others.iter().filter_map(|other| other.generation_since(since));
            let generation = followed.fold(generation, u64::max);
            return Some(pb::MissReply { freshness: Freshness::Fresh.into(), generation });
        }
        let first_miss = deferrals.first_miss(&request.mail, since);
        if let Some(generation) = generation_since(&sources, first_miss) {
            // The retry gets a final answer, so the next mail with these addresses is a new one.
            deferrals.forget(&request.mail);
            return Some(pb::MissReply { freshness: Freshness::FreshForRetry.into(), generation });
        }
        let is_failing = sources.iter().any(|source| source.is_failing());
        let freshness = if is_failing { Freshness::Failing } else { Freshness::Late };
        Some(pb::MissReply { freshness: freshness.into(), generation: 0 })
    }

    /// Runs the sources of these tables, or all, as soon as their current runs have ended. Returns
    /// `None` while the node starts.
    pub(crate) async fn run_now(
        &self,
        request: &pb::RefreshTablesRequest,
    ) -> Option<Vec<pb::SourceRun>> {
        let tables = &request.tables;
        let all = self.sources.get()?;
        let mut sources = Vec::from_iter(all);
        sources.retain(|it| tables.is_empty() || tables.iter().any(|table| it.fills(table)));
        let now = Instant::now();
        let order = Arc::new(now);
        for source in &sources {
            source.request(|state| {
                state.ordered = Some(now);
                if request.force {
                    state.forced = Arc::downgrade(&order);
                }
            });
        }
        let mut runs = join_all(sources.iter().map(|source| source.result_since(now))).await;

        for table in tables.iter().filter(|table| !all.iter().any(|it| it.fills(table))) {
            let error = "expected a table that has a [[table_source]] in ppswd.toml".to_owned();
            runs.push(pb::SourceRun { table: table.clone(), error, ..pb::SourceRun::default() });
        }
        Some(runs)
    }
}

/// Returns the generation in which all these tables are as new as `since`, if there is one.
fn generation_since(sources: &[&SourceRuns], since: Instant) -> Option<u64> {
    sources.iter().try_fold(0, |newest, source| Some(source.generation_since(since)?.max(newest)))
}

/// The time of the first miss of each deferred mail, by a hash of its description. Mail that is
/// forgotten is deferred once more.
#[derive(Default)]
struct Deferrals {
    hasher: RandomState,
    recent: HashMap<u64, Instant>,
    older: HashMap<u64, Instant>,
}

impl Deferrals {
    /// Returns the time of a mail's first miss, which is `this_miss` unless one is remembered.
    fn first_miss(&mut self, mail: &str, this_miss: Instant) -> Instant {
        let known = self.forget(mail).filter(|first| first.elapsed() < DEFERRAL_LIFETIME);
        if self.recent.len() >= DEFERRALS_MIN {
            self.older = std::mem::take(&mut self.recent);
        }
        let first = known.unwrap_or(this_miss);
        self.recent.insert(self.hasher.hash_one(mail), first);
        first
    }

    fn forget(&mut self, mail: &str) -> Option<Instant> {
        let key = self.hasher.hash_one(mail);
        self.recent.remove(&key).or_else(|| self.older.remove(&key))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

    use tokio::time::sleep;

    use super::*;

    #[derive(Default)]
    struct Site {
        schedule: Schedule,
        runs: AtomicU64,
        is_down: AtomicBool,
    }

    impl Site {
        /// Starts a source of the table `users` that takes this long.
        fn start(duration: Duration) -> Arc<Self> {
            let site = Arc::new(Self::default());
            let source = SourceRuns::for_sources(&[("users", true)]).remove(0);
            site.schedule.set_sources(vec![source.clone()]);
            let running = Arc::clone(&site);
            tokio::spawn(async move {
                loop {
                    source.until_due().await;
                    let began = Instant::now();
                    let generation = running.runs.fetch_add(1, Relaxed) + 1;
                    sleep(duration).await;
                    let error = if running.is_down.load(Relaxed) { "down" } else { "" }.to_owned();
                    source.record(began, pb::SourceRun { error, generation, ..<_>::default() });
                }
            });
            site
        }

        async fn miss(&self, mail: &str, wait_ms: u64) -> Freshness {
            let tables = vec!["users".to_owned()];
            let request = pb::MissRequest { tables, age_ms: 0, wait_ms, mail: mail.to_owned() };
            self.schedule.after_miss(&request).await.unwrap().freshness()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn misses_do_not_raise_the_rate_of_runs() {
        for (duration_ms, expected) in [(100, 20), (10_000, 2)] {
            let site = Site::start(Duration::from_millis(duration_ms));
            for number in 0..5_900 {
                site.miss(&number.to_string(), 0).await;
                sleep(Duration::from_millis(10)).await;
            }
            assert_eq!(site.runs.load(Relaxed), expected, "{duration_ms}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_retry_is_answered_by_an_earlier_run() {
        let site = Site::start(Duration::from_secs(20));
        assert_eq!(site.miss("first", 5_000).await, Freshness::Late);
        assert_eq!(site.miss("first", 5_000).await, Freshness::Late);
        sleep(Duration::from_secs(300)).await;
        assert_eq!(site.miss("second", 5_000).await, Freshness::Late);
        assert_eq!(site.miss("first", 5_000).await, Freshness::FreshForRetry);
        assert_eq!(site.miss("first", 5_000).await, Freshness::Late);
    }

    #[tokio::test(start_paused = true)]
    async fn change_after_a_miss_is_followed_only_once() {
        let all = SourceRuns::for_sources(&[("users", true), ("routes", true), ("other", false)]);
        let is_due = || Vec::from_iter(all.iter().map(|it| it.state.borrow().due().is_some()));
        let changed = pb::SourceRun { changed: true, ..<_>::default() };
        all[0].request(|state| state.missed = Some(Instant::now()));
        all[0].record(Instant::now(), changed.clone());
        assert_eq!(is_due(), [false, true, false]);
        sleep(PAUSE_MIN).await;
        all[1].record(Instant::now(), changed);
        assert_eq!(is_due(), [false; 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn failing_source_settles_nothing() {
        let site = Site::start(Duration::from_millis(100));
        assert_eq!(site.miss("first", 5_000).await, Freshness::Fresh);
        site.is_down.store(true, Relaxed);
        for _ in 0..2 {
            assert_eq!(site.miss("second", 5_000).await, Freshness::Failing);
        }
        site.is_down.store(false, Relaxed);
        assert_eq!(site.miss("second", 5_000).await, Freshness::Fresh);
    }

    #[tokio::test(start_paused = true)]
    async fn operator_waits_for_a_new_run_but_not_for_the_pause() {
        let site = Site::start(Duration::from_secs(10));
        let start = Instant::now();
        site.miss("first", 1_000).await;
        let tables = ["tables/users", "other"].map(str::to_owned).to_vec();
        let request = pb::RefreshTablesRequest { tables, force: false };
        let runs = site.schedule.run_now(&request).await.unwrap();
        assert_eq!((runs[0].generation, start.elapsed().as_secs()), (2, 20));
        assert!(runs[1].error.contains("[[table_source]]"), "{runs:?}");
    }
}
