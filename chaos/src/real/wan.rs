//! The distance between sites. Nodes send their packets for other sites to the namespace of the
//! harness, which routes them through a program that delays them (`chaos/shim/delay.c`).

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use clap::Args;
use ppsw_smtp_kit::patient;

use super::{
    HarnessError,
    disk::write,
    network::ip,
    process::{self, Process},
};

const SOURCE: &str = include_str!("../../shim/delay.c");
const DEVICE: &str = "wan0";
/// The routing table for packets that nodes send to other sites.
const TABLE: &str = "100";
/// How long the program may need to open its device.
const START_MAX: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(20);

/// What the link does to packets besides delaying them.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Impairments {
    /// Adds up to this much to each round trip between sites, at random.
    #[arg(long, value_name = "MS", default_value_t = 0)]
    jitter: u64,
    /// Drops this share of the packets between sites.
    #[arg(long, value_name = "PERCENT", default_value_t = 0.0)]
    loss: f64,
}

/// The link between all sites. It ends when this is dropped.
pub(super) struct Wan {
    program: PathBuf,
    process: Option<Process>,
    impairments: Impairments,
}

impl Wan {
    /// Creates the link in the namespace of this process, which must be that of the harness.
    pub(super) fn create(dir: &Path, impairments: Impairments) -> Result<Self, HarnessError> {
        let source = dir.join("delay.c");
        let program = dir.join("delay");
        write(&source, SOURCE.as_bytes())?;
        process::run(
            Command::new("cc").args(["-std=gnu11", "-O2", "-o"]).arg(&program).arg(source),
        )?;

        ip(&["tuntap", "add", "dev", DEVICE, "mode", "tun", "vnet_hdr"])?;
        ip(&["link", "set", DEVICE, "txqueuelen", "10000", "up"])?;
        ip(&["route", "add", "default", "dev", DEVICE, "table", TABLE])?;
        ip(&["rule", "add", "iif", "br0", "table", TABLE])?;
        // Packets come back from the device with a source address that belongs to the bridge.
        let settings = [
            ("ip_forward", "1"),
            ("conf/all/rp_filter", "0"),
            (&format!("conf/{DEVICE}/rp_filter"), "0"),
        ];
        for (name, value) in settings {
            write(&Path::new("/proc/sys/net/ipv4").join(name), value.as_bytes())?;
        }

        let mut wan = Self { program, process: None, impairments };
        wan.set(Duration::ZERO)?;
        Ok(wan)
    }

    /// Changes the round-trip time. Packets that are under way are lost.
    pub(super) fn set(&mut self, round_trip: Duration) -> Result<(), HarnessError> {
        self.process = None;
        let log = self.program.with_extension("log");
        let mut command = Command::new(&self.program);
        command.arg(DEVICE).arg((round_trip / 2).as_micros().to_string());
        command.arg((self.impairments.jitter * 1_000 / 2).to_string());
        command.arg((self.impairments.loss * 10_000.0).to_string());
        self.process = Some(Process::start(&mut command, &log)?);

        let begin = Instant::now();
        while !process::run(Command::new("ip").args(["link", "show", DEVICE]))?.contains("LOWER_UP")
        {
            if begin.elapsed() > patient(START_MAX) {
                let reason = format!("it has not opened {DEVICE}; see {}", log.display());
                return Err(HarnessError::Program { command: format!("{command:?}"), reason });
            }
            std::thread::sleep(POLL);
        }
        Ok(())
    }
}
