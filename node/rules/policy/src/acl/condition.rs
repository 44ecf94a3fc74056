//! Conditions of rules: their types, their declarations, and the keywords that compile to them.
//!
//! [`compile`] looks a keyword up in [`KEYWORDS`], and calls the function that turns its value into
//! a [`Test`]: a [`Condition`] and a flag that negates it, which is the first argument of
//! `Test::new`. The [`Declaration`] of a condition lists the facts of the session that it reads, so
//! that a policy can be analysed without running it.
//!
//! A new condition needs a variant, a declaration and a keyword here, and its evaluation and
//! explanation in `evaluate/conditions.rs`. Everything else reads the declaration.

use std::{sync::Arc, time::Duration};

use kdl::KdlDocument;
use ppsw_mail::{message::date::parse_exim_time, smtp::codes::Enhanced};
use regex::Regex;

use super::{
    access,
    callout::{self, CalloutOptions},
    check::Check,
    connection::Service,
    content::{self, Content},
    decision::Stage,
    dns_list::{self, DnsList},
    filter,
    rule::{Test, split_negation, words},
};
use crate::{
    clients::Reputation,
    language::{
        compiler::Compiler,
        fact::{Fact, FactSet},
        filter::Filter,
        list::{Item, Kind, List, Matcher, NamePattern},
        source::{Setting, duration, flag, load, number, score, size, text},
        template::{Placeholder, Scope, Template, is_name},
        text_syntax,
    },
    limits,
    rate::Rate,
    tables::Tables,
};

/// A condition of a rule.
#[derive(Debug)]
pub(crate) enum Condition {
    /// The list contains this fact of the session, such as the sender.
    InList(ListSubject, List),
    Service(Vec<Service>),
    /// There is one `From` field, and the authenticated user may use every address in it.
    AuthorIsUser {
        /// The user may also pass on another author's message.
        on_behalf: bool,
    },
    /// The authenticated user may use the envelope sender. That is always true of the null sender.
    SenderIsUser,
    Encrypted,
    /// The auxiliary ACL (one without stages, which other rules call) with this index accepts.
    Acl(usize),
    /// The verification succeeds. With callout options, hosts are asked too, if the address can be
    /// routed.
    Verify(Verify, Option<CalloutOptions>),
    /// The weights of the lists that list the client add up to at least this threshold.
    DnsLists(Vec<DnsList>, i32),
    /// More messages than this wait for their first attempt.
    QueueOver(u64),
    /// The load average of this machine, times 100, is above this.
    LoadOver(u32),
    /// The client has one of these reputations.
    Reputation(Vec<&'static str>),
    /// The client is new, and its first attempt at this delivery was less than this time ago.
    Greylist(Duration),
    /// The rate limit is exceeded for the key that the template expands to.
    RateOver(Rate, Template),
    /// The client has announced a message of more bytes than this.
    SizeOver(u64),
    /// More recipients than this were accepted.
    RecipientsOver(u64),
    /// All table entries that the text refers to exist, and the text is not `0`, `no` or `false`.
    Lookup(Template),
    /// The list table with this name has lines.
    HasLines(Template),
    Variable {
        name: Box<str>,
        /// The template that stands for this variable.
        reference: Template,
        /// `None`: any value but the empty one matches.
        value: Option<Template>,
    },
    /// The client's entry in `addrparams` has this parameter, and its value is not `no` or similar.
    ClientParameter(Box<str>),
    /// Like `ClientParameter`, for the address that the client has connected to.
    ServerParameter(Box<str>),
    HeloIsAddress,
    HeloEquals(Template),
    /// The text matches the expression.
    Matches(Template, Regex),
    /// `DEFER_IF_PERMIT` will turn an acceptance into a deferral.
    DeferralPending,
    /// The client gave the recipient without a domain.
    BareRecipient,
    /// The SPF, DKIM or DMARC check of the message has one of these results.
    Checked(Check, Vec<&'static str>),
    Content(Content),
    /// All of these filters accept the message. Their changes apply.
    Passes(Vec<Arc<Filter>>),
    /// One of these filters has found a virus.
    Malware(Vec<Arc<Filter>>),
    /// One of these filters gives a higher score.
    ScoreOver(ScoreLimit, Vec<Arc<Filter>>),
    Any(Vec<Test>),
    All(Vec<Test>),
}

/// The spam score above which `score-over` is true.
#[derive(Debug)]
pub(crate) enum ScoreLimit {
    /// In hundredths of a point.
    Fixed(i32),
    /// A template that yields the limit, so that recipients can have their own.
    Text(Template),
}

/// The part of a session that a list is searched for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ListSubject {
    /// The address and the verified name of the client.
    Client,
    Helo,
    User,
    /// Each name in the client's verified certificate.
    Certificate,
    Sender,
    SenderDomain,
    /// The domain of the recipient.
    Domain,
    /// The local part of the recipient.
    LocalPart,
    /// Each address in `From`.
    Author,
}

impl ListSubject {
    pub(crate) const fn kind(self) -> Kind {
        match self {
            Self::Client => Kind::Hosts,
            Self::Helo | Self::Certificate | Self::SenderDomain | Self::Domain => Kind::Domains,
            Self::User | Self::LocalPart => Kind::LocalParts,
            Self::Sender | Self::Author => Kind::Addresses,
        }
    }

