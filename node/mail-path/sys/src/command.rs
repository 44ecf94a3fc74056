//! Runs a command from the node's settings and collects its output, with limits on time and size.

use std::{io, process::ExitStatus, time::Duration};

use tokio::{
    io::{AsyncRead, AsyncReadExt as _},
    time::timeout,
};

use crate::{
    files,
    program::{Launch, Purpose, output_pipe},
};

/// Timeout for the command.
const RUN_TIME_MAX: Duration = Duration::from_secs(600);

/// The limit on standard output, which may be a whole table. A million users need about 50 MiB.
pub const OUTPUT_BYTES_MAX: u64 = 256 << 20;

/// How much of the command's standard error is kept for the error message.
const STDERR_BYTES_MAX: u64 = 2_000;

#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    #[error("{0}")]
    Prepare(String),
    #[error("cannot run {program}: {error}")]
    Io { program: String, error: io::Error },
    #[error("{program} was stopped after {} s", RUN_TIME_MAX.as_secs())]
    Timeout { program: String },
    #[error("{program} has failed ({status}):\n{stderr}")]
    Failed { program: String, status: ExitStatus, stderr: String },
    #[error("expected less than {} MiB", OUTPUT_BYTES_MAX >> 20)]
    TooMuchOutput,
}

fn io_error(program: &str, error: io::Error) -> CommandError {
    CommandError::Io { program: program.to_owned(), error }
}

/// What a command has printed before it exited successfully.
pub struct Printed {
    pub stdout: Vec<u8>,
    /// The beginning of its standard error.
    pub stderr: String,
}

/// Runs a command, and returns its standard output if it exits successfully.
pub async fn output(command: &[String]) -> Result<Vec<u8>, CommandError> {
    run(command).await.map(|printed| printed.stdout)
}

/// Runs a command, and fails unless it exits successfully.
pub async fn run(command: &[String]) -> Result<Printed, CommandError> {
    let environment = [("PATH", "/usr/bin:/bin"), ("LANG", "C.UTF-8")];
    let environment = environment.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let launch = Launch { words: command.to_vec(), environment, purpose: Purpose::Command };
    let program = launch.name();
    let prepared = launch.prepare().await.map_err(CommandError::Prepare)?;

    let stdin = files::null().map_err(|error| io_error(program, error))?;
    let (stdout, child_stdout) = output_pipe().map_err(|error| io_error(program, error))?;
    let (stderr, child_stderr) = output_pipe().map_err(|error| io_error(program, error))?;
    let streams = [stdin.into(), child_stdout, child_stderr];
    let mut process = prepared.start(streams).await.map_err(|error| io_error(program, error))?;

    let run = async {
        let stdout_bytes = read_truncated(stdout, OUTPUT_BYTES_MAX);
        let stderr_bytes = read_truncated(stderr, STDERR_BYTES_MAX);
        tokio::join!(stdout_bytes, stderr_bytes, process.wait())
    };
    let Ok((stdout_bytes, stderr_bytes, status)) = timeout(RUN_TIME_MAX, run).await else {
        return Err(CommandError::Timeout { program: program.to_owned() });
    };

    let status = status.map_err(|error| io_error(program, error))?;
    let stderr = String::from_utf8_lossy(&stderr_bytes).trim().to_owned();
    if !status.success() {
        return Err(CommandError::Failed { program: program.to_owned(), status, stderr });
    }
    if stdout_bytes.len() as u64 == OUTPUT_BYTES_MAX {
        return Err(CommandError::TooMuchOutput);
    }
    Ok(Printed { stdout: stdout_bytes, stderr })
}

/// Returns the first `bytes_max` bytes of a pipe, and discards the rest so that the command does
/// not block.
async fn read_truncated(mut pipe: impl AsyncRead + Unpin, bytes_max: u64) -> Vec<u8> {
    let mut beginning = Vec::new();
    // Read errors are ignored, because the exit status decides about success.
    let _ = (&mut pipe).take(bytes_max).read_to_end(&mut beginning).await;
    let _ = tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await;
    beginning
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn shell(script: &str) -> Result<Vec<u8>, CommandError> {
        output(&["/bin/sh", "-c", script].map(str::to_owned)).await
    }

    #[tokio::test]
    async fn only_complete_output_counts() {
        assert_eq!(shell("echo a: b; echo warning >&2").await.unwrap(), b"a: b\n".to_vec());
        let failed =
            shell("echo a: b; echo no such server >&2; exit 3").await.unwrap_err().to_string();
        assert!(failed.contains("no such server") && failed.contains('3'), "{failed}");
        assert!(output(&["/no/such/program".to_owned()]).await.is_err());
    }
}
