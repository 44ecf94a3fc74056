//! Sends an envelope through a session and the routers, and says what becomes of each recipient.
//!
//! The [`Simulator`] plays an SMTP client against a [`Session`], which decides as a node does, but
//! has no network and no queue. DNS answers come from a [`Zone`], or are assumed.
//!
//! An envelope may leave facts open, such as the port or the answer to a callout. Each of them is
//! taken from [`Guesses`], which gives the first alternative by default. A caller can vary the
//! guesses, and run the envelope again, to see whether the result depends on them.
//!
//! [`Simulator::run`] is the main entry. For each transaction, `send_envelope` issues the commands
//! up to `DATA`, the session decides about the content, and `apply_and_route` finds the final
//! addresses of the accepted recipients.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex},
};

use async_trait::async_trait;
use ppsw_base::{MutexExt as _, SenderKind};
use ppsw_mail::smtp::reply::Reply;

use super::{
    content::Content,
    session::Session,
    zone::{OfflineDns, Zone},
};
use crate::{
    Answer, CalloutRequest, Callouts, ClientCertificate, Configuration, Connection,
    EvaluationContext, Extension, Place, Service, Stage,
    acl::{
        access::service::{PolicyService, ServiceAnswer},
        guess::{Guesses, Unknown},
    },
    clients::Clients,
    configuration::simulated::Permissive,
    dns::Dns,
    rate::Rates,
    route::{self, Acceptance, MessageContext, QueuedRecipient, Target, TriedRouter},
    transaction::{Accepted, Disposition, Driver as _, MailTransaction, Part},
};

/// Stands for our address if the policy names none.
const ANY_SERVER: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 51, 100, 254));

/// Stands for a HELO name that is not known. Rules have no reason to refuse it, or to trust it.
const ANY_HELO: &str = "client.assumed.example";

/// [`Guesses`] tells the questions about one fact apart by a number, which is 0 if there is only
/// one. [`Unknown::Service`] has two questions.
const SERVICE_QUESTION: usize = 0;
const PORT_QUESTION: usize = 1;

/// A client. The parts that are `None` get defaults, or are guessed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Client {
    pub address: IpAddr,
    /// Its verified name.
    pub name: Option<String>,
    pub server: Option<IpAddr>,
    pub port: Option<u16>,
    pub service: Option<Service>,
    pub user: Option<String>,
    pub tls: bool,
    /// The name in its verified certificate.
    pub certificate: Option<String>,
}

impl Client {
    /// Creates a client of which only the address is known.
    #[must_use]
    pub fn new(address: IpAddr) -> Self {
        Self {
            address: address.to_canonical(),
            name: None,
            server: None,
            port: None,
            service: None,
            user: None,
            tls: false,
            certificate: None,
        }
    }
}

/// A client and what it sends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    pub client: Client,
    pub helo: Option<String>,
    /// Empty for a bounce.
    pub sender: String,
    pub recipients: Vec<String>,
    pub size: Option<u64>,
    pub content: Content,
    /// A name, or the address of the client, whose DNS lookups are made to fail.
    ///
    /// `ppswctl policy replay` sets this to reproduce a logged refusal that blames the DNS. An
    /// empty string means that the blamed address had no domain, and stands for `qualify_domain`.
    pub faulty_name: Option<String>,
}

impl Envelope {
    /// Creates an envelope without addresses.
    #[must_use]
    pub fn new(client: Client) -> Self {
        Self {
            client,
            helo: None,
            sender: String::new(),
            recipients: Vec::new(),
            size: None,
            content: Content::default(),
            faulty_name: None,
        }
    }
}

/// The result for an envelope.
#[derive(Clone, Debug, Default)]
pub struct SimulationResult {
    /// In the order of the envelope.
    pub recipients: Vec<Recipient>,
    /// Recipients that rules have added.
    pub added: Vec<Recipient>,
    /// The sender after rewriting.
    pub sender: String,
    /// Whether the rules look at the content, or change the message.
    pub inspects_content: bool,
    /// The ACL that received the message. Like `kind` and `label`, it is kept because the
    /// conditions of routers can test it.
    acl: String,
    kind: Option<SenderKind>,
    label: String,
    /// The notes of the relay guard, if it applies.
    judged: Option<Vec<ppsw_base::JudgedRecipient>>,
}

/// The result for a recipient.
#[derive(Clone, Debug)]
pub struct Recipient {
    /// After rewriting, if it was accepted.
    pub address: String,
    pub fate: Fate,
    /// The rule that has accepted, discarded or refused it.
    pub rule: Option<Place>,
    /// The reason why the message is held.
    pub held: Option<String>,
}

