//! `import postfix`.

use std::{
    io,
    path::{Path, PathBuf},
    process::ExitCode,
};

use ppsw_base::units::counted;
use ppsw_policy::{files, limits::TABLE_BYTES_MAX};
use ppsw_postfix::{Directory, Finding, Imported, REPORT, Severity};
use serde_json::{Value, json};

use crate::Failure;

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

/// Translates the configuration in `dir`. Exit code 1 if something needs attention.
pub(crate) async fn import(dir: &Path, out: &Path, as_json: bool) -> Result<ExitCode, Failure> {
    let unusable = |error: &dyn std::fmt::Display| {
        Failure::Usage(format!(
            "{}: {error}; name the directory that contains main.cf",
            dir.display()
        ))
    };
    let path = dir.canonicalize().map_err(|error| unusable(&error))?;
    let folder = Folder { text: path.display().to_string(), path };
    let imported = ppsw_postfix::import(&folder).await.map_err(|error| unusable(&error))?;
    write(&imported, out)?;
    if as_json {
        let findings = Value::from_iter(imported.findings.iter().map(finding));
        let files: Vec<_> = imported.files.keys().collect();
        say!(
            "{}",
            json!({ "complete": imported.is_complete(), "files": files, "findings": findings })
        );
    } else {
        for finding in &imported.findings {
            say!("{finding}");
        }
        let open = imported.findings.iter().filter(|one| one.severity == Severity::Attention);
        let verdict = match open.count() {
            0 => "The policy is complete.".to_owned(),
            1 => format!("1 finding needs attention; see {REPORT}."),
            count => format!("{count} findings need attention; see {REPORT}."),
        };
        say!("Wrote {} to {}. {verdict}", counted(imported.files.len(), "file"), out.display());
    }
    Ok(if imported.is_complete() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Writes the policy directory. It never replaces files, because somebody may have edited them.
fn write(imported: &Imported, out: &Path) -> Result<(), Failure> {
    let is_there = |(name, content): (&String, &Vec<u8>)| {
        files::read(&out.join(name), TABLE_BYTES_MAX).is_ok_and(|old| old == *content)
    };
    if imported.files.iter().all(is_there) {
        return Ok(());
    }
    let mut entries = out.read_dir().into_iter().flatten().flatten();
    if entries.any(|entry| !entry.file_name().to_string_lossy().starts_with('.')) {
        return Err(Failure::Usage(format!(
            "{} is not empty; remove it, or import into another directory and compare the two",
            out.display()
        )));
    }
    for (name, content) in &imported.files {
        let path = out.join(name);
        files::write(&path, content)
            .map_err(|error| Failure::Usage(format!("cannot write {}: {error}", path.display())))?;
    }
    Ok(())
}

fn finding(finding: &Finding) -> Value {
    json!({
        "severity": match finding.severity {
            Severity::Attention => "attention",
            Severity::Note => "note",
        },
        "file": finding.origin.file,
        "line": (finding.origin.line > 0).then_some(finding.origin.line),
        "what": finding.what,
        "advice": finding.advice,
    })
}
