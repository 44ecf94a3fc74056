//! Finds the consequences of a change that its author may not expect. They are judged by the tables as they will be.

use std::collections::{HashMap, HashSet};

use futures::future::join_all;
use jiff::civil::Date;
use ppsw_lists::membership::{BANS, Suspended};
use ppsw_mail::AddrSpec;
use ppsw_policy::aliases::{REQUIRED, addresses_of};

use crate::{
    document::Document,
    entry::Entry,
    history::Changed,
    rights::{self, ManagedObject},
    session::User,
    site::Site,
};

/// Addresses that a preview checks. Each may take a DNS lookup.
const CHECKED_MAX: usize = 50;

/// Warnings of one kind that are listed.
const LISTED_MAX: usize = 10;

/// A change that is not saved yet.
pub(crate) struct Proposal<'a> {
    pub(crate) subject: &'a ManagedObject,
    pub(crate) changes: &'a [Changed],
    /// The aliases as they will be, if the change is about them.
    pub(crate) aliases: Option<&'a Document>,
    /// The alias that the user has opened in order to change it.
    pub(crate) opened: &'a str,
}

#[derive(Default)]
pub(crate) struct Warnings {
    pub(crate) texts: Vec<String>,
    /// New addresses for which there was no time to ask whether mail would reach them.
    pub(crate) unchecked: usize,
}

impl Warnings {
    pub(crate) async fn of(site: &Site, user: &User, proposal: &Proposal<'_>) -> Self {
        let mut warnings = Self::default();
        let mut addresses = match proposal.aliases {
            Some(aliases) => warnings.of_aliases(proposal, aliases, today(site)),
            None => warnings.of_people(proposal.changes, user, &site.cluster.user_domains()),
        };
        addresses.sort_unstable();
        addresses.dedup();
        warnings.unchecked = addresses.len().saturating_sub(CHECKED_MAX);
        warnings.texts.extend(faults(site, &addresses).await);
        warnings
    }

    fn list(&mut self, mut texts: Vec<String>) {
        let more = texts.len().saturating_sub(LISTED_MAX);
        texts.truncate(LISTED_MAX);
        if let Some(last) = texts.last_mut().filter(|_| more > 0) {
            *last += &format!(" The same applies to {more} more.");
        }
        self.texts.extend(texts);
    }

    /// Returns the new targets about which only the routers know.
    fn of_aliases(
        &mut self,
        proposal: &Proposal<'_>,
        aliases: &Document,
        today: Date,
    ) -> Vec<String> {
        let domain = proposal.subject.name.as_str();
        let (mut required, mut replaced, mut past) = (Vec::new(), Vec::new(), Vec::new());
        let (mut removed, mut changed, mut targets) = (HashSet::new(), Vec::new(), Vec::new());
        for Changed { key, before, after, .. } in proposal.changes {
            let Some(new) = after.as_deref().map(Entry::read) else {
                if REQUIRED.contains(&key.as_str()) {
                    required.push(format!("Every domain should have the address {key}."));
                }
                removed.insert(key.as_str());
                continue;
            };
            let old = before
                .as_deref()
                .map(Entry::read)
                .filter(|_| !key.eq_ignore_ascii_case(proposal.opened));
            if let Some(old) =
                old.filter(|old| !addresses_of(&old.targets).eq(addresses_of(&new.targets)))
            {
                replaced.push(format!(
                    "{key} already exists and forwards to {}. Saving replaces it.",
                    old.targets
                ));
            }
            if let Some(until) = new.until.filter(|until| *until < today) {
                past.push(format!("The last day of {key}, {until}, is in the past, so it will be removed within minutes."));
            }
            changed.push(key.as_str());
            targets.extend(addresses_of(&new.targets).map(str::to_owned));
        }
        let graph = Graph::of(aliases, domain);
        let broken = graph.sources.iter().filter(|(target, _)| removed.contains(target.as_str()));
        let mut broken: Vec<String> = broken
            .flat_map(|(target, sources)| {
                sources.iter().map(move |source| {
                    format!("{source} forwards to {target}@{domain}, which will no longer exist.")
                })
            })
            .collect();
        broken.sort_unstable();
        changed.retain(|alias| !graph.delivered.contains(alias));
        let loops = changed
            .iter()
            .map(|alias| format!("Mail to {alias} would go round in a loop and reach nobody."))
            .collect();
        for texts in [required, replaced, broken, loops, past] {
            self.list(texts);
        }
        let is_judged =
            |alias: String| aliases.get(&alias).is_some() || removed.contains(alias.as_str());
        targets.retain(|target| !own_alias(target, domain).is_some_and(is_judged));
        targets
    }