    pub(crate) fn facts(self) -> FactSet {
        FactSet::of(match self {
            Self::Client => &[Fact::Client, Fact::ClientName],
            Self::Helo => &[Fact::Helo],
            Self::User => &[Fact::User],
            Self::Certificate => &[Fact::Certificate],
            Self::Sender | Self::SenderDomain => &[Fact::Sender],
            Self::Domain | Self::LocalPart => &[Fact::Recipient],
            Self::Author => &[Fact::Content],
        })
    }
}

/// The facts and templates that a condition depends on.
#[derive(Debug)]
pub(crate) struct Declaration<'a> {
    /// The facts that it reads by itself. It works in the stages that know all of them.
    pub(crate) direct_facts: FactSet,
    /// Its templates, which read further facts and variables.
    pub(crate) templates: Vec<&'a Template>,
    pub(crate) nature: ResultSource,
}

/// The way in which a condition gets its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResultSource {
    /// The facts and the tables are enough to compute it, without any query or side effect.
    Plain,
    /// It queries a service or a counter, which an analysis of the policy cannot do. If the client
    /// controls one of the facts, such as the sender in `verify="sender"`, the analysis assumes
    /// that an unknown client can get either result. Otherwise, it assumes that the result is
    /// false.
    Asks,
    /// Like `Asks`, but it is false without a login, whatever the other facts are.
    NeedsLogin,
    /// It combines other conditions or rules, which have their own declarations.
    Combines,
}

impl Declaration<'_> {
    /// Returns the facts of the condition together with those of its templates.
    pub(crate) fn facts(&self) -> FactSet {
        let mut facts = self.direct_facts;
        for template in &self.templates {
            facts = facts.union(template.facts());
        }
        facts
    }
}

fn declare<'a>(
    nature: ResultSource,
    reads: &[Fact],
    templates: Vec<&'a Template>,
) -> Declaration<'a> {
    Declaration { direct_facts: FactSet::of(reads), templates, nature }
}

fn declare_dns_lists(lists: &[DnsList]) -> Declaration<'_> {
    let mut declaration = declare(ResultSource::Asks, &[Fact::DnsList], vec![]);
    for list in lists {
        match &list.subject {
            dns_list::Subject::Client => {}
            dns_list::Subject::ReverseName => {
                declaration.direct_facts = FactSet::of(&[Fact::DnsList, Fact::ReverseDns]);
            }
            dns_list::Subject::Text(text) => declaration.templates.push(text),
        }
    }
    declaration
}

