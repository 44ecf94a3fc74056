//! The checks of recipients that apply with every policy, after its own rules.

use ppsw_mail::smtp::codes::{Codes, Enhanced};

use super::{Configuration, EvaluationContext};
use crate::{
    acl::{
        connection::{Connection, Transaction},
        decision::{Decision, Verdict},
        explanation::{Explanation, TriedRule},
    },
    language::{diagnostic::Place, listing::Listing},
    route::{MessageContext, Onward, onward},
};

/// The system is not configured correctly (X.3.5).
const NOT_CONFIGURED: Enhanced = Enhanced::new("4.3.5");
const NOT_AUTHORIZED: Enhanced = Enhanced::new("5.7.1");
const NOT_NOW: Enhanced = Enhanced::new("4.3.0");

/// A refusal that replaces the verdict of the rules.
pub(super) struct Objection {
    verdict: Verdict,
    status: Enhanced,
    /// The built-in rule in words, for explanations.
    rule: &'static str,
}

impl Objection {
    pub(super) fn apply(self, decision: &mut Decision) {
        decision.verdict = self.verdict;
        decision.rule = Some(Place { line: 0, text: self.rule.into() });
        decision.codes = Codes::of(self.status);
    }

    pub(super) fn explain(&self, explanation: &mut Explanation) {
        explanation.rules.push(TriedRule {
            place: Place { line: 0, text: self.rule.into() },
            conditions: Vec::new(),
            effects: Vec::new(),
            verdict: Some(self.verdict.name()),
        });
    }
}

impl Configuration {
    /// Checks the verdict of the rules on a recipient. There is a `listing` if its local part
    /// contains a route.
    pub(super) async fn objection(
        &self,
        verdict: &Verdict,
        connection: &Connection,
        transaction: &Transaction,
        eval_context: &EvaluationContext,
        listing: Option<&Listing>,
    ) -> Option<Objection> {
        match verdict {
            // Boxed, so that this rare case does not enlarge the future of every check.
            Verdict::Accept => {
                Box::pin(self.untrusted_route(connection, transaction, eval_context, listing?))
                    .await
            }
            Verdict::Discard => None,
            Verdict::Deny(_) | Verdict::Defer(_) | Verdict::Drop(_) => {
                self.unconfigured(connection)
            }
        }
    }

    /// Makes a refusal temporary if the client has come to an address without a service.
    /// Its mail is probably good, and must not bounce for our mistake.
    fn unconfigured(&self, connection: &Connection) -> Option<Objection> {
        Some(Objection {
            verdict: Verdict::Defer(self.lacks_service(connection)?.to_owned()),
            status: NOT_CONFIGURED,
            rule: "defer where a policy or a personality is missing",
        })
    }

    /// Refuses an accepted recipient from a stranger if the route in its local part would reach
    /// another host. That host trusts us, so together we would be an open relay.
    async fn untrusted_route(
        &self,
        connection: &Connection,
        transaction: &Transaction,
        eval_context: &EvaluationContext,
        listing: &Listing,
    ) -> Option<Objection> {
        let recipient = transaction.recipient.as_deref()?;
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
        let rewritten = self.routes().rewrite(recipient);
        let address = rewritten.as_ref().map_or(recipient, |rewriting| &rewriting.new);
        let (verdict, status) =
            match onward(self.routes(), &*eval_context.dns, &context, address, listing).await {
                Onward::Ends => return None,
                Onward::Passes => {
                    let text = "Relaying is not permitted: the local part contains %, ! or @";
                    (Verdict::Deny(text.to_owned()), NOT_AUTHORIZED)
                }
                Onward::Unknown => {
                    let text = "The address cannot be routed now, please try later";
                    (Verdict::Defer(text.to_owned()), NOT_NOW)
                }
            };
        let rule = "refuse %, ! and @ from untrusted clients in a local part that no table lists";
        Some(Objection { verdict, status, rule })
    }

    /// Whether the client is trusted to choose where mail goes: it is a relay host or a user, or the
    /// rules would let it write to a foreign domain without a reservation.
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
