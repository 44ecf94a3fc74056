//! Finds the domains, hosts and programs that a stranger can choose after the rules have accepted a
//! recipient: through routers, rewriting, the captures of tables, and copies.
//!
//! The search first finds envelopes that the rules accept from a stranger (an [`Entrance`]). It then
//! tries variations of them (probes) on each statement, and simulates a session for each finding.
//!
//! A *stranger* is a client that has not logged in and may not relay. A *statement* is a rewriting
//! rule, a router or an ACL rule, and it offers a *choice* if text from the stranger determines
//! where it sends mail. For example, `address "*=*@example.edu" to="{1}@{2}"` lets anybody reach
//! `bob@example.net` by writing to `bob=example.net@example.edu`.
//!
//! The rules must admit clients from *two unrelated networks*, because a single test address might
//! happen to lie in a network that the site trusts.

use std::collections::{BTreeMap, BTreeSet};

use ppsw_base::SenderKind;
use ppsw_mail::AddrSpec;

use super::{
    Configuration,
    simulated::{CIPHER, NAME, Permissive, permissive_context},
    verifier::RouteVerifier,
};
use crate::{
    acl::{
        connection::{Connection, STRANGERS, Transaction, address_outside_network_of},
        context::Context,
        decision::{Stage, Verdict},
        evaluate::{self, reachable_rules},
        probed::{ProbedRule, envelope_examples},
        relay,
        rule::Rule,
    },
    files::POLICY,
    language::{
        diagnostic::Place,
        probe::{Choice, Chosen, Probe, Probed, Prober},
        stage::STAGES,
    },
    rewrite::RuleSet,
    route::{
        self, MessageContext, RouteResult, Routes, Target,
        probed::ProbedRouter,
        router::{Action, Router, Routing},
    },
    tables::TableError,
};

/// Maximum number of our own domains with which each statement is tried. The others are reached through
/// the examples of its patterns.
pub(super) const DOMAINS_MAX: usize = 4;

/// Maximum number of further envelopes that are tried if the rules refuse the plain ones.
const ENVELOPES_MAX: usize = 48;

/// A local part whose way through the routers is followed.
pub(super) const TRACED_LOCAL_PART: &str = "carried-part";

/// Maximum number of envelopes with which a session is simulated for one statement.
pub(super) const SESSIONS_MAX: usize = 100;

/// A statement through which a stranger can choose where mail goes.
pub(super) struct StrangersChoice {
    pub(super) connection: Connection,
    pub(super) place: Place,
    /// The table and the line of the entry, if the statement only refers to it.
    entry: Option<EntryLocation>,
    choice: Choice,
    /// The sender and the recipient, if they make the choice.
    pub(super) envelope: Option<(String, String)>,
    /// In a simulation, such mail was accepted and reached a transport in the chosen domain.
    pub(super) is_relayed: bool,
}

/// The place of an entry in a table.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct EntryLocation {
    table: String,
    line: usize,
}

impl StrangersChoice {
    /// Words the choice as a warning, for example:
    ///
    /// ```text
    /// a stranger can choose the domain of a recipient here: mail from <x@a.example> to
    /// <bob=b.example@example.edu> leads to b.example; end it with a domain of yours, or take it
    /// from a table
    /// ```
    fn warning(&self) -> TableError {
        let (noun, remedy) = match self.choice.kind {
            Chosen::Domain => ("the domain of a recipient", "end it with a domain of yours"),
            Chosen::Host => ("a host or its port", "write out its domain and its port"),
            Chosen::Program => ("the program", "let the router take only known names"),
        };
        let example = match &self.envelope {
            Some((sender, to)) => {
                format!(": mail from <{sender}> to <{to}> leads to {}", self.choice.name)
            }
            None => String::new(),
        };
        let what = format!(
            "a stranger can choose {noun} here{example}; {remedy}, or take it from a table"
        );
        match &self.entry {
            Some(entry) => TableError { file: entry.table.clone(), line: entry.line, what },
            None => TableError { file: POLICY.to_owned(), line: self.line(), what },
        }
    }

    const fn line(&self) -> usize {
        self.place.line as usize
    }
}

/// A stranger's connection to a personality, and the domains that its mail can have.
pub(super) struct Entrance<'a> {
    pub(super) personality: &'a str,
    connection: Connection,
    /// Envelopes for our domains that the rules accept.
    pub(super) accepted: Vec<Probe>,
    /// The rules may admit a stranger, but no simulation has met their conditions. All our domains then
    /// count as accepted.
    is_assumed: bool,
    /// The domains to which accepted local parts are passed on, each with a recipient that leads
    /// there. [`TRACED_LOCAL_PART`] stands for the local part.
    ///
    /// If a router redirects all of `example.org` to `store.internal`, this maps `store.internal`
    /// to `carried-part@example.org`. A stranger can then reach the statements for
    /// `store.internal`, even though the rules refuse recipients in that domain.
    inner_domains: BTreeMap<String, String>,
}