impl Condition {
    /// Declares what the condition depends on. `named_lists` are the named lists of the policy.
    pub(crate) fn declaration<'a>(&'a self, named_lists: &'a [List]) -> Declaration<'a> {
        use Fact::{
            Certificate, Client, Content, Helo, History, Recipient, RecipientCount, ReverseDns,
            Sender, Server, Size, Tls, User,
        };
        use ResultSource::{Asks, Combines, NeedsLogin, Plain};
        match self {
            Self::InList(subject, list) => {
                let items = list.all_items(named_lists).into_iter();
                let templates = items.filter_map(|item| item.matcher.template()).collect();
                Declaration { direct_facts: subject.facts(), templates, nature: Plain }
            }
            Self::Matches(text, _) | Self::Lookup(text) | Self::HasLines(text) => {
                declare(Plain, &[], vec![text])
            }
            Self::Variable { reference, value, .. } => {
                declare(Plain, &[], [reference].into_iter().chain(value).collect())
            }
            Self::Service(_) | Self::ServerParameter(_) => declare(Plain, &[Server], vec![]),
            Self::ClientParameter(_) => declare(Plain, &[Client], vec![]),
            Self::Encrypted => declare(Plain, &[Tls], vec![]),
            Self::HeloIsAddress => declare(Plain, &[Helo], vec![]),
            Self::HeloEquals(name) => declare(Plain, &[Helo], vec![name]),
            Self::BareRecipient => declare(Plain, &[Recipient], vec![]),
            Self::SizeOver(_) => declare(Plain, &[Size], vec![]),
            Self::RecipientsOver(_) => declare(Plain, &[RecipientCount], vec![]),
            Self::LoadOver(_) => declare(Plain, &[History], vec![]),
            Self::DeferralPending => declare(Plain, &[], vec![]),
            Self::SenderIsUser => declare(NeedsLogin, &[User, Sender], vec![]),
            Self::AuthorIsUser { .. } => declare(NeedsLogin, &[User, Content], vec![]),
            Self::Verify(Verify::Sender, _) => declare(Asks, &[Sender], vec![]),
            Self::Verify(Verify::Recipient, _) => declare(Asks, &[Recipient], vec![]),
            Self::Verify(Verify::Helo, _) => declare(Asks, &[Helo], vec![]),
            Self::Verify(Verify::ReverseHost, _) => declare(Asks, &[ReverseDns], vec![]),
            Self::Verify(Verify::Certificate, _) => declare(Asks, &[Certificate], vec![]),
            Self::DnsLists(lists, _) => declare_dns_lists(lists),
            Self::QueueOver(_) | Self::Reputation(_) => declare(Asks, &[History], vec![]),
            Self::RateOver(_, key) => declare(Asks, &[History], vec![key]),
            Self::Greylist(_) => declare(Asks, &[History, Recipient], vec![]),
            Self::Checked(..)
            | Self::Content(_)
            | Self::Passes(_)
            | Self::Malware(_)
            | Self::ScoreOver(ScoreLimit::Fixed(_), _) => declare(Asks, &[Content], vec![]),
            Self::ScoreOver(ScoreLimit::Text(limit), _) => declare(Asks, &[Content], vec![limit]),
            Self::Any(_) | Self::All(_) | Self::Acl(_) => declare(Combines, &[], vec![]),
        }
    }
}

impl Test {
    /// Returns the default enhanced status code for a refusal, or `None` if this tests no limit.
    pub(crate) fn limit_status(&self) -> Option<Enhanced> {
        match &self.condition {
            // The message is too large (X.3.4).
            Condition::SizeOver(_) => Some(Enhanced::new("5.3.4")),
            // Too many recipients (X.5.3).
            Condition::RecipientsOver(_) => Some(Enhanced::new("5.5.3")),
            // The system accepts no messages at the moment (X.3.2).
            Condition::QueueOver(_) | Condition::LoadOver(_) => Some(Enhanced::new("5.3.2")),
            Condition::Any(tests) | Condition::All(tests) if !self.negated => {
                tests.iter().find_map(Self::limit_status)
            }
            _ => None,
        }
    }
}

/// The subject of a `verify` condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verify {
    /// The sender can be routed. Always true for the null sender of bounces.
    Sender,
    /// The recipient can be routed.
    Recipient,
    /// The name in HELO or EHLO belongs to the client.
    Helo,
    /// The client's address has a name that resolves to this address.
    ReverseHost,
    /// The client has a certificate that is signed by a trusted CA.
    Certificate,
}

