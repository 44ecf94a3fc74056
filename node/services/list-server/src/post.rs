//! Turns a post into the copy for the members of a list, and holds that if it needs approval.
//!
//! The copy gets the list's header and footer, and is queued for `LIST-outgoing`. It is complete
//! before it is held, so an approval only has to release it.
//!
//! A list's changes can break the author's DKIM signature. If their domain has a *strict* DMARC
//! policy, the members' servers would then refuse the copy. In that case, the list puts its own
//! address into `From` (see [`Job::choose_author`]).

use ppsw_base::{Envelope, MessageId, Provenance, SenderKind, Status, levels::HOLD_LEVEL};
use ppsw_client::{diagnostic::Diagnostic, envelope::RecipientResult};
use ppsw_deliver::content::copy::{MessageCopy, Urgency};
use ppsw_interface::Cluster as _;
use ppsw_list_rules::{
    Author, List, Notice, PostVerdict, Settings, compose, judge, personal_fields,
};
use ppsw_mail::{
    canonical,
    message::{
        Authors,
        change::{Addition, Purpose},
        header_and_body,
    },
};
use ppsw_sign_and_verify::{
    alignment,
    provenance::{inferred, is_verified_post, signing_domain},
    sign::{Form, SharedHash, Signer, sign},
};

use super::{Job, ListError, discarded, done, held::quarantine, moderators::HeldKind};

/// Returns the answer for a post that reaches neither members nor moderators.
pub(super) fn refusal(verdict: &PostVerdict) -> Option<RecipientResult> {
    match verdict {
        PostVerdict::Refuse(why) => Some(RecipientResult::Failed(Diagnostic::from_coded_text(why))),
        PostVerdict::Discard(why) => Some(discarded(why)),
        PostVerdict::Distribute | PostVerdict::Moderate(_) | PostVerdict::Confirm(_) => None,
    }
}

/// Returns the reason to hold the copy for the members, if there is one.
fn hold_reason(verdict: &PostVerdict) -> Option<String> {
    match verdict {
        PostVerdict::Moderate(why) => Some(why.clone()),
        PostVerdict::Confirm(members) => {
            Some(format!("its author has to confirm that {members} people should get it"))
        }
        _ => None,
    }
}

