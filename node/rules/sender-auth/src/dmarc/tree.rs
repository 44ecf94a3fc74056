//! The DNS tree walk (RFC 9989 §4.10), which finds policies and the borders of organizations.
//!
//! A walk looks for a `_dmarc` record at a domain and then at each of its parents. A record may
//! declare a *boundary*: its name is the top of an organization, or a public suffix such as `co.uk`
//! under which organizations register. Without one, the topmost record marks the organization.

use std::iter;

use super::{
    Policy,
    record::{Boundary, Record},
};
use crate::{Family, Lookup, LookupError, name};

/// A walk skips the parents that have more labels, so it takes at most eight queries.
const PARENT_LABELS_MAX: usize = 7;

/// Reads the records around one author domain, each of them once.
pub(super) struct Tree<'a> {
    dns: &'a dyn Lookup,
    author: &'a str,
    /// The outcome of the lookup for each domain so far, including failures.
    cached: Vec<(&'a str, Result<Option<Record>, LookupError>)>,
}

/// The record that applies to an author. Its policy depends on whether the author's domain exists.
#[derive(Clone, Copy)]
pub(super) struct Applicable {
    pub(super) record: Record,
    if_existing: Option<Policy>,
    if_missing: Option<Policy>,
}

impl Applicable {
    pub(super) fn strictest(self) -> Option<Policy> {
        self.if_existing.max(self.if_missing)
    }
}

/// The records that a walk has seen below the name that it has reached.
#[derive(Default)]
struct RecordsBelow {
    /// The record that is nearest to the root.
    highest: Option<Record>,
    /// The record of the previous name in the walk.
    child: Option<Record>,
}

impl RecordsBelow {
    /// Moves up past a name, which has this record.
    fn climb(&mut self, record: Option<Record>) {
        self.highest = record.or(self.highest);
        self.child = record;
    }
}

impl<'a> Tree<'a> {
    pub(super) const fn new(dns: &'a dyn Lookup, author: &'a str) -> Self {
        Self { dns, author, cached: Vec::new() }
    }

    /// Returns the record that applies to the author, and its policy for them (RFC 9989 §4.10.1).
    pub(super) async fn policy(&mut self) -> Result<Option<(Record, Policy)>, LookupError> {
        let Some(applicable) = self.applicable().await? else { return Ok(None) };
        let policy = self.choose_policy(applicable).await?;
        Ok(policy.map(|policy| (applicable.record, policy)))
    }

    /// Returns the author's own record, or else the one that the domain inherits.
    pub(super) async fn applicable(&mut self) -> Result<Option<Applicable>, LookupError> {
        if let Some(record) = self.lookup_record(self.author).await? {
            return Ok(Some(Applicable {
                record,
                if_existing: record.policy,
                if_missing: record.policy,
            }));
        }
        Ok(self.inherited_record().await?.map(|record| Applicable {
            record,
            if_existing: record.for_subdomains,
            if_missing: record.for_missing_subdomains,
        }))
    }

    /// Returns the policy for the author. It asks whether their domain exists only if that matters.
    pub(super) async fn choose_policy(
        &self,
        applicable: Applicable,
    ) -> Result<Option<Policy>, LookupError> {
        let is_missing =
            applicable.if_missing != applicable.if_existing && !self.author_exists().await?;
        Ok(if is_missing { applicable.if_missing } else { applicable.if_existing })
    }

    /// Returns the record of the organizational domain, or else that of the public suffix.
    async fn inherited_record(&mut self) -> Result<Option<Record>, LookupError> {
        let mut below = RecordsBelow::default();
        for parent in walk(self.author).skip(1) {
            let record = match self.lookup_record(parent).await {
                Ok(record) => record,
                // A top-level domain is no organization, so its child's record would win anyway.
                Err(_) if below.child.is_some() && is_top_level(parent) => break,
                Err(error) => return Err(error),
            };
            match record.and_then(|record| record.boundary) {
                Some(Boundary::Organization) => return Ok(record),
                // The organization is the name directly below the suffix.
                Some(Boundary::PublicSuffix) => return Ok(below.child.or(record)),
                None if is_top_level(parent) => return Ok(below.highest.or(record)),
                None => below.climb(record),
            }
        }
        Ok(below.highest)
    }

