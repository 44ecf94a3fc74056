//! Checks and writes policy directories, and prints the warnings of a push.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
    process::ExitCode,
};

use bytes::Bytes;
use ppsw_control::state::dkim::signs;
use ppsw_mail::AddrSpec;
use ppsw_policy::{
    Configuration, Problem, faults_of,
    limits::TABLE_BYTES_MAX,
    passwords,
    tables::{TableError, Tables},
};
use ppsw_proto::control::ListDkimRequest;
use ppsw_sys::files;
use serde::Serialize;

use crate::{Failure, address::Admin, import::Import};

/// Reports all errors of a policy and its tables, including those that do not prevent loading but
/// would make a push fail. The exit code is 1 if there are any.
pub(crate) async fn check(dir: &Path, as_json: bool) -> ExitCode {
    let mut import = Import::default();
    let files = import.read_tree(dir);
    let loaded = match &files {
        Ok(files) => Configuration::from_files(files),
        Err(errors) => Err(ppsw_policy_dir::file_errors(errors)),
    };
    let problems = Configuration::problems_of(&loaded).await;

    import.print_warnings();
    if let Ok(files) = &files {
        warn_of_hashes(files);
    }
    if let Ok(configuration) = &loaded {
        print_warnings(configuration).await;
        for note in configuration.notes() {
            note!("note: {note}");
        }
    }

    // Also report the rows that could not be converted, and the faulty entries that still load.
    let mut table_errors = import.errors;
    table_errors.extend(files.iter().flat_map(faults_of));
    if as_json {
        let errors = problems
            .iter()
            .map(problem_to_json)
            .chain(table_errors.iter().map(table_error_to_json));
        say!("{}", serde_json::json!(Vec::from_iter(errors)));
    } else {
        for problem in &problems {
            note!("{}", problem.report);
        }
        for error in &table_errors {
            note!("{error}");
        }
        match problems.len() + table_errors.len() {
            0 => {
                say!("{}: good", dir.display());
                if let Ok(configuration) = &loaded {
                    print_soft_bounce(configuration);
                    print_signing(configuration).await;
                }
            }
            1 => note!("ppswctl: 1 error in {}", dir.display()),
            n => note!("ppswctl: {n} errors in {}", dir.display()),
        }
    }
    if problems.is_empty() && table_errors.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Writes a policy directory. It never replaces files, because somebody may have edited them.
pub(crate) fn write_directory(
    dir: &Path,
    contents: &BTreeMap<String, Vec<u8>>,
) -> Result<(), Failure> {
    // Repeating a command succeeds if the directory already has what it would write.
    if contents.iter().all(|(name, content)| has_content(&dir.join(name), content)) {
        return Ok(());
    }

    check_empty(dir)?;
    for (name, content) in contents {
        let path = dir.join(name);
        files::write(&path, content).map_err(|error| unwritable(&path, &error))?;
    }
    Ok(())
}

fn has_content(path: &Path, content: &[u8]) -> bool {
    files::read(path, TABLE_BYTES_MAX).is_ok_and(|existing| existing == content)
}

/// Accepts a directory that is missing, or has only hidden files such as `.git`.
pub(crate) fn check_empty(dir: &Path) -> Result<(), Failure> {
    let mut entries = dir.read_dir().into_iter().flatten().flatten();
    if entries.any(|entry| !entry.file_name().to_string_lossy().starts_with('.')) {
        return Err(Failure::Usage(format!(
            "{} is not empty; remove it, or choose another directory and compare the two",
            dir.display()
        )));
    }
    Ok(())
}

pub(crate) fn unwritable(path: &Path, error: &io::Error) -> Failure {
    Failure::Usage(format!("cannot write {}: {error}", path.display()))
}

/// Names the users who cannot log in. This is no error, because sites lock users with words such as
/// `x`, and one bad hash must not hold up all other changes.
pub(crate) fn warn_of_hashes(files: &BTreeMap<String, impl AsRef<[u8]>>) {
    let entry = files.get_key_value(passwords::TABLE);
    let password_files =
        BTreeMap::from_iter(entry.map(|(path, content)| (path.clone(), content.as_ref().to_vec())));
    // A table that cannot be read is reported when the policy is loaded.
    for fault in Tables::from_files(&password_files).iter().flat_map(passwords::faults) {
        note!("warning: {fault}");
    }
}

async fn print_warnings(configuration: &Configuration) {
    let mut warnings = configuration.warnings();
    warnings.extend(configuration.relay_warnings().await);
    for warning in warnings {
        note!("warning: {warning}");
    }
}

/// Prints the warnings of `policy check` about the files of a push. The node reports their errors.
pub(crate) async fn warn_before_push(admin: &mut Admin, files: &BTreeMap<String, Bytes>) {
    let files = files.iter().map(|(path, content)| (path.clone(), content.to_vec())).collect();
    let Ok(configuration) = Configuration::from_files(&files) else { return };
    print_warnings(&configuration).await;
    warn_of_missing_keys(admin, &configuration).await;
}

/// Warns of each `forward-from` option that has no effect, because its domain cannot be signed for.
async fn warn_of_missing_keys(admin: &mut Admin, configuration: &Configuration) {
    let addresses = BTreeSet::from_iter(configuration.forward_from_addresses());
    if addresses.is_empty() {
        return;
    }
    // If the node cannot be asked, the push itself reports that.
    let Ok(reply) = admin.list_dkim(ListDkimRequest {}).await else { return };
    let keys = reply.into_inner().keys;
    for address in addresses {
        let domain = AddrSpec::new(address).domain();
        // The key of a parent domain signs too.
        let mut of_domain = Vec::from_iter(&keys);
        of_domain
            .retain(|key| key.domain == domain || domain.ends_with(&format!(".{}", key.domain)));
        let remedy = if !configuration.signs_for(domain) {
            "add it to dkim_domains".to_owned()
        } else if of_domain.is_empty() {
            format!("run `ppswctl dkim add {domain}`")
        } else if !of_domain.into_iter().any(signs) {
            "publish the record that `ppswctl dkim list` shows".to_owned()
        } else {
            continue;
        };
        note!(
            "warning: forward-from={address:?} rewrites nothing, because mail from {domain} cannot \
             be signed: {remedy}"
        );
    }
}

/// Warns that `--force` has let an open relay through. The operator may have meant it only to allow
/// a table to shrink.
pub(crate) fn warn_of_open_relays(findings: &[String]) {
    for finding in findings {
        note!("warning: {finding}");
    }
    if !findings.is_empty() {
        note!(
            "warning: --force has overridden the open-relay check. If that is intended, say so with \
             --allow-open-relay. Otherwise, go back with `ppswctl tables rollback`."
        );
    }
}

/// Says what the option `soft_bounce` does. This is no warning, because a site may want to keep it.
fn print_soft_bounce(configuration: &Configuration) {
    if configuration.options().soft_bounce {
        note!(
            "Soft bounce: refusals become deferrals, but waiting and held mail expires as usual. \
             Only `ppswctl soft-bounce` suspends expiry."
        );
    }
}

/// Says whose mail will be signed. Scripts read standard output, so this goes to standard error.
async fn print_signing(configuration: &Configuration) {
    note!("DKIM signing:");
    for line in configuration.signing_summary().await {
        note!("  {line}");
    }
}

/// An error in the JSON output. Without `--json`, errors are printed on standard error instead.
#[derive(Serialize)]
struct JsonError<'a> {
    file: Option<&'a str>,
    line: Option<usize>,
    column: Option<usize>,
    error: &'a str,
    help: Option<&'a str>,
}

/// Converts an error of the configuration for the JSON output.
fn problem_to_json(problem: &Problem) -> JsonError<'_> {
    JsonError {
        file: problem.file.as_deref(),
        line: problem.line,
        column: problem.column,
        error: &problem.what,
        help: problem.help.as_deref(),
    }
}

/// Converts an error in a table for the JSON output.
fn table_error_to_json(fault: &TableError) -> JsonError<'_> {
    JsonError {
        file: Some(fault.file.as_str()),
        line: Some(fault.line),
        column: None,
        error: &fault.what,
        help: None,
    }
}
