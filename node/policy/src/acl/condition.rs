//! Conditions of rules: their types, and their compilation.

use std::{sync::Arc, time::Duration};

use kdl::KdlDocument;
use ppsw_mail::{message::date::parse_exim_time, smtp::codes::Enhanced};
use regex::Regex;

use super::{
    access,
    callout::{CalloutOptions, ReversePath},
    check::{CHECKS, Check},
    connection::Service,
    content::{self, Content},
    decision::Stage,
    dns_list::{self, DnsList},
    filter,
    rule::{Test, opposite, words},
};
use crate::{
    clients::Reputation,
    language::{
        compiler::Compiler,
        filter::Filter,
        list::{Item, Kind, List, Matcher, NamePattern},
        source::{Setting, duration, flag, load, number, score, size, text},
        template::{Scope, Template, is_name},
    },
    limits,
    rate::Rate,
};

/// A condition of a rule.
#[derive(Debug)]
pub(crate) enum Condition {
    Hosts(List),
    Senders(List),
    SenderDomains(List),
    /// The domain of the recipient is in the list.
    Domains(List),
    LocalParts(List),
    Service(Vec<Service>),
    /// The authenticated user is in the list.
    Authenticated(List),
    /// An address in `From` is in the list.
    Authors(List),
    /// There is one `From` field, and the authenticated user may use every address in it.
    AuthorIsUser,
    /// The authenticated user may use the envelope sender. That is always true of the null sender.
    SenderIsUser,
    Encrypted,
    /// A name of the client's verified certificate is in the list.
    Certificate(List),
    /// The auxiliary ACL with this index accepts.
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
    /// The client is new, and has not tried the delivery for this time.
    Greylist(Duration),
    /// The text has occurred more often than the rate allows.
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
        /// `None`: any value but the empty one matches.
        value: Option<Template>,
    },
    /// The client's entry in `addrparams` has this parameter, and its value is not `no` or similar.
    ClientParameter(Box<str>),
    ServerParameter(Box<str>),
    HeloIsAddress,
    HeloEquals(Template),
    HeloMatches(Regex),
    HeloDomains(List),
    /// The text matches the expression.
    Matches(Template, Regex),
    /// `DEFER_IF_PERMIT` will turn an acceptance into a deferral.
    DeferralPending,
    /// The client gave the recipient without a domain.
    BareRecipient,
    /// The check of the message has one of these results.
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

/// The highest score that is not too much.
#[derive(Debug)]
pub(crate) enum ScoreLimit {
    /// In hundredths of a point.
    Fixed(i32),
    /// The recipients have their own.
    Text(Template),
}

impl Condition {
    /// Whether the condition can be evaluated at once: it asks nobody and counts nothing.
    pub(crate) fn is_plain(&self) -> bool {
        !matches!(
            self,
            Self::Any(_)
                | Self::All(_)
                | Self::Acl(_)
                | Self::AuthorIsUser
                | Self::SenderIsUser
                | Self::Verify(..)
                | Self::DnsLists(..)
                | Self::QueueOver(_)
                | Self::RateOver(..)
                | Self::Reputation(_)
                | Self::Greylist(_)
                | Self::Checked(..)
                | Self::Content(_)
                | Self::Passes(_)
                | Self::Malware(_)
                | Self::ScoreOver(..)
        )
    }
}

