//! Delivery to a program on this machine, one address at a time, like Exim's `pipe`.
//!
//! The program gets the whole message as a file on its standard input, so it never sees a part of
//! one, even if this process dies. It starts only when the attempt mark is in the log and the lease
//! holds. Like the final dot that ends the data in SMTP, the start cannot be taken back. From then
//! on only the program knows what it has done, so we wait for its end.
//!
//! The fence stops a delivery when the lease is lost, or an operator stops or suspends the mail.

use std::{
    collections::HashMap,
    io::{Seek, SeekFrom},
    path::Path,
    time::Duration,
};

use ppsw_base::units::format_duration;
use ppsw_client::{
    diagnostic::Diagnostic,
    envelope::{DeliveryAnswer, RecipientResult},
    reply::printable,
    traits::Fence,
};
use ppsw_mail::message::Status;
use ppsw_policy::route::Program;
use ppsw_proto::control as pb;
use ppsw_spool::queue::{BodySource, QueuedMessage};
use ppsw_sys::{files, program::Prepared};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::mpsc,
};
use tracing::debug;

use super::program::{ProgramExit, ProgramRequest, ProgramResult};
use crate::{
    attempt::{lease::Lease, plan::Delivery},
    content::copy::CopyReader,
    context::{DeliveryContext, Programs},
};

/// Longest output of a program in a bounce: all recipients of a bounce share
/// `BOUNCE_RECIPIENTS_BYTES_MAX`.
const PIPE_RETURN_BYTES_MAX: usize = 8 * 1024;

/// Bytes of a message that go to another node at once.
const CHUNK_BYTES: usize = 64 << 10;

/// Why a program was not run, or has no result.
enum PipeError {
    /// This node may no longer deliver the message.
    Fenced,
    /// The message cannot be read.
    Unread(String),
    /// The program cannot be prepared, for example because the runner, which starts programs
    /// outside the node's sandbox, cannot be reached.
    NoRunner(String),
    /// Another local problem, which somebody may solve before the next attempt.
    Temporary(String),
}

/// Where a program runs.
enum Place<'a> {
    Here(Prepared),
    OtherNode(&'a str),
}

/// Runs a program for the only address of a delivery.
pub(crate) async fn deliver_to_program(
    context: &DeliveryContext,
    body: CopyReader,
    message: &QueuedMessage,
    delivery: &Delivery,
    program: &Program,
    fence: &Lease<'_>,
) -> Vec<DeliveryAnswer> {
    let clock = &context.deps.clock;
    let started_at = clock.instant();
    let run_result = run(context, body, message, delivery, program, fence).await;
    // As with a host that cannot be reached, the transport is to blame for this, not the message.
    let is_unreached = matches!(run_result, Err(PipeError::NoRunner(_)));
    let (answer, output) = match run_result {
        Ok(run) => run.to_answer(&delivery.destination.transport, program),
        Err(PipeError::Fenced) => (RecipientResult::Fenced, String::new()),
        Err(PipeError::Unread(why)) => (RecipientResult::Unread(why), String::new()),
        Err(PipeError::NoRunner(why) | PipeError::Temporary(why)) => {
            let text = format!("{}: {why}", delivery.destination.transport);
            (RecipientResult::deferred(text), String::new())
        }
    };
    let duration = clock.instant().saturating_duration_since(started_at);
    let sent = DeliveryAnswer {
        duration,
        is_unreached,
        program_output: output,
        ..DeliveryAnswer::new(answer)
    };
    vec![sent; delivery.addresses.len()]
}

/// Writes the message to a file, and runs the program on it, here or on the node that `via` names.
async fn run(
    context: &DeliveryContext,
    mut body: CopyReader,
    message: &QueuedMessage,
    delivery: &Delivery,
    program: &Program,
    fence: &Lease<'_>,
) -> Result<ProgramResult, PipeError> {
    let programs = &context.deps.programs;
    let request = program_request(message, program);
    let other_node = program.via.as_deref().filter(|node| !context.deps.forward.is_here(node));
    let place = match other_node {
        Some(node) => Place::OtherNode(node),
        None => Place::Here(programs.prepare(&request).await.map_err(PipeError::NoRunner)?),
    };

    let strips_nul = delivery.destination.strip_nul && message.envelope.nul_count > 0;
    let input = tokio::select! {
        input = write_input_file(&programs.input_dir, program, &mut body, strips_nul) => input,
        () = fence.broken() => Err(PipeError::Fenced),
    };
    let input = match input {
        Ok(input) => input,
        // If the lease has ended too, the log was closed: the message itself is not damaged.
        Err(PipeError::Unread(_)) if !fence.holds() => return Err(PipeError::Fenced),
        Err(error) => return Err(error),
    };

    debug!(id = %message.id, transport = delivery.destination.transport, "starting a program");
    match place {
        Place::Here(prepared) => {
            wait_for_attempt_mark(fence).await?;
            Programs::run(prepared, input, &request).await.map_err(PipeError::Temporary)
        }
        Place::OtherNode(node) => run_elsewhere(context, node, &request, input, fence).await,
    }
}

