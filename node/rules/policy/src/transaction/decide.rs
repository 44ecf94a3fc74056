//! The decision about a complete message.
//!
//! The rules run once for each of the [`Groups`] of recipients. The groups for which they give the
//! same result form a [`Part`].
//!
//! A client that uses per-recipient data responses (PRDR) gets a reply for each recipient. Any other
//! gets only one, so a refusal for some of its recipients would cause a bounce. If such a refusal is
//! due only to a user's own choices about spam, their copy is held in quarantine instead.
//!
//! A user's choices about spam, such as a threshold or a list of blocked senders, are distinct from
//! the settings that the policy assigns. Suppose that a message is for Anna and Bob, and only Anna
//! has blocked its sender. Without PRDR, the client gets 250, Bob gets the message, and Anna's copy
//! is held.

use std::sync::Arc;

use async_trait::async_trait;
use ppsw_base::{MessageId, Quarantine};
use ppsw_mail::{
    message::AddressField,
    smtp::reply::{self, Reply},
};

use super::{Driver, EditedHeader, Groups, MailTransaction};
use crate::{AddressPlace, Checks, Decision, Edit, Stage, Verdict, clients::ClientEvent};

/// The maximum number of `From` addresses that are compared with the recipients' sender lists.
const AUTHORS_MAX: usize = 16;

/// The rules accept a message for some recipients.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Accepted {
    pub edits: Vec<Edit>,
    pub discard: bool,
}

impl Accepted {
    /// Whether the rules keep the message from the recipients to whom it is addressed.
    fn is_diverted(&self) -> bool {
        self.discard || self.edits.iter().any(Edit::diverts)
    }
}

/// The fate of a message for some groups of its recipients.
#[derive(Debug)]
pub struct Part {
    /// The acceptance, or the reply that refuses the message.
    pub fate: Result<Accepted, Reply>,
    pub groups: Vec<usize>,
    /// The kind of bad mail that filters have found, by the thresholds of these recipients.
    pub bad_mail: Option<ClientEvent>,
}

impl Part {
    /// Creates the part for one group. `refusal` is the reply for `decision`, if that refuses.
    fn of_group(
        group: usize,
        decision: Decision,
        refusal: Option<Reply>,
        driver: &mut impl Driver,
    ) -> Self {
        let (_, context) = driver.dialogue_and_context();
        let discard = decision.verdict == Verdict::Discard;
        let fate = match refusal {
            // Softened here, because a permanent refusal for some recipients causes a bounce.
            Some(reply) if context.facts.soft_bounces() => Err(reply.softened()),
            Some(reply) => Err(reply),
            None => Ok(Accepted { edits: decision.edits, discard }),
        };
        Self { fate, groups: vec![group], bad_mail: decision.bad_mail }
    }

    fn has_same_result(&self, other: &Self) -> bool {
        self.fate == other.fate && (self.fate.is_err() || self.bad_mail == other.bad_mail)
    }
}

/// A group for which the rules refuse a message permanently, and whose copy may be held instead.
struct RefusedGroup {
    group: usize,
    score: Option<i32>,
    suspects_virus: bool,
}

/// The replies to a message.
#[derive(Debug)]
pub struct FinalReplies {
    /// If recipients get different replies (PRDR): the announcement, and one for each of them.
    pub each: Vec<Reply>,
    pub last: Reply,
}

impl From<Reply> for FinalReplies {
    fn from(last: Reply) -> Self {
        Self { each: Vec::new(), last }
    }
}

/// Filters that can refuse a message for some of its recipients, as milters do.
#[async_trait]
pub trait RecipientFilters: Sync {
    /// Names the recipients for which the rules run next.
    fn decide_for(&self, recipients: Vec<usize>);
    /// Splits a group if the filters have treated its members differently.
    async fn split(&self, groups: &mut Groups, group: usize);
    /// Whether a filter has refused the recipients for which the rules have just run.
    async fn has_refused(&self) -> bool;
}

