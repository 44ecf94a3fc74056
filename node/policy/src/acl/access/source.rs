//! The part of a `check` rule that says where its action comes from, and its compilation.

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
const TIMEOUT: Duration = Duration::from_secs(100);
const DEFAULT_ACTION: &str = "451 4.3.5 Server configuration problem";

/// Longest time for a policy service. All rules for one command may take 285 seconds.
const TIMEOUT_MAX: Duration = Duration::from_secs(280);

/// The source of a rule's action.
#[derive(Debug)]
pub(crate) struct Check {
    pub(crate) source: Source,
    /// Refusals are only logged.
    pub(crate) warns_only: bool,
    /// The indexes of the ACLs that its actions name, as far as they are known beforehand.
    pub(crate) called_acls: Vec<usize>,
    /// Its tables accept some clients by their names.
    pub(crate) accepts_names: bool,
}

impl Check {
    /// Whether the rule may accept mail that is then delivered.
    pub(crate) fn may_accept(&self) -> bool {
        match &self.source {
            Source::Table(key, _) => key.may_permit(),
            Source::Service(_) => true,
            Source::Action(action) => Action::parse(action).is_ok_and(Action::may_accept),
            Source::SenderLogins(..) | Source::Content(_) | Source::MilterFields(_) => false,
        }
    }
}

#[derive(Debug)]
pub(crate) enum Source {
    Table(Key, Search),
    /// The tables name the users who own each sender address.
    SenderLogins(Search, SenderLoginCheck),
    Service(PolicyService),
    Action(Box<str>),
    Content(ContentTables),
    /// The tables are for the fields that filters have added or changed.
    MilterFields(Search),
}

/// The fact that an access table is searched for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Key {
    Client,
    ReverseClient,
    Helo,
    Address(EnvelopeRole),
    /// The mail hosts of the domain of an address.
    Mx(EnvelopeRole),
    Login,
}

impl Key {
    /// Whether an entry may accept. It must not if anybody can publish its key in the DNS.
    pub(crate) const fn may_permit(self) -> bool {
        !matches!(self, Self::ReverseClient | Self::Mx(_))
    }
}

/// The senders that `sender-logins` refuses unless they belong to the user.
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

/// Compiles those settings of a rule that [`WORDS`] names. `span` is that of its verb.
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
    let (switches, sources): (Vec<_>, Vec<_>) =
        settings.iter().partition(|setting| setting.name == WARN_ONLY);
    let warns_only = switches.last().is_some_and(|switch| switch.flag(&mut compiler.errors));
    let is_content = sources.iter().all(|setting| content_tables::WORDS.contains(&setting.name));
    let Some(setting) = sources.first().filter(|_| is_content || sources.len() == 1) else {
        let what = format!("a check rule needs one source of actions, but has {}", sources.len());
        let help = "write one rule for each table, policy-service or action, such as \
                    check sender-access=\"TABLE\"";
        compiler.errors.help(span, what, help);
        return None;
    };
    let source = if is_content {
        Source::Content(ContentTables::compile(&sources, compiler))
    } else {
        compile_source(setting, compiler)?
    };
    if let Some(needed) = stage.and_then(|stage| missing_fact(&source, stage)) {
        let what = format!("{:?} needs {needed}, which this stage does not have", setting.name);
        compiler.errors.at(setting.span, what);
    }
    let classes = called_acls(&source, compiler);
    let accepts_names = accepts_names(&source, compiler);
    Some(Box::new(Check { source, warns_only, called_acls: classes, accepts_names }))
}

fn accepts_names(source: &Source, compiler: &Compiler<'_>) -> bool {
    let Source::Table(Key::Client, search) = source else { return false };
    // IPv6 networks have letters too. In a pattern table, they may be negated or in brackets.
    let is_name = |key: &str| {
        key.contains(char::is_alphabetic) && !looks_like_net(&key.replace(['!', '[', ']'], ""))
    };
    let mut entries = search.tables.iter().flat_map(|table| compiler.tables.values(table));
    entries
        .any(|(key, action, _)| Action::parse(action).is_ok_and(Action::may_accept) && is_name(key))
}

