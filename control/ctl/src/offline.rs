//! Loads a directory for an offline evaluation, and runs its test cases (`policy test`).

use std::{fmt, path::Path, process::ExitCode, sync::Arc};

use ppsw_base::units::counted;
use ppsw_mail::message::clean;
use ppsw_policy::{
    Configuration, Problem,
    files::{self, TESTS},
    offline::{
        Simulator, Zone,
        cases::{Cases, FILE_BYTES_MAX},
    },
};
use serde::Serialize;

use crate::{Failure, args::PolicyTest, import::Import};

/// Compiles the policy and the tables of a directory.
pub(crate) fn configuration(dir: &Path) -> Result<Arc<Configuration>, Failure> {
    // Report a usage error (exit code 2), because exit code 1 means that results differ.
    let files = Import::read_all(dir).map_err(|failure| Failure::Usage(failure.to_string()))?;
    Configuration::from_files(&files)
        .map_err(|reports| usage_error(dir, reports.iter().map(Problem::of_report)))
}

/// Like [`configuration`], with the relay guard as a push would leave it.
pub(crate) async fn for_sessions(dir: &Path) -> Result<Arc<Configuration>, Failure> {
    let configuration = configuration(dir)?;
    if configuration.assume_push().await {
        note!("ppswctl: this policy is an open relay, so --allow-open-relay is assumed");
    }
    Ok(configuration)
}

/// Returns the DNS records in the test cases of a directory, if it has any.
pub(crate) fn zone(dir: &Path) -> Result<Arc<Zone>, Failure> {
    let path = dir.join(TESTS);
    Ok(Arc::new(if path.exists() { read_cases(&path)?.zone } else { Zone::default() }))
}

fn read_cases(path: &Path) -> Result<Cases, Failure> {
    let name = path.display().to_string();
    let bytes = ppsw_sys::files::read(path, FILE_BYTES_MAX).map_err(|error| {
        Failure::Usage(format!(
            "cannot read the test cases {name}: {error}; docs/guides/testing-a-policy.md describes this file"
        ))
    })?;
    let text = files::text(&bytes)
        .map_err(|error| Failure::Usage(format!("{name}:{}: {}", error.line, error.what)))?;
    Cases::parse(&name, &text).map_err(|errors| {
        usage_error(path, errors.into_iter().map(|error| Problem::of_report(&error.into())))
    })
}

fn usage_error(path: &Path, problems: impl Iterator<Item = Problem>) -> Failure {
    let reports: Vec<String> = problems.map(|problem| problem.report).collect();
    let count = counted(reports.len(), "error");
    Failure::Usage(format!("{count} in {}:\n{}", path.display(), reports.join("\n")))
}

/// Runs all cases, and prints those that fail. Exit code 1 if there are any.
pub(crate) async fn test(options: &PolicyTest, as_json: bool) -> Result<ExitCode, Failure> {
    let configuration = for_sessions(&options.dir).await?;
    let path = options.file.clone().unwrap_or_else(|| options.dir.join(TESTS));
    let Cases { zone, cases } = read_cases(&path)?;
    if cases.is_empty() {
        return Err(Failure::Usage(format!("{}: expected at least one test", path.display())));
    }

    let simulator = Simulator::new(configuration, Arc::new(zone));
    let mut failed = Vec::new();
    for case in &cases {
        let failures = case.failures(&simulator).await;
        if !failures.is_empty() {
            failed.push(FailedCase { name: &case.name, line: case.line, failures });
        }
    }

    let passed = cases.len() - failed.len();
    let report = TestRun { passed, failed: &failed, path: &path };
    crate::print(&report, as_json);
    Ok(if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

#[derive(Serialize)]
struct TestRun<'a> {
    passed: usize,
    failed: &'a [FailedCase<'a>],
    #[serde(skip)]
    path: &'a Path,
}

impl fmt::Display for TestRun<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for case in self.failed {
            writeln!(f, "{}:{}: FAILED: {}", self.path.display(), case.line, clean(case.name))?;
            for failure in &case.failures {
                writeln!(f, "    {}", clean(failure))?;
            }
        }
        writeln!(f, "{} passed, {} failed", counted(self.passed, "test"), self.failed.len())
    }
}

#[derive(Serialize)]
struct FailedCase<'a> {
    name: &'a str,
    line: u32,
    failures: Vec<String>,
}
