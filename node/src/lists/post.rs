//! Posts: messages for the members of a list.

use std::sync::Arc;

use ppsw_base::{Envelope, MessageId, Provenance, Status, levels::HOLD_LEVEL};
use ppsw_lists::{
    Author, Composed, List, Notice, Post, Settings, Verdict, compose, judge, personal_fields,
};
use ppsw_mail::{
    canonical,
    message::{Authors, header_and_body},
};

use super::{Job, author, content::Copy, discarded, done, held::quarantine, moderators::Held};
use crate::{
    auth::{
        provenance::{inferred, is_verified_post, signing_domain},
        sign::{Form, SharedHash, Signer, sign},
    },
    client::{diagnostic::Diagnostic, envelope::RecipientResult},
    deliver::content::derived::derive,
};

/// Returns the answer for a post that reaches neither members nor moderators.
pub(super) fn refusal(verdict: &Verdict) -> Option<RecipientResult> {
    match verdict {
        Verdict::Refuse(why) => Some(RecipientResult::Failed(Diagnostic::from_coded_text(why))),
        Verdict::Discard(why) => Some(discarded(why)),
        Verdict::Distribute | Verdict::Moderate(_) | Verdict::Confirm(_) => None,
    }
}

impl Job<'_> {
    /// Makes the copy for the members, which is held if somebody has to approve it.
    pub(super) async fn post(&mut self) -> Result<RecipientResult, String> {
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
        let provenance = self.provenance().await;
        let mut composed = self.compose(settings.clone(), Author::Kept).await;
        if composed.body_start == self.head.bytes.len() && !self.head.is_whole() {
            let text = "the header is too long, or no empty line separates it from the body";
            return Ok(RecipientResult::Failed(Diagnostic::local(Status::TOO_LARGE, text)));
        }
        match Box::pin(self.author(&settings, &provenance, &composed)).await? {
            Author::Kept => self.sign(&mut composed, &provenance).await?,
            Author::List => composed = self.compose(settings, Author::List).await,
        }
        let id = self.parts().new_id()?;
        if let Some(why) = &why {
            self.ask_about(id, &verdict, why).await?;
        }
        let text = match &why {
            Some(why) => format!("held for approval as {id}, because {why}"),
            None => format!("queued for the members as {id}"),
        };
        // A footer or description may add 8-bit characters.
        let quarantine = why.map(|why| quarantine(&self.list, &why));
        let envelope = Envelope { eight_bit: true, quarantine, ..self.envelope_to("outgoing") };
        let mut copy = Copy::new(self.replica, self.message, &composed);
        self.made.push(derive(self.replica, id, envelope, &mut copy).await?);
        Ok(done(text))
    }

    /// Asks the moderators or the author whether the held copy should go out.
    async fn ask_about(
        &mut self,
        copy: MessageId,
        verdict: &Verdict,
        why: &str,
    ) -> Result<(), String> {
        if let (Verdict::Confirm(members), Some(author)) = (verdict, self.received.authors.first())
            && !self.is_automatic()
            && self.may_reply_to(author).await
        {
            let decide = self.decision_address(copy)?;
            let is_verified = is_verified_post(&self.message.envelope);
            let subject = is_verified.then_some(self.received.subject.as_str());
            let notice = Notice::large(&self.list, author, *members, subject, decide);
            return self.send(&notice).await;
        }
        self.tell_moderators(copy, Held::Post { why }).await
    }

    async fn provenance(&self) -> Provenance {
        let envelope = &self.message.envelope;
        if let Some(known) = &envelope.provenance {
            return known.clone();
        }
        let authors = self.head.parse(|head| Authors::of(header_and_body(head).0)).await;
        Box::pin(inferred(&self.configuration, envelope, authors)).await
    }

    /// Decides whose address is in `From` of the members' copy. `kept` is the copy with the author's.
    async fn author(
        &self,
        settings: &Settings,
        provenance: &Provenance,
        kept: &Composed,
    ) -> Result<Author, String> {
        let (dns, ring) = (&*self.parts().dns, self.parts().keys.current().await);
        let is_proven = author::is_proven(provenance);
        // The list's DKIM signature must not vouch for an unauthenticated author in our domains.
        let signer = ring.of(self.list.domain).first().filter(|_| !is_proven);
        let authors = self.head.parse(|head| Authors::of(header_and_body(head).0)).await;
        if authors.addresses().is_empty() && (settings.changes_messages() || signer.is_some()) {
            return Ok(Author::List);
        }
        let mut strict = Vec::new();
        for domain in authors.domains() {
            let domain = canonical(domain).into_owned();
            if let Some(key) = signer
                && author::is_vouched_for(dns, &domain, &key.domain).await
            {
                return Ok(Author::List);
            }
            if author::forbids_changes(dns, &domain).await {
                strict.push(domain);
            }
        }
        if strict.is_empty() {
            return Ok(Author::Kept);
        }
        if settings.changes_messages() {
            return Ok(Author::List);
        }
        // The author's SPF never covers a list, and a signature may cover fields that the list adds.
        let added = personal_fields(&self.list, Some("https://list.invalid/"));
        let (mut copy, now) =
            (Copy::new(self.replica, self.message, kept), self.parts().clock.now());
        let signers =
            author::valid_signers(&self.parts().dns, &mut copy, &added, strict.clone(), now);
        let mut confirmed = signers.await.map_err(|error| error.to_string())?;
        let own = self.signing_domain(provenance).and_then(|domain| ring.of(domain).first());
        confirmed.extend(own.map(|key| key.domain.to_string()));
        confirmed.extend(is_proven.then(|| self.list.domain.to_owned()));
        for domain in &strict {
            if !author::passes(dns, domain, &confirmed).await {
                return Ok(Author::List);
            }
        }
        Ok(Author::Kept)
    }

    fn signing_domain<'a>(&self, provenance: &'a Provenance) -> Option<&'a str> {
        signing_domain(provenance).filter(|own| self.configuration.signs_for(own))
    }

    async fn compose(&self, settings: Settings, author: Author) -> Composed {
        let (name, domain) = (self.list.name.to_owned(), self.list.domain.to_owned());
        let (id, eight_bit) = (self.message.id.to_string(), self.message.envelope.eight_bit);
        let (received, sender) = (Arc::clone(&self.received), self.message.envelope.sender.clone());
        let work = move |head: &[u8]| {
            let list = List { name: &name, domain: &domain };
            compose(
                Post { head, eight_bit, id: &id, sender: &sender },
                &received,
                &list,
                &settings,
                author,
            )
        };
        self.head.parse(work).await
    }

    /// Signs a copy for its author, if this cluster would do so without the list. Otherwise it could fail DMARC.
    async fn sign(&self, composed: &mut Composed, provenance: &Provenance) -> Result<(), String> {
        let Some(domain) = self.signing_domain(provenance) else { return Ok(()) };
        let (ring, now) = (self.parts().keys.current().await, self.parts().clock.now());
        let mut copy = Copy::new(self.replica, self.message, composed);
        let (form, hash) = (Form::default(), SharedHash::default());
        let signer = Signer::Dkim(domain, &self.configuration.options().dkim_sign_headers);
        let signature = sign(&ring, signer, &mut copy, form, &hash, now).await;
        composed.before.splice(..0, signature.map_err(|error| error.to_string())?);
        Ok(())
    }
}
