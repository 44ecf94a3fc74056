//! Compiles the blocks `routers` and `transports` of `policy.kdl` into [`Routing`].
//!
//! Transports are compiled first, because routers refer to them by index. The options of each
//! router are collected in [`RouterOptions`], from which its [`Action`] is built. References
//! between routers are resolved last, when all names are known.
//!
//! The kinds of routers that stand for Postfix's tables, such as `aliases` and `nexthop`, are
//! called *tabled*. Their own options are set aside, and [`tabled`] builds their actions.
//!
//! Errors are collected in the [`Compiler`] instead of being returned, so that one run can report
//! many of them. A function may therefore return an incomplete router or transport after reporting
//! an error.

mod affixes;
mod applications;
pub(crate) mod changes;
mod client;
mod command;
mod lists;
mod table_sets;
mod tabled;

use std::{collections::HashMap, ops::Range};

use kdl::{KdlDocument, KdlNode};
use miette::SourceSpan;
use ppsw_mail::canonical;

use self::{
    affixes::{affixes, suffixes},
    table_sets::TableSets,
};
use super::{
    destination::{Protocol, Tls},
    manual_route::ManualRoute,
    router::{
        Action, Affix, DnsLookup, NotFound, OwnHost, Precondition, Prefix, Router, Routing, Suffix,
        To, Transport,
    },
};
use crate::language::{
    compiler::{Compiler, negation},
    label,
    list::{Kind as ListKind, List},
    slots::{Meaning, Wording},
    source::{Setting, flag, number, place, text},
    template::{Scope, Template},
    text_syntax,
};

/// Maximum for `fraction`: no useful sample is smaller than one message in a million.
const FRACTION_MAX: u64 = 1_000_000;

const KINDS: [&str; 7] =
    ["redirect", "manualroute", "dnslookup", "accept", "fail", LISTS, applications::WORD];

/// The statement that expands to the routers for mailing lists (see [`lists`]).
const LISTS: &str = "lists";

/// The options that every kind of router has.
const COMMON_OPTIONS: [&str; 29] = [
    "domains",
    "local-parts",
    "senders",
    "personality",
    "label",
    "list-approved",
    "spam",
    "content-filter",
    "fraction",
    "local-part-prefix",
    "local-part-suffix",
    "affix-optional",
    "verify-only",
    "no-verify",
    "no-more",
    "unseen",
    "repeat-use",
    "pass-router",
    "lookup",
    "has-table",
    "has-lines",
    "from-parent",
    "errors-to",
    "cannot-route-message",
    "transport",
    "message",
    "self",
    "pass-on-timeout",
    "open",
];
/// The further options of `redirect` routers.
const REDIRECT_OPTIONS: [&str; 8] = [
    "to",
    "to-lines",
    "allow-fail",
    "check-ancestor",
    "one-time",
    "keep-suffix",
    "keep-domain",
    "targets-skip",
];
/// The further options of `manualroute` routers.
const MANUAL_OPTIONS: [&str; 5] =
    ["route", "randomize", "host-find-failed", "ignore-hosts", "same-domain-copy"];
/// The further options of `dnslookup` routers.
const DNS_OPTIONS: [&str; 4] = ["mx-domains", "widen", "ignore-hosts", "same-domain-copy"];
/// The options of `smtp` and `lmtp` transports, besides those in [`client`] and [`changes`].
const TRANSPORT_OPTIONS: [&str; 5] = ["port", "strip-nul", "hosts", "randomize", "tls"];

/// All words of the blocks `routers` and `transports`.
#[cfg(test)]
pub(crate) fn words() -> impl Iterator<Item = &'static str> {
    let options = COMMON_OPTIONS
        .into_iter()
        .chain(REDIRECT_OPTIONS)
        .chain(MANUAL_OPTIONS)
        .chain(DNS_OPTIONS)
        .chain(TRANSPORT_OPTIONS)
        .chain(client::WORDS);
    kinds().chain(tabled::WORDS).chain(options).chain(command::WORDS)
}

