//! The relay guard, which decides whether a stranger's own text has chosen where their mail goes.
//!
//! Templates know which parts of a name are values, and which the administrator has written. But a
//! value is not always the stranger's choice: in `old@{domain}`, it is a domain that the rules have
//! accepted. A [`Judge`] therefore asks of each value whether the policy spells it out. The
//! remaining ones are *free*, and a name is a [`Violation`] if they decide where it leads.
//!
//! A statement sees only the address before it, so each address carries its [`Lineage`].

use std::{
    collections::BTreeMap,
    fmt,
    net::IpAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use ppsw_base::{JudgedRecipient, MutexExt as _};
use ppsw_mail::{AddrSpec, canonical, local_part::unquoted};

use super::{
    definitions::Definitions,
    diagnostic::Place,
    example::registered_name_len,
    filled::{Role, Run},
    list::List,
    listing::Listing,
    relayed::{Naming, can_be_registered},
    slots::{LocalSource, NewAddress, OpenName},
};
use crate::{files::POLICY, limits, public::is_private};

/// The directories whose programs are not meant for mail.
const SYSTEM_PROGRAMS: [&str; 9] = [
    "/snap/bin/",
    "/bin/",
    "/sbin/",
    "/usr/bin/",
    "/usr/sbin/",
    "/usr/lib/",
    "/usr/libexec/",
    "/usr/local/bin/",
    "/usr/local/sbin/",
];

/// The kind of thing that a stranger has chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Chosen {
    Domain,
    Host,
    Transport,
    Program,
    ErrorsTo,
    /// A local part with `%`, `!` or `@`, which the next host may take for a route.
    Route,
    /// The domain of a stored recipient, which the policy does not list.
    Recipient,
}

/// A router, a rewriting rule or a rule of an ACL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Statement {
    pub(crate) line: u32,
    /// It has `open=#true`, which lets strangers choose.
    pub(crate) is_open: bool,
}

/// A name that a stranger has chosen, and the statement that has let them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub(crate) chosen: Chosen,
    pub(crate) name: String,
    pub(crate) line: u32,
    /// The line of the rule that has accepted or made a [`Chosen::Recipient`].
    pub(crate) accepted_by: Option<u32>,
}

impl Statement {
    /// Blames this statement for a name, unless it is meant to be open.
    pub(crate) fn violation(self, chosen: Chosen, name: &str) -> Option<Violation> {
        let name = name.chars().take(limits::DOMAIN_TEXT_SHOWN).collect();
        (!self.is_open).then_some(Violation { chosen, name, line: self.line, accepted_by: None })
    }
}

impl Violation {
    pub(crate) fn accepted_by(self, accepted_by: Option<u32>) -> Self {
        Self { accepted_by, ..self }
    }

    /// Describes the statement for a refusal. Refusals are counted by that text, so it lacks the name.
    pub(crate) fn place(&self) -> Place {
        Place { line: self.line, text: format!("it {}", self.finding("")).into() }
    }

    /// Says what the statement does, and how to correct it. `name` follows the noun.
    fn finding(&self, name: &str) -> String {
        let (noun, remedy) = self.chosen.noun_and_remedy();
        let rule =
            self.accepted_by.map(|it| format!(", which has passed the rule at {POLICY}:{it}"));
        format!(
            "lets a stranger choose {noun}{name}{}; {remedy}, or add open=#true to the statement if \
             it is meant to be open",
            rule.unwrap_or_default()
        )
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{POLICY}:{} {}", self.line, self.finding(&format!(" {:?}", self.name)))
    }
}

impl Chosen {
    const fn noun_and_remedy(self) -> (&'static str, &'static str) {
        match self {
            Self::Domain => {
                ("the domain", "end it with a domain of yours, or list the possible domains")
            }
            Self::Host => ("the host or port", "write out its domain or network, and its port"),
            Self::Transport => ("the transport", "write out its name"),
            Self::Program => (
                "the program",
                "give these programs their own directory, or take only listed names",
            ),
            Self::ErrorsTo => ("the domain of errors-to", "end it with a domain of yours"),
            Self::Route => ("a route in the local part", "refuse %, ! and @ in local parts"),
            Self::Recipient => ("the unlisted domain", "list the domains that you relay for"),
        }
    }
}

