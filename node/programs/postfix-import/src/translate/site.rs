//! The state of a translation.
//!
//! An import runs in *rounds*. Each translates the configuration with a new [`Site`], and checks
//! the resulting policy. The faults that it finds become the [`Corrections`] for the next round.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    labels::Labels,
    output::{EntryId, Kind, Output, block},
};
use crate::{
    choices::Choices,
    read::{master::Service, parameters::Parameters, source::Tree, table::Table},
    report::{Origin, Report},
};

/// The start of the reply to mail that depends on something that was not translated.
pub(super) const UNFINISHED: &str = "4.3.5 The configuration of this server is not complete";

/// The faults that the checks of earlier rounds have found, and the next translation must avoid.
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
    /// The very wide networks of `mynetworks` are left out.
    Narrowed,
    /// The usual relay restrictions come before those of the configuration.
    Guarded(String),
    /// The policy was an open relay even with those restrictions, so all mail is deferred.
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
    /// An access table that is searched before `MAIL`.
    EarlyAccess,
    /// The access list of a postscreen that does not enforce its refusals.
    Unenforced,
    HeaderChecks,
    Transports,
    RelayHosts,
    TlsPolicy,
}

impl Role {
    pub(super) const fn has_only_keys(self) -> bool {
        matches!(self, Self::Members | Self::Hosts)
    }

    pub(super) const fn is_access(self) -> bool {
        matches!(self, Self::Access | Self::EarlyAccess)
    }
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

/// The configuration of Postfix, and all that has been translated of it. The other modules of
/// `translate` add the methods for their parameters.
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
    /// The tables of which only the keys count so far, by their paths in the policy. They are
    /// written last, because a later parameter may need their values.
    pub(super) unwritten: BTreeMap<String, (Table, Role)>,
    /// Names of the ACLs of restriction classes. `None` while the class is being translated.
    pub(super) restriction_classes: BTreeMap<String, Option<String>>,
    /// Whether any restriction so far asks a policy service.
    pub(super) has_policy_service: bool,
    /// Whether any restriction so far asks the next hop about an address.
    pub(super) has_callouts: bool,
    /// The rules for the stage `data` that take the place of each SPF service, by its variable.
    pub(super) spf_rules: BTreeMap<String, Vec<String>>,
    /// The options for the server that checks passwords.
    pub(super) login_server: Option<String>,
    /// The tables that rewrite recipients, separated by spaces.
    pub(super) canonical_recipients: String,
    /// Local parts that aliases lead to, with the kind of the alias and a line that names each.
    pub(super) local_targets: BTreeMap<(String, Role), Origin>,
    /// Local parts that have an alias of this kind, other than one to themselves.
    pub(super) alias_keys: BTreeSet<(String, Role)>,
    /// The reserved domains that aliases lead to.
    pub(super) reserved_domains: BTreeSet<&'static str>,
    pub(super) labels: Labels,
    /// The index of the first router for something that `FILTER` overrides.
    pub(super) label_routers_at: usize,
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
            has_callouts: false,
            spf_rules: BTreeMap::new(),
            login_server: None,
            unwritten: BTreeMap::new(),
            canonical_recipients: String::new(),
            local_targets: BTreeMap::new(),
            alias_keys: BTreeSet::new(),
            reserved_domains: BTreeSet::new(),
            labels: Labels::default(),
            label_routers_at: 0,
        }
    }

    /// Defines an ACL, unless it exists already, and returns its name.
    pub(super) fn define_acl(&mut self, name: &str, comment: &str, rules: &[String]) -> String {
        self.out.define(Kind::Acl, name, comment, &block(rules))
    }

    /// Returns the parameters of each SMTP server.
    pub(super) fn smtp_servers(&self) -> Vec<Parameters<'a>> {
        let services: &'a [Service] = self.services;
        let servers = services.iter().filter(|service| service.program == "smtpd");
        servers.map(|service| self.main.with(&service.overrides)).collect()
    }

    /// Returns the parameters of the service that takes the mail of local programs.
    pub(super) fn pickup(&self) -> Parameters<'a> {
        let services: &'a [Service] = self.services;
        let pickup = services.iter().find(|service| service.program == "pickup");
        pickup.map_or(self.main, |service| self.main.with(&service.overrides))
    }

    /// Whether any local alias has an owner, who gets its bounces.
    pub(super) fn has_alias_owners(&self) -> bool {
        let mut keys = self.alias_keys.iter();
        keys.any(|(key, role)| *role == Role::LocalAliases && key.starts_with("owner-"))
    }

    /// Finds a `unix` service of `master.cf`, such as a delivery agent.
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
