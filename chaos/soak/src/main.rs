//! `ppsw-soak`: runs a cluster for months of a fast clock, and checks that its use of memory, file
//! descriptors, threads and disk levels off. See docs/internals/testing.md.

#![allow(clippy::disallowed_methods, reason = "a harness uses the machine as it is")]
#![allow(clippy::unwrap_used, clippy::panic, reason = "a harness fails by panicking")]

mod clock;
mod growth;
mod mail;
mod operator;
mod sample;
mod university;

use std::{path::PathBuf, process::ExitCode, time::Instant};

use clap::Parser;

use clock::Clock;
use mail::Traffic;
use operator::Operator;

/// Runs three nodes for months of a fast clock, and checks that they stop growing. Needs root.
#[derive(Debug, Parser)]
#[command(
    after_help = "Exit codes: 0 everything levels off; 1 something grows; 101 mail was lost, or a step failed."
)]
struct Args {
    /// Length of the run. With fewer than 60 days, some stores are still filling up.
    #[arg(long, default_value_t = 90, value_parser = clap::value_parser!(u32).range(6..=2_000))]
    days: u32,
    /// Messages a day.
    #[arg(long, default_value_t = 10_000)]
    messages: u32,
    /// A folder with an older ppswd. The cluster begins with it, and is upgraded after three days.
    #[arg(long, value_name = "DIR")]
    from: Option<PathBuf>,
}

fn main() -> ExitCode {
    let args = Args::parse();
    let Some(mut clock) = Clock::of_this_process() else {
        return clock::run_again_with_fast_clock();
    };

    let begun = Instant::now();
    let mut operator = Operator::start(args.from.as_deref());
    let mut traffic = Traffic::default();
    let mut samples = Vec::new();
    println!("{}", sample::heading());
    for day in 1..=args.days {
        operator.work(day);
        for _ in 0..clock::LEAPS_A_DAY {
            traffic.send(operator.cluster(), day, args.messages / clock::LEAPS_A_DAY);
            operator.wait_until_idle();
            if clock.is_evening() {
                samples.push(sample::take(&operator, day));
            }
            clock.leap();
            operator.wait_until_ready();
        }
        println!("{}", sample::line(day, &samples[samples.len() - 1]));
    }

    let minutes = (begun.elapsed() - clock.skipped()).as_secs() / 60;
    println!("\n{} days in {minutes} minutes. {traffic}\n", args.days);
    if report_trends(&samples) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Prints the trend of each measure, and returns whether all of them level off.
fn report_trends(samples: &[sample::Sample]) -> bool {
    let mut levels_off = true;
    for (column, measure) in sample::MEASURES.iter().enumerate() {
        let values: Vec<u64> = samples.iter().map(|sample| sample[column]).collect();
        let trend = growth::judge(&values, measure.noise);
        println!("{:<36} {trend}", measure.name);
        levels_off &= !trend.grows;
    }
    levels_off
}
