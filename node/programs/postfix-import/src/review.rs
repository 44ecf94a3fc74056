//! Checks a translation as `ppswctl policy check` does, and repeats it with corrections.
//!
//! Each round translates the whole configuration. The table entries that fail the check, and any
//! open relay that it finds, are recorded in [`Corrections`] for the next round to avoid.

use std::collections::{BTreeMap, BTreeSet};

use ppsw_mail::smtp::address::is_domain;
use ppsw_policy::{
    Configuration, POLICY,
    dns::FixedDns,
    faults_of,
    offline::is_discarded,
    route::{MessageContext, route},
    tables::Parsed,
};

use crate::{
    choices::Choices,
    read::source::{Directory, Tree, Unreadable},
    report::{Origin, Report},
    translate::{self, Corrections, Output, Relaying},
};

/// Maximum number of translations. A check reports only a limited number of errors at a time.
const ROUNDS_MAX: usize = 100;

/// The domain that stands for those in `mydestination` that cannot be listed.
const UNLISTED_DOMAIN: &str = "unlisted.invalid";

/// The most addresses that a note names.
const SHOWN_ADDRESSES_MAX: usize = 20;

/// The directory for a translation that has errors. It is hidden, so that no push includes it.
const DRAFT: &str = ".draft";

/// The policy that takes the place of a translation that has errors.
const DEFER_ALL_POLICY: &str = r#"// TODO: the translation in .draft has errors, which IMPORT.md lists. This policy defers all mail.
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

impl PolicyError {
    fn new(file: &str, line: usize, what: String) -> Self {
        Self { place: Origin::new(file, line), what }
    }
}

pub(crate) struct Translation {
    /// The policy directory.
    pub(crate) files: Files,
    /// The files that stay outside the policy, such as keys.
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
        let mut output =
            translate::translate(&Tree::new(directory, &report), choices, &corrections, &report)?;
        let files = output.files();
        let (errors, open_relay) = check(&files).await;

        // Trace each error back to the entry of a Postfix table that has caused it, if any.
        let mut bad_entries = BTreeMap::new();
        for error in &errors {
            if let Some(entry) = output.entry_at(&error.place) {
                bad_entries.insert(entry, &error.what);
            }
        }

        let can_correct_entries = !bad_entries.is_empty() && rounds < ROUNDS_MAX;
        let can_restrict_relaying =
            open_relay.is_some() && !matches!(corrections.relaying, Relaying::Stopped(_));
        if !can_correct_entries && !can_restrict_relaying {
            let files = if errors.is_empty() {
                report_discarded_postmasters(&mut output, &report).await;
                files
            } else {
                replace_with_deferring_policy(files, errors, &report)
            };
            return Ok(Translation { files, node_files: output.node_files, report });
        }

        for (entry, what) in bad_entries {
            corrections.refused.entry(entry).or_default().push(what.clone());
        }
        if let Some(example) = open_relay {
            corrections.relaying = stricter_than(&corrections.relaying, example);
        }
    }
}

/// Reports the local domains whose mail for `postmaster` nobody gets. Several kinds of alias can give
/// that address a recipient, so only routing it tells.
///
/// This adds a domain to `output`, which must therefore not be written afterwards.
async fn report_discarded_postmasters(output: &mut Output, report: &Report) {
    let unlisted = output.local_domains.unlisted.join(", ");
    if !unlisted.is_empty() {
        output.add_local_domain(UNLISTED_DOMAIN);
    }
    let Ok(configuration) = Configuration::from_files(&output.files()) else { return };
    let mut domains = BTreeSet::from([configuration.options().qualify_domain.as_str()]);
    domains.extend(output.local_domains.names.iter().map(String::as_str));
    for table in &output.local_domains.maps {
        domains.extend(configuration.tables().entries(table).map(|(key, _, _)| key));
    }

    let mut discarded = Vec::new();
    for domain in domains.into_iter().filter(|word| is_domain(word)) {
        if discards_postmaster(&configuration, domain).await {
            discarded.push(format!("postmaster@{domain}"));
        }
    }
    let origin = Origin::new("main.cf", 0);
    let advice = "Give postmaster an alias, and import again.";
    if !discarded.is_empty() {
        let mut addresses = discarded[..discarded.len().min(SHOWN_ADDRESSES_MAX)].join(", ");
        if discarded.len() > SHOWN_ADDRESSES_MAX {
            addresses += &format!(" and {} more", discarded.len() - SHOWN_ADDRESSES_MAX);
        }
        let what = format!("mail for {addresses} is discarded, as it was by Postfix");
        report.note(&origin, &what, advice);
    }
    if !unlisted.is_empty() && discards_postmaster(&configuration, UNLISTED_DOMAIN).await {
        let what = format!(
            "mail for postmaster is discarded, as it was by Postfix, in each domain of {unlisted} \
             that has no alias of its own for it"
        );
        report.note(&origin, &what, advice);
    }
}

