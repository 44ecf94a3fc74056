//! Runs other programs, and talks to the operator.

use std::{
    io::{self, IsTerminal as _, Write as _},
    process::{Command, Stdio},
    time::Duration,
};

use ppsw_sys::Failure;
use tokio::time::{Instant, sleep};

/// How long a cluster may need to elect a leader, or to take in a node.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const START_POLL: Duration = Duration::from_millis(500);

#[derive(Debug, thiserror::Error)]
pub(super) enum CommandError {
    #[error("cannot run {name}: {error}")]
    NotStarted { name: String, error: io::Error },
    #[error("{name} has failed:\n{output}")]
    Failed { name: String, code: Option<i32>, output: String },
}

/// Runs a program, and returns its trimmed standard output.
pub(super) fn output(command: &mut Command) -> Result<String, CommandError> {
    let name = command.get_program().display().to_string();
    let finished = match command.stdin(Stdio::null()).output() {
        Ok(finished) => finished,
        Err(error) => return Err(CommandError::NotStarted { name, error }),
    };

    if !finished.status.success() {
        let output = [finished.stderr, finished.stdout].concat();
        let output = String::from_utf8_lossy(&output).trim().to_owned();
        return Err(CommandError::Failed { name, code: finished.status.code(), output });
    }
    Ok(String::from_utf8_lossy(&finished.stdout).trim().to_owned())
}

/// Prints a line. A closed output must not interrupt the set-up.
pub(super) fn say(line: &str) {
    let _ = writeln!(io::stdout(), "{line}");
}

/// Asks until the answer is acceptable. Returns `None` if there is no terminal.
pub(super) fn ask<T>(question: &str, accept: impl Fn(&str) -> Option<T>) -> io::Result<Option<T>> {
    while io::stdin().is_terminal() {
        eprint!("{question} ");
        let mut answer = String::new();
        if io::stdin().read_line(&mut answer)? == 0 {
            return Err(io::Error::other("the question was not answered, so nothing was changed"));
        }
        if let Some(value) = accept(answer.trim()) {
            return Ok(Some(value));
        }
    }
    Ok(None)
}

pub(super) fn systemctl(arguments: &[&str]) -> Result<String, CommandError> {
    output(Command::new("systemctl").args(arguments))
}

/// Repeats a step that fails while the cluster is starting.
pub(super) async fn retry_during_start<T>(
    step: impl Fn() -> Result<T, Failure>,
) -> Result<T, Failure> {
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        match step() {
            Err(_) if Instant::now() < deadline => sleep(START_POLL).await,
            done => return done,
        }
    }
}
