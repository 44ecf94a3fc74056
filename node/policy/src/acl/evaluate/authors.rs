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

/// The result of a condition that does not hold, with a sentence for the client.
type Objection = (Truth, String);

impl Evaluation<'_> {
    /// Returns the first address in `From`, or an empty text.
    pub(super) fn author(&self) -> &str {
        self.transaction.authors.addresses().first().map_or("", String::as_str)
    }

    pub(super) async fn author_is_user(&mut self, on_behalf: bool) -> Truth {
        let objection = self.foreign_author(on_behalf).await;
        self.note_objection(objection)
    }

    pub(super) async fn sender_is_user(&mut self) -> Truth {
        let sender = &self.transaction.sender;
        let objection = match User::of(self.acls.definitions, self.connection, self.transaction) {
            None => Some((Truth::No, "The client has not logged in".to_owned())),
            Some(_) if sender.is_empty() => None,
            Some(user) if user.owns(sender, self.context.verifier).await.is_some() => None,
            Some(_) => Some(self.objection_to("send as", sender).await),
        };
        self.note_objection(objection)
    }

    /// Returns the objection if `From` is not the user's.
    async fn foreign_author(&self, on_behalf: bool) -> Option<Objection> {
        let Some(user) = User::of(self.acls.definitions, self.connection, self.transaction) else {
            return Some((Truth::No, "The client has not logged in".to_owned()));
        };
        let authors = &self.transaction.authors;
        if authors.form() != FromForm::Valid {
            let reason = "The message needs exactly one From field with a valid address";
            return Some((Truth::No, reason.to_owned()));
        }
        if on_behalf && user.acts_for_outsider(self.transaction, self.context.verifier).await {
            return None;
        }
        for author in authors.addresses() {
            if user.owns(author, self.context.verifier).await.is_none() {
                return Some(self.objection_to("use the From address", author).await);
            }
        }
        None
    }

    /// Refuses an address that is not the user's, or defers it if a table source may change that.
    async fn objection_to(&self, action: &str, address: &str) -> Objection {
        if self.context.verifier.awaits_table(address, &self.personality.acl).await {
            let reason = format!("The table for {address} has not been loaded from its source yet");
            return (Truth::Later, reason);
        }
        let name = self.connection.authenticated.as_deref().unwrap_or_default();
        (Truth::No, format!("{name} may not {action} {address}"))
    }

    /// Keeps the reason for the reply, and returns the result of the condition.
    fn note_objection(&mut self, objection: Option<Objection>) -> Truth {
        let (truth, reason) = objection.unzip();
        self.reason = reason;
        truth.unwrap_or(Truth::Yes)
    }

    /// Applies `control="dkim on"` or `"dkim off"`, which is `step` of `rule`.
    pub(super) fn switch_dkim(&mut self, rule: &Rule, step: &Step, on: bool) {
        let mut before = rule.steps.iter().take_while(|other| !std::ptr::eq(*other, step));
        let is_named =
            before.any(|step| matches!(step, Step::Test(test) if self.names_client(test)));
        let was_named = self.connection.dkim_signing == Some(DkimSwitch::OnForNamedClient);
        self.connection.dkim_signing = if !on {
            Some(DkimSwitch::Off)
        } else if is_named || was_named {
            Some(DkimSwitch::OnForNamedClient)
        } else {
            Some(DkimSwitch::On)
        };
    }

    /// Whether a condition holds only for clients that the policy knows.
    fn names_client(&self, test: &Test) -> bool {
        if test.negated {
            return false;
        }
        match &test.condition {
            Condition::InList(ListSubject::Client, list) => {
                !STRANGERS.iter().any(|ip| self.is_in_list(list, Subject::Host(*ip, None, None)))
            }
            Condition::InList(ListSubject::Certificate, _)
            | Condition::Verify(Verify::Certificate, _)
            | Condition::ClientParameter(_) => true,
            _ => false,
        }
    }
}