async fn discards_postmaster(configuration: &Configuration, domain: &str) -> bool {
    let (dns, context) = (FixedDns::default(), MessageContext::default());
    let address = format!("postmaster@{domain}");
    let targets = route(configuration.routes(), &dns, &context, &address).await;
    // A blind copy, as for an archive, does not reach the postmaster.
    targets.iter().filter(|target| target.copy.is_none()).all(is_discarded)
}

/// Returns the next measure against an open relay, after `tried` has let `example` through.
fn stricter_than(tried: &Relaying, example: String) -> Relaying {
    match tried {
        Relaying::AsConfigured => Relaying::Narrowed,
        Relaying::Narrowed => Relaying::Guarded(example),
        Relaying::Guarded(_) | Relaying::Stopped(_) => Relaying::Stopped(example),
    }
}

/// Replaces a translation that has errors by a valid policy, and keeps it as a draft.
fn replace_with_deferring_policy(files: Files, errors: Vec<PolicyError>, report: &Report) -> Files {
    for PolicyError { place, what } in errors {
        let place = Origin::new(&format!("{DRAFT}/{}", place.file), place.line);
        let what = format!("the imported policy has an error: {what}");
        let advice = "policy.kdl defers all mail instead. Correct the parameter that the draft names there, and import again.";
        report.attention(&place, &what, advice);
    }
    let drafts = files.into_iter().map(|(path, content)| (format!("{DRAFT}/{path}"), content));
    drafts.chain([(POLICY.to_owned(), DEFER_ALL_POLICY.as_bytes().to_vec())]).collect()
}

/// Returns the errors of a policy directory and, if it is an open relay, an example of such mail.
pub(crate) async fn check(files: &Files) -> (Vec<PolicyError>, Option<String>) {
    // The policy as a whole is checked only if all its tables can be parsed.
    let mut errors = table_syntax_errors(files);
    if !errors.is_empty() {
        return (errors, None);
    }

    let loaded = Configuration::from_files(files);
    let open_relay = match &loaded {
        Ok(configuration) => open_relay_example(configuration).await,
        Err(_) => None,
    };
    for problem in Configuration::problems_of(&loaded).await {
        let file = problem.file.as_deref().unwrap_or(POLICY);
        errors.push(PolicyError::new(file, problem.line.unwrap_or(0), problem.what));
    }
    // These errors do not prevent the policy from loading.
    for error in faults_of(files) {
        errors.push(PolicyError::new(&error.file, error.line, error.what));
    }
    (errors, open_relay)
}

fn table_syntax_errors(files: &Files) -> Vec<PolicyError> {
    let tables = files.iter().filter(|(path, _)| *path != POLICY);
    let errors = tables.filter_map(|(path, content)| Parsed::of(path, content).err()).flatten();
    errors.map(|error| PolicyError::new(&error.file, error.line, error.what)).collect()
}

/// Describes mail that anybody can relay, if there is any.
async fn open_relay_example(configuration: &Configuration) -> Option<String> {
    let relays = configuration.open_relays().await;
    let relay = relays.first()?;
    Some(format!("mail from <{}> to <{}> is accepted from anybody", relay.sender, relay.recipient))
}
