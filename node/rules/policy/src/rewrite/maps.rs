//! The rewriting rules `map` and `masquerade`, which work like Postfix's `canonical_maps` and
//! `masquerade_domains`.
//!
//! `map` looks the new address up in tables. `masquerade` replaces a subdomain by a listed parent,
//! so that `ann@host.example.org` becomes `ann@example.org`.

use ppsw_mail::{canonical, local_part::unquoted, smtp::address::is_ascii_label};

use super::Match;
use crate::{
    language::{
        compiler::{Compiler, negation},
        list::{Kind, List, Subject},
        mapping::{Mapped, Mapping},
        slots::{LocalSource, Misfit, NewAddress},
        source::{Setting, flag, text},
    },
    tables::Order,
};

/// A rule that finds the new address without a pattern and a replacement.
#[derive(Debug)]
pub(crate) enum Replacer {
    Map(Mapping),
    Masquerade {
        /// Pairs of `(is_exempt, parent)`, where a leading `!` in the policy exempts the subdomains
        /// of that parent. The first pair that matches decides.
        domains: Vec<(bool, String)>,
        /// The local parts whose addresses keep their domain.
        except: List,
    },
}

impl Replacer {
    /// Returns the new address, or `None` if the rule does not match.
    pub(super) fn apply(&self, candidate: &Match<'_>) -> Option<Result<NewAddress, Misfit>> {
        let definitions = candidate.definitions;
        match self {
            Self::Map(mapping) => match mapping.apply(candidate, candidate.address)? {
                Ok(Mapped::Addresses(addresses)) => addresses.into_iter().next().map(Ok),
                Ok(Mapped::Fail(_) | Mapped::Defer) => None,
                Err(misfit) => Some(Err(misfit)),
            },
            Self::Masquerade { domains, except } => {
                let local = candidate.local.shown();
                let domain = canonical(candidate.domain.shown());
                let (is_exempt, parent) =
                    domains.iter().find(|(_, parent)| is_at_or_below(&domain, parent))?;
                let is_unchanged = *is_exempt
                    || *parent == domain
                    || definitions.holds(except, Subject::LocalPart(&unquoted(local)));
                if is_unchanged {
                    return None;
                }
                let domain = Some(parent.clone());
                let local = local.to_owned();
                let local_source = LocalSource::Recipient;
                Some(Ok(NewAddress { local, domain, local_source, ..NewAddress::default() }))
            }
        }
    }
}

pub(super) fn compile_map(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Replacer> {
    setting.only(&["keep-suffix", "repeat", "flags", "open"], &mut compiler.errors);
    let names = setting.text("the names of tables", &mut compiler.errors)?;
    let search = compiler.search(Order::Address, names, setting.span)?;
    let keeps_suffix =
        setting.option("keep-suffix").is_none_or(|entry| flag(entry, &mut compiler.errors));
    Some(Replacer::Map(Mapping { search, keeps_suffix }))
}

pub(super) fn compile_masquerade(
    setting: &Setting<'_>,
    compiler: &mut Compiler<'_>,
) -> Option<Replacer> {
    setting.only(&["except", "flags"], &mut compiler.errors);
    let entry = setting.value("domains", &mut compiler.errors)?;
    let words = text(entry, "domains", &mut compiler.errors)?.split_whitespace().map(negation);
    let domains: Vec<(bool, String)> =
        words.map(|(is_exempt, domain)| (is_exempt, canonical(domain).into_owned())).collect();
    if domains.is_empty()
        || !domains.iter().all(|(_, domain)| domain.split('.').all(is_ascii_label))
    {
        let what = "expected domains separated by spaces, like \"!lab.example.org example.org\"";
        compiler.errors.at(entry.span(), what);
    }
    let mut except = List::default();
    if let Some(entry) = setting.option("except") {
        compiler.words(Kind::LocalParts, entry, &mut except.items);
    }
    Some(Replacer::Masquerade { domains, except })
}

/// Whether `domain` is `parent` or one of its subdomains.
fn is_at_or_below(domain: &str, parent: &str) -> bool {
    let start = domain.strip_suffix(parent);
    start.is_some_and(|start| start.is_empty() || start.ends_with('.'))
}
