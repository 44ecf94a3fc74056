//! The part of a `check` rule that says where its action comes from, and its compilation.
//!
//! A `check` rule has no fixed verdict. It gets a Postfix [`Action`] from a [`Source`], such as the
//! access table in `check sender-access="TABLE"`. [`compile`] parses the source, makes sure that
//! the stage knows the facts that it needs, and scans its tables for the ACLs that they call.

use std::{collections::BTreeSet, time::Duration};

use kdl::KdlEntry;
use miette::SourceSpan;

use super::{
    action::{Action, item_names},
    content_tables::{self, ContentTables},
    restriction::{EnvelopeRole, RESTRICTIONS, Restriction},
    service::PolicyService,
};
use crate::{
    acl::decision::Stage,
    language::{
        compiler::Compiler,
        filter::check_server,
        source::{Setting, duration, flag, text},
    },
    tables::{Order, Parents, Search, line::looks_like_net},
};

/// The defaults of Postfix's `smtpd_policy_service_timeout` and `smtpd_policy_service_default_action`.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(100);
const DEFAULT_ACTION: &str = "451 4.3.5 Server configuration problem";

/// Longest time for a policy service. All rules for one command may take 285 seconds.
const TIMEOUT_MAX: Duration = Duration::from_secs(280);

/// The compiled settings that are specific to a `check` rule.
#[derive(Debug)]
pub(crate) struct Check {
    pub(crate) source: Source,
    /// Refusals are only logged.
    pub(crate) warns_only: bool,
    /// The indexes of the ACLs that its actions name, as far as they are known beforehand.
    pub(crate) called_acls: Vec<usize>,
    /// Whether its tables may accept a client by its host name, as `partner.example OK` does.
    ///
    /// If the lookup of a client's name fails temporarily, such an entry might have matched. A
    /// refusal by a later rule must then become a deferral.
    pub(crate) accepts_names: bool,
}

impl Check {
    /// Whether the rule may accept mail that is then delivered.
    pub(crate) fn may_accept(&self) -> bool {
        match &self.source {
            Source::Table(key, _) => key.may_permit(),
            Source::Service(_) => true,
            Source::Action(action) => Action::parse(&**action).is_ok_and(Action::may_accept),
            Source::SenderLogins(..) | Source::Content(_) | Source::MilterFields(_) => false,
        }
    }
}

/// Where a `check` rule gets its action.
#[derive(Debug)]
pub(crate) enum Source {
    /// Access tables, which are searched for this fact of the session.
    Table(Key, Search),
    /// The tables name the users who own each sender address.
    SenderLogins(Search, SenderLoginCheck),
    Service(PolicyService),
    /// A fixed action that is written in the rule.
    Action(Box<str>),
    /// Tables of patterns for the header fields and the lines of the body.
    Content(ContentTables),
    /// The tables are for the fields that filters have added or changed.
    MilterFields(Search),
}

/// The fact that an access table is searched for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Key {
    /// The client's verified name, and then its address.
    Client,
    /// The client's PTR name, even if it is unverified, and then its address.
    ReverseClient,
    Helo,
    Address(EnvelopeRole),
    /// The mail hosts of the domain of an address.
    Mx(EnvelopeRole),
    Login,
}

impl Key {
    /// Whether an entry that is found by this key may accept.
    ///
    /// Anybody can give their own IP address the PTR name `mail.partner.example`, or point their
    /// own domain's MX record at that host. Such keys prove nothing, so they must not grant access.
    pub(crate) const fn may_permit(self) -> bool {
        !matches!(self, Self::ReverseClient | Self::Mx(_))
    }
}

/// The senders that `sender-logins` refuses unless they belong to the logged-in user. A sender is
/// *listed* if the tables name an owner for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SenderLoginCheck {
    /// All senders of users, and the listed senders of other clients.
    Any,
    /// Listed senders.
    Known,
    /// All senders of users.
    Authenticated,
    /// The listed senders of clients that have not logged in.
    Unauthenticated,
}

/// The values of the option `mismatch` of `sender-logins`.
const MISMATCHES: [(&str, SenderLoginCheck); 4] = [
    ("any", SenderLoginCheck::Any),
    ("known", SenderLoginCheck::Known),
    ("authenticated", SenderLoginCheck::Authenticated),
    ("unauthenticated", SenderLoginCheck::Unauthenticated),
];

/// The settings that only `check` rules have. All but the last are sources.
pub(crate) const WORDS: [&str; 17] = [
    "client-access",
    "reverse-client-access",
    "helo-access",
    "sender-access",
    "sender-mx-access",
    "recipient-access",
    "recipient-mx-access",
    "login-access",
    "sender-logins",
    "policy-service",
    "action",
    "header-checks",
    "mime-header-checks",
    "nested-header-checks",
    "body-checks",
    "milter-header-checks",
    WARN_ONLY,
];