/// Compiles the value of a keyword. It reports an error if it returns `None`.
type CompileFn = fn(&Setting<'_>, &mut Compiler<'_>) -> Option<Test>;

/// The keywords of conditions, with the options that they take.
const KEYWORDS: &[(&str, &[&str], CompileFn)] = &[
    ("hosts", &[], |s, c| compile_in_list(ListSubject::Client, s, c)),
    ("senders", &[], |s, c| compile_in_list(ListSubject::Sender, s, c)),
    ("sender-domains", &[], |s, c| compile_in_list(ListSubject::SenderDomain, s, c)),
    ("domains", &[], |s, c| compile_in_list(ListSubject::Domain, s, c)),
    ("local-parts", &[], |s, c| compile_in_list(ListSubject::LocalPart, s, c)),
    ("authors", &[], |s, c| compile_in_list(ListSubject::Author, s, c)),
    ("certificate", &[], |s, c| compile_in_list(ListSubject::Certificate, s, c)),
    ("helo-domains", &[], |s, c| compile_in_list(ListSubject::Helo, s, c)),
    ("authenticated", &[], compile_authenticated),
    ("matches", &[], content::compile_matches),
    ("helo-matches", &[], compile_helo_matches),
    ("lookup", &[], compile_lookup),
    ("has-lines", &[], compile_has_lines),
    ("helo-equals", &[], compile_helo_equals),
    ("var", &[], compile_variable),
    ("bare-recipient", &[], |s, c| compile_boolean(Condition::BareRecipient, s, c)),
    ("author-is-user", &["on-behalf"], compile_author_is_user),
    ("sender-is-user", &[], |s, c| compile_boolean(Condition::SenderIsUser, s, c)),
    ("encrypted", &[], |s, c| compile_boolean(Condition::Encrypted, s, c)),
    ("deferral-pending", &[], |s, c| compile_boolean(Condition::DeferralPending, s, c)),
    ("helo-is-address", &[], |s, c| compile_boolean(Condition::HeloIsAddress, s, c)),
    ("client-param", &[], |s, c| compile_parameter(Condition::ClientParameter, s, c)),
    ("server-param", &[], |s, c| compile_parameter(Condition::ServerParameter, s, c)),
    ("service", &[], compile_services),
    ("acl", &[], compile_acl_call),
    ("verify", &["callout"], compile_verify),
    ("dnslists", &["threshold"], compile_dns_lists),
    ("queue-over", &[], |s, c| compile_count(Condition::QueueOver, s, c)),
    ("recipients-over", &[], |s, c| compile_count(Condition::RecipientsOver, s, c)),
    ("load-over", &[], compile_load_over),
    ("size-over", &[], compile_size_over),
    ("rate-over", &["per"], compile_rate_over),
    ("reputation", &[], compile_reputation),
    ("greylist", &[], compile_greylist),
    ("spf", &[], |s, c| compile_check_results(Check::Spf, s, c)),
    ("dkim", &[], |s, c| compile_check_results(Check::Dkim, s, c)),
    ("dmarc", &[], |s, c| compile_check_results(Check::Dmarc, s, c)),
    ("header", &[], content::compile),
    ("single-header", &[], content::compile),
    ("attachments", &[], content::compile),
    ("broken-mime", &[], content::compile),
    ("passes", &[], compile_passes),
    ("malware", &[], compile_malware),
    ("score-over", &[], compile_score_over),
];

/// The keywords that take a block of conditions.
const GROUPS: [&str; 3] = ["any", "all", "not"];

/// Returns the keywords of all conditions.
pub(crate) fn keywords() -> impl Iterator<Item = &'static str> {
    KEYWORDS.iter().map(|(name, ..)| *name).chain(GROUPS)
}

/// Longest time that a delivery may have to wait. Some servers try again only after hours.
const GREYLIST_TIME_MAX: Duration = Duration::from_secs(86_400);