impl MailTransaction {
    /// Runs the rules for each group of recipients. Groups with the same result are one part.
    pub async fn decide(
        &mut self,
        driver: &mut impl Driver,
        header: &mut EditedHeader,
        size: u64,
        checks: Option<Arc<dyn Checks>>,
        filters: Option<&dyn RecipientFilters>,
    ) -> Vec<Part> {
        self.set_content_facts(header, size, checks);

        let choices_differ = self.groups.differ_by_choices();
        if choices_differ {
            self.join_groups_by_senders();
        }
        let may_repeat = self.groups.count() > 1 || filters.is_some();
        if choices_differ || may_repeat {
            // The runs share this record, so that the message counts only once towards each rate,
            // and their delays do not add up until the client times out.
            self.facts.earlier_acl_runs = Some(Arc::default());
        }

        let mut refused_groups = Vec::new();
        let initial_variables =
            if may_repeat { Some(driver.dialogue().connection.variables.clone()) } else { None };
        let mut parts: Vec<Part> = Vec::new();
        // Filters can split a group, so the number of groups may grow during this loop.
        let mut group = 0;
        while group < self.groups.count() {
            if let Some(filters) = filters {
                filters.decide_for(self.groups.numbers(group));
            }
            if let Some(variables) = &initial_variables {
                // The variables that rules set for one recipient do not concern the others.
                driver.dialogue().connection.variables.clone_from(variables);
            }
            self.facts.settings = self.groups.settings(group);
            let decision = driver.check(Stage::Data, &self.facts).await;

            // Holding a copy replaces only a refusal that stems from a user's choices and that the
            // client cannot be told of. A client with PRDR gets each refusal as a reply. A milter's
            // refusal is not the user's choice, so it stands too.
            let mut may_hold = choices_differ && !self.parameters.prdr;
            if let Some(filters) = filters {
                filters.split(&mut self.groups, group).await;
                may_hold = may_hold && !filters.has_refused().await;
            }
            self.record_findings(&decision);

            let refusal = decision.refusal(550, 451);
            if may_hold && refusal.as_ref().is_some_and(|reply| reply.code() >= 500) {
                refused_groups.push(RefusedGroup {
                    group,
                    score: decision.score,
                    suspects_virus: decision.suspects_virus,
                });
            }
            parts.push(Part::of_group(group, decision, refusal, driver));
            group += 1;
        }

        self.hold_instead_of_refusing(&refused_groups, &mut parts);
        // A virus concerns all recipients, even those whose rules have not scanned the message.
        if self.bad_mail == Some(ClientEvent::Infected) {
            parts.iter_mut().for_each(|part| part.bad_mail = self.bad_mail);
        }
        merge_equal_parts(parts)
    }

    /// Adds the findings of the filters for one group to those for the whole message.
    fn record_findings(&mut self, decision: &Decision) {
        // The finding of a virus is never replaced by that of a later group.
        if self.bad_mail != Some(ClientEvent::Infected) {
            self.bad_mail = decision.bad_mail.or(self.bad_mail);
        }
        self.filtered |= decision.filtered;
    }

    /// Gives the rules the facts that are known once the whole message has arrived.
    fn set_content_facts(
        &mut self,
        header: &mut EditedHeader,
        size: u64,
        checks: Option<Arc<dyn Checks>>,
    ) {
        let from = AddressPlace::Header(AddressField::From);
        self.facts.rewritten_authors =
            header.rewritten.iter().filter(|change| change.place == from).cloned().collect();
        self.facts.authors = std::mem::take(&mut header.facts.authors);
        self.facts.agents = std::mem::take(&mut header.facts.agents);
        self.facts.resenders = std::mem::take(&mut header.facts.resenders);
        self.facts.awaited_table =
            self.facts.awaited_table.take().or_else(|| header.awaited_table.take());
        self.facts.size = Some(size);
        self.facts.content_checks = checks;
    }

    /// Joins the groups whose choices are the same for this message's authors and sender.
    fn join_groups_by_senders(&mut self) {
        let authors = self.facts.authors.addresses().iter().take(AUTHORS_MAX);
        let senders: Vec<&str> = authors.chain([&self.facts.sender]).map(String::as_str).collect();
        self.groups.join(&senders);
    }

    /// Replaces refusals by held copies where possible. `parts` changes only after all copies are
    /// made, so that no held copy inherits the edits of another.
    fn hold_instead_of_refusing(&self, refused_groups: &[RefusedGroup], parts: &mut [Part]) {
        let held: Vec<_> = refused_groups
            .iter()
            .filter_map(|refused| Some((refused.group, self.held_copy(refused, parts)?)))
            .collect();
        for (group, accepted) in held {
            parts[group].fate = Ok(accepted);
        }
    }

