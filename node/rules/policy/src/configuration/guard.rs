//! Applies the [relay guard](crate::language::guard) during a session, so that mail which the
//! routers would have to defer is not accepted in the first place.
//!
//! A forecast cannot know every branch that the routers will take, so the decision remains with each
//! delivery attempt. Where the session knows more about a recipient than its address shows, it
//! stores that with the message as a [`JudgedRecipient`].

use std::sync::Arc;

use ppsw_base::{JudgedRecipient, SenderKind};
use ppsw_mail::{AddrSpec, local_part::unquoted};

use super::{Configuration, EvaluationContext, trust::simulated_transaction};
use crate::{
    acl::{
        access::pending::MadeRecipient,
        condition::{Condition, ListSubject},
        connection::{Connection, Transaction},
        decision::{Decision, Stage},
        evaluate,
        rule::Acl,
    },
    configuration::check::relay_lists::{as_test, tables_in},
    language::{
        guard::{Chosen, Evidence, Judge, Lineage, Statement, Violation},
        listing::{Listing, has_route},
    },
    public::is_private,
    rewrite::RuleSet,
    route::{Forecast, MessageContext, router::Precondition},
};

/// A session whose client may be a stranger.
pub(super) struct Guarded<'a> {
    pub(super) policy: &'a Configuration,
    pub(super) connection: &'a mut Connection,
    pub(super) transaction: &'a Transaction,
    pub(super) eval_context: &'a EvaluationContext,
}

impl Configuration {
    /// Whether the guard applies to the current message of a connection, if a stranger sends it.
    #[must_use]
    pub fn guards(&self, connection: &Connection) -> bool {
        // A host with `control="external"` may relay, but the text of its mail is a stranger's.
        let is_trusted = connection.is_relay_host && !connection.is_external;
        self.definitions.guard.is_on()
            && !(is_trusted || connection.is_vouched_for || connection.skips_guard)
            && connection.authenticated.is_none()
            && !self.definitions.personality(connection.ends()).is_reinjection
    }

    /// Turns the guard off if the operator has allowed this configuration to be an open relay.
    pub fn allow_open_relay(&self, is_allowed: bool) {
        self.definitions.guard.switch(!is_allowed);
    }

    /// Prepares an unpushed directory for a simulation. If the check finds an open relay, a push
    /// would need `--allow-open-relay`, and the guard would then be off. Returns whether it is.
    pub async fn assume_push(&self) -> bool {
        let is_open = !self.open_relays().await.is_empty();
        self.allow_open_relay(is_open);
        is_open
    }

    /// Keeps the guard's finding for the node's status. Only real sessions call this.
    pub fn note_deferred_relay(&self, decision: &Decision) {
        if let Some(violation) = &decision.violation {
            self.definitions.guard.record(violation);
        }
    }

    /// Describes each statement for which the guard has deferred mail under this configuration.
    #[must_use]
    pub fn deferred_relays(&self) -> Vec<String> {
        if self.definitions.guard.is_on() {
            self.definitions.guard.violations()
        } else {
            Vec::new()
        }
    }
}