/// Waits until the attempt mark is in the log, and checks for the last time that the program may
/// start.
async fn wait_for_attempt_mark(fence: &Lease<'_>) -> Result<(), PipeError> {
    let begun = tokio::select! {
        begun = fence.begun() => begun,
        () = fence.broken() => false,
    };
    // During the wait, a late result from a former leader may have finished the address
    // (`is_open`), or this node may have lost the right to deliver it (`holds`).
    if begun && fence.is_open() && fence.holds() { Ok(()) } else { Err(PipeError::Fenced) }
}

/// Describes the program with what is known about the message.
fn program_request(message: &QueuedMessage, program: &Program) -> ProgramRequest {
    let mut environment = HashMap::new();
    for (name, value) in &program.environment {
        environment.insert((*name).to_owned(), value.clone());
    }
    environment.insert("SENDER".to_owned(), message.envelope.sender.clone());
    environment.insert("MESSAGE_ID".to_owned(), message.id.to_string());
    ProgramRequest {
        argv: program.words.clone(),
        user: program.user.clone(),
        timeout: program.timeout,
        max_output: program.max_output,
        environment,
    }
}

/// Has another node run the program. It gets the whole message first, and starts the program when
/// the last piece arrives, which corresponds to the final dot.
async fn run_elsewhere(
    context: &DeliveryContext,
    node: &str,
    request: &ProgramRequest,
    input: std::fs::File,
    fence: &Lease<'_>,
) -> Result<ProgramResult, PipeError> {
    let (sender, pieces) = mpsc::channel(2);
    let feed = async move {
        let mut input = tokio::fs::File::from_std(input);
        let order = Some(request.to_proto());
        let mut next = pb::ProgramPiece { order, ..pb::ProgramPiece::default() };
        // The first piece names the program, the next ones carry the message, and the last one has
        // `start` set. Sending fails if the other node has already answered.
        while sender.send(std::mem::take(&mut next)).await.is_ok() {
            let mut piece = vec![0; CHUNK_BYTES];
            let length = input.read(&mut piece).await.map_err(|error| {
                PipeError::Temporary(format!("cannot read the message from a file: {error}"))
            })?;
            piece.truncate(length);
            if length == 0 {
                wait_for_attempt_mark(fence).await?;
                let _ = sender.send(pb::ProgramPiece { start: true, ..next }).await;
                break;
            }
            next.content = piece.into();
        }
        Ok(())
    };

    let (feed_result, run_result) =
        tokio::join!(feed, context.deps.forward.run_program(node, pieces));
    // If feeding has failed, the other node never got `start`, and has not run the program. Our
    // error is the cause, so it takes precedence over the other node's answer.
    feed_result?;
    run_result.map(ProgramResult::from_proto).map_err(PipeError::Temporary)
}

/// Writes the message to an unnamed file with the line ends of this machine, ready to be read from
/// its beginning.
async fn write_input_file(
    dir: &Path,
    program: &Program,
    body: &mut dyn BodySource,
    strips_nul: bool,
) -> Result<std::fs::File, PipeError> {
    let mut file = tokio::fs::File::from_std(files::anonymous(dir).map_err(cannot_write)?);
    let mut lines = LineEndConverter { strips_nul, has_pending_cr: false };
    file.write_all(program.prefix.as_bytes()).await.map_err(cannot_write)?;
    loop {
        let chunk = body.next().await.map_err(|error| PipeError::Unread(error.to_string()))?;
        let bytes = match &chunk {
            Some(chunk) => lines.convert(chunk),
            None => lines.finish(),
        };
        file.write_all(&bytes).await.map_err(cannot_write)?;
        if chunk.is_none() {
            break;
        }
    }
    file.write_all(program.suffix.as_bytes()).await.map_err(cannot_write)?;
    file.flush().await.map_err(cannot_write)?;
    let mut file = file.into_std().await;
    file.seek(SeekFrom::Start(0)).map_err(cannot_write)?;
    Ok(file)
}

fn cannot_write(error: std::io::Error) -> PipeError {
    PipeError::Temporary(format!("cannot write the message to a file: {error}"))
}

/// Converts CRLF to LF, and removes NUL bytes if `strips_nul` is set.
struct LineEndConverter {
    strips_nul: bool,
    /// The last byte was a CR, which may be half of a line end.
    has_pending_cr: bool,
}

