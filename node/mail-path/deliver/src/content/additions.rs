//! The tags, banners, disclaimers and fields that a transport adds to its copy of a message. The
//! provenance of the message, which records who sent it and how it was authenticated, decides which
//! of them apply.
//!
//! Mail from outside can get a tag in its subject and a banner, and that of our own senders a
//! disclaimer. Last, if a forwarded copy would fail the DMARC policy of its author, `From` may be
//! replaced by an address of ours.

use std::{fmt::Display, sync::Arc};

use ppsw_base::{FilterVerdict, Provenance, SenderKind};
use ppsw_mail::{
    AddrSpec, escaped_address,
    message::{
        Authors, Header, HeaderBuilder,
        change::{Addition, AdditionError, NewAuthor, Purpose, replace_author},
        scan_header,
    },
};
use ppsw_policy::{
    Configuration, FieldChange,
    route::{Changes, Protocol},
};
use ppsw_sign_and_verify::{
    alignment,
    provenance::{first_author, is_from_outside, signing_domain},
};
use ppsw_spool::{
    log::LogError,
    queue::{QueuedMessage, Replica},
};

use super::{copy::MessageCopy, rewriting::RewrittenHeader};
use crate::{
    attempt::{dsn_options::original_recipient, plan::Delivery},
    context::DeliveryContext,
    traits::Routing,
};

/// The tag for mail whose body cannot take a banner, if the transport has no tag of its own.
const TAG_INSTEAD_OF_BANNER: &str = "[EXTERNAL]";

/// A message on its way to one destination.
#[derive(Clone, Copy)]
pub(crate) struct Outgoing<'a> {
    pub(crate) context: &'a DeliveryContext,
    pub(crate) replica: &'a Arc<Replica>,
    pub(crate) message: &'a QueuedMessage,
    pub(crate) routing: &'a dyn Routing,
    pub(crate) delivery: &'a Delivery,
    /// The next hop has refused the size of a copy with a banner or a disclaimer.
    pub(crate) was_too_large: bool,
}

/// The DMARC result of a forwarded message when it first came to us.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DmarcOnArrival {
    Passed,
    Unproven,
}

impl DmarcOnArrival {
    const fn new(has_passed: bool) -> Self {
        if has_passed { Self::Passed } else { Self::Unproven }
    }
}

