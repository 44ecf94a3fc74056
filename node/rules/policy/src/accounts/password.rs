//! Application passwords, with which printers, scripts and mail programs send mail as a user.

use std::time::Duration;

use ppsw_mail::{AddrSpec, canonical};

use super::{Application, validity::CredentialValidity};
use crate::rate::Rate;

const HOUR: Duration = Duration::from_secs(3_600);

/// Digits of the hash that identify a password on pages and between nodes.
const ID_DIGITS: usize = 16;

/// An application password, without its secret.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ApplicationPassword {
    /// See [`super::secret_hash`].
    pub hash: String,
    /// Its purpose, in the user's words.
    pub name: String,
    pub created_ms: u64,
    pub recipients_per_hour: u32,
    /// The user had an entry in `users/passwd` when this password was created, and it stops working
    /// if that entry is removed.
    pub needs_entry: bool,
    /// The senders that it may use: addresses, and whole domains as `@DOMAIN`.
    pub senders: Vec<String>,
    pub validity: CredentialValidity,
    /// Set if the password is the key of an application, and so belongs to no person.
    pub application: Option<Application>,
}

impl ApplicationPassword {
    #[must_use]
    pub fn id(&self) -> &str {
        self.hash.get(..ID_DIGITS).unwrap_or(&self.hash)
    }

    /// Returns the name under which an address's history lists this password as disabled, after the
    /// user's main password was removed.
    pub(crate) fn grant(&self) -> String {
        format!("password#{}", self.id())
    }

    /// Whether an address may be the envelope sender or the author.
    #[must_use]
    pub fn allows(&self, address: &str) -> bool {
        let Some((local, domain)) = AddrSpec::new(address).parts() else { return false };
        let local = local.to_lowercase();
        let domain = canonical(domain);
        let without_suffix =
            local.split_once('+').map_or(&*local, |(without_suffix, _)| without_suffix);
        for sender in &self.senders {
            // An entry with an empty local part allows the whole domain.
            if let Some((allowed_local, allowed_domain)) = AddrSpec::new(sender).parts()
                && allowed_domain == domain
                && ["", &*local, without_suffix].contains(&allowed_local)
            {
                return true;
            }
        }
        false
    }

    /// Returns the hourly limit of recipients, or `None` if the stored number is invalid.
    pub(crate) fn rate(&self) -> Option<Rate> {
        Rate::new(self.recipients_per_hour, HOUR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn senders_are_addresses_or_domains() {
        let senders = ["anna@a.example", "@lab.example"].map(str::to_owned).into();
        let password = ApplicationPassword { senders, ..ApplicationPassword::default() };
        for (address, is_allowed) in [
            ("Anna+scan@A.example", true),
            ("any@lab.example", true),
            ("ben@a.example", false),
            ("any@sub.lab.example", false),
            ("anna", false),
        ] {
            assert_eq!(password.allows(address), is_allowed, "{address}");
        }
    }
}
