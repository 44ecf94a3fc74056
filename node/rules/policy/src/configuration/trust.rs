//! Decides which kind of sender a client is.
//!
//! No option lists the hosts that a policy relays for: its rules say so, in any way they like. So
//! the rules are asked, in a simulation that contacts no other host and counts nothing.
//!
//! The basic test is a comparison. If the rules accept a recipient from this client, but refuse it
//! from made-up strangers, then they trust the client for who it is.

use std::{
    net::{IpAddr, SocketAddr},
    pin::pin,
};

use ppsw_base::SenderKind;
use ppsw_mail::AddrSpec;

use super::{
    Configuration, EvaluationContext,
    relay_hosts::Question,
    simulated::{NAME, Permissive},
    verifier::RouteVerifier,
};
use crate::{
    acl::{
        connection::{Connection, DkimSwitch, STRANGERS, Transaction, address_outside_network_of},
        decision::{Decision, Stage, Verdict},
        evaluate,
    },
    language::endpoints::Endpoints,
    public::is_private,
    route::{Routes, router::Routing},
};

/// An address that no pattern for a site's own domains covers (RFC 2606 §2).
const FOREIGN_ADDRESS: &str = "victim@relay-test.invalid";

/// The source port of simulated strangers. Its value is arbitrary.
const STRANGER_PORT: u16 = 40_000;

impl Configuration {
    /// Returns the kind of sender of a message. `recipient` is one that the rules have accepted.
    pub async fn sender_kind(
        &self,
        connection: &mut Connection,
        sender: &str,
        recipient: &str,
        eval_context: &EvaluationContext,
    ) -> SenderKind {
        // A rule has withdrawn all trust from this message with `control="external"`.
        if connection.is_external {
            return SenderKind::Stranger;
        }
        if connection.authenticated.is_some() {
            return SenderKind::User;
        }
        // The simulations are boxed, so that the future of every command does not grow.
        if !connection.is_relay_host {
            connection.is_relay_host =
                Box::pin(self.is_relay_host(connection, sender, eval_context)).await;
        }
        let is_trusted = connection.is_relay_host
            || connection.dkim_signing == Some(DkimSwitch::OnForNamedClient)
            || Box::pin(self.is_admitted_as_own_host(connection, sender, recipient, eval_context))
                .await;
        if is_trusted { SenderKind::RelayHost } else { SenderKind::Stranger }
    }

    /// Whether the client is one of the site's own, whose mistakes are tolerated. This may take
    /// several simulations, so ask only after a mistake. Before `MAIL`, there is no `sender`.
    pub(crate) async fn is_own_client(
        &self,
        connection: &Connection,
        sender: Option<&str>,
        eval_context: &EvaluationContext,
    ) -> bool {
        let client = connection.client.ip().to_canonical();
        if connection.authenticated.is_some() || self.is_reserve_host(client) {
            return true;
        }

        // Simulate a new transaction, first to a foreign domain and then to our postmaster.
        let postmaster = &format!("postmaster@{}", self.options().qualify_domain);
        let sender = sender.unwrap_or(postmaster);
        let simulated = &mut connection.clone();
        simulated.forget_message();
        let is_private_client = is_private(client);
        if !self.accepts(Stage::Mail, simulated, sender, "", eval_context).await
            && !is_private_client
        {
            return false;
        }
        if self.is_relay_host(simulated, sender, eval_context).await {
            return is_private_client
                || self.relays_outright_for(simulated, sender, eval_context).await;
        }
        self.accepts(Stage::Rcpt, simulated, sender, postmaster, eval_context).await
            && self.is_admitted_as_own_host(simulated, sender, postmaster, eval_context).await
    }