const VERIFY_SUBJECTS: [(&str, Verify); 5] = [
    ("sender", Verify::Sender),
    ("recipient", Verify::Recipient),
    ("helo", Verify::Helo),
    ("reverse-host", Verify::ReverseHost),
    ("certificate", Verify::Certificate),
];

/// Compiles one condition. `stage` is that of the rule, `None` in an auxiliary ACL.
pub(crate) fn compile(
    setting: &Setting<'_>,
    stage: Option<Stage>,
    depth: usize,
    compiler: &mut Compiler<'_>,
) -> Option<Test> {
    let mut test = compile_keyword(setting, stage, depth, compiler)?;
    if let Some(stage) = stage
        && let Some(fact) = missing_fact(&test.condition, stage)
    {
        let what =
            format!("{:?} needs {}, which this stage does not have", setting.name, fact.noun());
        compiler.errors.at(setting.span, what);
    }
    test.text = setting.place(&compiler.errors).text;
    Some(test)
}

/// Compiles a setting with the function for its keyword, or reports that the keyword is unknown.
fn compile_keyword(
    setting: &Setting<'_>,
    stage: Option<Stage>,
    depth: usize,
    compiler: &mut Compiler<'_>,
) -> Option<Test> {
    for (keyword, options, compile_value) in KEYWORDS {
        if *keyword == setting.name {
            setting.only(options, &mut compiler.errors);
            return compile_value(setting, compiler);
        }
    }
    if GROUPS.contains(&setting.name) {
        return compile_group(setting, stage, depth, compiler);
    }
    let known = words().chain(access::source::WORDS);
    compiler.errors.unknown(setting.span, "condition or modifier", setting.name, known);
    None
}

/// Returns a fact that a condition reads and a stage lacks, such as the sender in `connect`.
///
/// Only facts that first become known at `MAIL` or later make this an error. Other missing facts
/// cause [warnings](super::stage_check), because released versions accepted such policies.
fn missing_fact(condition: &Condition, stage: Stage) -> Option<Fact> {
    // Named lists contribute only templates, so the direct facts can be found without them.
    let reads = condition.declaration(&[]).direct_facts;
    reads.iter().find(|fact| *fact.stages().start() >= Stage::Mail && !fact.is_known_in(stage))
}

/// Compiles a block of conditions. `not { … }` is the negation of `all { … }`.
fn compile_group(
    setting: &Setting<'_>,
    stage: Option<Stage>,
    depth: usize,
    compiler: &mut Compiler<'_>,
) -> Option<Test> {
    let children = setting.children.map_or(&[][..], KdlDocument::nodes);
    if children.is_empty() || !setting.values.is_empty() || !setting.options.is_empty() {
        compiler.errors.at(setting.span, format!("expected {} {{ conditions }}", setting.name));
        return None;
    }
    if depth >= limits::POLICY_DEPTH_MAX {
        compiler.errors.at(setting.span, "conditions are nested too deeply");
        return None;
    }
    let mut tests = Vec::new();
    for child in children {
        if let Some(test) = compile(&Setting::node(child), stage, depth + 1, compiler) {
            tests.push(test);
        }
    }
    Some(match setting.name {
        "any" => Test::new(false, Condition::Any(tests)),
        "not" => Test::new(true, Condition::All(tests)),
        _ => Test::new(false, Condition::All(tests)),
    })
}

fn compile_in_list(
    subject: ListSubject,
    setting: &Setting<'_>,
    compiler: &mut Compiler<'_>,
) -> Option<Test> {
    // Logins and local parts share one kind of list, but only a login may have a domain, as in
    // `anna@example.org`. The flag makes `list_of` accept such items.
    compiler.is_list_of_logins = subject == ListSubject::User;
    let list = compiler.list_of(subject.kind(), setting);
    compiler.is_list_of_logins = false;

    if subject == ListSubject::LocalPart {
        warn_about_whole_addresses(&list, setting, compiler);
    }
    Some(Test::new(false, Condition::InList(subject, list)))
}

