//! Routers and transports as `policy.kdl` defines them.
//!
//! A router applies its [`Action`] to an address that meets all its [`Precondition`]s. It can also
//! leave the address to later routers, in two ways: by *declining*, which ends routing if `no_more`
//! is set, or by *passing*, which continues at `pass_router`. Routers and transports are referred
//! to by their indexes in [`Routing`].
//!
//! Routers also run for a verification, for example before a rule accepts a recipient. Nothing is
//! delivered then.
//!
//! A redirection replaces an address by new ones, its *targets*, which are routed in turn. If `a`
//! leads to `b` and `b` to `c`, then `b` is the *parent* of `c`, and both are its *ancestors*.

use std::{sync::OnceLock, time::Duration};

use super::{
    destination::{ClientOptions, Protocol, Tls},
    manual_route::ManualRoute,
    redirect::Redirection,
};
use crate::{
    language::{
        definitions::Definitions,
        diagnostic::Place,
        guard::Statement,
        list::List,
        mapping::Mapping,
        slots::{Argument, Misfit, NewAddress, Operand, ProgramPath, TableName, Wording},
        template::Template,
    },
    rewrite::{Rewrites, Rewriting, RuleSet},
    tables::Search,
};

/// The routers of a policy and the definitions that they use.
#[derive(Clone, Copy, Debug)]
pub struct Routes<'a> {
    pub(crate) routing: &'a Routing,
    pub(crate) rewrites: &'a Rewrites,
    pub(crate) definitions: &'a Definitions,
}

impl<'a> Routes<'a> {
    /// Returns the names of the `pipe` transports.
    pub fn pipes(self) -> impl Iterator<Item = &'a str> {
        let pipes = self.routing.transports.iter().filter(|transport| transport.command.is_some());
        pipes.map(|transport| transport.name.as_str())
    }

    /// Returns `(transport, user, node)` for each `pipe` transport that names a user. The node is
    /// the option `via`, and `None` means that the delivering node runs the program.
    pub fn pipe_users(self) -> impl Iterator<Item = (&'a str, &'a str, Option<&'a str>)> {
        self.routing.transports.iter().filter_map(|transport| {
            let command = transport.command.as_ref()?;
            Some((transport.name.as_str(), command.user.as_deref()?, command.via.as_deref()))
        })
    }

    /// Rewrites the address of a recipient before routing. Returns `None` if it does not change.
    pub(crate) fn rewrite(&self, address: &str) -> Result<Option<Rewriting>, Misfit> {
        self.rewrites.apply_to_recipient(&RuleSet::default(), self.definitions, address)
    }

    /// Whether a `dnslookup` router tries this suffix on domains that do not exist (`widen`).
    pub fn widens_by(&self, suffix: &str) -> bool {
        self.routing.routers.iter().any(|router| {
            matches!(&router.action, Action::Dns(dns) if dns.widen.iter().any(|it| it == suffix))
        })
    }
}

/// The routers in the order of the policy, and the transports that they use.
#[derive(Debug, Default)]
pub(crate) struct Routing {
    pub(crate) routers: Vec<Router>,
    pub(crate) transports: Vec<Transport>,
}

impl Routing {
    /// Returns routing in which every address passes a verification.
    pub(crate) fn accepting_all() -> Self {
        let action = Action::Accept { transport: None };
        let routers = vec![Router::new(String::new(), Place::default(), action)];
        Self { routers, transports: Vec::new() }
    }
}

