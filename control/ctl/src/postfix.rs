//! `import postfix`.

use std::{
    fmt,
    fs::{DirBuilder, OpenOptions},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
    process::ExitCode,
};

use ppsw_base::units::counted;
use ppsw_policy::{files, limits::TABLE_BYTES_MAX};
use ppsw_postfix::{Choices, Directory, Finding, Imported, REPORT, Severity};
use serde::Serialize;

use crate::{
    Failure,
    args::ImportCommand,
    policy::{unwritable, write_directory},
};

struct Folder {
    path: PathBuf,
    text: String,
}

impl Directory for Folder {
    fn path(&self) -> &str {
        &self.text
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
    let unusable = |error: &dyn fmt::Display| {
        Failure::Usage(format!(
            "{}: {error}; name the directory that contains main.cf",
            dir.display()
        ))
    };
    let path = dir.canonicalize().map_err(|error| unusable(&error))?;
    let mut inner = ["etc/postfix", "usr/local/etc/postfix"].into_iter().map(|it| path.join(it));
    let inner = inner.find(|it| it.join("main.cf").exists() && !path.join("main.cf").exists());
    let path = inner.unwrap_or(path);
    let whole = std::path::absolute(out).map_err(|error| unwritable(out, &error))?;
    let beside = PathBuf::from(format!("{}.node-files", whole.components().as_path().display()));
    let node_directory = node_files.as_ref().unwrap_or(&beside).to_string_lossy();
    if !node_directory.starts_with('/') {
        return Err(Failure::Usage(format!(
            "--node-files: expected an absolute path, found {node_directory}"
        )));
    }
    let choices =
        Choices { no_local_mailboxes: *no_local_mailboxes, node_directory: &node_directory };
    let folder = Folder { text: path.display().to_string(), path };
    let imported =
        ppsw_postfix::import(&folder, choices).await.map_err(|error| unusable(&error))?;
    write_directory(out, &imported.files)?;
    for (name, content) in &imported.node_files {
        write_private(&beside, name, content)
            .map_err(|error| unwritable(&beside.join(name), &error))?;
    }
    crate::print(&Translation::new(&imported, out, &beside), as_json);
    Ok(if imported.is_complete() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Writes a file that only its owner can read. It never replaces one either.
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

#[derive(Serialize)]
struct Translation<'a> {
    complete: bool,
    files: Vec<&'a String>,
    findings: Vec<Remark<'a>>,
    needs: &'a [String],
    #[serde(skip)]
    imported: &'a Imported,
    #[serde(skip)]
    out: &'a Path,
    #[serde(skip)]
    beside: &'a Path,
}

impl<'a> Translation<'a> {
    fn new(imported: &'a Imported, out: &'a Path, beside: &'a Path) -> Self {
        Self {
            complete: imported.is_complete(),
            files: imported.files.keys().collect(),
            findings: imported.findings.iter().map(Remark::new).collect(),
            needs: &imported.needs,
            imported,
            out,
            beside,
        }
    }
}

impl fmt::Display for Translation<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { imported, out, beside, .. } = self;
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
                beside.display()
            )?;
        }
        let open = imported.findings.iter().filter(|one| one.severity == Severity::Attention);
        let verdict = match open.count() {
            0 => "The policy is complete.".to_owned(),
            1 => format!("1 finding needs attention; see {REPORT}."),
            count => format!("{count} findings need attention; see {REPORT}."),
        };
        writeln!(f, "Wrote {} to {}. {verdict}", counted(self.files.len(), "file"), out.display())
    }
}

#[derive(Serialize)]
struct Remark<'a> {
    severity: &'static str,
    file: &'a str,
    line: Option<usize>,
    what: &'a str,
    advice: &'a str,
}

impl<'a> Remark<'a> {
    fn new(finding: &'a Finding) -> Self {
        Self {
            severity: match finding.severity {
                Severity::Attention => "attention",
                Severity::Note => "note",
            },
            file: &finding.origin.file,
            line: (finding.origin.line > 0).then_some(finding.origin.line),
            what: &finding.what,
            advice: &finding.advice,
        }
    }
}
