//! Decides whether a logged event concerns mail that one person has sent or received.

use ppsw_base::Owner;
use ppsw_mail::AddrSpec;

use crate::{
    event::{Event, Kind},
    token::Token,
};

/// A person who sends and receives mail.
#[derive(Clone, Debug, Default)]
pub struct Party {
    /// Their names for SMTP AUTH, in the form of [`AddrSpec::key`].
    pub users: Vec<String>,
    /// Their addresses, in the same form. Each also stands for its variants with a suffix.
    pub addresses: Vec<String>,
    /// The characters that begin a suffix. The default is `+`.
    pub delimiters: Option<String>,
    /// The personalities (named SMTP services of the policy) that serve only the site's own hosts.
    pub personalities: Vec<String>,
}

impl Party {
    /// Whether an address is one of the person's, with or without a suffix.
    #[must_use]
    pub fn owns(&self, address: &str) -> bool {
        let key = AddrSpec::new(address).key();
        let Some((local, domain)) = AddrSpec::new(&key).parts() else { return false };
        let delimiters = self.delimiters.as_deref().unwrap_or("+");
        let mut suffix_starts = local.match_indices(|c| delimiters.contains(c));
        self.addresses.contains(&key)
            || suffix_starts
                .any(|(start, _)| self.addresses.contains(&format!("{}@{domain}", &local[..start])))
    }

    /// Whether an event names one of the person's addresses, or an account that has had one of
    /// them. Only the history of that address can tell whether the account is really theirs.
    #[must_use]
    pub fn may_concern(&self, event: &Event) -> bool {
        let is_from_inside = self.personalities.contains(&event.personality);
        self.receives(event)
            || self.has_sent(event)
            || event.owners().any(|(_, owner)| self.may_own_account(&owner))
            || (!self.users.is_empty() && self.may_own_account(&event.user_owner()))
            || (is_from_inside && self.may_own_account(&event.sender_owner()))
    }

    fn may_own_account(&self, owner: &Owner) -> bool {
        owner.account().is_some_and(|id| self.owns(&id.address))
    }

    /// Whether an event names this person as a recipient.
    #[must_use]
    pub fn receives(&self, event: &Event) -> bool {
        event.all_addresses().any(|address| self.owns(address))
    }

    /// Whether this person has submitted the message of an arrival or a refusal. Anybody can claim
    /// their address as the sender, so that counts only from the site's own hosts, and only if
    /// nobody else has logged in.
    #[must_use]
    pub fn has_sent(&self, event: &Event) -> bool {
        let is_original =
            matches!(event.kind, Kind::Arrival | Kind::Rejection) && event.about.is_empty();
        if !is_original {
            return false;
        }
        if !event.authenticated.is_empty() {
            return self.users.contains(&AddrSpec::new(&event.authenticated).key());
        }
        self.personalities.contains(&event.personality)
            && event.sender.as_ref().is_some_and(|sender| self.owns(sender))
    }

    /// Returns the person's tokens. Every line that concerns them has at least one of these.
    #[must_use]
    pub fn tokens(&self) -> Vec<Token> {
        let addresses = self.addresses.iter().filter_map(|address| Token::address(address));
        addresses.chain(self.users.iter().map(|user| Token::user(user))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claimed_sender_does_not_make_mail_ones_own() {
        let one = |text: &str| vec![text.to_owned()];
        let anna = Party {
            users: one("anna"),
            addresses: one("anna@a.example"),
            personalities: one("smart"),
            delimiters: Some("+-".to_owned()),
        };
        for (user, personality, sender, is_hers) in [
            ("Anna", "submit", "office@a.example", true),
            ("", "smart", "Anna+x@a.example", true),
            ("", "smart", "anna-x@a.example", true),
            ("", "mx", "anna@a.example", false),
            ("ben", "smart", "anna@a.example", false),
            ("", "smart", "hanna@a.example", false),
        ] {
            let event = Event {
                kind: Kind::Arrival,
                authenticated: user.to_owned(),
                personality: personality.to_owned(),
                sender: Some(sender.to_owned()),
                ..Event::default()
            };
            assert_eq!(anna.has_sent(&event), is_hers, "{user} {personality} {sender}");
            assert!(!anna.receives(&event));
        }
    }
}
