//! The condition `dnslists`: compiles its lists, and decides which answers count.
//!
//! A DNS list (RFC 5782) answers with IPv4 addresses that encode why a subject is listed. A rule
//! names each list as `ZONE[FILTER][/SUBJECT][*WEIGHT]`, where the filter selects among those
//! answers. The condition holds if the weights of the matching lists reach its threshold.

mod refusals;

use std::{
    net::{IpAddr, Ipv4Addr},
    ops::RangeInclusive,
};

use ppsw_mail::smtp::address::is_domain;

use crate::language::{
    compiler::Compiler,
    source::{Setting, text},
    template::{Scope, Template},
};

/// Maximum number of DNS lists in one condition. Each costs a DNS query.
const DNS_LISTS_MAX: usize = 16;

/// One list of `dnslists`.
#[derive(Debug)]
pub(crate) struct DnsList {
    pub(crate) zone: Box<str>,
    pub(crate) subject: Subject,
    /// Selects the answers that count.
    pub(crate) filter: AnswerFilter,
    /// Counts towards the threshold.
    pub(crate) weight: i32,
}

/// The name that is looked up in a list.
#[derive(Debug)]
pub(crate) enum Subject {
    /// The address of the client.
    Client,
    /// The client's PTR name, even if that does not resolve to its address.
    ReverseName,
    Text(Template),
}

impl DnsList {
    pub(crate) const fn is_of_addresses(&self) -> bool {
        matches!(self.subject, Subject::Client)
    }

    /// Whether the answers list the subject. Counts and logs a refusal to answer.
    pub(crate) fn is_listing(&self, answers: &[IpAddr]) -> bool {
        for answer in answers {
            if let IpAddr::V4(answer) = *answer
                && self.filter.accepts_answer(answer)
            {
                return true;
            }
        }

        for answer in answers {
            if let IpAddr::V4(answer) = *answer
                && refusals::is_refusal(answer)
            {
                refusals::report_refusal(&self.zone, answer);
                break;
            }
        }
        false
    }
}

/// Selects the answers of a DNS list that count. Without explicit addresses, these are the ones in
/// 127.0.0.0/8. Other answers come from the wildcard of somebody who took over the domain (RFC 5782
/// §2.1), and 127.255.255.0/24 means that the list refuses to answer.
#[derive(Debug)]
pub(crate) enum AnswerFilter {
    All,
    /// `=`: the answer is one of these.
    Are(Vec<Ipv4Addr>),
    /// `!=`: the answer is none of these.
    AreNot(Vec<Ipv4Addr>),
    /// `&`: the answer has all bits of one of these.
    Bits(Vec<Ipv4Addr>),
    /// `=` with brackets: each byte of the answer is in one of its ranges.
    Pattern([Vec<RangeInclusive<u8>>; 4]),
}

impl AnswerFilter {
    /// Parses Postfix's notation for answers, such as `127.0.[0..255].[2;4..7]`.
    pub(crate) fn of_pattern(text: &str) -> Option<Self> {
        let mut parts = Vec::new();
        // Ranges are rewritten first, so that the remaining dots separate the four bytes.
        for part in text.replace("..", "-").split('.') {
            parts.push(parse_ranges(part)?);
        }
        parts.try_into().ok().map(Self::Pattern)
    }

    fn accepts_answer(&self, answer: Ipv4Addr) -> bool {
        let is_listing = answer.is_loopback() && !refusals::is_refusal(answer);
        match self {
            Self::All => is_listing,
            Self::Are(addresses) => addresses.contains(&answer),
            Self::AreNot(addresses) => is_listing && !addresses.contains(&answer),
            Self::Pattern(parts) => parts
                .iter()
                .zip(answer.octets())
                .all(|(ranges, byte)| ranges.iter().any(|range| range.contains(&byte))),
            Self::Bits(masks) => is_listing && masks.iter().any(|mask| *mask & answer == *mask),
        }
    }
}

/// Parses the values that one byte of an answer may have, such as `2` or `[2;4-7]`.
fn parse_ranges(part: &str) -> Option<Vec<RangeInclusive<u8>>> {
    let inner = part.strip_circumfix('[', ']');
    let mut ranges = Vec::new();
    for text in inner.unwrap_or(part).split(';') {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let first: u8 = first.parse().ok()?;
        let last: u8 = last.parse().ok()?;
        if first > last {
            return None;
        }
        ranges.push(first..=last);
    }
    Some(ranges)
}

