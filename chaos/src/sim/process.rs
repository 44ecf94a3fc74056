//! Runs each seed in a process of its own. A preloaded library derives all randomness in it from
//! the seed, and stops the real clocks.
//!
//! We use our own library, because existing ones replace the clock and system calls in ways that
//! need `unsafe` here, and a few lines of C are enough.

use std::{
    io::{self, Read as _},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use tempfile::TempDir;

use super::{SeedResult, SimArgs, SimError};

/// The C source that replaces `getrandom` and `clock_gettime`.
const SOURCE: &str = include_str!("../../shim/seeded.c");

/// A seed that takes longer than this is taken to hang. Most take seconds, but far longer under
/// valgrind or on a busy machine.
const SEED_MAX: Duration = Duration::from_secs(3_600);

/// The compiled library. Dropping this deletes it.
pub(crate) struct Shim {
    dir: TempDir,
}

impl Shim {
    /// Compiles the library.
    ///
    /// # Errors
    /// If there is no C compiler, or if it fails.
    pub(crate) fn build() -> Result<Self, SimError> {
        let dir = TempDir::new().map_err(SimError::Files)?;
        let source = dir.path().join("seeded.c");
        std::fs::write(&source, SOURCE).map_err(SimError::Files)?;
        let shim = Self { dir };
        let built = Command::new("cc")
            .args(["-O1", "-shared", "-fPIC", "-o"])
            .arg(shim.library())
            .arg(&source)
            .status();
        match built {
            Ok(status) if status.success() => Ok(shim),
            Ok(status) => Err(SimError::Compiler(status.to_string())),
            Err(error) => Err(SimError::Compiler(error.to_string())),
        }
    }

    fn library(&self) -> PathBuf {
        self.dir.path().join("libseeded.so")
    }

    fn path(&self) -> &Path {
        self.dir.path()
    }
}

/// A seed that is being run.
pub(crate) struct Running {
    seed: u64,
    child: Child,
    begun: Instant,
    output: PathBuf,
}

impl Running {
    /// Starts this program again for one seed.
    pub(crate) fn start(shim: &Shim, seed: u64, args: &SimArgs) -> io::Result<Self> {
        let output = shim.path().join(format!("seed-{seed}"));
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args(["sim", "--alone", "--seed", &seed.to_string()])
            .env("LD_PRELOAD", shim.library())
            .env("PPSW_SIM_SEED", seed.to_string())
            .env_remove("PPSW_FAULT")
            .stdin(Stdio::null())
            .stdout(std::fs::File::create(&output)?);
        command.args(args.modes());
        if let Some(fault) = &args.fault {
            command.env("PPSW_FAULT", fault);
        }
        Ok(Self { seed, child: command.spawn()?, begun: Instant::now(), output })
    }

    /// The result, if the process has ended.
    pub(crate) fn poll(&mut self) -> io::Result<Option<SeedResult>> {
        let Some(status) = self.child.try_wait()? else {
            if self.begun.elapsed() < SEED_MAX {
                return Ok(None);
            }
            self.child.kill()?;
            self.child.wait()?;
            return Ok(Some(SeedResult::broken(self.seed, "it hangs: nothing after an hour")));
        };

        let mut text = String::new();
        std::fs::File::open(&self.output)?.read_to_string(&mut text)?;
        std::fs::remove_file(&self.output)?;
        let outcome = text.lines().last().and_then(|line| serde_json::from_str(line).ok());
        if outcome.is_some() {
            return Ok(outcome);
        }

        let why = format!("the simulation has ended with {status}; its last words are above");
        Ok(Some(SeedResult::broken(self.seed, &why)))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            // The process is no longer needed. An error means that it has just ended by itself.
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
    }
}