    /// Whether an awaited table may show that the client is one of the site's own.
    pub(crate) async fn may_become_own_client(
        &self,
        connection: &Connection,
        eval_context: &EvaluationContext,
    ) -> bool {
        if !self.tables().awaits_any() {
            return false;
        }
        let postmaster = format!("postmaster@{}", self.options().qualify_domain);
        let transaction = simulated_transaction(Stage::Rcpt, &postmaster, FOREIGN_ADDRESS);
        let verifier = self.simulated_verifier();
        let context = eval_context.simulation(&verifier, None);
        let asking = Box::pin(async {
            self.is_reserve_host(connection.client.ip().to_canonical());
            let simulated = &mut connection.clone();
            evaluate::run(self.acls(), Stage::Rcpt, simulated, &transaction, context).await
        });
        let (_, misses) = self.tables().watch_async(asking).await;
        misses.unknown().is_some()
    }

    /// Whether the rules would let the client write to a foreign domain.
    async fn relays_for(
        &self,
        connection: &Connection,
        sender: &str,
        eval_context: &EvaluationContext,
    ) -> bool {
        // Rules can change the connection, so they get a copy.
        self.accepts(Stage::Rcpt, &mut connection.clone(), sender, FOREIGN_ADDRESS, eval_context)
            .await
    }

    /// Like [`Self::relays_for`], but false if a foreign recipient would change a variable. A later
    /// stage may use it to refuse the message, and would not do so for a recipient that looks local.
    pub(super) async fn relays_outright_for(
        &self,
        connection: &Connection,
        sender: &str,
        eval_context: &EvaluationContext,
    ) -> bool {
        let mut after_rcpt = connection.clone();
        self.accepts(Stage::Rcpt, &mut after_rcpt, sender, FOREIGN_ADDRESS, eval_context).await
            && after_rcpt.variables == connection.variables
    }

    /// Whether the rules relay for the client because of who it is. If they relay for everybody who
    /// gives the right sender or name, only clients in the site's own networks count.
    pub(super) async fn is_relay_host(
        &self,
        connection: &Connection,
        sender: &str,
        eval_context: &EvaluationContext,
    ) -> bool {
        let question = || Question::new(self, connection, sender, eval_context);
        if self.relay_hosts.may_contain(connection, sender)
            && self.relay_hosts.contains(&question())
        {
            return true;
        }

        let client = connection.client.ip().to_canonical();
        if !self.relays_for(connection, sender, eval_context).await {
            return false;
        }
        if is_private(client)
            || self.is_reserve_host(client)
            || self.refuses_strangers(connection, sender, FOREIGN_ADDRESS, eval_context).await
        {
            self.relay_hosts.insert(question());
            return true;
        }
        // Everybody may relay with this sender, but perhaps only this client may with others.
        self.relays_for(connection, FOREIGN_ADDRESS, eval_context).await
            && self
                .refuses_strangers(connection, FOREIGN_ADDRESS, FOREIGN_ADDRESS, eval_context)
                .await
    }

    /// Whether the client uses a service for the site's own hosts that admits it for this recipient,
    /// and not others. Printers that may write only to the site's domains are such clients.
    async fn is_admitted_as_own_host(
        &self,
        connection: &Connection,
        sender: &str,
        recipient: &str,
        eval_context: &EvaluationContext,
    ) -> bool {
        self.options().is_for_own_hosts(self.definitions.personality(connection.ends()))
            && !recipient.is_empty()
            && (self.gets_acl_by_address(connection)
                || self.refuses_strangers(connection, sender, recipient, eval_context).await)
    }

    /// Whether the client gets its ACL because of its address, so that unknown clients get another.
    fn gets_acl_by_address(&self, connection: &Connection) -> bool {
        let ends = connection.ends();
        let own_acl = self.acl_for_client(ends, ends.client);
        STRANGERS.into_iter().all(|stranger| {
            self.acl_for_client(ends, stranger) != own_acl
                || self.acl_for_client(ends, address_outside_network_of(stranger)) != own_acl
        })
    }