impl Guarded<'_> {
    /// Judges a recipient that the rules have accepted. `rule` is the one that has done so, and
    /// `stored` is the recipient after rewriting.
    pub(super) async fn recipient(
        &mut self,
        recipient: &str,
        stored: &str,
        rule: Statement,
    ) -> Option<Violation> {
        // A client in a private network is usually a relay host, whose mail needs no judgement.
        let is_inside = is_private(self.connection.client.ip().to_canonical());
        if is_inside && !self.connection.is_external && self.is_relay_host().await {
            return None;
        }
        Box::pin(self.strangers_recipient(recipient, stored, rule)).await
    }

    async fn strangers_recipient(
        &mut self,
        recipient: &str,
        stored: &str,
        rule: Statement,
    ) -> Option<Violation> {
        let policy = self.policy;
        let domain = AddrSpec::new(recipient).canonical_domain();
        let is_listed =
            policy.definitions.relayed(&domain).is_some() || policy.untagged(recipient).is_some();
        let mut given = Lineage::default();
        if !is_listed {
            if !self.is_relay_host().await {
                let unlisted = Box::pin(self.unlisted_domain(recipient, stored, rule)).await;
                given.violation = unlisted.map(Arc::new);
            } else if !self.connection.is_external {
                return None;
            }
        }

        // Most mail is harmless even to a delivery attempt that knows only its address.
        let as_queued = Forecast { has_unchecked_route: has_route(stored), ..Forecast::default() };
        let is_plain = given.violation.is_none()
            && (stored == recipient
                || self.rewritten_lineage(recipient, &given, &[]).violation.is_none());
        if is_plain && self.forecast(as_queued, stored, Lineage::default()).await.is_none() {
            return None;
        }
        Box::pin(self.suspect_recipient(recipient, stored, &given)).await
    }

    /// Judges a recipient again, with all that the session knows. It will be queued as `stored`.
    async fn suspect_recipient(
        &mut self,
        recipient: &str,
        stored: &str,
        given: &Lineage,
    ) -> Option<Violation> {
        let listed = self.listing_of(recipient, stored).await.local_parts();
        let lineage = self.rewritten_lineage(recipient, given, &listed);
        // Any other route has been written by a rewriting rule.
        let has_unchecked_route = has_route(recipient) && has_route(stored);
        let forecast = Forecast { listed: &listed, has_unchecked_route, ..Forecast::default() };
        self.judge(forecast, stored, lineage, recipient).await
    }

    /// Judges an address that is about to be stored, and keeps the facts for its delivery.
    /// `recipient` is the one that the client has given.
    async fn judge(
        &mut self,
        forecast: Forecast<'_>,
        address: &str,
        lineage: Lineage,
        recipient: &str,
    ) -> Option<Violation> {
        let judged = JudgedRecipient {
            has_unchecked_route: forecast.has_unchecked_route,
            listed: forecast.listed.to_vec(),
            ..lineage.stored(address)
        };
        let is_chosen = lineage.violation.is_some();
        let violation = self.forecast(forecast, address, lineage).await;
        if (is_chosen || violation.is_some()) && self.is_own_host(recipient).await {
            self.connection.is_vouched_for = true;
            return None;
        }
        if violation.is_none() && !self.connection.judged.contains(&judged) {
            self.connection.judged.push(judged);
        }
        violation
    }

    /// Judges a domain that is in none of the lists with which rules test domains.
    async fn unlisted_domain(
        &self,
        recipient: &str,
        stored: &str,
        rule: Statement,
    ) -> Option<Violation> {
        let Self { policy, connection, transaction, eval_context } = self;
        let sender = &transaction.sender;
        let address = AddrSpec::new(recipient);
        let domain = address.canonical_domain();
        let unlisted = rule.violation(Chosen::Recipient, &domain)?.accepted_by(Some(rule.line));
        // Rules can also single out a domain by a table, a pattern or a policy service.
        if !policy.accepts_any_domain(connection, sender, address.local(), eval_context).await {
            return None;
        }

        let is_meant = policy.routers_list(&domain, &self.listing_of(recipient, stored).await)
            || self.is_admitted_by_identity(recipient).await;
        (!is_meant).then_some(unlisted)
    }

    /// Judges the recipients that rules have made from the text of the session or the message.
    pub(super) async fn made_recipients(&mut self, decision: &Decision) -> Option<Violation> {
        let last_recipient = self.transaction.last_recipient.as_deref().unwrap_or_default();
        for made in &decision.made_recipients {
            if !decision.edits.iter().any(|edit| edit.adds(&made.address)) {
                continue;
            }
            let lineage = self.policy.lineage_of_made(made, last_recipient);
            let has_unchecked_route = made.new.carries_route && !made.statement.is_open;
            let forecast = Forecast { has_unchecked_route, ..Forecast::default() };
            let violation = self.judge(forecast, &made.address, lineage, last_recipient).await;
            if violation.is_some() {
                return violation;
            }
        }
        None
    }

    fn rewritten_lineage(&self, recipient: &str, given: &Lineage, listed: &[String]) -> Lineage {
        let Configuration { rewrites, definitions, .. } = self.policy;
        let evidence = Evidence { local_parts: listed.to_vec(), ..Evidence::default() };
        let set = RuleSet::default();
        rewrites.lineage_after(&set, definitions, recipient, given, &evidence)
    }

    async fn forecast(
        &self,
        forecast: Forecast<'_>,
        address: &str,
        lineage: Lineage,
    ) -> Option<Violation> {
        let policy = self.policy;
        let personality = &policy.definitions.personality(self.connection.ends()).acl;
        let context =
            MessageContext { sender: &self.transaction.sender, personality, ..<_>::default() };
        let following = Box::pin(forecast.violation(policy.routes(), &context, address, lineage));
        // An address that waits for a table is judged when it is delivered.
        let (violation, _misses) = policy.tables().watch_async(following).await;
        violation
    }

    /// Returns the entries that the rules find for a recipient, and the routers for its rewritten form.
    async fn listing_of(&self, recipient: &str, stored: &str) -> Listing {
        let listing = Listing::default();
        let verifier = self.policy.simulated_verifier();
        let context = self.eval_context.simulation(&verifier, Some(&listing));
        let mut connection = self.connection.clone();
        let transaction = simulated_transaction(Stage::Rcpt, &self.transaction.sender, recipient);
        let run =
            evaluate::run(self.policy.acls(), Stage::Rcpt, &mut connection, &transaction, context);
        self.policy.tables().assume_absent(Box::pin(run)).await;
        for verifies in [true, false] {
            let forecast = Forecast { listing: Some(&listing), verifies, ..Forecast::default() };
            self.forecast(forecast, stored, Lineage::default()).await;
        }
        listing
    }

    /// Whether the client may relay. The connection remembers that for the end of the message.
    async fn is_relay_host(&mut self) -> bool {
        if !self.connection.is_relay_host {
            let asking = self.policy.is_relay_host(
                self.connection,
                &self.transaction.sender,
                self.eval_context,
            );
            let is_relay_host = Box::pin(asking).await;
            self.connection.is_relay_host = is_relay_host;
        }
        self.connection.is_relay_host
    }

    /// Whether the client sends the site's own mail, so that it may choose where that goes.
    async fn is_own_host(&mut self, recipient: &str) -> bool {
        let sender = &self.transaction.sender;
        let kind =
            self.policy.sender_kind(self.connection, sender, recipient, self.eval_context).await;
        let client = self.connection.client.ip().to_canonical();
        if kind != SenderKind::Stranger || self.connection.is_external {
            return kind != SenderKind::Stranger;
        }
        // A public host that alone may write to an address is often a provider's spam filter.
        self.policy.is_reserve_host(client)
            || is_private(client) && self.is_admitted_by_identity(recipient).await
    }

    /// Whether the rules accept a recipient from this client, but from no unknown one.
    async fn is_admitted_by_identity(&self, recipient: &str) -> bool {
        let Self { policy, connection, transaction, eval_context } = self;
        let sender = &transaction.sender;
        let mut copy = Connection::clone(connection);
        policy.accepts(Stage::Rcpt, &mut copy, sender, recipient, eval_context).await
            && policy.refuses_strangers(connection, sender, recipient, eval_context).await
    }
}