/// Warns about patterns for whole addresses. Only the condition can tell that they are a mistake,
/// because a named list of local parts may also serve as one of logins, which can have domains.
fn warn_about_whole_addresses(list: &List, setting: &Setting<'_>, compiler: &mut Compiler<'_>) {
    for item in &list.items {
        // This catches `*@example.org` and `anna@*`, but not `*@*`, which can match a local part
        // that itself contains an `@`.
        let is_address = item.text.contains("*@") || item.text.contains("@*");
        if is_address
            && matches!(item.matcher, Matcher::Glob(_))
            && item.text.contains(char::is_alphanumeric)
        {
            let what = "a local part has no domain; put that into the condition `domains`";
            compiler.warn(setting.span, &item.text, Some(what.to_owned()));
        }
    }
}

/// Compiles a condition whose value is a boolean. A false value negates it.
fn compile_boolean(
    condition: Condition,
    setting: &Setting<'_>,
    compiler: &mut Compiler<'_>,
) -> Option<Test> {
    Some(Test::new(!setting.flag(&mut compiler.errors), condition))
}

/// Returns whether a leading `!` negates a setting, and the text without it.
fn negatable_text<'a>(
    setting: &Setting<'a>,
    compiler: &mut Compiler<'_>,
) -> Option<(bool, &'a str)> {
    setting.text("a text", &mut compiler.errors).map(split_negation)
}

/// Compiles a template, and reports the warning that `find_warning` returns for it. The flag in the
/// result says whether a leading `!` negates the condition.
fn compile_template(
    setting: &Setting<'_>,
    compiler: &mut Compiler<'_>,
    find_warning: impl FnOnce(&Template) -> Option<String>,
) -> Option<(bool, Template)> {
    let (negated, text) = negatable_text(setting, compiler)?;
    let template = compiler.template(setting.span, text, Scope::Rule)?;
    compiler.warn(setting.span, text, find_warning(&template));
    Some((negated, template))
}

