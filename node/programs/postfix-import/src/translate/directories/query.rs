//! The parts that queries of LDAP and of SQL have in common.
//!
//! A Postfix query compares fields of a record with the lookup key (`%s`), its local part (`%u`) or
//! its domain (`%d`). Its condition is first multiplied out into [`Alternatives`], because each of
//! those can take its keys from other fields. An [`Export`] then lists the records of all
//! alternatives. In its templates for table entries, such as `{user}@{domain} {maildrop}`, braces
//! enclose the name of a field.

use std::collections::{BTreeMap, BTreeSet};

use super::error::QueryError;
use crate::read::text::{assignment, logical_lines, words};

/// Limits of a query, which keep its analysis short.
pub(super) const QUERY_BYTES_MAX: usize = 3_000;
pub(super) const DEPTH_MAX: usize = 20;
pub(super) const ALTERNATIVES_MAX: usize = 32;

/// The file that describes a table.
pub(super) struct Settings(BTreeMap<String, String>);

impl Settings {
    pub(super) fn read(text: &str) -> Self {
        let lines = logical_lines(text);
        let pairs = lines
            .iter()
            .filter(|line| !line.is_comment())
            .filter_map(|line| assignment(&line.text));
        Self(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    pub(super) fn is_on(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| ["yes", "true"].contains(&&*value.to_lowercase()))
    }

    pub(super) fn result_format(&self) -> &str {
        self.get("result_format").or_else(|| self.get("result_filter")).unwrap_or("%s")
    }

    /// Returns the domains to whose addresses the table is confined, if it is.
    pub(super) fn domains(&self) -> Result<Vec<&str>, QueryError> {
        let domains = words(self.get("domain").unwrap_or_default());
        if domains.iter().any(|domain| domain.contains([':', '/', '!', '{', '}'])) {
            return Err(QueryError::DomainList);
        }
        Ok(domains)
    }

    /// Fails for a setting that is not among the known ones, because it might change the result.
    pub(super) fn reject_unknown(&self, known: &str) -> Result<(), QueryError> {
        let common = ["domain", "result_format", "result_filter", "expansion_limit"];
        let known: Vec<&str> = words(known).into_iter().chain(common).collect();
        let mut names = self.0.keys().filter(|name| self.get(name).is_some());
        match names.find(|name| !known.contains(&name.as_str())) {
            Some(name) => Err(QueryError::UnknownSetting(name.clone())),
            None => Ok(()),
        }
    }
}

/// The use that the policy makes of a table.
#[derive(Clone, Copy)]
pub(super) struct Purpose {
    /// Whether the values do not matter.
    pub(super) keys_only: bool,
    /// Whether a search for an address ends with the key `@domain`.
    pub(super) has_catch_alls: bool,
    /// Whether `+` is the only character that begins a suffix.
    pub(super) has_plus_suffixes: bool,
}

/// A part of the lookup key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum KeyPart {
    Whole,
    Local,
    Domain,
}

/// A condition in disjunctive normal form: it holds if all terms of one alternative hold.
pub(super) type Alternatives<T> = Vec<Vec<T>>;

/// Returns the condition that holds if any of the operands does.
pub(super) fn any_of<T>(
    operands: impl IntoIterator<Item = Result<Alternatives<T>, QueryError>>,
) -> Result<Alternatives<T>, QueryError> {
    let mut alternatives = Vec::new();
    for operand in operands {
        alternatives.extend(operand?);
        if alternatives.len() > ALTERNATIVES_MAX {
            return Err(QueryError::TooComplex);
        }
    }
    Ok(alternatives)
}

/// Returns the condition that holds if all of the operands do.
pub(super) fn all_of<T: Clone>(
    operands: impl IntoIterator<Item = Result<Alternatives<T>, QueryError>>,
) -> Result<Alternatives<T>, QueryError> {
    let mut alternatives = vec![Vec::new()];
    for operand in operands {
        let operand = operand?;
        if alternatives.len() * operand.len() > ALTERNATIVES_MAX {
            return Err(QueryError::TooComplex);
        }
        for terms in std::mem::take(&mut alternatives) {
            alternatives.extend(operand.iter().map(|more| [&terms[..], &more[..]].concat()));
        }
    }
    Ok(alternatives)
}

/// A command that lists all records of a table.
#[derive(Debug, Default)]
pub(super) struct Export {
    pub(super) command: Vec<String>,
    /// The templates that the records fill, each with the part of the key that it yields.
    pub(super) keys: BTreeSet<(KeyPart, String)>,
    /// The fields that are returned. There are none if only the keys count.
    pub(super) results: Vec<String>,
    /// Sentences about what the command needs on a node, and about where the copy can answer
    /// differently from Postfix.
    pub(super) advice: Vec<String>,
}

impl Export {
    /// Whether the table has keys of the form `@domain` in place of all addresses of a domain.
    pub(super) fn finds_whole_domains(&self) -> bool {
        self.keys.iter().any(|(part, _)| *part == KeyPart::Domain)
    }

    /// Writes the settings of the `[[table_source]]`. In `format`, `%s` stands for a result.
    pub(super) fn section(
        &self,
        settings: &Settings,
        format: &str,
        purpose: Purpose,
    ) -> Result<String, QueryError> {
        let domains = settings.domains()?;
        if format.replacen("%s", "", 1).contains(['%', '{', '}']) {
            return Err(QueryError::ResultFormat);
        }
        if self.finds_whole_domains() {
            self.check_whole_domains(&domains, purpose)?;
        }

        let mut entries = BTreeSet::new();
        for key in self.key_templates(&domains)? {
            if purpose.keys_only {
                entries.insert(format!("{key} {format}"));
            }
            for result in &self.results {
                entries.insert(format!("{key} {}", format.replace("%s", &placeholder(result))));
            }
        }

        let mut section = toml::Table::new();
        section.insert("command".to_owned(), self.command.clone().into());
        section.insert("entries".to_owned(), Vec::from_iter(entries).into());
        if !domains.is_empty() {
            section.insert("key_domains".to_owned(), domains.into());
        }
        Ok(toml::to_string_pretty(&section)?)
    }

    /// Fails unless the key `@domain` can stand for all addresses of a domain.
    fn check_whole_domains(&self, domains: &[&str], purpose: Purpose) -> Result<(), QueryError> {
        if !purpose.has_catch_alls {
            return Err(QueryError::WholeDomain("this kind of table has no key for just those"));
        }
        if !domains.is_empty() {
            return Err(QueryError::WholeDomain("is also confined by the setting domain"));
        }
        // Postfix would join both results, but a search ends at the first key that it finds.
        if !purpose.keys_only && self.keys.iter().any(|(part, _)| *part != KeyPart::Domain) {
            return Err(QueryError::WholeDomain("adds its result to those of single addresses"));
        }
        Ok(())
    }

    /// Returns the templates of the whole keys.
    fn key_templates(&self, domains: &[&str]) -> Result<Vec<String>, QueryError> {
        let mut templates = Vec::new();
        for (part, template) in &self.keys {
            match part {
                KeyPart::Whole => templates.push(template.clone()),
                KeyPart::Domain => templates.push(format!("@{template}")),
                KeyPart::Local if domains.is_empty() => return Err(QueryError::NoDomain),
                KeyPart::Local => {
                    templates.extend(domains.iter().map(|domain| format!("{template}@{domain}")));
                }
            }
        }
        Ok(templates)
    }
}

/// Returns `{FIELD}`, which stands for the value of a field in a template.
pub(super) fn placeholder(field: &str) -> String {
    format!("{{{field}}}")
}
