//! Carries out the decision about a complete message.
//!
//! The rules may decide differently for different recipients. Each decision with its recipients is
//! a [`Part`], and each accepted part becomes a message of its own in the spool.
//!
//! A client that uses PRDR (per-recipient data responses) gets a reply for each recipient. Any
//! other gets only one reply, so if some parts are accepted, the sender learns of the refused ones
//! from a bounce.

use std::sync::Arc;

use ppsw_base::Recipient;
use ppsw_mail::{
    message::{
        Status,
        bounce::{
            Event, Forwarding, Kind, Report, Reported, ReturnPath, Returned, asks, entitlement,
        },
    },
    smtp::reply::{self, Reply},
};
use ppsw_policy::{
    Edit,
    transaction::{Accepted, Driver as _, FinalReplies, MailTransaction, Part},
};
use ppsw_sender_auth::dmarc::Policy;
use ppsw_spool::queue::AcceptError;
use ppsw_sys::limits::COMMIT_DEADLINE;
use tokio::time::timeout;

use super::{
    Session,
    inspection::{Changes, Inspection},
    receive::Receiving,
};
use crate::{content::Failure, new_body::NewBody};

/// Returns the mildest treatment of any part, which is how the message counts in DMARC reports.
///
/// `Some(Policy::None)` is DMARC's word for normal delivery. A plain `None` means that a part is
/// deferred: the client will send the message again, so it must not be counted yet.
fn mildest_treatment(parts: &[Part]) -> Option<Policy> {
    // `None` sorts before every policy.
    parts.iter().map(treatment_of_part).min()?
}

fn treatment_of_part(part: &Part) -> Option<Policy> {
    match &part.fate {
        Err(reply) => treatment_of_refusal(reply),
        Ok(accepted) if accepted.discard => Some(Policy::Reject),
        Ok(accepted) if accepted.edits.iter().any(|edit| matches!(edit, Edit::Hold { .. })) => {
            Some(Policy::Quarantine)
        }
        Ok(_) => Some(Policy::None),
    }
}

/// Returns `Reject` for a permanent refusal, and `None` for a temporary one.
fn treatment_of_refusal(refusal: &Reply) -> Option<Policy> {
    if refusal.code() >= 500 { Some(Policy::Reject) } else { None }
}

/// Puts the parts to store first, because discarding a part aborts the message in the spool.
fn processing_order(part: &Part) -> u8 {
    match &part.fate {
        Ok(accepted) if !accepted.discard => 0,
        Ok(_) => 1,
        Err(_) => 2,
    }
}

/// Describes `refusal` for each of the recipients whose failure the sender wants to hear of.
fn reported_failures(recipients: &[Recipient], refusal: &Reply) -> Vec<Reported> {
    let text = refusal.summary();
    recipients
        .iter()
        .filter(|recipient| asks(&recipient.notify, Event::Failure))
        .map(|recipient| Reported {
            recipient: recipient.as_given().to_owned(),
            original: recipient.original.clone(),
            forwarding: Forwarding::No,
            text: text.clone(),
            status: Status::of_reply(refusal.code(), &text, false),
            remote: None,
            reply: None,
            output: String::new(),
        })
        .collect()
}

