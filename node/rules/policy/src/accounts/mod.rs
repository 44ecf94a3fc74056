//! The choices that users make on their own web pages, and the tables that hold them.
//!
//! Each user has one line, their [`Record`]. A table for each user would make the list of changed
//! tables too long, and a single table would have to be read again after every change. So the
//! records are spread over 256 tables.

mod application;
pub(crate) mod history;
mod password;
mod record;
mod spam;
mod validity;
mod words;

use data_encoding::HEXLOWER;
use sha2::{Digest as _, Sha256};

pub(crate) use application::is_of_applications;
pub use application::{APPLICATIONS, Application, Suppression, SuppressionOrigin};
pub use history::{Period, PriorUse};
pub use password::ApplicationPassword;
pub use record::{Forwarding, Record, UnconfirmedForwarding};
pub use spam::SpamChoices;
pub use validity::{CredentialValidity, Expiry, ValidityUpdate};

use crate::tables::Tables;

/// The table with the password hashes of users.
pub(crate) const PASSWORDS: &str = "users/passwd";

/// The table whose keys are the members of the help desk.
pub(crate) const HELP_DESK: &str = "users/helpdesk";

/// The table whose keys may use the console.
pub(crate) const CONSOLE: &str = "users/console";

/// The personality in the envelope of a notice that goes to a user's mailbox in spite of their
/// forwarding.
pub const MAILBOX_NOTICE: &str = "mailbox-notice";

/// The table that marks a domain which the help desk has created.
pub const ORIGIN: &str = "origin";

/// A page that administrators can offer to users.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UserPage {
    Forwarding,
    Spam,
    Mail,
    Lists,
    Passwords,
}

impl UserPage {
    pub const ALL: [Self; 5] =
        [Self::Forwarding, Self::Spam, Self::Mail, Self::Lists, Self::Passwords];

    /// The values of the option `user_pages`. Forwarding is offered by its router instead.
    pub(crate) const WORDS: [(&str, Self); 4] = [
        ("spam", Self::Spam),
        ("mail", Self::Mail),
        ("lists", Self::Lists),
        ("passwords", Self::Passwords),
    ];
}

/// Whether somebody can sign in as an account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageAccess {
    /// The owner is known to be able to sign in.
    Known,
    /// Only the directory knows whether it is a person. Behind a gateway, it may be a group.
    Possible,
    None,
}

/// A person at this site. See [`crate::Configuration::owner_of`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Account {
    pub(crate) address: String,
    pub(crate) name: String,
    pub(crate) id: String,
}

impl Account {
    /// Returns an account of which only the id is known, which is enough to find its record.
    #[must_use]
    pub fn of_record(id: &str) -> Self {
        Self { address: id.to_owned(), name: id.to_owned(), id: id.to_owned() }
    }

    /// The main address, in canonical form.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// The usual login.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Identifies the person. It survives a change of name, and a later owner has another one.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Iterates over the ids and the values of all records.
    pub(crate) fn stored(tables: &Tables) -> impl Iterator<Item = (String, &str)> {
        // The tables of records are named `accounts/XX/records`. The length tells them apart from
        // the table of histories, `accounts/names/records`.
        let shards = tables.names().filter(|name| {
            name.strip_prefix("accounts/").is_some_and(|rest| rest.len() == "00/records".len())
        });
        let entries = shards.flat_map(|name| tables.entries(name));
        entries.map(|(key, value, _)| (words::unescaped(key), value))
    }

    pub(crate) fn stored_ids(tables: &Tables) -> impl Iterator<Item = String> {
        Self::stored(tables).map(|(id, _)| id)
    }

    pub(crate) fn has_record(&self, tables: &Tables) -> bool {
        tables.get(&self.table(), &self.key()).is_some()
    }

    /// Returns the name of the table with this account's record, which is chosen by the first byte
    /// of the id's hash. This mapping must never change, or stored records would not be found.
    #[must_use]
    pub fn table(&self) -> String {
        format!("accounts/{}/records", HEXLOWER.encode(&Sha256::digest(&self.id)[..1]))
    }

    /// Returns its key in that table.
    #[must_use]
    pub fn key(&self) -> String {
        words::escaped(&self.id)
    }

    /// Returns the user's choices, if they have made any.
    #[must_use]
    pub fn record(&self, tables: &Tables) -> Option<Record> {
        tables.get(&self.table(), &self.key()).map(Record::read)
    }
}

/// Returns the hash under which a random secret is stored. Such secrets are too long to need salt.
#[must_use]
pub fn secret_hash(secret: &[u8]) -> String {
    HEXLOWER.encode(&Sha256::digest(secret))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_of_a_record_stays() {
        assert_eq!(Account::of_record("anna").table(), "accounts/55/records");
    }
}