impl Outgoing<'_> {
    /// Returns the copy with all additions. If it gets a new author, so does the provenance.
    pub(super) async fn with_additions(
        self,
        rewritten: RewrittenHeader,
        provenance: &mut Provenance,
    ) -> Result<MessageCopy, LogError> {
        let client = &self.delivery.destination.client;
        let Some(configuration) = self.routing.configuration() else {
            return Ok(rewritten.into_copy());
        };
        let Some(changes) = &client.changes else { return Ok(rewritten.into_copy()) };
        if client.names_envelope {
            // A journal copy is evidence of what was received, so it gets no additions.
            return Ok(rewritten.into_copy());
        }

        let mut header = Header::new(rewritten.fields.clone());
        self.add_fields(changes, provenance, &mut header);
        let mut is_changed = header.as_bytes() != rewritten.fields;

        let addition =
            self.choose_addition(&configuration, changes, provenance, header.as_bytes()).await;
        let mut copy = MessageCopy::with_header(header.into_bytes(), rewritten.body_start);
        if let Some(addition) = addition {
            let is_disclaimer_on_list_post =
                provenance.kind == SenderKind::ListPost && addition.purpose == Purpose::Disclaimer;
            let is_added = self.add_to_body(&mut copy, addition, changes).await?;
            if is_added && is_disclaimer_on_list_post {
                // The disclaimer has broken what the list signed, and the copy is signed again.
                copy.edit_header(|header| header.remove("DKIM-Signature", |_| true));
            }
            is_changed |= is_added;
        }

        if let Some(address) = &changes.forward_from
            && let Some(on_arrival) = self.dmarc_before_forwarding(&copy, provenance).await?
            && self.would_fail_dmarc(&copy, provenance).await?
        {
            is_changed |= self.rewrite_from(&mut copy, provenance, address, on_arrival).await;
        }
        // Unchanged copies share their signatures.
        Ok(if is_changed { copy } else { rewritten.into_copy() })
    }

    /// Adds a banner or a disclaimer, and returns whether the copy has changed. If the text cannot
    /// be added, the reason is logged.
    async fn add_to_body(
        self,
        copy: &mut MessageCopy,
        addition: Addition<'_>,
        changes: &Changes,
    ) -> Result<bool, LogError> {
        let what = if addition.purpose == Purpose::Banner { "banner" } else { "disclaimer" };
        let added = if self.was_too_large {
            Err(AdditionError::TooLarge)
        } else {
            copy.add_to_body(self.replica, self.message, addition).await?
        };
        match added {
            Ok(None) | Err(AdditionError::Present) => {}
            Ok(Some(obstacle)) => {
                self.log(format_args!("adds no {what} to one alternative: {obstacle}"))
            }
            Err(obstacle) => self.log(format_args!("adds no {what}: {obstacle}")),
        }
        // Any sender can make such a body or alternative, and must not pass for a colleague by it.
        let obstacle = added.unwrap_or_else(Some);
        if addition.purpose == Purpose::Banner
            && changes.external_tag.is_none()
            && obstacle.is_some()
        {
            let tag = FieldChange::PrefixSubject(TAG_INSTEAD_OF_BANNER.to_owned());
            copy.edit_header(|header| tag.apply(header));
            return Ok(true);
        }
        Ok(added.is_ok())
    }

    /// Tags the subject of outside mail and names the original recipient, if the transport asks for
    /// these changes.
    fn add_fields(self, changes: &Changes, provenance: &Provenance, header: &mut Header) {
        if let Some(tag) = &changes.external_tag
            && is_from_outside(provenance)
        {
            FieldChange::PrefixSubject(tag.clone()).apply(header);
        }
        // Such a transport has one recipient in each transaction.
        if let Some(name) = &changes.original_recipient
            && let [address] = self.delivery.addresses.as_slice()
        {
            let final_address = &address.rcpt.address;
            let recipients = if address.is_blind { &[] } else { address.recipients.as_slice() };
            let original = original_recipient(self.message, recipients, final_address);
            header.remove(name, |_| true);
            header.add(&HeaderBuilder::default().field(name, &escaped_address(original)).finish());
        }
    }

    /// Chooses the banner or the disclaimer.
    async fn choose_addition<'c>(
        self,
        configuration: &'c Configuration,
        changes: &Changes,
        provenance: &Provenance,
        header: &[u8],
    ) -> Option<Addition<'c>> {
        if is_from_outside(provenance) {
            let name = changes.external_banner.as_ref()?;
            return configuration.options().texts.addition(name, Purpose::Banner);
        }
        let mut author = match provenance.kind {
            _ if provenance.is_returned => return None,
            SenderKind::User | SenderKind::RelayHost => first_author(&Authors::of(header)),
            // The list may have put its own address into `From`.
            SenderKind::ListPost if !provenance.author.is_empty() => provenance.author.clone(),
            _ => return None,
        };
        if author.is_empty() {
            author.clone_from(&self.message.envelope.sender);
        }
        let disclaimer = configuration.disclaimer(changes, &author)?;
        let is_signed_again = match signing_domain(provenance) {
            Some(domain) => self.can_sign(domain).await,
            None => false,
        };
        if scan_header(header).has_dkim && !is_signed_again {
            self.log("adds no disclaimer: it would break a DKIM signature that we cannot replace");
            return None;
        }
        Some(disclaimer)
    }

    /// Returns whether a forwarded message is known to have passed DMARC when it first came to us.
    /// `None`: it is not forwarded.
    async fn dmarc_before_forwarding(
        self,
        copy: &MessageCopy,
        provenance: &Provenance,
    ) -> Result<Option<DmarcOnArrival>, LogError> {
        if provenance.kind == SenderKind::Stranger {
            if !self.delivery.is_forwarded(self.message) {
                return Ok(None);
            }
            return Ok(Some(DmarcOnArrival::new(alignment::is_proven(provenance))));
        }
        // A mailbox server may be forwarding a message that we delivered to it. Our ARC seal on
        // that message then tells whether it passed DMARC.
        let domain = AddrSpec::new(&provenance.author).domain();
        let may_carry_our_seal = provenance.kind == SenderKind::RelayHost
            && self.delivery.destination.protocol == Protocol::Smtp
            && !self.routing.is_own_domain(domain)
            && !self.can_sign(domain).await;
        let Some(dns) = self.routing.dns() else { return Ok(None) };
        if !may_carry_our_seal {
            return Ok(None);
        }
        let key_ring = self.context.deps.dkim_keys.current().await;
        let mut reader = copy.reader(self.replica, self.message);
        let now = self.context.deps.clock.now();
        let has_passed =
            alignment::has_own_witness(dns, &mut reader, domain, &key_ring, now).await?;
        Ok(has_passed.map(DmarcOnArrival::new))
    }

    /// Whether the author's domain wants this copy refused or quarantined.
    async fn would_fail_dmarc(
        self,
        copy: &MessageCopy,
        provenance: &Provenance,
    ) -> Result<bool, LogError> {
        let Some(dns) = self.routing.dns() else { return Ok(false) };
        let domain = AddrSpec::new(&provenance.author).domain();
        if domain.is_empty() || !alignment::forbids_changes(&**dns, domain).await {
            return Ok(false);
        }
        let mut reader = copy.reader(self.replica, self.message);
        let now = self.context.deps.clock.now();
        let authors = vec![domain.to_owned()];
        let signers = alignment::valid_signers(dns, &mut reader, "", authors, now).await?;
        Ok(!alignment::passes(&**dns, domain, &signers).await)
    }

    /// Puts our address into `From`, unless that would do harm. Returns whether it has done so.
    async fn rewrite_from(
        self,
        copy: &mut MessageCopy,
        provenance: &mut Provenance,
        address: &str,
        on_arrival: DmarcOnArrival,
    ) -> bool {
        let domain = AddrSpec::new(address).domain();
        if let Some(obstacle) = self.obstacle_to_new_author(provenance, domain, on_arrival).await {
            self.log(format_args!("does not rewrite From: {obstacle}"));
            return false;
        }
        let new = NewAuthor { address, via: domain, sender: &self.message.envelope.sender };
        copy.edit_header(|header| replace_author(header, new));
        self.log("rewrites From, because of the DMARC policy of the author");
        address.clone_into(&mut provenance.author);
        provenance.signs = true;
        true
    }

    /// Returns why the message must not be sent under the name of our `domain`, if it must not.
    async fn obstacle_to_new_author(
        self,
        provenance: &Provenance,
        domain: &str,
        on_arrival: DmarcOnArrival,
    ) -> Option<String> {
        if on_arrival == DmarcOnArrival::Unproven {
            return Some("the message is not known to have passed DMARC on arrival".to_owned());
        }
        if provenance.filters >= FilterVerdict::Spam {
            return Some("the message is spam".to_owned());
        }
        if !self.can_sign(domain).await {
            return Some(format!("{domain} has no active DKIM key, or is not in dkim_domains"));
        }
        None
    }

    async fn can_sign(self, domain: &str) -> bool {
        let key_ring = self.context.deps.dkim_keys.current().await;
        self.routing.dkim_signs_for(domain) && !key_ring.of(domain).is_empty()
    }

    fn log(self, what: impl Display) {
        let transport = &self.delivery.destination.transport;
        self.context.deps.log.change(self.message.id, format!("transport {transport} {what}"));
    }
}