impl Session {
    /// Asks the rules for whole messages, and then commits the message.
    pub(super) async fn decide(
        &mut self,
        receiving: &mut Receiving,
    ) -> Result<FinalReplies, Reply> {
        if receiving.content.long_lines.has_found {
            Box::pin(receiving.shorten_lines_for_filters()).await?;
        }
        let Receiving { mail, content, id, .. } = &mut *receiving;
        let body = content.body_for_filters().await;
        // A header that the rules may change is not in the spool yet.
        let size = content.size + content.edited.fields.len() as u64;
        let inspection = self.inspect(mail, content, *id, body);
        // A client that has gone, has already sent its next command, or has ignored an earlier reply
        // does not wait for this one. It would not send the message again.
        let awaits_scan = inspection.is_some()
            && !self.sync.sent_early_input
            && !self.wire.has_buffered_input()
            && !self.wire.is_reset();
        let checks = inspection.as_ref().map(Inspection::checks);
        let milters = match &inspection {
            Some(inspection) if inspection.has_milters() => Some(inspection as _),
            _ => None,
        };
        let mut parts = mail.decide(self, &mut content.edited, size, checks, milters).await;
        let treatment_by_rules = mildest_treatment(&parts);
        if awaits_scan && self.wire.is_reset() {
            // The client will send the message again, so storing it now would make a duplicate.
            let text = "The connection was reset before the message was stored";
            return Err(Reply::new(451, reply::SYSTEM_LATER, text));
        }

        let result = if parts.len() > 1 {
            let recipients = mail.recipients.clone();
            let bad_mail = mail.bad_mail;
            // Boxed, so that this rare case does not enlarge the future of every message.
            let result = Box::pin(self.accept_parts(receiving, inspection.as_ref(), parts)).await;
            // The log and the client's reputation concern the whole message.
            receiving.mail.recipients = recipients;
            receiving.mail.bad_mail = bad_mail;
            result
        } else {
            let fate = parts.pop().map_or_else(|| Ok(Accepted::default()), |part| part.fate);
            let stored = match fate {
                Ok(accepted) => self.accept(receiving, inspection.as_ref(), accepted).await,
                Err(reply) => Err(reply),
            };
            stored.map(|()| MailTransaction::stored(receiving.id).into())
        };

        // The message is counted for DMARC reports last, because the checks may only have run when
        // `Authentication-Results` was added, and because a message that could not be stored will
        // be sent again.
        let treatment = match &result {
            Ok(_) => treatment_by_rules,
            Err(refusal) => treatment_of_refusal(refusal),
        };
        if let Some(inspection) = &inspection
            && let Some(treatment) = treatment
        {
            self.count_for_reports(inspection, treatment);
        }
        result
    }

    /// Accepts a message that recipients get in different forms, or not at all.
    ///
    /// # Errors
    /// Returns a reply for the whole message if the parts share a refusal, or if a temporary
    /// failure cannot be reported for single recipients.
    async fn accept_parts(
        &mut self,
        receiving: &mut Receiving,
        inspection: Option<&Inspection>,
        mut parts: Vec<Part>,
    ) -> Result<FinalReplies, Reply> {
        let uses_prdr = receiving.mail.parameters.prdr;
        if let Some(reply) = receiving.mail.common_refusal(&parts) {
            return Err(reply);
        }

        // A staged request is accepted for all its recipients or for none.
        if self.staged.is_some()
            && let Some(refusal) = parts.iter().find_map(|part| part.fate.as_ref().err())
        {
            return Err(refusal.clone());
        }

        let part_count = parts.len();
        parts.sort_by_key(processing_order);
        let mut copies = copy_for_each_part(receiving, inspection, &mut parts).await?.into_iter();
        let recipients = std::mem::take(&mut receiving.mail.recipients);
        let sender = receiving.mail.facts.sender.clone();
        // A group consists of recipients with the same personal settings, such as spam thresholds.
        // The rules run once for each group, and a part covers one or more groups. These replies
        // are indexed by group, and are placeholders until the loop overwrites them.
        let mut replies =
            vec![MailTransaction::stored(receiving.id); receiving.mail.groups.count()];

        // The transaction is narrowed to each part in turn, and handled like a whole message.
        for Part { fate, groups, bad_mail } in parts {
            receiving.mail.bad_mail = bad_mail;
            receiving.mail.recipients = receiving.mail.groups.members(&recipients, &groups);
            // The edits of the previous part may have changed the sender.
            receiving.mail.facts.sender.clone_from(&sender);
            let part_result = match fate {
                Ok(accepted) => {
                    // The copies are in the order of the accepted parts, and each has a message id
                    // of its own. If only one part is accepted, it uses the original instead.
                    if let Some(copy) = copies.next() {
                        receiving.replace_body(Ok(copy)).await?;
                    }
                    let stored = self.accept(receiving, inspection, accepted).await;
                    if uses_prdr && let Err(reply) = &stored {
                        self.log_content_rejection(receiving, reply);
                    }
                    stored
                }
                Err(reply) => {
                    self.log_content_rejection(receiving, &reply);
                    if !uses_prdr {
                        self.return_to_sender(receiving, inspection, &reply).await?;
                    }
                    Err(reply)
                }
            };
            // Without PRDR, a temporary failure of one part defers the whole message.
            let reply = match part_result {
                Ok(()) => MailTransaction::stored(receiving.id),
                Err(reply) if self.staged.is_none() && (uses_prdr || reply.code() >= 500) => reply,
                Err(reply) => return Err(reply),
            };
            for &group in &groups {
                replies[group] = reply.clone();
            }
        }
        Ok(receiving.mail.final_replies(part_count, &replies))
    }

