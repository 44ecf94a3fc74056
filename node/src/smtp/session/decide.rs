//! The decision about a complete message.

use std::sync::Arc;

use ppsw_auth::dmarc::Policy;
use ppsw_mail::{
    message::{
        AddressField, Status,
        bounce::{Excerpt, Kind, Report, Reported},
    },
    smtp::reply::{self, Reply},
};
use ppsw_policy::{AddressPlace, Edit, Rewriting, Stage, Verdict};
use ppsw_spool::queue::{AcceptError, Recipient};
use tokio::time::timeout;

use super::{
    Session,
    commit::Accepted,
    inspection::{Changes, Inspection},
    receive::Receiving,
    refusal,
};
use crate::{
    smtp::{content::Failure, new_body::NewBody},
    sys::limits::COMMIT_DEADLINE,
};

/// The replies to a message.
pub(super) struct Answer {
    /// One for each recipient that was accepted, if they differ (PRDR).
    pub(super) each: Vec<Reply>,
    pub(super) last: Reply,
}

/// The fate of a message for some groups of its recipients.
struct Part {
    /// `Err`: refused.
    fate: Result<Accepted, Reply>,
    groups: Vec<usize>,
}

/// Returns the mildest treatment of a message, in the terms of DMARC. `None` if it will come again.
fn treatment(parts: &[Part]) -> Option<Policy> {
    let is_hold = |edit: &Edit| matches!(edit, Edit::Hold { .. });
    let of_part = |part: &Part| match &part.fate {
        Err(reply) => (reply.code() >= 500).then_some(Policy::Reject),
        Ok(accepted) if accepted.discard => Some(Policy::Reject),
        Ok(accepted) if accepted.edits.iter().any(is_hold) => Some(Policy::Quarantine),
        Ok(_) => Some(Policy::None),
    };
    parts.iter().map(of_part).min()?
}

impl Session {
    /// Asks the rules for whole messages, and then commits the message.
    pub(super) async fn decide(&mut self, receiving: &mut Receiving) -> Result<Answer, Reply> {
        let Receiving { mail, content, id, .. } = &mut *receiving;
        mail.transaction.authors = std::mem::take(&mut content.facts.authors);
        (mail.transaction.id, mail.transaction.size) = (Some(*id), Some(content.size));
        let of_author =
            |change: &&Rewriting| change.place == AddressPlace::Header(AddressField::From);
        mail.transaction.rewritten_authors =
            content.rewritten.iter().filter(of_author).cloned().collect();
        let body = content.body_for_filters().await;
        let inspection = self.inspect(mail, content, *id, body);
        receiving.mail.transaction.checks = inspection.as_ref().map(Inspection::checks);
        let mut parts = self.parts(receiving, inspection.as_ref()).await;
        if let Some((inspection, treatment)) = inspection.as_ref().zip(treatment(&parts)) {
            self.count_for_reports(inspection, treatment);
        }
        if parts.len() > 1 {
            return self.accept_parts(receiving, inspection.as_ref(), parts).await;
        }
        let fate = parts.pop().map_or_else(|| Ok(Accepted::default()), |part| part.fate);
        self.accept(receiving, inspection.as_ref(), fate?).await?;
        Ok(Answer { each: Vec::new(), last: stored(receiving) })
    }

    /// Runs the rules for each group of recipients. Groups with the same result are one part.
    async fn parts(
        &mut self,
        receiving: &mut Receiving,
        inspection: Option<&Inspection>,
    ) -> Vec<Part> {
        let mut parts: Vec<Part> = Vec::new();
        let mut all = receiving.mail.groups.settings();
        let milters = inspection.filter(|inspection| inspection.has_milters());
        let may_repeat = all.len() > 1 || milters.is_some();
        let variables = may_repeat.then(|| self.connection.variables.clone());
        for group in 0.. {
            let Some(settings) = all.get_mut(group).map(std::mem::take) else { break };
            if let Some(milters) = milters {
                milters.decide_for(receiving.mail.groups.numbers(group));
            }
            if let Some(variables) = &variables {
                // What rules remember about one recipient does not concern the others.
                self.connection.variables.clone_from(variables);
            }
            receiving.mail.transaction.settings = settings;
            let decision = self.check(Stage::Data, &receiving.mail.transaction).await;
            if let Some(milters) = milters
                && milters.split(&mut receiving.mail.groups, group).await
            {
                all = receiving.mail.groups.settings();
            }
            receiving.bad_mail = receiving.bad_mail.or(decision.bad_mail);
            receiving.filtered |= decision.filtered;
            let fate = match refusal(&decision, 550, 451) {
                // Softened here, because a permanent refusal for some recipients causes a bounce.
                Some(reply) => Err(self.soften(reply)),
                None => {
                    let discard = decision.verdict == Verdict::Discard;
                    Ok(Accepted { edits: decision.edits, discard })
                }
            };
            match parts.iter_mut().find(|part| part.fate == fate) {
                Some(part) => part.groups.push(group),
                None => parts.push(Part { fate, groups: vec![group] }),
            }
        }
        parts
    }

