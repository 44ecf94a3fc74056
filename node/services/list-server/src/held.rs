//! Posts and requests that wait in the queue for a moderator or a confirmation.
//!
//! They are ordinary held messages, whose quarantine reason begins with the address of the list. A
//! moderator can decide by writing to `LIST-moderate+ID.MAC`, where the MAC covers the list's name
//! and the message's ID. The decision becomes a queue action: release, reject or drop.

use std::sync::Arc;

use ppsw_base::{MessageId, Quarantine, SenderKind};
use ppsw_interface::{QueueAction, Verb};
use ppsw_list_rules::{List, Notice, holder_in};
use ppsw_mail::AddrSpec;
use ppsw_sign_and_verify::provenance::{is_verified_post, kind_of};
use ppsw_spool::queue::{Created, QueuedMessage, Replica};
use ppsw_web::Decision;

use super::{Job, ListDeps, ListError, content::Head};

/// Purpose of the tokens in moderation addresses.
const MODERATE: &str = "moderate";

/// Returns the reason with which a list holds a message. [`holding_list`] reads it again.
pub(super) fn quarantine(list: &List<'_>, why: &str) -> Quarantine {
    Quarantine { reason: format!("{}: {why}", list.address()), ..Quarantine::default() }
}

/// Returns the list that has made and holds a message, and its reason.
pub(super) fn holding_list(message: &QueuedMessage) -> Option<(List<'_>, &str)> {
    if kind_of(&message.envelope) != SenderKind::ListPost {
        return None;
    }
    holder_in(&message.envelope.quarantine.as_ref()?.reason)
}

/// Returns the patterns for the recipients of held posts and of held requests to subscribe.
pub fn held_recipients(list: &List<'_>) -> [String; 2] {
    [list.other("outgoing"), list.other("confirm+*")]
}

pub(super) const fn past_tense(decision: Decision) -> &'static str {
    match decision {
        Decision::Approve => "approved",
        Decision::Reject => "rejected",
        Decision::Discard => "discarded",
    }
}

impl Job<'_> {
    /// Returns the moderation address of a held message. It contains a secret token.
    pub(super) fn moderation_address(&self, id: MessageId) -> Result<String, ListError> {
        let encoded_id = format!("{:x}.{:x}.{:x}", id.second, id.counter, id.node);
        let mac = self
            .deps()
            .site
            .keys
            .truncated_mac(MODERATE, &format!("{} {encoded_id}", self.list.name));
        let mac = mac.ok_or(ListError::NoSecrets)?;
        Ok(self.deps().reply_address(&self.list, &format!("moderate+{encoded_id}.{mac}")))
    }

    /// Returns the message that the key in a moderation address is about, if the key is genuine.
    pub(super) fn moderated_message(&self, key: &str) -> Option<MessageId> {
        let (encoded_id, mac) = key.rsplit_once('.')?;
        let encoded_id = encoded_id.to_ascii_lowercase();
        let text = format!("{} {encoded_id}", self.list.name);
        if !self.deps().site.keys.verify_truncated(MODERATE, &text, mac) {
            return None;
        }

        let mut parts = encoded_id.split('.').map(|part| u64::from_str_radix(part, 16).ok());
        let second = parts.next()??;
        let counter = parts.next()??;
        let node = parts.next()??;
        Some(MessageId { second, counter, node: node.try_into().ok()? })
    }
}

impl ListDeps {
    /// Releases, returns or drops what a list holds. Returns false if the message is no longer
    /// held.
    pub(super) async fn decide(
        &self,
        list: &List<'_>,
        id: MessageId,
        decision: Decision,
        by: &str,
        explanation: &str,
    ) -> Result<bool, ListError> {
        let verb = match decision {
            Decision::Approve => Verb::ReleaseQuarantined,
            Decision::Discard => Verb::DropQuarantined,
            Decision::Reject => Verb::Reject { explanation: explanation.to_owned() },
        };
        let reason = format!("{} by a moderator of {}", past_tense(decision), list.address());
        let action = QueueAction { verb, by: format!("moderator {by}"), reason };

        // The ID does not tell whether this is a post or a request, so try both.
        for recipient in held_recipients(list) {
            let was_held = self.plane.decide(id.to_string(), recipient, &action).await;
            if was_held.map_err(ListError::Queue)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Writes the notice that takes the place of a rejected or expired message. Returns `None` if
    /// no list holds the message, and no messages if its author is not to be told.
    pub(super) async fn notice(
        &self,
        replica: &Arc<Replica>,
        message: &QueuedMessage,
        verb: &Verb,
    ) -> Result<Option<Vec<Created>>, ListError> {
        let Some((list, why)) = holding_list(message) else { return Ok(None) };
        let head = Head::read(replica, message).await.map_err(ListError::content)?;
        let post = head.received().await;

        // Because of DMARC, the copy may name the list instead of its author.
        let author =
            post.authors.first().filter(|author| !AddrSpec::new(author).is_same(&list.address()));
        let to = author.unwrap_or(&message.envelope.sender);
        let subject =
            if is_verified_post(&message.envelope) { Some(post.subject.as_str()) } else { None };
        let notice = match verb {
            Verb::Reject { explanation } => Notice::rejected(&list, to, subject, explanation),
            // Most posts that expire are spam with a forged author.
            _ if !self.may_reply_to(&AddrSpec::new(to).key()).await => return Ok(Some(Vec::new())),
            _ => Notice::expired(&list, to, subject, why),
        };
        Ok(Some(vec![self.write_notice(replica, &list, &notice, message).await?]))
    }
}
