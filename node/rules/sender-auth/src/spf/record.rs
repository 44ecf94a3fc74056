//! The syntax of SPF records (RFC 7208 §12). One faulty term makes the whole record an error.
//!
//! A record is `v=spf1` followed by *terms*. A term is either a *directive*, such as `-all` or
//! `ip4:192.0.2.0/24`, or a *modifier* of the form `name=value`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::{
    SpfResult,
    macros::{self, DomainSpec},
};

const VERSION: &str = "v=spf1";

pub(super) struct Record<'a> {
    /// Each mechanism with the result that a match gives.
    pub(super) directives: Vec<(SpfResult, Mechanism<'a>)>,
    pub(super) redirect: Option<DomainSpec<'a>>,
}

/// A test of the client's address (RFC 7208 §5). An omitted domain means the one being checked.
pub(super) enum Mechanism<'a> {
    All,
    Include(DomainSpec<'a>),
    A(Option<DomainSpec<'a>>, Prefixes),
    Mx(Option<DomainSpec<'a>>, Prefixes),
    Ptr(Option<DomainSpec<'a>>),
    Ip(IpAddr, Prefixes),
    Exists(DomainSpec<'a>),
}

/// The number of leading bits that must be equal, for each address family.
#[derive(Clone, Copy)]
pub(super) struct Prefixes {
    v4: u32,
    v6: u32,
}

impl Prefixes {
    const SINGLE_ADDRESS: Self = Self { v4: Ipv4Addr::BITS, v6: Ipv6Addr::BITS };

    pub(super) fn matches(self, network: IpAddr, client: IpAddr) -> bool {
        match (network, client) {
            (IpAddr::V4(one), IpAddr::V4(other)) => {
                (one.to_bits() ^ other.to_bits()).leading_zeros() >= self.v4
            }
            (IpAddr::V6(one), IpAddr::V6(other)) => {
                (one.to_bits() ^ other.to_bits()).leading_zeros() >= self.v6
            }
            _ => false,
        }
    }
}

/// Returns the text after the version, if a TXT record is an SPF record (RFC 7208 §4.5).
pub(super) fn terms(text: &str) -> Option<&str> {
    let (version, terms) = text.split_once(' ').unwrap_or((text, ""));
    if version.eq_ignore_ascii_case(VERSION) { Some(terms) } else { None }
}

impl<'a> Record<'a> {
    /// Parses the [`terms`] of a record. The error is the first faulty term.
    pub(super) fn parse(terms: &'a str) -> Result<Self, &'a str> {
        let mut record = Self { directives: Vec::new(), redirect: None };
        let mut has_explanation = false;
        for term in terms.split(' ').filter(|term| !term.is_empty()) {
            match parse_term(term).ok_or(term)? {
                Term::Directive(result, mechanism) => record.directives.push((result, mechanism)),
                // Each known modifier may appear only once.
                Term::Redirect(_) if record.redirect.is_some() => return Err(term),
                Term::Explanation if has_explanation => return Err(term),
                Term::Redirect(domain) => record.redirect = Some(domain),
                Term::Explanation => has_explanation = true,
                Term::UnknownModifier => {}
            }
        }
        Ok(record)
    }
}

/// A valid term. The values of `exp` and of unknown modifiers are checked, but never used.
enum Term<'a> {
    Directive(SpfResult, Mechanism<'a>),
    Redirect(DomainSpec<'a>),
    Explanation,
    UnknownModifier,
}

fn parse_term(term: &str) -> Option<Term<'_>> {
    if !term.bytes().all(|byte| byte.is_ascii_graphic()) {
        return None;
    }
    match term.split_once('=') {
        Some((name, value)) if is_modifier_name(name) => parse_modifier(name, value),
        _ => parse_directive(term),
    }
}

fn parse_modifier<'a>(name: &str, value: &'a str) -> Option<Term<'a>> {
    match name.to_ascii_lowercase().as_str() {
        "redirect" => DomainSpec::parse(value).map(Term::Redirect),
        "exp" => DomainSpec::parse(value).map(|_| Term::Explanation),
        _ if macros::is_macro_string(value) => Some(Term::UnknownModifier),
        _ => None,
    }
}

fn is_modifier_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

/// Parses `[ qualifier ] mechanism`.
fn parse_directive(term: &str) -> Option<Term<'_>> {
    let (result, term) = match term.split_at_checked(1)? {
        ("+", rest) => (SpfResult::Pass, rest),
        ("-", rest) => (SpfResult::Fail, rest),
        ("~", rest) => (SpfResult::SoftFail, rest),
        ("?", rest) => (SpfResult::Neutral, rest),
        _ => (SpfResult::Pass, term),
    };
    Some(Term::Directive(result, parse_mechanism(term)?))
}

fn parse_mechanism(term: &str) -> Option<Mechanism<'_>> {
    let (name, rest) = term.split_at(term.find([':', '/']).unwrap_or(term.len()));
    let mechanism = match name.to_ascii_lowercase().as_str() {
        "all" if rest.is_empty() => Mechanism::All,
        "include" => Mechanism::Include(parse_target(rest)?),
        "exists" => Mechanism::Exists(parse_target(rest)?),
        "ptr" if rest.is_empty() => Mechanism::Ptr(None),
        "ptr" => Mechanism::Ptr(Some(parse_target(rest)?)),
        "a" => {
            let (target, prefixes) = parse_target_and_prefixes(rest)?;
            Mechanism::A(target, prefixes)
        }
        "mx" => {
            let (target, prefixes) = parse_target_and_prefixes(rest)?;
            Mechanism::Mx(target, prefixes)
        }
        "ip4" => {
            let (address, v4) = split_prefix_length(rest.strip_prefix(':')?, "/", Ipv4Addr::BITS)?;
            Mechanism::Ip(
                IpAddr::V4(address.parse().ok()?),
                Prefixes { v4, ..Prefixes::SINGLE_ADDRESS },
            )
        }
        "ip6" => {
            let (address, v6) = split_prefix_length(rest.strip_prefix(':')?, "/", Ipv6Addr::BITS)?;
            Mechanism::Ip(
                IpAddr::V6(address.parse().ok()?),
                Prefixes { v6, ..Prefixes::SINGLE_ADDRESS },
            )
        }
        _ => return None,
    };
    Some(mechanism)
}

/// Parses `":" domain-spec`.
fn parse_target(text: &str) -> Option<DomainSpec<'_>> {
    DomainSpec::parse(text.strip_prefix(':')?)
}

/// Parses `[ ":" domain-spec ] [ dual-cidr-length ]`.
fn parse_target_and_prefixes(text: &str) -> Option<(Option<DomainSpec<'_>>, Prefixes)> {
    let (text, v6) = split_prefix_length(text, "//", Ipv6Addr::BITS)?;
    let (text, v4) = split_prefix_length(text, "/", Ipv4Addr::BITS)?;
    let target = if text.is_empty() { None } else { Some(parse_target(text)?) };
    Some((target, Prefixes { v4, v6 }))
}

/// Splits off the prefix length at the end of a text. Without one, the length is `bits`.
fn split_prefix_length<'a>(text: &'a str, separator: &str, bits: u32) -> Option<(&'a str, u32)> {
    let (rest, digits) = text.split_at(text.trim_end_matches(|c: char| c.is_ascii_digit()).len());
    let Some(rest) = rest.strip_suffix(separator) else { return Some((text, bits)) };
    let length: u32 = digits.parse().ok()?;
    let has_leading_zero = digits != "0" && digits.starts_with('0');
    if length > bits || has_leading_zero {
        return None;
    }
    Some((rest, length))
}