const WARN_ONLY: &str = "warn-only";

/// Compiles those settings of a rule that [`WORDS`] names.
///
/// `span` locates the rule's verb, and `is_check` says whether that is `check`. With any other
/// verb, these settings are errors. `stage` is `None` in an auxiliary ACL, which rules of any stage
/// may call, so the source cannot be checked against a stage here.
///
/// Returns `None` for another verb, or if no source could be compiled. `Some` does not prove that
/// the rule is valid, because errors are collected in `compiler` while compilation goes on.
pub(crate) fn compile(
    settings: &[Setting<'_>],
    is_check: bool,
    span: SourceSpan,
    stage: Option<Stage>,
    compiler: &mut Compiler<'_>,
) -> Option<Box<Check>> {
    if !is_check {
        for setting in settings {
            let what = format!("{:?} is valid only with the verb check", setting.name);
            let help = "the action decides whether the rule accepts or refuses: check …";
            compiler.errors.help(setting.span, what, help);
        }
        return None;
    }

    let (warn_only_settings, sources): (Vec<_>, Vec<_>) =
        settings.iter().partition(|setting| setting.name == WARN_ONLY);
    let warns_only =
        warn_only_settings.last().is_some_and(|switch| switch.flag(&mut compiler.errors));
    let source = compile_sole_source(&sources, span, stage, compiler)?;
    let called_acls = called_acls(&source, compiler);
    let accepts_names = accepts_names(&source, compiler);
    Some(Box::new(Check { source, warns_only, called_acls, accepts_names }))
}

/// Compiles the source of a rule, and checks that it suits the stage. Exactly one setting must name
/// a source, except that header and body checks can be combined.
fn compile_sole_source(
    sources: &[&Setting<'_>],
    span: SourceSpan,
    stage: Option<Stage>,
    compiler: &mut Compiler<'_>,
) -> Option<Source> {
    let is_content = sources.iter().all(|setting| content_tables::WORDS.contains(&setting.name));
    if sources.is_empty() || (sources.len() > 1 && !is_content) {
        let what = format!("a check rule needs one source of actions, but has {}", sources.len());
        let help = "write one rule for each table, policy-service or action, such as \
                    check sender-access=\"TABLE\"";
        compiler.errors.help(span, what, help);
        return None;
    }

    let setting = sources[0];
    let source = if is_content {
        Source::Content(ContentTables::compile(sources, compiler))
    } else {
        compile_source(setting, compiler)?
    };
    if let Some(stage) = stage
        && let Some(needed) = missing_fact(&source, stage)
    {
        let what = format!("{:?} needs {needed}, which this stage does not have", setting.name);
        compiler.errors.at(setting.span, what);
    }
    Some(source)
}

/// Whether a `client-access` table has an entry that may accept a client by its host name.
fn accepts_names(source: &Source, compiler: &Compiler<'_>) -> bool {
    let Source::Table(Key::Client, search) = source else { return false };
    for table in &search.tables {
        for (key, action, _) in compiler.tables.values(table) {
            if Action::parse(action).is_ok_and(Action::may_accept) && is_client_name(key) {
                return true;
            }
        }
    }
    false
}

fn is_client_name(key: &str) -> bool {
    // A key with a letter is taken for a host name, unless it is an IPv6 network. A pattern table
    // may write that as `![2001:db8::]/32`, so the negation and the brackets are removed first.
    key.contains(char::is_alphabetic) && !looks_like_net(&key.replace(['!', '[', ']'], ""))
}

fn compile_source(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Source> {
    use EnvelopeRole::{Recipient, Sender};
    match setting.name {
        "client-access" => compile_table(Key::Client, setting, compiler),
        "reverse-client-access" => compile_table(Key::ReverseClient, setting, compiler),
        "helo-access" => compile_table(Key::Helo, setting, compiler),
        "sender-access" => compile_table(Key::Address(Sender), setting, compiler),
        "sender-mx-access" => compile_table(Key::Mx(Sender), setting, compiler),
        "recipient-mx-access" => compile_table(Key::Mx(Recipient), setting, compiler),
        "recipient-access" => compile_table(Key::Address(Recipient), setting, compiler),
        "login-access" => compile_table(Key::Login, setting, compiler),
        "sender-logins" => {
            setting.only(&["mismatch"], &mut compiler.errors);
            let mismatch = compile_mismatch(setting, compiler)?;
            let search = compile_search(setting, Order::Address, compiler)?;
            Some(Source::SenderLogins(search, mismatch))
        }
        "milter-header-checks" => {
            setting.only(&[], &mut compiler.errors);
            let names = setting.text("the names of tables", &mut compiler.errors)?;
            compiler.patterns(names, setting.span).map(Source::MilterFields)
        }
        "policy-service" => compile_service(setting, compiler).map(Source::Service),
        // Only `action` is left.
        _ => {
            setting.only(&[], &mut compiler.errors);
            let entry = setting.value("an action", &mut compiler.errors)?;
            validate_action(entry, compiler).map(|text| Source::Action(text.into()))
        }
    }
}

/// Compiles a source that searches access tables for `key`.
fn compile_table(key: Key, setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Source> {
    setting.only(&["dotted"], &mut compiler.errors);
    let is_dotted = setting.option("dotted").is_some_and(|entry| flag(entry, &mut compiler.errors));
    // By default, the key `example.com` also matches its subdomains. With `dotted=#true`, they
    // match the key `.example.com` instead. The order then says which keys are tried, such as the
    // whole address, its domain and the parents of that domain.
    let parents = if is_dotted { Parents::Dotted } else { Parents::Bare };
    let order = match key {
        Key::Client | Key::ReverseClient | Key::Mx(_) => Order::Host(parents),
        Key::Helo => Order::Domain(parents),
        Key::Address(_) => Order::Access(parents),
        Key::Login => Order::Exact,
    };
    Some(Source::Table(key, compile_search(setting, order, compiler)?))
}

fn compile_search(
    setting: &Setting<'_>,
    order: Order,
    compiler: &mut Compiler<'_>,
) -> Option<Search> {
    let tables = setting.text("the names of tables", &mut compiler.errors)?;
    compiler.search(order, tables, setting.span)
}

fn compile_mismatch(
    setting: &Setting<'_>,
    compiler: &mut Compiler<'_>,
) -> Option<SenderLoginCheck> {
    let Some(entry) = setting.option("mismatch") else { return Some(SenderLoginCheck::Any) };
    let word = text(entry, "a word", &mut compiler.errors)?;
    let Some((_, mismatch)) = MISMATCHES.into_iter().find(|(name, _)| *name == word) else {
        let known = MISMATCHES.map(|(name, _)| name);
        compiler.errors.unknown(entry.span(), "kind of mismatch", word, known);
        return None;
    };
    Some(mismatch)
}

fn compile_service(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<PolicyService> {
    setting.only(&["timeout", "default-action", "context"], &mut compiler.errors);
    let server = setting.text("HOST:PORT or the path of a socket", &mut compiler.errors)?;
    // Postfix writes a service as `inet:HOST:PORT` or `unix:PATH`. We remove the prefix, because
    // `inet:HOST` would otherwise pass for the name of a host.
    let without_scheme = server.strip_prefix("inet:").or_else(|| server.strip_prefix("unix:"));
    let server = match check_server(without_scheme.unwrap_or(server)) {
        Ok(server) => server,
        Err(what) => {
            compiler.errors.at(setting.span, what);
            return None;
        }
    };

    let timeout = match setting.option("timeout") {
        Some(entry) => compile_timeout(entry, compiler)?,
        None => DEFAULT_TIMEOUT,
    };
    let default_action = match setting.option("default-action") {
        Some(entry) => validate_action(entry, compiler)?,
        None => DEFAULT_ACTION,
    };
    let context = match setting.option("context") {
        Some(entry) => text(entry, "a text", &mut compiler.errors)?,
        None => "",
    };
    let context = context.to_owned();
    let default_action = default_action.to_owned();
    Some(PolicyService { server, timeout, context, default_action })
}

fn compile_timeout(entry: &KdlEntry, compiler: &mut Compiler<'_>) -> Option<Duration> {
    let timeout = duration(entry, &mut compiler.errors)?;
    if timeout.is_zero() || timeout > TIMEOUT_MAX {
        let max = TIMEOUT_MAX.as_secs();
        compiler.errors.at(entry.span(), format!("expected a time from 1s to {max}s"));
    }
    Some(timeout)
}

/// Checks an action that is written in the policy.
fn validate_action<'a>(entry: &'a KdlEntry, compiler: &mut Compiler<'_>) -> Option<&'a str> {
    let written = text(entry, "an action", &mut compiler.errors)?;
    match Action::parse(written) {
        Ok(Action::Restrictions(list)) => report_unknown_items(list, entry.span(), compiler),
        Ok(Action::Permit) => {
            if let Some(what) = bare_code_warning(written) {
                compiler.errors.at(entry.span(), what);
            }
        }
        Ok(_) => {}
        Err(bad) => compiler.errors.at(entry.span(), bad.to_string()),
    }
    Some(written)
}

/// Reports each item of a list that is neither a built-in restriction nor an ACL.
fn report_unknown_items(list: &str, span: SourceSpan, compiler: &mut Compiler<'_>) {
    let acls = &compiler.acl_names;
    for name in item_names(list) {
        if Restriction::named(name).is_some() || acls.contains_key(name) {
            continue;
        }
        let known = RESTRICTIONS.iter().map(|(name, _)| *name);
        let known = known.chain(acls.keys().map(String::as_str));
        compiler.errors.unknown(span, "action, restriction or acl", name, known);
    }
}

/// Explains that a reply code without a text accepts, as any other number does.
pub(crate) fn bare_code_warning(action: &str) -> Option<String> {
    let code = action.trim().parse::<u16>().ok().filter(|code| (400..600).contains(code))?;
    Some(format!("a number alone means OK; to refuse, add a text, as in \"{code} Not accepted\""))
}

/// Names the fact that a source needs and a stage lacks, or returns `None` if the source can run.
///
/// The result is part of an error message. For example, `sender-access` gives "a sender" in the
/// stage `connect`. Stages compare in the order in which a session passes through them.
fn missing_fact(source: &Source, stage: Stage) -> Option<&'static str> {
    match source {
        Source::Table(Key::Address(role) | Key::Mx(role), _) => missing_address(*role, stage),
        Source::SenderLogins(..) => missing_address(EnvelopeRole::Sender, stage),
        Source::Table(Key::Helo, _) => missing_helo(stage),
        Source::Table(Key::Login, _) => {
            if stage < Stage::Mail {
                Some("a login")
            } else {
                None
            }
        }
        Source::Content(_) | Source::MilterFields(_) => {
            if stage == Stage::Data {
                None
            } else {
                Some("a message")
            }
        }
        Source::Action(action) => missing_fact_of_action(action, stage),
        Source::Table(Key::Client | Key::ReverseClient, _) | Source::Service(_) => None,
    }
}

fn missing_fact_of_action(action: &str, stage: Stage) -> Option<&'static str> {
    let Ok(Action::Restrictions(list)) = Action::parse(action) else { return None };
    for restriction in item_names(list).filter_map(Restriction::named) {
        let missing = match restriction {
            Restriction::NonFqdn(role) | Restriction::UnknownDomain(role) => {
                missing_address(role, stage)
            }
            Restriction::MultiRecipientBounce => missing_address(EnvelopeRole::Recipient, stage),
            Restriction::InvalidHelo | Restriction::NonFqdnHelo | Restriction::UnknownHelo => {
                missing_helo(stage)
            }
            _ => None,
        };
        if missing.is_some() {
            return missing;
        }
    }
    None
}

fn missing_address(role: EnvelopeRole, stage: Stage) -> Option<&'static str> {
    let (first_stage, fact) = match role {
        EnvelopeRole::Sender => (Stage::Mail, "a sender"),
        EnvelopeRole::Recipient => (Stage::Rcpt, "a recipient"),
    };
    if (first_stage..=Stage::Data).contains(&stage) { None } else { Some(fact) }
}

fn missing_helo(stage: Stage) -> Option<&'static str> {
    if stage == Stage::Connect { Some("a HELO name") } else { None }
}

/// Returns the indexes of the ACLs that a source's actions name. The answers of a policy service
/// are not known in advance, so only its default action counts.
fn called_acls(source: &Source, compiler: &Compiler<'_>) -> Vec<usize> {
    let mut acl_indexes = BTreeSet::new();
    match source {
        Source::Table(_, search) => {
            for table in &search.tables {
                for (_, action, _) in compiler.tables.values(table) {
                    collect_named_acls(action, compiler, &mut acl_indexes);
                }
            }
        }
        Source::Action(action) => collect_named_acls(action, compiler, &mut acl_indexes),
        Source::Service(service) => {
            collect_named_acls(&service.default_action, compiler, &mut acl_indexes);
        }
        Source::SenderLogins(..) | Source::Content(_) | Source::MilterFields(_) => {}
    }
    acl_indexes.into_iter().collect()
}

/// Collects the indexes of the ACLs that an action names as restriction classes.
fn collect_named_acls(action: &str, compiler: &Compiler<'_>, acl_indexes: &mut BTreeSet<usize>) {
    let Ok(Action::Restrictions(list)) = Action::parse(action) else { return };
    for name in item_names(list) {
        if Restriction::named(name).is_none()
            && let Some(index) = compiler.acl_names.get(name)
        {
            acl_indexes.insert(*index);
        }
    }
}
