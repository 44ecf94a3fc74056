//! The condition `dnslists`: compiles its lists, and decides which answers count.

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
        let answers = answers.iter().filter_map(|answer| match answer {
            IpAddr::V4(v4) => Some(*v4),
            IpAddr::V6(_) => None,
        });
        if answers.clone().any(|answer| self.filter.accepts_answer(answer)) {
            return true;
        }
        if let Some(refusal) = answers.clone().find(|answer| refusals::is_refusal(*answer)) {
            refusals::report_refusal(&self.zone, refusal);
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
        let range = |text: &str| {
            let (first, last) = text.split_once('-').unwrap_or((text, text));
            Some(first.parse::<u8>().ok()?..=last.parse().ok()?).filter(|range| !range.is_empty())
        };
        let ranges = |part: &str| {
            let inner = part.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
            inner.unwrap_or(part).split(';').map(range).collect::<Option<Vec<_>>>()
        };
        let parts: Vec<_> =
            text.replace("..", "-").split('.').map(ranges).collect::<Option<_>>()?;
        parts.try_into().ok().map(Self::Pattern)
    }

    fn accepts_answer(&self, answer: Ipv4Addr) -> bool {
        let is_listing = answer.is_loopback() && !refusals::is_refusal(answer);
        match self {
            Self::All => is_listing,
            Self::Are(named) => named.contains(&answer),
            Self::AreNot(named) => is_listing && !named.contains(&answer),
            Self::Pattern(parts) => parts
                .iter()
                .zip(answer.octets())
                .all(|(ranges, byte)| ranges.iter().any(|range| range.contains(&byte))),
            Self::Bits(masks) => {
                let has = |mask: &Ipv4Addr| *mask & answer == *mask;
                is_listing && masks.iter().any(has)
            }
        }
    }
}

/// Compiles lists such as `zone`, `zone/{sender_domain}`, `zone=127.0.0.2,127.0.0.3`,
/// `zone!=127.0.0.255`, `zone&0.0.0.4`, `zone*2`. Also returns their threshold.
pub(crate) fn compile(
    setting: &Setting<'_>,
    compiler: &mut Compiler<'_>,
) -> Option<(Vec<DnsList>, i32)> {
    let mut threshold = 1;
    if let Some(entry) = setting.option("threshold") {
        threshold = entry.value().as_integer().and_then(|n| i32::try_from(n).ok()).unwrap_or(0);
        if threshold < 1 {
            compiler.errors.at(entry.span(), "expected a number from 1");
        }
    }
    let mut found = Vec::new();
    for entry in &setting.values {
        let words = text(entry, "names of DNS lists", &mut compiler.errors)?;
        for word in words.split_whitespace() {
            let weighted = word.rsplit_once('*').map(|(list, n)| (list, n.parse::<i16>()));
            let (word, weight) = match weighted {
                Some((list, Ok(weight))) => (list, i32::from(weight)),
                _ => (word, 1),
            };
            let (head, subject) = match word.split_once('/') {
                Some((head, subject)) => (head, Some(subject)),
                None => (word, None),
            };
            let subject = match subject {
                Some("{reverse_name}") => Subject::ReverseName,
                Some(text) => Subject::Text(compiler.template(entry.span(), text, Scope::Rule)?),
                None => Subject::Client,
            };
            let end = head.find(['=', '!', '&']).unwrap_or(head.len());
            let (zone, filter) = head.split_at(end);
            if zone.contains('*') {
                let what = format!("expected a weight like *2 or *-1, but found {zone:?}");
                compiler.errors.doubt(entry.span(), what);
            } else if !is_domain(zone.trim_end_matches('.')) {
                let what = "expected the zone of a DNS list; separate zones by spaces only";
                compiler.warn(entry.span(), word, Some(what.to_owned()));
            }
            let filter = compile_filter(filter, entry.span(), compiler);
            found.push(DnsList { zone: zone.into(), subject, filter, weight });
        }
    }
    if found.is_empty() || found.len() > DNS_LISTS_MAX {
        let max = DNS_LISTS_MAX;
        compiler.errors.at(setting.span, format!("expected 1 to {max} DNS lists"));
    }
    Some((found, threshold))
}

type MakeFilter = fn(Vec<Ipv4Addr>) -> AnswerFilter;

fn compile_filter(
    text: &str,
    span: miette::SourceSpan,
    compiler: &mut Compiler<'_>,
) -> AnswerFilter {
    const KINDS: [(&str, MakeFilter); 3] =
        [("!=", AnswerFilter::AreNot), ("=", AnswerFilter::Are), ("&", AnswerFilter::Bits)];
    if text.is_empty() {
        return AnswerFilter::All;
    }
    let pattern = text.strip_prefix('=').filter(|pattern| pattern.contains('['));
    if let Some(filter) = pattern.and_then(AnswerFilter::of_pattern) {
        return filter;
    }
    let known = KINDS.iter().find_map(|(sign, kind)| Some((text.strip_prefix(sign)?, kind)));
    let Some((addresses, kind)) = known else {
        compiler.errors.at(span, format!("{text:?}: expected =, != or &, and IPv4 addresses"));
        return AnswerFilter::All;
    };
    let mut named = Vec::new();
    for address in addresses.split(',') {
        match address.parse() {
            Ok(address) => named.push(address),
            Err(_) => compiler.errors.at(span, format!("{address:?} is not an IPv4 address")),
        }
    }
    kind(named)
}
