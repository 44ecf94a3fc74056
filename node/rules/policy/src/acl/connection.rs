//! The facts about a client and its message that rules can use.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
};

use ppsw_base::MessageId;
use ppsw_mail::message::Authors;

use super::{
    access::pending::Pending, check::Checks, guess::Guesses, settings::Settings,
    tolerance::Strictness, variables::Variables,
};
pub use crate::language::endpoints::Service;
use crate::{
    accounts::ApplicationPassword, language::endpoints::Endpoints, rewrite::Rewriting,
    tables::Awaited,
};

/// Addresses that stand for unknown clients in simulations. Most are documentation addresses (RFC
/// 5737, RFC 3849), but lists of bad networks contain those, so one is not.
pub(crate) const STRANGERS: [IpAddr; 4] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 77)),
    IpAddr::V4(Ipv4Addr::new(203, 0, 113, 77)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x77)),
    IpAddr::V4(Ipv4Addr::new(9, 9, 9, 9)),
];

/// Returns an address that no single site shares with one of [`STRANGERS`]. A site may own the network
/// of a stranger, so rules are open to everybody only if they admit both.
pub(crate) fn address_outside_network_of(stranger: IpAddr) -> IpAddr {
    // Flip the 9th bit of an IPv4 address or the 17th of an IPv6 address, counted from the left.
    match stranger {
        IpAddr::V4(address) => Ipv4Addr::from_bits(address.to_bits() ^ (1 << 23)).into(),
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() ^ (1 << 111)).into(),
    }
}

/// The kind of message that a user sends in another author's name. No such message is signed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PassedOn {
    /// A colleague's request for a meeting.
    Invitation,
    /// Another message of a colleague. It would pass for their own, so its subject names the user.
    ColleaguesMessage,
    /// Anything else. Both kinds of messages get the marks of outside mail.
    Message,
}

/// The effect of `control="dkim on"` and `control="dkim off"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DkimSwitch {
    Off,
    /// Applies to users and relay hosts.
    On,
    /// The rule identifies the client by its address or certificate, and so makes it a relay host.
    OnForNamedClient,
}

/// Facts and variables of one connection. Rules may set variables.
#[derive(Clone, Debug, PartialEq)]
pub struct Connection {
    pub client: SocketAddr,
    pub server: SocketAddr,
    pub service: Service,
    /// The listener is the one that the node's own programs use (`local_smtp`).
    pub is_at_local_smtp: bool,
    /// Verified reverse name of the client.
    pub client_name: Option<String>,
    /// The DNS has failed, so the client may have a name although none is known.
    pub is_name_unavailable: bool,
    /// Variables or settings come from rules that might not have run if the client's name were
    /// known. `evaluate/client_name.rs` explains how rules run without that name.
    pub has_speculative_state: bool,
    /// A rule has run without the client's host name only because the client may still log in. If
    /// it has not done so by `MAIL`, that command is deferred.
    pub must_still_authenticate: bool,
    pub helo: Option<String>,
    /// The client has greeted with `EHLO`.
    pub is_esmtp: bool,
    /// The client is an application that submits by HTTP, for which the node gives the commands.
    pub is_http: bool,
    /// The name with which the client has logged in.
    pub authenticated: Option<String>,
    /// The usual login of that user, if it is another one. Rates count under this name.
    pub primary_login: Option<Box<str>>,
    /// The application password that the user has logged in with, whose limits apply.
    pub application_password: Option<Arc<ApplicationPassword>>,
    /// The SASL mechanism with which the client has authenticated.
    pub mechanism: Option<&'static str>,
    /// TLS version and cipher.
    pub tls: Option<String>,
    /// The certificate that the client sent, valid or not.
    pub certificate: Option<ClientCertificate>,
    /// The assumptions about unknown facts. Only an offline evaluation has them.
    pub guesses: Option<Arc<Guesses>>,
    /// The variables that `warn` rules might have set differently if the client's host name were
    /// known.
    pub variables_without_name: Vec<Box<str>>,
    /// Variables that rules have set.
    pub variables: Variables,
    /// Length of the queue when a rule first asked for it. It is read once for each connection.
    pub queue_length: Option<u64>,
    /// The client has turned out to be a relay host for the current message. The next one may have
    /// another sender, or meet another policy.
    pub is_relay_host: bool,
    /// The client was a relay host for an earlier message. This grants no trust.
    pub was_relay_host: bool,
    /// Whether a rule has switched DKIM signing on or off for the current message.
    pub dkim_signing: Option<DkimSwitch>,
    /// Set if `on-behalf` has allowed another author for the current message.
    pub passes_on: Option<PassedOn>,
    /// Set by `control="external"`, for the current message.
    pub is_external: bool,
    /// The client is no relay host, but has turned out to send the site's own mail. The relay guard
    /// therefore leaves the current message alone.
    pub is_vouched_for: bool,
    /// The notes of the relay guard on the recipients of the current message.
    pub judged: Vec<ppsw_base::JudgedRecipient>,
    /// The session is one with which the check asks what the policy would do without the guard.
    pub skips_guard: bool,
    /// Set if the last verification of an address has failed temporarily.
    pub unverified: Option<Unverified>,
    /// The actions that `check` rules have left for later stages.
    pub pending_actions: Pending,
    /// The tolerances that rules have withdrawn from this connection.
    pub strictness: Strictness,
}

