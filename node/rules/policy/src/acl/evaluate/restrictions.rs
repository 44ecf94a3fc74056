//! Evaluates the built-in restrictions, with the replies that Postfix gives by default.
//!
//! A restriction is a named check from Postfix, such as `reject_unknown_sender_domain`. The
//! functions here return `None` if it makes no decision, so that the evaluation continues.

use ppsw_mail::AddrSpec;

use super::{Evaluation, Truth, waiver::is_strict};
use crate::{
    acl::{
        access::{
            action::Refusal,
            restriction::{
                DnsListKey, EnvelopeRole, Restriction, dns_list, is_fqdn, is_valid_helo,
            },
            source::Key,
        },
        decision::{Stage, Verdict},
        dns_list::{DnsList, Subject},
        rule::Rule,
    },
    dns::DnsError,
    language::{list::domain_literal, template::Placeholder},
};

/// The answer of the DNS about a name that should receive mail.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DnsPresence {
    Found,
    /// The domain declares that it accepts no mail (RFC 7505).
    NullMx,
    Missing,
    /// The lookup has failed temporarily.
    Unknown,
}

impl Evaluation<'_> {
    /// Applies a restriction. It does nothing in a stage that lacks the fact that it examines.
    ///
    /// `argument` is the DNS list for a restriction that takes one. `about` is the part of the
    /// session that the reply names if the restriction has no subject of its own.
    pub(super) async fn apply_restriction(
        &mut self,
        rule: &Rule,
        restriction: Restriction,
        argument: &str,
        about: Key,
    ) -> Option<Verdict> {
        let refusal = match restriction {
            Restriction::Permit => return Some(Verdict::Accept),
            Restriction::PermitAuthenticated => {
                let is_authenticated = self.connection.authenticated.is_some();
                return if is_authenticated { Some(Verdict::Accept) } else { None };
            }
            Restriction::DeferIfPermit => {
                let refusal =
                    self.postfix_refusal(about, 450, "4.7.0", "defer_if_permit requested");
                return self.defer_if_permit(refusal);
            }
            Restriction::DeferIfReject => {
                let refusal =
                    self.postfix_refusal(about, 450, "4.7.0", "defer_if_reject requested");
                return self.defer_if_reject(refusal);
            }
            Restriction::Reject => self.postfix_refusal(about, 554, "5.7.1", "Access denied"),
            Restriction::Defer => self.postfix_refusal(about, 450, "4.3.2", "Try again later"),
            Restriction::Plaintext if self.connection.tls.is_some() => return None,
            Restriction::Plaintext => {
                self.postfix_refusal(about, 450, "4.7.1", "Session encryption is required")
            }
            Restriction::MultiRecipientBounce => self.multi_recipient_bounce_refusal(about)?,
            Restriction::InvalidHelo | Restriction::NonFqdnHelo => {
                self.helo_syntax_refusal(restriction)?
            }
            Restriction::NonFqdn(role) => self.unqualified_refusal(role)?,
            // A simulation asks whom the rules admit if the DNS has no objection.
            _ if self.context.is_simulation => return None,
            Restriction::UnknownClient | Restriction::UnknownReverseClient => {
                return self.reject_unknown_client(rule, restriction).await;
            }
            Restriction::UnknownHelo => match self.helo_syntax_refusal(restriction) {
                Some(refusal) => refusal,
                None => return self.reject_unknown_helo(rule).await,
            },
            Restriction::Listed(fact) => Box::pin(self.dns_list_refusal(fact, argument)).await?,
            Restriction::UnknownDomain(role) => {
                return self.reject_unknown_domain(rule, role).await;
            }
        };
        self.reject(rule, refusal.with(rule.codes))
    }

    /// Builds a refusal in the wording of Postfix. `about` is the part of the session it names.
    fn postfix_refusal(&self, about: Key, reply: u16, status: &str, text: &str) -> Refusal {
        Refusal::new(reply, status, self.postfix_rejection_text(about, text))
    }

    /// Returns a refusal if a bounce has several recipients, counting the one being decided.
    fn multi_recipient_bounce_refusal(&self, about: Key) -> Option<Refusal> {
        let mut recipient_count = self.transaction.recipients_accepted;
        if self.stage == Stage::Rcpt {
            recipient_count += 1;
        }
        if recipient_count < 2 || self.envelope_address(EnvelopeRole::Sender) != Some("") {
            return None;
        }
        Some(self.postfix_refusal(about, 550, "5.5.3", "Multi-recipient bounce"))
    }

    /// Returns the refusal if a DNS list has an entry for a fact.
    async fn dns_list_refusal(&mut self, fact: DnsListKey, list: &str) -> Option<Refusal> {
        let (zone, filter) = dns_list(list)?;
        let list =
            DnsList { zone: zone.into(), subject: dns_list_subject(fact), filter, weight: 1 };
        if self.dns_lists(&[list], 1).await != Truth::Yes {
            return None;
        }
        // The name of the zone may contain the key of a subscription, so only the log gets it.
        self.log(&format!("listed at {zone}"));
        let about = match fact {
            DnsListKey::Address | DnsListKey::Name | DnsListKey::ReverseName => Key::Client,
            DnsListKey::Helo => Key::Helo,
            DnsListKey::Domain(role) => Key::Address(role),
        };
        Some(self.postfix_refusal(about, 554, "5.7.1", "Blocked by a DNS list"))
    }

    /// Returns a refusal if the HELO name lacks the syntax that the restriction demands.
    fn helo_syntax_refusal(&self, restriction: Restriction) -> Option<Refusal> {
        let helo = self.connection.helo.as_deref()?;
        if domain_literal(helo).is_some() {
            return None;
        }
        if helo.starts_with('[') {
            return Some(self.postfix_refusal(Key::Helo, 501, "5.5.2", "invalid ip address"));
        }
        let (reply, text) = match restriction {
            Restriction::InvalidHelo if !is_valid_helo(helo) => (501, "Invalid name"),
            Restriction::NonFqdnHelo if !is_fqdn(helo) => (504, "need fully-qualified hostname"),
            _ => return None,
        };
        Some(self.postfix_refusal(Key::Helo, reply, "5.5.2", text))
    }

    /// Returns a refusal if the client gave an address without a fully qualified domain.
    fn unqualified_refusal(&self, role: EnvelopeRole) -> Option<Refusal> {
        let address =
            AddrSpec::new(self.envelope_address(role).filter(|address| !address.is_empty())?);
        let domain = address.domain();
        // This recipient needs no domain (RFC 5321 §4.5.1).
        let is_postmaster = address.local().eq_ignore_ascii_case("postmaster");
        let lacked_domain = match role {
            EnvelopeRole::Sender => self.transaction.sender_was_bare,
            EnvelopeRole::Recipient => self.transaction.recipient_was_bare && !is_postmaster,
        };
        if !lacked_domain && (domain.starts_with('[') || is_fqdn(domain)) {
            return None;
        }
        let text = self.postfix_rejection_text(Key::Address(role), "need fully-qualified address");
        Some(Refusal::new(504, "5.5.2", text))
    }

    /// Refuses a client without a verified name (`UnknownClient`), or without any PTR record.
    async fn reject_unknown_client(
        &mut self,
        rule: &Rule,
        restriction: Restriction,
    ) -> Option<Verdict> {
        let truth = if restriction == Restriction::UnknownClient {
            self.verify_reverse_host().await
        } else {
            match self.reverse_name().await {
                Ok(_) => Truth::Yes,
                Err(DnsError::NoName | DnsError::NoRecord) => Truth::No,
                Err(DnsError::Temporary(_)) => Truth::Later,
            }
        };
        let refusal = self.unknown_client_refusal(restriction);
        match truth {
            Truth::Yes => None,
            Truth::No => self.reject(rule, refusal.with(rule.codes)),
            // The site's own clients may be let through during a DNS failure, as many cannot retry.
            Truth::Later if !is_strict(rule) && Box::pin(self.is_tolerated()).await => None,
            Truth::Later | Truth::NeedsName => self.reject(rule, refusal),
        }
    }

    fn unknown_client_refusal(&self, restriction: Restriction) -> Refusal {
        let (status, name) = if restriction == Restriction::UnknownClient {
            ("4.7.25", "hostname")
        } else {
            ("4.7.1", "reverse hostname")
        };
        let client = self.connection.client.ip().to_canonical();
        let text = format!("Client host rejected: cannot find your {name}, [{client}]");
        Refusal::new(450, status, text)
    }

    /// Refuses a HELO name that has neither an MX record nor an address record.
    async fn reject_unknown_helo(&mut self, rule: &Rule) -> Option<Verdict> {
        let helo = self.connection.helo.as_deref().filter(|helo| !helo.starts_with('['))?;
        let refusal = self.postfix_refusal(Key::Helo, 450, "4.7.1", "Host not found");
        let is_name = is_valid_helo(helo) && helo.parse::<std::net::IpAddr>().is_err();
        let presence =
            if is_name { self.look_up_presence(helo).await } else { DnsPresence::Missing };
        match presence {
            DnsPresence::Found | DnsPresence::NullMx => None,
            DnsPresence::Missing => self.reject(rule, refusal.with(rule.codes)),
            DnsPresence::Unknown => self.defer_if_permit(refusal),
        }
    }

    /// Refuses an address whose domain is missing from the DNS or has a null MX record.
    async fn reject_unknown_domain(&mut self, rule: &Rule, role: EnvelopeRole) -> Option<Verdict> {
        let domain = AddrSpec::new(self.envelope_address(role)?).canonical_domain().into_owned();
        if domain.is_empty() || domain.starts_with('[') {
            return None;
        }
        // RFC 3463 §3.2 and RFC 7505 §4.
        let not_found_status = match role {
            EnvelopeRole::Sender => "4.1.8",
            EnvelopeRole::Recipient => "4.1.2",
        };
        let about = Key::Address(role);
        let refusal = self.postfix_refusal(about, 450, not_found_status, "Domain not found");
        match self.look_up_presence(&domain).await {
            DnsPresence::Found => None,
            DnsPresence::Missing => self.reject(rule, refusal.with(rule.codes)),
            DnsPresence::Unknown => self.defer_if_permit(refusal),
            DnsPresence::NullMx => {
                let text = format!("Domain {domain} does not accept mail (nullMX)");
                let refusal = match role {
                    EnvelopeRole::Sender => self.postfix_refusal(about, 550, "5.7.27", &text),
                    EnvelopeRole::Recipient => self.postfix_refusal(about, 556, "5.1.10", &text),
                };
                self.reject(rule, refusal)
            }
        }
    }

    /// Looks up the MX records of a name, and falls back to its address records.
    async fn look_up_presence(&self, name: &str) -> DnsPresence {
        let name = name.strip_suffix('.').unwrap_or(name);
        let presence_from_mx = match self.context.dns.mx(name).await {
            Ok(hosts) if hosts.iter().all(|mx| mx.host.is_empty()) => return DnsPresence::NullMx,
            Ok(_) => return DnsPresence::Found,
            Err(DnsError::NoName) => return DnsPresence::Missing,
            Err(DnsError::NoRecord) => DnsPresence::Missing,
            Err(DnsError::Temporary(_)) => DnsPresence::Unknown,
        };
        match self.context.dns.addresses(name).await {
            Ok(_) => DnsPresence::Found,
            Err(DnsError::Temporary(_)) => DnsPresence::Unknown,
            Err(DnsError::NoName | DnsError::NoRecord) => presence_from_mx,
        }
    }
}

/// Returns the part of the session that a restriction looks up in a DNS list.
fn dns_list_subject(fact: DnsListKey) -> Subject {
    match fact {
        DnsListKey::Address => Subject::Client,
        DnsListKey::Name => Subject::Text(Placeholder::ClientName.into()),
        DnsListKey::ReverseName => Subject::ReverseName,
        DnsListKey::Helo => Subject::Text(Placeholder::Helo.into()),
        DnsListKey::Domain(EnvelopeRole::Sender) => Subject::Text(Placeholder::SenderDomain.into()),
        DnsListKey::Domain(EnvelopeRole::Recipient) => Subject::Text(Placeholder::Domain.into()),
    }
}
