//! Recipients that are too many for one transaction (RFC 5321 §4.5.3.1.10), or that a host does not
//! take together with others. They get the message in the next one, at once.
//!
//! Some servers announce their limits. For the others, [`RcptReplies`] infers them: if all replies
//! after some accepted recipient may mean "too many", those recipients are the *surplus*. A further
//! transaction follows only if this one has settled a recipient or found a limit, so the series
//! ends.

use std::collections::HashSet;

use ppsw_mail::{
    AddrSpec,
    smtp::scope::{Limit, Step},
};

use super::{
    envelope::{Rcpt, RecipientResult},
    extensions::Limits,
    reply::Reply,
};

/// Replies to the `RCPT` commands of a transaction. Numbers are indexes of recipients.
#[derive(Debug, Default)]
pub(super) struct RcptReplies {
    accepted: Vec<usize>,
    /// Refused after the last accepted recipient, perhaps because there were too many.
    surplus: Vec<usize>,
    /// Refused because they cannot share a transaction with the first recipient. Exchange Online
    /// takes only one region in a transaction, and Google only one domain.
    needing_own_transaction: Vec<usize>,
    /// A recipient has failed for good.
    has_failure: bool,
    /// Number of accepted recipients, if `DATA` was refused because of the others.
    recipient_limit: Option<usize>,
}

/// A further transaction with the same host.
#[derive(Debug, PartialEq, Eq)]
pub struct NextTransaction {
    /// Indexes of the recipients that were too many; may be empty.
    pub recipients: Vec<usize>,
    /// How many recipients the host accepts at once, if that is known.
    pub recipient_limit: Option<usize>,
}

impl NextTransaction {
    pub(super) const fn with_recipient_limit(limit: usize) -> Self {
        Self { recipients: Vec::new(), recipient_limit: Some(limit) }
    }
}

/// Returns how many of the first recipients the server accepts at once, by its announced limits. At
/// least one.
pub(super) fn announced_recipient_limit(limits: Limits, recipients: &[Rcpt]) -> usize {
    let mut count = match limits.domains {
        None => recipients.len(),
        Some(limit) => count_within_domain_limit(recipients, limit as usize),
    };
    if let Some(limit) = limits.recipients {
        count = count.min(limit as usize);
    }
    count.max(1).min(recipients.len())
}

/// Returns how many of the first recipients have at most `limit` different domains.
fn count_within_domain_limit(recipients: &[Rcpt], limit: usize) -> usize {
    let mut domains = HashSet::new();
    for (index, recipient) in recipients.iter().enumerate() {
        let domain = AddrSpec::new(&recipient.address).domain();
        domains.insert(domain.to_ascii_lowercase());
        if domains.len() > limit {
            return index;
        }
    }
    recipients.len()
}

impl RcptReplies {
    pub(super) fn note_reply(&mut self, index: usize, reply: &Reply) {
        if reply.is_positive() {
            self.accepted.push(index);
            // The host had room for another one, so earlier refusals had a different reason.
            self.surplus.clear();
        } else if !self.accepted.is_empty() && may_be_surplus(reply) {
            self.surplus.push(index);
        } else {
            self.has_failure |= reply.is_permanent();
        }
        if !reply.is_positive() && reply.meaning(Step::Rcpt).limit == Some(Limit::Transaction) {
            self.needing_own_transaction.push(index);
        }
    }

    /// `DATA` was refused permanently. If there were too many recipients, this may be the reason
    /// (Exim's `recipients_max_reject`). Then all of them get another chance, fewer at once.
    pub(super) fn refused_at_data(&mut self) {
        if !self.surplus.is_empty() {
            self.recipient_limit = Some(self.accepted.len());
            // The accepted recipients move to the front of `surplus`, which leaves `accepted`
            // empty.
            self.accepted.append(&mut self.surplus);
            std::mem::swap(&mut self.accepted, &mut self.surplus);
        }
    }