/// Compiles the blocks `routers` and `transports`.
pub(crate) fn compile(
    routers: Option<&KdlNode>,
    transports: Option<&KdlNode>,
    compiler: &mut Compiler<'_>,
) -> Routing {
    let mut routing = Routing::default();
    let transport_indexes = add_transports(transports, routers, &mut routing, compiler);

    let sets = TableSets::of(children(routers), compiler);
    let mut references = Vec::new();
    for statement in children(routers) {
        let span = statement.name().span();
        match statement.name().value() {
            LISTS => {
                let transport = transport_indexes.get(lists::TRANSPORT).copied();
                for router in lists::routers(statement, transport, compiler).unwrap_or_default() {
                    add_router(router, &mut routing, span, compiler);
                }
            }
            applications::WORD => {
                if let Some(router) = applications::router(statement, &mut routing, compiler) {
                    add_router(router, &mut routing, span, compiler);
                }
            }
            // This statement is no router, and `TableSets::of` has read it already.
            table_sets::WORD => {}
            _ => {
                let compiled = compile_router(
                    statement,
                    &transport_indexes,
                    &routing.transports,
                    &sets,
                    compiler,
                );
                let Some((router, router_references)) = compiled else { continue };
                references.push((routing.routers.len(), router_references));
                add_router(router, &mut routing, span, compiler);
            }
        }
    }

    for (index, router_references) in references {
        router_references.resolve(index, &mut routing.routers, compiler);
    }
    routing
}

/// Compiles the transports into `routing`, and returns their indexes by name.
fn add_transports(
    transports: Option<&KdlNode>,
    routers: Option<&KdlNode>,
    routing: &mut Routing,
    compiler: &mut Compiler<'_>,
) -> HashMap<String, usize> {
    let mut names = HashMap::new();
    for node in children(transports) {
        if let Some(transport) = compile_transport(node, compiler) {
            if names.insert(transport.name.clone(), routing.transports.len()).is_some() {
                let what = format!("transport {:?} is defined twice", transport.name);
                compiler.errors.at(node.name().span(), what);
            }
            routing.transports.push(transport);
        }
    }

    // A `lists` router implies a built-in transport to the list program.
    if children(routers).iter().any(|node| node.name().value() == LISTS) {
        if let Some(taken) = names.insert(lists::TRANSPORT.to_owned(), routing.transports.len()) {
            let what = format!(
                "a `lists` router needs this name: rename the transport {:?}",
                lists::TRANSPORT
            );
            let span = children(transports).get(taken).map(|node| node.name().span());
            compiler.errors.at(span.unwrap_or_else(|| SourceSpan::from(0)), what);
        }
        // This transport makes no connection, so its port 0 is never used.
        routing.transports.push(Transport::new(lists::TRANSPORT, Protocol::List, 0));
    }
    names
}

/// Checks a router against the transports and the routers that precede it, and appends it.
fn add_router(
    router: Router,
    routing: &mut Routing,
    span: SourceSpan,
    compiler: &mut Compiler<'_>,
) {
    if routing.routers.iter().any(|known| known.name == router.name) {
        compiler.errors.at(span, format!("router {:?} is defined twice", router.name));
    }
    // Routers are tried in order, so an earlier one could take an address and let its mail bypass
    // the filter.
    if router.is_content_filter() && !routing.routers.iter().all(Router::is_content_filter) {
        compiler.errors.at(span, "routers with content-filter must come before all others");
    }
    // A tag or banner for external mail breaks signatures, so warn if this router would send such
    // marked mail on to other sites.
    if let Some(warning) = changes::misplaced_mark(&router, &routing.transports) {
        compiler.errors.warn(span, warning);
    }
    routing.routers.push(router);
}

fn kinds() -> impl Iterator<Item = &'static str> {
    KINDS.into_iter().chain(tabled::KINDS.map(|(kind, _)| kind)).chain([table_sets::WORD])
}

fn children(node: Option<&KdlNode>) -> &[KdlNode] {
    node.and_then(KdlNode::children).map_or(&[], KdlDocument::nodes)
}

