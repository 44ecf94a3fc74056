//! A user's choices about spam.

use ppsw_mail::{AddrSpec, canonical};

/// The thresholds are scores in whole points. `None` leaves the decision to the policy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SpamChoices {
    /// Mail with a higher score is marked as spam.
    pub junk: Option<i32>,
    /// The threshold for holding mail in quarantine.
    pub hold: Option<i32>,
    /// The threshold for rejecting mail.
    pub reject: Option<i32>,
    /// The senders that the user accepts: addresses, and domains with their subdomains, in
    /// canonical form.
    pub accepted: Vec<String>,
    /// The senders that the user refuses, in the form of `accepted`.
    pub refused: Vec<String>,
}

impl SpamChoices {
    /// The thresholds, with their names as personal settings.
    pub(crate) const fn thresholds(&self) -> [(&'static str, Option<i32>); 3] {
        [("junk", self.junk), ("hold", self.hold), ("reject", self.reject)]
    }

    /// Returns choices that treat these senders as before, and name no others.
    pub(crate) fn restricted_to(&self, senders: &[&str]) -> Self {
        let accepted = self.matching_sender_keys(senders, Self::accepts);
        let refused = self.matching_sender_keys(senders, Self::refuses);
        Self { accepted, refused, ..*self }
    }

    /// Returns the keys of the senders that pass a test.
    fn matching_sender_keys(&self, senders: &[&str], test: fn(&Self, &str) -> bool) -> Vec<String> {
        let mut keys = Vec::new();
        for sender in senders {
            if test(self, sender) {
                keys.push(AddrSpec::new(sender).key());
            }
        }
        keys
    }

    /// Whether a sender is accepted. If both lists have an entry, the more specific one counts.
    pub(crate) fn accepts(&self, sender: &str) -> bool {
        longest_match_length(&self.accepted, sender) > longest_match_length(&self.refused, sender)
    }

    pub(crate) fn refuses(&self, sender: &str) -> bool {
        longest_match_length(&self.refused, sender).is_some() && !self.accepts(sender)
    }
}

/// Returns the length of the longest entry that matches an address, with or without its `+` suffix.
fn longest_match_length(entries: &[String], address: &str) -> Option<usize> {
    let address = AddrSpec::new(address);
    let key = address.key();
    let domain = canonical(address.parts()?.1);
    let without_suffix = key.split_once('+').map(|(base, _)| format!("{base}@{domain}"));
    let spellings = AddrSpec::new(&key).other_spellings();
    let mut longest: Option<usize> = None;
    for entry in entries {
        let is_match = *entry == key
            || spellings.iter().any(|spelling| spelling == entry)
            || Some(entry) == without_suffix.as_ref()
            || is_within(&domain, entry);
        if is_match {
            longest = longest.max(Some(entry.len()));
        }
    }
    longest
}

/// Whether a domain is `parent` or one of its subdomains.
fn is_within(domain: &str, parent: &str) -> bool {
    domain.strip_suffix(parent).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_specific_entry_counts() {
        let all = |entries: &[&str]| entries.iter().map(|entry| (*entry).to_owned()).collect();
        let choices = SpamChoices {
            accepted: all(&["friend@shop.example", "club.example"]),
            refused: all(&["shop.example", "bore@club.example"]),
            ..SpamChoices::default()
        };
        for (sender, expected) in [
            ("Friend@Shop.example", (true, false)),
            ("ads@news.shop.example", (false, true)),
            ("bore@club.example", (false, true)),
            ("bore+2@club.example", (false, true)),
            ("ads@workshop.example", (false, false)),
            ("", (false, false)),
        ] {
            assert_eq!((choices.accepts(sender), choices.refuses(sender)), expected, "{sender}");
        }
    }
}
