//! The checks of recipients that apply with every policy, after its own rules. They also cover the
//! recipients that rules add.
//!
//! The main concern is a *route* in a local part, as in `user%other.example@our.example`. The rules
//! see our own domain, but the next host might forward the message to `other.example`.
//!
//! A [`Listing`] records whether the policy explicitly lists such a local part.

use futures::FutureExt as _;
use ppsw_mail::smtp::codes::{Codes, Enhanced};

use super::{Configuration, EvaluationContext, guard::Guarded};
use crate::{
    acl::{
        connection::{Connection, Transaction},
        decision::{Decision, Edit, Stage, Verdict},
        explanation::{Explanation, TriedRule},
    },
    language::{diagnostic::Place, guard::Violation, listing::Listing},
    route::{MessageContext, Onward, onward},
    tables::Awaited,
};

/// The system is not configured correctly (X.3.5).
const NOT_CONFIGURED: Enhanced = Enhanced::new("4.3.5");
const NOT_AUTHORIZED: Enhanced = Enhanced::new("5.7.1");
const NOT_AUTHORIZED_NOW: Enhanced = Enhanced::new("4.7.1");
const BAD_SYNTAX: Enhanced = Enhanced::new("5.1.3");
const TEMPORARY_FAILURE: Enhanced = Enhanced::new("4.3.0");

/// A refusal that replaces the verdict of the rules.
pub(super) struct Objection {
    verdict: Verdict,
    status: Enhanced,
    /// The built-in rule in words, for explanations.
    rule: &'static str,
    /// The finding of the relay guard. It is for the operator, so the client does not see it.
    violation: Option<Box<Violation>>,
}

impl Objection {
    const fn new(verdict: Verdict, status: Enhanced, rule: &'static str) -> Self {
        Self { verdict, status, rule, violation: None }
    }

    fn for_violation(violation: Violation) -> Self {
        // With the status of a wrong configuration, any stranger could turn the verdict red.
        let status = NOT_AUTHORIZED_NOW;
        let verdict = Verdict::Defer("Relaying is not permitted for this address".to_owned());
        let rule = "defer mail whose destination a stranger has chosen";
        Self { violation: Some(Box::new(violation)), ..Self::new(verdict, status, rule) }
    }

    pub(super) fn for_awaited_table(awaited: &Awaited) -> Self {
        Self::new(
            Verdict::Defer(format!("Please try later: {awaited}")),
            NOT_CONFIGURED,
            "defer what depends on a table that has not been loaded from its source",
        )
    }

    pub(super) fn apply(self, decision: &mut Decision) {
        decision.verdict = self.verdict;
        let built_in = || Place { line: 0, text: self.rule.into() };
        decision.rule = Some(self.violation.as_deref().map_or_else(built_in, Violation::place));
        decision.codes = Codes::of(self.status);
        decision.log.extend(self.violation.iter().map(ToString::to_string));
        decision.violation = self.violation;
    }

    pub(super) fn explain(&self, explanation: &mut Explanation) {
        explanation.rules.push(TriedRule {
            place: Place { line: 0, text: self.rule.into() },
            conditions: Vec::new(),
            effects: Vec::from_iter(self.violation.iter().map(ToString::to_string)),
            verdict: Some(self.verdict.name()),
        });
    }
}

impl Configuration {
    /// Checks the decision of the rules. There is a `listing` if the local part of the recipient
    /// contains a route.
    pub(super) async fn objection(
        &self,
        stage: Stage,
        decision: &mut Decision,
        connection: &mut Connection,
        transaction: &Transaction,
        eval_context: &EvaluationContext,
        listing: Option<&Listing>,
    ) -> Option<Objection> {
        match decision.verdict {
            Verdict::Accept => {}
            Verdict::Deny(_) | Verdict::Defer(_) | Verdict::Drop(_) if stage == Stage::Rcpt => {
                return self.defer_if_unconfigured(connection);
            }
            _ => return None,
        }

        // The futures below are boxed, so that they do not enlarge that of every check.
        if !decision.made_recipients.is_empty() {
            let holding = self.hold_for_routes(decision, connection, transaction, eval_context);
            let deferral = holding.boxed().await;
            if deferral.is_some() || !self.guards(connection) {
                return deferral;
            }
            let mut guarded = Guarded { policy: self, connection, transaction, eval_context };
            return guarded.made_recipients(decision).boxed().await.map(Objection::for_violation);
        }

        let recipient = transaction.recipient.as_deref().filter(|_| stage == Stage::Rcpt)?;
        let rewriting = match self.routes().rewrite(recipient) {
            Ok(rewriting) => rewriting,
            Err(misfit) => {
                let verdict = Verdict::Deny(format!("The address cannot be rewritten: {misfit}"));
                let rule = "refuse a recipient that does not fit the result of a rewriting rule";
                return Some(Objection::new(verdict, BAD_SYNTAX, rule));
            }
        };
        // There is a listing only if the local part has a route.
        if let Some(listing) = listing {
            let checking = self.check_untrusted_route(
                recipient,
                connection,
                transaction,
                eval_context,
                listing,
            );
            if let Some(objection) = checking.boxed().await {
                return Some(objection);
            }
        }
        if !self.guards(connection) {
            return None;
        }
        let stored = rewriting.as_ref().map_or(recipient, |it| &it.new);
        let mut guarded = Guarded { policy: self, connection, transaction, eval_context };
        let violation = guarded.recipient(recipient, stored, decision.accepted_by).boxed().await;
        violation.map(Objection::for_violation)
    }

