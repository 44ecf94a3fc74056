//! Reads `tests.kdl`: DNS records, and envelopes with their expected results.
//!
//! The file has three kinds of statements. `dns` adds records to the zone that all cases share.
//! `test` defines a case by its *facts* (the client and its message) and its expected result.
//! `defaults` sets facts for the tests that follow, and replaces any earlier defaults.
//!
//! ```text
//! defaults client="192.0.2.1"
//! test "strangers cannot relay" to="x@elsewhere.example" { reject 550; }
//! test "alias" to="info@example.org" { deliver "anna@example.org"; }
//! ```
//!
//! A result has two parts. The *verdict* says how the rules treat the message, such as `accept` or
//! `reject`. The targets, `deliver` and `bounce`, are the final addresses that routing gives it.
//! docs/reference/policy-tests.md lists all statements.

use std::net::{IpAddr, Ipv4Addr};

use kdl::{KdlEntry, KdlNode};
use ppsw_mail::canonical;

use super::{
    expectation::{Expectation, ExpectedTarget, ExpectedVerdict},
    simulator::{Client, Envelope, Simulator},
    zone::Zone,
};
use crate::{
    Class, Codes, PolicyError, Service,
    acl::{check::CHECKS, decision::STAGES},
    configuration::compile::document,
    language::{
        diagnostic::Errors,
        source::{Setting, number, size, text},
    },
};

/// Maximum size of the file.
pub const FILE_BYTES_MAX: u64 = 4 << 20;

/// The client of a case that names none: a host that the policy has no reason to trust.
const STRANGER: IpAddr = IpAddr::V4(Ipv4Addr::new(9, 9, 9, 9));

/// The sender of a case that names none.
const SENDER: &str = "sender@assumed.example";

/// The statements that describe the client and its message.
const FACTS: [&str; 16] = [
    "client",
    "client-name",
    "server",
    "port",
    "service",
    "user",
    "tls",
    "certificate",
    "helo",
    "from",
    "to",
    "size",
    "header",
    "spf",
    "dkim",
    "dmarc",
];
const RESULTS: [&str; 7] = ["accept", "hold", "discard", "reject", "defer", "deliver", "bounce"];
const RECORDS: [&str; 6] = ["mx", "address", "name", "txt", "missing", "broken"];

/// The content of a file with test cases.
#[derive(Debug, Default)]
pub struct Cases {
    pub zone: Zone,
    pub cases: Vec<Case>,
}

/// An envelope with its expected result.
#[derive(Debug)]
pub struct Case {
    pub name: String,
    pub line: u32,
    envelope: Envelope,
    expectation: Expectation,
}

impl Case {
    /// Returns a sentence for each difference from the expected result.
    pub async fn failures(&self, simulator: &Simulator) -> Vec<String> {
        self.expectation.failures(&self.envelope.recipients, &simulator.run(&self.envelope).await)
    }
}

impl Cases {
    /// Parses a file.
    ///
    /// # Errors
    /// All mistakes in it.
    pub fn parse(file: &str, source: &str) -> Result<Self, Vec<PolicyError>> {
        let mut errors = Errors::new(file, source);
        let Some(document) = document(source, &mut errors) else { return Err(errors.into_found()) };

        let built_in_defaults =
            Envelope { sender: SENDER.to_owned(), ..Envelope::new(Client::new(STRANGER)) };
        let mut parsed = Self::default();
        let mut defaults = built_in_defaults.clone();
        for node in document.nodes() {
            let errors = &mut errors;
            match node.name().value() {
                "dns" => {
                    for setting in Setting::inner(node, errors) {
                        add_records(&setting, &mut parsed.zone, errors);
                    }
                }
                "defaults" => {
                    defaults = built_in_defaults.clone();
                    for setting in Setting::inner(node, errors) {
                        apply_fact(&setting, &mut defaults, &[], errors);
                    }
                }
                "test" => parsed.cases.extend(parse_case(node, defaults.clone(), errors)),
                other => {
                    errors.unknown(
                        node.name().span(),
                        "statement",
                        other,
                        ["dns", "defaults", "test"],
                    );
                }
            }
        }
        if errors.is_empty() { Ok(parsed) } else { Err(errors.into_found()) }
    }
}

