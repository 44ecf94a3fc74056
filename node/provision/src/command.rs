//! Runs a command for its output.

use std::{io, time::Duration};

use ppsw_sys::{
    files,
    program::{Launch, Purpose, output_pipe},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _},
    time::timeout,
};

/// Timeout for the command.
const RUN_TIME: Duration = Duration::from_secs(600);

/// Largest table: one with a million users has about 50 MiB.
pub(super) const OUTPUT_BYTES_MAX: u64 = 256 << 20;

/// Error messages that are shown.
const ERRORS_BYTES_MAX: u64 = 2_000;

/// Returns what the command prints.
///
/// # Errors
/// It did not start, or has failed.
pub(super) async fn output(command: &[String]) -> Result<Vec<u8>, String> {
    let environment = [("PATH", "/usr/bin:/bin"), ("LANG", "C.UTF-8")];
    let environment = environment.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let launch = Launch { words: command.to_vec(), environment, purpose: Purpose::Command };
    let program = launch.name();
    let cannot = |error: io::Error| format!("cannot run {program}: {error}");
    let prepared = launch.prepare().await?;
    let nothing = files::null().map_err(cannot)?;
    let (stdout, their_stdout) = output_pipe().map_err(cannot)?;
    let (stderr, their_stderr) = output_pipe().map_err(cannot)?;
    let streams = [nothing.into(), their_stdout, their_stderr];
    let mut process = prepared.start(streams).await.map_err(cannot)?;
    let run = async {
        let printed = read(stdout, OUTPUT_BYTES_MAX);
        let errors = read(stderr, ERRORS_BYTES_MAX);
        tokio::join!(printed, errors, process.wait())
    };
    let ended = timeout(RUN_TIME, run).await;
    let (printed, errors, status) =
        ended.map_err(|_| format!("{program} was stopped after {} s", RUN_TIME.as_secs()))?;
    let status = status.map_err(cannot)?;
    if !status.success() {
        let errors = String::from_utf8_lossy(&errors);
        return Err(format!("{program} has failed ({status}):\n{}", errors.trim()));
    }
    if printed.len() as u64 == OUTPUT_BYTES_MAX {
        return Err(format!("expected less than {} MiB", OUTPUT_BYTES_MAX >> 20));
    }
    Ok(printed)
}

/// Reads all, but keeps only the beginning.
async fn read(mut from: impl AsyncRead + Unpin, most: u64) -> Vec<u8> {
    let mut kept = Vec::new();
    // What was read until an error is enough: the exit status decides.
    let _ = (&mut from).take(most).read_to_end(&mut kept).await;
    let _ = tokio::io::copy(&mut from, &mut tokio::io::sink()).await;
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn shell(script: &str) -> Result<Vec<u8>, String> {
        output(&["/bin/sh", "-c", script].map(str::to_owned)).await
    }

    #[tokio::test]
    async fn only_complete_output_counts() {
        assert_eq!(shell("echo a: b; echo warning >&2").await, Ok(b"a: b\n".to_vec()));
        let failed = shell("echo a: b; echo no such server >&2; exit 3").await.unwrap_err();
        assert!(failed.contains("no such server") && failed.contains('3'), "{failed}");
        assert!(output(&["/no/such/program".to_owned()]).await.is_err());
    }
}
