//! Requests to join or leave a list, which their sender has to confirm.

use ppsw_policy::tokens::TokenKeys;

const DAY_MS: u64 = 24 * 3_600 * 1_000;

/// Lifetime of a confirmation token, in days.
const JOIN_KEY_DAYS: u64 = 7;

/// Lifetime of an unsubscribe link, in days. It is long, because people read old mail.
const LEAVE_KEY_DAYS: u64 = 400;

/// A request to subscribe or unsubscribe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MembershipRequest {
    /// True for a request to subscribe, and false for one to unsubscribe.
    pub joins: bool,
    pub list: String,
    /// The member's address in lower case.
    pub address: String,
}

impl MembershipRequest {
    fn signed_text(&self, day: u64) -> String {
        let Self { joins, list, address } = self;
        format!("{joins} {list} {address} {day}")
    }

    /// Returns the key that confirms this request, in the form `ACTION.DAY.MAC`. Returns `None` if
    /// this node does not know the signing keys yet.
    #[must_use]
    pub fn sign(&self, keys: &TokenKeys, now_ms: u64) -> Option<String> {
        let day = now_ms / DAY_MS;
        let action = if self.joins { 'j' } else { 'l' };
        let mac = keys.truncated_mac("join", &self.signed_text(day))?;
        Some(format!("{action}.{day:x}.{mac}"))
    }

    /// Whether a key was made for this request, and has not expired.
    #[must_use]
    pub fn is_signed(&self, keys: &TokenKeys, key: &str, now_ms: u64) -> bool {
        let lifetime_days = if self.joins { JOIN_KEY_DAYS } else { LEAVE_KEY_DAYS };
        let parts: Vec<&str> = key.split('.').collect();
        let [action, issue_day, mac] = *parts.as_slice() else { return false };
        let Ok(issue_day) = u64::from_str_radix(issue_day, 16) else { return false };

        let today = now_ms / DAY_MS;
        action.eq_ignore_ascii_case(if self.joins { "j" } else { "l" })
            && (issue_day..=issue_day.saturating_add(lifetime_days)).contains(&today)
            && keys.verify_truncated("join", &self.signed_text(issue_day), mac)
    }

    /// Returns true for a key to join, false for a key to leave, and `None` for any other text.
    #[must_use]
    pub fn kind(key: &str) -> Option<bool> {
        match key.split('.').next()?.to_ascii_lowercase().as_str() {
            "j" => Some(true),
            "l" => Some(false),
            _ => None,
        }
    }

    /// Returns the URL on which this is confirmed.
    #[must_use]
    pub fn url(&self, site: &str, key: &str) -> String {
        let action = if self.joins { "join" } else { "leave" };
        let address: String = self.address.bytes().map(escaped).collect();
        format!("{site}/lists/{}/{action}?address={address}&key={key}", self.list)
    }
}

/// Encodes a byte for a URL.
fn escaped(byte: u8) -> String {
    match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'.' | b'-' | b'_' => {
            char::from(byte).to_string()
        }
        _ => format!("%{byte:02X}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_for_one_address_and_some_days() {
        let keys = TokenKeys::default();
        keys.set([&b"secret"[..]].into_iter());
        let join = |joins: bool, address: &str| MembershipRequest {
            joins,
            list: "punting".to_owned(),
            address: address.to_owned(),
        };
        let now = 20_000 * DAY_MS;
        let anna = join(true, "anna+x@x.example");
        let key = anna.sign(&keys, now).unwrap();
        assert!(anna.is_signed(&keys, &key.to_uppercase(), now + 7 * DAY_MS));
        assert!(!anna.is_signed(&keys, &key, now + 8 * DAY_MS));
        assert!(!join(true, "ben@x.example").is_signed(&keys, &key, now));
        assert!(!join(false, "anna+x@x.example").is_signed(&keys, &key, now));
        for bad in ["", "j", "j.4e20", "j.x.y", "j.ffffffffffffffff.y", &key.replace('.', "-")] {
            assert!(!anna.is_signed(&keys, bad, now), "{bad}");
        }
        assert_eq!(MembershipRequest::kind(&key), Some(true));
        let leave = join(false, "anna@x.example");
        let key = leave.sign(&keys, now).unwrap();
        assert!(leave.is_signed(&keys, &key, now + 300 * DAY_MS));
        assert!(
            anna.url("https://m.example", "k")
                .ends_with("/lists/punting/join?address=anna%2Bx%40x.example&key=k")
        );
    }
}