impl Job<'_> {
    /// Makes the copy for the members, which is held if somebody has to approve it.
    pub(super) async fn post(&mut self) -> Result<RecipientResult, ListError> {
        let settings = Settings::of(self.configuration.tables(), &self.list);
        let sender = &self.message.envelope.sender;
        let judging = || judge(&self.configuration, &self.list, &settings, sender, &self.received);
        let (verdict, misses) = self.configuration.tables().watch(judging);
        // The right to post may come from another table than the list's own, as for the staff.
        if matches!(verdict, PostVerdict::Refuse(_) | PostVerdict::Moderate(_))
            && let Some(awaited) = misses.unknown()
        {
            return Err(ListError::Awaited(awaited));
        }
        if let Some(answer) = refusal(&verdict) {
            return Ok(answer);
        }

        let hold_reason = hold_reason(&verdict);
        if hold_reason.is_some() && !self.deps().plane.supports(HOLD_LEVEL) {
            return Err(ListError::HoldUnsupported);
        }

        let provenance = self.provenance().await;
        let (_header, body) = header_and_body(&self.head.bytes);
        if body.is_empty() && !self.head.is_whole() {
            let text = "the header is too long, or no empty line separates it from the body";
            return Ok(RecipientResult::Failed(Diagnostic::local(Status::TOO_LARGE, text)));
        }
        let copy = Box::pin(self.copy_for_members(&settings, &provenance)).await?;
        let id = self.deps().new_id()?;
        if let Some(why) = &hold_reason {
            self.request_approval(id, &verdict, why).await?;
        }

        let text = match &hold_reason {
            Some(why) => format!("held for approval as {id}, because {why}"),
            None => format!("queued for the members as {id}"),
        };
        let quarantine = hold_reason.map(|why| quarantine(&self.list, &why));
        // A footer or description may add 8-bit characters.
        let envelope = Envelope { eight_bit: true, quarantine, ..self.envelope_to("outgoing") };
        let mut copy = copy.reader(self.replica, self.message);
        self.pass_on(id, envelope, &mut copy).await?;
        Ok(done(text))
    }

    /// Gives the post the list's header and footer, and signs it for its author if possible.
    async fn copy_for_members(
        &self,
        settings: &Settings,
        provenance: &Provenance,
    ) -> Result<MessageCopy, ListError> {
        let mut copy = self.compose(settings.clone(), Author::Kept).await;
        let author = self.choose_author(settings, provenance, &copy).await?;
        if author == Author::List {
            copy = self.compose(settings.clone(), author).await;
        }

        if !settings.footer.is_empty() {
            self.add_footer(&mut copy, &settings.footer).await?;
        }

        // Later, this would break the signature for the author.
        if provenance.needs_short_lines {
            copy.shorten_lines(self.replica, self.message, Urgency::Submitted)
                .await
                .map_err(ListError::content)?;
        }

        match author {
            Author::Kept => self.sign(copy, provenance).await,
            Author::List => Ok(copy),
        }
    }

    /// Adds the footer wherever the body allows it, and logs any omission. Only a failure to read
    /// the post is an error.
    async fn add_footer(&self, copy: &mut MessageCopy, text: &str) -> Result<(), ListError> {
        let footer = Addition { purpose: Purpose::Footer, plain: text, html: None };
        let added = copy.add_to_body(self.replica, self.message, footer).await;
        let omission = match added.map_err(ListError::content)? {
            Ok(None) => return Ok(()),
            Ok(Some(obstacle)) => format!("adds no footer to one alternative: {obstacle}"),
            Err(obstacle) => format!("adds no footer: {obstacle}"),
        };
        self.deps().log.change(self.message.id, format!("list {} {omission}", self.list.name));
        Ok(())
    }

    /// Asks the moderators or the author whether the held copy should go out.
    async fn request_approval(
        &mut self,
        copy_id: MessageId,
        verdict: &PostVerdict,
        why: &str,
    ) -> Result<(), ListError> {
        if let PostVerdict::Confirm(member_count) = verdict
            && let Some(author) = self.received.authors.first()
            && !self.is_automatic()
            && self.may_reply_to(author).await
        {
            let reply_to = self.moderation_address(copy_id)?;
            let is_verified = is_verified_post(&self.message.envelope);
            let subject = if is_verified { Some(self.received.subject.as_str()) } else { None };
            let notice = Notice::large(&self.list, author, *member_count, subject, reply_to);
            return self.send(&notice).await;
        }
        self.tell_moderators(copy_id, HeldKind::Post { why }).await
    }

    /// Returns what is known about the origin of the post, or infers it if nothing was recorded.
    async fn provenance(&self) -> Provenance {
        let envelope = &self.message.envelope;
        if let Some(recorded) = &envelope.provenance {
            // Another list may have replaced the author in its copy.
            let signs = recorded.signs && recorded.kind != SenderKind::ListPost;
            return Provenance { signs, ..recorded.clone() };
        }
        let authors = self.head.parse(|head| Authors::of(header_and_body(head).0)).await;
        Box::pin(inferred(&self.configuration, envelope, authors)).await
    }

    /// Decides whose address goes into `From`. The list takes the author's place if `with_author`,
    /// the copy that still names the author, would fail DMARC or would pass it undeservedly.
    async fn choose_author(
        &self,
        settings: &Settings,
        provenance: &Provenance,
        with_author: &MessageCopy,
    ) -> Result<Author, ListError> {
        let dns = &*self.deps().dns;
        let key_ring = self.deps().keys.current().await;
        let is_authenticated = alignment::is_proven(provenance);
        // The list's DKIM signature must not vouch for an unauthenticated author in our domains.
        let vouching_key =
            if is_authenticated { None } else { key_ring.of(self.list.domain).first() };
        let authors = self.head.parse(|head| Authors::of(header_and_body(head).0)).await;
        if authors.addresses().is_empty() && (settings.changes_messages() || vouching_key.is_some())
        {
            return Ok(Author::List);
        }

        let mut strict_domains = Vec::new();
        for domain in authors.domains() {
            let domain = canonical(domain).into_owned();
            if let Some(key) = vouching_key
                && alignment::is_vouched_for(dns, &domain, &key.domain).await
            {
                return Ok(Author::List);
            }
            if alignment::forbids_changes(dns, &domain).await {
                strict_domains.push(domain);
            }
        }
        if strict_domains.is_empty() {
            return Ok(Author::Kept);
        }
        if settings.changes_messages() {
            return Ok(Author::List);
        }

        let author_key =
            self.signing_domain(provenance).and_then(|domain| key_ring.of(domain).first());
        let author_signer = author_key.map(|key| &*key.domain);
        let passes =
            self.passes_dmarc(with_author, &strict_domains, provenance, author_signer).await?;
        Ok(if passes { Author::Kept } else { Author::List })
    }

    /// Whether the copy that still names the author will pass DMARC for all `strict_domains`.
    /// `author_signer` is the domain of the key with which this cluster signs for the author.
    async fn passes_dmarc(
        &self,
        with_author: &MessageCopy,
        strict_domains: &[String],
        provenance: &Provenance,
        author_signer: Option<&str>,
    ) -> Result<bool, ListError> {
        // The author's SPF never covers a list, so the copy needs a valid DKIM signature. The
        // fields that each member gets may break one, so it is verified with a sample of them.
        let unsubscribe_fields = personal_fields(&self.list, Some("https://list.invalid/"));
        let mut copy = with_author.reader(self.replica, self.message);
        let now = self.deps().clock.now();
        let signers = alignment::valid_signers(
            &self.deps().dns,
            &mut copy,
            &unsubscribe_fields,
            strict_domains.to_vec(),
            now,
        );
        let mut confirmed_domains = signers.await.map_err(ListError::content)?;

        // The signatures that this cluster is going to add count as well.
        confirmed_domains.extend(author_signer.map(str::to_owned));
        if alignment::is_proven(provenance) {
            confirmed_domains.push(self.list.domain.to_owned());
        }

        for domain in strict_domains {
            if !alignment::passes(&*self.deps().dns, domain, &confirmed_domains).await {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the author's domain, if this cluster may sign the post for it.
    fn signing_domain<'a>(&self, provenance: &'a Provenance) -> Option<&'a str> {
        signing_domain(provenance).filter(|own| self.configuration.signs_for(own))
    }

    /// Returns the post with the header for the members.
    async fn compose(&self, settings: Settings, author: Author) -> MessageCopy {
        let name = self.list.name.to_owned();
        let domain = self.list.domain.to_owned();
        let sender = self.message.envelope.sender.clone();
        self.head
            .parse(move |head| {
                let list = List { name: &name, domain: &domain };
                let (old, body) = header_and_body(head);
                let new = compose(old, &sender, &list, &settings, author);
                MessageCopy::with_header(new, head.len() - body.len())
            })
            .await
    }

    /// Signs a copy for its author, if this cluster would do so without the list. Otherwise it
    /// could fail DMARC.
    async fn sign(
        &self,
        copy: MessageCopy,
        provenance: &Provenance,
    ) -> Result<MessageCopy, ListError> {
        let Some(domain) = self.signing_domain(provenance) else { return Ok(copy) };
        let ring = self.deps().keys.current().await;
        let now = self.deps().clock.now();
        let mut reader = copy.reader(self.replica, self.message);
        let hash = SharedHash::default();
        let signer = Signer::Dkim(domain, &self.configuration.options().dkim_sign_headers);
        let form = Form { fold_long_lines: copy.folds_long_lines, ..Form::default() };
        let signature = sign(&ring, signer, &mut reader, form, &hash, now).await;
        Ok(copy.with_fields_before(signature.map_err(ListError::content)?))
    }
}
