//! Checks files for content that loads, but that mail delivery cannot use.

use std::{collections::BTreeMap, path::Path};

use ppsw_control::versions::{Files, Review};

use super::Configuration;
use crate::{
    files::{self, POLICY},
    passwords,
    tables::TableError,
};

/// Maximum number of faults in stored tables that are logged.
const LOGGED_MAX: usize = 20;

/// Returns faults in the policy and tables of a directory that load, but do not work for mail. An
/// operator cannot push files with such faults, except for password hashes, each of which affects one
/// user only. If the files do not load, returns nothing: [`Configuration::problems`] reports the errors.
#[must_use]
pub fn faults(dir: &Path) -> Vec<TableError> {
    files::read_tree(dir).map(|files| faults_of(&files)).unwrap_or_default()
}

/// Like [`faults`], for the contents of files by their paths.
#[must_use]
pub fn faults_of(files: &BTreeMap<String, Vec<u8>>) -> Vec<TableError> {
    let Ok(configuration) = Configuration::from_files(files) else { return Vec::new() };
    let policy = files.get(POLICY).map(|text| configuration.routes().policy_faults(text));
    let mut faults = policy.unwrap_or_default();
    faults.extend(configuration.routes().faults(&|_| true));
    faults.extend(passwords::faults(configuration.tables()));
    faults.extend(configuration.action_faults(&|_| true));
    faults
}

/// Checks the files of a version as strictly as `files.review` requires.
///
/// # Errors
/// Returns the faults of new files, each with file, line and a correction.
pub fn review(configuration: &Configuration, files: &Files) -> Result<(), Vec<String>> {
    let looked_at = |path: &str| match &files.review {
        Review::New(paths) => paths.contains(path),
        Review::Stored => true,
        Review::Done => false,
    };
    if files.review == Review::Done {
        return Ok(());
    }
    let mut faults = Vec::new();
    let policy = files.paths.iter().find(|(path, _)| path == POLICY && looked_at(path));
    // Reading cannot fail in practice: the policy was compiled from this file just before.
    if let Some(Ok(text)) = policy.map(|(_, hash)| files.read(hash)) {
        faults.extend(configuration.routes().policy_faults(&text));
    }
    faults.extend(configuration.routes().faults(&looked_at));
    faults.extend(configuration.action_faults(&looked_at));
    if faults.is_empty() {
        return Ok(());
    }
    if matches!(files.review, Review::New(_)) {
        return Err(faults.iter().map(ToString::to_string).collect());
    }
    for fault in faults.iter().take(LOGGED_MAX) {
        tracing::warn!("stored table has an invalid entry: {fault}");
    }
    if let Some(more) = faults.len().checked_sub(LOGGED_MAX).filter(|more| *more > 0) {
        tracing::warn!(more, "`ppswctl policy check DIR` shows all of them");
    }
    Ok(())
}