/// The outcome for a recipient.
#[derive(Clone, Debug)]
pub enum Fate {
    Refused(Stage, Reply),
    Discarded,
    /// With the final addresses.
    Accepted(Vec<Target>),
}

/// A reply that ends a transaction for all its recipients.
struct Refusal {
    stage: Stage,
    reply: Reply,
}

/// Evaluates one envelope at a time with a configuration.
pub struct Simulator {
    configuration: Arc<Configuration>,
    context: EvaluationContext,
    dns: Arc<OfflineDns>,
    /// Our addresses and ports, from which those of a session are guessed.
    servers: Vec<IpAddr>,
    ports: Vec<u16>,
}

impl std::fmt::Debug for Simulator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Simulator").finish_non_exhaustive()
    }
}

impl Simulator {
    #[must_use]
    pub fn new(configuration: Arc<Configuration>, zone: Arc<Zone>) -> Self {
        let guesses = Arc::<Guesses>::default();
        let callouts = Arc::new(GuessedCallouts(Arc::clone(&guesses)));
        let dns = Arc::new(OfflineDns { zone, guesses, faulty: Mutex::default() });
        let context = EvaluationContext {
            dns: Arc::clone(&dns) as _,
            facts: Arc::new(Permissive),
            callouts,
            rates: Rates::default().into(),
            clients: Clients::default(),
        };
        let (servers, ports) = configuration.example_listeners(ANY_SERVER);
        Self { configuration, context, dns, servers, ports }
    }

    #[must_use]
    pub fn configuration(&self) -> &Configuration {
        &self.configuration
    }

    #[must_use]
    pub fn dns(&self) -> &dyn Dns {
        &*self.dns
    }

    /// The guesses of the next evaluation. Until a search begins, all facts have their defaults.
    #[must_use]
    pub fn guesses(&self) -> &Guesses {
        &self.dns.guesses
    }

    /// Begins a session.
    pub async fn session(&self, client: &Client) -> Session<'_> {
        let guesses = self.guesses();
        let service = client.service.unwrap_or_else(|| self.guess_service(client));
        let port = client.port.unwrap_or_else(|| self.guess_port(service));
        let server =
            client.server.or_else(|| guesses.choose(Unknown::Server, 0, &self.servers).copied());
        let server = SocketAddr::new(server.unwrap_or(ANY_SERVER), port);

        let tls = self.uses_tls(client, service);
        let certificate = client.certificate.as_ref().map(|name| ClientCertificate {
            subject: format!("CN={name}"),
            names: vec![name.to_ascii_lowercase()],
            verification_error: None,
        });

