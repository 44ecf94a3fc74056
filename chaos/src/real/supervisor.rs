//! The outer process: creates the namespaces, and removes everything no matter how the harness
//! ends.

use std::{path::Path, process::Stdio};

use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};

use super::{HarnessError, RealArgs, network::Network, process};
use crate::report::Report;

/// Exit code if a signal ended the harness.
const FAILED: i32 = 1;

/// Runs the harness to its end and ends this process with its exit code.
pub(super) fn supervise(args: &RealArgs) -> Result<Report, HarnessError> {
    let network = Network::named(std::process::id());
    let dir = tempfile::Builder::new()
        .prefix("ppswitch-chaos-")
        .tempdir()
        .map_err(|error| HarnessError::File { path: std::env::temp_dir(), error })?;
    let result = network.create().and_then(|()| run(network, dir.path()));
    network.remove();

    let code = result?;
    if args.keep || code != 0 {
        eprintln!("configuration and logs are in {}", dir.keep().display());
    } else {
        drop(dir);
    }
    std::process::exit(code)
}

/// Starts the harness and waits for it. Passes on signals that ask it to stop.
fn run(network: Network, dir: &Path) -> Result<i32, HarnessError> {
    let program = std::env::current_exe().map_err(failure_of("this program's file"))?;
    let mut command = network.in_hub();
    command.arg(program).args(std::env::args_os().skip(1));
    command.args(["--supervisor", &std::process::id().to_string(), "--dir"]).arg(dir);

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(failure_of("a runtime for signals"))?;
    runtime.block_on(run_forwarding_signals(command))
}

/// Runs a command and returns its exit code. SIGINT and SIGTERM both reach it as SIGTERM.
async fn run_forwarding_signals(command: std::process::Command) -> Result<i32, HarnessError> {
    let interrupt = signal(SignalKind::interrupt());
    let terminate = signal(SignalKind::terminate());
    let mut interrupt = interrupt.map_err(failure_of("SIGINT"))?;
    let mut terminate = terminate.map_err(failure_of("SIGTERM"))?;

    let mut child = tokio::process::Command::from(command)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .map_err(failure_of("ip netns exec"))?;
    let pid = child.id();
    loop {
        tokio::select! {
            status = child.wait() => {
                let status = status.map_err(failure_of("the harness"))?;
                return Ok(status.code().unwrap_or(FAILED));
            }
            _ = interrupt.recv() => ask_to_stop(pid),
            _ = terminate.recv() => ask_to_stop(pid),
        }
    }
}

/// Returns a function for `map_err` that names the step that has failed.
fn failure_of(step: &str) -> impl FnOnce(std::io::Error) -> HarnessError {
    move |error| HarnessError::Program { command: step.to_owned(), reason: error.to_string() }
}

fn ask_to_stop(pid: Option<u32>) {
    if let Some(pid) = pid {
        process::signal(pid, Signal::TERM);
    }
}
