//! Recognises a stranger's message when one of our own clients hands it back, as a mail store does
//! for a Sieve `redirect`.
//!
//! On its first arrival, such a message gets a *stamp*:
//! `Ppswitch-Stamp: SPF DMARC RECIPIENT SENDER-MARK MARK`. The mark is a keyed hash of the words before
//! it, the author and the `Message-ID`, so it fits no other message. The body and the subject are left
//! out, or a stranger could void the stamp by provoking the store to change them.
//!
//! A stamp only takes trust away. At worst, a message with a copied stamp counts as its client's own,
//! as it would without any.

use aws_lc_rs::hmac;
use data_encoding::BASE64URL_NOPAD;
use ppsw_base::{AuthResult, Envelope};
use ppsw_mail::{
    canonical_address,
    message::{HeaderFacts, STAMP_FIELD, field_texts},
};

const MARK_BYTES: usize = 9;

/// How many of the newest stamps are examined. Those of other clusters may come before ours.
const STAMPS_MAX: usize = 8;

/// Stands for a check that no rule has asked for, and for several recipients.
const UNKNOWN: &str = "-";

/// Takes the place of the DMARC result if one of our users has passed on another author's message.
const ON_BEHALF: &str = "on-behalf";

/// Writes and recognises the stamps of one cluster.
#[derive(Clone, Debug)]
pub struct StampKey(hmac::Key);

/// The facts that a stamp records about a message's first arrival.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stamp {
    /// `None` if SPF was not checked.
    pub spf: Option<AuthResult>,
    pub has_passed_dmarc: bool,
    pub is_on_behalf: bool,
    /// The address that the stranger has given, if there was only one.
    pub recipient: Option<String>,
    /// The client has kept the sender, unlike a list manager or a ticket system.
    pub has_same_sender: bool,
}

impl StampKey {
    /// Derives the key from the cluster's id, which is random and appears in no mail.
    #[must_use]
    pub fn new(cluster: &str) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, format!("stamp {cluster}").as_bytes()))
    }

    /// Returns the field for a stranger's message, or for one that a user passes on.
    #[must_use]
    pub fn field(&self, envelope: &Envelope) -> String {
        let provenance = envelope.provenance.as_ref();
        let results = provenance.and_then(|it| it.authentication.as_ref());
        let [spf, dmarc] = results.map_or([UNKNOWN; 2], |it| [it.spf.word(), it.dmarc.word()]);
        let dmarc = if provenance.is_some_and(|it| it.is_on_behalf) { ON_BEHALF } else { dmarc };
        // With several recipients, each would learn of the others.
        let recipient = match envelope.recipients.as_slice() {
            [only] if is_word(only.as_given()) => only.as_given(),
            _ => UNKNOWN,
        };
        let sender = self.mark(&["sender", &envelope.sender]);
        let author = provenance.map_or("", |it| &it.author);
        // A store may replace a faulty id, or add a missing one.
        let id = Some(envelope.message_id_field.as_str()).filter(|id| is_message_id(id));
        let mark = self.mark(&[spf, dmarc, recipient, &sender, author, id.unwrap_or_default()]);
        format!("{STAMP_FIELD}: {spf} {dmarc} {recipient} {sender} {mark}\r\n")
    }

    /// Returns the newest of our stamps that fits a message.
    pub(super) fn find(&self, header: &[u8], facts: &HeaderFacts, sender: &str) -> Option<Stamp> {
        let author = facts.authors.addresses().first().map(|it| canonical_address(it));
        let author = author.unwrap_or_default();
        field_texts(header, STAMP_FIELD).iter().take(STAMPS_MAX).find_map(|text| {
            let words = Vec::from_iter(text.split_whitespace().take(6));
            let [spf, dmarc, recipient, sender_mark, mark] = words[..] else { return None };
            let fits =
                |id: &str| self.mark(&[spf, dmarc, recipient, sender_mark, &author, id]) == mark;
            (fits(&facts.message_id) || fits("")).then(|| Stamp {
                spf: AuthResult::ALL.into_iter().find(|it| it.word().eq_ignore_ascii_case(spf)),
                has_passed_dmarc: dmarc == AuthResult::Pass.word(),
                is_on_behalf: dmarc == ON_BEHALF,
                recipient: (recipient != UNKNOWN).then(|| recipient.to_owned()),
                has_same_sender: self.mark(&["sender", sender]) == sender_mark,
            })
        })
    }

    fn mark(&self, parts: &[&str]) -> String {
        let text = parts.join("\0").to_ascii_lowercase();
        BASE64URL_NOPAD.encode(&hmac::sign(&self.0, text.as_bytes()).as_ref()[..MARK_BYTES])
    }
}

/// Whether a text survives in a header field as one word.
fn is_word(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_graphic()) && !text.contains("=?")
}

fn is_message_id(text: &str) -> bool {
    let inside = text.strip_circumfix('<', '>').unwrap_or_default();
    is_word(inside) && inside.matches('@').count() == 1 && !inside.contains(['<', '>', '(', '"'])
}

#[cfg(test)]
mod tests {
    use ppsw_base::{Provenance, Recipient};
    use ppsw_mail::message::scan_header;

    use super::*;

    #[test]
    fn stamp_fits_only_its_own_message_and_cluster() {
        let key = StampKey::new("ours");
        let stamp = |id: &str| {
            key.field(&Envelope {
                sender: "s@far.example".to_owned(),
                recipients: vec![Recipient { address: "b@own".to_owned(), ..<_>::default() }],
                message_id_field: id.to_owned(),
                provenance: Some(Provenance {
                    author: "a@far.example".to_owned(),
                    ..<_>::default()
                }),
                ..Envelope::default()
            })
        };
        let find = |key: &StampKey, header: &str, sender| {
            key.find(header.as_bytes(), &scan_header(header.as_bytes()), sender)
        };
        let fields = "From: A <a@FAR.example>\r\nMessage-ID: <1@far>\r\n";
        let header = stamp("<1@far>") + fields;

        let found = find(&key, &header, "s@far.example").unwrap();
        assert!(found.has_same_sender && !found.has_passed_dmarc && found.spf.is_none());
        assert_eq!(found.recipient.unwrap(), "b@own");
        assert!(!find(&key, &header, "list@own").unwrap().has_same_sender);
        assert_eq!(find(&StampKey::new("theirs"), &header, ""), None);
        for (old, new) in [("<a@", "<b@"), ("<1@", "<2@"), ("- - ", "- pass ")] {
            assert_eq!(find(&key, &header.replace(old, new), ""), None, "{new}");
        }
        for replaced_id in ["", "faulty"] {
            assert!(find(&key, &(stamp(replaced_id) + fields), "").is_some());
        }
    }
}