    /// Tells the sender that some recipients refuse the message, which was accepted for others.
    ///
    /// # Errors
    /// The report cannot be stored.
    #[allow(clippy::needless_pass_by_ref_mut, reason = "sessions are Send, but not Sync")]
    async fn return_to_sender(
        &mut self,
        receiving: &mut Receiving,
        inspection: Option<&Inspection>,
        refusal: &Reply,
    ) -> Result<(), Reply> {
        let to = receiving.mail.facts.sender.clone();
        let recipients = reported_failures(&receiving.mail.recipients, refusal);
        let original = self.envelope(receiving, Changes::default(), None);
        // `entitlement` says how much of a message a bounce may quote. The rules have refused this
        // content, so we pass `Disowned` whoever the sender is, which limits the quote to the
        // header. The result is `None` for the null sender, who never gets a bounce.
        let extent = entitlement(Event::Failure, &original, ReturnPath::Disowned);
        let Some(extent) = extent else { return Ok(()) };
        if recipients.is_empty() {
            return Ok(());
        }

        let front = Arc::clone(&self.front);
        let policy = self.policy();
        let about = receiving.id;
        let header = inspection.map(Inspection::header).unwrap_or_default();
        let is_whole = true;
        let message_bytes_max = 0;
        let returned = Returned::of(&header, is_whole, extent, message_bytes_max);
        let store_bounce = async move {
            let mut writer = front.intake.begin().await?;
            let report = Report {
                kind: Kind::Failed,
                id: writer.id(),
                to: &to,
                reporter: &front.host_name,
                domain: &policy.options().qualify_domain,
                reply_to: policy.options().errors_reply_to.as_deref(),
                wording: policy.options().texts.wording(Kind::Failed),
                about,
                envelope: &original,
                recipients: &recipients,
                returned: &returned,
                now: front.clock.now(),
            };
            let (envelope, bytes) = report.to_message();
            writer.write(&bytes).await?;
            writer.accept(envelope, COMMIT_DEADLINE).await
        };
        let stored = timeout(COMMIT_DEADLINE * 2, store_bounce).await;
        if let Err(error) = stored.unwrap_or(Err(AcceptError::NoMajority)) {
            tracing::warn!(%error, id = %receiving.id, "cannot store a DSN for the sender");
            return Err(Failure::from(error).reply());
        }
        Ok(())
    }
}

/// Copies the message for each accepted part. Returns no copies if fewer than two are accepted.
///
/// All copies are written before the first is committed. If copying failed after a commit, the
/// client would send the message again, and the first part's recipients would get it twice.
async fn copy_for_each_part(
    receiving: &mut Receiving,
    inspection: Option<&Inspection>,
    parts: &mut [Part],
) -> Result<Vec<NewBody>, Reply> {
    let accepted = parts.iter_mut().filter_map(|part| part.fate.as_mut().ok());
    let accepted: Vec<&mut Accepted> = accepted.collect();
    let Some(inspection) = inspection else { return Ok(Vec::new()) };
    if accepted.len() < 2 {
        return Ok(Vec::new());
    }

    let mut copies = Vec::new();
    for Accepted { edits, .. } in accepted {
        let copy = match take_body_replacement(edits) {
            Some(filter) => inspection.copy_new_body(&filter).await,
            None => match receiving.content.so_far().await {
                Ok(body) => inspection.copy(&*body).await,
                Err(error) => Err(error),
            },
        };
        copies.push(copy.map_err(|error| Failure::Spool(error.to_string()).reply())?);
    }
    Ok(copies)
}

/// Removes the edits that replace the body, and returns the name of the last one's filter.
fn take_body_replacement(edits: &mut Vec<Edit>) -> Option<String> {
    let filter = edits.iter().rev().find_map(|edit| match edit {
        Edit::ReplaceBody(filter) => Some(filter.clone()),
        _ => None,
    });
    edits.retain(|edit| !matches!(edit, Edit::ReplaceBody(_)));
    filter
}
