//! `policy replay`: runs the envelopes in mail logs through a policy, and shows what would change.
//!
//! One thread reads the files (`files`), parses their lines (`line`, `postfix`, `exim`, `events`)
//! and puts those of each message together (`collector`). Other threads evaluate the records
//! (`judge`, `compare`) and add up the differences (`report`). All of them use bounded memory.

mod collector;
mod compare;
mod events;
mod exim;
mod files;
mod journal;
mod judge;
mod line;
mod mx;
mod postfix;
mod reason;
mod record;
mod report;
mod syntax;
#[cfg(test)]
mod tests;

use std::{
    process::ExitCode,
    sync::{Arc, Mutex, mpsc},
    thread,
};

use ppsw_base::MutexExt as _;
use ppsw_policy::{
    Configuration,
    offline::{Simulator, Zone},
};

use self::{collector::Collector, line::Parser, record::Record, report::Report};
use crate::{Failure, args::Replay, offline};

/// The most worker threads that evaluate records. The single reader cannot keep more of them busy.
const THREADS_MAX: usize = 8;

/// The number of records that a worker thread takes at once.
const BATCH_RECORDS: usize = 64;

/// Replays the logs, and prints the report. The exit code is 1 if anything would change.
pub(crate) async fn replay(options: &Replay, as_json: bool) -> Result<ExitCode, Failure> {
    let configuration = offline::for_sessions(&options.dir).await?;
    let zone = offline::zone(&options.dir)?;
    let logs = files::oldest_first(&options.logs);
    let report = Report::new(&logs, options.examples.into());
    let mut report = evaluate(&configuration, &zone, report, |on_record| {
        let mut parser = Parser::new(Collector::new(options.server, on_record), &options.instance);
        for (file_index, path) in logs.iter().enumerate() {
            files::read(path, |line, text| parser.line((file_index, line), text)).map_err(
                |error| Failure::Usage(format!("cannot read {}: {error}", path.display())),
            )?;
        }
        Ok(parser.finish())
    })?;
    if report.is_empty() {
        return Err(Failure::Usage(format!(
            "expected the mail log of Postfix, Exim or ppswitch, but found no envelope. {}",
            report.lines()
        )));
    }

    if options.check_mx {
        mx::check(&mut report).await?;
    } else {
        mx::check_offline(&mut report, &Simulator::new(configuration, zone)).await;
    }
    crate::print(&report.summary(), as_json);
    Ok(if report.changed() == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs `read` on this thread, and evaluates its records on worker threads. `read` gets a callback,
/// to which it passes each record.
fn evaluate(
    configuration: &Arc<Configuration>,
    zone: &Arc<Zone>,
    report: Report,
    read: impl FnOnce(&mut dyn FnMut(Record)) -> Result<collector::Tally, Failure>,
) -> Result<Report, Failure> {
    let threads = thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX);
    let (sender, receiver) = mpsc::sync_channel::<Vec<Record>>(threads);
    // The last worker that ends drops the receiver, so the reader cannot block forever.
    let receiver = Arc::new(Mutex::new(receiver));
    let report = Mutex::new(report);
    let runtime = tokio::runtime::Handle::current();

    let tally = thread::scope(|scope| {
        for receiver in vec![receiver; threads] {
            scope.spawn(|| {
                let simulator = Simulator::new(Arc::clone(configuration), Arc::clone(zone));
                runtime.block_on(judge_batches(&simulator, receiver, &report));
            });
        }

        let mut batch = Vec::new();
        // Sending fails only after a panic, which the end of the scope passes on.
        let tally = read(&mut |record| {
            batch.push(record);
            if batch.len() >= BATCH_RECORDS {
                let _ = sender.send(std::mem::take(&mut batch));
            }
        });
        let _ = sender.send(batch);
        drop(sender);
        tally
    })?;

    let mut report = std::mem::take(&mut *report.locked());
    report.tally = tally;
    Ok(report)
}

/// Judges records and adds them to the report, until the channel is closed.
async fn judge_batches(
    simulator: &Simulator,
    receiver: Arc<Mutex<mpsc::Receiver<Vec<Record>>>>,
    report: &Mutex<Report>,
) {
    loop {
        let Ok(batch) = receiver.locked().recv() else { return };
        for record in batch {
            let place = record.place;
            let judgement = judge::judge(simulator, record).await;
            report.locked().add(place, judgement);
        }
    }
}