impl Test {
    /// The enhanced status code for a limit that is exceeded.
    pub(crate) fn fault(&self) -> Option<Enhanced> {
        match &self.condition {
            // The message is too large (X.3.4).
            Condition::SizeOver(_) => Some(Enhanced::new("5.3.4")),
            // Too many recipients (X.5.3).
            Condition::RecipientsOver(_) => Some(Enhanced::new("5.5.3")),
            // The system accepts no messages at the moment (X.3.2).
            Condition::QueueOver(_) | Condition::LoadOver(_) => Some(Enhanced::new("5.3.2")),
            Condition::Any(tests) | Condition::All(tests) if !self.negated => {
                tests.iter().find_map(Self::fault)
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

/// Names of all conditions.
pub(crate) const CONDITIONS: [&str; 47] = [
    "hosts",
    "senders",
    "sender-domains",
    "domains",
    "local-parts",
    "bare-recipient",
    "service",
    "authenticated",
    "authors",
    "author-is-user",
    "sender-is-user",
    "encrypted",
    "certificate",
    "acl",
    "verify",
    "dnslists",
    "queue-over",
    "load-over",
    "rate-over",
    "reputation",
    "greylist",
    "size-over",
    "recipients-over",
    "lookup",
    "matches",
    "deferral-pending",
    "has-lines",
    "var",
    "client-param",
    "server-param",
    "helo-is-address",
    "helo-equals",
    "helo-matches",
    "helo-domains",
    "spf",
    "dkim",
    "dmarc",
    "header",
    "single-header",
    "attachments",
    "broken-mime",
    "passes",
    "malware",
    "score-over",
    "any",
    "all",
    "not",
];

/// Longest time that a delivery may have to wait. Some servers try again only after hours.
const GREYLIST_TIME_MAX: Duration = Duration::from_secs(86_400);

/// Options of a callout. Times are examples.
const CALLOUT_WORDS: [&str; 8] = [
    "use-sender",
    "use-postmaster",
    "defer-ok",
    "no-cache",
    "random",
    "4m",
    "connect=30s",
    "maxwait=4m",
];

const VERIFY: [(&str, Verify); 5] = [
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
    let mut test = test(setting, stage, depth, compiler)?;
    test.text = setting.place(&compiler.errors).text;
    Some(test)
}

fn test(
    setting: &Setting<'_>,
    stage: Option<Stage>,
    depth: usize,
    compiler: &mut Compiler<'_>,
) -> Option<Test> {
    if !CONDITIONS.contains(&setting.name) {
        let known = words().chain(access::source::WORDS);
        compiler.errors.unknown(setting.span, "condition or modifier", setting.name, known);
        return None;
    }
    check_stage(setting, stage, compiler);
    match setting.name {
        "any" | "all" | "not" => return group(setting, stage, depth, compiler),
        "verify" => return verify(setting, stage, compiler),
        "rate-over" => return rate_over(setting, compiler),
        "dnslists" => {
            let (lists, threshold) = dns_list::compile(setting, compiler)?;
            return Some(Test::new(false, Condition::DnsLists(lists, threshold)));
        }
        _ => setting.only(&[], &mut compiler.errors),
    }
    let plain = |condition| Some(Test::new(false, condition));
    let mut list = |kind| compiler.list_of(kind, setting);
    match setting.name {
        "hosts" => plain(Condition::Hosts(list(Kind::Hosts))),
        "senders" => plain(Condition::Senders(list(Kind::Addresses))),
        "sender-domains" => plain(Condition::SenderDomains(list(Kind::Domains))),
        "domains" => plain(Condition::Domains(list(Kind::Domains))),
        "local-parts" => plain(Condition::LocalParts(list(Kind::LocalParts))),
        "certificate" => plain(Condition::Certificate(list(Kind::Domains))),
        "helo-domains" => plain(Condition::HeloDomains(list(Kind::Domains))),
        "authenticated" => authenticated(setting, compiler),
        "authors" => plain(Condition::Authors(list(Kind::Addresses))),
        "encrypted" | "helo-is-address" | "author-is-user" | "sender-is-user" => {
            let negated = !setting.flag(&mut compiler.errors);
            let condition = match setting.name {
                "encrypted" => Condition::Encrypted,
                "author-is-user" => Condition::AuthorIsUser,
                "sender-is-user" => Condition::SenderIsUser,
                _ => Condition::HeloIsAddress,
            };
            Some(Test::new(negated, condition))
        }
        "bare-recipient" => {
            Some(Test::new(!setting.flag(&mut compiler.errors), Condition::BareRecipient))
        }
        "deferral-pending" => {
            Some(Test::new(!setting.flag(&mut compiler.errors), Condition::DeferralPending))
        }
        "matches" => content::matches(setting, compiler),
        "var" => variable(setting, compiler),
        "size-over" => {
            let entry = setting.value("a size", &mut compiler.errors)?;
            size(entry, &mut compiler.errors).map(Condition::SizeOver).and_then(plain)
        }
        "greylist" => {
            let entry = setting.value("a time like \"5m\"", &mut compiler.errors)?;
            let time = duration(entry, &mut compiler.errors)?;
            if time.is_zero() || time > GREYLIST_TIME_MAX {
                compiler.errors.at(setting.span, "expected a time up to 1d, such as \"5m\"");
            }
            plain(Condition::Greylist(time))
        }
        "header" | "single-header" | "attachments" | "broken-mime" => {
            content::compile(setting, compiler)
        }
        "malware" => {
            let negated = !setting.flag(&mut compiler.errors);
            let filters = filter::of_kind(setting, true, compiler)?;
            Some(Test::new(negated, Condition::Malware(filters)))
        }
        "score-over" => {
            let entry = setting.value("a score", &mut compiler.errors)?;
            let score = match entry.value().as_string().filter(|text| text.contains('{')) {
                Some(text) => {
                    ScoreLimit::Text(compiler.template(entry.span(), text, Scope::Rule)?)
                }
                None => ScoreLimit::Fixed(score(entry, &mut compiler.errors)?),
            };
            let filters = filter::of_kind(setting, false, compiler)?;
            plain(Condition::ScoreOver(score, filters))
        }
        "load-over" => {
            let entry = setting.value("a load average", &mut compiler.errors)?;
            load(entry, &mut compiler.errors).map(Condition::LoadOver).and_then(plain)
        }
        "queue-over" | "recipients-over" => {
            let entry = setting.value("a number", &mut compiler.errors)?;
            let n = number(entry, u64::from(u32::MAX), &mut compiler.errors)?;
            plain(match setting.name {
                "queue-over" => Condition::QueueOver(n),
                _ => Condition::RecipientsOver(n),
            })
        }
        _ => with_text(setting, compiler),
    }
}

/// Compiles conditions that take one text, which may begin with `!`.
fn with_text(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Test> {
    let whole = setting.text("a text", &mut compiler.errors)?;
    let (negated, word) =
        if setting.name == "helo-matches" { (false, whole) } else { opposite(whole) };
    let template = |compiler: &mut Compiler<'_>| compiler.template(setting.span, word, Scope::Rule);
    let condition = match setting.name {
        "service" => Condition::Service(services(setting, word, compiler)?),
        "spf" | "dkim" | "dmarc" => checked(setting, word, compiler)?,
        "reputation" => {
            Condition::Reputation(results(setting, word, &Reputation::WORDS, compiler)?)
        }
        "passes" => Condition::Passes(filter::named(setting, word, compiler)?),
        "acl" => match compiler.acl_names.get(word) {
            Some(index) => Condition::Acl(*index),
            None => {
                let known: Vec<&str> = compiler.acl_names.keys().map(String::as_str).collect();
                compiler.errors.unknown(setting.span, "acl", word, known);
                return None;
            }
        },
        "lookup" => Condition::Lookup(template(compiler)?),
        "has-lines" => Condition::HasLines(template(compiler)?),
        "helo-equals" => Condition::HeloEquals(template(compiler)?),
        "client-param" => Condition::ClientParameter(word.into()),
        "server-param" => Condition::ServerParameter(word.into()),
        _ => Condition::HeloMatches(content::regex(setting.span, word, compiler)?),
    };
    Some(Test::new(negated, condition))
}

/// Reports a condition on an address in a stage that has no such address.
fn check_stage(setting: &Setting<'_>, stage: Option<Stage>, compiler: &mut Compiler<'_>) {
    let Some(stage) = stage else { return };
    let value = setting.values.first().and_then(|entry| entry.value().as_string());
    let value = value.map(|value| opposite(value).1);
    let needs = match (setting.name, value) {
        ("domains" | "local-parts" | "bare-recipient", _) | ("verify", Some("recipient")) => {
            Stage::Rcpt
        }
        ("senders" | "sender-domains" | "sender-is-user" | "size-over", _)
        | ("verify", Some("sender")) => Stage::Mail,
        ("recipients-over" | "greylist", _) => Stage::Rcpt,
        (
            "spf" | "dkim" | "dmarc" | "header" | "single-header" | "attachments" | "broken-mime"
            | "passes" | "malware" | "score-over" | "authors" | "author-is-user",
            _,
        ) => Stage::Data,
        _ => return,
    };
    let known = match needs {
        Stage::Rcpt if setting.name == "recipients-over" => stage >= Stage::Rcpt,
        Stage::Rcpt | Stage::Data => stage == needs,
        _ => (Stage::Mail..=Stage::Data).contains(&stage),
    };
    if !known {
        let whose = match needs {
            Stage::Rcpt => "a recipient",
            Stage::Data => "a message",
            _ => "a sender",
        };
        let what = format!("{:?} needs {whose}, which this stage does not have", setting.name);
        compiler.errors.at(setting.span, what);
    }
}

fn group(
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
    let inner = |child| compile(&Setting::node(child), stage, depth + 1, compiler);
    let tests: Vec<Test> = children.iter().filter_map(inner).collect();
    Some(match setting.name {
        "any" => Test::new(false, Condition::Any(tests)),
        name => Test::new(name == "not", Condition::All(tests)),
    })
}

/// Compiles `rate-over="100/1h" per="{user}"`. Without `per`, the rate applies to each client
/// address.
fn rate_over(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Test> {
    setting.only(&["per"], &mut compiler.errors);
    let text = setting.text("a rate like \"100/1h\"", &mut compiler.errors)?;
    let Some(rate) = Rate::parse(text, parse_exim_time) else {
        compiler.errors.at(setting.span, "expected a rate like \"100/1h\"");
        return None;
    };
    let (span, key) = match setting.option("per") {
        Some(entry) => {
            (entry.span(), self::text(entry, "a text like \"{sender}\"", &mut compiler.errors)?)
        }
        None => (setting.span, "{client}"),
    };
    let key = compiler.template(span, key, Scope::Rule)?;
    Some(Test::new(false, Condition::RateOver(rate, key)))
}

fn verify(
    setting: &Setting<'_>,
    stage: Option<Stage>,
    compiler: &mut Compiler<'_>,
) -> Option<Test> {
    setting.only(&["callout"], &mut compiler.errors);
    check_stage(setting, stage, compiler);
    let word = setting.text("what to verify", &mut compiler.errors)?;
    let (negated, word) = opposite(word);
    let Some((_, verify)) = VERIFY.iter().find(|(name, _)| *name == word) else {
        compiler.errors.unknown(setting.span, "verification", word, VERIFY.map(|(n, _)| n));
        return None;
    };
    let mut callout = None;
    if let Some(entry) = setting.option("callout") {
        if !matches!(verify, Verify::Sender | Verify::Recipient) {
            compiler.errors.at(entry.span(), "callouts apply only to a sender or a recipient");
        }
        let words = text(entry, "options of the callout", &mut compiler.errors)?;
        let mut options = CalloutOptions::default();
        for word in words.split_whitespace() {
            callout_word(word, &mut options, entry.span(), compiler);
        }
        if *verify == Verify::Sender && options.reverse_path == ReversePath::Sender {
            let what = "sender callouts always use <>, because two servers could otherwise call each other in a loop";
            compiler.errors.at(entry.span(), what);
        }
        callout = Some(options);
    }
    Some(Test::new(negated, Condition::Verify(*verify, callout)))
}

/// Sets one option of a callout.
fn callout_word(
    word: &str,
    options: &mut CalloutOptions,
    span: miette::SourceSpan,
    compiler: &mut Compiler<'_>,
) {
    let time = |text| parse_exim_time(text).filter(|time| !time.is_zero());
    match (word, word.split_once('=')) {
        ("use-sender", _) => options.reverse_path = ReversePath::Sender,
        ("use-postmaster", _) => options.reverse_path = ReversePath::Postmaster,
        ("defer-ok", _) => options.defer_ok = true,
        ("no-cache", _) => options.no_cache = true,
        ("random", _) => options.random = true,
        (_, Some(("connect", text))) if time(text).is_some() => options.connect = time(text),
        (_, Some(("maxwait", text))) if time(text).is_some() => options.maxwait = time(text),
        (text, None) if time(text).is_some() => options.time = time(text).unwrap_or(options.time),
        _ => compiler.errors.unknown(span, "option of a callout", word, CALLOUT_WORDS),
    }
}

fn authenticated(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Test> {
    if let [entry] = setting.values.as_slice()
        && entry.value().is_bool()
    {
        let negated = !flag(entry, &mut compiler.errors);
        return Some(Test::new(negated, Condition::Authenticated(any_user())));
    }
    match setting.text("users, \"*\" for any", &mut compiler.errors)? {
        // Compile this as a negated condition. A list with the item `!*` would be empty and never
        // match.
        "!*" => Some(Test::new(true, Condition::Authenticated(any_user()))),
        _ => {
            let list = compiler.list_of(Kind::LocalParts, setting);
            Some(Test::new(false, Condition::Authenticated(list)))
        }
    }
}

fn any_user() -> List {
    List { items: vec![Item::new("*", Matcher::Glob(NamePattern::new("*")))] }
}

fn services(
    setting: &Setting<'_>,
    words: &str,
    compiler: &mut Compiler<'_>,
) -> Option<Vec<Service>> {
    let mut found = Vec::new();
    for word in words.split_whitespace() {
        match Service::WORDS.iter().find(|(name, _)| *name == word) {
            Some((_, service)) => found.push(*service),
            None => {
                compiler.errors.unknown(
                    setting.span,
                    "service",
                    word,
                    Service::WORDS.map(|(n, _)| n),
                );
                return None;
            }
        }
    }
    Some(found)
}

/// Compiles results such as `dmarc="reject quarantine"`.
fn checked(setting: &Setting<'_>, words: &str, compiler: &mut Compiler<'_>) -> Option<Condition> {
    let (_, check) = CHECKS.into_iter().find(|(name, _)| *name == setting.name)?;
    results(setting, words, check.words(), compiler).map(|found| Condition::Checked(check, found))
}

fn results(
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

fn variable(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Test> {
    let (name, value) = match setting.values.as_slice() {
        [name] => (name, None),
        [name, value] => (name, Some(value)),
        _ => {
            compiler.errors.at(setting.span, "expected var \"NAME\" or var \"NAME\" \"VALUE\"");
            return None;
        }
    };
    let (negated, name) = opposite(text(name, "a variable's name", &mut compiler.errors)?);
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
    Some(Test::new(negated, Condition::Variable { name: name.into(), value }))
}

/// The words that `verify` accepts.
#[cfg(test)]
pub(crate) fn verify_words() -> impl Iterator<Item = &'static str> {
    VERIFY.into_iter().map(|(word, _)| word)
}

/// Names of the options of callouts.
#[cfg(test)]
pub(crate) fn callout_words() -> impl Iterator<Item = &'static str> {
    let name = |word: &'static str| word.split('=').next().unwrap_or(word);
    CALLOUT_WORDS.into_iter().map(name).filter(|word| parse_exim_time(word).is_none())
}

/// Collects the indexes of the ACLs that a condition calls.
pub(crate) fn calls(test: &Test, found: &mut Vec<usize>) {
    match &test.condition {
        Condition::Acl(index) => found.push(*index),
        Condition::Any(tests) | Condition::All(tests) => {
            for test in tests {
                calls(test, found);
            }
        }
        _ => {}
    }
}