    /// Returns the ACL that `client` would get at the same listener.
    fn acl_for_client(&self, ends: Endpoints, client: IpAddr) -> &str {
        &self.definitions.personality(Endpoints { client, ..ends }).acl
    }

    /// Whether the rules refuse every unknown client that says the same as this one.
    pub(super) async fn refuses_strangers(
        &self,
        original: &Connection,
        sender: &str,
        recipient: &str,
        eval_context: &EvaluationContext,
    ) -> bool {
        // A stranger counts as accepted only if an address outside its network is accepted too,
        // because the policy might happen to trust the network of the made-up address.
        'clients: for made_up_address in STRANGERS {
            for client in [made_up_address, address_outside_network_of(made_up_address)] {
                let mut stranger = stranger_like(original, client);
                for stage in [Stage::Connect, Stage::Helo, Stage::Mail, Stage::Rcpt] {
                    if !self.accepts(stage, &mut stranger, sender, recipient, eval_context).await {
                        continue 'clients;
                    }
                }
            }
            return false;
        }
        true
    }

    /// Whether the rules of one stage accept in a simulation.
    pub(super) async fn accepts(
        &self,
        stage: Stage,
        connection: &mut Connection,
        sender: &str,
        recipient: &str,
        eval_context: &EvaluationContext,
    ) -> bool {
        let decision = self.simulate(stage, connection, sender, recipient, eval_context).await;
        decision.verdict == Verdict::Accept
    }

    /// Runs the rules of one stage in a simulation.
    pub(super) async fn simulate(
        &self,
        stage: Stage,
        connection: &mut Connection,
        sender: &str,
        recipient: &str,
        eval_context: &EvaluationContext,
    ) -> Decision {
        let transaction = simulated_transaction(stage, sender, recipient);
        let verifier = self.simulated_verifier();
        let context = eval_context.simulation(&verifier, None);
        // A deferral of the made-up strangers would make any client look trusted.
        let run = pin!(evaluate::run(self.acls(), stage, connection, &transaction, context));
        self.tables().assume_absent(run).await
    }

    /// Whether the rules would accept a local part in any domain, provided that a router took it.
    pub(super) async fn accepts_any_domain(
        &self,
        connection: &Connection,
        sender: &str,
        local: &str,
        eval_context: &EvaluationContext,
    ) -> bool {
        let recipient = format!("{local}@{}", AddrSpec::new(FOREIGN_ADDRESS).domain());
        let transaction = simulated_transaction(Stage::Rcpt, sender, &recipient);
        let routing = Routing::accepting_all();
        let routes = Routes { routing: &routing, ..self.routes() };
        let verifier = RouteVerifier { routes, ..self.simulated_verifier() };
        let context = eval_context.simulation(&verifier, None);
        let connection = &mut connection.clone();
        let run = pin!(evaluate::run(self.acls(), Stage::Rcpt, connection, &transaction, context));
        self.tables().assume_absent(run).await.verdict == Verdict::Accept
    }

    pub(super) fn simulated_verifier(&self) -> RouteVerifier<'_> {
        RouteVerifier {
            routes: self.routes(),
            dns: &Permissive,
            callouts: &Permissive,
            trust: None,
        }
    }
}

pub(super) fn simulated_transaction(stage: Stage, sender: &str, recipient: &str) -> Transaction {
    Transaction {
        sender: if stage >= Stage::Mail { sender.to_owned() } else { String::new() },
        recipient: if stage == Stage::Rcpt { Some(recipient.to_owned()) } else { None },
        ..Transaction::default()
    }
}

/// Returns a connection from `client` with the listener, greeting and encryption of `original`.
fn stranger_like(original: &Connection, client: IpAddr) -> Connection {
    Connection {
        client_name: Some(NAME.to_owned()),
        helo: original.helo.clone(),
        tls: original.tls.clone(),
        ..Connection::new(SocketAddr::new(client, STRANGER_PORT), original.server, original.service)
    }
}