    /// Holds a message instead of giving it a recipient whose route would be refused in `RCPT`. The
    /// sender has not asked for that recipient, so the message is not refused, but it must not
    /// escape the copy either.
    async fn hold_for_routes(
        &self,
        decision: &mut Decision,
        connection: &Connection,
        transaction: &Transaction,
        eval_context: &EvaluationContext,
    ) -> Option<Objection> {
        let with_routes = decision.made_recipients.iter().filter(|made| made.new.carries_route);
        for address in Vec::from_iter(with_routes.map(|made| made.address.clone())) {
            let Some(edit_index) = decision.edits.iter().position(|edit| edit.adds(&address))
            else {
                continue;
            };
            let listing = Listing::default();
            match self
                .check_untrusted_route(&address, connection, transaction, eval_context, &listing)
                .await
            {
                None => {}
                Some(deferral @ Objection { verdict: Verdict::Defer(_), .. }) => {
                    return Some(deferral);
                }
                Some(_) => {
                    let reason = format!(
                        "a rule cannot add the recipient {address}: its local part contains %, ! or @"
                    );
                    decision.edits[edit_index] =
                        Edit::Hold { reason, score: None, recheck: None, is_spam: false };
                    decision.edits.retain(|edit| !edit.adds(&address));
                }
            }
        }
        None
    }

    /// Makes a refusal temporary if the client has come to an address without a service.
    /// Its mail is probably good, and must not bounce for our mistake.
    fn defer_if_unconfigured(&self, connection: &Connection) -> Option<Objection> {
        Some(Objection::new(
            Verdict::Defer(self.lacks_service(connection)?.to_owned()),
            NOT_CONFIGURED,
            "defer where a policy or a personality is missing",
        ))
    }

    /// Refuses an accepted recipient from a stranger if the route in its local part would reach
    /// another host. That host trusts us, so together we would be an open relay.
    async fn check_untrusted_route(
        &self,
        recipient: &str,
        connection: &Connection,
        transaction: &Transaction,
        eval_context: &EvaluationContext,
        listing: &Listing,
    ) -> Option<Objection> {
        // We have made and signed such a return path ourselves.
        let is_tagged = self.definitions.restore(recipient).is_some();
        if is_tagged
            || listing.is_whole()
            || self.may_relay(connection, transaction, eval_context).await
        {
            return None;
        }
        let personality = &self.definitions.personality(connection.ends()).acl;
        let context = MessageContext { sender: &transaction.sender, personality, ..<_>::default() };
        let rewritten = self.routes().rewrite(recipient).unwrap_or_default();
        let address = rewritten.as_ref().map_or(recipient, |rewriting| &rewriting.new);

        let mut worst = Onward::Ends;
        // The message may still get any label.
        for label in self.routed_labels() {
            let context = MessageContext { label, ..context };
            let result =
                onward(self.routes(), &*eval_context.dns, &context, address, listing).await;
            worst = worst.max(result);
        }

        let (verdict, status) = match worst {
            Onward::Ends => return None,
            Onward::Passes => {
                let text = "Relaying is not permitted: the local part contains %, ! or @";
                (Verdict::Deny(text.to_owned()), NOT_AUTHORIZED)
            }
            Onward::Unknown => {
                let text = "The address cannot be routed now, please try later";
                (Verdict::Defer(text.to_owned()), TEMPORARY_FAILURE)
            }
        };
        let rule = "refuse %, ! and @ from untrusted clients in a local part that no table lists";
        Some(Objection::new(verdict, status, rule))
    }

    /// Whether the client is trusted to choose where mail goes: it is a relay host or a user, or the
    /// rules would accept a foreign recipient from it without changing any variable.
    async fn may_relay(
        &self,
        connection: &Connection,
        transaction: &Transaction,
        eval_context: &EvaluationContext,
    ) -> bool {
        let client = connection.client.ip().to_canonical();
        connection.authenticated.is_some()
            || self.is_reserve_host(client)
            || self.relays_outright_for(connection, &transaction.sender, eval_context).await
    }
}