    /// Turns a refusal into a hold, if others accept the message only because their choices differ.
    /// `parts` has one entry for each group.
    ///
    /// The rules after the refusal have not run for this group, and may include a virus scanner.
    /// So the held copy gets the changes and holds of a group for which they have run.
    fn held_copy(&self, refused: &RefusedGroup, parts: &[Part]) -> Option<Accepted> {
        let refusal = parts[refused.group].fate.as_ref().err()?;
        let model = self.model_acceptance(refused.group, parts)?;
        let mut edits = model.edits.clone();
        // The held copy must keep its own recipients, so it does not inherit a discard or a
        // redirection. An added recipient is already served by the other group's copy.
        edits.retain(|edit| !edit.diverts() && !matches!(edit, Edit::AddRecipient(_)));
        edits.push(Edit::Hold {
            reason: format!("{}{}", Quarantine::UNWANTED, refusal.text()),
            score: refused.score,
            recheck: None,
            // This flag lets recipients release the copy themselves. They must not be able to do so
            // with a suspected virus, or with mail that the rules discard or redirect even for the
            // users who accept it.
            is_spam: !refused.suspects_virus && !model.is_diverted(),
        });
        Some(Accepted { edits, discard: false })
    }

    /// Returns the acceptance for a group that differs from `group` only by its users' choices.
    /// Prefers one that does not divert the message, and then the one with the fewest edits.
    fn model_acceptance<'p>(&self, group: usize, parts: &'p [Part]) -> Option<&'p Accepted> {
        (0..parts.len())
            .filter(|other| self.groups.differ_only_by_choices(group, *other))
            .filter_map(|other| parts[other].fate.as_ref().ok())
            .min_by_key(|accepted| (accepted.is_diverted(), accepted.edits.len()))
    }

    /// Returns the reply that refuses the whole message. Returns `None` if the message is accepted
    /// for at least some recipients, or if the client gets a reply for each.
    ///
    /// A single reply cannot ask the client to try again for only some recipients. So one deferred
    /// part defers the whole message, whereas a permanent refusal needs all parts to be refused.
    pub fn common_refusal(&self, parts: &[Part]) -> Option<Reply> {
        if self.parameters.prdr && parts.len() > 1 {
            return None;
        }
        let mut refusals = parts.iter().filter_map(|part| part.fate.as_ref().err());
        if let Some(temporary) = refusals.clone().find(|reply| reply.code() < 500) {
            return Some(temporary.clone());
        }
        if parts.iter().any(|part| part.fate.is_ok()) {
            return None;
        }
        refusals.next().cloned()
    }

    /// Returns the reply for a message that has been stored.
    pub fn stored(id: MessageId) -> Reply {
        Reply::new(250, reply::OK, format!("OK id={id}"))
    }

    /// Combines the results of a message in `part_count` parts. `replies` has one for each group.
    ///
    /// The last reply is a success if any group has one. With PRDR and several parts, it follows a
    /// reply for each recipient that was accepted at RCPT. For example, the codes are 353, 550, 250
    /// and 250 if the first of two recipients is refused. A recipient that was discarded at RCPT
    /// has no group, and gets a copy of the last reply.
    pub fn final_replies(&self, part_count: usize, replies: &[Reply]) -> FinalReplies {
        let last = replies.iter().find(|reply| !reply.is_error()).unwrap_or(&replies[0]);
        let mut each = Vec::new();
        if self.parameters.prdr && part_count > 1 {
            each.push(Reply::plain(353, "A reply for each recipient follows"));
            for group in self.groups.of_each() {
                each.push(group.map_or(last, |group| &replies[group]).clone());
            }
        }
        FinalReplies { each, last: last.clone() }
    }
}

/// Joins the parts that have the same result.
fn merge_equal_parts(parts: Vec<Part>) -> Vec<Part> {
    if parts.len() == 1 {
        return parts;
    }
    let mut merged: Vec<Part> = Vec::new();
    for part in parts {
        match merged.iter_mut().find(|existing| existing.has_same_result(&part)) {
            Some(existing) => existing.groups.extend(part.groups),
            None => merged.push(part),
        }
    }
    merged
}
