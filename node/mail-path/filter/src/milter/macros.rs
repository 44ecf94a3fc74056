//! Macros: named facts about a session, such as `{client_addr}`, that a milter is sent before each
//! command. Their names and values follow Sendmail.

use std::net::IpAddr;

use ppsw_mail::{AddrSpec, smtp::reply::Reply};

use super::step::Step;
use crate::Facts;

/// The state of a session at one step.
#[derive(Clone, Copy)]
pub(super) struct Macros<'a> {
    pub(super) step: Step,
    pub(super) facts: &'a Facts,
    /// The current recipient, or after them the last one.
    pub(super) recipient: Option<&'a str>,
    /// Set if the rules have refused this recipient.
    pub(super) refusal: Option<&'a Reply>,
}

/// A macro in the policy: its name, and its value if that is fixed.
type ConfiguredMacro = (String, Option<String>);

/// The values of the macros `rcpt_addr`, `rcpt_host` and `rcpt_mailer`.
struct RecipientMacros {
    address: String,
    host: String,
    mailer: &'static str,
}

impl Macros<'_> {
    /// Returns the same state at another step.
    pub(super) fn at(self, step: Step) -> Self {
        Self { step, ..self }
    }

    /// Returns the names and values of the macros to send at this step, omitting those without a
    /// value. `negotiated_names` are the names that were negotiated for the step. The `configured`
    /// macros of the policy are added at the first step, and their fixed values apply at every
    /// step.
    pub(super) fn list<'n>(
        self,
        negotiated_names: impl Iterator<Item = &'n str>,
        configured: &'n [ConfiguredMacro],
    ) -> impl Iterator<Item = (&'n str, String)> {
        let added = if self.step == Step::Connect { configured } else { &[] };
        let negotiated_names =
            negotiated_names.filter(move |name| find_setting(added, name).is_none());
        let names = negotiated_names.chain(added.iter().map(|(name, _)| name.as_str()));
        names.filter_map(move |name| match find_setting(configured, name) {
            Some((_, Some(fixed))) => Some((name, fixed.clone())),
            _ => Some((name, self.value(name)?)),
        })
    }

    /// Returns the value of a macro, if it has one. The braces around its name are optional.
    fn value(&self, name: &str) -> Option<String> {
        let facts = self.facts;
        let client = facts.client.ip().to_canonical();
        let client_name = facts.client_name.as_deref().unwrap_or("unknown");
        let (tls_version, cipher) =
            facts.tls.as_deref().and_then(|tls| tls.split_once(':')).unzip();
        let in_message = self.step >= Step::Mail;
        let (user, mechanism) =
            facts.user.as_ref().map(|(user, mechanism)| (user, *mechanism)).unzip();
        let sender = &facts.sender;

        Some(match name.trim_matches(['{', '}']) {
            // Milters trust the `Authentication-Results` that have the name in `j`.
            "j" | "daemon_name" => facts.service_name.clone(),
            "daemon_addr" => facts.server.ip().to_canonical().to_string(),
            "daemon_port" => facts.server.port().to_string(),
            "v" => concat!("ppswitch ", env!("CARGO_PKG_VERSION")).to_owned(),
            "_" => format!("{client_name} [{client}]"),
            "client_addr" if matches!(client, IpAddr::V6(_)) => format!("IPv6:{client}"),
            "client_addr" => client.to_string(),
            "client_port" => facts.client.port().to_string(),
            "client_name" | "client_ptr" => client_name.to_owned(),
            "client_resolve" if facts.client_name.is_some() => "OK".to_owned(),
            "client_resolve" => "FAIL".to_owned(),
            "tls_version" => tls_version?.replace("TLS", "TLSv"),
            "cipher" => cipher?.to_owned(),
            "cipher_bits" if cipher?.contains("AES_128") => "128".to_owned(),
            // The keys of ChaCha20 and AES-256 have the same length.
            "cipher_bits" => "256".to_owned(),
            "cert_subject" => facts.certificate.clone()?,
            "i" if in_message && !facts.id.is_empty() => facts.id.clone(),
            "auth_type" if in_message => mechanism?.to_owned(),
            "auth_authen" if in_message => user?.clone(),
            "auth_author" if in_message && user.is_some() => {
                sender.parameters.iter().find_map(|word| word.strip_prefix("AUTH="))?.to_owned()
            }
            "mail_addr" if in_message => sender.address.clone(),
            "mail_host" if in_message => {
                let (_, domain) = AddrSpec::new(&sender.address).parts_or(&facts.service_name);
                domain.to_owned()
            }
            "mail_mailer" if in_message => "smtp".to_owned(),
            "rcpt_addr" => self.recipient_macros()?.address,
            "rcpt_host" => self.recipient_macros()?.host,
            "rcpt_mailer" => self.recipient_macros()?.mailer.to_owned(),
            _ => return None,
        })
    }

    /// Returns the address, host and mailer of the recipient. Those of a refused one are the text
    /// of the reply, its enhanced status code, and `error`.
    fn recipient_macros(&self) -> Option<RecipientMacros> {
        let address = self.recipient?;
        let Some(summary) = self.refusal.map(Reply::summary) else {
            let host = AddrSpec::new(address).domain().to_owned();
            return Some(RecipientMacros { address: address.to_owned(), host, mailer: "smtp" });
        };
        // The summary has the form `550 5.1.1 text`.
        let mut words = summary.splitn(3, ' ').skip(1);
        let status = words.next()?;
        let text = words.next().unwrap_or_default();
        Some(RecipientMacros { address: text.to_owned(), host: status.to_owned(), mailer: "error" })
    }
}

fn find_setting<'a>(settings: &'a [ConfiguredMacro], name: &str) -> Option<&'a ConfiguredMacro> {
    settings.iter().find(|(setting_name, _)| setting_name == name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::facts;

    #[test]
    fn policy_adds_macros_and_fixes_their_values() {
        let facts = facts();
        let configured =
            [("{daemon_name}".to_owned(), Some("OUT".to_owned())), ("j".to_owned(), None)];
        let macros = Macros { step: Step::Connect, facts: &facts, recipient: None, refusal: None };
        let sent: Vec<_> = macros.list(std::iter::once("{daemon_name}"), &configured).collect();
        assert_eq!(sent, [("{daemon_name}", "OUT".to_owned()), ("j", "mx.example.org".to_owned())]);
    }

    #[test]
    fn tls_and_users_are_described_as_by_postfix() {
        let mut facts = facts();
        facts.tls = Some("TLS1.3:TLS_AES_128_GCM_SHA256".to_owned());
        facts.user = Some(("anna".to_owned(), "PLAIN"));
        facts.client = "[2001:db8::1]:4000".parse().unwrap();
        let value =
            |step, name| Macros { step, facts: &facts, recipient: None, refusal: None }.value(name);
        for (name, expected) in [
            ("{tls_version}", "TLSv1.3"),
            ("{cipher}", "TLS_AES_128_GCM_SHA256"),
            ("cipher_bits", "128"),
            ("{auth_authen}", "anna"),
            ("{client_addr}", "IPv6:2001:db8::1"),
            ("{j}", "mx.example.org"),
        ] {
            assert_eq!(value(Step::Mail, name).as_deref(), Some(expected), "{name}");
        }
        for name in ["i", "{auth_authen}", "{mail_addr}", "{rcpt_addr}", "{other}"] {
            assert_eq!(value(Step::Helo, name), None, "{name}");
        }
    }
}