/// Parses a `test` statement. `envelope` has the defaults that are in force.
fn parse_case(node: &KdlNode, mut envelope: Envelope, errors: &mut Errors) -> Option<Case> {
    let statement = Setting::node(node);
    let name = statement.text("the name of the test", errors)?.to_owned();
    let mut verdict = None;
    let mut targets = Vec::new();
    let errors_before = errors.len();
    for setting in Setting::inner(node, errors) {
        match setting.name {
            "deliver" | "bounce" => targets.extend(parse_target(&setting, errors)),
            result if !RESULTS.contains(&result) => {
                apply_fact(&setting, &mut envelope, &RESULTS, errors);
            }
            _ if verdict.is_some() => {
                errors.help(setting.span, "the test has two results", "write a test for each");
            }
            _ => verdict = Some(parse_verdict(&setting, errors)),
        }
    }
    // A faulty statement may be the very recipient or result that the test needs. Stop here, so
    // that the same mistake is not reported again as a missing one.
    if errors.len() > errors_before {
        return None;
    }

    match build_expectation(&envelope, verdict, targets) {
        Ok(expectation) => {
            Some(Case { name, line: statement.place(errors).line, envelope, expectation })
        }
        Err(mistake) => {
            errors.at(statement.span, mistake);
            None
        }
    }
}

/// Combines the results that a test states, or says why it is incomplete or contradicts itself.
fn build_expectation(
    envelope: &Envelope,
    verdict: Option<ExpectedVerdict>,
    targets: Vec<ExpectedTarget>,
) -> Result<Expectation, &'static str> {
    if envelope.recipients.is_empty() {
        return Err("expected a recipient, as in to=\"anna@example.org\"");
    }
    match verdict {
        None if targets.is_empty() => {
            Err("expected a result: accept, hold, discard, reject, defer, deliver or bounce")
        }
        // `deliver` and `bounce` imply `accept`.
        None => Ok(Expectation { verdict: ExpectedVerdict::Accept, targets }),
        Some(ExpectedVerdict::Discard | ExpectedVerdict::Refuse { .. }) if !targets.is_empty() => {
            Err("deliver and bounce need mail that is accepted or held")
        }
        Some(verdict) => Ok(Expectation { verdict, targets }),
    }
}

/// Applies a statement about the client or its message. `others` are further words that are valid
/// in its place, and are only used to suggest a correction for an unknown word.
/// Mistakes go to `errors`, so the caller can ignore the result, which only serves `?`.
fn apply_fact(
    setting: &Setting<'_>,
    envelope: &mut Envelope,
    others: &[&str],
    errors: &mut Errors,
) -> Option<()> {
    setting.only(&[], errors);
    let client = &mut envelope.client;
    match setting.name {
        "client" => {
            client.address = parse_address(setting.value("an IP address", errors)?, errors)?
        }
        "server" => client.server = parse_address(setting.value("an IP address", errors)?, errors),
        "client-name" => client.name = owned_text(setting, "a host name", errors),
        "port" => {
            let port = number(setting.value("a port", errors)?, u16::MAX.into(), errors)?;
            client.port = port.try_into().ok();
        }
        "service" => {
            client.service =
                parse_word(setting.value("a service", errors)?, "service", &Service::WORDS, errors)
        }
        "user" => client.user = owned_text(setting, "the name of a user", errors),
        "tls" => client.tls = setting.flag(errors),
        "certificate" => client.certificate = owned_text(setting, "a host name", errors),
        "helo" => envelope.helo = owned_text(setting, "a host name", errors),
        "from" => envelope.sender = without_brackets(setting.text("an address, or <>", errors)?),
        "to" => {
            let all = setting.values.iter().filter_map(|entry| text(entry, "an address", errors));
            envelope.recipients = all.map(without_brackets).collect();
        }
        "size" => envelope.size = size(setting.value("a size", errors)?, errors),
        "header" => {
            let field = setting.text("a field such as \"Subject: text\"", errors)?;
            if !field.contains(':') {
                errors
                    .at(setting.span, "expected a field with its name, such as \"Subject: text\"");
            }
            for line in field.lines() {
                envelope.content.bytes.extend([line, "\r\n"].concat().bytes());
            }
        }
        _ => assume_check_result(setting, envelope, others, errors)?,
    }
    Some(())
}

