//! The duties of process 1: it passes signals on, and collects the exit status of every orphan.
//!
//! The node cannot do the latter itself, because it would also take the status of the programs for
//! which its deliveries wait. So it runs as a child.

use std::{io, pin::pin, process::Command};

use rustix::process::{
    Pid, Signal, WaitOptions, WaitStatus, getpid, kill_process, set_child_subreaper, wait,
};
use tokio::signal::unix::{self, SignalKind, signal};

/// Shells add the number of a signal to this, to report that it has ended a process.
const EXIT_SIGNALLED: i32 = 128;

pub(super) struct Supervisor {
    terminate: unix::Signal,
    interrupt: unix::Signal,
    hangup: unix::Signal,
    child_ended: unix::Signal,
    was_told_to_stop: bool,
}

/// Starts a child, whose status the [`Supervisor`] collects.
pub(super) fn start(command: &mut Command) -> io::Result<Pid> {
    command.spawn().map(|child| Pid::from_child(&child))
}

impl Supervisor {
    pub(super) fn new() -> io::Result<Self> {
        // The containers of a pod may share their processes, and then this one is not the first.
        if let Err(error) = set_child_subreaper(Some(getpid())) {
            tracing::debug!(%error, "cannot adopt orphans");
        }
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
            child_ended: signal(SignalKind::child())?,
            was_told_to_stop: false,
        })
    }

    /// Does some work before there is a child. Returns `None` if a signal says to stop first.
    pub(super) async fn until_stopped<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = pin!(work);
        while !self.was_told_to_stop {
            tokio::select! {
                done = &mut work => return Some(done),
                _ = self.next_signal() => while reap().is_some() {},
            }
        }
        None
    }

    /// Waits for the end of a command, and returns its exit code.
    pub(super) async fn wait_for(&mut self, child: Pid) -> u8 {
        exit_code(self.status_of(child).await)
    }

    /// Waits for the end of the node. While it starts, it has no handlers, so the signal that stops
    /// the container simply ends it. That is no failure.
    pub(super) async fn wait_for_node(&mut self, node: Pid) -> u8 {
        let status = self.status_of(node).await;
        let signal = status.terminating_signal().and_then(Signal::from_named_raw);
        let has_obeyed =
            self.was_told_to_stop && matches!(signal, Some(Signal::TERM | Signal::INT));
        if has_obeyed { 0 } else { exit_code(status) }
    }

    async fn status_of(&mut self, child: Pid) -> WaitStatus {
        loop {
            while let Some((process, status)) = reap() {
                if process == child {
                    return status;
                }
            }
            if let Some(signal) = self.next_signal().await
                && let Err(error) = kill_process(child, signal)
            {
                tracing::warn!(%error, "cannot pass a signal on");
            }
        }
    }

    /// Waits for a signal, and returns it if it is meant for the child.
    async fn next_signal(&mut self) -> Option<Signal> {
        let signal = tokio::select! {
            _ = self.terminate.recv() => Signal::TERM,
            _ = self.interrupt.recv() => Signal::INT,
            _ = self.hangup.recv() => return Some(Signal::HUP),
            _ = self.child_ended.recv() => return None,
        };
        self.was_told_to_stop = true;
        Some(signal)
    }
}

/// Collects the status of one process that has ended, if there is any.
fn reap() -> Option<(Pid, WaitStatus)> {
    wait(WaitOptions::NOHANG).ok().flatten()
}

fn exit_code(status: WaitStatus) -> u8 {
    let signalled = status.terminating_signal().map(|signal| EXIT_SIGNALLED + signal);
    let code = status.exit_status().or(signalled);
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX)
}