impl Configuration {
    /// Whether the condition of a router, or an entry that was found, spells out a domain.
    fn routers_list(&self, domain: &str, listing: &Listing) -> bool {
        let definitions = &self.definitions;
        let mut conditions = self.routing.routers.iter().flat_map(|router| &router.conditions);
        let is_in_condition = conditions.any(|(condition, _)| {
            matches!(condition, Precondition::Domains(list) if definitions.naming_in(list, domain).is_some())
        });
        is_in_condition
            || listing.hits().iter().any(|(table, key)| {
                // The domain can also select a table, as in `domains/{domain}/aliases`.
                table.split('/').any(|name| name == domain)
                    || self.tables().lookup(table, key).is_some_and(|entry| {
                        definitions.naming_by_entry(table, &entry, domain).is_some()
                    })
            })
    }

    /// Judges the domain of a recipient that a rule has made.
    fn lineage_of_made(&self, made: &MadeRecipient, last_recipient: &str) -> Lineage {
        let rules = self.acls.iter().flat_map(Acl::rules);
        let rules = rules.filter(|rule| rule.place.line == made.statement.line);
        let tests = rules.flat_map(|rule| &rule.steps).filter_map(as_test);
        let lists = tests.filter(|test| !test.negated).filter_map(|test| match &test.condition {
            Condition::InList(ListSubject::LocalPart, _) => None,
            Condition::InList(_, list) => Some(list.clone()),
            Condition::Lookup(text) => Some(tables_in(text, |_| true)),
            _ => None,
        });
        let lists = Vec::from_iter(lists);
        let evidence = Evidence { lists: lists.iter().collect(), ..Evidence::default() };

        // A rule may have acted on a recipient that a later rule has refused.
        let source = AddrSpec::new(made.source.as_deref().unwrap_or(last_recipient));
        let domain = source.canonical_domain();
        let is_accepted = domain == AddrSpec::new(last_recipient).canonical_domain()
            || self.definitions.relayed(&domain).is_some();
        let judge = Judge {
            definitions: &self.definitions,
            statement: made.statement,
            local: &unquoted(source.local()).to_ascii_lowercase(),
            domain: if is_accepted { &domain } else { "" },
            lineage: &Lineage::default(),
            evidence: &evidence,
        };
        judge.lineage_of(&made.new, false)
    }
}