/// Compiles one statement of the block `transports`. Returns `None` after reporting an error.
fn compile_transport(node: &KdlNode, compiler: &mut Compiler<'_>) -> Option<Transport> {
    // LMTP over TCP has no registered port. Mail systems commonly use 24 ("private mail system").
    let (protocol, port) = match node.name().value() {
        "smtp" => (Protocol::Smtp, 25),
        "lmtp" => (Protocol::Lmtp, 24),
        "pipe" => (Protocol::Pipe, 0),
        other => {
            let known = ["smtp", "lmtp", "pipe"];
            compiler.errors.unknown(node.name().span(), "transport", other, known);
            return None;
        }
    };
    let mut compiled = Transport::new(compiler.name(node)?, protocol, port);
    if protocol == Protocol::Pipe {
        compiled.command = Some(command::compile(node, compiler)?);
        return Some(compiled);
    }

    let mut options = client::TransportOptions::default();
    let mut has_port = false;
    for setting in Setting::inner(node, &mut compiler.errors) {
        setting.only(&[], &mut compiler.errors);
        match setting.name {
            "port" => {
                let entry = setting.value("a port", &mut compiler.errors)?;
                let port = number(entry, u64::from(u16::MAX), &mut compiler.errors)?;
                compiled.port = u16::try_from(port).unwrap_or(compiled.port);
                has_port = true;
            }
            "strip-nul" => compiled.strip_nul = setting.flag(&mut compiler.errors),
            "randomize" => compiled.randomize = setting.flag(&mut compiler.errors),
            "tls" => set_tls(&setting, &mut compiled, compiler)?,
            "hosts" => {
                let hosts = setting.text("hosts", &mut compiler.errors);
                if let Some(hosts) = hosts.filter(|hosts| hosts.contains('{')) {
                    let fault = "`hosts` has no placeholders, so this mail would wait; use a `manualroute` router";
                    compiler.warn(setting.span, hosts, Some(fault.to_owned()));
                }
                compiled.hosts = hosts.map(ManualRoute::written);
            }
            "forward-from" if protocol != Protocol::Smtp => {
                compiler.errors.at(setting.span, "forward-from is only for smtp transports");
            }
            name if changes::WORDS.contains(&name) => {
                changes::set(options.changes(), &setting, compiler)?
            }
            name if client::WORDS.contains(&name) => options.set(&setting, compiler)?,
            other => {
                let known =
                    TRANSPORT_OPTIONS.into_iter().chain(client::WORDS).chain(changes::WORDS);
                compiler.errors.unknown(setting.span, "option", other, known);
            }
        }
    }

    compiled.client = options.finish(node, compiled.tls, compiler)?;
    if compiled.client.implicit_tls && protocol == Protocol::Smtp && !has_port {
        compiled.port = client::IMPLICIT_TLS_PORT;
    }
    Some(compiled)
}

/// Applies the option `tls`, or reports an error. Returns `None` if the value is not a text.
fn set_tls(
    setting: &Setting<'_>,
    transport: &mut Transport,
    compiler: &mut Compiler<'_>,
) -> Option<()> {
    let text = setting.text("never, may, must or verify", &mut compiler.errors)?;
    match text {
        "never" => transport.tls = Tls::Never,
        "may" => transport.tls = Tls::May,
        "must" => transport.tls = Tls::Must,
        "verify" => transport.tls = Tls::Verify,
        other => {
            let known = ["never", "may", "must", "verify"];
            compiler.errors.unknown(setting.span, "tls", other, known);
        }
    }
    Some(())
}

/// The options of a router, before they are checked against its kind.
#[derive(Default)]
struct RouterOptions {
    to: Option<To>,
    allow_fail: bool,
    check_ancestor: bool,
    one_time: bool,
    keeps_suffix: bool,
    same_domain_copy: bool,
    route: Option<Template<ManualRoute>>,
    randomize: bool,
    not_found: Option<NotFound>,
    mx_domains: List,
    widen: Vec<String>,
    ignore_hosts: List,
    transport: Option<usize>,
    message: Option<Template<Wording>>,
    prefixes: Vec<Prefix>,
    suffixes: Vec<Suffix>,
    affix_optional: bool,
    keeps_domain: bool,
    references: References,
}

