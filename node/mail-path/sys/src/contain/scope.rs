//! Tasks whose panics end only themselves.
//!
//! While a thread polls or computes for such a task, a thread-local variable holds its [`Scope`].
//! The panic hook reads it: within a scope, a panic is logged and unwinds to [`Scope::catch`], and
//! elsewhere it aborts the process. Entering a scope also tells the watchdog that a step of work
//! begins, and marks the scope's message as executing.

use std::{
    cell::RefCell,
    future::poll_fn,
    panic::{self, AssertUnwindSafe},
    pin::Pin,
    sync::Arc,
    task::Poll,
};

use futures::future::BoxFuture;
use ppsw_base::MessageId;

use super::{
    journal::{Activity, Executing},
    watchdog::{self, Thread},
};
use crate::journal::{self, Priority};

/// Source folders of the code that keeps the replicated state. After a panic there, that state
/// cannot be trusted, whoever has called the code.
const REPLICATED_STATE_DIRS: [&str; 3] = ["spool/src/", "control/src/", "/openraft-"];

/// The prefix of the names of the threads of sled, an embedded database, and of our threads that
/// call it. They work only for the state cache, without which a node can run.
pub const SLED_THREADS: &str = "sled";

/// How much of a panic's message is logged.
const PANIC_TEXT_CHARS_MAX: usize = 300;

thread_local! {
    /// The scope of the code that this thread is executing.
    static CURRENT: RefCell<Option<Scope>> = const { RefCell::new(None) };
}

/// The kinds of tasks that work on the input of strangers, or on files that may be damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Task {
    Session,
    Delivery,
    Recheck,
    Web,
    Cache,
}

impl Task {
    pub const fn label(self) -> &'static str {
        match self {
            Self::Session => "session",
            Self::Delivery => "delivery",
            Self::Recheck => "recheck",
            Self::Web => "web",
            Self::Cache => "cache",
        }
    }
}

/// A task has ended with a panic, which is already logged and counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Panicked;

/// A contained task, including the work that it has other tasks and threads do.
#[derive(Clone)]
pub struct Scope {
    task: Task,
    /// The queued message that it works on.
    message: Option<(MessageId, Arc<Activity>)>,
}

impl Scope {
    pub const fn of(task: Task) -> Self {
        Self { task, message: None }
    }

    pub const fn of_message(task: Task, id: MessageId, activity: Arc<Activity>) -> Self {
        Self { task, message: Some((id, activity)) }
    }

    /// The scope of the caller, if it has one.
    pub fn current() -> Option<Self> {
        CURRENT.with_borrow(Clone::clone)
    }

    pub fn current_task() -> Option<Task> {
        CURRENT.with_borrow(|scope| scope.as_ref().map(|scope| scope.task))
    }

    /// Runs `work` in this scope, and catches its panic. The caller pins it, so that a large future
    /// is not stored twice.
    pub fn catch<F: Future + ?Sized>(
        self,
        mut work: Pin<&mut F>,
    ) -> impl Future<Output = Result<F::Output, Panicked>> {
        poll_fn(move |context| {
            let _entered = self.enter(Thread::Async);
            match panic::catch_unwind(AssertUnwindSafe(|| work.as_mut().poll(context))) {
                Ok(Poll::Pending) => Poll::Pending,
                Ok(Poll::Ready(output)) => Poll::Ready(Ok(output)),
                Err(_) => Poll::Ready(Err(Panicked)),
            }
        })
    }

    /// Runs `work` in this scope, on a blocking thread. Its panic unwinds to the caller.
    pub fn compute<T>(&self, work: impl FnOnce() -> T) -> T {
        let _entered = self.enter(Thread::Blocking);
        work()
    }

    /// Records that an external program runs for the current scope's message, until the returned
    /// guard is dropped.
    pub fn delegate() -> impl Sized + Send {
        Self::current().and_then(|scope| scope.message).map(|(_, activity)| activity.run_program())
    }

    fn enter(&self, thread: Thread) -> Entered {
        let executing = self.message.as_ref().map(|(_, activity)| activity.execute());
        Entered {
            _outer: OuterScope(CURRENT.replace(Some(self.clone()))),
            _step: watchdog::watch(thread),
            _executing: executing,
        }
    }
}

/// The guards that a thread holds while it executes in a scope.
struct Entered {
    _outer: OuterScope,
    _step: watchdog::Step,
    _executing: Option<Executing>,
}

/// Restores the scope that a thread had before.
struct OuterScope(Option<Scope>);

impl Drop for OuterScope {
    fn drop(&mut self) {
        CURRENT.set(self.0.take());
    }
}

