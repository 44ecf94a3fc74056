//! Texts and codes of refusals.

use ppsw_mail::smtp::codes::{Class, Codes, Enhanced};

use super::{
    super::{condition::Verify, rule::Rule},
    Evaluation, Truth,
};
use crate::language::template::bounded;

/// Default text of a permanent refusal.
pub(super) const PROHIBITED: &str = "Administrative prohibition";
const TRY_LATER: &str = "Temporary local problem, please try later";

/// A failure of this system (X.3.0).
pub(super) const SYSTEM: Enhanced = Enhanced::new("4.3.0");
/// Another host did not answer (X.4.0).
const NETWORK: Enhanced = Enhanced::new("4.4.0");
/// The DNS did not answer (X.4.3).
pub(super) const DIRECTORY: Enhanced = Enhanced::new("4.4.3");
/// The client's address has no valid name (X.7.25, RFC 7372 §3.3).
const NO_NAME: Enhanced = Enhanced::new("5.7.25");

/// Codes for an address that cannot be verified.
struct VerificationCodes {
    mailbox: Enhanced,
    domain: Enhanced,
    /// The domain accepts no mail (RFC 7505 §4).
    null_mx: Enhanced,
}

const RECIPIENT_CODES: VerificationCodes = VerificationCodes {
    mailbox: Enhanced::new("5.1.1"),
    domain: Enhanced::new("5.1.2"),
    null_mx: Enhanced::new("5.1.10"),
};

const SENDER_CODES: VerificationCodes = VerificationCodes {
    mailbox: Enhanced::new("5.1.7"),
    domain: Enhanced::new("5.1.8"),
    null_mx: Enhanced::new("5.7.27"),
};

impl VerificationCodes {
    /// Translates a code for a recipient into the corresponding one of this set. Routers treat
    /// every address as a recipient, even when a sender is verified.
    fn equivalent_code(&self, code: Enhanced) -> Enhanced {
        if code == RECIPIENT_CODES.mailbox {
            self.mailbox
        } else if code == RECIPIENT_CODES.domain {
            self.domain
        } else if code == RECIPIENT_CODES.null_mx {
            self.null_mx
        } else {
            code
        }
    }
}

/// Splits off the status code of a permanent failure, as in `5.2.1 This mailbox is closed`.
fn leading_status(reason: &str) -> Option<(Enhanced, &str)> {
    if !reason.starts_with('5') {
        return None;
    }
    let (word, text) = reason.split_once(' ')?;
    Some((Enhanced::parse(word)?, text))
}

impl Evaluation<'_> {
    /// Returns the text of a refusal and sets its codes. The text is the rule's message, else the
    /// reason that a condition has left in `self.reason`, else a default.
    ///
    /// The codes come from the rule, else from the start of its message, else from the reason.
    pub(super) fn refusal_text(&mut self, rule: Option<&Rule>, class: Class) -> String {
        let rule_codes = rule.map(|rule| rule.codes).unwrap_or_default();
        let default_codes = rule.map(Rule::default_codes).unwrap_or_default();
        if let Some(message) = rule.and_then(|rule| rule.message.as_ref()) {
            let mut text = message.fill_reply(self);
            let mut codes = rule_codes;
            if let Some((message_codes, rest)) = Codes::split(&text)
                && message_codes.class() == Some(class)
            {
                codes = codes.or(message_codes);
                text = rest.to_owned();
            }
            self.codes = codes.or(self.codes).or(default_codes).of_class(class);
            return text;
        }

        let codes = rule_codes.or(self.codes).or(default_codes);
        let (text, codes) = match (&self.reason, class) {
            (Some(reason), _) => (bounded(reason), codes),
            (None, Class::Later) => (TRY_LATER.to_owned(), codes.or(Codes::of(SYSTEM))),
            (None, Class::Never) => (PROHIBITED.to_owned(), codes),
        };
        self.codes = codes.of_class(class);
        text
    }

    /// Returns the reply codes for the result of a verification, and strips any leading codes from
    /// `self.reason`. `refused_by_host` says that another host has refused the address in a
    /// callout, which is a trial SMTP transaction.
    pub(super) async fn codes_of(
        &mut self,
        verify: Verify,
        has_callout: bool,
        truth: Truth,
        refused_by_host: bool,
    ) -> Codes {
        if truth == Truth::Yes {
            return Codes::default();
        }
        let status_codes = match verify {
            Verify::Helo | Verify::Certificate => return Codes::default(),
            Verify::ReverseHost if truth == Truth::No => return Codes::of(NO_NAME),
            Verify::ReverseHost => return Codes::of(DIRECTORY),
            Verify::Sender => SENDER_CODES,
            Verify::Recipient => RECIPIENT_CODES,
        };
        let is_sender = verify == Verify::Sender;
        let reason = self.reason.take().unwrap_or_default();

        // Codes at the start of a text count, as in Exim: `:fail: 550 5.1.6 text`.
        if let Some((codes, text)) = Codes::split(&reason) {
            self.reason = Some(text.to_owned());
            return codes;
        }
        if truth == Truth::No
            && let Some((code, text)) = leading_status(&reason)
        {
            self.reason = Some(text.to_owned());
            return Codes::of(status_codes.equivalent_code(code));
        }

        // Otherwise, derive the code from the reply to the callout, or from the kind of failure.
        let remote_code = if has_callout { Enhanced::find(&reason) } else { None };
        self.reason = if reason.is_empty() { None } else { Some(reason) };
        let code = if truth == Truth::Later {
            match remote_code {
                Some(remote_code) => remote_code,
                None if has_callout => NETWORK,
                None => self.temporary_failure_code(is_sender),
            }
        } else {
            match remote_code {
                // The other host was asked about a recipient, so its code does not suit a sender.
                Some(_) if is_sender => status_codes.mailbox,
                Some(remote_code) => remote_code,
                None => {
                    self.permanent_failure_code(is_sender, refused_by_host, &status_codes).await
                }
            }
        };
        Codes::of(code)
    }

    /// Decides whether the mailbox or its domain is at fault. The routers have just asked the DNS
    /// for the same records, so the answer comes from the cache.
    async fn permanent_failure_code(
        &self,
        is_sender: bool,
        refused_by_host: bool,
        status_codes: &VerificationCodes,
    ) -> Enhanced {
        let domain = self.context.verifier.domain_in_dns(&self.verification_request(is_sender));
        let Some(domain) = domain else { return status_codes.mailbox };
        if refused_by_host {
            return status_codes.mailbox;
        }
        match self.context.dns.mx(&domain).await {
            Ok(hosts) if hosts.iter().all(|mx| mx.host.is_empty()) => status_codes.null_mx,
            _ => status_codes.domain,
        }
    }

    /// Returns the code for a temporary failure without a callout: of the DNS, or of this system.
    fn temporary_failure_code(&self, is_sender: bool) -> Enhanced {
        match self.context.verifier.domain_in_dns(&self.verification_request(is_sender)) {
            Some(_) => DIRECTORY,
            None => SYSTEM,
        }
    }
}