/// The names of other routers, which may be defined later.
#[derive(Default)]
struct References {
    pass_router: Option<(String, SourceSpan)>,
    targets_skip: Option<(String, SourceSpan)>,
}

impl References {
    /// Looks up the named routers, and stores their indexes in the router at `index`.
    fn resolve(self, index: usize, routers: &mut [Router], compiler: &mut Compiler<'_>) {
        // `pass-router` may only jump forwards, which guarantees that the walk through the routers
        // ends. `targets-skip` names a router that new addresses would meet before this one, since
        // they start again at the top.
        let below = index + 1..routers.len();
        routers[index].pass_router =
            find_router(self.pass_router, routers, below, "router below this one", compiler);
        routers[index].targets_skip =
            find_router(self.targets_skip, routers, 0..index, "router above this one", compiler);
    }
}

/// Returns the index of the named router. Reports an error if it is not in `range`.
fn find_router(
    reference: Option<(String, SourceSpan)>,
    routers: &[Router],
    range: Range<usize>,
    expected: &str,
    compiler: &mut Compiler<'_>,
) -> Option<usize> {
    let (name, span) = reference?;
    let found = range.clone().find(|index| routers[*index].name == name);
    if found.is_none() {
        let known = range.map(|index| routers[index].name.as_str());
        compiler.errors.unknown(span, expected, &name, known);
    }
    found
}

/// Compiles one router, and returns it with its unresolved references to other routers.
/// `transport_indexes` maps the name of each transport to its index in `transports`.
fn compile_router(
    node: &KdlNode,
    transport_indexes: &HashMap<String, usize>,
    transports: &[Transport],
    sets: &TableSets<'_>,
    compiler: &mut Compiler<'_>,
) -> Option<(Router, References)> {
    let kind = node.name().value();
    let span = node.name().span();
    let Some(kind_options) = options_of_kind(kind) else {
        compiler.errors.unknown(span, "kind of router", kind, kinds());
        return None;
    };

    // Collect the options. `Accept` is a stand-in until the real action can be built from them.
    let name = compiler.name(node)?.to_owned();
    let place = place(node, &compiler.errors);
    let mut router = Router::new(name, place, Action::Accept { transport: None });
    let mut options = RouterOptions::default();
    let mut statement = tabled::TabledRouter { kind, span, sets, settings: Vec::new() };
    for setting in Setting::inner(node, &mut compiler.errors) {
        setting.only(&[], &mut compiler.errors);
        // Options that `tabled` compiles itself are set aside for it. Those that a tabled router
        // shares with the other kinds, such as `ignore-hosts`, take the next branch. `redirect` is
        // excluded because its `keep-suffix` has the same name as an option in `tabled::WORDS`, and
        // would be lost if it were set aside.
        if kind_options.contains(&setting.name)
            && tabled::WORDS.contains(&setting.name)
            && kind != "redirect"
        {
            statement.settings.push(setting);
        } else if kind_options.contains(&setting.name) {
            specific_option(&setting, &mut options, compiler);
        } else if COMMON_OPTIONS.contains(&setting.name) {
            common_option(&setting, &mut router, &mut options, transport_indexes, compiler);
        } else {
            let known = kind_options.iter().copied().chain(COMMON_OPTIONS);
            let kind = format!("option of {kind}");
            compiler.errors.unknown(setting.span, &kind, setting.name, known);
        }
    }

    let prefixes = std::mem::take(&mut options.prefixes);
    let suffixes = std::mem::take(&mut options.suffixes);
    if !prefixes.is_empty() || !suffixes.is_empty() {
        router.affix = Some(Affix { prefixes, suffixes, optional: options.affix_optional });
    }

    report_conflicting_options(&router, &options, transports, span, compiler);

    router.keeps_domain = options.keeps_domain;
    let references = std::mem::take(&mut options.references);
    if tabled::options(kind).is_some() {
        statement.complete(&mut router, options, compiler)?;
        return Some((router, references));
    }
    let verify_only = router.verify_only;
    match build_action(kind, options, verify_only, transports) {
        Ok(action) => router.action = action,
        Err(missing) => compiler.errors.at(span, format!("{kind} needs {missing}")),
    }
    Some((router, references))
}

