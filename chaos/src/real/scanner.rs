//! A virus scanner that speaks the protocol of clamd, and finds what the case of a message says.

use std::{
    collections::HashSet,
    io,
    sync::{Arc, Mutex, PoisonError},
};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
    runtime::Runtime,
};

use super::{HarnessError, network, sink::Shared};
use crate::traffic::cases::{Finding, Gate, Tag};

pub(super) const PORT: u16 = 2610;
/// Ends the names of all findings. The operator sees it in the reason for a hold.
pub(super) const FAMILY: &str = "Chaos";
const COMMAND: &[u8] = b"zINSTREAM\0";
/// The tag of a message is within this many bytes.
const START_BYTES: u64 = 4 << 10;

struct Scanner {
    shared: Arc<Shared>,
    /// Round and number of the messages whose outage is over.
    failed: Mutex<HashSet<(u64, u64)>>,
}

/// Serves until the runtime ends.
pub(super) fn start(runtime: &Runtime, shared: &Arc<Shared>) -> Result<(), HarnessError> {
    let address = network::harness(PORT);
    let listener = runtime
        .block_on(TcpListener::bind(address))
        .map_err(|error| HarnessError::Listen { address, error })?;
    let scanner = Arc::new(Scanner { shared: Arc::clone(shared), failed: Mutex::default() });
    runtime.spawn(async move {
        loop {
            if let Ok((stream, _)) = listener.accept().await {
                let scanner = Arc::clone(&scanner);
                // An error only ends the connection, for example of a node that was killed.
                tokio::spawn(async move { scanner.serve(stream).await });
            }
        }
    });
    Ok(())
}

impl Scanner {
    async fn serve(&self, stream: TcpStream) -> io::Result<()> {
        let mut stream = BufReader::new(stream);
        stream.read_exact(&mut [0; COMMAND.len()]).await?;
        let mut start = Vec::new();
        loop {
            let length = stream.read_u32().await?;
            if length == 0 {
                break;
            }
            let mut chunk = (&mut stream).take(length.into());
            let room = START_BYTES.saturating_sub(start.len() as u64);
            (&mut chunk).take(room).read_to_end(&mut start).await?;
            tokio::io::copy(&mut chunk, &mut tokio::io::sink()).await?;
        }
        let result = match self.scan(Tag::find(&String::from_utf8_lossy(&start))) {
            None => return Ok(()),
            Some(Finding::Clean) => "OK".to_owned(),
            Some(Finding::Macros) => format!("Heuristics.OLE2.ContainsMacros.{FAMILY} FOUND"),
            Some(Finding::Virus) => format!("Test.Virus.{FAMILY} FOUND"),
        };
        stream.write_all(format!("stream: {result}\0").as_bytes()).await
    }

    /// `None`: the scanner fails, and closes the connection without an answer.
    fn scan(&self, tag: Option<Tag>) -> Option<Finding> {
        let Some(tag) = tag else { return Some(Finding::Clean) };
        let Gate::Scanner { finds, outage } = tag.case.gate else { return Some(Finding::Clean) };
        let mut failed = self.failed.lock().unwrap_or_else(PoisonError::into_inner);
        if outage && failed.insert((tag.round, tag.number)) {
            return None;
        }
        if finds == Finding::Clean {
            self.shared.with(tag.round, |history| history.decide(tag.number, self.shared.now()));
        }
        Some(finds)
    }
}
