//! Posts: messages for the members of a list.

use std::sync::Arc;

use ppsw_control::HOLD_LEVEL;
use ppsw_lists::{Author, Composed, Letter, List, Post, Settings, Verdict, compose, judge};
use ppsw_spool::queue::{Envelope, MessageId};

use super::{
    DONE, Job, author,
    content::{Copy, derive},
    held::quarantine,
};
use crate::{
    client::envelope::Answer,
    dkim::{Form, Signer, sign},
};

/// Returns the answer for a post that reaches neither members nor moderators.
pub(super) fn refusal(verdict: &Verdict) -> Option<Answer> {
    match verdict {
        Verdict::Refuse(why) => Some(Answer::Failed(why.clone())),
        Verdict::Discard => {
            Some(Answer::Delivered("discarded: it is an automatic reply".to_owned()))
        }
        Verdict::Distribute | Verdict::Moderate(_) | Verdict::Confirm(_) => None,
    }
}

impl Job<'_> {
    /// Makes the copy for the members, which is held if somebody has to approve it.
    pub(super) async fn post(&mut self) -> Result<Answer, String> {
        let settings = Settings::of(self.configuration.tables(), &self.list);
        let sender = &self.message.envelope.sender;
        let verdict = judge(&self.configuration, &self.list, &settings, sender, &self.received);
        if let Some(answer) = refusal(&verdict) {
            return Ok(answer);
        }
        let why = match &verdict {
            Verdict::Moderate(why) => Some(why.clone()),
            Verdict::Confirm(members) => {
                Some(format!("its author has to confirm that {members} people should get it"))
            }
            _ => None,
        };
        if why.is_some() && !self.parts().plane.supports(HOLD_LEVEL) {
            return Err("held messages need a newer ppswd on every node".to_owned());
        }
        let author = match settings.changes_messages() {
            true => self.author().await,
            false => Author::Kept,
        };
        let mut composed = self.compose(settings, author).await;
        if composed.body_start == self.head.bytes.len() && !self.head.is_whole() {
            let text = "5.3.4 the header is too long, or no empty line separates it from the body";
            return Ok(Answer::Failed(text.to_owned()));
        }
        self.sign(&mut composed, author).await?;
        let id = self.parts().new_id()?;
        if let Some(why) = &why {
            self.ask_about(id, &verdict, why).await?;
        }
        // A footer or description may add 8-bit characters.
        let quarantine = why.map(|why| quarantine(&self.list, &why));
        let envelope = Envelope { eight_bit: true, quarantine, ..self.envelope_to("outgoing") };
        let mut copy = Copy::new(self.replica, self.message, &composed);
        self.made.push(derive(self.replica, id, envelope, &mut copy).await?);
        DONE
    }

    /// Asks the moderators or the author whether the held copy should go out.
    async fn ask_about(
        &mut self,
        copy: MessageId,
        verdict: &Verdict,
        why: &str,
    ) -> Result<(), String> {
        let decide = self.decision_address(copy)?;
        let letter = match (verdict, self.received.authors.first()) {
            (Verdict::Confirm(members), Some(author)) => {
                Letter::large(&self.list, author, *members, &self.received, decide)
            }
            _ => {
                let url = &self.parts().site.settings.url;
                let page = format!("{url}/manage/lists/{}/held", self.list.name);
                let page = Some(page.as_str()).filter(|_| !url.is_empty());
                Letter::held(&self.list, &self.received, why, decide, page)
            }
        };
        self.send(&letter).await
    }

    /// Returns whose name stands above a changed message.
    async fn author(&self) -> Author {
        let author = self.received.authors.first().and_then(|author| author.rsplit_once('@'));
        let Some((_, domain)) = author else { return Author::List };
        match author::forbids_changes(&*self.parts().dns, domain).await {
            true => Author::List,
            false => Author::Kept,
        }
    }

    async fn compose(&self, settings: Settings, author: Author) -> Composed {
        let (name, domain) = (self.list.name.to_owned(), self.list.domain.to_owned());
        let (id, eight_bit) = (self.message.id.to_string(), self.message.envelope.eight_bit);
        let received = Arc::clone(&self.received);
        let work = move |head: &[u8]| {
            let list = List { name: &name, domain: &domain };
            compose(Post { head, eight_bit, id: &id }, &received, &list, &settings, author)
        };
        self.head.parse(work).await
    }

    /// Signs a copy for its author, if this cluster would do so without the list. Otherwise the author's domain could
    /// disown it (DMARC).
    async fn sign(&self, composed: &mut Composed, author: Author) -> Result<(), String> {
        let (origin, options) = (&self.message.envelope.origin, self.configuration.options());
        let is_ours = options.dkim_personalities.contains(&origin.personality);
        let ring = self.parts().keys.current().await;
        if author == Author::List || !is_ours || ring.is_empty() {
            return Ok(());
        }
        let wanted = |domain: &str| self.configuration.signs_for(domain);
        let mut copy = Copy::new(self.replica, self.message, composed);
        let now = self.parts().clock.now();
        let signature = sign(&ring, Signer::Author(&wanted), &mut copy, Form::default(), now).await;
        composed.before.splice(..0, signature.map_err(|error| error.to_string())?);
        Ok(())
    }
}