/// Returns the options of a kind of router besides [`COMMON_OPTIONS`], or `None` if it is unknown.
fn options_of_kind(kind: &str) -> Option<&'static [&'static str]> {
    match kind {
        "redirect" => Some(&REDIRECT_OPTIONS),
        "manualroute" => Some(&MANUAL_OPTIONS),
        "dnslookup" => Some(&DNS_OPTIONS),
        "accept" | "fail" => Some(&[]),
        other => tabled::options(other),
    }
}

fn report_conflicting_options(
    router: &Router,
    options: &RouterOptions,
    transports: &[Transport],
    span: SourceSpan,
    compiler: &mut Compiler<'_>,
) {
    if options.one_time && router.unseen {
        // The expansion would replace the address, but `unseen` must leave it unchanged.
        compiler.errors.at(span, "one-time and unseen are mutually exclusive");
    }
    let protocol = options.transport.and_then(|index| transports.get(index)).map(|it| it.protocol);
    let has_server = matches!(protocol, Some(Protocol::Smtp | Protocol::Lmtp));
    if router.is_content_filter() && (router.unseen || !has_server) {
        compiler.errors.at(span, "content-filter needs an smtp or lmtp transport, and no unseen");
    }
}

/// Creates the action of a router. An error names the missing option.
fn build_action(
    kind: &str,
    options: RouterOptions,
    verify_only: bool,
    transports: &[Transport],
) -> Result<Action, &'static str> {
    let transport = options.transport.ok_or("transport=");
    Ok(match kind {
        "redirect" => Action::Redirect {
            to: options.to.ok_or("to= or to-lines=")?,
            allow_fail: options.allow_fail,
            check_ancestor: options.check_ancestor,
            one_time: options.one_time,
            keeps_suffix: options.keeps_suffix,
        },
        "manualroute" => Action::Manual {
            route: options.route.ok_or("route=")?,
            transport: transport?,
            randomize: options.randomize,
            not_found: options.not_found.unwrap_or(NotFound::Defer),
            ignore_hosts: options.ignore_hosts,
            same_domain_copy: options.same_domain_copy,
        },
        "dnslookup" => Action::Dns(DnsLookup {
            mx_domains: options.mx_domains,
            widen: options.widen,
            ignore_hosts: options.ignore_hosts,
            same_domain_copy: options.same_domain_copy,
            transport: transport?,
        }),
        "fail" => Action::Fail { message: options.message.ok_or("message=")? },
        // Only `accept` remains.
        _ => {
            // `accept` finds no hosts, so its transport must know where to deliver. A router that
            // is only used for verification never delivers, and needs no transport.
            let has_destination =
                options.transport.is_some_and(|index| has_own_destination(&transports[index]));
            if !verify_only && !has_destination {
                return Err("verify-only, or a transport that has hosts or a command");
            }
            Action::Accept { transport: options.transport }
        }
    })
}

/// Whether a transport can deliver without getting hosts from a router.
fn has_own_destination(transport: &Transport) -> bool {
    transport.hosts.is_some()
        || transport.command.is_some()
        || transport.client.socket.is_some()
        || transport.protocol == Protocol::List
}

