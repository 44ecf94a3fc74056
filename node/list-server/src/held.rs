//! Posts and requests that wait in the queue for a moderator or a confirmation, and what ends the wait.

use std::sync::Arc;

use ppsw_base::{MessageId, Quarantine, SenderKind};
use ppsw_control::{Verb, Wanted};
use ppsw_lists::{List, Notice};
use ppsw_mail::AddrSpec;
use ppsw_manage::Decision;
use ppsw_signing::provenance::is_verified_post;
use ppsw_signing::provenance::kind_of;
use ppsw_spool::queue::{Created, QueuedMessage, Replica};

use super::{Job, ListDeps, content::Head};

/// Purpose of the tokens in moderation addresses.
const MODERATE: &str = "moderate";

/// Returns the reason with which a list holds a message. [`holder`] reads it again.
pub(super) fn quarantine(list: &List<'_>, why: &str) -> Quarantine {
    Quarantine { reason: format!("{}: {why}", list.address()), ..Quarantine::default() }
}

/// Returns the list that has made and holds a message, and its reason.
fn holder(message: &QueuedMessage) -> Option<(List<'_>, &str)> {
    let envelope =
        Some(&message.envelope).filter(|envelope| kind_of(envelope) == SenderKind::ListPost)?;
    holder_in(&envelope.quarantine.as_ref()?.reason)
}

/// Splits the reason of [`quarantine`] into the list and its own reason.
pub fn holder_in(reason: &str) -> Option<(List<'_>, &str)> {
    let (address, why) = reason.split_once(": ")?;
    let (name, domain) = AddrSpec::new(address).parts()?;
    Some((List { name, domain }, why))
}

/// Returns the patterns for the recipients of held posts and of held requests to subscribe.
pub fn held_recipients(list: &List<'_>) -> [String; 2] {
    [list.other("outgoing"), list.other("confirm+*")]
}

/// Whether a message waits for a moderator or a confirmation, and not for an operator.
pub fn is_held_by_list(message: &QueuedMessage) -> bool {
    holder(message).is_some()
}

impl Job<'_> {
    /// Returns the moderation address of a held message. It contains a secret token.
    pub(super) fn decision_address(&self, id: MessageId) -> Result<String, String> {
        let number = format!("{:x}.{:x}.{:x}", id.second, id.counter, id.node);
        let key =
            self.parts().site.keys.truncated_mac(MODERATE, &format!("{} {number}", self.list.name));
        let key = key.ok_or("this node has not loaded the cluster's secrets yet")?;
        Ok(self.parts().reply_address(&self.list, &format!("moderate+{number}.{key}")))
    }

    /// Returns the message that a key is about. `None`: the key is not ours.
    pub(super) fn decided(&self, key: &str) -> Option<MessageId> {
        let (number, short) = key.rsplit_once('.')?;
        let number = number.to_ascii_lowercase();
        let text = format!("{} {number}", self.list.name);
        if !self.parts().site.keys.verify_truncated(MODERATE, &text, short) {
            return None;
        }
        let mut parts = number.split('.').map(|part| u64::from_str_radix(part, 16).ok());
        let (second, counter, node) = (parts.next()??, parts.next()??, parts.next()??);
        Some(MessageId { second, counter, node: node.try_into().ok()? })
    }
}

impl ListDeps {
    /// Releases, returns or drops what a list holds. Returns false if the message is no longer held.
    pub(super) async fn decide(
        &self,
        list: &List<'_>,
        id: MessageId,
        decision: Decision,
        by: &str,
        explanation: &str,
    ) -> Result<bool, String> {
        let (verb, done) = match decision {
            Decision::Approve => (Verb::ReleaseQuarantined, "approved"),
            Decision::Discard => (Verb::Drop, "discarded"),
            Decision::Reject => (Verb::Reject { explanation: explanation.to_owned() }, "rejected"),
        };
        let reason = format!("{done} by a moderator of {}", list.address());
        let wanted = Wanted { verb, by: format!("moderator {by}"), reason };
        for recipient in held_recipients(list) {
            if self.plane.decide(id.to_string(), recipient, &wanted).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Writes the notice that takes the place of a rejected or expired message.
    pub(super) async fn notice(
        &self,
        replica: &Arc<Replica>,
        message: &QueuedMessage,
        verb: &Verb,
    ) -> Result<Option<Vec<Created>>, String> {
        let Some((list, why)) = holder(message) else { return Ok(None) };
        let head = Head::read(replica, message).await.map_err(|error| error.to_string())?;
        let post = head.received().await;
        // Because of DMARC, the copy may name the list instead of its author.
        let is_list = |author: &str| AddrSpec::new(author).is_same(&list.address());
        let author = post.authors.first().filter(|author| !is_list(author));
        let to = author.unwrap_or(&message.envelope.sender);
        let subject = is_verified_post(&message.envelope).then_some(post.subject.as_str());
        let notice = match verb {
            Verb::Reject { explanation } => Notice::rejected(&list, to, subject, explanation),
            // Most posts that expire are spam with a forged author.
            _ if !self.may_reply_to(&AddrSpec::new(to).key()).await => return Ok(Some(Vec::new())),
            _ => Notice::expired(&list, to, subject, why),
        };
        Ok(Some(vec![self.write(replica, &list, &notice, message).await?]))
    }
}