/// Applies `spf`, `dkim` or `dmarc`, and reports any other statement as unknown.
fn assume_check_result(
    setting: &Setting<'_>,
    envelope: &mut Envelope,
    others: &[&str],
    errors: &mut Errors,
) -> Option<()> {
    let name = setting.name;
    let Some((_, check)) = CHECKS.iter().find(|(known, _)| *known == name) else {
        errors.unknown(setting.span, "statement", name, FACTS.iter().chain(others).copied());
        return None;
    };
    let words: Vec<_> = check.words().iter().map(|word| (*word, *word)).collect();
    let result = parse_word(setting.value("a result", errors)?, "result", &words, errors)?;
    // The first result for a check counts, so this overrides the defaults.
    envelope.content.results.insert(0, (*check, result));
    Some(())
}

/// Parses `accept`, `hold`, `discard`, `reject` or `defer`. The last two may have reply codes, a
/// text and a stage.
fn parse_verdict(setting: &Setting<'_>, errors: &mut Errors) -> ExpectedVerdict {
    let name = setting.name;
    let verdict = match name {
        "reject" => return parse_refusal(setting, Class::Never, errors),
        "defer" => return parse_refusal(setting, Class::Later, errors),
        "hold" => ExpectedVerdict::Hold,
        "discard" => ExpectedVerdict::Discard,
        _ => ExpectedVerdict::Accept,
    };
    setting.only(&[], errors);
    if !setting.values.is_empty() {
        let what = format!("{name} takes no value: write it in the block, as {{ {name} }}");
        errors.at(setting.span, what);
    }
    verdict
}

/// Parses `reject` or `defer`. The codes are optional, and may be written as `550`, `"5.1.1"` or
/// `"550 5.1.1"`. Their first digit must be that of `class`: 5 for `reject`, and 4 for `defer`.
fn parse_refusal(setting: &Setting<'_>, class: Class, errors: &mut Errors) -> ExpectedVerdict {
    setting.only(&["text", "stage"], errors);
    let given = setting.values.iter().copied().map(value_as_text).collect::<Vec<_>>().join(" ");
    let codes = Codes::parse(&given).filter(|codes| codes.class() == Some(class));
    if codes.is_none() && !given.is_empty() {
        let digit = class as u8;
        errors.at(
            setting.span,
            format!(
                "expected codes such as \"{digit}50\" or \"{digit}50 {digit}.7.1\", found {given:?}"
            ),
        );
    }
    let stage =
        setting.option("stage").and_then(|entry| parse_word(entry, "stage", &STAGES, errors));
    ExpectedVerdict::Refuse {
        class,
        codes: codes.unwrap_or_default(),
        text: text_option(setting, "text", errors),
        stage,
    }
}

/// Parses `deliver` or `bounce`, which names an address that routing is expected to reach.
fn parse_target(setting: &Setting<'_>, errors: &mut Errors) -> Option<ExpectedTarget> {
    let bounces = setting.name == "bounce";
    setting.only(if bounces { &[] } else { &["host", "router", "transport", "sender"] }, errors);
    Some(ExpectedTarget {
        address: without_brackets(setting.text("an address", errors)?),
        bounces,
        host: text_option(setting, "host", errors),
        router: text_option(setting, "router", errors),
        transport: text_option(setting, "transport", errors),
        sender: text_option(setting, "sender", errors).as_deref().map(without_brackets),
    })
}

/// The arguments of a statement in the block `dns`.
struct RecordArguments<'a> {
    /// The name or address that owns the records.
    owner: &'a KdlEntry,
    /// One value per record. `missing` and `broken` take only names, which are all listed here.
    values: &'a [&'a KdlEntry],
}