/// Compiles lists such as `zone`, `zone/{sender_domain}`, `zone=127.0.0.2,127.0.0.3`,
/// `zone!=127.0.0.255`, `zone&0.0.0.4`, `zone*2`. Also returns their threshold.
pub(crate) fn compile(
    setting: &Setting<'_>,
    compiler: &mut Compiler<'_>,
) -> Option<(Vec<DnsList>, i32)> {
    let threshold = compile_threshold(setting, compiler);
    let mut lists = Vec::new();
    for entry in &setting.values {
        let words = text(entry, "names of DNS lists", &mut compiler.errors)?;
        for word in words.split_whitespace() {
            lists.push(compile_list(word, entry, compiler)?);
        }
    }

    if lists.is_empty() || lists.len() > DNS_LISTS_MAX {
        let max = DNS_LISTS_MAX;
        compiler.errors.at(setting.span, format!("expected 1 to {max} DNS lists"));
    }
    Some((lists, threshold))
}

/// Compiles the option `threshold`, which is 1 by default.
fn compile_threshold(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> i32 {
    let Some(entry) = setting.option("threshold") else { return 1 };
    let threshold = entry.value().as_integer().and_then(|n| i32::try_from(n).ok()).unwrap_or(0);
    if threshold < 1 {
        compiler.errors.at(entry.span(), "expected a number from 1");
    }
    threshold
}

/// Compiles one word of `entry`, which has the form `ZONE[FILTER][/SUBJECT][*WEIGHT]`.
fn compile_list(word: &str, entry: &kdl::KdlEntry, compiler: &mut Compiler<'_>) -> Option<DnsList> {
    // Take the word apart from its end: the weight, the subject, and then the filter.
    let (word, weight) = split_weight(word);
    let (zone_and_filter, subject) = match word.split_once('/') {
        Some((zone_and_filter, subject)) => (zone_and_filter, Some(subject)),
        None => (word, None),
    };
    let subject = match subject {
        Some("{reverse_name}") => Subject::ReverseName,
        Some(text) => Subject::Text(compiler.template(entry.span(), text, Scope::Rule)?),
        None => Subject::Client,
    };

    let end = zone_and_filter.find(['=', '!', '&']).unwrap_or(zone_and_filter.len());
    let (zone, filter) = zone_and_filter.split_at(end);
    if zone.contains('*') {
        let what = format!("expected a weight like *2 or *-1, but found {zone:?}");
        compiler.errors.doubt(entry.span(), what);
    } else if !is_domain(zone.trim_end_matches('.')) {
        let what = "expected the zone of a DNS list; separate zones by spaces only";
        compiler.warn(entry.span(), word, Some(what.to_owned()));
    }
    let filter = compile_filter(filter, entry.span(), compiler);
    Some(DnsList { zone: zone.into(), subject, filter, weight })
}

/// Splits `zone*2` into the list and its weight, which is 1 by default.
fn split_weight(word: &str) -> (&str, i32) {
    if let Some((list, weight)) = word.rsplit_once('*')
        && let Ok(weight) = weight.parse::<i16>()
    {
        return (list, i32::from(weight));
    }
    (word, 1)
}

/// Compiles the filter after a zone, such as `=127.0.0.2`. An empty text selects all listings.
fn compile_filter(
    text: &str,
    span: miette::SourceSpan,
    compiler: &mut Compiler<'_>,
) -> AnswerFilter {
    if text.is_empty() {
        return AnswerFilter::All;
    }
    if let Some(pattern) = text.strip_prefix('=')
        && pattern.contains('[')
        && let Some(filter) = AnswerFilter::of_pattern(pattern)
    {
        return filter;
    }

    if let Some(list) = text.strip_prefix("!=") {
        AnswerFilter::AreNot(compile_addresses(list, span, compiler))
    } else if let Some(list) = text.strip_prefix('=') {
        AnswerFilter::Are(compile_addresses(list, span, compiler))
    } else if let Some(list) = text.strip_prefix('&') {
        AnswerFilter::Bits(compile_addresses(list, span, compiler))
    } else {
        compiler.errors.at(span, format!("{text:?}: expected =, != or &, and IPv4 addresses"));
        AnswerFilter::All
    }
}

/// Parses addresses that are separated by commas. Invalid ones are reported and left out.
fn compile_addresses(
    address_list: &str,
    span: miette::SourceSpan,
    compiler: &mut Compiler<'_>,
) -> Vec<Ipv4Addr> {
    let mut addresses = Vec::new();
    for address in address_list.split(',') {
        match address.parse() {
            Ok(address) => addresses.push(address),
            Err(_) => compiler.errors.at(span, format!("{address:?} is not an IPv4 address")),
        }
    }
    addresses
}
