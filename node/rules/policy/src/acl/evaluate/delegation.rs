//! Describes the session to a policy service (Postfix's SMTPD_POLICY_README).
//!
//! A request consists of `name=value` lines and ends with an empty line. The service answers with
//! an action like those in access tables, such as `REJECT`, or `DUNNO` for no decision.

use super::{Evaluation, access::UNKNOWN};
use crate::acl::{
    access::{
        restriction::EnvelopeRole,
        service::{PolicyService, ServiceAnswer},
    },
    decision::Stage,
};

impl Evaluation<'_> {
    /// Returns the action that a service orders, or its default action if it fails. Returns `None`
    /// if the service was not asked, as in a simulation.
    pub(super) async fn ask_service(&mut self, service: &PolicyService) -> Option<String> {
        let answer = if self.context.is_simulation {
            ServiceAnswer::NotAsked
        } else {
            let instance = self.connection.pending_actions.instance();
            let reverse_name = self.reverse_name().await.unwrap_or_else(|_| UNKNOWN.to_owned());
            let request = self.build_request(service, instance, &reverse_name);
            self.context.verifier.ask_service(service, &request).await
        };
        let server = &service.server;
        match answer {
            ServiceAnswer::Action(action) => {
                self.explain_effect(|| format!("{server} answers {action}"));
                Some(action)
            }
            ServiceAnswer::Failed(why) => {
                let action = &service.default_action;
                self.log(&format!("policy service {server}: {why}; the action is {action}"));
                Some(action.clone())
            }
            ServiceAnswer::NotAsked => {
                self.explain_effect(|| format!("{server} is not asked, which counts as DUNNO"));
                None
            }
        }
    }

    /// Returns a complete request. Attributes that are not known are sent empty, as Postfix does.
    /// `instance` is an id that all requests about the same message share.
    fn build_request(&self, service: &PolicyService, instance: u64, reverse_name: &str) -> String {
        let connection = &*self.connection;
        let transaction = self.transaction;
        let state = match self.stage {
            Stage::Connect => "CONNECT",
            Stage::Helo if connection.is_esmtp => "EHLO",
            Stage::Helo => "HELO",
            Stage::Starttls => "STARTTLS",
            Stage::Auth => "AUTH",
            Stage::Mail => "MAIL",
            Stage::Rcpt => "RCPT",
            Stage::Predata => "DATA",
            Stage::Data => "END-OF-MESSAGE",
            Stage::Quit | Stage::NotQuit => "QUIT",
        };
        let recipient_count =
            if self.stage > Stage::Rcpt { transaction.recipients_accepted } else { 0 };
        let size = transaction.size.or(transaction.size_declared).unwrap_or(0);
        let tls = connection.tls.as_deref().unwrap_or_default();
        let (version, cipher) = tls.split_once(':').unwrap_or((tls, ""));
        let key_size = match cipher {
            "" => "0",
            _ if cipher.contains("AES_128") => "128",
            _ => "256",
        };
        let certificate = connection.verified_certificate();
        let subject = certificate
            .and_then(|certificate| certificate.names.first())
            .map_or("", String::as_str);
        let user = connection.authenticated.as_deref();
        let sasl_method =
            if user.is_some() { connection.mechanism.unwrap_or("EXTERNAL") } else { "" };

        let attributes: [(&str, &str); 29] = [
            ("request", "smtpd_access_policy"),
            ("protocol_state", state),
            ("protocol_name", if connection.is_esmtp { "ESMTP" } else { "SMTP" }),
            ("client_address", &connection.client.ip().to_canonical().to_string()),
            ("client_name", connection.client_name.as_deref().unwrap_or(UNKNOWN)),
            ("client_port", &connection.client.port().to_string()),
            ("reverse_client_name", reverse_name),
            ("server_address", &connection.server.ip().to_canonical().to_string()),
            ("server_port", &connection.server.port().to_string()),
            ("helo_name", connection.helo.as_deref().unwrap_or_default()),
            ("sender", &transaction.sender),
            ("recipient", self.envelope_address(EnvelopeRole::Recipient).unwrap_or_default()),
            ("recipient_count", &recipient_count.to_string()),
            ("queue_id", &transaction.id.map(|id| id.to_string()).unwrap_or_default()),
            ("instance", &format!("{instance:x}")),
            ("size", &size.to_string()),
            ("etrn_domain", ""),
            ("stress", ""),
            ("sasl_method", sasl_method),
            ("sasl_username", user.unwrap_or_default()),
            ("sasl_sender", ""),
            ("ccert_subject", subject),
            ("ccert_issuer", ""),
            ("ccert_fingerprint", ""),
            ("ccert_pubkey_fingerprint", ""),
            ("encryption_protocol", &version.replacen("TLS1", "TLSv1", 1)),
            ("encryption_cipher", cipher),
            ("encryption_keysize", key_size),
            ("policy_context", &service.context),
        ];

        let mut request = String::new();
        for (name, value) in attributes {
            request.extend([name, "="]);
            // A line end in a value would begin an attribute of the client's choice.
            request.extend(value.chars().map(|c| if c.is_control() { '?' } else { c }));
            request.push('\n');
        }
        request + "\n"
    }
}
