//! Checks files for content that loads, but that mail delivery cannot use.
//!
//! Such a *fault* causes new files to be refused. In files that are already stored, it is only
//! logged, so that they stay usable.

use std::collections::BTreeMap;

use ppsw_base::Review;

use crate::{configuration::Configuration, files::POLICY, tables::TableError};

/// Maximum number of faults in stored tables that are logged.
const LOGGED_MAX: usize = 20;

/// Returns faults in the policy and tables that load, but do not work for mail. An
/// operator cannot push files with such faults. If the files do not load, returns nothing:
/// [`Configuration::problems_of`] reports the errors.
#[must_use]
pub fn faults_of(files: &BTreeMap<String, Vec<u8>>) -> Vec<TableError> {
    let Ok(configuration) = Configuration::from_files(files) else { return Vec::new() };
    let policy_faults = files.get(POLICY).map(|text| configuration.routes().policy_faults(text));
    let mut faults = policy_faults.unwrap_or_default();
    // The closures select the files to check by their paths.
    faults.extend(configuration.routes().faults(&|_| true));
    faults.extend(configuration.action_faults(&|_| true));
    faults
}

/// Checks the files of a version as strictly as `review` requires. `read_policy` returns the text
/// of `policy.kdl`.
///
/// # Errors
/// Returns the faults of new files, each with file, line and a correction.
pub fn review(
    configuration: &Configuration,
    review: &Review,
    read_policy: impl FnOnce() -> Option<Vec<u8>>,
) -> Result<(), Vec<String>> {
    if *review == Review::Done {
        return Ok(());
    }
    let mut faults = Vec::new();
    if covers(review, POLICY)
        && let Some(text) = read_policy()
    {
        faults.extend(configuration.routes().policy_faults(&text));
    }
    faults.extend(configuration.routes().faults(&|path| covers(review, path)));
    faults.extend(configuration.action_faults(&|path| covers(review, path)));
    if faults.is_empty() {
        return Ok(());
    }
    if matches!(review, Review::New(_)) {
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

/// Whether a review includes the file at this path.
fn covers(review: &Review, path: &str) -> bool {
    match review {
        Review::New(paths) => paths.contains(path),
        Review::Stored => true,
        Review::Done => false,
    }
}
