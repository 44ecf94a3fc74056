//! Evaluates `reputation` and `greylist`, which depend on the client's earlier behaviour.

use std::time::Duration;

use ppsw_base::{Clock as _, SystemClock};
use ppsw_mail::{AddrSpec, smtp::codes::Codes};

use super::{Evaluation, Truth};
use crate::clients::Reputation;

impl Evaluation<'_> {
    /// Returns the reputation of the client, with the reason.
    pub(super) fn reputation(&self) -> (Reputation, String) {
        let client = self.connection.client.ip();
        let domain = AddrSpec::new(&self.transaction.sender).domain();
        self.context.clients.reputation(client, domain, SystemClock.now())
    }

    /// Records this delivery attempt, and returns whether it must still be deferred. Authenticated
    /// clients and those with a good reputation are exempt.
    pub(super) fn greylist(&mut self, required_wait: Duration) -> Truth {
        self.codes = Codes::default();
        if let Some(user) = &self.connection.authenticated {
            self.reason = Some(format!("{user} is authenticated"));
            return Truth::No;
        }
        let (reputation, why) = self.reputation();
        let Some(recipient) = self.transaction.recipient.as_deref() else { return Truth::No };
        if reputation == Reputation::Good {
            self.reason = Some(why);
            return Truth::No;
        }
        let client = (self.connection.client.ip(), self.connection.client_name.as_deref());
        let clients = self.context.clients;
        let sender = &self.transaction.sender;
        let remaining_wait =
            clients.wait(client, sender, recipient, required_wait, SystemClock.now());
        self.reason = Some(match remaining_wait {
            Some(remaining_wait) => {
                format!("Greylisted, try again in {} s", remaining_wait.as_millis().div_ceil(1_000))
            }
            None => "it has waited before".to_owned(),
        });
        Truth::of(remaining_wait.is_some())
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        Configuration, Connection, POLICY, Service, Stage, Transaction, Verdict,
        clients::ClientEvent, example,
    };

    use super::*;

    #[tokio::test]
    async fn strangers_wait_and_bad_clients_are_refused() {
        let rules = r#"acl "local" { rcpt {
            deny reputation="bad"
            defer greylist="5m"
            accept
        } }"#;
        let files = [(POLICY.to_owned(), rules.as_bytes().to_vec())].into();
        let configuration = Configuration::from_files(&files).unwrap();
        let eval_context = example::eval_context(0);
        let check = async |client: &str, user: Option<&str>| {
            let client = format!("{client}:4000").parse();
            let server = "127.0.0.1:25".parse();
            let mut connection = Connection::new(client.unwrap(), server.unwrap(), Service::Smtp);
            connection.authenticated = user.map(str::to_owned);
            let transaction = Transaction {
                sender: "a@x.example".to_owned(),
                recipient: Some("r@y.example".to_owned()),
                ..Transaction::default()
            };
            configuration.check(Stage::Rcpt, &mut connection, &transaction, &eval_context).await
        };
        let stranger = check("192.0.2.1", None).await;
        assert_eq!(stranger.verdict, Verdict::Defer("Greylisted, try again in 300 s".to_owned()));
        assert_eq!(check("192.0.2.1", Some("anna")).await.verdict, Verdict::Accept);
        for (client, event) in
            [("198.51.100.1", ClientEvent::Accepted), ("203.0.113.1", ClientEvent::Spam)]
        {
            for _ in 0..5 {
                eval_context.clients.count(
                    client.parse().unwrap(),
                    "x.example",
                    event,
                    SystemClock.now(),
                );
            }
        }
        assert_eq!(check("198.51.100.1", None).await.verdict, Verdict::Accept);
        let Verdict::Deny(why) = check("203.0.113.1", None).await.verdict else { panic!() };
        assert!(why.starts_with("203.0.113.0/24 with mail of x.example is bad: "), "{why}");
    }

    #[test]
    fn errors_say_what_was_expected() {
        for (condition, expected) in [
            ("greylist=\"2d\"", "expected a time up to 1d"),
            ("reputation=\"god\"", "unknown result \"god\""),
            ("reputation=\"\"", "expected results: good bad unknown"),
        ] {
            let rules = format!("acl \"local\" {{ rcpt {{ deny {condition}; accept }} }}");
            let files = [(POLICY.to_owned(), rules.into_bytes())].into();
            let errors = format!("{:?}", Configuration::from_files(&files).unwrap_err());
            assert!(errors.contains(expected), "{errors}");
        }
    }
}
