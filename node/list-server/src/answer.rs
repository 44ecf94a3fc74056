//! Handles mail to the administrative addresses of a list: commands and decisions.

use std::sync::Arc;

use ppsw_base::Status;
use ppsw_client::{diagnostic::Diagnostic, envelope::RecipientResult};
use ppsw_deliver::content::derived::derive;
use ppsw_lists::{Automatic, Instruction, Notice};
use ppsw_manage::Decision;
use ppsw_spool::queue::BodyReader;

use super::{Job, discarded, done};

pub(super) const AUTOMATIC: &str = "it is automatic mail";

impl Job<'_> {
    /// Checks for mail that no person has written. Answering it would cause loops and backscatter, and
    /// obeying it would let a robot confirm or approve.
    pub(super) fn is_automatic(&self) -> bool {
        self.message.envelope.sender.is_empty() || self.received.automatic != Automatic::No
    }

    /// Answers a command, or passes the mail on to the managers.
    pub(super) async fn request(&mut self) -> Result<RecipientResult, String> {
        let command = match self.received.subject.trim() {
            "" => self.received.first_word(),
            subject => subject.to_lowercase(),
        };
        match (command.as_str(), self.received.authors.first()) {
            ("subscribe" | "join", _) => self.join_or_leave(true).await,
            ("unsubscribe" | "leave", _) => self.join_or_leave(false).await,
            ("help", _) if self.is_automatic() => Ok(discarded(AUTOMATIC)),
            ("help", Some(author)) => {
                let notice = Notice::help(&self.list, author);
                self.reply(&notice).await
            }
            // Notices come from this address, so out-of-office replies to them arrive here.
            _ if self.received.automatic == Automatic::Reply => Ok(discarded(AUTOMATIC)),
            _ => self.pass_to_managers().await,
        }
    }

    pub(super) async fn pass_to_managers(&mut self) -> Result<RecipientResult, String> {
        let (id, envelope) = (self.parts().new_id()?, self.envelope_to("owner"));
        let mut content = BodyReader::new(Arc::clone(self.replica), self.message);
        self.made.push(derive(self.replica, id, envelope, &mut content).await?);
        Ok(done(format!("passed to the managers as {id}")))
    }

    /// Handles a moderator's reply.
    pub(super) async fn moderate(&mut self, key: &str) -> Result<RecipientResult, String> {
        if let Some(due) = self.summary_time(key) {
            return self.summarise(due).await;
        }
        if self.is_automatic() {
            return Ok(discarded(AUTOMATIC));
        }
        let Some(id) = self.decided(key) else {
            return Ok(self.refuse("5.7.1 invalid moderation address").await);
        };
        let (decision, verb, reason) = match Instruction::read(&self.received.text) {
            Some(Instruction::Approve) => (Decision::Approve, "approved", String::new()),
            Some(Instruction::Reject(reason)) => (Decision::Reject, "rejected", reason),
            Some(Instruction::Discard) => (Decision::Discard, "discarded", String::new()),
            None => {
                let text = "the first word of your reply must be approve, reject or discard, \
                            above any quotation and in a line without a question mark";
                return Ok(RecipientResult::Failed(Diagnostic::local(Status::CONTENT, text)));
            }
        };
        let by = self.received.authors.first().unwrap_or(&self.message.envelope.sender).clone();
        if self.parts().decide(&self.list, id, decision, &by, &reason).await? {
            return Ok(done(format!("{verb} {id}")));
        }
        let text =
            "This message is no longer held: it has already been moderated, or it has expired.";
        let notice = Notice::note(&self.list, &by, "message no longer held", text);
        self.reply(&notice).await
    }
}