fn compile_lookup(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Test> {
    let (negated, text) = compile_template(setting, compiler, text_syntax::constant_lookup)?;
    Some(Test::new(negated, Condition::Lookup(text)))
}

fn compile_has_lines(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Test> {
    let tables = compiler.tables;
    let (negated, name) =
        compile_template(setting, compiler, |name| missing_list_table(name, tables))?;
    Some(Test::new(negated, Condition::HasLines(name)))
}

/// Returns a warning if a constant name is not that of a list table.
fn missing_list_table(name: &Template, tables: &Tables) -> Option<String> {
    let name = name.literal()?;
    if tables.lines(name).is_some() {
        return None;
    }
    Some(format!("there is no list table {name}; expected a name like lists/NAME/members"))
}

fn compile_helo_equals(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Test> {
    let (negated, name) = compile_template(setting, compiler, text_syntax::literal_star)?;
    Some(Test::new(negated, Condition::HeloEquals(name)))
}

fn compile_parameter(
    condition: fn(Box<str>) -> Condition,
    setting: &Setting<'_>,
    compiler: &mut Compiler<'_>,
) -> Option<Test> {
    let (negated, name) = negatable_text(setting, compiler)?;
    Some(Test::new(negated, condition(name.into())))
}

fn compile_count(
    condition: fn(u64) -> Condition,
    setting: &Setting<'_>,
    compiler: &mut Compiler<'_>,
) -> Option<Test> {
    let entry = setting.value("a number", &mut compiler.errors)?;
    let limit = number(entry, u64::from(u32::MAX), &mut compiler.errors)?;
    Some(Test::new(false, condition(limit)))
}

fn compile_helo_matches(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Test> {
    let pattern = setting.text("a text", &mut compiler.errors)?;
    let regex = content::compile_regex(setting.span, pattern, compiler)?;
    Some(Test::new(false, Condition::Matches(Placeholder::Helo.into(), regex)))
}

fn compile_acl_call(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Test> {
    let (negated, name) = negatable_text(setting, compiler)?;
    let Some(index) = compiler.acl_names.get(name) else {
        let known: Vec<&str> = compiler.acl_names.keys().map(String::as_str).collect();
        compiler.errors.unknown(setting.span, "acl", name, known);
        return None;
    };
    Some(Test::new(negated, Condition::Acl(*index)))
}

fn compile_dns_lists(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Test> {
    let (lists, threshold) = dns_list::compile(setting, compiler)?;
    Some(Test::new(false, Condition::DnsLists(lists, threshold)))
}

fn compile_load_over(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Test> {
    let entry = setting.value("a load average", &mut compiler.errors)?;
    let limit = load(entry, &mut compiler.errors)?;
    Some(Test::new(false, Condition::LoadOver(limit)))
}

fn compile_size_over(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Test> {
    let entry = setting.value("a size", &mut compiler.errors)?;
    let limit = size(entry, &mut compiler.errors)?;
    Some(Test::new(false, Condition::SizeOver(limit)))
}

fn compile_greylist(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Test> {
    let entry = setting.value("a time like \"5m\"", &mut compiler.errors)?;
    let time = duration(entry, &mut compiler.errors)?;
    if time.is_zero() || time > GREYLIST_TIME_MAX {
        compiler.errors.at(setting.span, "expected a time up to 1d, such as \"5m\"");
    }
    Some(Test::new(false, Condition::Greylist(time)))
}

fn compile_passes(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Test> {
    let (negated, names) = negatable_text(setting, compiler)?;
    let filters = filter::filters_named(setting, names, compiler)?;
    Some(Test::new(negated, Condition::Passes(filters)))
}

fn compile_malware(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Test> {
    let negated = !setting.flag(&mut compiler.errors);
    let finds_malware = true;
    let filters = filter::of_kind(setting, finds_malware, compiler)?;
    Some(Test::new(negated, Condition::Malware(filters)))
}

fn compile_score_over(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Test> {
    let entry = setting.value("a score", &mut compiler.errors)?;
    let limit = match entry.value().as_string().filter(|text| text.contains('{')) {
        Some(text) => ScoreLimit::Text(compiler.template(entry.span(), text, Scope::Rule)?),
        None => ScoreLimit::Fixed(score(entry, &mut compiler.errors)?),
    };
    let finds_malware = false;
    let filters = filter::of_kind(setting, finds_malware, compiler)?;
    Some(Test::new(false, Condition::ScoreOver(limit, filters)))
}

/// Compiles `rate-over="100/1h" per="{user}"`. Without `per`, the rate applies to each client
/// address.
fn compile_rate_over(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Test> {
    let text = setting.text("a rate like \"100/1h\"", &mut compiler.errors)?;
    let Some(rate) = Rate::parse(text, parse_exim_time) else {
        compiler.errors.at(setting.span, "expected a rate like \"100/1h\"");
        return None;
    };
    let key = compile_rate_key(setting, compiler)?;
    Some(Test::new(false, Condition::RateOver(rate, key)))
}

fn compile_rate_key(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Template> {
    let Some(entry) = setting.option("per") else {
        return compiler.template(setting.span, "{client}", Scope::Rule);
    };
    let key = text(entry, "a text like \"{sender}\"", &mut compiler.errors)?;
    compiler.template(entry.span(), key, Scope::Rule)
}

fn compile_verify(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Test> {
    let word = setting.text("what to verify", &mut compiler.errors)?;
    let (negated, word) = split_negation(word);
    let Some((_, verify)) = VERIFY_SUBJECTS.iter().find(|(name, _)| *name == word) else {
        compiler.errors.unknown(
            setting.span,
            "verification",
            word,
            VERIFY_SUBJECTS.map(|(n, _)| n),
        );
        return None;
    };
    let mut options = None;
    if let Some(entry) = setting.option("callout") {
        if !matches!(verify, Verify::Sender | Verify::Recipient) {
            compiler.errors.at(entry.span(), "callouts apply only to a sender or a recipient");
        }
        options = Some(callout::compile(entry, *verify == Verify::Sender, compiler)?);
    }
    Some(Test::new(negated, Condition::Verify(*verify, options)))
}

fn compile_author_is_user(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Test> {
    let option = setting.option("on-behalf");
    let on_behalf = option.is_some_and(|entry| flag(entry, &mut compiler.errors));
    compile_boolean(Condition::AuthorIsUser { on_behalf }, setting, compiler)
}

fn compile_authenticated(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Test> {
    if let [entry] = setting.values.as_slice()
        && entry.value().is_bool()
    {
        let negated = !flag(entry, &mut compiler.errors);
        return Some(Test::new(negated, any_user()));
    }
    match setting.text("users, \"*\" for any", &mut compiler.errors)? {
        // `!*` means "has not logged in". In a list, it would only exclude every user and never
        // match, so we negate the whole condition instead.
        "!*" => Some(Test::new(true, any_user())),
        _ => compile_in_list(ListSubject::User, setting, compiler),
    }
}

fn any_user() -> Condition {
    let anybody = Item::new("*", Matcher::Glob(NamePattern::new("*")));
    Condition::InList(ListSubject::User, List { items: vec![anybody] })
}

fn compile_services(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Test> {
    let (negated, words) = negatable_text(setting, compiler)?;
    let mut found = Vec::new();
    for word in words.split_whitespace() {
        let Some((_, service)) = Service::WORDS.iter().find(|(name, _)| *name == word) else {
            compiler.errors.unknown(setting.span, "service", word, Service::WORDS.map(|(n, _)| n));
            return None;
        };
        found.push(*service);
    }
    Some(Test::new(negated, Condition::Service(found)))
}

fn compile_reputation(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Test> {
    let (negated, words) = negatable_text(setting, compiler)?;
    let wanted = compile_results(setting, words, &Reputation::WORDS, compiler)?;
    Some(Test::new(negated, Condition::Reputation(wanted)))
}

/// Compiles results such as `dmarc="reject quarantine"`.
fn compile_check_results(
    check: Check,
    setting: &Setting<'_>,
    compiler: &mut Compiler<'_>,
) -> Option<Test> {
    let (negated, words) = negatable_text(setting, compiler)?;
    let wanted = compile_results(setting, words, check.words(), compiler)?;
    Some(Test::new(negated, Condition::Checked(check, wanted)))
}

/// Parses result keywords that are separated by spaces. Each must be one of `all`.
fn compile_results(
    setting: &Setting<'_>,
    words: &str,
    all: &[&'static str],
    compiler: &mut Compiler<'_>,
) -> Option<Vec<&'static str>> {
    let mut found = Vec::new();
    for word in words.split_whitespace() {
        match all.iter().find(|known| **known == word) {
            Some(known) => found.push(*known),
            None => {
                compiler.errors.unknown(setting.span, "result", word, all.iter().copied());
                return None;
            }
        }
    }
    if found.is_empty() {
        compiler.errors.at(setting.span, format!("expected results: {}", all.join(" ")));
        return None;
    }
    Some(found)
}

fn compile_variable(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Test> {
    let (name, value) = match setting.values.as_slice() {
        [name] => (name, None),
        [name, value] => (name, Some(value)),
        _ => {
            compiler.errors.at(setting.span, "expected var \"NAME\" or var \"NAME\" \"VALUE\"");
            return None;
        }
    };
    let (negated, name) = split_negation(text(name, "a variable's name", &mut compiler.errors)?);
    if !is_name(name) {
        compiler.errors.at(setting.span, format!("{name:?} is not a valid variable name"));
    }
    let value = match value {
        Some(entry) => {
            let value = text(entry, "a value", &mut compiler.errors)?;
            Some(compiler.template(entry.span(), value, Scope::Rule)?)
        }
        None => None,
    };
    Some(Test::new(
        negated,
        Condition::Variable { name: name.into(), reference: Template::of_variable(name), value },
    ))
}

/// The words that `verify` accepts.
#[cfg(test)]
pub(crate) fn verify_words() -> impl Iterator<Item = &'static str> {
    VERIFY_SUBJECTS.into_iter().map(|(word, _)| word)
}

/// Collects the indexes of the ACLs that a condition calls.
pub(crate) fn collect_called_acls(test: &Test, found: &mut Vec<usize>) {
    match &test.condition {
        Condition::Acl(index) => found.push(*index),
        Condition::Any(tests) | Condition::All(tests) => {
            for test in tests {
                collect_called_acls(test, found);
            }
        }
        _ => {}
    }
}
