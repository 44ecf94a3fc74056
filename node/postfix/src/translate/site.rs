//! The state of a translation.

use std::collections::{BTreeMap, BTreeSet};

use super::output::{EntryId, Kind, Output, block};
use crate::{
    choices::Choices,
    read::{master::Service, parameters::Parameters, source::Tree},
    report::{Origin, Report},
};

/// The start of the reply to mail that depends on something that was not translated.
pub(super) const UNFINISHED: &str = "4.3.5 The configuration of this server is not complete";

/// The lessons from the checks of earlier translations.
#[derive(Debug, Default)]
pub(crate) struct Corrections {
    /// The errors of table entries, one for each time that the entry was refused.
    pub(crate) refused: BTreeMap<EntryId, Vec<String>>,
    pub(crate) relaying: Relaying,
}

/// The measure against an open relay, with an example of the mail that it accepted.
#[derive(Debug, Default)]
pub(crate) enum Relaying {
    #[default]
    AsConfigured,
    /// The usual relay restrictions come before those of the configuration.
    Guarded(String),
    /// That did not help, so all mail is deferred.
    Stopped(String),
}

/// The purpose of a table, which determines how its lines are translated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    /// Only the keys count.
    Members,
    /// Only the keys count, and they are clients.
    Hosts,
    /// The values stay as they are.
    Plain,
    VirtualAliases,
    LocalAliases,
    Access,
    /// The access list of postscreen, and whether its refusals are enforced.
    Postscreen(bool),
    HeaderChecks,
    Transports,
    /// Says `no` where an entry of a transport table leaves the choice to the address class.
    Overrides,
    TlsPolicy,
}

/// Names of the lists with the domains of each address class. An empty class has none.
#[derive(Debug, Default)]
pub(super) struct Classes {
    pub(super) local: Option<String>,
    pub(super) virtual_alias: Option<String>,
    pub(super) virtual_mailbox: Option<String>,
    pub(super) relay: Option<String>,
    /// The domains of all classes.
    pub(super) all: Option<String>,
}

pub(super) struct Site<'a> {
    /// The parameters without the overrides of any service.
    pub(super) main: Parameters<'a>,
    pub(super) services: &'a [Service],
    pub(super) has_master_cf: bool,
    pub(super) directory: &'a Tree<'a>,
    pub(super) choices: Choices<'a>,
    pub(super) corrections: &'a Corrections,
    pub(super) report: &'a Report,
    pub(super) out: Output,
    pub(super) classes: Classes,
    pub(super) myorigin: String,
    pub(super) mydestination: Vec<String>,
    /// Names of the transports that are defined, by their names in `master.cf`.
    pub(super) transports: BTreeMap<String, String>,
    /// Names of the tables that are translated, by `type:name` and role.
    pub(super) tables: BTreeMap<(String, Role), String>,
    /// Names of the ACLs of restriction classes. `None` while the class is being translated.
    pub(super) restriction_classes: BTreeMap<String, Option<String>>,
    /// Whether any restriction so far asks a policy service.
    pub(super) has_policy_service: bool,
    /// The tables that rewrite recipients, separated by spaces.
    pub(super) canonical_recipients: String,
    /// Local parts that aliases lead to, with a line that names each.
    pub(super) local_targets: BTreeMap<String, Origin>,
    /// Local parts that have an alias, other than one to themselves.
    pub(super) alias_keys: BTreeSet<String>,
    /// The keys of `virtual_alias_maps`, and whether each leads to other addresses.
    pub(super) virtual_keys: BTreeMap<String, bool>,
    /// The reserved domains that aliases lead to.
    pub(super) reserved_domains: BTreeSet<&'static str>,
}

impl<'a> Site<'a> {
    pub(super) fn new(
        main: Parameters<'a>,
        services: &'a [Service],
        has_master_cf: bool,
        directory: &'a Tree<'a>,
        choices: Choices<'a>,
        corrections: &'a Corrections,
        report: &'a Report,
    ) -> Self {
        Self {
            main,
            services,
            has_master_cf,
            directory,
            choices,
            corrections,
            report,
            out: Output::default(),
            classes: Classes::default(),
            myorigin: String::new(),
            mydestination: Vec::new(),
            transports: BTreeMap::new(),
            tables: BTreeMap::new(),
            restriction_classes: BTreeMap::new(),
            has_policy_service: false,
            canonical_recipients: String::new(),
            local_targets: BTreeMap::new(),
            alias_keys: BTreeSet::new(),
            virtual_keys: BTreeMap::new(),
            reserved_domains: BTreeSet::new(),
        }
    }

    /// Defines an ACL, unless it exists already, and returns its name.
    pub(super) fn acl(&mut self, name: &str, comment: &str, rules: &[String]) -> String {
        self.out.define(Kind::Acl, name, comment, &block(rules))
    }

    /// Finds a service of `master.cf` that only Postfix itself can reach.
    pub(super) fn agent(&self, name: &str) -> Option<&'a Service> {
        self.services.iter().find(|service| service.name == name && service.kind == "unix")
    }
}

/// Names a parameter and its place, for a comment.
pub(super) fn cite(parameters: Parameters<'_>, name: &str) -> String {
    match parameters.origin(name) {
        Origin { line: 0, .. } => format!("{name} (default)"),
        origin => format!("{name} ({origin})"),
    }
}
