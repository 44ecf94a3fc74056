//! The values of the macros that Sendmail has defined for milters.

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

impl Macros<'_> {
    /// Returns the macros of this step that have values. `configured` are those of the policy.
    pub(super) fn list<'n>(
        self,
        usual: impl Iterator<Item = &'n str>,
        configured: &'n [(String, Option<String>)],
    ) -> impl Iterator<Item = (&'n str, String)> {
        let setting = move |name: &str| configured.iter().find(|(known, _)| known == name);
        let is_first = self.step == Step::Connect;
        let usual = usual.filter(move |name| !is_first || setting(name).is_none());
        let added = configured.iter().filter(move |_| is_first).map(|(name, _)| name.as_str());
        usual.chain(added).filter_map(move |name| {
            let fixed = setting(name).and_then(|(_, value)| value.clone());
            Some((name, fixed.or_else(|| self.value(name))?))
        })
    }

    /// Returns the value of a macro, if it has one. The braces around its name are optional.
    fn value(&self, name: &str) -> Option<String> {
        let facts = self.facts;
        let client = facts.client.ip().to_canonical();
        let client_name = facts.client_name.as_deref().unwrap_or("unknown");
        let tls = facts.tls.as_deref().and_then(|tls| tls.split_once(':'));
        let in_message = self.step >= Step::Mail;
        let user = facts.user.as_ref().filter(|_| in_message);
        let sender = in_message.then_some(facts.sender.address.as_str());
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
            "client_resolve" => if facts.client_name.is_some() { "OK" } else { "FAIL" }.to_owned(),
            "tls_version" => tls?.0.replace("TLS", "TLSv"),
            "cipher" => tls?.1.to_owned(),
            // The keys of ChaCha20 and AES-256 have the same length.
            "cipher_bits" => if tls?.1.contains("AES_128") { "128" } else { "256" }.to_owned(),
            "cert_subject" => facts.certificate.clone()?,
            "i" if in_message && !facts.id.is_empty() => facts.id.clone(),
            "auth_type" => user?.1.to_owned(),
            "auth_authen" => user?.0.clone(),
            "auth_author" => {
                let mut parameters = user.map(|_| facts.sender.parameters.iter())?;
                parameters.find_map(|word| word.strip_prefix("AUTH="))?.to_owned()
            }
            "mail_addr" => sender?.to_owned(),
            "mail_host" => AddrSpec::new(sender?).parts_or(&facts.service_name).1.to_owned(),
            "mail_mailer" => sender.map(|_| "smtp")?.to_owned(),
            "rcpt_addr" => self.route()?[0].clone(),
            "rcpt_host" => self.route()?[1].clone(),
            "rcpt_mailer" => self.route()?[2].clone(),
            _ => return None,
        })
    }

    /// Returns the address, host and mailer of the recipient. Those of a refused one are the text of
    /// the reply, its enhanced status code, and `error`.
    fn route(&self) -> Option<[String; 3]> {
        let address = self.recipient?;
        let Some(summary) = self.refusal.map(Reply::summary) else {
            return Some([address, AddrSpec::new(address).domain(), "smtp"].map(str::to_owned));
        };
        let mut words = summary.splitn(3, ' ').skip(1);
        let (status, text) = (words.next()?, words.next().unwrap_or_default());
        Some([text, status, "error"].map(str::to_owned))
    }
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
