//! Conditions and controls that concern the author of a message and its signature.

use ppsw_mail::message::FromForm;

use super::{Evaluation, Truth};
use crate::{
    acl::{
        author::User,
        condition::{Condition, ListSubject, Verify},
        connection::{DkimSwitch, STRANGERS},
        rule::{Rule, Step, Test},
    },
    language::list::Subject,
};

impl Evaluation<'_> {
    /// Returns the first address in `From`, or an empty text.
    pub(super) fn author(&self) -> &str {
        self.transaction.authors.addresses().first().map_or("", String::as_str)
    }

    /// Evaluates `author-is-user`, and records the reason if it fails. With `on_behalf`, the user
    /// may also pass on another author's message.
    pub(super) async fn author_is_user(&mut self, on_behalf: bool) -> Truth {
        self.reason = self.author_mismatch_reason().await;
        if self.reason.is_some()
            && on_behalf
            && self.transaction.authors.form() == FromForm::Valid
            && let Some(user) = User::of(self.acls.definitions, self.connection, self.transaction)
            && let Some(passed_on) = user.passes_on(self.transaction, self.context.verifier).await
        {
            self.connection.passes_on = Some(passed_on);
            self.reason = None;
        }
        Truth::of(self.reason.is_none())
    }

    /// Evaluates `sender-is-user`, and records the reason if it fails.
    pub(super) async fn sender_is_user(&mut self) -> Truth {
        let sender = &self.transaction.sender;
        self.reason = match User::of(self.acls.definitions, self.connection, self.transaction) {
            None => Some("The client has not logged in".to_owned()),
            Some(_) if sender.is_empty() => None,
            Some(user) if user.owns(sender, self.context.verifier).await.is_some() => None,
            Some(_) => {
                let name = self.connection.authenticated.as_deref().unwrap_or_default();
                Some(format!("{name} may not send as {sender}"))
            }
        };
        Truth::of(self.reason.is_none())
    }

    /// Returns the reason why `From` is not the user's, as a sentence for the client.
    async fn author_mismatch_reason(&self) -> Option<String> {
        let Some(user) = User::of(self.acls.definitions, self.connection, self.transaction) else {
            return Some("The client has not logged in".to_owned());
        };
        let authors = &self.transaction.authors;
        if authors.form() != FromForm::Valid {
            return Some(
                "The message needs exactly one From field with a valid address".to_owned(),
            );
        }
        for author in authors.addresses() {
            if user.owns(author, self.context.verifier).await.is_none() {
                let name = self.connection.authenticated.as_deref().unwrap_or_default();
                return Some(format!("{name} may not use the From address {author}"));
            }
        }
        None
    }

    /// Applies `control="dkim on"` or `"dkim off"`, which is `step` of `rule`.
    pub(super) fn switch_dkim(&mut self, rule: &Rule, step: &Step, on: bool) {
        let mut earlier_steps = rule.steps.iter().take_while(|other| !std::ptr::eq(*other, step));
        let is_client_identified = earlier_steps
            .any(|step| matches!(step, Step::Test(test) if self.identifies_client(test)));
        let was_client_identified =
            self.connection.dkim_signing == Some(DkimSwitch::OnForNamedClient);
        self.connection.dkim_signing = if !on {
            Some(DkimSwitch::Off)
        } else if is_client_identified || was_client_identified {
            Some(DkimSwitch::OnForNamedClient)
        } else {
            Some(DkimSwitch::On)
        };
    }

    /// Whether a condition holds only for clients that the policy knows.
    fn identifies_client(&self, test: &Test) -> bool {
        if test.negated {
            return false;
        }
        match &test.condition {
            Condition::InList(ListSubject::Client, list) => {
                // A list that contains one of these sample addresses admits unknown clients too.
                !STRANGERS.iter().any(|ip| self.is_in_list(list, Subject::Host(*ip, None, None)))
            }
            Condition::InList(ListSubject::Certificate, _)
            | Condition::Verify(Verify::Certificate, _)
            | Condition::ClientParameter(_) => true,
            _ => false,
        }
    }
}
