//! Checks a translation as `ppswctl policy check` does, and translates again without what it refuses.

use std::collections::BTreeMap;

use ppsw_policy::{Configuration, POLICY, faults_of, tables::Parsed};

use crate::{
    read::source::Directory,
    report::{Finding, Origin, Report},
    translate::{self, Corrections, Relaying},
};

/// Maximum number of translations. A check reports only a limited number of errors at a time.
const ROUNDS_MAX: usize = 100;

type Files = BTreeMap<String, Vec<u8>>;

/// An error in the policy or in a table.
struct Fault {
    place: Origin,
    what: String,
}

pub(crate) async fn translate(main_cf: &str, directory: &dyn Directory) -> (Files, Vec<Finding>) {
    let mut corrections = Corrections::default();
    let mut rounds = 0;
    loop {
        rounds += 1;
        let report = Report::default();
        let output = translate::translate(main_cf, directory, &corrections, &report);
        let files = output.files();
        let (faults, open_relay) = check(&files).await;
        let mut entries = BTreeMap::new();
        for fault in &faults {
            entries.extend(output.entry_at(&fault.place).map(|entry| (entry, &fault.what)));
        }
        let mut again = !entries.is_empty() && rounds < ROUNDS_MAX;
        for (entry, what) in entries {
            corrections.refused.entry(entry).or_default().push(what.clone());
        }
        if let Some(example) = open_relay {
            again |= !matches!(corrections.relaying, Relaying::Stopped(_));
            corrections.relaying = match corrections.relaying {
                Relaying::AsConfigured => Relaying::Guarded(example),
                Relaying::Guarded(_) | Relaying::Stopped(_) => Relaying::Stopped(example),
            };
        }
        if !again {
            for Fault { place, what } in faults {
                let what = format!("the imported policy has an error: {what}");
                report.attention(
                    &place,
                    &what,
                    "Correct it there; `ppswctl policy check` shows it.",
                );
            }
            return (files, report.into_findings());
        }
    }
}

/// Returns the errors of a policy directory, and a message that it relays for strangers.
async fn check(files: &Files) -> (Vec<Fault>, Option<String>) {
    let tables = files.iter().filter(|(path, _)| *path != POLICY);
    let mut errors: Vec<_> =
        tables.filter_map(|(path, content)| Parsed::of(path, content).err()).flatten().collect();
    let (mut faults, mut open_relay) = (Vec::new(), None);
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
        faults.extend(Configuration::problems_of(&loaded).await.into_iter().map(|problem| {
            let file = problem.file.as_deref().unwrap_or(POLICY);
            Fault { place: Origin::new(file, problem.line.unwrap_or(0)), what: problem.what }
        }));
        errors = faults_of(files);
    }
    let fault = |file: &str, line, what| Fault { place: Origin::new(file, line), what };
    faults.extend(errors.into_iter().map(|error| fault(&error.file, error.line, error.what)));
    (faults, open_relay)
}
