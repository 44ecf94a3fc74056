//! Finds the consequences of a change that its author may not expect, for its preview.
//!
//! The tables are first examined as they will be after the change. For aliases, an [`AliasGraph`]
//! reveals loops and targets that no longer exist. The routers are then asked whether mail would
//! reach the remaining new addresses. A warning never prevents saving.

use std::collections::{HashMap, HashSet};

use futures::future::join_all;
use jiff::civil::Date;
use ppsw_list_rules::membership::{BANS, Suspended};
use ppsw_mail::AddrSpec;
use ppsw_policy::aliases::{REQUIRED, addresses_of};

use crate::{
    document::Document,
    entry::Entry,
    history::EntryChange,
    rights::{self, ManagedObject},
    session::User,
    site::Site,
};

/// The most addresses that a preview checks, because each may take a DNS lookup.
const CHECKED_MAX: usize = 50;

/// The most warnings of one kind that are listed.
const LISTED_MAX: usize = 10;

/// A change that is not saved yet.
pub(crate) struct Proposal<'a> {
    pub(crate) object: &'a ManagedObject,
    pub(crate) changes: &'a [EntryChange],
    /// The aliases as they will be, if the change is about them.
    pub(crate) aliases: Option<&'a Document>,
    /// The alias that the user has opened in order to change it.
    pub(crate) edited_alias: &'a str,
}

#[derive(Default)]
pub(crate) struct Warnings {
    pub(crate) texts: Vec<String>,
    /// The number of new addresses beyond [`CHECKED_MAX`], about which the routers were not asked.
    pub(crate) unchecked_addresses: usize,
}

impl Warnings {
    pub(crate) async fn collect(site: &Site, user: &User, proposal: &Proposal<'_>) -> Self {
        let mut warnings = Self::default();
        let mut addresses = match proposal.aliases {
            Some(aliases) => warnings.check_aliases(proposal, aliases, today(site)),
            None => warnings.check_people(proposal.changes, user, &site.cluster.user_domains()),
        };
        addresses.sort_unstable();
        addresses.dedup();
        warnings.unchecked_addresses = addresses.len().saturating_sub(CHECKED_MAX);
        warnings.texts.extend(faults(site, &addresses).await);
        warnings
    }

    /// Adds the first warnings of one kind, and says how many more there are.
    fn add_limited(&mut self, mut texts: Vec<String>) {
        let omitted = texts.len().saturating_sub(LISTED_MAX);
        texts.truncate(LISTED_MAX);
        if omitted > 0
            && let Some(last) = texts.last_mut()
        {
            *last += &format!(" The same applies to {omitted} more.");
        }
        self.texts.extend(texts);
    }

    /// Warns about changed aliases. Returns the new targets that the routers still have to check.
    fn check_aliases(
        &mut self,
        proposal: &Proposal<'_>,
        aliases: &Document,
        today: Date,
    ) -> Vec<String> {
        let domain = proposal.object.name.as_str();
        let edits = AliasEdits::examine(proposal, today);
        let graph = AliasGraph::new(aliases, domain);
        self.add_limited(edits.required_warnings);
        self.add_limited(edits.replacement_warnings);
        self.add_limited(graph.dangling(&edits.removed, domain));
        self.add_limited(graph.loops(&edits.changed));
        self.add_limited(edits.expiry_warnings);

        // The routers still use the old table, so they are not asked about its aliases.
        let mut targets = edits.targets;
        targets.retain(|target| match local_part_in_domain(target, domain) {
            Some(alias) => aliases.get(&alias).is_none() && !edits.removed.contains(alias.as_str()),
            None => true,
        });
        targets
    }

    /// Warns about changed managers, moderators and members. Returns the new addresses.
    fn check_people(
        &mut self,
        changes: &[EntryChange],
        user: &User,
        user_domains: &[String],
    ) -> Vec<String> {
        let mut added = Vec::new();
        let mut sign_in_warnings = Vec::new();
        let mut resume_warnings = Vec::new();
        for EntryChange { table, key, before, after } in changes {
            if table == BANS || table == "settings" {
                continue;
            }
            let needs_sign_in = matches!(table.as_str(), "managers" | "moderators");
            match (before, after) {
                (_, None) if table == "managers" && user.addresses.contains(key) => {
                    self.texts.push("You are removing yourself. After that, you cannot open these pages or undo the change.".to_owned());
                }
                (None, Some(_)) => {
                    added.push(key.clone());
                    let is_user =
                        rights::addresses(AddrSpec::new(key).local(), user_domains).contains(key);
                    if needs_sign_in && !is_user {
                        sign_in_warnings.push(format!(
                            "{key} can open these pages only with an account that has this whole address as its user name. \
                             Other users are recognized by their address at {}.",
                            user_domains.join(" or ")
                        ));
                    }
                }
                (Some(old), Some(new))
                    if Suspended::read(old).is_some() && Suspended::read(new).is_none() =>
                {
                    resume_warnings.push(format!(
                        "{key} is suspended because its mail bounced. Saving resumes it."
                    ));
                }
                _ => {}
            }
        }
        self.add_limited(sign_in_warnings);
        self.add_limited(resume_warnings);
        added
    }
}