/// One router.
#[derive(Debug)]
pub(crate) struct Router {
    pub(crate) place: Place,
    pub(crate) name: String,
    /// Each condition with its text in the policy.
    pub(crate) conditions: Vec<(Precondition, Box<str>)>,
    /// Whether its first condition always has the same result as that of the previous router.
    pub(super) repeats_domains: OnceLock<bool>,
    pub(crate) affix: Option<Affix>,
    /// Ask this router only in verifications.
    pub(crate) verify_only: bool,
    /// Do not ask this router in verifications.
    pub(crate) no_verify: bool,
    /// If this router declines, ask no other.
    pub(crate) no_more: bool,
    /// Work on a copy: the address itself goes on to the next router.
    pub(crate) unseen: bool,
    /// The sender must not learn about the copies of this router.
    pub(crate) is_blind: bool,
    /// This router's blind copies are journal copies, whose header names the original envelope.
    pub(crate) names_envelope: bool,
    /// In a verification, also find out whether the new addresses or the hosts exist.
    pub(crate) verifies_targets: bool,
    /// Whether this router may handle its own results. If this is false and the router has
    /// redirected `a` to `b`, it is skipped for `b` and for every address that `b` leads to.
    pub(crate) repeat_use: bool,
    /// New addresses without a domain get that of the old address, instead of `qualify_domain`.
    pub(crate) keeps_domain: bool,
    /// A stranger may choose the domains, hosts and programs to which this router leads.
    pub(crate) is_open: bool,
    /// An earlier router that is skipped for the targets that meet this router's `domains`
    /// condition.
    ///
    /// This imitates Postfix, where a local target of `alias_maps` is not looked up in the virtual
    /// aliases again.
    pub(crate) targets_skip: Option<usize>,
    /// The router to ask if this one passes. The default is the next one.
    pub(crate) pass_router: Option<usize>,
    /// Pass instead of deferring if the DNS does not answer.
    pub(crate) pass_on_timeout: bool,
    /// The result if the best host is this machine.
    pub(crate) own_host: OwnHost,
    /// Envelope sender for the addresses that this router handles.
    pub(crate) errors_to: Option<Template<NewAddress>>,
    /// Reason of the failure if no router takes the address and this was the last one considered.
    pub(crate) cannot_route: Option<Template<Wording>>,
    /// It leads to the managers or moderators of a list.
    pub(crate) is_for_list_people: bool,
    pub(crate) action: Action,
}

impl Router {
    /// Creates a router without conditions, whose options have their defaults.
    pub(crate) const fn new(name: String, place: Place, action: Action) -> Self {
        Self {
            place,
            name,
            conditions: Vec::new(),
            affix: None,
            verify_only: false,
            no_verify: false,
            no_more: false,
            unseen: false,
            is_blind: false,
            names_envelope: false,
            verifies_targets: true,
            repeat_use: true,
            keeps_domain: false,
            is_open: false,
            repeats_domains: OnceLock::new(),
            targets_skip: None,
            pass_router: None,
            pass_on_timeout: false,
            own_host: OwnHost::Defer,
            errors_to: None,
            cannot_route: None,
            is_for_list_people: false,
            action,
        }
    }

    /// Whether this is a `one-time` router whose addresses may contain a client's text.
    pub(super) fn may_record_client_text(&self) -> bool {
        let Action::Redirect { to, one_time: true, keeps_suffix, .. } = &self.action else {
            return false;
        };
        *keeps_suffix || matches!(to, To::Text(text) if text.literal().is_none())
    }

    pub(super) const fn statement(&self) -> Statement {
        Statement { line: self.place.line, is_open: self.is_open }
    }

    /// Whether this router leads to a server that returns the mail.
    pub(crate) fn is_content_filter(&self) -> bool {
        self.conditions.iter().any(|(test, _)| matches!(test, Precondition::AwaitsFilter))
    }

    /// Whether this is a redirection whose result is recorded with the message.
    pub(crate) fn expands_once(&self) -> bool {
        matches!(self.action, Action::Redirect { one_time: true, .. })
    }
}