    /// Accepts a message that recipients get in different forms, or not at all.
    ///
    /// # Errors
    /// The client can be told only one result, and should send the message again.
    async fn accept_parts(
        &mut self,
        receiving: &mut Receiving,
        inspection: Option<&Inspection>,
        mut parts: Vec<Part>,
    ) -> Result<Answer, Reply> {
        let individual = receiving.mail.parameters.prdr;
        let later = parts.iter().find_map(|part| {
            part.fate.as_ref().err().filter(|reply| !individual && reply.code() < 500)
        });
        // If nobody takes the message, the reply says so, and no report is needed.
        let is_refused = !individual && parts.iter().all(|part| part.fate.is_err());
        let refused =
            parts.first().filter(|_| is_refused).and_then(|part| part.fate.as_ref().err());
        if let Some(reply) = later.or(refused) {
            return Err(reply.clone());
        }
        // A part that is discarded must not take the message from the others.
        parts.sort_by_key(|part| part.fate.as_ref().map_or(2, |accepted| accepted.discard.into()));
        let mut copies = copies(receiving, inspection, &mut parts).await?.into_iter();
        let recipients = std::mem::take(&mut receiving.mail.recipients);
        let sender = receiving.mail.transaction.sender.clone();
        let mut replies = vec![stored(receiving); receiving.mail.groups.settings().len()];
        for Part { fate, groups } in parts {
            receiving.mail.recipients = receiving.mail.groups.members(&recipients, &groups);
            receiving.mail.transaction.sender.clone_from(&sender);
            let result = match fate {
                Ok(accepted) => {
                    if let Some(copy) = copies.next() {
                        receiving.replace_body(Ok(copy)).await?;
                    }
                    self.accept(receiving, inspection, accepted).await
                }
                Err(reply) => {
                    self.reject_content(receiving, &reply);
                    if !individual {
                        self.return_to_sender(receiving, inspection, &reply).await?;
                    }
                    Err(reply)
                }
            };
            let reply = match result {
                Ok(()) => stored(receiving),
                Err(reply) if individual || reply.code() >= 500 => reply,
                Err(reply) => return Err(reply),
            };
            groups.iter().for_each(|group| replies[*group] = reply.clone());
        }
        let last =
            replies.iter().find(|reply| !reply.is_error()).or_else(|| replies.first()).cloned();
        let last = last.unwrap_or_else(|| stored(receiving));
        if !individual {
            return Ok(Answer { each: Vec::new(), last });
        }
        let each = receiving.mail.groups.of_each();
        let each = each.map(|group| group.map_or_else(|| last.clone(), |g| replies[g].clone()));
        Ok(Answer { each: each.collect(), last })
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
        let (to, text) = (receiving.mail.transaction.sender.clone(), refusal.summary());
        let reported = |recipient: &Recipient| Reported {
            recipient: recipient.address.clone(),
            original: recipient.original.clone(),
            address: recipient.address.clone(),
            text: text.clone(),
            status: Status::of_answer(&text).unwrap_or(Status::UNDEFINED),
            remote: None,
            output: String::new(),
        };
        let all = receiving.mail.recipients.iter();
        let wanted = all.filter(|recipient| wants_failures(&recipient.notify));
        let recipients: Vec<Reported> = wanted.map(reported).collect();
        if to.is_empty() || recipients.is_empty() {
            return Ok(());
        }
        let (front, policy, about) = (Arc::clone(&self.front), self.policy(), receiving.id);
        let original = self.envelope(receiving, Changes::default(), None);
        let bytes = inspection.map(Inspection::header).unwrap_or_default();
        let store = async move {
            let mut writer = front.intake.begin().await?;
            let report = Report {
                kind: Kind::Failed,
                id: writer.id(),
                to: &to,
                reporter: &front.host_name,
                domain: &policy.options().qualify_domain,
                reply_to: policy.options().errors_reply_to.as_deref(),
                about,
                envelope: &original,
                recipients: &recipients,
                excerpt: &Excerpt { bytes, headers_only: true, cut: false },
                now: front.clock.now(),
            };
            let (envelope, bytes) = report.to_message();
            writer.write(&bytes).await?;
            writer.accept(envelope, COMMIT_DEADLINE).await
        };
        let stored = timeout(COMMIT_DEADLINE * 2, store).await;
        stored.unwrap_or(Err(AcceptError::NoMajority)).map(|_| ()).map_err(|error| {
            tracing::warn!(%error, id = %receiving.id, "cannot store a DSN for the sender");
            Failure::from(error).reply()
        })
    }
}

/// Copies the message if it is accepted in several forms, so that each has its own. All are
/// written before the first is accepted: a later failure would make the client repeat it.
async fn copies(
    receiving: &mut Receiving,
    inspection: Option<&Inspection>,
    parts: &mut [Part],
) -> Result<Vec<NewBody>, Reply> {
    let accepted = parts.iter_mut().filter_map(|part| part.fate.as_mut().ok());
    let accepted: Vec<&mut Accepted> = accepted.collect();
    let (Some(inspection), 2..) = (inspection, accepted.len()) else { return Ok(Vec::new()) };
    let mut copies = Vec::new();
    for Accepted { edits, .. } in accepted {
        let replaced = edits.iter().rev().find_map(|edit| match edit {
            Edit::ReplaceBody(filter) => Some(filter.clone()),
            _ => None,
        });
        edits.retain(|edit| !matches!(edit, Edit::ReplaceBody(_)));
        let copy = match replaced {
            Some(filter) => inspection.copy_new_body(&filter).await,
            None => match receiving.content.so_far().await {
                Ok(body) => inspection.copy(&*body).await,
                Err(error) => Err(error),
            },
        };
        copies.push(copy.map_err(|error| Failure::Spool(error).reply())?);
    }
    Ok(copies)
}

/// The reply for a message that is safe.
fn stored(receiving: &Receiving) -> Reply {
    Reply::new(250, reply::OK, format!("OK id={}", receiving.id))
}

/// Whether `NOTIFY` lets us report a failure (RFC 3461 §4.1).
fn wants_failures(notify: &str) -> bool {
    notify.is_empty() || notify.split(',').any(|word| word.trim().eq_ignore_ascii_case("FAILURE"))
}