    async fn author_exists(&self) -> Result<bool, LookupError> {
        if !name::fits_dns(self.author) {
            return Ok(false);
        }
        match self.dns.addresses(self.author, Family::V4).await {
            Ok(_) | Err(LookupError::NoRecord) => Ok(true),
            Err(LookupError::NoName) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Tells whether another domain has the author's organizational domain (RFC 9989 §4.10.2).
    ///
    /// That is so if a common parent has a record, and no record below it declares a boundary.
    /// For example, `a.example.org` and `b.example.org` share two labels. They belong together if
    /// `example.org` is within an organization, and neither of them declares a boundary.
    ///
    /// The names that only `other` has are queried last, because a forger may own them. By then an
    /// answer could give the forger a pass anyway, so nothing is gained by causing a timeout.
    pub(super) async fn is_same_organization(
        &mut self,
        other: &'a str,
    ) -> Result<bool, LookupError> {
        let shared_labels = name::shared_label_count(self.author, other).min(PARENT_LABELS_MAX);
        if shared_labels < 2 || !self.is_suffix_in_organization(shared_labels).await? {
            return Ok(false);
        }
        for domain in walk(self.author).chain(walk(other)) {
            if name::label_count(domain) > shared_labels
                && self.lookup_record(domain).await?.is_some_and(|record| record.boundary.is_some())
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Tells whether the last `shared_labels` labels of the author's domain name a domain that lies
    /// within one organization.
    async fn is_suffix_in_organization(
        &mut self,
        shared_labels: usize,
    ) -> Result<bool, LookupError> {
        for domain in walk(self.author) {
            let labels = name::label_count(domain);
            if labels <= shared_labels
                && let Some(record) = self.lookup_record(domain).await?
            {
                // The names directly below a public suffix are different organizations.
                return Ok(
                    labels < shared_labels || record.boundary != Some(Boundary::PublicSuffix)
                );
            }
        }
        Ok(false)
    }

    /// Returns the record of a domain. Several records count as none.
    async fn lookup_record(&mut self, domain: &'a str) -> Result<Option<Record>, LookupError> {
        if let Some((_, found)) = self.cached.iter().find(|(cached, _)| *cached == domain) {
            return found.clone();
        }
        let name = format!("_dmarc.{domain}");
        if !name::fits_dns(&name) {
            return Ok(None);
        }

        let found = match self.dns.texts(&name).await {
            Ok(texts) => Ok(only_record(domain, &texts)),
            Err(LookupError::NoName | LookupError::NoRecord) => Ok(None),
            Err(error) => Err(error),
        };
        self.cached.push((domain, found.clone()));
        found
    }
}

/// Returns the DMARC record among the TXT records for `domain`, if there is exactly one.
fn only_record(domain: &str, texts: &[String]) -> Option<Record> {
    let mut records = texts.iter().filter_map(|text| Record::parse(text));
    let record = records.next()?;
    if records.next().is_some() {
        return None;
    }
    Some(Record { owner_labels: name::label_count(domain), ..record })
}

fn is_top_level(domain: &str) -> bool {
    name::label_count(domain) == 1
}

/// Returns the names that a walk visits, beginning with the domain itself. From a domain of ten
/// labels, it skips two parents, and continues with those of seven labels down to one.
fn walk(domain: &str) -> impl Iterator<Item = &str> {
    let skipped = name::label_count(domain).saturating_sub(PARENT_LABELS_MAX + 1);
    iter::once(domain).chain(name::parents(domain).skip(skipped))
}