/// A condition that must hold for a router to be asked.
#[derive(Debug)]
pub(crate) enum Precondition {
    Domains(List),
    LocalParts(List),
    Senders(List),
    /// Whether the message came through one of these personalities.
    Personality {
        negated: bool,
        names: Vec<String>,
    },
    /// Whether the message has one of these labels.
    Label {
        negated: bool,
        names: Vec<String>,
    },
    /// Whether a mailing list has approved the message for its members (true) or not (false).
    /// Without this condition, a sender could bypass moderation by writing directly to an address
    /// such as `staff-outgoing`.
    ListApproved(bool),
    /// Whether the message is spam (true) or not (false).
    Spam(bool),
    /// Whether the message belongs to a sample of one in this many messages. The answer for a
    /// message never changes.
    Fraction(u64),
    /// Whether all table entries that the text refers to exist, and the result is not `0`, `no` or
    /// `false`. An empty result counts as true, because the entry exists.
    Lookup {
        negated: bool,
        text: Template,
    },
    /// Whether the list table exists.
    HasTable {
        negated: bool,
        name: Template<TableName>,
    },
    /// Whether the list table has lines.
    HasLines {
        negated: bool,
        name: Template<TableName>,
    },
    /// Whether the address was redirected directly from the address that the template yields.
    FromParent(Template<NewAddress>),
    /// Whether this is an original recipient, and not the result of a redirection, of a message
    /// that we have not generated ourselves.
    Original,
    /// Whether the recipient of a queued message has yet to pass a content filter.
    AwaitsFilter,
    /// Whether the address is one at which reports about the mail of applications arrive.
    TakesReports,
}

/// The prefixes and suffixes that a router removes from local parts. The first matching one of each
/// counts.
#[derive(Debug)]
pub(crate) struct Affix {
    pub(crate) prefixes: Vec<Prefix>,
    pub(crate) suffixes: Vec<Suffix>,
    /// Also take addresses without a prefix or suffix.
    pub(crate) optional: bool,
}

/// A pattern for the start of a local part.
#[derive(Debug)]
pub(crate) enum Prefix {
    /// A fixed text, such as `owner-`.
    Exact(String),
    /// Everything up to the last occurrence of a text. `*-` in the policy.
    UpTo(String),
}

/// A pattern for the end of a local part.
#[derive(Debug)]
pub(crate) enum Suffix {
    /// A fixed text, such as `-request`.
    Exact(String),
    /// Everything from the first occurrence of a text. `+*` in the policy.
    From(String),
    /// Everything from the first of these characters, which are those of `recipient_delimiter`.
    Delimited(String),
}

impl Prefix {
    pub(crate) fn parse(pattern: &str) -> Self {
        match pattern.strip_prefix('*') {
            Some(end) => Self::UpTo(end.to_owned()),
            None => Self::Exact(pattern.to_owned()),
        }
    }
}

impl Suffix {
    pub(crate) fn parse(pattern: &str) -> Self {
        match pattern.strip_suffix('*') {
            Some(start) => Self::From(start.to_owned()),
            None => Self::Exact(pattern.to_owned()),
        }
    }
}

/// The action of a router.
#[derive(Debug)]
pub(crate) enum Action {
    /// Replaces the address by others.
    Redirect {
        to: To,
        /// Allow `:fail: text` in the data.
        allow_fail: bool,
        /// Break loops between aliases. If `a` redirects to `b` and `b` back to `a`, the second
        /// redirection yields `b` instead, so that a later router can deliver to that mailbox.
        check_ancestor: bool,
        /// Record the new addresses with the message, instead of looking them up at each attempt.
        /// If a list changes between attempts, no member then misses the message or gets it twice.
        one_time: bool,
        /// New addresses in the user domains get the suffix that the router has removed.
        keeps_suffix: bool,
    },
    /// Delivers to the hosts that `route` names.
    Manual {
        route: Template<ManualRoute>,
        transport: usize,
        /// Try the hosts in random order.
        randomize: bool,
        not_found: NotFound,
        /// Hosts that must not receive mail.
        ignore_hosts: List,
        /// The recipients of a message that have the same route share one search for hosts.
        same_domain_copy: bool,
    },
    /// Delivers to the mail servers that the DNS gives for the domain.
    Dns(DnsLookup),
    /// Replaces the address by its entry in Postfix-style alias tables.
    Aliases(Mapping),
    /// Chooses the transport and the hosts as Postfix's transport(5) does.
    NextHop(Box<NextHop>),
    Discard,
    /// Follows the forwarding that a user has chosen.
    Forwarding,
    /// Uses the hosts or the program of the transport. Only a router with `verify-only` may have no
    /// transport.
    Accept {
        transport: Option<usize>,
    },
    Fail {
        message: Template<Wording>,
    },
}

