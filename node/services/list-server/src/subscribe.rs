//! Handles requests to join or leave a list (double opt-in).
//!
//! 1. A request arrives by mail, or from a web page. The list asks its address to confirm it. The
//!    question carries a signed key, so no pending request has to be stored.
//! 2. The reply comes to `LIST-confirm+KEY`. If the key is valid, the membership changes.
//! 3. If the list needs approval, it instead holds a message of its own to that address. When a
//!    moderator releases it, it arrives like a reply, and is recognised as approved.
//!
//! Anybody can forge a request, so the mail that it causes is limited.

use ppsw_base::Envelope;
use ppsw_client::envelope::RecipientResult;
use ppsw_list_rules::{
    Admission, List, MembershipRequest, Notice, Received, admission, membership::MEMBERS,
};
use ppsw_mail::{AddrSpec, message::HeaderBuilder};
use ppsw_policy::{AddressForm, tables::Tables};
use ppsw_sign_and_verify::alignment::is_proven;
use ppsw_web::set_member;

use super::{
    Job, ListDeps, ListError, Lists, TOO_MANY_REPLIES, answer::AUTOMATIC, discarded, done,
    held::quarantine, moderators::HeldKind,
};

const BANNED: &str = "its sender is banned from the list";
const NO_AUTHOR: &str = "its From header has no address";

/// The result of a request to subscribe that was made on a web page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Asked {
    Sent,
    /// The address is banned or has had enough mail. The page must not reveal this.
    Withheld,
    InvalidAddress,
}

/// The list's answer to a request.
enum JoinResponse {
    Send(Notice),
    /// The text says why, for the log.
    Withhold(&'static str),
}

fn is_member(tables: &Tables, list: &List<'_>, address: &str) -> bool {
    tables.find(&list.table(MEMBERS), address).is_some_and(|found| !found.is_empty())
}

fn closed_notice(list: &List<'_>, subscriber: &str) -> Notice {
    let text =
        format!("This list is closed. To subscribe, ask its managers at {}.", list.other("owner"));
    Notice::note(list, subscriber, "subscription is closed", &text)
}

fn unchanged_notice(
    list: &List<'_>,
    MembershipRequest { joins, address, .. }: &MembershipRequest,
) -> Notice {
    let text = if *joins { "is already subscribed" } else { "is not subscribed" };
    Notice::note(list, address, "subscription unchanged", &format!("{address} {text}."))
}

impl Lists {
    /// Sends an address what it would get for mail to `LIST-subscribe`, under the same limits.
    ///
    /// # Errors
    /// Why nothing could be sent.
    pub async fn ask_to_subscribe(&self, list: &List<'_>, address: &str) -> Result<Asked, String> {
        let deps = &self.0.get().ok_or("this node is starting")?.deps;

        // A reply is matched by its `From` field, so the address must survive being written there.
        let address = AddrSpec::new(address.trim()).key();
        let probe = HeaderBuilder::default().field("From", &address).body("");
        if Received::read(probe.as_bytes()).authors != [address.as_str()] {
            return Ok(Asked::InvalidAddress);
        }

        let request = MembershipRequest { joins: true, list: list.name.to_owned(), address };
        let answer = deps.answer(list, &request, false).await.map_err(|error| error.to_string())?;
        let JoinResponse::Send(notice) = answer else {
            return Ok(Asked::Withheld);
        };
        deps.own_mail
            .send(AddressForm::Original, |id, now| deps.render_notice(list, &notice, id, now))
            .await?;
        Ok(Asked::Sent)
    }
}

impl ListDeps {
    /// Writes the request for confirmation, or the reason why there is none. `is_counted` means
    /// that an earlier attempt has already counted this request against the limits.
    async fn answer(
        &self,
        list: &List<'_>,
        request: &MembershipRequest,
        is_counted: bool,
    ) -> Result<JoinResponse, ListError> {
        let configuration = self.configuration.borrow().clone();
        let tables = configuration.tables();
        let subscriber = request.address.as_str();
        let admission =
            if request.joins { admission(tables, list, subscriber) } else { Admission::Open };
        let notice = match admission {
            Admission::Banned => return Ok(JoinResponse::Withhold(BANNED)),
            _ if request.joins == is_member(tables, list, subscriber) => {
                unchanged_notice(list, request)
            }
            Admission::Closed => closed_notice(list, subscriber),
            Admission::Open | Admission::NeedsApproval => {
                let key = request.sign(&self.site.keys, self.clock.now().0);
                let key = key.ok_or(ListError::NoSecrets)?;
                if !is_counted && !self.may_request_confirmation(request).await {
                    return Ok(JoinResponse::Withhold(
                        "its sender has already been asked to confirm",
                    ));
                }
                let url = self.membership_link(request).filter(|_| admission == Admission::Open);
                let reply_to = self.reply_address(list, &format!("confirm+{key}"));
                Notice::confirm(list, subscriber, request.joins, reply_to, url.as_deref())
            }
        };

        if is_counted || self.may_reply_to(subscriber).await {
            Ok(JoinResponse::Send(notice))
        } else {
            Ok(JoinResponse::Withhold(TOO_MANY_REPLIES))
        }
    }
}

impl Job<'_> {
    /// Returns the request of the message's author to join or leave, if it has an author.
    fn author_request(&self, joins: bool) -> Option<MembershipRequest> {
        let mut address = self.received.authors.first()?.clone();
        let is_listed = |it: &String| is_member(self.configuration.tables(), &self.list, it);
        // A member may be listed under another address of the same person.
        if !joins && !is_listed(&address) {
            let mut others = self.configuration.addresses_of_author(&address).into_iter();
            address = others.find(is_listed).unwrap_or(address);
        }
        Some(MembershipRequest { joins, list: self.list.name.to_owned(), address })
    }