        let reverse_dns_names =
            self.dns.zone.records.names(client.address).await.unwrap_or_default();
        let mut connection = Connection::new(SocketAddr::new(client.address, 0), server, service);
        connection.client_name =
            client.name.clone().or_else(|| reverse_dns_names.into_iter().next());
        connection.authenticated.clone_from(&client.user);
        connection.tls = if tls { Some("assumed".to_owned()) } else { None };
        connection.certificate = certificate;
        connection.guesses = Some(Arc::clone(&self.dns.guesses));
        Session::new(&self.configuration, &self.context, connection)
    }

    /// Whether the session has TLS, because the facts state or imply it, or else by a guess.
    fn uses_tls(&self, client: &Client, service: Service) -> bool {
        let guesses = self.guesses();
        // `client.tls` is also false if a log simply does not mention TLS. The caller then declares
        // the fact unknown, and the last term tries TLS first and plaintext as the alternative.
        client.tls
            || client.user.is_some()
            || client.certificate.is_some()
            || service == Service::Submissions
            || (guesses.is_unknown(Unknown::Tls) && !guesses.guesses_opposite(Unknown::Tls, 0))
    }

    /// Derives the service from the client's port, or guesses it.
    fn guess_service(&self, client: &Client) -> Service {
        match client.port {
            Some(587) => Service::Submission,
            Some(465) => Service::Submissions,
            Some(_) => Service::Smtp,
            None => {
                let all = match client.user {
                    Some(_) => [Service::Submission, Service::Submissions, Service::Smtp],
                    None => [Service::Smtp, Service::Submission, Service::Submissions],
                };
                self.guesses()
                    .choose(Unknown::Service, SERVICE_QUESTION, &all)
                    .copied()
                    .unwrap_or(Service::Smtp)
            }
        }
    }

    /// Guesses the usual port of a service, or another that the policy names.
    fn guess_port(&self, service: Service) -> u16 {
        let usual = match service {
            Service::Smtp => 25,
            Service::Submission => 587,
            Service::Submissions => 465,
        };
        let others = self.ports.iter().copied().filter(|port| *port != usual);
        let all: Vec<u16> = [usual].into_iter().chain(others).collect();
        self.guesses().choose(Unknown::Service, PORT_QUESTION, &all).copied().unwrap_or(usual)
    }

    /// Returns what a node would do with an envelope. Like a real client, this sends the message
    /// again to the recipients that need another transaction.
    pub async fn run(&self, envelope: &Envelope) -> SimulationResult {
        let mut simulation = SimulationResult::default();
        let mut results = BTreeMap::new();
        loop {
            let all = 0..envelope.recipients.len();
            let undecided_indexes: Vec<usize> =
                all.filter(|at| !results.contains_key(at)).collect();
            if undecided_indexes.is_empty() {
                simulation.recipients = results.into_values().collect();
                return simulation;
            }
            let addresses: Vec<&str> =
                undecided_indexes.iter().map(|at| &*envelope.recipients[*at]).collect();
            let outcomes = self.run_transaction(envelope, &addresses, &mut simulation).await;
            for (position, recipient) in outcomes.into_iter().enumerate() {
                // A postponed recipient stays undecided, and is sent again in the next round. The
                // first one has no earlier recipient to conflict with, so its result is always
                // final. Each round thus decides at least one recipient, and the loop ends.
                if position == 0 || !recipient.is_postponed() {
                    results.insert(undecided_indexes[position], recipient);
                }
            }
        }
    }

    /// Makes one transaction, and returns a result for each address.
    async fn run_transaction(
        &self,
        envelope: &Envelope,
        addresses: &[&str],
        simulation: &mut SimulationResult,
    ) -> Vec<Recipient> {
        let mut session = self.session_for(envelope).await;
        simulation.acl.clone_from(&session.dialogue().personality.acl);
        simulation.inspects_content =
            self.configuration.inspects_content(&simulation.acl).is_some();
        let mut recipients: Vec<_> = addresses.iter().map(|to| Recipient::new(to)).collect();
        let size = envelope.size.unwrap_or(envelope.content.bytes.len() as u64);
        let decided = match send_envelope(&mut session, envelope, &mut recipients).await {
            Ok(()) => session
                .finish(&envelope.content, size)
                .await
                .map_err(|reply| Refusal { stage: Stage::Data, reply }),
            Err(refusal) => Err(refusal),
        };

        let mut accepted: Vec<_> =
            recipients.iter_mut().filter(|to| !matches!(to.fate, Fate::Refused(..))).collect();
        let (mut mail, parts) = match decided {
            Ok(decided) => decided,
            Err(Refusal { stage, reply }) => {
                accepted.iter_mut().for_each(|to| to.refuse(stage, &reply));
                return recipients;
            }
        };

        // A part holds the groups of recipients for which the rules have reached the same result.
        // The transaction is narrowed to the recipients of each part in turn.
        let all_recipients = std::mem::take(&mut mail.recipients);
        for Part { fate, groups, .. } in parts {
            mail.recipients = mail.groups.members(&all_recipients, &groups);
            let mut members = members_of_groups(&mut accepted, &mail, &groups);
            match fate {
                Ok(acceptance) => {
                    self.apply_and_route(&session, &mut mail, acceptance, members, simulation).await
                }
                Err(reply) => members.iter_mut().for_each(|to| to.refuse(Stage::Data, &reply)),
            }
        }
        recipients
    }

    /// Returns the first refusal of an envelope before its content, with the stage.
    pub async fn refusal(&self, envelope: &Envelope) -> Option<(Stage, Reply)> {
        let mut recipients: Vec<_> =
            envelope.recipients.iter().map(|to| Recipient::new(to)).collect();
        let sent =
            send_envelope(&mut self.session_for(envelope).await, envelope, &mut recipients).await;
        for recipient in recipients.into_iter().filter(|to| !to.is_postponed()) {
            if let Fate::Refused(stage, reply) = recipient.fate {
                return Some((stage, reply));
            }
        }
        sent.err().map(|refusal| (refusal.stage, refusal.reply))
    }

    /// Prepares the DNS for an envelope, and begins a session for its client.
    async fn session_for(&self, envelope: &Envelope) -> Session<'_> {
        // An address that was logged without a domain has the one that completes it.
        let qualify_domain = &self.configuration.options().qualify_domain;
        let faulty = envelope
            .faulty_name
            .as_ref()
            .map(|name| if name.is_empty() { qualify_domain } else { name });
        *self.dns.faulty.locked() = faulty.cloned();
        let mut client = envelope.client.clone();
        // A logged refusal may not say whether the client had logged in. By default we assume that
        // it had not. The alternative is a login, with the sender standing in for the user name.
        if client.user.is_none() && self.guesses().guesses_opposite(Unknown::User, 0) {
            client.user = Some(envelope.sender.clone());
        }
        self.session(&client).await
    }

    /// Returns the first router that decides about an accepted recipient.
    pub async fn router_of(
        &self,
        simulation: &SimulationResult,
        address: &str,
    ) -> Option<TriedRouter> {
        let routes = self.configuration.routes();
        let context = simulation.context();
        let (_, steps) =
            route::explain(routes, self.dns(), &context, address, /* verify */ false).await;
        steps.into_iter().next()?.routers.into_iter().find(|router| router.decides)
    }

    /// Applies the changes of the envelope that rules want, and routes the recipients.
    async fn apply_and_route(
        &self,
        session: &Session<'_>,
        mail: &mut MailTransaction,
        accepted: Accepted,
        mut members: Vec<&mut Recipient>,
        simulation: &mut SimulationResult,
    ) {
        for (member, rewritten) in members.iter_mut().zip(&mail.recipients) {
            member.address.clone_from(&rewritten.address);
        }
        let mut disposition = Disposition::default();
        for edit in accepted.edits {
            mail.apply(edit, &mut disposition, &self.configuration.options().qualify_domain);
        }
        simulation.sender.clone_from(&mail.facts.sender);
        simulation.kind = Some(mail.kind);
        let judged = session.judged.as_ref().filter(|_| mail.kind == SenderKind::Stranger);
        simulation.judged = judged.map(|it| mail.judged(it));
        simulation.label = disposition.label;
        if accepted.discard || disposition.discard || mail.is_discarded() {
            // Recipients start out as `Fate::Discarded`, so only the cause remains to be noted.
            members.iter_mut().for_each(|to| to.rule.clone_from(&session.discarding_rule));
            return;
        }
        for member in &mut members {
            // A redirection replaces all recipients by one.
            let stored = mail.recipients.iter().find(|to| to.address == member.address);
            let stored = stored.unwrap_or(&mail.recipients[0]);
            member.address.clone_from(&stored.address);
            member.held = disposition.quarantine.as_ref().map(|held| held.reason.clone());
            member.fate = self.route(simulation, stored).await;
        }

        // The remaining recipients were added by rules.
        for to in &mail.recipients {
            if !members.iter().any(|member| member.address == to.address) {
                let fate = self.route(simulation, to).await;
                simulation.added.push(Recipient { fate, ..Recipient::new(&to.address) });
            }
        }
    }

    async fn route(&self, simulation: &SimulationResult, stored: &ppsw_base::Recipient) -> Fate {
        let routes = self.configuration.routes();
        let accepted = Some(Acceptance { owner: &stored.owner, received_ms: 0 });
        let recipient = QueuedRecipient { accepted, ..QueuedRecipient::new(&stored.address) };
        Fate::Accepted(
            route::route_stored(routes, self.dns(), &simulation.context(), &recipient).await,
        )
    }
}