/// The source of a redirect router's new addresses.
#[derive(Debug)]
pub(crate) enum To {
    /// Addresses separated by commas.
    Text(Template<Redirection>),
    /// The name of a list table.
    Lines(Template<TableName>),
}

/// The result for an address if a host of its route does not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NotFound {
    Defer,
    Fail,
    Decline,
    Pass,
    /// Omit the host.
    Ignore,
}

/// The result for an address if its best host is this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OwnHost {
    Defer,
    Fail,
    Pass,
}

/// Options of `dnslookup`.
#[derive(Debug)]
pub(crate) struct DnsLookup {
    /// Domains that must have an MX record.
    pub(crate) mx_domains: List,
    /// Suffixes to try, in order, for a domain that does not exist.
    pub(crate) widen: Vec<String>,
    /// Hosts that must not receive mail.
    pub(crate) ignore_hosts: List,
    /// The recipients of a message that have the same domain share one search for hosts.
    pub(crate) same_domain_copy: bool,
    pub(crate) transport: usize,
}

/// Options of `nexthop`.
///
/// Four of them can override the default route. From the highest precedence to the lowest, they are
/// `routes`, `sender_transports`, `sender_relayhosts` and `relayhost`. The two in the middle are
/// searched for the envelope sender.
#[derive(Debug)]
pub(crate) struct NextHop {
    /// The transport for addresses for which no table names one, and the options for finding hosts.
    pub(crate) defaults: DnsLookup,
    /// The option `tables`, which maps recipients to `TRANSPORT:NEXTHOP`.
    pub(crate) routes: Option<Search>,
    pub(crate) relayhost: Option<String>,
    pub(crate) sender_relayhosts: Option<Search>,
    pub(crate) sender_transports: Option<Search>,
    /// The option `tls-tables`, which maps next hops to TLS levels.
    pub(crate) tls_levels: Option<Search>,
    pub(crate) not_found: NotFound,
    /// Decline unless a table names a transport.
    pub(crate) tables_only: bool,
}

/// A transport of the policy.
#[derive(Debug)]
pub(crate) struct Transport {
    pub(crate) name: String,
    pub(crate) protocol: Protocol,
    pub(crate) port: u16,
    pub(crate) strip_nul: bool,
    pub(crate) tls: Tls,
    pub(crate) client: ClientOptions,
    /// Try hosts of manual routes in random order.
    pub(crate) randomize: bool,
    /// Hosts for `accept` routers.
    pub(crate) hosts: Option<ManualRoute>,
    /// The command of a `pipe` transport.
    pub(crate) command: Option<Command>,
}

impl Transport {
    /// Creates a transport with the default options.
    pub(crate) fn new(name: &str, protocol: Protocol, port: u16) -> Self {
        Self {
            name: name.to_owned(),
            protocol,
            port,
            strip_nul: false,
            tls: Tls::default(),
            client: ClientOptions::default(),
            randomize: false,
            hosts: None,
            command: None,
        }
    }
}

/// The command of a `pipe` transport.
#[derive(Debug)]
pub(crate) struct Command {
    pub(crate) program: Template<ProgramPath>,
    /// The arguments up to and including `--`. A placeholder must not supply their leading hyphen,
    /// or a client could pass an option to the program through an address such as `-x@a.example`.
    pub(crate) arguments: Vec<Template<Argument>>,
    /// The arguments after `--`. The program does not take these for options, so that restriction
    /// does not apply.
    pub(crate) operands: Vec<Template<Operand>>,
    /// The user that runs the program, as `USER` or `UID:GID`.
    pub(crate) user: Option<String>,
    /// The node that runs the program. The default is the one that delivers.
    pub(crate) via: Option<String>,
    pub(crate) timeout: Duration,
    /// Maximum number of output bytes that are kept.
    pub(crate) max_output: u64,
    /// If the program fails, include its output in the bounce.
    pub(crate) return_fail_output: bool,
    /// Exit codes of temporary failures.
    pub(crate) temp_errors: Vec<i32>,
    /// Text that the program gets before the message. `suffix` follows the message.
    pub(crate) prefix: String,
    pub(crate) suffix: String,
}
