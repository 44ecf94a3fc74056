//! File descriptors: the limit of the process, and a reserve that only the log may use.
//!
//! The kernel opens no descriptor beyond the soft limit. We keep that limit below what the process
//! may have, so that client connections run out of descriptors before the log does. If the log
//! needs a file and none is left, it raises the limit for this one call. Listeners pause for that
//! moment ([`accept`]). Other threads may take a few descriptors of the reserve, and return them
//! when their work ends.

use std::{
    future::poll_fn,
    io,
    net::SocketAddr,
    sync::{OnceLock, RwLock, TryLockError},
    task::Poll,
    thread::sleep,
    time::Duration,
};

use ppsw_base::RwLockExt as _;
use rustix::{
    io::Errno,
    process::{Resource, Rlimit, getrlimit, setrlimit},
};
use tokio::net::{TcpListener, TcpStream};

/// Upper bound of the soft limit. A node needs no more, and programs that it starts may loop over
/// all numbers up to the limit.
const DESCRIPTORS_MAX: u64 = 65_536;

/// The log gets 1/`RESERVE_DIVISOR` of all descriptors. It holds one for each segment (64 MiB by
/// default).
const RESERVE_DIVISOR: u64 = 4;

/// How long the log waits for a descriptor if its reserve is used up, or the whole machine has
/// none. After that its disk counts as failed, so that another node takes over.
const TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The limit of this process, once [`reserve`] has set it.
static DESCRIPTORS: OnceLock<Descriptors> = OnceLock::new();

/// Locked for writing while the soft limit is raised.
static LIMIT_LOCK: RwLock<()> = RwLock::new(());

/// Number of files and connections that the process may have open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Descriptors {
    /// Soft limit at the start of the process.
    pub before: u64,
    /// All descriptors that the process may have now.
    pub all: u64,
    /// The part of `all` that only the log may use.
    pub reserved: u64,
}

/// Raises the limit of this process as far as allowed, and reserves a part for the log. Later calls
/// change nothing.
///
/// # Errors
/// The system's error. The limit is unchanged then.
pub fn reserve() -> io::Result<Descriptors> {
    if let Some(descriptors) = DESCRIPTORS.get() {
        return Ok(*descriptors);
    }
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let before = current.unwrap_or(u64::MAX);
    // An administrator who set a higher soft limit had a reason.
    let all = maximum.unwrap_or(u64::MAX).min(DESCRIPTORS_MAX).max(before);
    let descriptors = Descriptors { before, all, reserved: all / RESERVE_DIVISOR };
    set_limit(all - descriptors.reserved)?;
    Ok(*DESCRIPTORS.get_or_init(|| descriptors))
}

/// Opens a file of the log. Uses a reserved descriptor if no other is left, and waits up to
/// `TIMEOUT` if there is none at all.
pub(super) fn open<T>(open: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let mut waited = Duration::ZERO;
    loop {
        let error = match open().or_else(|error| retry_with_reserve(error, &open)) {
            Err(error) if is_used_up(&error) && waited < TIMEOUT => error,
            done => return done,
        };
        if waited.is_zero() {
            tracing::error!(%error, "the log is waiting for a free file descriptor");
        }
        sleep(RETRY_PAUSE);
        waited += RETRY_PAUSE;
    }
}

/// Opens a connection between nodes. If no other descriptor is left, it may use half of the
/// reserve, because the log is replicated over these connections. The other half stays for the
/// log's files.
pub fn open_for_nodes<T>(open: impl FnOnce() -> T) -> T {
    match DESCRIPTORS.get() {
        Some(descriptors) => {
            with_limit(descriptors, descriptors.all - descriptors.reserved / 2, open)
        }
        None => open(),
    }
}

/// Accepts a client's connection without using the reserve. A listener with a backlog could
/// otherwise take all of it in the moment in which the limit is raised.
///
/// # Errors
/// The system's error, or `EMFILE` during that moment.
pub async fn accept(listener: &TcpListener) -> io::Result<(TcpStream, SocketAddr)> {
    poll_fn(|context| match LIMIT_LOCK.try_read() {
        Err(TryLockError::WouldBlock) => Poll::Ready(Err(Errno::MFILE.into())),
        // The binding keeps the read guard, so the limit cannot rise during the call.
        _locked => listener.poll_accept(context),
    })
    .await
}

/// Tries again with the reserve if the process has no other descriptor. The limit rises in steps
/// of one, so that the whole reserve is never open to other threads.
fn retry_with_reserve<T>(error: io::Error, open: &impl Fn() -> io::Result<T>) -> io::Result<T> {
    let mut opened = Err(error);
    let Some(descriptors) = DESCRIPTORS.get() else { return opened };
    // `withheld` is the number of reserved descriptors that stay above the limit in this attempt.
    for withheld in (0..descriptors.reserved).rev() {
        if opened.as_ref().err().and_then(Errno::from_io_error) != Some(Errno::MFILE) {
            break;
        }
        opened = with_limit(descriptors, descriptors.all - withheld, open);
    }
    opened
}

/// Calls `open` while the soft limit is `soft_limit`.
fn with_limit<T>(descriptors: &Descriptors, soft_limit: u64, open: impl FnOnce() -> T) -> T {
    let _guard = LIMIT_LOCK.write_locked();
    // Errors are ignored. If the limit cannot be raised, `open` reports the lack of descriptors. If
    // it cannot be lowered, others may use the reserve, but the opened file is still good.
    let _ = set_limit(soft_limit);
    let opened = open();
    let _ = set_limit(descriptors.all - descriptors.reserved);
    opened
}

/// Sets the soft limit.
fn set_limit(current: u64) -> io::Result<()> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    Ok(setrlimit(Resource::Nofile, Rlimit { current: Some(current), maximum })?)
}

/// Whether the process or the machine has no descriptor left.
fn is_used_up(error: &io::Error) -> bool {
    let errno = Errno::from_io_error(error);
    matches!(errno, Some(Errno::MFILE | Errno::NFILE))
}