    pub(super) async fn request_to_join(&mut self) -> Result<RecipientResult, ListError> {
        self.join_or_leave(true).await
    }

    pub(super) async fn request_to_leave(&mut self) -> Result<RecipientResult, ListError> {
        self.join_or_leave(false).await
    }

    /// Asks the sender to confirm a subscription change.
    async fn join_or_leave(&mut self, joins: bool) -> Result<RecipientResult, ListError> {
        // The unsubscribe button of a mail program sends automatic mail, but on a person's behalf.
        let is_unsubscribe_button =
            !joins && self.received.asks_to_leave && !self.message.envelope.sender.is_empty();
        if self.is_automatic() && !is_unsubscribe_button {
            return Ok(discarded(AUTOMATIC));
        }
        let Some(request) = self.author_request(joins) else { return Ok(discarded(NO_AUTHOR)) };

        // An authenticated member who pressed that button leaves at once. Their mail program has
        // already asked them, so they will not expect another question.
        if self.is_automatic()
            && self.received.authors.len() == 1
            && self.message.envelope.provenance.as_ref().is_some_and(is_proven)
            && is_member(self.configuration.tables(), &self.list, &request.address)
        {
            return self.change_membership(request).await;
        }

        let is_counted = self.deps().is_repeated_attempt(self.message.id, self.address).await;
        match self.deps().answer(&self.list, &request, is_counted).await? {
            JoinResponse::Send(notice) => self.send(&notice).await.map(|()| done("answered")),
            JoinResponse::Withhold(why) => Ok(discarded(why)),
        }
    }

    /// Handles the reply to a request for confirmation, by the settings that apply now.
    pub(super) async fn confirm(&mut self, key: &str) -> Result<RecipientResult, ListError> {
        if self.is_automatic() {
            return Ok(discarded(AUTOMATIC));
        }
        let joins = MembershipRequest::kind(key).unwrap_or_default();
        let Some(request) = self.author_request(joins) else {
            return Ok(discarded(NO_AUTHOR));
        };

        // An approved request needs no valid key. That was checked before the request was held, and
        // may have expired since.
        let is_approved = self.is_queued_by_list();
        if !is_approved
            && !request.is_signed(&self.deps().site.keys, key, self.deps().clock.now().0)
        {
            let text = "5.7.1 invalid or expired confirmation; reply within seven days, from the \
                        address that received the request";
            return Ok(self.refuse(text).await);
        }

        let tables = self.configuration.tables();
        let list = self.list;
        let subscriber = request.address.as_str();
        let admission =
            if request.joins { admission(tables, &list, subscriber) } else { Admission::Open };
        match admission {
            Admission::Banned => Ok(discarded(BANNED)),
            Admission::Open => self.change_membership(request).await,
            _ if is_approved => self.change_membership(request).await,
            _ if is_member(tables, &list, subscriber) => {
                self.reply(&unchanged_notice(&list, &request)).await
            }
            Admission::Closed => self.reply(&closed_notice(&list, subscriber)).await,
            Admission::NeedsApproval => self.hold_request(subscriber, key).await,
        }
    }

    /// Adds or removes the member, and tells them.
    async fn change_membership(
        &mut self,
        MembershipRequest { joins, list, address }: MembershipRequest,
    ) -> Result<RecipientResult, ListError> {
        let site = self.deps().site.clone();
        let member = address.clone();
        let saving = async move { set_member(&site, &list, &member, joins).await };
        ppsw_sys::blocking::drive(saving).await.map_err(ListError::Tables)?;

        let text =
            format!("{address} has been {}", if joins { "subscribed" } else { "unsubscribed" });
        let note = Notice::note(&self.list, &address, "request confirmed", &format!("{text}."));
        self.reply(&note).await?;
        Ok(done(text))
    }

    /// Holds a subscription request for moderation. If a moderator approves it, it comes to
    /// [`Self::confirm`] again.
    async fn hold_request(
        &mut self,
        subscriber: &str,
        key: &str,
    ) -> Result<RecipientResult, ListError> {
        let why = format!("{subscriber} wants to subscribe");
        let envelope = Envelope {
            sender: subscriber.to_owned(),
            quarantine: Some(quarantine(&self.list, &why)),
            ..self.envelope_to(&format!("confirm+{key}"))
        };
        let id = self.queue_own(envelope, subscriber, "Subscription request").await?;
        self.tell_moderators(id, HeldKind::Request { subscriber }).await?;
        Ok(done(format!("held for approval as {id}, because {why}")))
    }
}
