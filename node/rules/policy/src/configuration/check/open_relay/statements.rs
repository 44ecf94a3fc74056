//! Finds a router or a rewriting rule with which a stranger can choose a foreign domain after the
//! rules have accepted a recipient.
//!
//! The relay guard defers such mail whether it is found here or not. But a policy that is known to
//! relay is not pushed, so the operator learns of the mistake before any mail waits.
//!
//! The search first finds envelopes that the rules accept from a stranger (an [`Entrance`]). It then
//! tries variations of them (probes) on each statement, and simulates a session for each finding.
//!
//! A statement offers a *choice* if text from the stranger determines where it sends mail. For
//! example, `address "*=*@example.edu" to="{1}@{2}"` lets anybody reach `bob@example.net` by
//! writing to `bob=example.net@example.edu`.
//!
//! The rules must admit clients from *two unrelated networks*, because a single test address might
//! happen to lie in a network that the site trusts.

mod conditions;

use std::collections::{BTreeMap, BTreeSet};

use ppsw_base::SenderKind;
use ppsw_mail::AddrSpec;

use super::{
    OpenRelay,
    probe::{Choice, Probe, Probed, ProbedRouter, Prober, examples_of},
};
use crate::{
    acl::{
        condition::{Condition, ListSubject},
        connection::{Connection, STRANGERS, Transaction, address_outside_network_of},
        context::Context,
        decision::{Stage, Verdict},
        evaluate::{self, reachable_rules},
        relay,
    },
    configuration::{
        Configuration,
        simulated::{CIPHER, NAME, Permissive, permissive_context},
        verifier::RouteVerifier,
    },
    language::{diagnostic::Place, example::Example, stage::STAGES},
    rewrite::RuleSet,
    route::{self, MessageContext, RouteResult, Routes, Target, router::Routing},
};

/// Maximum number of our own domains with which each statement is tried. The others are reached through
/// the examples of its patterns.
const DOMAINS_MAX: usize = 4;

/// Maximum number of further envelopes that are tried if the rules refuse the plain ones.
const ENVELOPES_MAX: usize = 48;

/// A local part whose way through the routers is followed.
const TRACED_LOCAL_PART: &str = "carried-part";

/// Maximum number of envelopes with which a session is simulated for one statement.
const SESSIONS_MAX: usize = 100;

/// A stranger's connection to a personality, and the domains that its mail can have.
struct Entrance<'a> {
    personality: &'a str,
    connection: Connection,
    /// Envelopes for our domains that the rules accept.
    accepted: Vec<Probe>,
    /// The domains to which accepted local parts are passed on, each with a recipient that leads
    /// there. [`TRACED_LOCAL_PART`] stands for the local part.
    ///
    /// If a router redirects all of `example.org` to `store.internal`, this maps `store.internal`
    /// to `carried-part@example.org`. A stranger can then reach the statements for
    /// `store.internal`, even though the rules refuse recipients in that domain.
    inner_domains: BTreeMap<String, String>,
}

impl Configuration {
    /// Finds a statement that turns an accepted recipient into a foreign one, which is relayed.
    pub(super) async fn open_by_statement(&self, personality: &str) -> Option<OpenRelay> {
        let entrance = self.find_entrance(personality).await?;
        let mut prober = Prober::new(self.tables());
        for rule in self.rewrites.for_probes(&self.rule_sets_for_recipients(), &self.definitions) {
            let choices = entrance.choices(&mut prober, &rule);
            if let Some(found) = self.first_relayed(&entrance, rule.place(), choices).await {
                return Some(found);
            }
        }

        let paths = self.paths_behind_conditions(&entrance).await;
        for router in self.routing.routers.iter().filter(|router| !router.is_open) {
            let probed = ProbedRouter { routes: self.routes(), router, personality };
            if !probed.makes_addresses() {
                continue;
            }
            let mut choices = entrance.choices(&mut prober, &probed);
            for path in &paths {
                choices.extend(path.choices(&mut prober, &probed).await);
            }
            if let Some(found) = self.first_relayed(&entrance, &router.place, choices).await {
                return Some(found);
            }
        }
        None
    }

