//! The processes of a `dev` cluster: nodes and sink.

use std::{
    ffi::OsStr,
    io,
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    process::{Child as Process, Command},
    time::timeout,
};

use super::files;

/// Time that a process has to end when a `dev` cluster stops, before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Role of a process in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Node(u16),
    Sink,
}

/// A process that we started. Dropping it kills the process.
pub(super) struct Child {
    pub(super) role: Role,
    pub(super) pid: u32,
    process: Process,
    /// Whether the end of the process has been reported.
    ended: bool,
}

/// Starts processes of this program.
#[derive(Clone, Debug)]
pub(super) struct Program {
    path: PathBuf,
}

impl Program {
    /// Returns the program that is running now.
    pub(super) fn current() -> io::Result<Self> {
        Ok(Self { path: std::env::current_exe()? })
    }

    /// Starts `ppswd ARGUMENTS --die-with-parent` with additional environment variables. Appends
    /// its output to `output`.
    ///
    /// The kernel ends the child when the *thread* that started it ends. So call this on the main
    /// thread or a worker of the runtime, not on a thread for blocking calls.
    pub(super) fn start<I>(
        &self,
        role: Role,
        arguments: I,
        environment: &[(&str, &str)],
        output: &Path,
    ) -> io::Result<Child>
    where
        I: IntoIterator<Item: AsRef<OsStr>>,
    {
        let output = files::append(output)?;
        let process = Command::new(&self.path)
            .args(arguments)
            .arg("--die-with-parent")
            .envs(environment.iter().copied())
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output)
            // A process group of its own: Ctrl-C in the terminal reaches only us, and we stop the
            // others in order.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()?;
        let pid = process.id().ok_or_else(|| io::Error::other("the process ended at once"))?;
        Ok(Child { role, pid, process, ended: false })
    }
}

impl Child {
    /// Returns the exit status if the process has ended. Reports this only once.
    pub(super) fn newly_ended(&mut self) -> io::Result<Option<ExitStatus>> {
        if self.ended {
            return Ok(None);
        }
        let status = self.process.try_wait()?;
        self.ended = status.is_some();
        Ok(status)
    }

    /// Whether no exit has been observed yet. This does not check the process itself.
    pub(super) fn alive(&self) -> bool {
        !self.ended
    }

    /// Asks the process to end.
    pub(super) fn terminate(&self) {
        // `id` is `None` once the process has been waited for, so no other process with the same
        // number gets the signal.
        let pid = self.process.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
        if let Some(pid) = pid {
            // Ignore errors: the process may have ended already.
            let _ = kill_process(pid, Signal::TERM);
        }
    }

    /// Waits until the process ends. Kills it if that takes too long.
    pub(super) async fn wait_or_kill(&mut self) {
        if timeout(STOP_TIMEOUT, self.process.wait()).await.is_err() {
            tracing::warn!(role = ?self.role, pid = self.pid, "did not exit in time; killed");
            let _ = self.process.kill().await;
        }
        self.ended = true;
    }
}