/// The state of the guard in a running configuration.
#[derive(Debug, Default)]
pub(crate) struct GuardState {
    is_off: AtomicBool,
    /// The latest violation of each statement, by line.
    latest: Mutex<BTreeMap<u32, Violation>>,
}

impl GuardState {
    pub(crate) fn is_on(&self) -> bool {
        !self.is_off.load(Ordering::Relaxed)
    }

    pub(crate) fn switch(&self, is_on: bool) {
        self.is_off.store(!is_on, Ordering::Relaxed);
    }

    /// Returns the state for a configuration with other tables, which may have cured the violations.
    pub(super) fn without_violations(&self) -> Self {
        Self { is_off: AtomicBool::new(!self.is_on()), ..Self::default() }
    }

    pub(crate) fn record(&self, violation: &Violation) {
        self.latest.locked().insert(violation.line, violation.clone());
    }

    pub(crate) fn violations(&self) -> Vec<String> {
        self.latest.locked().values().map(ToString::to_string).collect()
    }
}

/// Says how much of an address the administrator has written. By default, a client has given it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Lineage {
    /// The length of the written start of its local part, without quotes.
    written_local_bytes: usize,
    is_domain_written: bool,
    /// A stranger has chosen its domain. That matters only if no later statement replaces it.
    pub(crate) violation: Option<Arc<Violation>>,
}

impl Lineage {
    pub(crate) const WRITTEN: Self =
        Self { written_local_bytes: usize::MAX, is_domain_written: true, violation: None };

    /// Returns the form in which the queue keeps this lineage.
    pub(crate) fn stored(&self, address: &str) -> JudgedRecipient {
        let violation = self.violation.as_deref();
        JudgedRecipient {
            address: address.to_owned(),
            written_local_bytes: self.written_local_bytes.try_into().unwrap_or(u32::MAX),
            is_domain_written: self.is_domain_written,
            chosen_domain: violation.map(|it| it.name.clone()).unwrap_or_default(),
            line: violation.map_or(0, |it| it.line),
            ..JudgedRecipient::default()
        }
    }

    /// Reverses [`Self::stored`]. The statement may have gone by now, so a violation becomes one that
    /// the operator can cure by listing its domain, or by opening the router that delivers.
    pub(crate) fn of_stored(stored: &JudgedRecipient, definitions: &Definitions) -> Self {
        let domain = &stored.chosen_domain;
        let is_violation = !domain.is_empty() && definitions.relayed(&canonical(domain)).is_none();
        let violation = is_violation.then(|| Violation {
            chosen: Chosen::Recipient,
            name: domain.clone(),
            line: stored.line,
            accepted_by: Some(stored.line),
        });
        Self {
            written_local_bytes: stored.written_local_bytes as usize,
            is_domain_written: stored.is_domain_written,
            violation: violation.map(Arc::new),
        }
    }

    /// Whether the administrator has written all of an address with this local part.
    pub(crate) fn is_written(&self, local: &str) -> bool {
        self.is_domain_written
            && self.written_local_bytes >= local.len()
            && self.violation.is_none()
    }
}

/// The texts that conditions have found in lists and tables.
#[derive(Clone, Debug, Default)]
pub(crate) struct Evidence<'a> {
    /// The recipient's local part, with or without its affixes, if it is listed.
    pub(crate) local_parts: Vec<String>,
    /// The keys that the statement itself has found.
    pub(crate) keys: Vec<String>,
    /// The lists with which the statement tests domains and senders.
    pub(crate) lists: Vec<&'a List>,
    /// The sender's domain, if some rule names it but others may send too. A stranger can forge such a
    /// sender, so this must not let them choose a mailbox there.
    pub(crate) named_sender: Option<String>,
}

impl Evidence<'_> {
    pub(crate) fn of_stored(judged: &[JudgedRecipient]) -> Self {
        let local_parts = judged.iter().flat_map(|it| &it.listed).cloned().collect();
        Self { local_parts, ..Self::default() }
    }

    /// Adds the entries that a statement has found for an address with this local part.
    pub(crate) fn add_findings(&mut self, listing: &Listing, local: &str, of: &Definitions) {
        self.local_parts.extend(listing.local_parts());
        for (table, key) in listing.hits() {
            // The local part can also select a table, as in `lists/{local_part}/members`.
            if key.is_empty() && table.split('/').skip(1).any(|name| name == local) {
                self.local_parts.push(local.to_owned());
            }
            let Some(entry) = of.tables.lookup(&table, &key) else { continue };
            let is_spelled_out = !entry.is_pattern()
                || of
                    .tables
                    .expressions_of(&table, &entry)
                    .iter()
                    .any(|it| it.spellings().has(0, &key));
            if !is_spelled_out {
                continue;
            }
            if AddrSpec::new(&key).parts_or("").0.eq_ignore_ascii_case(local) {
                self.local_parts.push(local.to_owned());
            }
            self.keys.push(key);
        }
        self.keys.extend(listing.keys());
    }
}

