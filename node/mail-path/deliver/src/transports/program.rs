//! Runs programs on this machine, for its own deliveries and those of other nodes.

use std::{
    collections::{BTreeMap, HashMap},
    fs::File,
    io,
    os::unix::process::ExitStatusExt,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{StreamExt as _, stream::BoxStream};
use ppsw_base::{MutexExt as _, units::millis};
use ppsw_proto::control as pb;
use ppsw_sys::{
    contain::Scope,
    files,
    program::{Launch, Prepared, Process, Purpose, output_pipe},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncSeekExt as _, AsyncWriteExt as _},
    net::unix::pipe::Receiver,
    time::timeout,
};

use crate::context::Programs;

/// How long to wait for the output of a program that has ended: a process that it has started may
/// keep the pipe open for ever.
const PIPE_OUTPUT_TIMEOUT: Duration = Duration::from_secs(1);

/// Longest pause between two pieces of a message from another node, which may wait for its log.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(120);

/// Search path for the programs (Exim's default).
const PATH: &str = "/bin:/usr/bin";

/// A program to run. Has everything that does not depend on the machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProgramRequest {
    /// The program and its arguments.
    pub(crate) argv: Vec<String>,
    pub user: Option<String>,
    pub timeout: Duration,
    pub(crate) max_output: u64,
    pub environment: HashMap<String, String>,
}

/// How a program ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProgramExit {
    Exited(i32),
    /// By this signal.
    Killed(i32),
    /// It was killed because it took too long.
    TimedOut,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProgramResult {
    pub end: ProgramExit,
    pub output: Vec<u8>,
}

impl ProgramRequest {
    pub fn to_proto(&self) -> pb::ProgramOrder {
        pb::ProgramOrder {
            words: self.argv.clone(),
            user: self.user.clone().unwrap_or_default(),
            timeout_ms: millis(self.timeout),
            max_output: self.max_output,
            environment: self.environment.clone(),
        }
    }

    fn from_proto(order: pb::ProgramOrder) -> Self {
        Self {
            argv: order.words,
            user: if order.user.is_empty() { None } else { Some(order.user) },
            timeout: Duration::from_millis(order.timeout_ms),
            max_output: order.max_output,
            environment: order.environment,
        }
    }
}

impl ProgramResult {
    fn to_proto(&self) -> pb::ProgramEnd {
        let output = self.output.clone().into();
        let end = pb::ProgramEnd { output, ..pb::ProgramEnd::default() };
        match self.end {
            ProgramExit::Exited(code) => pb::ProgramEnd { code: Some(code), ..end },
            ProgramExit::Killed(signal) => pb::ProgramEnd { signal, ..end },
            ProgramExit::TimedOut => pb::ProgramEnd { timed_out: true, ..end },
        }
    }

    pub fn from_proto(ended: pb::ProgramEnd) -> Self {
        let end = match ended {
            pb::ProgramEnd { code: Some(code), .. } => ProgramExit::Exited(code),
            pb::ProgramEnd { timed_out: true, .. } => ProgramExit::TimedOut,
            pb::ProgramEnd { signal, .. } => ProgramExit::Killed(signal),
        };
        Self { end, output: ended.output.into() }
    }
}

impl Programs {
    /// Finds out whether the program may run, and prepares its start.
    ///
    /// # Errors
    /// The change that an administrator must make.
    pub async fn prepare(&self, request: &ProgramRequest) -> Result<Prepared, String> {
        if self.is_confined {
            return Err("a node of `ppswd dev --policy` runs no programs".to_owned());
        }
        let mut environment = BTreeMap::from_iter(request.environment.clone());
        environment.insert("HOST".to_owned(), self.host.clone());
        environment.insert("PATH".to_owned(), PATH.to_owned());
        environment.insert("SHELL".to_owned(), "/bin/sh".to_owned());
        if let Some(smtp) = self.local_smtp {
            environment.insert("PPSW_SMTP".to_owned(), smtp.to_string());
        }
        let purpose = Purpose::Pipe { user: request.user.clone() };
        Launch { words: request.argv.clone(), environment, purpose }.prepare().await
    }