    /// Returns the `rewrite` blocks of all transports, and the default one.
    fn rule_sets_for_recipients(&self) -> Vec<&RuleSet> {
        let changes = self.routing.transports.iter().filter_map(|it| it.client.changes.as_ref());
        changes.filter_map(|changes| changes.rewriting.as_ref()).chain([&RuleSet(None)]).collect()
    }

    /// Returns texts that the rules of a personality name in conditions on senders and recipients.
    fn envelope_examples(&self, personality: &str) -> Vec<Example> {
        use ListSubject::{Domain, LocalPart, Sender, SenderDomain};
        let rules =
            STAGES.iter().flat_map(|(_, it)| reachable_rules(self.acls(), personality, *it));
        let mut examples = Vec::new();
        for test in rules.flat_map(|rule| rule.all_tests()) {
            if let Condition::InList(Domain | LocalPart | Sender | SenderDomain, list) =
                &test.condition
            {
                examples.extend(examples_of(list, &self.definitions.lists, self.tables()));
            }
        }
        examples
    }

    /// Finds a way in for a stranger. It tries plain envelopes for our domains first, and then ones
    /// made from the patterns in the rules. Returns `None` if the personality accepts no strangers.
    async fn find_entrance<'a>(&self, personality: &'a str) -> Option<Entrance<'a>> {
        let plain: Vec<Probe> =
            self.named_domains().iter().flat_map(|it| Probe::for_domain(it)).collect();
        let varied_probes = self.special_probes(personality, &plain);

        for probes in [&plain, &varied_probes] {
            for connection in self.strangers_connections(personality) {
                let mut entrance = Entrance::new(personality, connection);
                entrance.accepted = self.accepted_probes(&entrance, probes).await;
                if !entrance.accepted.is_empty() {
                    entrance.inner_domains = self.find_inner_domains(&entrance).await;
                    return Some(entrance);
                }
            }
        }

        // No probe was accepted, but the rules may just want something that only their variations
        // have. The symbolic search in `relay` can tell whether a stranger could meet them at all.
        let connection =
            self.strangers_connections(personality).into_iter().find(|it| self.may_enter(it))?;
        let mut entrance = Entrance { accepted: plain, ..Entrance::new(personality, connection) };
        entrance.inner_domains = self.find_inner_domains(&entrance).await;
        Some(entrance)
    }

    /// Returns the probes whose envelopes the rules accept.
    async fn accepted_probes(&self, entrance: &Entrance<'_>, probes: &[Probe]) -> Vec<Probe> {
        let mut accepted = Vec::new();
        for probe in probes {
            if self.rules_accept(entrance, probe.sender.shown(), probe.recipient.shown()).await {
                accepted.push(probe.clone());
            }
        }
        accepted
    }

    /// Varies the first plain envelopes, with the null sender and with examples from the rules.
    fn special_probes(&self, personality: &str, plain: &[Probe]) -> Vec<Probe> {
        // `plain` has two probes for each domain, and the first two are for `qualify_domain`.
        let mut varied_probes: Vec<Probe> =
            plain.iter().take(2).map(Probe::with_null_sender).collect();
        let examples = self.envelope_examples(personality);
        let varied = examples
            .iter()
            .flat_map(|it| plain.iter().take(2).flat_map(|probe| probe.variations(it)));
        varied_probes.extend(varied.take(ENVELOPES_MAX));
        varied_probes
    }

    /// Whether the rules may accept some recipient from two unrelated networks.
    fn may_enter(&self, connection: &Connection) -> bool {
        let client = connection.client.ip();
        let eval_context = permissive_context(client);
        let verifier = self.simulated_verifier();
        let context = eval_context.context(&verifier, None);
        let mut unrelated = connection.clone();
        unrelated.client.set_ip(address_outside_network_of(client));
        [connection, &unrelated].into_iter().all(|it| relay::may_enter(self.acls(), context, it))
    }

    /// Returns the connections that clients in two unrelated networks can make to a personality.
    fn strangers_connections(&self, personality: &str) -> Vec<Connection> {
        let mut connections = Vec::new();
        for client in STRANGERS {
            if !self.connections_to(personality, address_outside_network_of(client)).is_empty() {
                connections.extend(self.connections_to(personality, client));
            }
        }
        for connection in &mut connections {
            connection.client_name = Some(NAME.to_owned());
            connection.helo = Some(NAME.to_owned());
            connection.tls = Some(CIPHER.to_owned());
        }
        connections
    }

    /// Whether the rules accept an envelope from two unrelated networks. Its addresses are assumed
    /// to exist, because a probe cannot know the names of real users.
    async fn rules_accept(&self, entrance: &Entrance<'_>, sender: &str, recipient: &str) -> bool {
        let routing = Routing::accepting_all();
        let routes = Routes { routing: &routing, ..self.routes() };
        let verifier = RouteVerifier { routes, ..self.simulated_verifier() };
        let first = entrance.connection.client.ip();
        let eval_context = permissive_context(first);
        let context = Context { is_simulation: true, ..eval_context.context(&verifier, None) };
        for client in [first, address_outside_network_of(first)] {
            let mut connection = entrance.connection.clone();
            connection.client.set_ip(client);
            let mut transaction = Transaction::default();
            for stage in [Stage::Connect, Stage::Helo, Stage::Mail, Stage::Rcpt] {
                if stage == Stage::Mail {
                    sender.clone_into(&mut transaction.sender);
                }
                if stage == Stage::Rcpt {
                    transaction.recipient = Some(recipient.to_owned());
                }
                let run = evaluate::run(self.acls(), stage, &mut connection, &transaction, context);
                if run.await.verdict != Verdict::Accept {
                    return false;
                }
            }
        }
        true
    }

    /// Finds the domains to which rewriting and routers pass on an accepted local part.
    async fn find_inner_domains(&self, entrance: &Entrance<'_>) -> BTreeMap<String, String> {
        let personality = entrance.personality;
        let probes = self.tracing_probes(entrance);
        let mut inner = BTreeMap::new();
        for probe in probes.iter().take(SESSIONS_MAX) {
            let context = context_of(personality, probe.sender.shown());
            let recipient = probe.recipient.shown();
            let (_, steps) =
                route::explain(self.routes(), &Permissive, &context, recipient, false).await;
            for address in steps.iter().skip(1).map(|step| AddrSpec::new(&step.address)) {
                if address.local().contains(TRACED_LOCAL_PART) {
                    inner
                        .entry(address.domain().to_owned())
                        .or_insert_with(|| recipient.to_owned());
                }
            }
        }
        inner
    }

    /// Varies the accepted envelopes with [`TRACED_LOCAL_PART`] and the affixes of each router.
    /// Each recipient occurs only once.
    fn tracing_probes(&self, entrance: &Entrance<'_>) -> Vec<Probe> {
        let personality = entrance.personality;
        let mut probes = Vec::new();
        for router in &self.routing.routers {
            let affixes = ProbedRouter { routes: self.routes(), router, personality }.affixes();
            for accepted in &entrance.accepted {
                let traced = accepted.with_local_part(TRACED_LOCAL_PART);
                for (prefix, suffix) in &affixes {
                    probes.push(traced.with_affixes(prefix, suffix));
                }
            }
        }
        let mut seen = BTreeSet::new();
        probes.retain(|probe| seen.insert(probe.recipient.shown().to_owned()));
        probes
    }

    /// Returns the first choice that a session accepts, and that a transport then gets.
    async fn first_relayed(
        &self,
        entrance: &Entrance<'_>,
        place: &Place,
        choices: Vec<Choice>,
    ) -> Option<OpenRelay> {
        for Choice { domain, probe, tables } in choices {
            let sender = probe.sender.shown();
            let inner = probe.recipient.shown();
            for recipient in [inner.to_owned()].into_iter().chain(entrance.outer_recipient(inner)) {
                if !self.relays(entrance, sender, &recipient, &domain).await {
                    continue;
                }
                let Entrance { personality, connection, .. } = entrance;
                let entry = self.capturing_entry(&tables, [inner, sender]);
                let entry =
                    entry.map(|entry| format!(" with the entry {entry}")).unwrap_or_default();
                return Some(OpenRelay {
                    path: vec![format!("line {} ({}){entry}", place.line, place.text)],
                    by_statement: true,
                    ..OpenRelay::confirmed(personality, connection, sender.to_owned(), recipient)
                });
            }
        }
        None
    }

    /// Whether a session accepts an envelope, and a transport gets an address in `domain`.
    async fn relays(&self, entrance: &Entrance<'_>, sender: &str, to: &str, domain: &str) -> bool {
        if !self.rules_accept(entrance, sender, to).await {
            return false;
        }
        let context = context_of(entrance.personality, sender);
        let (targets, _) = route::explain(self.routes(), &Permissive, &context, to, false).await;
        targets.iter().any(|target| leaves_for(target, domain))
            && self.admits(entrance.connection.clone(), NAME, sender, to).await
    }
}