/// Compiles an option that all kinds of routers have.
fn common_option(
    setting: &Setting<'_>,
    router: &mut Router,
    options: &mut RouterOptions,
    transport_indexes: &HashMap<String, usize>,
    compiler: &mut Compiler<'_>,
) {
    let source_text = setting.place(&compiler.errors).text;
    match setting.name {
        "local-part-prefix" => {
            options
                .prefixes
                .extend(affixes(setting, compiler).iter().map(|word| Prefix::parse(word)));
        }
        "local-part-suffix" => options.suffixes.extend(suffixes(setting, compiler)),
        "affix-optional" => options.affix_optional = setting.flag(&mut compiler.errors),
        "verify-only" => router.verify_only = setting.flag(&mut compiler.errors),
        "no-verify" => router.no_verify = setting.flag(&mut compiler.errors),
        "no-more" => router.no_more = setting.flag(&mut compiler.errors),
        "open" => router.is_open = setting.flag(&mut compiler.errors),
        "unseen" => router.unseen = setting.flag(&mut compiler.errors),
        "repeat-use" => router.repeat_use = setting.flag(&mut compiler.errors),
        "pass-on-timeout" => router.pass_on_timeout = setting.flag(&mut compiler.errors),
        "pass-router" => {
            let name = setting.text("a router's name", &mut compiler.errors);
            options.references.pass_router = name.map(|name| (name.to_owned(), setting.span));
        }
        "self" => {
            const KNOWN: [(&str, OwnHost); 3] =
                [("defer", OwnHost::Defer), ("fail", OwnHost::Fail), ("pass", OwnHost::Pass)];
            router.own_host = choice(setting, KNOWN, compiler).unwrap_or(OwnHost::Defer);
        }
        "errors-to" => router.errors_to = template(setting, compiler),
        "cannot-route-message" => router.cannot_route = template(setting, compiler),
        "message" => options.message = template(setting, compiler),
        "transport" => {
            let Some(name) = setting.text("a transport's name", &mut compiler.errors) else {
                return;
            };
            options.transport = transport_indexes.get(name).copied();
            if options.transport.is_none() {
                let known: Vec<&str> = transport_indexes.keys().map(String::as_str).collect();
                compiler.errors.unknown(setting.span, "transport", name, known);
            }
        }
        _ => {
            if let Some(condition) = compile_precondition(setting, compiler) {
                router.conditions.push((condition, source_text));
            }
        }
    }
}

/// Compiles an option that must be one of the `known` words.
fn choice<T: Copy, const N: usize>(
    setting: &Setting<'_>,
    known: [(&str, T); N],
    compiler: &mut Compiler<'_>,
) -> Option<T> {
    let expected = known.map(|(name, _)| name).join(", ");
    let word = setting.text(&expected, &mut compiler.errors)?;
    let found = known.iter().find(|(name, _)| *name == word).map(|(_, way)| *way);
    if found.is_none() {
        compiler.errors.unknown(setting.span, "way", word, known.map(|(name, _)| name));
    }
    found
}

/// Compiles a condition in [`COMMON_OPTIONS`]. Returns `None` if it is invalid or switched off.
fn compile_precondition(
    setting: &Setting<'_>,
    compiler: &mut Compiler<'_>,
) -> Option<Precondition> {
    Some(match setting.name {
        "domains" => Precondition::Domains(compiler.list_of(ListKind::Domains, setting)),
        "local-parts" => Precondition::LocalParts(compiler.list_of(ListKind::LocalParts, setting)),
        "senders" => Precondition::Senders(compiler.list_of(ListKind::Addresses, setting)),
        "fraction" => Precondition::Fraction(positive_number(setting, FRACTION_MAX, compiler)?),
        // `content-filter=#false` is the same as leaving the option out. In contrast, `spam=#false`
        // and `list-approved=#false` are conditions that test for the opposite.
        "content-filter" if setting.flag(&mut compiler.errors) => Precondition::AwaitsFilter,
        "content-filter" => return None,
        "spam" => Precondition::Spam(setting.flag(&mut compiler.errors)),
        "list-approved" => Precondition::ListApproved(setting.flag(&mut compiler.errors)),
        _ => compile_text_precondition(setting, compiler)?,
    })
}

/// Reads a number from 1 to `max`. Returns `None` after reporting an error.
fn positive_number(setting: &Setting<'_>, max: u64, compiler: &mut Compiler<'_>) -> Option<u64> {
    let entry = setting.value("a number", &mut compiler.errors)?;
    let value = number(entry, max, &mut compiler.errors)?;
    if value == 0 {
        compiler.errors.at(setting.span, "expected a number of at least 1");
        return None;
    }
    Some(value)
}