    /// Runs a program with this input, and waits for its end.
    ///
    /// # Errors
    /// Why it cannot run.
    pub async fn run(
        program: Prepared,
        input: File,
        request: &ProgramRequest,
    ) -> Result<ProgramResult, String> {
        match start_and_wait(program, input, request).await {
            Ok(result) => Ok(result),
            Err(error) => {
                let name = request.argv.first().map_or("", String::as_str);
                Err(format!("cannot run {name}: {error}"))
            }
        }
    }

    /// Runs a program for another node, after its whole input has arrived.
    ///
    /// # Errors
    /// Why it did not run.
    pub async fn serve(
        &self,
        mut pieces: BoxStream<'static, pb::ProgramPiece>,
    ) -> Result<pb::ProgramEnd, String> {
        let file = files::anonymous(&self.input_dir).map_err(cannot_write)?;
        let mut file = tokio::fs::File::from_std(file);

        // Collect the request and the message, until a piece gives the signal to start.
        let mut order = None;
        loop {
            let next = timeout(CHUNK_TIMEOUT, pieces.next()).await;
            let Ok(Some(piece)) = next else {
                return Err("the message has not arrived".to_owned());
            };
            order = piece.order.or(order);
            file.write_all(&piece.content).await.map_err(cannot_write)?;
            if piece.start {
                break;
            }
        }
        file.flush().await.map_err(cannot_write)?;
        file.rewind().await.map_err(cannot_write)?;

        let request = ProgramRequest::from_proto(order.ok_or("no program was named")?);
        let input = file.into_std().await;
        let run = Self::run(self.prepare(&request).await?, input, &request).await?;
        Ok(run.to_proto())
    }
}

fn cannot_write(error: io::Error) -> String {
    format!("cannot write the message to a file: {error}")
}

/// Runs a program whose standard output and standard error share one pipe.
async fn start_and_wait(
    program: Prepared,
    input: File,
    request: &ProgramRequest,
) -> io::Result<ProgramResult> {
    let (output, writer) = output_pipe()?;
    let errors = writer.try_clone()?;
    // The message counts as executing while its program runs, because the program can crash this
    // process too, for example by using up the memory.
    let _executing = Scope::delegate();
    let process = program.start([input.into(), writer, errors]).await?;
    wait_or_kill(process, output, request).await
}

/// Waits for the end of a program. When its time is over, kills it with all processes that it has
/// started.
async fn wait_or_kill(
    mut process: Process,
    output: Receiver,
    request: &ProgramRequest,
) -> io::Result<ProgramResult> {
    // The buffer is shared, so that the output survives if the reading task is aborted.
    let captured: Arc<Mutex<Vec<u8>>> = Arc::default();
    let reading = capture_output(output, Arc::clone(&captured), request.max_output);
    let mut reading = tokio::spawn(reading);

    let end = match timeout(request.timeout, process.wait()).await {
        Ok(status) => {
            let status = status?;
            match status.code() {
                Some(code) => ProgramExit::Exited(code),
                None => ProgramExit::Killed(status.signal().unwrap_or_default()),
            }
        }
        Err(_) => {
            process.kill().await?;
            ProgramExit::TimedOut
        }
    };

    // A process that it has started may keep the pipe open: do not wait for that.
    if timeout(PIPE_OUTPUT_TIMEOUT, &mut reading).await.is_err() {
        reading.abort();
    }
    let output = std::mem::take(&mut *captured.locked());
    Ok(ProgramResult { end, output })
}

/// Reads to the end, but keeps only the first `limit` bytes.
async fn capture_output(mut output: Receiver, captured: Arc<Mutex<Vec<u8>>>, limit: u64) {
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let mut chunk = [0; 4096];
    while let Ok(length) = output.read(&mut chunk).await {
        if length == 0 {
            break;
        }
        let mut captured = captured.locked();
        let kept_bytes = limit.saturating_sub(captured.len()).min(length);
        captured.extend_from_slice(&chunk[..kept_bytes]);
    }
}