/// Variables with this prefix belong to a message, as in Exim.
pub(super) const MESSAGE_VARIABLE: &str = "acl_m";

/// An address that cannot be verified at the moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unverified {
    Sender,
    Recipient,
}

impl Connection {
    /// Returns the application that has logged in, if the client is one.
    #[must_use]
    pub fn application(&self) -> Option<&crate::accounts::Application> {
        self.application_password.as_ref()?.application.as_ref()
    }

    /// Creates a connection of which only the addresses are known.
    pub fn new(client: SocketAddr, server: SocketAddr, service: Service) -> Self {
        Self {
            client,
            server,
            service,
            is_at_local_smtp: false,
            client_name: None,
            is_name_unavailable: false,
            has_speculative_state: false,
            must_still_authenticate: false,
            helo: None,
            is_esmtp: false,
            is_http: false,
            authenticated: None,
            primary_login: None,
            application_password: None,
            mechanism: None,
            tls: None,
            certificate: None,
            guesses: None,
            variables_without_name: Vec::new(),
            variables: Variables::default(),
            queue_length: None,
            is_relay_host: false,
            was_relay_host: false,
            dkim_signing: None,
            passes_on: None,
            is_external: false,
            is_vouched_for: false,
            judged: Vec::new(),
            skips_guard: false,
            unverified: None,
            pending_actions: Pending::default(),
            strictness: Strictness::default(),
        }
    }

    /// Returns the facts of this connection, without anything that rules have set or concluded.
    pub(crate) fn without_effects_of_rules(&self) -> Self {
        Self {
            has_speculative_state: false,
            must_still_authenticate: false,
            variables_without_name: Vec::new(),
            variables: Variables::default(),
            is_relay_host: false,
            was_relay_host: false,
            dkim_signing: None,
            passes_on: None,
            is_external: false,
            unverified: None,
            pending_actions: Pending::default(),
            strictness: Strictness::default(),
            ..self.clone()
        }
    }

    /// Whether the client may have a name that is not known.
    pub(crate) const fn lacks_client_name(&self) -> bool {
        self.is_name_unavailable && self.client_name.is_none()
    }

    /// Returns the facts that select the personality.
    #[must_use]
    pub fn ends(&self) -> Endpoints {
        let Self { client, server, service, is_at_local_smtp, .. } = *self;
        Endpoints { client: client.ip(), server, service, is_at_local_smtp }
    }

    /// Removes the variables and controls of the current message.
    pub fn forget_message(&mut self) {
        self.was_relay_host |= std::mem::take(&mut self.is_relay_host);
        self.dkim_signing = None;
        self.passes_on = None;
        self.is_external = false;
        self.is_vouched_for = false;
        self.judged.clear();
        self.pending_actions.forget_message();
        self.variables.remove_with_prefix(MESSAGE_VARIABLE);
    }

    /// Returns the client's certificate if it was verified.
    pub fn verified_certificate(&self) -> Option<&ClientCertificate> {
        self.certificate.as_ref().filter(|certificate| certificate.verification_error.is_none())
    }
}

/// The certificate of a client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientCertificate {
    /// Its subject, written as in RFC 4514: `CN=relay.example,O=Example,C=GB`.
    pub subject: String,
    /// The DNS names in the certificate. If there are none, its common name.
    pub names: Vec<String>,
    /// The reason why verification failed: an unknown CA, an expired certificate, or a wrong key.
    pub verification_error: Option<String>,
}

/// Facts about the current message.
#[derive(Clone, Debug, Default)]
pub struct Transaction {
    /// Reverse-path; empty for `<>`.
    pub sender: String,
    /// The recipient that is being checked (`rcpt` only).
    pub recipient: Option<String>,
    /// The client gave the sender, or the latest recipient, without a domain.
    pub sender_was_bare: bool,
    pub recipient_was_bare: bool,
    /// The recipient that was accepted last.
    pub last_recipient: Option<String>,
    pub recipients_accepted: usize,
    pub size_declared: Option<u64>,
    /// The id and the real size of the message (`data` only).
    pub id: Option<MessageId>,
    pub size: Option<u64>,
    /// Personal settings that all recipients share (`data` only).
    pub settings: Settings,
    /// The authors in the header, after rewriting and fix-ups (`data` only).
    pub authors: Authors,
    /// The `Sender` fields that the client has written, after rewriting (`data` only).
    pub agents: Authors,
    /// The same for the newest `Resent-From` field.
    pub resenders: Authors,
    /// The addresses in `From` that rewriting has changed (`data` only).
    pub rewritten_authors: Vec<Rewriting>,
    /// The domain that `control="submission"` gives users whose names have none (`data` only).
    pub user_domain: Option<String>,
    /// Checks of the content (`data` only).
    pub content_checks: Option<Arc<dyn Checks>>,
    /// The table for lack of which the envelope or the header could not be rewritten (`data` only).
    pub awaited_table: Option<Awaited>,
    /// Set if the rules may run several times for this command.
    pub earlier_acl_runs: Option<Arc<super::repeated::EarlierRuns>>,
}
