//! Steps outside transactions: banner, HELO, STARTTLS, AUTH.
//!
//! [`Dialogue`] runs the rules of each step. This file adds what needs I/O: the lookup of the
//! client's name, the TLS handshake, milters and password checks.
//!
//! AUTH may take several lines. [`Session::auth`] checks that it is allowed, and
//! [`Session::auth_step`] handles each response until the login is accepted or refused.

use std::{net::IpAddr, sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use ppsw_base::UnixMs;
use ppsw_filter::{Event, dovecot::Answer};
use ppsw_mail::{
    login_key,
    message::rfc5322_date,
    smtp::reply::{self, Reply},
};
use ppsw_policy::{
    Configuration, Extension, Service, Stage, Transaction,
    transaction::{Dialogue, Driver as _},
};
use ppsw_proto::control::refused_proxy::Refusal;
use tokio::time::sleep;

use super::{Session, State, names};
use crate::{
    auth::{
        Credentials, EXTERNAL, Exchange, Offers, Step,
        guessing::Guess,
        has_new_password,
        scram::{self, Challenged, ClientFirst},
    },
    client_certificate::Usage,
    client_name::verified_name,
    front_end::{
        FrontEnd,
        logins::{Login, Proof},
    },
    tls::Acceptor,
    wire::Lost,
};

/// Failed AUTH commands after which a session ends.
const AUTH_FAILURES_MAX: u32 = 3;

/// Delay before `535`, which slows down guessing.
const AUTH_FAILURE_DELAY: Duration = Duration::from_secs(2);

/// Room for the banner, or for the reply to EHLO with all extensions.
const GREETING_BYTES: usize = 320;

/// Formats a greeting with one allocation, where `to_string` would need five.
fn greeting_text(greeting: impl std::fmt::Display) -> String {
    use std::fmt::Write as _;

    let mut text = String::with_capacity(GREETING_BYTES);
    // Writing to a `String` cannot fail.
    let _ = write!(text, "{greeting}");
    text
}

impl Session {
    /// Begins the session: TLS if the port requires it, the rules for connections, and the banner.
    pub(super) async fn greet(&mut self) -> Result<State, Lost> {
        // The nodes share each rate limit, so quota for this client is requested ahead of need.
        self.prefetch_rates(&Transaction::default());
        self.look_up_client_name().await;
        // The tap shows the session to operators who are tracing it.
        if self.tap.is_on() {
            let text = format!("connected to {}", self.dialogue.connection.server);
            self.tap.note(names(&self.dialogue.connection), &text);
        }

        if self.dialogue.connection.service == Service::Submissions
            && self.dialogue.connection.tls.is_none()
        {
            let Some(acceptor) = self.acceptor() else {
                tracing::warn!(
                    name = self.dialogue.personality.name,
                    "no certificate for a listener with implicit TLS"
                );
                return Ok(State::Closed);
            };
            self.begin_tls(&acceptor).await?;
        }

        let banner_addition = match Dialogue::connect(self).await {
            Ok(addition) => addition,
            Err(reply) if reply.is_softened() => {
                return self.say(reply.closing(), State::Closed).await;
            }
            Err(reply) => return self.say(reply, State::Closed).await,
        };
        // A client that talks before the banner does not listen, like the "pump-and-dump" programs
        // of spammers.
        let is_plaintext = self.dialogue.connection.tls.is_none();
        let is_early = is_plaintext && self.wire.has_early_input();
        if is_early && self.wire.has_proxy_header() {
            return self.refuse_proxy_header().await;
        }
        if is_early && !self.tolerates_early_input().await {
            let text = "SMTP synchronization error: wait for the greeting";
            let reply = Reply::new(554, reply::PROTOCOL, text).closing();
            return self.protocol_error(reply, State::Closed).await;
        }

        self.send_banner(banner_addition.as_deref()).await
    }

    /// Turns away a balancer that has connected to the wrong port. Its client is not at fault, so the
    /// reply is temporary. The client must not be served either, because it has the balancer's address.
    async fn refuse_proxy_header(&mut self) -> Result<State, Lost> {
        let connection = &self.dialogue.connection;
        self.front.activity.proxies.note_refusal(
            connection.client.ip(),
            connection.server,
            Refusal::NoHeaderExpected,
            self.front.clock.instant(),
        );
        let reply = Reply::new(421, reply::POLICY_LATER, "This port takes no PROXY header");
        self.protocol_error(reply.closing(), State::Closed).await
    }

    /// Records the client's verified host name for the rules, or that the lookup has failed.
    async fn look_up_client_name(&mut self) {
        let front = self.front.clone();
        let client = self.dialogue.connection.client.ip();
        let name = verified_name(&*front.eval_context.dns, client).await;
        self.dialogue.connection.is_name_unavailable = name.is_err();
        self.dialogue.connection.client_name = name.unwrap_or(None);
    }

    /// Tells the milters of the connection, and sends the banner unless one of them refuses.
    async fn send_banner(&mut self, banner_addition: Option<&str>) -> Result<State, Lost> {
        // A health check would only disturb the milters. They can still join at MAIL.
        if !self.is_health_check {
            self.choose_milters(Stage::Connect).await;
        }
        // A milter's 554 replaces the banner but leaves the session open, because the server must
        // then wait for QUIT (RFC 5321 §3.1). If the reply is a closing one, `say` ignores `Ready`.
        if let Some(reply) = self.greet_milters(Event::Connect).await {
            return self.say(reply, State::Ready).await;
        }

        let mut banner = self.banner(self.front.clock.now());
        if let Some(addition) = banner_addition {
            banner = format!("{banner}\n{addition}");
        }
        self.has_sent_banner = true;
        self.say(Reply::plain(220, banner), State::Ready).await
    }

    /// Returns the banner, which names the machine and the personality.
    ///
    /// ```text
    /// ppsw-1.example (mx.example [192.0.2.1]:25) ESMTP ppswitch VERSION DATE (TAG)
    /// ```
    ///
    /// By the tag, a node that delivers mail recognises that it has reached its own cluster.
    fn banner(&self, now: UnixMs) -> String {
        let server = self.dialogue.connection.server;
        greeting_text(format_args!(
            "{} ({} [{}]:{}) ESMTP ppswitch {} {} {}",
            self.front.host_name,
            self.dialogue.personality.name,
            server.ip(),
            server.port(),
            env!("CARGO_PKG_VERSION"),
            rfc5322_date(now),
            self.front.cluster_tag
        ))
    }

    /// Handles HELO and EHLO, which also end a transaction (RFC 5321 §4.1.4).
    pub(super) async fn hello(&mut self, name: &str, is_esmtp: bool) -> Result<State, Lost> {
        let has_greeted = self.dialogue.connection.helo.is_some();
        if let Err(reply) = Dialogue::hello(self, name, is_esmtp).await {
            return self.say(reply, State::Ready).await;
        }
        // Only a refusal that closes the connection is returned here. As in Postfix, the client
        // gets any other refusal of a milter in reply to MAIL.
        if let Some(reply) = self.greet_milters(Event::Helo).await {
            return self.say(reply, State::Closed).await;
        }
        if has_greeted {
            self.end_greeting_of_milters().await;
        }
        self.prefetch_rates(&Transaction::default());

        let name = self.dialogue.connection.helo.as_deref().unwrap_or_default();
        let text = greeting_text(std::fmt::from_fn(|out| {
            write!(
                out,
                "{} Hello {name} [{}]",
                self.front.host_name,
                self.dialogue.connection.client.ip()
            )?;
            if is_esmtp { self.write_extensions(out) } else { Ok(()) }
        }));
        self.say(Reply::plain(250, text), State::Ready).await
    }

    /// Returns the acceptor for TLS with this client, if this personality has a certificate.
    fn acceptor(&self) -> Option<Acceptor> {
        let connection = &self.dialogue.connection;
        let client = connection.client.ip().to_canonical();
        let name = connection.client_name.as_deref();
        let policy = self.policy();
        let mut client_usage = None;
        if policy.asks_certificate(client, name) {
            client_usage = Some(Usage::new(policy.accepts_server_certificate(connection)));
        }
        self.front.certificates.acceptor(&self.dialogue.personality.name, client_usage)
    }

    /// Performs the handshake, and records its result for the rules.
    async fn begin_tls(&mut self, acceptor: &Acceptor) -> Result<(), Lost> {
        let negotiated = self.wire.start_tls(acceptor).await?;
        self.note(&format!("TLS: {}", negotiated.description));
        self.dialogue.connection.tls = Some(negotiated.description);
        self.dialogue.connection.certificate = negotiated.certificate;
        Ok(())
    }

    /// Handles STARTTLS (RFC 3207).
    pub(super) async fn starttls(&mut self, state: State) -> Result<State, Lost> {
        let acceptor = match self.dialogue.may_start_tls(state.in_transaction(), self.acceptor()) {
            Ok(acceptor) => acceptor,
            Err(refusal) => return self.refuse(refusal, state).await,
        };
        // An attacker on the path could append plaintext commands to STARTTLS, in the hope that we
        // execute them after the handshake as if they had come over TLS (CVE-2011-0411).
        if self.wire.has_buffered_input() {
            let text = "Nothing may follow STARTTLS before its reply";
            let reply = Reply::new(554, reply::PROTOCOL, text).closing();
            return self.protocol_error(reply, State::Closed).await;
        }
        match Dialogue::start_tls(self).await {
            Ok(reply) => self.say(reply, State::Ready).await?,
            Err(reply) => return self.say(reply, state).await,
        };

        self.begin_tls(&acceptor).await?;
        if self.dialogue.connection.helo.is_some() {
            self.end_greeting_of_milters().await;
        }
        // Nothing that the client has said in plaintext counts any more (RFC 3207 §4.2).
        self.dialogue.forget_plaintext();
        self.login = None;
        self.wire.set_revocation(None);
        Ok(State::Ready)
    }

    /// Handles AUTH (RFC 4954).
    pub(super) async fn auth(
        &mut self,
        mechanism: &str,
        initial: Option<&str>,
        state: State,
    ) -> Result<State, Lost> {
        if self.dialogue.hides(Extension::Auth) {
            let reply = Reply::new(502, reply::BAD_COMMAND, "AUTH is not available");
            return self.protocol_error(reply, state).await;
        }
        // A trusted client may name its user with EXTERNAL, which needs no password and no TLS.
        let is_trusted = self.dialogue.is_trusted(&self.policy());
        let uses_external = is_trusted && mechanism.eq_ignore_ascii_case(EXTERNAL);
        if !self.policy().takes_password(&self.dialogue.connection) && !uses_external {
            let text = "Authentication needs TLS: use STARTTLS first";
            return self.protocol_error(Reply::new(538, reply::NEEDS_TLS, text), state).await;
        }
        if self.dialogue.connection.helo.is_none() {
            return self.out_of_sequence("Say EHLO first", state).await;
        }
        if state.in_transaction() {
            return self.out_of_sequence("AUTH is not allowed in a transaction", state).await;
        }

        let client = self.dialogue.connection.client.ip();
        let now = self.front.clock.instant();
        // A trusted client speaks for many users, some of whom mistype their passwords.
        if !is_trusted && self.front.activity.guessing.is_blocked(client, now) {
            metrics::counter!("ppsw_smtp_auth_blocked_total").increment(1);
            let text = "Too many failed authentications from your address, try again later";
            return self.say(Reply::new(454, reply::POLICY_LATER, text), state).await;
        }
        if self.dialogue.connection.authenticated.is_some() {
            return self.out_of_sequence("Already authenticated", state).await;
        }
        if let Err(reply) = Dialogue::auth(self).await {
            return self.say(reply, State::Ready).await;
        }

        let offers = Offers { external: is_trusted, scram: self.policy().takes_scram() };
        self.auth_step(Exchange::begin(mechanism, initial, offers)).await
    }

    /// Acts on the next step of an AUTH exchange: sends a challenge, or accepts or refuses the
    /// login.
    pub(super) async fn auth_step(&mut self, step: Step) -> Result<State, Lost> {
        self.verb = "AUTH";
        match step.with_canonical_login(&self.policy()) {
            Step::Challenge(exchange, reply) => self.say(reply, State::Auth(exchange)).await,
            Step::Failed(reply) => self.protocol_error(reply, State::Ready).await,
            Step::Credentials(credentials) => self.check_credentials(credentials).await,
            Step::Trusted(user) => self.finish_external(user).await,
            Step::Scram(first) => self.send_scram_challenge(first).await,
            Step::Proved(challenged, is_proof_valid) => {
                self.finish_scram(*challenged, is_proof_valid).await
            }
        }
    }

    /// Logs in the user whom a trusted client has named, unless that user is barred.
    async fn finish_external(&mut self, user: String) -> Result<State, Lost> {
        if (self.front.is_locked)(&user) || self.policy().is_shut_out(&user) {
            return self.refuse_login(EXTERNAL, &user, None).await;
        }
        self.accept_login(EXTERNAL, user, Proof::Elsewhere).await
    }

    /// Answers the first message of SCRAM.
    ///
    /// An unknown user gets a decoy challenge, and fails only at the proof. The reply therefore
    /// does not reveal which users exist.
    async fn send_scram_challenge(&mut self, first: ClientFirst) -> Result<State, Lost> {
        if self.policy().is_login_unknown(&first.user) {
            return self.defer_login().await;
        }
        let login = self.policy().login_for(&first.user);
        let user = login.as_ref().unwrap_or(&first.user);
        let hash = self.policy().password_hash(user).map(str::to_owned);
        let decoy = self.policy().scram_decoy(&first.user);
        let Some((challenged, text)) = first.challenge(hash, &decoy) else {
            // The system could not supply random bytes for the nonce.
            let reply = Reply::new(454, reply::POLICY_LATER, "Temporary failure");
            return self.say(reply, State::Ready).await;
        };
        let reply = Reply::plain(334, STANDARD.encode(text));
        self.say(reply, State::Auth(Exchange::ScramProof(Box::new(challenged)))).await
    }

    /// Accepts or refuses the login at the end of a SCRAM exchange.
    async fn finish_scram(
        &mut self,
        challenged: Challenged,
        is_proof_valid: bool,
    ) -> Result<State, Lost> {
        let Challenged { user, hash, .. } = challenged;
        let user = self.policy().login_for(&user).unwrap_or(user);
        // The password may have been changed during the exchange.
        let is_hash_current = self.policy().password_hash(&user) == hash.as_deref();
        if is_proof_valid && is_hash_current && !(self.front.is_locked)(&user) {
            return self.accept_login(scram::NAME, user, hash.into()).await;
        }
        // A proof fits only the hash of its challenge, so the client has to begin again.
        let (policy, client) = (self.policy(), self.dialogue.connection.client.ip());
        if Box::pin(has_new_password(&self.front, &policy, &user, client)).await {
            self.front.activity.guessing.failed(client, None, self.front.clock.instant());
            return self.defer_login().await;
        }
        self.refuse_login(scram::NAME, &user, None).await
    }

    /// Logs the user in, and tells the client.
    pub(super) async fn accept_login(
        &mut self,
        mechanism: &'static str,
        user: String,
        proof: Proof,
    ) -> Result<State, Lost> {
        if let Proof::Application(password) = &proof {
            self.front.activity.password_uses.note(password.id(), self.front.clock.now());
            self.dialogue.connection.application_password = Some(Arc::clone(password));
        }
        // A person may have several logins. Rate limits count under the primary one, which is the
        // first synonym. A login with its own hash in `users/passwd` counts under its own name.
        let synonym = match proof {
            Proof::Password(_) => None,
            _ if self.dialogue.connection.application().is_some() => None,
            _ => self.policy().synonyms(&user).into_iter().next(),
        };
        let primary = login_key(synonym.as_ref().unwrap_or(&user));
        self.dialogue.connection.primary_login =
            if primary == user { None } else { Some(primary.into()) };

        // The login is registered with its proof, so that the session can be ended if the user is
        // locked or the password changes.
        let (login, revoked) = Login::new(&self.front, user.clone(), proof);
        self.login = Some(login);
        self.wire.set_revocation(Some(revoked));
        self.dialogue.connection.authenticated = Some(user);
        self.dialogue.connection.mechanism = Some(mechanism);
        self.prefetch_rates(&Transaction::default());
        let reply = Reply::new(235, reply::AUTH_OK, "Authentication succeeded");
        self.say(reply, State::Ready).await
    }

    /// Accepts or refuses a login with a password.
    async fn check_credentials(&mut self, credentials: Credentials) -> Result<State, Lost> {
        let mechanism = credentials.mechanism;
        let user = credentials.user.clone();
        let guess = credentials.as_guess(&self.front);
        let connection = &self.dialogue.connection;
        let (client, server) = (connection.client.ip(), connection.server.ip());
        let front = &*self.front;

        // Boxed, so that the future of every session does not grow.
        let checking = Box::pin(async move {
            let policy = front.rules.current();
            let first =
                prove(front, Arc::clone(&policy), credentials.clone(), client, server).await;
            let name = &credentials.user;
            if matches!(first, Proving::Wrong)
                && has_new_password(front, &policy, name, client).await
            {
                return prove(front, front.rules.current(), credentials, client, server).await;
            }
            first
        });
        match checking.await {
            Proving::Right(name, proof) => self.accept_login(mechanism, name, proof).await,
            Proving::Wrong => self.refuse_login(mechanism, &user, Some(guess)).await,
            Proving::Unavailable => self.defer_login().await,
        }
    }

    /// Says that a password cannot be checked. An outage must not look like a wrong password: after
    /// a 535, mail programs forget the stored password, and servers bounce their mail.
    async fn defer_login(&mut self) -> Result<State, Lost> {
        let text = "Passwords cannot be checked now, try again later";
        self.say(Reply::new(454, reply::POLICY_LATER, text), State::Ready).await
    }

    /// Refuses a login. The reply is the same for a wrong password and for a locked user.
    ///
    /// `guess` is a fingerprint of the name and password. With it, a device that keeps trying an
    /// outdated password counts only once towards blocking its address. It is `None` for SCRAM and
    /// EXTERNAL, where we see no password.
    async fn refuse_login(
        &mut self,
        mechanism: &'static str,
        user: &str,
        guess: Option<Guess>,
    ) -> Result<State, Lost> {
        self.front.events.authentication_failed(&self.peer(), mechanism, user);
        metrics::counter!("ppsw_smtp_auth_failures_total").increment(1);
        self.auth_failures += 1;
        let client = self.dialogue.connection.client.ip();
        let now = self.front.clock.instant();
        self.front.activity.guessing.failed(client, guess, now);

        self.wire.flush().await?;
        sleep(AUTH_FAILURE_DELAY).await;
        let reply = if self.auth_failures < AUTH_FAILURES_MAX {
            Reply::new(535, reply::BAD_CREDENTIALS, "Wrong user name or password")
        } else {
            Reply::new(421, reply::POLICY_LATER, "Too many failed authentications").closing()
        };
        self.say(reply, State::Ready).await
    }
}

/// The result of checking a password.
enum Proving {
    /// The user is logged in under this name.
    Right(String, Proof),
    Wrong,
    Unavailable,
}

/// Checks a password, first as an application password and then as the user's main one.
async fn prove(
    front: &FrontEnd,
    policy: Arc<Configuration>,
    mut credentials: Credentials,
    client: IpAddr,
    server: IpAddr,
) -> Proving {
    // The user may have typed another name of their account than the one in `users/passwd`.
    if let Some(login) = policy.login_for(&credentials.user)
        && !credentials.is_key_of_application(&policy)
    {
        credentials.user = login;
    }

    if let Some((account, password)) = credentials.as_application(front, &policy).await
        && password.validity.allows_client(client, front.clock.now().0)
    {
        return Proving::Right(account, Proof::Application(Arc::new(password)));
    }

    match credentials.verify(front, Arc::clone(&policy), "smtp", (client, Some(server))).await {
        Answer::Right(user) => {
            let hash = policy.password_hash(&user).map(str::to_owned);
            Proving::Right(user, hash.into())
        }
        Answer::Wrong => Proving::Wrong,
        Answer::Unavailable | Answer::UnavailableForUser => Proving::Unavailable,
    }
}
