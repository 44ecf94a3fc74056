//! The tokens by which a late bounce or a complaint is matched to the copy that it is about.
//!
//! A token is the local part of that copy's return path, and its `CFBL-Feedback-ID` (RFC 9477):
//!
//! ```text
//! ID-RECIPIENT[g][-EMAIL_ID]-SIGNATURE
//! ```
//!
//! Ids are in base 36, because some servers change the case of addresses. A token has at most 58
//! characters.

use data_encoding::HEXLOWER;
use ppsw_base::{MessageId, RwLockExt as _};

use super::{PathSecret, ReturnPaths};

/// The local part of the address to which feedback loops send their reports.
pub const COMPLAINTS: &str = "complaints";

const SIGNATURE_BYTES: usize = 8;

/// One copy of an application's message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TrackedCopy {
    pub message: MessageId,
    /// The number of the recipient in the envelope.
    pub recipient: u32,
    /// The copy has gone to another address, such as a member of the alias that is the recipient.
    pub is_for_group: bool,
    /// See [`ppsw_base::Submission::email_id`].
    pub email_id: MessageId,
}

impl TrackedCopy {
    fn to_text(self) -> String {
        let group = if self.is_for_group { "g" } else { "" };
        let text = format!("{}-{}{group}", write_id(self.message), self.recipient);
        if self.email_id == self.message { text } else { text + "-" + &write_id(self.email_id) }
    }

    fn read(text: &str) -> Option<Self> {
        let mut words = text.split('-');
        let message = read_id(words.next()?)?;
        let word = words.next()?;
        let number = word.trim_end_matches(['g', 'G']);
        let email_id = words.next().map_or(Some(message), read_id)?;
        Some(Self {
            message,
            recipient: number.parse().ok()?,
            is_for_group: number != word,
            email_id,
        })
    }
}

impl ReturnPaths {
    pub(crate) fn has_secrets(&self) -> bool {
        !self.0.secrets.read_locked().is_empty()
    }

    pub(crate) fn track(&self, copy: &TrackedCopy) -> Option<String> {
        let text = copy.to_text();
        Some(format!("{text}-{}", signature(self.0.secrets.read_locked().last()?, &text)))
    }

    pub(crate) fn tracked_copy(&self, token: &str) -> Option<TrackedCopy> {
        let (text, given) = token.rsplit_once('-')?;
        let given = given.to_ascii_lowercase();
        let is_signed_by = |secret: &PathSecret| {
            let expected = signature(secret, text);
            aws_lc_rs::constant_time::verify_slices_are_equal(expected.as_bytes(), given.as_bytes())
                .is_ok()
        };
        TrackedCopy::read(text).filter(|_| self.0.secrets.read_locked().iter().any(is_signed_by))
    }
}

/// Whether the `applications` router takes a local part. A node that lacks the secrets yet must not
/// refuse a real bounce, so it takes everything that has the form of a token.
pub(crate) fn takes_reports_at(paths: Option<&ReturnPaths>, local_part: &str) -> bool {
    local_part.eq_ignore_ascii_case(COMPLAINTS)
        || match paths.filter(|paths| paths.has_secrets()) {
            Some(paths) => paths.tracked_copy(local_part).is_some(),
            None => local_part.rsplit_once('-').is_some_and(|(text, signature)| {
                signature.len() == 2 * SIGNATURE_BYTES && TrackedCopy::read(text).is_some()
            }),
        }
}

fn signature(secret: &PathSecret, text: &str) -> String {
    // No address contains NUL, so no tag of SRS or BATV can serve as this signature.
    HEXLOWER.encode(&secret.sign(&format!("\0copy {text}")).as_ref()[..SIGNATURE_BYTES])
}

fn write_id(id: MessageId) -> String {
    let numbers =
        std::iter::successors(Some(id.pack()), |rest| Some(rest / 36).filter(|it| *it > 0));
    let digits =
        Vec::from_iter(numbers.filter_map(|rest| char::from_digit((rest % 36) as u32, 36)));
    digits.into_iter().rev().collect()
}

fn read_id(text: &str) -> Option<MessageId> {
    u128::from_str_radix(text, 36).ok().map(MessageId::unpack)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAST: MessageId =
        MessageId { second: 62_u64.pow(6) - 1, counter: 62_u64.pow(6) - 1, node: 3843 };

    fn paths(secrets: &[&str]) -> ReturnPaths {
        let paths = ReturnPaths::default();
        paths.set((1..).zip(secrets).map(|(n, it)| PathSecret::new(n, it.as_bytes())).collect());
        paths
    }

    #[test]
    fn longest_token_fits_into_a_local_part_and_survives_a_change_of_case_and_of_the_secret() {
        let email_id = MessageId { node: 1, ..LAST };
        let copy = TrackedCopy { message: LAST, recipient: 9999, is_for_group: true, email_id };
        let token = paths(&["old"]).track(&copy).unwrap();
        assert!(token.len() <= 58, "{token}");
        assert_eq!(paths(&["old", "new"]).tracked_copy(&token.to_uppercase()), Some(copy));
    }

    #[test]
    fn token_for_another_recipient_or_cluster_is_refused() {
        let copy = TrackedCopy { message: LAST, recipient: 1, is_for_group: false, email_id: LAST };
        let ours = paths(&["ours"]);
        let token = ours.track(&copy).unwrap();
        assert!(takes_reports_at(Some(&ours), &token));
        assert!(!takes_reports_at(Some(&ours), &token.replace("-1-", "-2-")));
        assert!(!takes_reports_at(Some(&paths(&["theirs"])), &token));
        // Before the secrets have arrived, only the form counts.
        assert!(takes_reports_at(None, &token) && !takes_reports_at(None, "anna-1-berg"));
    }
}