/// Judges the names that one statement makes from one address.
#[derive(Clone, Copy)]
pub(crate) struct Judge<'a> {
    pub(crate) definitions: &'a Definitions,
    pub(crate) statement: Statement,
    /// The local part of the address, in lower case and without quotes.
    pub(crate) local: &'a str,
    /// Its canonical domain. Empty if that has not been accepted.
    pub(crate) domain: &'a str,
    pub(crate) lineage: &'a Lineage,
    pub(crate) evidence: &'a Evidence<'a>,
}

impl Judge<'_> {
    /// Returns the violation if a stranger has chosen a name.
    pub(crate) fn violation(&self, chosen: Chosen, name: &OpenName) -> Option<Violation> {
        let span = name.filled.span();
        let mut free = span.values().filter(|value| self.is_free(*value));
        let first_free = free.next()?;
        let last_free = free.last().unwrap_or(first_free);
        if chosen == Chosen::Program && !leads_to_system(&span.shown()[..first_free.start]) {
            return None;
        }
        if matches!(chosen, Chosen::Domain | Chosen::Host | Chosen::ErrorsTo) {
            let (start, end) = span
                .shown()
                .split_at(last_free.start + last_free.text.len() - self.registered_end(last_free));
            let is_free = |run: &Run<'_>| self.is_free(*run) || run.text.bytes().all(|b| b == b'.');
            let is_whole = span.runs().filter(|run| !run.is(Role::Quoting)).all(|it| is_free(&it));
            if self.naming(&name.text()).is_some()
                || !is_whole && is_confined(start, end, first_free, last_free)
            {
                return None;
            }
        }
        self.statement.violation(chosen, &name.text())
    }

    /// Returns the lineage of an address that the statement makes. With `keeps_domain`, an address
    /// without a domain gets that of the old one.
    pub(crate) fn lineage_of(&self, new: &NewAddress, keeps_domain: bool) -> Lineage {
        let is_same_domain = match &new.domain {
            Some(domain) => !new.open_names.is_empty() && canonical(domain) == self.domain,
            None => keeps_domain,
        };
        let is_derived = is_same_domain || new.carries_route || !new.open_names.is_empty();
        let inherited = self.lineage.violation.clone().filter(|_| is_derived);
        let is_local_written = match new.local_source {
            LocalSource::Written => true,
            LocalSource::Recipient => self.is_known_local(self.local),
            LocalSource::Client => false,
        };
        let own = || {
            let named_sender = self
                .evidence
                .named_sender
                .clone()
                .filter(|_| is_local_written && new.suffix_bytes == 0);
            let judge =
                Judge { evidence: &Evidence { named_sender, ..self.evidence.clone() }, ..*self };
            new.open_names.iter().find_map(|name| judge.violation(Chosen::Domain, name))
        };
        let own = || (!new.open_names.is_empty()).then(own).flatten();
        let local_bytes = unquoted(&new.local).len().saturating_sub(new.suffix_bytes);
        Lineage {
            written_local_bytes: if is_local_written { local_bytes } else { 0 },
            is_domain_written: if is_same_domain {
                self.lineage.is_domain_written
            } else {
                new.open_names.is_empty()
            },
            violation: inherited.or_else(|| own().map(Arc::new)),
        }
    }

    /// Whether the administrator has written or listed this local part, or this piece of it.
    pub(crate) fn is_known_local(&self, text: &str) -> bool {
        let bytes = self.lineage.written_local_bytes.min(self.local.len());
        let listed = self.evidence.local_parts.iter().map(String::as_str);
        let mut known = listed.chain(self.local.get(..bytes).filter(|it| !it.is_empty()));
        known.any(|it| it.eq_ignore_ascii_case(self.local) || it.eq_ignore_ascii_case(text))
    }

    /// Whether a run of a name is a value that a stranger can change at will.
    fn is_free(&self, run: Run<'_>) -> bool {
        let Some(origin) = run.origin.filter(|it| !it.is_spelled_out) else { return false };
        let is_fixed = match origin.role {
            _ if run.text.is_empty() => true,
            Role::Quoting | Role::Delimiter => true,
            Role::Domain => {
                origin.is_recipient && self.is_fixed_part_of_domain(run)
                    || self.naming(run.text).is_some()
            }
            Role::Local if origin.is_recipient => self.is_known_local(run.text),
            _ => false,
        };
        !is_fixed && !self.is_found(run.text)
    }

    /// Whether the statement has found a text as a key, or as one half of an address.
    fn is_found(&self, text: &str) -> bool {
        self.evidence.keys.iter().chain(&self.evidence.named_sender).any(|key| {
            let (local, domain) = AddrSpec::new(key).parts_or(key);
            local.eq_ignore_ascii_case(text) || domain.eq_ignore_ascii_case(text)
        })
    }

    /// Whether a piece of the address's domain is fixed. If a wildcard such as `*.corp.example` has
    /// admitted the domain, the labels before `corp.example` are a stranger's choice.
    fn is_fixed_part_of_domain(&self, run: Run<'_>) -> bool {
        let piece = &*canonical(run.text);
        self.domain.contains(piece)
            && (self.lineage.is_domain_written
                || piece.ends_with(self.registered_name())
                || self.registered_end(run) == run.text.len()
                || self.naming(self.domain) == Some(Naming::Exact))
    }

    /// Returns the part of the address's domain that its owner has registered.
    fn registered_name(&self) -> &str {
        let domain = self.domain;
        let last_labels = || domain.rsplitn(3, '.').nth(2).map_or(0, |start| start.len() + 1);
        &domain
            [registered_name_len(domain).map_or_else(last_labels, |bytes| domain.len() - bytes)..]
    }

    /// Returns how many bytes at the end of a run come from the registered name, or the dot before it.
    fn registered_end(&self, run: Run<'_>) -> usize {
        let Some(origin) = run.origin.filter(|it| it.is_recipient && it.role == Role::Domain)
        else {
            return 0;
        };
        let name = format!(".{}", self.registered_name());
        let name = &name.as_bytes()[..name.len().saturating_sub(origin.bytes_after.into())];
        let bytes = name.len().min(run.text.len());
        let end = &run.text.as_bytes()[run.text.len() - bytes..];
        if end.eq_ignore_ascii_case(&name[name.len() - bytes..]) { bytes } else { 0 }
    }

    /// Says whether the policy, or a condition of the statement, spells out a domain.
    fn naming(&self, name: &str) -> Option<Naming> {
        let domain = canonical(name);
        let of_statement = self.evidence.lists.iter();
        let of_statement =
            of_statement.filter_map(|list| self.definitions.naming_in(list, &domain));
        let as_key = self.is_found(&domain).then_some(Naming::Exact);
        of_statement.chain(as_key).chain(self.definitions.relayed(&domain)).max()
    }
}