impl Configuration {
    /// Warns of the choices that [`Self::open_relays`] does not report, because they are those of a
    /// host or a program, or because no simulation has confirmed them.
    pub async fn choice_warnings(&self) -> Vec<TableError> {
        let mut choices = Vec::new();
        for personality in &self.personality_names() {
            choices.extend(self.strangers_choices(personality).await);
        }

        // Several personalities can reach the same statement. Relayed choices sort first, so such a
        // choice is the one that survives the removal of duplicates. Dropping it afterwards leaves
        // no warning for a statement that is already reported as an open relay.
        let mut seen = BTreeSet::new();
        choices.sort_by_key(|it| (it.line(), !it.is_relayed));
        choices.retain(|it| seen.insert((it.line(), it.entry.clone())));
        choices.retain(|it| !it.is_relayed);
        choices.iter().map(StrangersChoice::warning).collect()
    }

    /// Returns one choice for each statement that offers any to the strangers of a personality.
    pub(super) async fn strangers_choices(&self, personality: &str) -> Vec<StrangersChoice> {
        let Some(entrance) = self.find_entrance(personality).await else { return Vec::new() };
        let mut prober = Prober::new(self.tables());
        let mut choices_by_place = Vec::new();
        for rule in self.rewrites.for_probes(&self.rule_sets_for_recipients(), &self.definitions) {
            choices_by_place.push((rule.place().clone(), entrance.choices(&mut prober, &rule)));
        }
        let paths = self.guarded_paths(&entrance).await;
        let mut guarded = Vec::new();
        for router in &self.routing.routers {
            let probed = ProbedRouter { routes: self.routes(), router, personality };
            // Probe only routers in which client input can reach an address, host or program.
            if probed.has_slots() {
                choices_by_place
                    .push((router.place.clone(), entrance.choices(&mut prober, &probed)));
                for path in &paths {
                    guarded
                        .extend(self.guarded_choice(&entrance, path, &mut prober, &probed).await);
                }
            }
        }

        let mut found = Vec::new();
        let eval_context = permissive_context(entrance.connection.client.ip());
        let verifier = self.simulated_verifier();
        let context = eval_context.context(&verifier, None);
        for rule in self.rules_of(personality) {
            let probed =
                ProbedRule { acls: self.acls(), rule, connection: &entrance.connection, context };
            choices_by_place.push((rule.place.clone(), entrance.choices(&mut prober, &probed)));
            // A table entry may take its domain from outside the envelope, as from a header field.
            if let Some((table, line, choice)) = probed.open_entry() {
                let entry = Some(EntryLocation { table: table.to_owned(), line });
                found.push(StrangersChoice {
                    entry,
                    ..entrance.unconfirmed_choice(&rule.place, choice)
                });
            }
        }

        for (place, choices) in choices_by_place {
            found.extend(self.reachable_choice(&entrance, &place, choices).await);
        }
        for choice in guarded {
            add_unless_known(&mut found, choice);
        }
        found
    }

    /// Returns the `rewrite` blocks of all transports, and the default one.
    fn rule_sets_for_recipients(&self) -> Vec<&RuleSet> {
        let changes = self.routing.transports.iter().filter_map(|it| it.client.changes.as_ref());
        changes.filter_map(|changes| changes.rewriting.as_ref()).chain([&RuleSet(None)]).collect()
    }