/// Checks the kind of record and the number of arguments. Returns `None` after reporting an error.
fn record_arguments<'a>(
    setting: &'a Setting<'_>,
    errors: &mut Errors,
) -> Option<RecordArguments<'a>> {
    let kind = setting.name;
    if !RECORDS.contains(&kind) {
        errors.unknown(setting.span, "kind of record", kind, RECORDS);
        return None;
    }
    let first_value = match kind {
        "missing" | "broken" => 0,
        _ => 1,
    };
    if setting.values.len() <= first_value {
        errors.at(setting.span, format!("expected a name and the values after {kind}"));
        return None;
    }
    Some(RecordArguments { owner: setting.values[0], values: &setting.values[first_value..] })
}

/// Adds a statement of the block `dns` to a zone.
/// Mistakes go to `errors`, so the caller can ignore the result, which only serves `?`.
fn add_records(setting: &Setting<'_>, zone: &mut Zone, errors: &mut Errors) -> Option<()> {
    setting.only(&[], errors);
    let RecordArguments { owner, values } = record_arguments(setting, errors)?;

    // MX hosts are preferred in the order in which they are listed.
    for (preference, entry) in (1..=u16::MAX).zip(values.iter().copied()) {
        let records = std::mem::take(&mut zone.records);
        zone.records = match setting.name {
            "mx" => records.with_mx(
                &parse_name(owner, errors)?,
                preference,
                &parse_name(entry, errors)?,
            ),
            "address" => {
                records.with_address(&parse_name(owner, errors)?, parse_address(entry, errors)?)
            }
            // `name ADDRESS NAME` adds a PTR record, and the address record that confirms it.
            "name" => records.with_host(&parse_name(entry, errors)?, parse_address(owner, errors)?),
            "txt" => records.with_text(&parse_name(owner, errors)?, text(entry, "a text", errors)?),
            // Queries for a `broken` name fail temporarily. The last arm is `missing`, which is
            // needed because the simulated DNS otherwise assumes that every name exists.
            "broken" => records.broken(&parse_name(entry, errors)?),
            _ => {
                zone.missing.insert(parse_name(entry, errors)?);
                records
            }
        };
    }
    Some(())
}

/// Parses a name in the DNS into its canonical form.
fn parse_name(entry: &KdlEntry, errors: &mut Errors) -> Option<String> {
    let name = text(entry, "a name", errors)?;
    Some(canonical(name.trim_end_matches('.')).into_owned())
}

fn owned_text(setting: &Setting<'_>, expected: &str, errors: &mut Errors) -> Option<String> {
    setting.text(expected, errors).map(str::to_owned)
}

/// Returns a string without its quotes, or the text of any other value, such as a reply code.
fn value_as_text(entry: &KdlEntry) -> String {
    entry.value().as_string().map_or_else(|| entry.value().to_string(), str::to_owned)
}

fn text_option(setting: &Setting<'_>, name: &str, errors: &mut Errors) -> Option<String> {
    text(setting.option(name)?, "a text", errors).map(str::to_owned)
}

fn parse_address(entry: &KdlEntry, errors: &mut Errors) -> Option<IpAddr> {
    let given = text(entry, "an IP address", errors)?;
    let address = given.parse::<IpAddr>().ok();
    if address.is_none() {
        errors.at(entry.span(), format!("expected an IP address, found {given:?}"));
    }
    address.map(|address| address.to_canonical())
}

fn parse_word<T: Copy>(
    entry: &KdlEntry,
    kind: &str,
    known: &[(&str, T)],
    errors: &mut Errors,
) -> Option<T> {
    let given = text(entry, "a word", errors)?;
    let found = known.iter().find(|(word, _)| *word == given);
    if found.is_none() {
        errors.unknown(entry.span(), kind, given, known.iter().map(|(word, _)| *word));
    }
    found.map(|(_, value)| *value)
}

/// Removes the angle brackets around an address, if it has any.
fn without_brackets(address: &str) -> String {
    address
        .strip_prefix('<')
        .and_then(|inner| inner.strip_suffix('>'))
        .unwrap_or(address)
        .to_owned()
}