    /// Returns the next transaction for this host, once all recipients have an answer; `None` if
    /// this one made no progress. The recipients that were too many become deferred instead of
    /// failed.
    pub(super) fn next_transaction(
        self,
        answers: &mut [RecipientResult],
    ) -> Option<NextTransaction> {
        let Self {
            accepted,
            mut surplus,
            needing_own_transaction,
            has_failure,
            mut recipient_limit,
        } = self;
        for index in &surplus {
            if let Some(answer) = answers.get_mut(*index)
                && let RecipientResult::Failed(why) = answer
            {
                *answer = RecipientResult::Deferred {
                    why: std::mem::take(why),
                    elsewhere: true,
                    cause: ppsw_policy::retry::Cause::Other,
                };
            }
        }

        let has_progress = accepted.iter().any(|index| is_settled(answers.get(*index)));
        // Even an unknown recipient may have bound the transaction to its region. It has failed
        // now, so a transaction without it can get further.
        let only_failures =
            accepted.is_empty() && has_failure && !needing_own_transaction.is_empty();
        if recipient_limit.is_none() && !has_progress && !only_failures {
            return None;
        }

        let trailing_refusal_count = surplus.len();
        surplus.extend(needing_own_transaction);
        surplus.sort_unstable();
        surplus.dedup();
        // If the host accepted others after a refusal, their number was not the reason.
        let has_reached_limit =
            trailing_refusal_count > 0 && surplus.len() == trailing_refusal_count;
        if recipient_limit.is_none() && has_reached_limit {
            recipient_limit = Some(accepted.len());
        }
        Some(NextTransaction { recipients: surplus, recipient_limit })
    }
}

fn is_settled(answer: Option<&RecipientResult>) -> bool {
    matches!(answer, Some(RecipientResult::Delivered(_) | RecipientResult::Failed(_)))
}

/// Returns the enhanced status code without its class, such as `5.3` for `4.5.3`.
fn status_detail(reply: &Reply) -> &str {
    let status = reply.lines.first().and_then(|line| line.split(' ').next()).unwrap_or_default();
    status.split_once('.').map_or("", |(_, rest)| rest)
}

/// Whether a refusal of `RCPT` may be due to the number of recipients: `452`, or `552` as in RFC
/// 821, unless the status is about a mailbox. The status x.5.3 (RFC 3463 §3.6) counts with any
/// reply code.
fn may_be_surplus(reply: &Reply) -> bool {
    let status = status_detail(reply);
    status == "5.3" || matches!(reply.code, 452 | 552) && !status.starts_with("2.")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(text: &str) -> Reply {
        let (code, line) = text.split_once(' ').unwrap();
        Reply { code: code.parse().unwrap(), lines: vec![line.to_owned()] }
    }

    #[test]
    fn surplus_is_recognised_by_code_and_status() {
        for (text, expected) in [
            ("452 4.5.3 Error: too many recipients", true),
            ("452 too many recipients", true),
            ("451 4.5.3 no", true),
            ("552 too many recipients", true),
            ("452 4.2.2 over quota", false),
            ("552 5.2.2 over quota", false),
            ("451 4.7.1 greylisted", false),
            ("550 5.1.1 who?", false),
        ] {
            assert_eq!(may_be_surplus(&reply(text)), expected, "{text}");
        }
    }

    #[test]
    fn recipients_of_other_regions_follow_together() {
        const OTHER: &str = "452 4.5.3 Recipients belong to multiple regions ATTR38";
        for (replies, expected) in [
            (&["250 ok", OTHER, "250 ok"][..], Some((vec![1], None))),
            (&["250 ok", OTHER, OTHER, "250 ok", OTHER], Some((vec![1, 2, 4], None))),
            (&["250 ok", "250 ok", OTHER], Some((vec![2], Some(2)))),
            (&["550 5.4.1 who?", OTHER], Some((vec![1], None))),
            (&[OTHER, OTHER], None),
            (&["451 4.7.500 busy", OTHER], None),
        ] {
            let mut rcpt_replies = RcptReplies::default();
            for (index, text) in replies.iter().enumerate() {
                rcpt_replies.note_reply(index, &reply(text));
            }
            let mut answers = vec![RecipientResult::Delivered("ok".into()); replies.len()];
            let further = rcpt_replies
                .next_transaction(&mut answers)
                .map(|it| (it.recipients, it.recipient_limit));
            assert_eq!(further, expected, "{replies:?}");
        }
    }

    #[test]
    fn only_recipients_after_the_last_accepted_one_are_surplus() {
        let mut rcpt_replies = RcptReplies::default();
        for (index, text) in ["452 no", "250 ok", "452 no", "250 ok", "452 no", "550 no", "452 no"]
            .into_iter()
            .enumerate()
        {
            rcpt_replies.note_reply(index, &reply(text));
        }
        let mut answers = vec![RecipientResult::Failed("x".into()); 7];
        answers[1] = RecipientResult::Delivered("ok".into());
        let further = NextTransaction { recipients: vec![4, 6], recipient_limit: Some(2) };
        assert_eq!(rcpt_replies.next_transaction(&mut answers), Some(further));
        assert!(
            matches!(answers[4], RecipientResult::Deferred { .. })
                && matches!(answers[5], RecipientResult::Failed(_))
        );
    }
}