/// The changes to aliases, and the warnings that follow from each change alone. Each kind of
/// warning has its own list, because each is shortened separately.
#[derive(Default)]
struct AliasEdits<'a> {
    removed: HashSet<&'a str>,
    /// The aliases that are new or edited.
    changed: Vec<&'a str>,
    /// The addresses to which the `changed` aliases will forward.
    targets: Vec<String>,
    required_warnings: Vec<String>,
    replacement_warnings: Vec<String>,
    expiry_warnings: Vec<String>,
}

impl<'a> AliasEdits<'a> {
    fn examine(proposal: &Proposal<'a>, today: Date) -> Self {
        let mut edits = Self::default();
        for EntryChange { key, before, after, .. } in proposal.changes {
            let Some(new) = after.as_deref().map(Entry::read) else {
                if REQUIRED.contains(&key.as_str()) {
                    edits
                        .required_warnings
                        .push(format!("Every domain should have the address {key}."));
                }
                edits.removed.insert(key.as_str());
                continue;
            };
            if let Some(old) = before.as_deref().map(Entry::read)
                && !key.eq_ignore_ascii_case(proposal.edited_alias)
            {
                edits.replacement_warnings.extend(replacement_warning(key, &old, &new));
            }
            if let Some(until) = new.until.filter(|until| *until < today) {
                edits.expiry_warnings.push(format!("The last day of {key}, {until}, is in the past, so it will be removed within minutes."));
            }
            edits.changed.push(key.as_str());
            edits.targets.extend(addresses_of(&new.targets).map(str::to_owned));
        }
        edits
    }
}

/// Returns a warning if an alias that exists already would get other targets.
fn replacement_warning(alias: &str, old: &Entry, new: &Entry) -> Option<String> {
    if addresses_of(&old.targets).eq(addresses_of(&new.targets)) {
        return None;
    }
    Some(format!("{alias} already exists and forwards to {}. Saving replaces it.", old.targets))
}

/// How the aliases of a domain lead to each other.
struct AliasGraph<'a> {
    /// The aliases that forward to each local part of the domain.
    sources: HashMap<String, Vec<&'a str>>,
    /// The aliases from which mail gets to something that is not an alias of the domain.
    deliverable: HashSet<&'a str>,
}

impl<'a> AliasGraph<'a> {
    fn new(aliases: &'a Document, domain: &str) -> Self {
        let mut sources: HashMap<String, Vec<&str>> = HashMap::new();
        // These aliases lead directly out of the table.
        let mut exits = Vec::new();
        for (alias, line) in aliases.entries() {
            let entry = Entry::read(line);
            let local_targets: Vec<_> = addresses_of(&entry.targets)
                .map(|target| local_part_in_domain(target, domain))
                .collect();
            // An alias that names itself goes on to the next router, which may have a mailbox.
            let stays_inside = local_targets.iter().all(|target| {
                target.as_ref().is_some_and(|name| name != alias && aliases.get(name).is_some())
            });
            if local_targets.is_empty() || !stays_inside {
                exits.push(alias);
            }
            for target in local_targets.into_iter().flatten() {
                sources.entry(target).or_default().push(alias);
            }
        }
        sources.values_mut().for_each(Vec::dedup);
        let deliverable = Self::leading_to(exits, &sources);
        Self { sources, deliverable }
    }

    /// Returns the `exits` and all aliases that lead to them, by searching backwards.
    fn leading_to(
        exits: Vec<&'a str>,
        sources: &HashMap<String, Vec<&'a str>>,
    ) -> HashSet<&'a str> {
        let mut to_visit = exits;
        let mut deliverable = HashSet::new();
        while let Some(alias) = to_visit.pop() {
            if deliverable.insert(alias) {
                to_visit.extend(sources.get(alias).into_iter().flatten());
            }
        }
        deliverable
    }

    /// Returns a warning for each of these aliases whose mail never leaves the table.
    fn loops(&self, aliases: &[&str]) -> Vec<String> {
        let looping = aliases.iter().filter(|alias| !self.deliverable.contains(**alias));
        looping
            .map(|alias| format!("Mail to {alias} would go round in a loop and reach nobody."))
            .collect()
    }

    /// Returns a warning for each alias that forwards to a removed one.
    fn dangling(&self, removed: &HashSet<&str>, domain: &str) -> Vec<String> {
        let mut warnings = Vec::new();
        for (target, sources) in &self.sources {
            if !removed.contains(target.as_str()) {
                continue;
            }
            for source in sources {
                warnings.push(format!(
                    "{source} forwards to {target}@{domain}, which will no longer exist."
                ));
            }
        }
        warnings.sort_unstable();
        warnings
    }
}

/// Returns the local part of an address in lower case, if it is in this domain.
fn local_part_in_domain(address: &str, domain: &str) -> Option<String> {
    let address = AddrSpec::new(address);
    if address.canonical_domain() == domain { Some(address.local().to_lowercase()) } else { None }
}

fn today(site: &Site) -> Date {
    site.cluster.configuration().options().organisation.date(site.cluster.now_ms())
}

/// Explains why mail to any of the first [`CHECKED_MAX`] addresses would fail.
pub(crate) async fn faults(site: &Site, addresses: &[String]) -> Vec<String> {
    let checks = addresses.iter().take(CHECKED_MAX).map(|address| async move {
        let fault = site.cluster.fault(address).await?;
        Some(format!("Mail to {address} would fail: {fault}"))
    });
    join_all(checks).await.into_iter().flatten().collect()
}