fn compile_source(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Source> {
    let (key, order): (Key, fn(Parents) -> Order) = match setting.name {
        "client-access" => (Key::Client, Order::Host),
        "reverse-client-access" => (Key::ReverseClient, Order::Host),
        "helo-access" => (Key::Helo, Order::Domain),
        "sender-access" => (Key::Address(EnvelopeRole::Sender), Order::Access),
        "sender-mx-access" => (Key::Mx(EnvelopeRole::Sender), Order::Host),
        "recipient-mx-access" => (Key::Mx(EnvelopeRole::Recipient), Order::Host),
        "recipient-access" => (Key::Address(EnvelopeRole::Recipient), Order::Access),
        "login-access" => (Key::Login, |_| Order::Exact),
        "sender-logins" => {
            setting.only(&["mismatch"], &mut compiler.errors);
            let mismatch = compile_mismatch(setting, compiler)?;
            return Some(Source::SenderLogins(
                compile_search(setting, Order::Address, compiler)?,
                mismatch,
            ));
        }
        "milter-header-checks" => {
            setting.only(&[], &mut compiler.errors);
            let names = setting.text("the names of tables", &mut compiler.errors)?;
            return compiler.patterns(names, setting.span).map(Source::MilterFields);
        }
        "policy-service" => return compile_service(setting, compiler).map(Source::Service),
        _ => {
            setting.only(&[], &mut compiler.errors);
            let entry = setting.value("an action", &mut compiler.errors)?;
            return check_action(entry, compiler).map(|text| Source::Action(text.into()));
        }
    };
    setting.only(&["dotted"], &mut compiler.errors);
    let is_dotted = setting.option("dotted").is_some_and(|entry| flag(entry, &mut compiler.errors));
    let parents = if is_dotted { Parents::Dotted } else { Parents::Bare };
    Some(Source::Table(key, compile_search(setting, order(parents), compiler)?))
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
    let found = MISMATCHES.into_iter().find(|(name, _)| *name == word);
    if found.is_none() {
        let known = MISMATCHES.map(|(name, _)| name);
        compiler.errors.unknown(entry.span(), "kind of mismatch", word, known);
    }
    found.map(|(_, mismatch)| mismatch)
}

fn compile_service(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<PolicyService> {
    setting.only(&["timeout", "default-action", "context"], &mut compiler.errors);
    let server = setting.text("HOST:PORT or the path of a socket", &mut compiler.errors)?;
    // Postfix's form `inet:HOST:PORT` would pass for the name of a host.
    let plain = server.strip_prefix("inet:").or_else(|| server.strip_prefix("unix:"));
    let server = check_server(plain.unwrap_or(server));
    let server = server.map_err(|what| compiler.errors.at(setting.span, what)).ok()?;
    let mut timeout = TIMEOUT;
    if let Some(entry) = setting.option("timeout") {
        timeout = duration(entry, &mut compiler.errors)?;
        if timeout.is_zero() || timeout > TIMEOUT_MAX {
            let max = TIMEOUT_MAX.as_secs();
            compiler.errors.at(entry.span(), format!("expected a time from 1s to {max}s"));
        }
    }
    let default_action = match setting.option("default-action") {
        Some(entry) => check_action(entry, compiler)?,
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

/// Checks an action that is written in the policy.
fn check_action<'a>(entry: &'a KdlEntry, compiler: &mut Compiler<'_>) -> Option<&'a str> {
    let written = text(entry, "an action", &mut compiler.errors)?;
    match Action::parse(written) {
        Ok(Action::Restrictions(list)) => {
            let acls = &compiler.acl_names;
            let is_unknown =
                |name: &&str| Restriction::named(name).is_none() && !acls.contains_key(*name);
            for name in item_names(list).filter(is_unknown) {
                let known = RESTRICTIONS.iter().map(|(name, _)| *name);
                let known = known.chain(acls.keys().map(String::as_str));
                compiler.errors.unknown(entry.span(), "action, restriction or acl", name, known);
            }
        }
        Ok(Action::Permit) => {
            if let Some(what) = lone_code(written) {
                compiler.errors.at(entry.span(), what);
            }
        }
        Ok(_) => {}
        Err(bad) => compiler.errors.at(entry.span(), bad.to_string()),
    }
    Some(written)
}

/// Explains that a reply code without a text accepts, as any other number does.
pub(crate) fn lone_code(action: &str) -> Option<String> {
    let code = action.trim().parse::<u16>().ok().filter(|code| (400..600).contains(code))?;
    Some(format!("a number alone means OK; to refuse, add a text, as in \"{code} Not accepted\""))
}

/// Names the fact that a source needs, if a stage lacks it.
fn missing_fact(source: &Source, stage: Stage) -> Option<&'static str> {
    let needs_party = |party| match party {
        EnvelopeRole::Sender => {
            (!(Stage::Mail..=Stage::Data).contains(&stage)).then_some("a sender")
        }
        EnvelopeRole::Recipient => {
            (!(Stage::Rcpt..=Stage::Data).contains(&stage)).then_some("a recipient")
        }
    };
    let needs_helo = (stage == Stage::Connect).then_some("a HELO name");
    match source {
        Source::Table(Key::Address(party) | Key::Mx(party), _) => needs_party(*party),
        Source::SenderLogins(..) => needs_party(EnvelopeRole::Sender),
        Source::Table(Key::Helo, _) => needs_helo,
        Source::Table(Key::Login, _) => (stage < Stage::Mail).then_some("a login"),
        Source::Content(_) | Source::MilterFields(_) => {
            (stage != Stage::Data).then_some("a message")
        }
        Source::Action(action) => {
            let Ok(Action::Restrictions(list)) = Action::parse(action) else { return None };
            item_names(list).filter_map(Restriction::named).find_map(
                |restriction| match restriction {
                    Restriction::NonFqdn(party) | Restriction::UnknownDomain(party) => {
                        needs_party(party)
                    }
                    Restriction::MultiRecipientBounce => needs_party(EnvelopeRole::Recipient),
                    Restriction::InvalidHelo
                    | Restriction::NonFqdnHelo
                    | Restriction::UnknownHelo => needs_helo,
                    _ => None,
                },
            )
        }
        Source::Table(Key::Client | Key::ReverseClient, _) | Source::Service(_) => None,
    }
}

fn called_acls(source: &Source, compiler: &Compiler<'_>) -> Vec<usize> {
    let mut found = BTreeSet::new();
    let mut add = |action: &str| {
        if let Ok(Action::Restrictions(list)) = Action::parse(action) {
            let classes = item_names(list).filter(|name| Restriction::named(name).is_none());
            found.extend(classes.filter_map(|name| compiler.acl_names.get(name).copied()));
        }
    };
    match source {
        Source::Table(_, search) => {
            let entries = search.tables.iter().flat_map(|table| compiler.tables.values(table));
            entries.for_each(|(_, action, _)| add(action));
        }
        Source::Action(action) => add(action),
        Source::Service(service) => add(&service.default_action),
        Source::SenderLogins(..) | Source::Content(_) | Source::MilterFields(_) => {}
    }
    found.into_iter().collect()
}
