//! Posts: messages for the members of a list.

use std::sync::Arc;

use ppsw_control::HOLD_LEVEL;
use ppsw_lists::{Author, Composed, List, Notice, Post, Settings, Verdict, compose, judge};
use ppsw_mail::message::{Authors, header_and_body};
use ppsw_policy::tables::canonical;
use ppsw_spool::queue::{AuthResult, Envelope, MessageId, Provenance};

use super::{
    DONE, Job, author,
    content::{Copy, derive},
    held::quarantine,
};
use crate::{
    auth::{
        provenance::{inferred, signing_domain},
        sign::{Form, Signer, sign},
    },
    client::envelope::RecipientResult,
};

/// Returns the answer for a post that reaches neither members nor moderators.
pub(super) fn refusal(verdict: &Verdict) -> Option<RecipientResult> {
    match verdict {
        Verdict::Refuse(why) => Some(RecipientResult::Failed(why.clone())),
        Verdict::Discard => {
            Some(RecipientResult::Delivered("discarded: it is an automatic reply".to_owned()))
        }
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
        let author = self.author(&settings, &provenance).await;
        let mut composed = self.compose(settings, author).await;
        if composed.body_start == self.head.bytes.len() && !self.head.is_whole() {
            let text = "5.3.4 the header is too long, or no empty line separates it from the body";
            return Ok(RecipientResult::Failed(text.to_owned()));
        }
        if author == Author::Kept {
            self.sign(&mut composed, &provenance).await?;
        }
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
        let notice = match (verdict, self.received.authors.first()) {
            (Verdict::Confirm(members), Some(author)) => {
                Notice::large(&self.list, author, *members, &self.received, decide)
            }
            _ => {
                let url = &self.parts().site.settings.url;
                let page = format!("{url}/manage/lists/{}/held", self.list.name);
                let page = Some(page.as_str()).filter(|_| !url.is_empty());
                Notice::held(&self.list, &self.received, why, decide, page)
            }
        };
        self.send(&notice).await
    }

    async fn provenance(&self) -> Provenance {
        let envelope = &self.message.envelope;
        if let Some(known) = &envelope.provenance {
            return known.clone();
        }
        let authors = self.head.parse(|head| Authors::of(header_and_body(head).0)).await;
        Box::pin(inferred(&self.configuration, envelope, authors)).await
    }

    /// Decides whose address is in `From` of the members' copy.
    async fn author(&self, settings: &Settings, provenance: &Provenance) -> Author {
        let (dns, ring) = (&*self.parts().dns, self.parts().keys.current().await);
        let is_proven = provenance.signs
            || provenance
                .authentication
                .as_ref()
                .is_some_and(|found| found.dmarc == AuthResult::Pass);
        // The list's DKIM signature must not vouch for an unauthenticated author in our domains.
        let signer = ring.of(self.list.domain).first().filter(|_| !is_proven);
        let authors = self.head.parse(|head| Authors::of(header_and_body(head).0)).await;
        if authors.addresses().is_empty() && (settings.changes_messages() || signer.is_some()) {
            return Author::List;
        }
        for domain in authors.domains() {
            let domain = canonical(domain);
            let is_rewritten = match signer {
                Some(key) if author::is_vouched_for(dns, &domain, &key.domain).await => true,
                _ => settings.changes_messages() && author::forbids_changes(dns, &domain).await,
            };
            if is_rewritten {
                return Author::List;
            }
        }
        Author::Kept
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

    /// Signs a copy for its author, if this cluster would do so without the list. Otherwise it could fail DMARC.
    async fn sign(&self, composed: &mut Composed, provenance: &Provenance) -> Result<(), String> {
        let domain = signing_domain(provenance).filter(|own| self.configuration.signs_for(own));
        let Some(domain) = domain else { return Ok(()) };
        let (ring, now) = (self.parts().keys.current().await, self.parts().clock.now());
        let mut copy = Copy::new(self.replica, self.message, composed);
        let signature = sign(&ring, Signer::Dkim(domain), &mut copy, Form::default(), now).await;
        composed.before.splice(..0, signature.map_err(|error| error.to_string())?);
        Ok(())
    }
}
