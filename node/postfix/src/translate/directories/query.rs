//! The parts that queries of LDAP and of SQL have in common.
//!
//! A Postfix query compares fields of a record with the lookup key (`%s`), its local part (`%u`) or
//! its domain (`%d`). Each such comparison is parsed into a [`KeyComparison`]. An [`Export`]
//! reverses the lookup: it lists all records, and builds their keys from the compared fields. In
//! its templates for table entries, such as `{user}@{domain} {maildrop}`, braces enclose the name
//! of a field.

use std::collections::{BTreeMap, BTreeSet};

use crate::read::text::{assignment, logical_lines, words};

/// Limits of a query, which keep its analysis short.
pub(super) const QUERY_BYTES_MAX: usize = 3_000;
pub(super) const DEPTH_MAX: usize = 20;

/// The reason why the query of a table cannot be turned into one that lists all keys.
#[derive(Debug, thiserror::Error)]
pub(super) enum QueryError {
    #[error("its setting {0} has no equivalent")]
    UnknownSetting(String),
    #[error("its setting domain is not a plain list")]
    DomainList,
    #[error("its result_format has more than one %s, or another placeholder")]
    ResultFormat,
    #[error("its query finds a user in every domain, because the file has no setting domain")]
    NoDomain,
    #[error("its query does more than compare fields with %s, or with %u and %d")]
    TooComplex,
    #[error("it logs in with SASL or follows referrals")]
    SaslOrReferrals,
    #[error("its server is given as a URI, which may contain a password")]
    ServerUri,
    #[error(transparent)]
    Toml(#[from] toml::ser::Error),
}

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

/// The part of the key with which a field is compared.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum KeyPart {
    Whole,
    Local,
    Domain,
}

impl KeyPart {
    pub(super) fn parse(text: &str) -> Option<Self> {
        match text {
            "%s" | "%u@%d" => Some(Self::Whole),
            "%u" => Some(Self::Local),
            "%d" => Some(Self::Domain),
            _ => None,
        }
    }
}

/// A part of the lookup key, and the fields of which at least one must be equal to it.
pub(super) type KeyComparison = (KeyPart, Vec<String>);

/// Combines the alternatives of an "or". Returns `None` unless all compare the same part.
pub(super) fn merge_alternatives(
    alternatives: impl Iterator<Item = Option<KeyComparison>>,
) -> Option<KeyComparison> {
    let alternatives: Vec<KeyComparison> = alternatives.collect::<Option<_>>()?;
    let part = alternatives.first()?.0;
    if alternatives.iter().any(|(other, _)| *other != part) {
        return None;
    }
    let fields = alternatives.into_iter().flat_map(|(_, fields)| fields).collect();
    Some((part, fields))
}

/// A command that lists all records of a table.
pub(super) struct Export {
    pub(super) command: Vec<String>,
    /// A key finds a record if all of these hold.
    pub(super) matches: Vec<KeyComparison>,
    /// The fields that are returned.
    pub(super) results: Vec<String>,
    /// A sentence about the password, which is never copied, or nothing.
    pub(super) password_advice: String,
}

impl Export {
    /// Writes the settings of the `[[table_source]]`. In `format`, `%s` stands for a result.
    pub(super) fn section(&self, settings: &Settings, format: &str) -> Result<String, QueryError> {
        let domains = words(settings.get("domain").unwrap_or_default());
        if domains.iter().any(|domain| domain.contains([':', '/', '!', '{', '}'])) {
            return Err(QueryError::DomainList);
        }
        if format.replacen("%s", "", 1).contains(['%', '{', '}']) {
            return Err(QueryError::ResultFormat);
        }

        let mut entries = BTreeSet::new();
        for key in self.key_templates(&domains)? {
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

    /// Returns the templates of the keys.
    fn key_templates(&self, domains: &[&str]) -> Result<Vec<String>, QueryError> {
        let mut matches = self.matches.clone();
        // Sorting puts the local part before the domain, as the patterns below expect.
        matches.sort();
        match matches.as_slice() {
            [(KeyPart::Whole, fields)] => {
                Ok(fields.iter().map(|field| placeholder(field)).collect())
            }
            [(KeyPart::Local, local_part_fields), (KeyPart::Domain, fields)] => Ok(fields
                .iter()
                .flat_map(|field| address_templates(local_part_fields, &placeholder(field)))
                .collect()),
            [(KeyPart::Local, _)] if domains.is_empty() => Err(QueryError::NoDomain),
            [(KeyPart::Local, local_part_fields)] => Ok(domains
                .iter()
                .flat_map(|domain| address_templates(local_part_fields, domain))
                .collect()),
            _ => Err(QueryError::TooComplex),
        }
    }
}

/// Returns `{FIELD}`, which stands for the value of a field in a template.
fn placeholder(field: &str) -> String {
    format!("{{{field}}}")
}

/// Returns the template `{FIELD}@domain` for each of the fields in `local_part_fields`.
fn address_templates(local_part_fields: &[String], domain: &str) -> Vec<String> {
    local_part_fields.iter().map(|local| format!("{{{local}}}@{domain}")).collect()
}