/// Puts the future of a new task into the scope of the caller. If it panics, the runtime reports
/// that to whoever waits for the task.
pub fn inherit<T: 'static>(mut work: BoxFuture<'static, T>) -> BoxFuture<'static, T> {
    let Some(scope) = Scope::current() else { return work };
    Box::pin(poll_fn(move |context| {
        let _entered = scope.enter(Thread::Async);
        work.as_mut().poll(context)
    }))
}

/// Makes every panic abort the process, unless it happens in a [`Scope`] or on one of sled's
/// threads, and outside the spool and the control plane. The other nodes then continue alone.
pub fn handle_panics() {
    let previous_hook = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        let scope = panicking_scope();
        let at = panic.location().filter(|at| !keeps_replicated_state(at.file()));
        // The process survives only a panic within a scope, and outside the replicated state.
        let Some((Scope { task, message }, at)) = scope.zip(at) else {
            // The standard hook knows no priorities, but only it prints a backtrace.
            journal::write(Priority::Error, &format!("ppswd exits because of a bug: {panic}"));
            previous_hook(panic);
            std::process::abort();
        };

        let task = task.label();
        let id = message.map(|(id, _)| tracing::field::display(id));
        // The text may quote the input, so it is cut and escaped.
        let text = panic.payload_as_str().unwrap_or_default();
        let text: String = text.chars().take(PANIC_TEXT_CHARS_MAX).collect();
        tracing::error!(task, id, %at, ?text, "a panic has ended one task; this is a bug in ppswd");
        metrics::counter!("ppsw_panics_total", "task" => task).increment(1);
    }));
}

/// The scope that contains a panic of this thread. Unlike [`Scope::current`], this cannot panic.
fn panicking_scope() -> Option<Scope> {
    if let Ok(Some(scope)) = CURRENT.try_with(|scope| scope.try_borrow().ok()?.clone()) {
        return Some(scope);
    }
    let is_sled = std::thread::current().name().is_some_and(|it| it.starts_with(SLED_THREADS));
    if is_sled { Some(Scope::of(Task::Cache)) } else { None }
}

fn keeps_replicated_state(file: &str) -> bool {
    REPLICATED_STATE_DIRS.iter().any(|folder| file.contains(folder))
}

#[cfg(test)]
mod tests {
    use std::{os::unix::process::ExitStatusExt as _, pin::pin, process::Command, time::Duration};

    use ppsw_base::SystemClock;
    use ppsw_spool::queue::memory::MemoryGroup;

    use super::*;

    /// Tells the copy of this test program where to panic.
    const PLACE: &str = "PPSW_TEST_PANIC";

    async fn panic_at(place: &str) {
        let session = Scope::of(Task::Session);
        let caught = match place {
            "task" => session.catch(pin!(async { panic!("on purpose") })).await,
            "blocking" => session.catch(pin!(crate::blocking::run(|| panic!("on purpose")))).await,
            "spawned" => {
                let work =
                    async { tokio::spawn(inherit::<()>(Box::pin(async { panic!() }))).await };
                session.catch(pin!(work)).await.unwrap().map_err(|_| Panicked)
            }
            "sled" => {
                let thread = std::thread::Builder::new().name("sled-io-3".to_owned());
                thread.spawn(|| panic!("on purpose")).unwrap().join().map_err(|_| Panicked)
            }
            "spool" => {
                let (group, queue) = MemoryGroup::with_replica(Arc::new(SystemClock));
                let work = async {
                    // A panic of a dependency, while the spool has locked its state.
                    let _ = panic::catch_unwind(AssertUnwindSafe(|| group.locked(|| panic!())));
                    queue.len();
                };
                session.catch(pin!(work)).await
            }
            _ => {
                session.catch(pin!(tokio::time::sleep(Duration::ZERO))).await.unwrap();
                tokio::spawn(async { panic!("on purpose") }).await.map_err(|_| Panicked)
            }
        };
        assert_eq!(caught, Err(Panicked));
    }

    /// The hook is global, so each case runs in a process of its own.
    #[tokio::test]
    async fn only_panics_of_contained_code_are_survived() {
        if let Ok(place) = std::env::var(PLACE) {
            handle_panics();
            return panic_at(&place).await;
        }
        let cases = ["task", "blocking", "spawned", "sled"].map(|place| (place, true));
        for (place, survives) in cases.into_iter().chain([("spool", false), ("outside", false)]) {
            let mut copy = Command::new(std::env::current_exe().unwrap());
            copy.arg("only_panics_of_contained_code_are_survived").env(PLACE, place);
            let output = copy.current_dir(std::env::temp_dir()).output().unwrap();
            let expected = if survives { (Some(0), None) } else { (None, Some(6)) };
            assert_eq!((output.status.code(), output.status.signal()), expected, "{place}");
        }
    }
}
