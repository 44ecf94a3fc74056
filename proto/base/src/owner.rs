//! Whose mail a message is. This is decided once, when the message is accepted.

use std::fmt;

/// The stored form of [`Owner::Redirected`]. It has no `@`, so it is no account id.
const REDIRECTED: &str = "redirected";

/// Identifies a person by the main address that they held at a time.
///
/// The history of that address says who this was. So an id keeps its meaning after a rename, and is
/// never that of a later owner of the name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccountId {
    pub address: String,
    /// The time at which the person got the address. 0 if nobody is known to have had it before.
    pub since_ms: u64,
}

impl AccountId {
    /// Reads `ADDRESS` or `ADDRESS/TIME`.
    fn read(text: &str) -> Option<Self> {
        // A domain has no slash, so a number after the last one is no part of the address.
        let address_and_time =
            text.rsplit_once('/').and_then(|(address, time)| Some((address, time.parse().ok()?)));
        let (address, since_ms) = address_and_time.unwrap_or((text, 0));
        if !address.contains('@') {
            return None;
        }
        Some(Self { address: address.to_owned(), since_ms })
    }
}

impl fmt::Display for AccountId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.since_ms {
            0 => f.write_str(&self.address),
            since_ms => write!(f, "{}/{since_ms}", self.address),
        }
    }
}

/// The owner of an address in an envelope.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Owner {
    /// The address did not come from an SMTP session, or a release before 0.5.0 has written it.
    #[default]
    Unrecorded,
    /// It is the address of a group, or of somebody outside.
    Nobody,
    Account(AccountId),
    /// An administrator has chosen the address, and means whoever has it.
    Redirected,
}

impl Owner {
    /// Reads the result of [`Self::stored`].
    #[must_use]
    pub fn read(stored: Option<&str>) -> Self {
        match stored {
            Some("") => Self::Nobody,
            Some(REDIRECTED) => Self::Redirected,
            _ => stored.and_then(AccountId::read).map_or(Self::Unrecorded, Self::Account),
        }
    }

    /// Returns the form in log entries and protocols.
    #[must_use]
    pub fn stored(&self) -> Option<String> {
        match self {
            Self::Redirected => Some(REDIRECTED.to_owned()),
            _ => self.logged(),
        }
    }

    /// Returns the account id, an empty text for nobody, and `None` if the owner is not known.
    #[must_use]
    pub fn logged(&self) -> Option<String> {
        match self {
            Self::Unrecorded | Self::Redirected => None,
            Self::Nobody => Some(String::new()),
            Self::Account(id) => Some(id.to_string()),
        }
    }

    #[must_use]
    pub const fn account(&self) -> Option<&AccountId> {
        match self {
            Self::Account(id) => Some(id),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_form_stays() {
        let account = |address: &str, since_ms| {
            Owner::Account(AccountId { address: address.to_owned(), since_ms })
        };
        for (stored, owner) in [
            (None, Owner::Unrecorded),
            (Some(""), Owner::Nobody),
            (Some("redirected"), Owner::Redirected),
            (Some("kim@a.example"), account("kim@a.example", 0)),
            (Some("r/d@a.example/17"), account("r/d@a.example", 17)),
        ] {
            assert_eq!(Owner::read(stored), owner);
            assert_eq!(owner.stored().as_deref(), stored);
        }
        assert_eq!(Owner::read(Some("a word of a later version")), Owner::Unrecorded);
    }
}
