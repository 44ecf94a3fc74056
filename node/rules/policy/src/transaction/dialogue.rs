//! The commands outside transactions, and the limits of a session.
//!
//! The SMTP server and the offline simulator share this logic. Each is a [`Driver`], which owns the
//! [`Dialogue`] and runs the policy's rules. Functions that need the policy therefore take the
//! driver in place of `self`. The two codes passed to `refusal` are the defaults for a permanent
//! and a temporary refusal.

use ppsw_mail::smtp::{
    command::{self, Command},
    reply::{self, Reply},
};

use super::{Driver, Refusal};
use crate::{Configuration, Connection, Extension, Personality, Stage, Transaction};

/// Protocol errors (5xx for syntax or sequence) after which a session ends. Honest clients make
/// none.
const SESSION_ERRORS_MAX: u32 = 20;

/// Commands in a row that neither begin nor advance a message (NOOP, RSET, HELO, VRFY …).
const SESSION_IDLE_COMMANDS_MAX: u32 = 100;

/// Refused recipients after which a session ends: enough for a list with some dead members, but not
/// for a dictionary attack.
const SESSION_REFUSED_RECIPIENTS_MAX: u32 = 200;

/// The maximum number of messages in a session, so that no client keeps its connection for ever. A
/// busy relay sends far fewer over one connection.
pub const SESSION_MESSAGES_MAX: u32 = 100_000;

/// The state of a session that outlasts its transactions.
#[derive(Debug)]
pub struct Dialogue {
    pub connection: Connection,
    /// The server's behaviour towards this client. It does not change during a transaction.
    pub personality: Personality,
    /// The client is one of our hosts (`smtp_reserve_hosts`).
    pub is_relay_host: bool,
    /// The rules have shown that the client is one of the site's own.
    pub(super) is_own_by_rules: bool,
    /// The greeting that is in force has a name that strangers may not use.
    pub(super) has_invalid_helo: bool,
    /// The current command is a greeting with such a name. The rules may still refuse it.
    pub(super) is_at_invalid_helo: bool,
    /// The addresses of client and server, as each envelope contains them.
    pub(super) ends: [String; 2],
    pub(super) refused_recipients: u32,
    pub(super) messages: u32,
    protocol_errors: u32,
    /// The number of commands since one last began or advanced a message.
    idle_commands: u32,
}

impl Dialogue {
    /// Begins a dialogue. Call [`Self::look_up_ends`] next, to give it its personality.
    pub fn new(connection: Connection) -> Self {
        Self {
            ends: [connection.client, connection.server].map(|end| end.to_string()),
            connection,
            personality: Personality::default(),
            is_relay_host: false,
            is_own_by_rules: false,
            has_invalid_helo: false,
            is_at_invalid_helo: false,
            refused_recipients: 0,
            messages: 0,
            protocol_errors: 0,
            idle_commands: 0,
        }
    }

    /// Sets `personality` and `is_relay_host` from the addresses at both ends of the connection.
    pub fn look_up_ends(driver: &mut impl Driver) {
        let policy = driver.policy();
        let dialogue = driver.dialogue();
        dialogue.personality = policy.personality_of(dialogue.connection.ends());
        dialogue.is_relay_host =
            policy.is_reserve_host(dialogue.connection.client.ip().to_canonical());
    }

    /// Decides about the connection. Returns the text that the rules add to the banner.
    pub async fn connect(driver: &mut impl Driver) -> Result<Option<String>, Reply> {
        let decision = driver.check(Stage::Connect, &Transaction::default()).await;
        let refusal = decision.refusal(554, 421).map(Reply::closing);
        report_refusal(driver, Stage::Connect, refusal)?;
        Ok(decision.banner)
    }

