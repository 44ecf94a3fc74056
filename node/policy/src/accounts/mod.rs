//! The choices that users make on their own web pages, and the tables that hold them.
//!
//! Each user has one line, their [`Record`]. A table for each user would make the list of changed
//! tables too long, and a single table would have to be read again after every change. So the
//! records are spread over 256 tables.

mod password;
mod record;
mod spam;
mod words;

use data_encoding::HEXLOWER;
use ppsw_mail::{AddrSpec, canonical, canonical_user};
use sha2::{Digest as _, Sha256};

pub use password::ApplicationPassword;
pub use record::{Forwarding, Pending, Record};
pub use spam::SpamChoices;

use crate::tables::{Tables, local_part::unquoted};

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

    /// The words of `user_pages`. Forwarding is offered by its router instead.
    pub(crate) const WORDS: [(&str, Self); 4] = [
        ("spam", Self::Spam),
        ("mail", Self::Mail),
        ("lists", Self::Lists),
        ("passwords", Self::Passwords),
    ];
}

/// A user of this site: the local part of their addresses, in lower case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Account(String);

impl Account {
    /// Returns the account of a login name. `None`: the name is an address outside of `domains`.
    #[must_use]
    pub fn of_user(name: &str, domains: &[String]) -> Option<Self> {
        let name = canonical_user(name);
        let local = match AddrSpec::new(&name).parts() {
            Some((local, domain)) => domains.iter().any(|own| own == domain).then_some(local)?,
            None => &name,
        };
        // These would make the addresses of the user into patterns, or into other addresses.
        let is_odd = |c: char| c.is_whitespace() || c.is_control() || "*@\"<>,".contains(c);
        (!local.is_empty() && !local.contains(is_odd)).then(|| Self(local.to_owned()))
    }

    /// Returns the account to which an address belongs, whatever follows a `+`.
    #[must_use]
    pub fn of_address(local: &str, domain: &str, domains: &[String]) -> Option<Self> {
        let domain = canonical(domain);
        if !domains.iter().any(|own| *own == domain) {
            return None;
        }
        let local = unquoted(local);
        Self::of_user(local.split_once('+').map_or(&*local, |(base, _)| base), &[])
    }

    #[must_use]
    pub fn name(&self) -> &str {
        &self.0
    }

    /// Returns the name of the table with the record of this account. It must never change.
    #[must_use]
    pub fn table(&self) -> String {
        format!("accounts/{}/records", HEXLOWER.encode(&Sha256::digest(&self.0)[..1]))
    }

    /// Returns its key in that table.
    #[must_use]
    pub fn key(&self) -> String {
        words::escaped(&self.0)
    }

    /// Returns the user's choices, if they have made any.
    #[must_use]
    pub fn record(&self, tables: &Tables) -> Option<Record> {
        tables.get(&self.table(), &self.key()).map(Record::read)
    }
}

/// Returns the hash under which a random secret is stored. It is long enough to need no salt.
#[must_use]
pub fn secret_hash(secret: &[u8]) -> String {
    HEXLOWER.encode(&Sha256::digest(secret))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_addresses_of_a_user_have_one_account() {
        let domains = ["a.example".to_owned(), "xn--bcher-kva.example".to_owned()];
        let anna = Account::of_user("Anna", &domains).unwrap();
        assert_eq!(anna.table(), "accounts/55/records");
        assert_eq!(Account::of_user("ANNA@Bücher.example", &domains), Some(anna.clone()));
        assert_eq!(Account::of_address("\"Anna+shop\"", "A.example", &domains), Some(anna));
        for stranger in ["anna@b.example", "", "an*", "a b", "anna@b.example@a.example"] {
            assert_eq!(Account::of_user(stranger, &domains), None, "{stranger}");
        }
        assert_eq!(Account::of_address("anna", "b.example", &domains), None);
    }
}
