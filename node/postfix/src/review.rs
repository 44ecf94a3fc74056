//! Checks a translation as `ppswctl policy check` does, and repeats it with corrections.
//!
//! Each round translates the whole configuration. The table entries that fail the check, and any
//! open relay that it finds, are recorded in [`Corrections`] for the next round to avoid.

use std::collections::BTreeMap;

use ppsw_policy::{Configuration, POLICY, faults_of, tables::Parsed};

use crate::{
    choices::Choices,
    read::source::{Directory, Tree, Unreadable},
    report::{Origin, Report},
    translate::{self, Corrections, Relaying},
};

/// Maximum number of translations. A check reports only a limited number of errors at a time.
const ROUNDS_MAX: usize = 100;

/// The directory for a translation that has errors. It is hidden, so that no push includes it.
const DRAFT: &str = ".draft";

/// The policy that takes the place of such a translation.
const DEFERRING: &str = r#"// TODO: the translation in .draft has errors, which IMPORT.md lists. This policy defers all mail.
personality "mx" name="unfinished.invalid"
acl "mx" { rcpt { defer code="451 4.3.5" message="The configuration of this server is not complete"; }; }
acl "local" { rcpt { defer code="451 4.3.5" message="The configuration of this server is not complete"; }; }
routers { nexthop "unfinished" transport="smtp" relayhost="[unfinished.invalid]"; }
transports { smtp "smtp"; }
"#;

/// The contents of files, by relative path.
type Files = BTreeMap<String, Vec<u8>>;

/// An error in the policy or in a table.
#[derive(Debug)]
pub(crate) struct PolicyError {
    place: Origin,
    what: String,
}

pub(crate) struct Translation {
    pub(crate) files: Files,
    pub(crate) node_files: Files,
    pub(crate) report: Report,
}

/// Translates a configuration until the check of the result suggests no further corrections.
/// A translation that still has errors is replaced by a policy that defers all mail.
pub(crate) async fn translate(
    directory: &dyn Directory,
    choices: Choices<'_>,
) -> Result<Translation, Unreadable> {
    let mut corrections = Corrections::default();
    let mut rounds = 0;
    loop {
        rounds += 1;
        let report = Report::default();
        let output =
            translate::translate(&Tree::new(directory, &report), choices, &corrections, &report)?;
        let files = output.files();
        let (faults, open_relay) = check(&files).await;

        // Trace each error back to the entry of a Postfix table that has caused it, if any.
        let mut entries = BTreeMap::new();
        for fault in &faults {
            entries.extend(output.entry_at(&fault.place).map(|entry| (entry, &fault.what)));
        }
        let mut again = !entries.is_empty() && rounds < ROUNDS_MAX;
        for (entry, what) in entries {
            corrections.refused.entry(entry).or_default().push(what.clone());
        }

        // While the policy is an open relay, each round tries the next stricter measure.
        if let Some(example) = open_relay {
            again |= !matches!(corrections.relaying, Relaying::Stopped(_));
            corrections.relaying = match corrections.relaying {
                Relaying::AsConfigured => Relaying::Narrowed,
                Relaying::Narrowed => Relaying::Guarded(example),
                Relaying::Guarded(_) | Relaying::Stopped(_) => Relaying::Stopped(example),
            };
        }

        if !again {
            let files = if faults.is_empty() { files } else { set_aside(files, faults, &report) };
            return Ok(Translation { files, node_files: output.node_files, report });
        }
    }
}

/// Replaces a translation that has errors by a valid policy, and keeps it as a draft.
fn set_aside(files: Files, faults: Vec<PolicyError>, report: &Report) -> Files {
    for PolicyError { place, what } in faults {
        let place = Origin::new(&format!("{DRAFT}/{}", place.file), place.line);
        let what = format!("the imported policy has an error: {what}");
        let advice = "policy.kdl defers all mail instead. Correct the parameter that the draft names there, and import again.";
        report.attention(&place, &what, advice);
    }
    let drafts = files.into_iter().map(|(path, content)| (format!("{DRAFT}/{path}"), content));
    drafts.chain([(POLICY.to_owned(), DEFERRING.as_bytes().to_vec())]).collect()
}

/// Returns the errors of a policy directory and, if it is an open relay, an example of such mail.
pub(crate) async fn check(files: &Files) -> (Vec<PolicyError>, Option<String>) {
    let tables = files.iter().filter(|(path, _)| *path != POLICY);
    let mut errors: Vec<_> =
        tables.filter_map(|(path, content)| Parsed::of(path, content).err()).flatten().collect();

    // The policy as a whole is checked only if all its tables can be parsed.
    let mut faults = Vec::new();
    let mut open_relay = None;
    if errors.is_empty() {
        let loaded = Configuration::from_files(files);
        if let Ok(configuration) = &loaded {
            open_relay = configuration.open_relays().await.first().map(|relay| {
                format!(
                    "mail from <{}> to <{}> is accepted from anybody",
                    relay.sender, relay.recipient
                )
            });
        }
        for problem in Configuration::problems_of(&loaded).await {
            let file = problem.file.as_deref().unwrap_or(POLICY);
            let place = Origin::new(file, problem.line.unwrap_or(0));
            faults.push(PolicyError { place, what: problem.what });
        }
        errors = faults_of(files);
    }

    for error in errors {
        faults.push(PolicyError { place: Origin::new(&error.file, error.line), what: error.what });
    }
    (faults, open_relay)
}