    /// Counts and parses a command line, whose verb is given.
    pub async fn parse<'a>(
        driver: &mut impl Driver,
        verb: &str,
        line: &'a [u8],
    ) -> Result<Command<'a>, Refusal> {
        let dialogue = driver.dialogue();
        dialogue.is_at_invalid_helo = false;
        dialogue.idle_commands += 1;
        if dialogue.idle_commands > SESSION_IDLE_COMMANDS_MAX {
            return Err(Refusal::Policy(closing("Too many commands without a message")));
        }
        // A content filter passes XFORWARD on. Its values are ignored, because the node knows them.
        if dialogue.personality.is_reinjection && is_xforward(line) {
            return Ok(Command::Xforward);
        }

        // Decide whether an address may lack its angle brackets, and whether one without a domain
        // gets `qualify_domain`.
        let allows_bare_addresses =
            dialogue.personality.takes_bare_addresses(dialogue.is_relay_host);
        let is_ours = dialogue.is_relay_host || dialogue.connection.authenticated.is_some();
        let adds_default_domain = match verb {
            "MAIL" => is_ours || dialogue.personality.qualify.senders,
            "RCPT" => is_ours || dialogue.personality.qualify.recipients,
            _ => false,
        };
        let policy = if adds_default_domain { Some(driver.policy()) } else { None };
        let domain = policy.as_ref().map(|policy| policy.options().qualify_domain.as_str());

        // If normal parsing fails, try the malformed forms that some clients are allowed to send.
        let error = match command::parse_qualifying(line, allows_bare_addresses, domain) {
            Ok(command) => return Ok(command),
            Err(error) => error,
        };
        // Boxed, so that the future of every command does not grow.
        let command = Box::pin(Self::parse_leniently(driver, line, domain)).await;
        command.ok_or_else(|| Refusal::Protocol(error.reply()))
    }

    /// Decides about HELO or EHLO. Either way, the transaction ends (RFC 5321 §4.1.4).
    pub async fn hello(driver: &mut impl Driver, name: &str, is_esmtp: bool) -> Result<(), Reply> {
        Self::look_up_ends(driver);
        let is_invalid = driver.dialogue().is_at_invalid_helo;
        let name = if is_invalid { command::defused_name(name) } else { name.to_owned() };

        // The rules must see the new greeting. If they refuse it, the former one is restored.
        let connection = &mut driver.dialogue().connection;
        connection.forget_message();
        let former_name = connection.helo.replace(name);
        let was_esmtp = std::mem::replace(&mut connection.is_esmtp, is_esmtp);
        let decision = driver.check(Stage::Helo, &Transaction::default()).await;
        report_refusal(driver, Stage::Helo, decision.refusal(550, 450)).inspect_err(|_| {
            let connection = &mut driver.dialogue().connection;
            connection.helo = former_name;
            connection.is_esmtp = was_esmtp;
        })?;
        driver.dialogue().has_invalid_helo = is_invalid;
        Ok(())
    }

    /// Checks that STARTTLS is possible now (RFC 3207), and returns the driver's `acceptor`.
    pub fn may_start_tls<T>(
        &self,
        in_transaction: bool,
        acceptor: Option<T>,
    ) -> Result<T, Refusal> {
        if self.connection.tls.is_some() {
            return Err(Refusal::out_of_sequence("TLS is already in use"));
        }
        if in_transaction {
            return Err(Refusal::out_of_sequence("STARTTLS is not allowed in a transaction"));
        }
        acceptor.filter(|_| !self.hides(Extension::StartTls)).ok_or_else(|| {
            let text = "TLS is not available on this address";
            Refusal::Protocol(Reply::new(502, reply::BAD_COMMAND, text))
        })
    }

    /// Decides about STARTTLS. [`Self::forget_plaintext`] must follow the handshake.
    pub async fn start_tls(driver: &mut impl Driver) -> Result<Reply, Reply> {
        let decision = driver.check(Stage::Starttls, &Transaction::default()).await;
        report_refusal(driver, Stage::Starttls, decision.refusal(554, 454))?;
        Ok(Reply::new(220, reply::OK, "Ready to start TLS"))
    }

    /// Forgets all that came before TLS, because somebody may have changed it (RFC 3207 §4.2).
    pub fn forget_plaintext(&mut self) {
        self.connection.helo = None;
        self.connection.authenticated = None;
        self.connection.primary_login = None;
        self.connection.application_password = None;
        self.connection.mechanism = None;
        self.connection.forget_message();
    }

    /// Decides whether the client may authenticate.
    pub async fn auth(driver: &mut impl Driver) -> Result<(), Reply> {
        let decision = driver.check(Stage::Auth, &Transaction::default()).await;
        report_refusal(driver, Stage::Auth, decision.refusal(535, 454))
    }

    /// Answers RSET.
    pub fn reset(&mut self) -> Reply {
        self.connection.forget_message();
        Reply::new(250, reply::OK, "Reset")
    }

    /// Answers VRFY, HELP or NOOP.
    pub fn inform(command: &Command<'_>) -> Reply {
        let (code, text) = match command {
            // RFC 5321 §7.3: a site that does not verify addresses answers 252.
            Command::Vrfy => (252, "Cannot verify, but will take a message and attempt delivery"),
            Command::Help => (
                214,
                "Commands: AUTH BDAT DATA EHLO HELO HELP MAIL NOOP QUIT RCPT RSET STARTTLS VRFY\n\
                 For further help, write to postmaster",
            ),
            _ => (250, "OK"),
        };
        Reply::new(code, reply::OK, text)
    }

    /// Counts a protocol error. After too many, returns a second reply, which ends the session.
    pub fn count_error(&mut self) -> Option<Reply> {
        self.protocol_errors += 1;
        if self.protocol_errors > SESSION_ERRORS_MAX {
            Some(closing("Too many errors"))
        } else {
            None
        }
    }

    /// After too many refused recipients, returns a second reply, which ends the session.
    pub fn too_many_refusals(&self) -> Option<Reply> {
        let is_over = self.refused_recipients > SESSION_REFUSED_RECIPIENTS_MAX;
        if is_over { Some(closing("Too many unacceptable recipients")) } else { None }
    }

    /// Notes that a command has begun or advanced a message.
    pub fn note_progress(&mut self) {
        self.idle_commands = 0;
    }

    /// Counts a message whose content has ended.
    pub fn count_message(&mut self) {
        self.messages += 1;
        self.note_progress();
    }

    /// Whether the policy hides an extension from this client, which then must not use it.
    pub fn hides(&self, extension: Extension) -> bool {
        self.personality.hidden.contains(extension)
    }

    /// Whether the client may demand TLS for the rest of the way (RFC 8689 §2). It must protect
    /// this connection, too.
    pub fn offers_requiretls(&self) -> bool {
        self.connection.tls.is_some() && !self.hides(Extension::RequireTls)
    }

    /// Whether the client may ask for a reply to the message for each recipient.
    pub fn offers_prdr(&self, policy: &Configuration) -> bool {
        policy.knows_settings(&self.personality.acl) && !self.hides(Extension::Prdr)
    }

    /// Whether the client may name the user for whom it submits (`mua` in `addrparams`).
    pub fn is_trusted(&self, policy: &Configuration) -> bool {
        policy.has_flag(self.connection.client.ip(), "mua")
    }
}

fn is_xforward(line: &[u8]) -> bool {
    const VERB: &[u8] = b"XFORWARD ";
    line.get(..VERB.len()).is_some_and(|start| start.eq_ignore_ascii_case(VERB))
}

/// Reports a refusal to the driver, if there is one, and returns it as the error.
fn report_refusal(driver: &impl Driver, stage: Stage, refusal: Option<Reply>) -> Result<(), Reply> {
    let Some(reply) = refusal else { return Ok(()) };
    driver.rejected(stage, None, None, &reply);
    Err(reply)
}

/// Returns the reply that ends a session at one of its limits.
pub(super) fn closing(text: &'static str) -> Reply {
    Reply::new(421, reply::POLICY_LATER, text).closing()
}