impl SimulationResult {
    /// Returns the final addresses of all recipients.
    pub fn targets(&self) -> impl Iterator<Item = &Target> {
        self.recipients.iter().chain(&self.added).flat_map(Recipient::targets)
    }

    fn context(&self) -> MessageContext<'_> {
        MessageContext {
            sender: &self.sender,
            personality: &self.acl,
            kind: self.kind,
            label: &self.label,
            is_guarded: self.judged.is_some(),
            judged: self.judged.as_deref().unwrap_or_default(),
            ..<_>::default()
        }
    }
}

impl Recipient {
    /// Creates a recipient that counts as discarded until it is refused or routed.
    fn new(address: &str) -> Self {
        Self { address: address.to_owned(), fate: Fate::Discarded, rule: None, held: None }
    }

    fn refuse(&mut self, stage: Stage, reply: &Reply) {
        self.rule = reply.rule().map(|rule| Place { line: rule.line, text: rule.text.clone() });
        self.fate = Fate::Refused(stage, reply.clone());
    }

    /// Whether the recipient only needs another transaction.
    ///
    /// The session itself replies 452 to a recipient that cannot share a transaction with the
    /// earlier ones, for example because its filter settings differ. A 452 that comes from a rule
    /// is a real deferral, which another transaction would not cure.
    fn is_postponed(&self) -> bool {
        self.rule.is_none()
            && matches!(&self.fate, Fate::Refused(Stage::Rcpt, reply) if reply.code() == 452)
    }

