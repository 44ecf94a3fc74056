//! Handles mail to the administrative addresses of a list: commands and decisions.

use std::sync::Arc;

use ppsw_base::Status;
use ppsw_client::{diagnostic::Diagnostic, envelope::RecipientResult};
use ppsw_list_rules::{Automatic, Instruction, Notice};
use ppsw_spool::queue::BodyReader;
use ppsw_web::Decision;

use super::{Job, ListError, discarded, done, held::past_tense};

pub(super) const AUTOMATIC: &str = "it is automatic mail";

impl Job<'_> {
    /// Checks for mail that no person has written. Answering it would cause loops and backscatter,
    /// and obeying it would let a robot confirm or approve.
    pub(super) fn is_automatic(&self) -> bool {
        self.message.envelope.sender.is_empty() || self.received.automatic != Automatic::No
    }

    /// Answers a command, or passes the mail on to the managers.
    pub(super) async fn handle_command(&mut self) -> Result<RecipientResult, ListError> {
        let command = match self.received.subject.trim() {
            "" => self.received.first_word(),
            subject => subject.to_lowercase(),
        };
        match command.as_str() {
            "subscribe" | "join" => self.request_to_join().await,
            "unsubscribe" | "leave" => self.request_to_leave().await,
            "help" if self.is_automatic() => Ok(discarded(AUTOMATIC)),
            "help" if let Some(author) = self.received.authors.first() => {
                let notice = Notice::help(&self.list, author);
                self.reply(&notice).await
            }
            // Notices come from this address, so out-of-office replies to them arrive here.
            _ if self.received.automatic == Automatic::Reply => Ok(discarded(AUTOMATIC)),
            _ => self.pass_to_managers().await,
        }
    }

    /// Forwards the message unchanged to `LIST-owner`.
    pub(super) async fn pass_to_managers(&mut self) -> Result<RecipientResult, ListError> {
        let id = self.deps().new_id()?;
        let envelope = self.envelope_to("owner");
        let mut content = BodyReader::new(Arc::clone(self.replica), self.message);
        self.pass_on(id, envelope, &mut content).await?;
        Ok(done(format!("passed to the managers as {id}")))
    }

    /// Handles mail to `LIST-moderate+KEY`. It is either a moderator's reply, or the list's own
    /// trigger for a summary of held messages.
    pub(super) async fn moderate(&mut self, key: &str) -> Result<RecipientResult, ListError> {
        if let Some(due) = self.summary_time(key) {
            return self.summarise(due).await;
        }
        if self.is_automatic() {
            return Ok(discarded(AUTOMATIC));
        }
        let Some(id) = self.moderated_message(key) else {
            return Ok(self.refuse("5.7.1 invalid moderation address").await);
        };

        let (decision, reason) = match Instruction::read(&self.received.text) {
            Some(Instruction::Approve) => (Decision::Approve, String::new()),
            Some(Instruction::Reject(reason)) => (Decision::Reject, reason),
            Some(Instruction::Discard) => (Decision::Discard, String::new()),
            None => {
                let text = "the first word of your reply must be approve, reject or discard, \
                            above any quotation and in a line without a question mark";
                return Ok(RecipientResult::Failed(Diagnostic::local(Status::CONTENT, text)));
            }
        };
        let moderator =
            self.received.authors.first().unwrap_or(&self.message.envelope.sender).clone();
        if self.deps().decide(&self.list, id, decision, &moderator, &reason).await? {
            return Ok(done(format!("{} {id}", past_tense(decision))));
        }

        let text =
            "This message is no longer held: it has already been moderated, or it has expired.";
        let notice = Notice::note(&self.list, &moderator, "message no longer held", text);
        self.reply(&notice).await
    }
}