impl LineEndConverter {
    fn convert(&mut self, chunk: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(chunk.len() + 1);
        for byte in chunk.iter().copied().filter(|byte| !self.strips_nul || *byte != 0) {
            if std::mem::take(&mut self.has_pending_cr) && byte != b'\n' {
                out.push(b'\r');
            }
            if byte == b'\r' {
                self.has_pending_cr = true;
            } else {
                out.push(byte);
            }
        }
        out
    }

    fn finish(&mut self) -> Vec<u8> {
        if std::mem::take(&mut self.has_pending_cr) { vec![b'\r'] } else { Vec::new() }
    }
}

impl ProgramResult {
    /// Translates the exit status into an answer, and returns the output that goes into a bounce.
    ///
    /// That output is empty unless the failure is permanent and `return_fail_output` is set. But
    /// the text of any failure quotes the first line that is not blank, and a status code in that
    /// line becomes the status of the answer. For example, wrapped here:
    ///
    /// ```text
    /// child process of local transport returned 67 (could mean user unknown)
    /// (command: /usr/bin/deliver): 5.1.1 no such user
    /// ```
    fn to_answer(&self, transport: &str, program: &Program) -> (RecipientResult, String) {
        let name = program.words.first().map_or("", String::as_str);
        let output = String::from_utf8_lossy(&self.output).into_owned();
        let first_line = output.lines().map(str::trim).find(|line| !line.is_empty());
        let output_suffix = first_line.map_or_else(String::new, |line| format!(": {line}"));
        let status = first_line.and_then(Status::find);

        let text = match self.end {
            ProgramExit::Exited(0) => {
                return (RecipientResult::Delivered(Diagnostic::default()), String::new());
            }
            ProgramExit::Exited(code) => format!(
                "child process of {transport} transport returned {code}{} (command: {name}){output_suffix}",
                exit_code_meaning(code)
            ),
            ProgramExit::TimedOut => {
                let time = Duration::from_secs(program.timeout.as_secs());
                let time = format_duration(time);
                format!(
                    "child process of {transport} transport timed out after {time} (command: {name}){output_suffix}"
                )
            }
            ProgramExit::Killed(signal) => format!(
                "child process of {transport} transport was ended by signal {signal} (command: {name}){output_suffix}"
            ),
        };
        let why = Diagnostic { text: printable(&text), status, reply: None };

        let is_temporary = match self.end {
            ProgramExit::Exited(code) => program.temp_errors.contains(&code),
            // A program that was killed, perhaps during a shutdown, has not decided about the
            // message.
            ProgramExit::TimedOut | ProgramExit::Killed(_) => true,
        };
        if is_temporary {
            return (RecipientResult::deferred(why), String::new());
        }
        let bounce_output = if program.return_fail_output {
            truncate_output(&output).to_owned()
        } else {
            String::new()
        };
        (RecipientResult::Failed(why), bounce_output)
    }
}

fn truncate_output(output: &str) -> &str {
    &output[..output.floor_char_boundary(PIPE_RETURN_BYTES_MAX)]
}

/// Meaning of an exit code, by `sysexits.h` and the shell.
fn exit_code_meaning(code: i32) -> &'static str {
    match code {
        64 => " (could mean usage or syntax error)",
        65 => " (could mean error in input data)",
        66 => " (could mean cannot open input)",
        67 => " (could mean user unknown)",
        68 => " (could mean host unknown)",
        69 => " (could mean service or program unavailable)",
        70 => " (could mean internal software error)",
        71 => " (could mean internal operating system error)",
        72 => " (could mean system file missing)",
        73 => " (could mean cannot create output)",
        74 => " (could mean input or output error)",
        75 => " (could mean temporary error)",
        76 => " (could mean remote error in protocol)",
        77 => " (could mean permission denied)",
        78 => " (could mean configuration error)",
        126 => " (could mean unable to execute command)",
        127 => " (could mean command not found)",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn converts_line_ends_and_removes_nul_bytes() {
        for (chunks, expected) in [
            (vec![&b"a\r\nb\r\n"[..]], &b"a\nb\n"[..]),
            (vec![b"a\r", b"\nb\r", b"\r\n"], b"a\nb\r\n"),
            (vec![b"a\rb\r"], b"a\rb\r"),
            (vec![b"a\nb"], b"a\nb"),
            (vec![], b""),
        ] {
            let mut lines = LineEndConverter { strips_nul: false, has_pending_cr: false };
            let mut out: Vec<u8> = chunks.iter().flat_map(|chunk| lines.convert(chunk)).collect();
            out.extend(lines.finish());
            assert_eq!(out, expected, "{chunks:?}");
        }
        let mut lines = LineEndConverter { strips_nul: true, has_pending_cr: false };
        assert_eq!(lines.convert(b"a\0\r\0\nb"), b"a\nb");
    }
}
