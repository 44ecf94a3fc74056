//! `import postfix`: translates a Postfix configuration, and writes it as a policy directory.
//!
//! The files that must be installed on each node go to a second directory, `OUT.node-files`.

use std::{
    fmt,
    fs::{DirBuilder, OpenOptions},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
    process::ExitCode,
};

use ppsw_base::units::counted;
use ppsw_policy::limits::TABLE_BYTES_MAX;
use ppsw_postfix_import::{Choices, Directory, Finding, Imported, REPORT, Severity};
use ppsw_sys::files;
use serde::Serialize;

use crate::{
    Failure,
    args::ImportCommand,
    non_zero,
    policy::{unwritable, write_directory},
};

/// The directory that contains `main.cf`.
struct ConfigDirectory {
    path: PathBuf,
    /// The same path as a string, which [`Directory::path`] has to return by reference.
    path_text: String,
}

impl Directory for ConfigDirectory {
    fn path(&self) -> &str {
        &self.path_text
    }

    fn read(&self, path: &str) -> io::Result<Vec<u8>> {
        let path = self.path.join(path);
        // Reading a device or a pipe might never end.
        if !path.metadata()?.is_file() {
            return Err(io::Error::other("it is not a regular file"));
        }
        files::read(&path, TABLE_BYTES_MAX)
    }
}

/// Translates a configuration. Exit code 1 if something needs attention.
pub(crate) async fn import(command: &ImportCommand, as_json: bool) -> Result<ExitCode, Failure> {
    let ImportCommand::Postfix { dir, out, no_local_mailboxes, node_files } = command;
    let path = dir.canonicalize().map_err(|error| unusable(dir, error))?;
    let path = find_configuration(path);

    // The nodes' files are written to `node_files_dir`, and the policy expects to find them in
    // `node_directory` on each node. `components` removes a trailing slash from the path.
    let absolute_out = std::path::absolute(out).map_err(|error| unwritable(out, &error))?;
    let node_files_dir =
        PathBuf::from(format!("{}.node-files", absolute_out.components().as_path().display()));
    let node_directory = node_files.as_ref().unwrap_or(&node_files_dir).to_string_lossy();
    if !node_directory.starts_with('/') {
        return Err(Failure::Usage(format!(
            "--node-files: expected an absolute path, found {node_directory}"
        )));
    }

    let choices =
        Choices { no_local_mailboxes: *no_local_mailboxes, node_directory: &node_directory };
    let directory = ConfigDirectory { path_text: path.display().to_string(), path };
    let imported = ppsw_postfix_import::import(&directory, choices)
        .await
        .map_err(|error| unusable(dir, error))?;

    write_directory(out, &imported.files)?;
    for (name, content) in &imported.node_files {
        write_private(&node_files_dir, name, content)
            .map_err(|error| unwritable(&node_files_dir.join(name), &error))?;
    }
    crate::print(&Translation::new(&imported, out, &node_files_dir), as_json);
    Ok(if imported.is_complete() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns the directory with `main.cf`. The operator may also name the root of a file system.
fn find_configuration(path: PathBuf) -> PathBuf {
    for usual_place in ["etc/postfix", "usr/local/etc/postfix"] {
        let candidate = path.join(usual_place);
        if candidate.join("main.cf").exists() && !path.join("main.cf").exists() {
            return candidate;
        }
    }
    path
}

fn unusable(dir: &Path, error: impl fmt::Display) -> Failure {
    Failure::Usage(format!("{}: {error}; name the directory that contains main.cf", dir.display()))
}

/// Writes a file that only its owner can read. An existing file is never replaced.
#[allow(clippy::disallowed_methods, reason = "the files of a policy have no private mode")]
fn write_private(dir: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    let path = dir.join(name);
    match files::read(&path, TABLE_BYTES_MAX) {
        Ok(old) if old == content => Ok(()),
        Ok(_) => {
            Err(io::Error::other("it exists with another content; remove it, and import again"))
        }
        Err(_) => {
            DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
            OpenOptions::new()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(path)?
                .write_all(content)
        }
    }
}

/// The printed result of an import.
#[derive(Serialize)]
struct Translation<'a> {
    complete: bool,
    files: Vec<&'a String>,
    findings: Vec<JsonFinding<'a>>,
    /// The listeners, files and servers that each node needs.
    needs: &'a [String],
    #[serde(skip)]
    imported: &'a Imported,
    #[serde(skip)]
    out: &'a Path,
    #[serde(skip)]
    node_files_dir: &'a Path,
}

impl<'a> Translation<'a> {
    fn new(imported: &'a Imported, out: &'a Path, node_files_dir: &'a Path) -> Self {
        Self {
            complete: imported.is_complete(),
            files: imported.files.keys().collect(),
            findings: imported.findings.iter().map(JsonFinding::new).collect(),
            needs: &imported.needs,
            imported,
            out,
            node_files_dir,
        }
    }
}

impl fmt::Display for Translation<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { imported, out, node_files_dir, .. } = self;
        if let Some(recommendation) = imported.recommendation {
            writeln!(f, "{recommendation}")?;
        }
        for finding in &imported.findings {
            writeln!(f, "{finding}")?;
        }
        writeln!(f, "Each node needs:")?;
        for need in self.needs {
            writeln!(f, "  * {need}")?;
        }
        if !imported.node_files.is_empty() {
            writeln!(
                f,
                "Wrote {} for the nodes to {}. Keep that directory out of version control.",
                counted(imported.node_files.len(), "file"),
                node_files_dir.display()
            )?;
        }
        let unresolved =
            imported.findings.iter().filter(|finding| finding.severity == Severity::Attention);
        let verdict = match unresolved.count() {
            0 => "The policy is complete.".to_owned(),
            1 => format!("1 finding needs attention; see {REPORT}."),
            count => format!("{count} findings need attention; see {REPORT}."),
        };
        writeln!(f, "Wrote {} to {}. {verdict}", counted(self.files.len(), "file"), out.display())
    }
}

#[derive(Serialize)]
struct JsonFinding<'a> {
    severity: &'static str,
    file: &'a str,
    line: Option<usize>,
    what: &'a str,
    advice: &'a str,
}

impl<'a> JsonFinding<'a> {
    fn new(finding: &'a Finding) -> Self {
        Self {
            severity: match finding.severity {
                Severity::Attention => "attention",
                Severity::Note => "note",
            },
            file: &finding.origin.file,
            line: non_zero(finding.origin.line),
            what: &finding.what,
            advice: &finding.advice,
        }
    }
}
