//! The decision about a complete message.

use std::sync::Arc;

use async_trait::async_trait;
use ppsw_base::MessageId;
use ppsw_mail::{
    message::AddressField,
    smtp::reply::{self, Reply},
};

use super::{Driver, EditedHeader, Groups, MailTransaction};
use crate::{AddressPlace, Checks, Edit, Stage, Verdict};

/// The rules accept a message for some recipients.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Accepted {
    pub edits: Vec<Edit>,
    pub discard: bool,
}

/// The fate of a message for some groups of its recipients.
#[derive(Debug)]
pub struct Part {
    /// `Err`: refused.
    pub fate: Result<Accepted, Reply>,
    pub groups: Vec<usize>,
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
        let from = AddressPlace::Header(AddressField::From);
        self.facts.rewritten_authors =
            header.rewritten.iter().filter(|change| change.place == from).cloned().collect();
        self.facts.authors = std::mem::take(&mut header.facts.authors);
        self.facts.size = Some(size);
        self.facts.checks = checks;
        let may_repeat = self.groups.count() > 1 || filters.is_some();
        let variables = may_repeat.then(|| driver.dialogue().connection.variables.clone());
        let mut parts: Vec<Part> = Vec::new();
        let mut group = 0;
        while group < self.groups.count() {
            if let Some(filters) = filters {
                filters.decide_for(self.groups.numbers(group));
            }
            if let Some(variables) = &variables {
                // The variables that rules set for one recipient do not concern the others.
                driver.dialogue().connection.variables.clone_from(variables);
            }
            self.facts.settings = self.groups.settings(group);
            let decision = driver.check(Stage::Data, &self.facts).await;
            if let Some(filters) = filters {
                filters.split(&mut self.groups, group).await;
            }
            self.bad_mail = self.bad_mail.or(decision.bad_mail);
            self.filtered |= decision.filtered;
            let (_, context) = driver.dialogue_and_context();
            let discard = decision.verdict == Verdict::Discard;
            let fate = match decision.refusal(550, 451) {
                // Softened here, because a permanent refusal for some recipients causes a bounce.
                Some(reply) if context.facts.soft_bounces() => Err(reply.softened()),
                Some(reply) => Err(reply),
                None => Ok(Accepted { edits: decision.edits, discard }),
            };
            match parts.iter_mut().find(|part| part.fate == fate) {
                Some(part) => part.groups.push(group),
                None => parts.push(Part { fate, groups: vec![group] }),
            }
            group += 1;
        }
        parts
    }

    /// Returns the reply if the client can be told only one result, and no part may be accepted:
    /// one of them must be sent again, or nobody takes the message.
    pub fn common_refusal(&self, parts: &[Part]) -> Option<Reply> {
        if self.parameters.prdr && parts.len() > 1 {
            return None;
        }
        let refusals = || parts.iter().filter_map(|part| part.fate.as_ref().err());
        let temporary = refusals().find(|reply| reply.code() < 500);
        let unanimous = refusals().next().filter(|_| refusals().count() == parts.len());
        temporary.or(unanimous).cloned()
    }

    /// Returns the reply for a message that is safe.
    pub fn stored(id: MessageId) -> Reply {
        Reply::new(250, reply::OK, format!("OK id={id}"))
    }

    /// Combines the results of a message in `parts` parts. `replies` has one for each group.
    pub fn final_replies(&self, parts: usize, replies: &[Reply]) -> FinalReplies {
        let last = replies.iter().find(|reply| !reply.is_error()).unwrap_or(&replies[0]);
        let mut each = Vec::new();
        if self.parameters.prdr && parts > 1 {
            each.push(Reply::plain(353, "A reply for each recipient follows"));
            let of_group = |group: Option<usize>| group.map_or(last, |group| &replies[group]);
            each.extend(self.groups.of_each().map(of_group).cloned());
        }
        FinalReplies { each, last: last.clone() }
    }
}