    /// Returns the new addresses.
    fn of_people(
        &mut self,
        changes: &[Changed],
        user: &User,
        user_domains: &[String],
    ) -> Vec<String> {
        let (mut added, mut strangers, mut resumed) = (Vec::new(), Vec::new(), Vec::new());
        for Changed { table, key, before, after } in changes {
            let signs_in = matches!(table.as_str(), "managers" | "moderators");
            match (before, after) {
                _ if table == BANS || table == "settings" => {}
                (_, None) if table == "managers" && user.addresses.contains(key) => {
                    self.texts.push("You are removing yourself. After that, you cannot open these pages or undo the change.".to_owned());
                }
                (None, Some(_)) => {
                    added.push(key.clone());
                    let is_user =
                        rights::addresses(AddrSpec::new(key).local(), user_domains).contains(key);
                    if signs_in && !is_user {
                        strangers.push(format!(
                            "{key} can open these pages only with an account that has this whole address as its user name. \
                             Other users are recognized by their address at {}.",
                            user_domains.join(" or ")
                        ));
                    }
                }
                (Some(old), Some(new))
                    if Suspended::read(old).is_some() && Suspended::read(new).is_none() =>
                {
                    resumed.push(format!(
                        "{key} is suspended because its mail bounced. Saving resumes it."
                    ));
                }
                _ => {}
            }
        }
        self.list(strangers);
        self.list(resumed);
        added
    }
}

/// How the aliases of a domain lead to each other.
struct Graph<'a> {
    /// The aliases that forward to each local part of the domain.
    sources: HashMap<String, Vec<&'a str>>,
    /// The aliases from which mail gets to something that is not an alias of the domain.
    delivered: HashSet<&'a str>,
}

impl<'a> Graph<'a> {
    fn of(aliases: &'a Document, domain: &str) -> Self {
        let (mut sources, mut open) = (HashMap::<String, Vec<&str>>::new(), Vec::new());
        for (alias, line) in aliases.entries() {
            let entry = Entry::read(line);
            let own: Vec<_> =
                addresses_of(&entry.targets).map(|target| own_alias(target, domain)).collect();
            // An alias that names itself goes on to the next router, which may have a mailbox.
            let is_inner = |target: &Option<String>| {
                target.as_ref().is_some_and(|name| name != alias && aliases.get(name).is_some())
            };
            if own.is_empty() || !own.iter().all(is_inner) {
                open.push(alias);
            }
            own.into_iter()
                .flatten()
                .for_each(|target| sources.entry(target).or_default().push(alias));
        }
        sources.values_mut().for_each(Vec::dedup);
        let mut delivered = HashSet::new();
        while let Some(alias) = open.pop() {
            if delivered.insert(alias) {
                open.extend(sources.get(alias).into_iter().flatten());
            }
        }
        Self { sources, delivered }
    }
}

/// Returns the local part of an address in lower case, if it is in this domain.
fn own_alias(address: &str, domain: &str) -> Option<String> {
    let address = AddrSpec::new(address);
    (address.canonical_domain() == domain).then(|| address.local().to_lowercase())
}

fn today(site: &Site) -> Date {
    site.cluster.configuration().options().organisation.date(site.cluster.now_ms())
}

/// Returns the known problems of the first of these addresses.
pub(crate) async fn faults(site: &Site, addresses: &[String]) -> Vec<String> {
    let asked = addresses.iter().take(CHECKED_MAX).map(|address| async move {
        let fault = site.cluster.fault(address).await?;
        Some(format!("Mail to {address} would fail: {fault}"))
    });
    join_all(asked).await.into_iter().flatten().collect()
}