/// Whether a name stays within the site, whatever a stranger makes of `start`. That ends with the
/// value `last_free`, and only fixed text follows in `end`.
fn is_confined(start: &str, end: &str, first_free: Run<'_>, last_free: Run<'_>) -> bool {
    let is_number = last_free.text.bytes().all(|byte| byte.is_ascii_digit());
    let name = [start, end].concat();
    if let Ok(address) = name.parse::<IpAddr>() {
        // A number in a written network, as in `192.0.2.$1`, `198.18.$1.25` or `10.$1.0.25`.
        let has_two_octets = name[..first_free.start].matches('.').count() >= 2;
        return is_number
            && (end.is_empty() || has_two_octets || last_free.start > 0 && is_private(address));
    }
    // Whoever picks the last label can pick any domain, but a name like `store-$1` has none.
    if end.is_empty() {
        return !name.contains(['.', '[']) || is_number;
    }
    !can_be_registered(start, end)
}

/// Whether a path that begins with this text can be any program of the system. Other directories,
/// such as `/opt/queues/`, contain only what the administrator has put there.
fn leads_to_system(start: &str) -> bool {
    let is_roundabout = ["//", "/./", "/../"].iter().any(|it| start.contains(it));
    is_roundabout || SYSTEM_PROGRAMS.iter().any(|directory| directory.starts_with(start))
}
