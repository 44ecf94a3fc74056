//! Evaluates the built-in restrictions, with the replies that Postfix gives by default.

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
    NullMx,
    Missing,
    Unknown,
}

impl Evaluation<'_> {
    /// Applies a restriction. It does nothing in a stage that lacks the fact that it examines.
    pub(super) async fn apply_restriction(
        &mut self,
        rule: &Rule,
        restriction: Restriction,
        argument: &str,
        about: Key,
    ) -> Option<Verdict> {
        let refusal = |reply, status, text| {
            Refusal::new(reply, status, self.postfix_rejection_text(about, text))
        };
        let refusal = match restriction {
            Restriction::Permit => return Some(Verdict::Accept),
            Restriction::PermitAuthenticated => {
                return self.connection.authenticated.is_some().then_some(Verdict::Accept);
            }
            Restriction::DeferIfPermit => {
                let refusal = refusal(450, "4.7.0", "defer_if_permit requested");
                return self.defer_if_permit(refusal);
            }
            Restriction::DeferIfReject => {
                let refusal = refusal(450, "4.7.0", "defer_if_reject requested");
                return self.defer_if_reject(refusal);
            }
            Restriction::Reject => refusal(554, "5.7.1", "Access denied"),
            Restriction::Defer => refusal(450, "4.3.2", "Try again later"),
            Restriction::Plaintext if self.connection.tls.is_some() => return None,
            Restriction::Plaintext => refusal(450, "4.7.1", "Session encryption is required"),
            Restriction::MultiRecipientBounce => {
                let current = usize::from(self.stage == Stage::Rcpt);
                let count = self.transaction.recipients_accepted + current;
                if count < 2 || self.envelope_address(EnvelopeRole::Sender) != Some("") {
                    return None;
                }
                refusal(550, "5.5.3", "Multi-recipient bounce")
            }
            Restriction::InvalidHelo | Restriction::NonFqdnHelo => self.helo_fault(restriction)?,
            Restriction::NonFqdn(party) => self.unqualified_refusal(party)?,
            // A simulation asks whom the rules admit if the DNS has no objection.
            _ if self.context.is_simulation => return None,
            Restriction::UnknownClient | Restriction::UnknownReverseClient => {
                return self.unknown_client(rule, restriction).await;
            }
            Restriction::UnknownHelo => match self.helo_fault(restriction) {
                Some(refusal) => refusal,
                None => return self.unknown_helo(rule).await,
            },
            Restriction::Listed(fact) => Box::pin(self.dns_list_refusal(fact, argument)).await?,
            Restriction::UnknownDomain(party) => return self.unknown_domain(rule, party).await,
        };
        self.reject(rule, refusal.with(rule.codes))
    }

    /// Returns the refusal if a DNS list has an entry for a fact.
    async fn dns_list_refusal(&mut self, fact: DnsListKey, list: &str) -> Option<Refusal> {
        let (zone, filter) = dns_list(list)?;
        let text = |placeholder: Placeholder| Subject::Text(placeholder.into());
        let (subject, about) = match fact {
            DnsListKey::Address => (Subject::Client, Key::Client),
            DnsListKey::Name => (text(Placeholder::ClientName), Key::Client),
            DnsListKey::ReverseName => (Subject::ReverseName, Key::Client),
            DnsListKey::Helo => (text(Placeholder::Helo), Key::Helo),
            DnsListKey::Domain(party @ EnvelopeRole::Sender) => {
                (text(Placeholder::SenderDomain), Key::Address(party))
            }
            DnsListKey::Domain(party) => (text(Placeholder::Domain), Key::Address(party)),
        };
        let list = DnsList { zone: zone.into(), subject, filter, weight: 1 };
        if self.dns_lists(&[list], 1).await != Truth::Yes {
            return None;
        }
        // The name of the zone may contain the key of a subscription, so only the log gets it.
        self.log(&format!("listed at {zone}"));
        Some(Refusal::new(
            554,
            "5.7.1",
            self.postfix_rejection_text(about, "Blocked by a DNS list"),
        ))
    }

    fn helo_fault(&self, restriction: Restriction) -> Option<Refusal> {
        let helo = self.connection.helo.as_deref()?;
        let (reply, text) = match restriction {
            _ if domain_literal(helo).is_some() => return None,
            _ if helo.starts_with('[') => (501, "invalid ip address"),
            Restriction::InvalidHelo if !is_valid_helo(helo) => (501, "Invalid name"),
            Restriction::NonFqdnHelo if !is_fqdn(helo) => (504, "need fully-qualified hostname"),
            _ => return None,
        };
        Some(Refusal::new(reply, "5.5.2", self.postfix_rejection_text(Key::Helo, text)))
    }

    fn unqualified_refusal(&self, party: EnvelopeRole) -> Option<Refusal> {
        let address = AddrSpec::new(self.envelope_address(party).filter(|one| !one.is_empty())?);
        let domain = address.domain();
        // This recipient needs no domain (RFC 5321 §4.5.1).
        let is_postmaster = address.local().eq_ignore_ascii_case("postmaster");
        let was_bare = match party {
            EnvelopeRole::Sender => self.transaction.sender_was_bare,
            EnvelopeRole::Recipient => self.transaction.recipient_was_bare && !is_postmaster,
        };
        if !was_bare && (domain.starts_with('[') || is_fqdn(domain)) {
            return None;
        }
        let text = self.postfix_rejection_text(Key::Address(party), "need fully-qualified address");
        Some(Refusal::new(504, "5.5.2", text))
    }

    async fn unknown_client(&mut self, rule: &Rule, restriction: Restriction) -> Option<Verdict> {
        let (truth, status, name) = if restriction == Restriction::UnknownClient {
            (self.verify_reverse_host().await, "4.7.25", "hostname")
        } else {
            let truth = match self.reverse_name().await {
                Err(DnsError::Temporary(_)) => Truth::Later,
                found => Truth::of(found.is_ok()),
            };
            (truth, "4.7.1", "reverse hostname")
        };
        let client = self.connection.client.ip().to_canonical();
        let text = format!("Client host rejected: cannot find your {name}, [{client}]");
        let refusal = Refusal::new(450, status, text);
        match truth {
            Truth::Yes => None,
            Truth::No => self.reject(rule, refusal.with(rule.codes)),
            Truth::Later if !is_strict(rule) && Box::pin(self.is_excused()).await => None,
            Truth::Later | Truth::NeedsName => self.reject(rule, refusal),
        }
    }

    async fn unknown_helo(&mut self, rule: &Rule) -> Option<Verdict> {
        let helo = self.connection.helo.as_deref().filter(|helo| !helo.starts_with('['))?;
        let refusal =
            Refusal::new(450, "4.7.1", self.postfix_rejection_text(Key::Helo, "Host not found"));
        let is_name = is_valid_helo(helo) && helo.parse::<std::net::IpAddr>().is_err();
        match if is_name { self.look_up_presence(helo).await } else { DnsPresence::Missing } {
            DnsPresence::Found | DnsPresence::NullMx => None,
            DnsPresence::Missing => self.reject(rule, refusal.with(rule.codes)),
            DnsPresence::Unknown => self.defer_if_permit(refusal),
        }
    }

    async fn unknown_domain(&mut self, rule: &Rule, party: EnvelopeRole) -> Option<Verdict> {
        let domain = AddrSpec::new(self.envelope_address(party)?).canonical_domain().into_owned();
        if domain.is_empty() || domain.starts_with('[') {
            return None;
        }
        // RFC 3463 §3.2 and RFC 7505 §4.
        let (missing, (reply, null_mx)) = match party {
            EnvelopeRole::Sender => ("4.1.8", (550, "5.7.27")),
            EnvelopeRole::Recipient => ("4.1.2", (556, "5.1.10")),
        };
        let about = Key::Address(party);
        let refusal =
            Refusal::new(450, missing, self.postfix_rejection_text(about, "Domain not found"));
        match self.look_up_presence(&domain).await {
            DnsPresence::Found => None,
            DnsPresence::Missing => self.reject(rule, refusal.with(rule.codes)),
            DnsPresence::Unknown => self.defer_if_permit(refusal),
            DnsPresence::NullMx => {
                let text = format!("Domain {domain} does not accept mail (nullMX)");
                self.reject(
                    rule,
                    Refusal::new(reply, null_mx, self.postfix_rejection_text(about, &text)),
                )
            }
        }
    }

    async fn look_up_presence(&self, name: &str) -> DnsPresence {
        let name = name.strip_suffix('.').unwrap_or(name);
        let of_mx = match self.context.dns.mx(name).await {
            Ok(hosts) if hosts.iter().all(|mx| mx.host.is_empty()) => return DnsPresence::NullMx,
            Ok(_) => return DnsPresence::Found,
            Err(DnsError::NoName) => return DnsPresence::Missing,
            Err(DnsError::NoRecord) => DnsPresence::Missing,
            Err(DnsError::Temporary(_)) => DnsPresence::Unknown,
        };
        match self.context.dns.addresses(name).await {
            Ok(_) => DnsPresence::Found,
            Err(DnsError::Temporary(_)) => DnsPresence::Unknown,
            Err(DnsError::NoName | DnsError::NoRecord) => of_mx,
        }
    }
}