    /// Returns the rules that a personality can reach, in all stages.
    fn rules_of(&self, personality: &str) -> Vec<&Rule> {
        STAGES
            .iter()
            .flat_map(|(_, stage)| reachable_rules(self.acls(), personality, *stage))
            .collect()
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

        // No probe was accepted, but the rules may just want something that the probes lack, such
        // as a certain form of HELO name. The symbolic search in `relay` can tell whether a
        // stranger could meet such conditions.
        let connection =
            self.strangers_connections(personality).into_iter().find(|it| self.may_enter(it))?;
        let mut entrance = Entrance {
            accepted: plain,
            is_assumed: true,
            ..Entrance::new(personality, connection)
        };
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
        let examples = envelope_examples(self.acls(), &self.rules_of(personality));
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
    pub(super) async fn rules_accept(
        &self,
        entrance: &Entrance<'_>,
        sender: &str,
        recipient: &str,
    ) -> bool {
        // Verify with a single router that accepts every address.
        let action = Action::Accept { transport: None };
        let routers = vec![Router::new(String::new(), Place::default(), action)];
        let routing = Routing { routers, transports: Vec::new() };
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

    /// Returns a choice whose envelope can reach its statement, preferably one that is relayed.
    async fn reachable_choice(
        &self,
        entrance: &Entrance<'_>,
        place: &Place,
        choices: Vec<(Choice, Probe)>,
    ) -> Option<StrangersChoice> {
        let mut best = None;
        for (choice, probe) in choices.into_iter().take(SESSIONS_MAX) {
            let sender = probe.sender.shown();
            let recipient = probe.recipient.shown();
            let from_outside = entrance.outer_recipient(recipient);
            for recipient in [recipient.to_owned()].into_iter().chain(from_outside) {
                let is_assumed = entrance.is_assumed
                    && entrance.reaches_domain(AddrSpec::new(&recipient).domain());
                if !is_assumed && !self.rules_accept(entrance, sender, &recipient).await {
                    continue;
                }
                let is_relayed = self.relays(entrance, sender, &recipient, &choice).await;
                let envelope = Some((sender.to_owned(), recipient));
                let found = StrangersChoice {
                    envelope,
                    is_relayed,
                    ..entrance.unconfirmed_choice(place, choice.clone())
                };
                if is_relayed {
                    return Some(found);
                }
                best.get_or_insert(found);
            }
        }
        best
    }

    /// Whether a session accepts an envelope, and a transport gets an address in the chosen domain.
    pub(super) async fn relays(
        &self,
        entrance: &Entrance<'_>,
        sender: &str,
        to: &str,
        choice: &Choice,
    ) -> bool {
        // These only get a warning. A choice is doubtful if the site may own all the domains that
        // it allows, as with `dept$2.example` where the capture is a digit.
        if choice.kind != Chosen::Domain || choice.is_doubtful {
            return false;
        }
        let context = context_of(entrance.personality, sender);
        let (targets, _) = route::explain(self.routes(), &Permissive, &context, to, false).await;
        targets.iter().any(|target| leaves_for(target, &choice.name))
            && self.admits(entrance.connection.clone(), NAME, sender, to).await
    }
}

impl<'a> Entrance<'a> {
    const fn new(personality: &'a str, connection: Connection) -> Self {
        Self {
            personality,
            connection,
            accepted: Vec::new(),
            is_assumed: false,
            inner_domains: BTreeMap::new(),
        }
    }

    /// Probes a statement, and returns each choice with the envelope that makes it.
    fn choices(&self, prober: &mut Prober<'_>, statement: &dyn Probed) -> Vec<(Choice, Probe)> {
        let inner = self
            .inner_domains
            .keys()
            .take(DOMAINS_MAX)
            .flat_map(|domain| Probe::for_domain(domain));
        // `Probe::for_domain` makes two probes for each domain.
        let probes = self.accepted.iter().take(2 * DOMAINS_MAX).cloned().chain(inner);
        let mut choices: Vec<_> = probes.flat_map(|it| prober.choices(statement, &it)).collect();
        // Only some can be simulated, and those in domains that are known to be open come first.
        choices.sort_by_key(|(_, probe)| !self.reaches_domain(domain_of(probe)));
        choices
    }

    /// Returns the recipient that leads to an address, if that is in one of the inner domains.
    fn outer_recipient(&self, address: &str) -> Option<String> {
        let (local, domain) = AddrSpec::new(address).parts_or("");
        let outer = self.inner_domains.get(domain)?;
        Some(outer.replace(TRACED_LOCAL_PART, local))
    }

    /// Whether a stranger's mail can reach a domain, directly or by a redirection.
    pub(super) fn reaches_domain(&self, domain: &str) -> bool {
        self.inner_domains.contains_key(domain)
            || self.accepted.iter().any(|it| domain_of(it) == domain)
    }

    /// Describes a choice that no simulation has confirmed yet.
    pub(super) fn unconfirmed_choice(&self, place: &Place, choice: Choice) -> StrangersChoice {
        StrangersChoice {
            connection: self.connection.clone(),
            place: place.clone(),
            entry: None,
            choice,
            envelope: None,
            is_relayed: false,
        }
    }
}

/// Keeps one choice for each statement, and prefers one that is relayed.
fn add_unless_known(found: &mut Vec<StrangersChoice>, choice: StrangersChoice) {
    match found.iter_mut().find(|known| known.line() == choice.line()) {
        Some(known) if choice.is_relayed && !known.is_relayed => *known = choice,
        Some(_) => {}
        None => found.push(choice),
    }
}

pub(super) fn domain_of(probe: &Probe) -> &str {
    AddrSpec::new(probe.recipient.shown()).domain()
}

pub(super) fn context_of<'a>(personality: &'a str, sender: &'a str) -> MessageContext<'a> {
    MessageContext { sender, personality, kind: Some(SenderKind::Stranger), ..<_>::default() }
}

/// Whether a target is sent to another host, and has an address in this domain.
fn leaves_for(target: &Target, domain: &str) -> bool {
    matches!(&target.result, RouteResult::Deliver(to) if to.protocol == route::Protocol::Smtp)
        && AddrSpec::new(&target.address).domain().eq_ignore_ascii_case(domain)
}

#[cfg(test)]
#[path = "choice_tests.rs"]
mod tests;