impl<'a> Entrance<'a> {
    const fn new(personality: &'a str, connection: Connection) -> Self {
        Self { personality, connection, accepted: Vec::new(), inner_domains: BTreeMap::new() }
    }

    /// Probes a statement, and returns the choices that are worth a simulation.
    fn choices(&self, prober: &mut Prober<'_>, statement: &dyn Probed) -> Vec<Choice> {
        let inner = self
            .inner_domains
            .keys()
            .take(DOMAINS_MAX)
            .flat_map(|domain| Probe::for_domain(domain));
        // `Probe::for_domain` makes two probes for each domain.
        let probes = self.accepted.iter().take(2 * DOMAINS_MAX).cloned().chain(inner);
        let mut choices: Vec<_> = probes.flat_map(|it| prober.choices(statement, &it)).collect();
        // Only some can be simulated, and those in domains that are known to be open come first.
        choices.sort_by_key(|choice| !self.reaches_domain(domain_of(&choice.probe)));
        choices.truncate(SESSIONS_MAX);
        choices
    }

    /// Returns the recipient that leads to an address, if that is in one of the inner domains.
    fn outer_recipient(&self, address: &str) -> Option<String> {
        let (local, domain) = AddrSpec::new(address).parts_or("");
        let outer = self.inner_domains.get(domain)?;
        Some(outer.replace(TRACED_LOCAL_PART, local))
    }

    /// Whether a stranger's mail can reach a domain, directly or by a redirection.
    fn reaches_domain(&self, domain: &str) -> bool {
        self.inner_domains.contains_key(domain)
            || self.accepted.iter().any(|it| domain_of(it) == domain)
    }
}

fn domain_of(probe: &Probe) -> &str {
    AddrSpec::new(probe.recipient.shown()).domain()
}

fn context_of<'a>(personality: &'a str, sender: &'a str) -> MessageContext<'a> {
    MessageContext { sender, personality, kind: Some(SenderKind::Stranger), ..<_>::default() }
}

/// Whether a target is sent to another host, and has an address in this domain.
fn leaves_for(target: &Target, domain: &str) -> bool {
    matches!(&target.result, RouteResult::Deliver(to) if to.protocol == route::Protocol::Smtp)
        && AddrSpec::new(&target.address).domain().eq_ignore_ascii_case(domain)
}

#[cfg(test)]
mod tests;