    #[must_use]
    pub fn targets(&self) -> &[Target] {
        if let Fate::Accepted(targets) = &self.fate { targets } else { &[] }
    }

    /// Names the rule that has decided, for people.
    #[must_use]
    pub fn cause(&self) -> String {
        match (&self.rule, &self.fate) {
            (Some(Place { line: 0, text }), _) => format!("built-in rule: {text}"),
            (Some(Place { line, text }), _) => format!("{}:{line}: {text}", crate::POLICY),
            (None, Fate::Refused(_, reply)) => format!("no rule: {}", reply.summary()),
            (None, _) => "no rule".to_owned(),
        }
    }
}

/// Selects those of a transaction's accepted recipients that belong to one of `groups`.
fn members_of_groups<'a>(
    accepted: &'a mut [&mut Recipient],
    mail: &MailTransaction,
    groups: &[usize],
) -> Vec<&'a mut Recipient> {
    let mut members = Vec::new();
    for (recipient, group) in accepted.iter_mut().zip(mail.groups.of_each()) {
        if group.is_some_and(|group| groups.contains(&group)) {
            members.push(&mut **recipient);
        }
    }
    members
}

/// Plays the client up to `DATA`, and records the answer to each `RCPT`.
async fn send_envelope(
    session: &mut Session<'_>,
    envelope: &Envelope,
    recipients: &mut [Recipient],
) -> Result<(), Refusal> {
    expect_success(Stage::Connect, session.connect().await)?;
    let helo = envelope.helo.as_deref().unwrap_or(ANY_HELO);
    expect_success(Stage::Helo, session.command(&format!("EHLO {helo}")).await.0)?;
    let line = mail_command(session, envelope, recipients);
    expect_success(Stage::Mail, session.command(&line).await.0)?;
    for recipient in recipients {
        let (reply, closing_reply) =
            session.command(&format!("RCPT TO:<{}>", recipient.address)).await;
        recipient.rule = session.rule.take().or_else(|| session.discarding_rule.clone());
        if reply.is_error() {
            recipient.refuse(Stage::Rcpt, &reply);
        }
        let last_reply = closing_reply.unwrap_or(reply);
        if last_reply.closes() {
            return Err(Refusal { stage: Stage::Rcpt, reply: last_reply });
        }
    }
    expect_success(Stage::Predata, session.command("DATA").await.0)
}

/// Returns the `MAIL` command, with the parameters that are needed and that the session offers.
fn mail_command(
    session: &mut Session<'_>,
    envelope: &Envelope,
    recipients: &[Recipient],
) -> String {
    let mut line = format!("MAIL FROM:<{}>", envelope.sender);
    if let Some(size) = envelope.size
        && !session.dialogue().hides(Extension::Size)
    {
        line.push_str(&format!(" SIZE={size}"));
    }
    let is_ascii = line.is_ascii() && recipients.iter().all(|to| to.address.is_ascii());
    if !is_ascii && !session.dialogue().hides(Extension::SmtpUtf8) {
        line.push_str(" SMTPUTF8");
    }
    line
}

/// Turns an error reply into the refusal of a stage.
fn expect_success(stage: Stage, reply: Reply) -> Result<(), Refusal> {
    if reply.is_error() { Err(Refusal { stage, reply }) } else { Ok(()) }
}

/// Guesses the answers of other hosts and of policy services. By default, they have no objection.
struct GuessedCallouts(Arc<Guesses>);

#[async_trait]
impl Callouts for GuessedCallouts {
    async fn ask(&self, question: CalloutRequest<'_>) -> Answer {
        let subject = BuildHasherDefault::<DefaultHasher>::default().hash_one(question.address);
        let text = "the host was not asked offline";
        let all = [Answer::Yes, Answer::No(text.to_owned()), Answer::Later(text.to_owned())];
        self.0.choose(Unknown::Callout, subject as usize, &all).cloned().unwrap_or(Answer::Yes)
    }

    async fn ask_service(&self, service: &PolicyService, _: &str) -> ServiceAnswer {
        // The empty string is the default guess, and means that the service was not asked. The
        // others are the actions with which a policy service may answer.
        let all = ["", "REJECT guessed", "DEFER guessed", "OK", "HOLD", "DISCARD"];
        // The service's address in memory identifies the question, so each gets its own guess.
        let subject = std::ptr::from_ref(service).addr();
        match self.0.choose(Unknown::PolicyService, subject, &all) {
            None | Some(&"") => ServiceAnswer::NotAsked,
            Some(action) => ServiceAnswer::Action((*action).to_owned()),
        }
    }
}