/// Compiles a condition whose value is a text, which may be negated.
fn compile_text_precondition(
    setting: &Setting<'_>,
    compiler: &mut Compiler<'_>,
) -> Option<Precondition> {
    let source = setting.text("a text", &mut compiler.errors)?;
    let (negated, source) = negation(source);
    if setting.name == "personality" {
        let names = source.split_whitespace().map(str::to_owned).collect();
        return Some(Precondition::Personality { negated, names });
    }
    if setting.name == "label" {
        return match label::names(source) {
            Ok(names) => Some(Precondition::Label { negated, names }),
            Err(bad) => {
                compiler.errors.at(setting.span, bad.to_string());
                None
            }
        };
    }

    let text = compiler.template(setting.span, source, Scope::Router)?;
    if setting.name == "lookup" {
        compiler.warn(setting.span, source, text_syntax::constant_lookup(&text));
    }
    if setting.name == "from-parent" && negated {
        let what = "from-parent cannot be negated, so the \"!\" is ignored; \
                    handle that address in an earlier router";
        compiler.errors.warn(setting.span, what.to_owned());
    }
    Some(match setting.name {
        "lookup" => Precondition::Lookup { negated, text },
        "has-table" => Precondition::HasTable { negated, name: text.typed() },
        "has-lines" => Precondition::HasLines { negated, name: text.typed() },
        // Only `from-parent` remains.
        _ => Precondition::FromParent(text.typed()),
    })
}

/// Compiles an option whose value is a template. Warns if one for addresses looks malformed.
fn template<M: Meaning>(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Template<M>> {
    let source = setting.text("a text", &mut compiler.errors)?;
    let template = compiler.template(setting.span, source, Scope::Router)?;
    if matches!(setting.name, "to" | "errors-to") {
        compiler.warn(setting.span, source, text_syntax::redirection_fault(&template));
    }
    Some(template.typed())
}

/// Compiles an option that only one kind of router has.
fn specific_option(
    setting: &Setting<'_>,
    options: &mut RouterOptions,
    compiler: &mut Compiler<'_>,
) {
    match setting.name {
        "to" => options.to = template(setting, compiler).map(To::Text),
        "to-lines" => options.to = template(setting, compiler).map(To::Lines),
        "allow-fail" => options.allow_fail = setting.flag(&mut compiler.errors),
        "keep-suffix" => options.keeps_suffix = setting.flag(&mut compiler.errors),
        "check-ancestor" => options.check_ancestor = setting.flag(&mut compiler.errors),
        "keep-domain" => options.keeps_domain = setting.flag(&mut compiler.errors),
        "targets-skip" => {
            let name = setting.text("a router's name", &mut compiler.errors);
            options.references.targets_skip = name.map(|name| (name.to_owned(), setting.span));
        }
        "route" => options.route = template(setting, compiler),
        "randomize" => {
            options.randomize =
                setting.values.first().is_none_or(|entry| flag(entry, &mut compiler.errors));
        }
        "host-find-failed" => {
            const KNOWN: [(&str, NotFound); 5] = [
                ("defer", NotFound::Defer),
                ("fail", NotFound::Fail),
                ("decline", NotFound::Decline),
                ("pass", NotFound::Pass),
                ("ignore", NotFound::Ignore),
            ];
            options.not_found = choice(setting, KNOWN, compiler);
        }
        "one-time" => options.one_time = setting.flag(&mut compiler.errors),
        "same-domain-copy" => options.same_domain_copy = setting.flag(&mut compiler.errors),
        "mx-domains" => options.mx_domains = compiler.list_of(ListKind::Domains, setting),
        "ignore-hosts" => options.ignore_hosts = compiler.list_of(ListKind::Hosts, setting),
        // Only `widen` remains.
        _ => {
            for entry in &setting.values {
                if let Some(words) = text(entry, "domains", &mut compiler.errors) {
                    let words = words.split_whitespace().map(|word| canonical(word).into_owned());
                    options.widen.extend(words);
                }
            }
        }
    }
}
