//! The records of applications, and the addresses that each of them may not write to.
//!
//! An application is an [`ApplicationPassword`] that belongs to no person, so it survives departures.
//! All of them are lines of one table, and each has a table of its own for its *suppressions*.

use ppsw_base::PartitionId;
use ppsw_mail::AddrSpec;

use super::{
    ApplicationPassword, Record,
    words::{escaped, push_word, unescaped},
};
use crate::tables::Tables;

/// The table with the records, by name.
pub const APPLICATIONS: &str = "accounts/applications/records";

const SUPPRESSIONS_PREFIX: &str = "accounts/suppressed-";

/// The name must fit into one label of a domain, with room to spare.
const NAME_BYTES_MAX: usize = 40;

pub(crate) fn is_of_applications(table: &str) -> bool {
    table == APPLICATIONS || table.starts_with(SUPPRESSIONS_PREFIX)
}

/// The facts that an application has besides its password.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Application {
    /// Its login.
    pub name: String,
    pub has_webhook: bool,
    /// The partition that remembers its idempotency keys.
    pub key_partition: PartitionId,
}

impl Application {
    /// Checks the name of a new application.
    pub fn check_name(name: &str) -> Result<(), String> {
        let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        let is_trimmed = name.trim_matches('-') == name;
        if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_allowed) && is_trimmed
        {
            return Ok(());
        }
        Err(format!(
            "expected a name of up to {NAME_BYTES_MAX} lower-case letters and digits, with hyphens \
             only between them, found {name:?}"
        ))
    }

    /// Returns the password of the application with this name, and with it the application.
    #[must_use]
    pub fn find(tables: &Tables, name: &str) -> Option<ApplicationPassword> {
        Self::check_name(name).ok()?;
        Self::read(name, tables.get(APPLICATIONS, name)?)
    }

    /// Returns the passwords of all applications, in the order of their names.
    #[must_use]
    pub fn all(tables: &Tables) -> Vec<ApplicationPassword> {
        let entries = tables.entries(APPLICATIONS);
        let mut all =
            Vec::from_iter(entries.filter_map(|(name, value, _)| Self::read(name, value)));
        all.sort_by(|a, b| a.name.cmp(&b.name));
        all
    }

    /// Reads the value of an entry.
    #[must_use]
    pub fn read(name: &str, value: &str) -> Option<ApplicationPassword> {
        let (has_webhook, partition) = word(value, "application")?.split_once(',')?;
        let application = Self {
            name: name.to_owned(),
            has_webhook: has_webhook.parse().ok()?,
            key_partition: partition.parse().ok()?,
        };
        let password = Record::read(value).application_passwords.pop()?;
        Some(ApplicationPassword { application: Some(application), ..password })
    }

    /// Returns the value for the table.
    #[must_use]
    pub fn to_value(&self, password: ApplicationPassword) -> String {
        let mut record = Record::default();
        record.application_passwords.push(password);
        format!("application={},{} {}", self.has_webhook, self.key_partition, record.to_value())
    }
}

/// Returns the values of the word `NAME=VALUES`.
fn word<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    line.split_whitespace().find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
}

/// An address that an application may not write to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Suppression {
    /// In the form of [`AddrSpec::key`].
    pub address: String,
    pub origin: SuppressionOrigin,
    /// The id of the message that has caused it, or empty.
    pub source: String,
    pub created_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SuppressionOrigin {
    Bounce,
    Complaint,
    Manual,
}

impl SuppressionOrigin {
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Bounce => "bounce",
            Self::Complaint => "complaint",
            Self::Manual => "manual",
        }
    }
}

impl Suppression {
    /// Returns the name of an application's table.
    #[must_use]
    pub fn table(application: &str) -> String {
        format!("{SUPPRESSIONS_PREFIX}{application}/records")
    }

    /// Returns the key of an address in that table, which is the same for all its spellings.
    #[must_use]
    pub fn key(address: &str) -> String {
        escaped(&AddrSpec::new(address).key())
    }

    #[must_use]
    pub fn find(tables: &Tables, application: &str, address: &str) -> Option<Self> {
        let key = Self::key(address);
        Self::read(&key, tables.get(&Self::table(application), &key)?)
    }

    /// Returns the first `limit` suppressions whose keys follow that of the address `after`, and
    /// whether there are more.
    #[must_use]
    pub fn page(
        tables: &Tables,
        application: &str,
        after: &str,
        limit: usize,
    ) -> (Vec<Self>, bool) {
        let after = if after.is_empty() { String::new() } else { Self::key(after) };
        let table = Self::table(application);
        let mut entries = Vec::from_iter(tables.entries(&table).filter(|(key, ..)| **key > *after));
        let has_more = entries.len() > limit;
        if has_more {
            entries.select_nth_unstable(limit);
            entries.truncate(limit);
        }
        entries.sort_unstable();
        (
            entries.into_iter().filter_map(|(key, value, _)| Self::read(key, value)).collect(),
            has_more,
        )
    }

    fn read(key: &str, value: &str) -> Option<Self> {
        let mut values = word(value, "suppressed")?.split(',').map(unescaped);
        let name = values.next()?;
        let origins = [SuppressionOrigin::Bounce, SuppressionOrigin::Complaint];
        let origin = origins.into_iter().find(|origin| origin.name() == name);
        Some(Self {
            address: unescaped(key),
            origin: origin.unwrap_or(SuppressionOrigin::Manual),
            created_ms: values.next()?.parse().ok()?,
            source: values.next()?,
        })
    }

    /// Returns the value for the table.
    #[must_use]
    pub fn to_value(&self) -> String {
        let values =
            [self.origin.name().to_owned(), self.created_ms.to_string(), self.source.clone()];
        let mut words = Vec::new();
        push_word(&mut words, "suppressed", &values);
        words.concat()
    }
}
