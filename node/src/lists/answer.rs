//! Handles mail to the administrative addresses of a list: commands, confirmations and decisions.

use std::sync::Arc;

use ppsw_lists::{Join, Notice, Settings, Subscription};
use ppsw_mail::message::HeaderBuilder;
use ppsw_manage::{Decision, set_member};
use ppsw_spool::queue::{BodyReader, Envelope, Provenance, Recipient, SenderKind};

use super::{DONE, Job, content::derive, held::quarantine};
use crate::{
    auth::provenance::kind_of,
    client::{envelope::RecipientResult, traits::Whole},
};

/// Longest reason that the author of a rejected message sees.
const REASON_CHARS_MAX: usize = 300;

impl Job<'_> {
    /// Checks for bounces and auto-replies. Answering them would cause loops and backscatter.
    fn is_automatic(&self) -> bool {
        self.message.envelope.sender.is_empty() || self.received.is_automatic_reply
    }

    /// Answers a command, or passes the mail on to the managers.
    pub(super) async fn request(&mut self) -> Result<RecipientResult, String> {
        let subject = self.received.subject.trim().to_lowercase();
        let is_command = |word: &str| {
            subject == word || subject.is_empty() && self.received.first_word() == word
        };
        if !self.is_automatic() {
            if is_command("help") {
                if let Some(author) = self.received.authors.first().cloned() {
                    self.send(&Notice::help(&self.list, &author)).await?;
                }
                return DONE;
            }
            for (word, joins) in
                [("subscribe", true), ("join", true), ("unsubscribe", false), ("leave", false)]
            {
                if is_command(word) {
                    return self.join_or_leave(joins).await;
                }
            }
        }
        let (id, envelope) = (self.parts().new_id()?, self.envelope_to("owner"));
        let mut content = BodyReader::new(Arc::clone(self.replica), self.message);
        self.made.push(derive(self.replica, id, envelope, &mut content).await?);
        DONE
    }

    /// Asks the sender to confirm a subscription change (double opt-in).
    pub(super) async fn join_or_leave(&mut self, joins: bool) -> Result<RecipientResult, String> {
        let Some(who) = self.received.authors.first().cloned().filter(|_| !self.is_automatic())
        else {
            return DONE;
        };
        let settings = Settings::of(self.configuration.tables(), &self.list);
        let members = self.list.table("members");
        let is_member =
            self.configuration.tables().find(&members, &who).is_some_and(|found| !found.is_empty());
        let notice = if joins && settings.subscription == Subscription::Closed {
            let text = format!(
                "This list is closed. To subscribe, ask its managers at {}.",
                self.list.other("owner")
            );
            Notice::note(&self.list, &who, "subscription is closed", &text)
        } else if joins == is_member {
            let text = if joins { "is already subscribed" } else { "is not subscribed" };
            Notice::note(&self.list, &who, "subscription unchanged", &format!("{who} {text}."))
        } else {
            let join = Join { joins, list: self.list.name.to_owned(), address: who.clone() };
            let key = join.sign(&self.parts().site.keys, self.parts().clock.now().0);
            let key = key.ok_or("this node has not loaded the cluster's secrets yet")?;
            let url = self
                .parts()
                .link(&join)
                .filter(|_| settings.subscription == Subscription::Open || !joins);
            let reply_to = self.list.other(&format!("confirm+{key}"));
            Notice::confirm(&self.list, &who, joins, reply_to, url.as_deref())
        };
        self.send(&notice).await?;
        DONE
    }

    /// Handles the reply to the confirmation request of [`Self::join_or_leave`].
    pub(super) async fn confirm(&mut self, key: &str) -> Result<RecipientResult, String> {
        let Some(who) = self.received.authors.first().cloned().filter(|_| !self.is_automatic())
        else {
            return DONE;
        };
        let joins = Join::kind(key).unwrap_or_default();
        let join = Join { joins, list: self.list.name.to_owned(), address: who.clone() };
        if !join.is_signed(&self.parts().site.keys, key, self.parts().clock.now().0) {
            let text = "5.7.1 invalid or expired confirmation; reply within seven days, from the \
                        address that received the request";
            return Ok(RecipientResult::Failed(text.to_owned()));
        }
        let settings = Settings::of(self.configuration.tables(), &self.list);
        let is_approved = kind_of(&self.message.envelope) == SenderKind::ListPost;
        if joins && settings.subscription != Subscription::Open && !is_approved {
            return self.ask_to_join(&who, key).await;
        }
        let (site, list) = (self.parts().site.clone(), self.list.name.to_owned());
        let member = who.clone();
        crate::sys::blocking::drive(async move { set_member(&site, &list, &member, joins).await })
            .await?;
        let text = if joins { "has been subscribed" } else { "has been unsubscribed" };
        let note = Notice::note(&self.list, &who, "request confirmed", &format!("{who} {text}."));
        self.send(&note).await?;
        DONE
    }

    /// Holds a subscription request for moderation. If a moderator approves it, it comes to [`Self::confirm`] again.
    async fn ask_to_join(&mut self, who: &str, key: &str) -> Result<RecipientResult, String> {
        let id = self.parts().new_id()?;
        let why = format!("{who} wants to subscribe");
        let envelope = Envelope {
            sender: who.to_owned(),
            recipients: vec![Recipient {
                address: self.list.other(&format!("confirm+{key}")),
                ..Recipient::default()
            }],
            origin: self.parts().origin(),
            received: self.parts().clock.now(),
            quarantine: Some(quarantine(&self.list, &why)),
            provenance: Some(Provenance { kind: SenderKind::ListPost, ..Provenance::default() }),
            ..Envelope::default()
        };
        let content = HeaderBuilder::default()
            .field("From", who)
            .text("Subject", "Subscription request")
            .body("");
        self.made.push(derive(self.replica, id, envelope, &mut Whole(Some(content.into()))).await?);
        let decide = self.decision_address(id)?;
        self.send(&Notice::held(&self.list, &self.received, &why, decide, None)).await?;
        DONE
    }

    /// Handles a moderator's reply.
    pub(super) async fn moderate(&mut self, key: &str) -> Result<RecipientResult, String> {
        if self.is_automatic() {
            return DONE;
        }
        let Some(id) = self.decided(key) else {
            return Ok(RecipientResult::Failed("5.7.1 invalid moderation address".to_owned()));
        };
        let word = self.received.first_word();
        let decision = match word.as_str() {
            word if word.starts_with("approve") => Decision::Approve,
            word if word.starts_with("reject") => Decision::Reject,
            word if word.starts_with("discard") => Decision::Discard,
            _ => {
                let text = "5.6.0 the first word of your reply must be approve, reject or discard";
                return Ok(RecipientResult::Failed(text.to_owned()));
            }
        };
        let by = self.received.authors.first().cloned().unwrap_or_default();
        let reason = match decision {
            Decision::Reject => self.reason(),
            _ => String::new(),
        };
        let decided = self.parts().decide(&self.list, id, decision, &by, &reason).await?;
        if !decided {
            let text =
                "This message is no longer held: it has already been moderated, or it has expired.";
            self.send(&Notice::note(&self.list, &by, "message no longer held", text)).await?;
        }
        DONE
    }

    /// Returns the rest of the line with the decision.
    fn reason(&self) -> String {
        let line =
            self.received.text.lines().find(|line| !line.trim().is_empty()).unwrap_or_default();
        let rest =
            line.trim().split_once(|c: char| !c.is_alphanumeric()).map_or("", |(_, rest)| rest);
        rest.chars()
            .filter(|c| !c.is_control())
            .take(REASON_CHARS_MAX)
            .collect::<String>()
            .trim()
            .to_owned()
    }
}
