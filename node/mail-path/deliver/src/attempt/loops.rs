//! Ends mail loops: through aliases, and to this cluster under another name.
//!
//! A redirected message leaves with a *mark* for each redirected recipient. If it returns and would
//! be redirected in the same way again, it is in a loop. This is the method of `Delivered-To` (RFC
//! 9228), but that field would show blind copies to the other recipients of a transaction, and
//! anybody could forge it. So a mark is a keyed hash of a salt, the recipient and its new address.
//! Each delivery adds one field `Ppswitch-Passed: SALT MARK…`, with the message's id as the salt.
//!
//! One matching mark normally proves a loop. It takes two if the copy was *shared* with other
//! recipients, who may forward it to the alias, or if somebody has resent the message.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use aws_lc_rs::hmac;
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use ppsw_base::{MessageId, SenderKind};
use ppsw_mail::message::{Status, field_texts};
use ppsw_policy::{route::Protocol, transaction::RECEIVED_FIELDS_MAX};
use ppsw_sign_and_verify::{provenance::kind_of, sign::read_header};
use ppsw_spool::queue::{BodyReader, QueuedMessage, Replica};

use super::plan::{Address, Delivery, Plan, UnsentAddress, UnsentReason};

const FIELD: &str = "Ppswitch-Passed";

/// How many of the newest fields with marks are examined.
const FIELDS_MAX: usize = 20;

/// The total weight of marks that proves a loop.
const PROOF_WEIGHT: u32 = 2;

/// The weight of a mark of a shared or resent copy.
const WEAK_WEIGHT: u32 = 1;

const MARK_BYTES: usize = 6;

/// The marks of a message with several recipients are padded to a multiple of this, so that nobody
/// can count them.
const MARKS_STEP: usize = 8;

/// Writes and recognises the marks of one cluster.
#[derive(Clone)]
pub struct LoopGuard {
    key: hmac::Key,
}

impl LoopGuard {
    /// Creates a guard whose key is the cluster's id, which is random and appears in no mail.
    pub fn new(cluster: &str) -> Self {
        Self { key: hmac::Key::new(hmac::HMAC_SHA256, cluster.as_bytes()) }
    }

    /// Returns the word in the greeting by which the nodes of this cluster recognise each other.
    pub fn greeting_tag(&self) -> String {
        format!("({})", self.loop_mark(["greeting", "", ""]))
    }

    /// Returns a truncated HMAC of the parts in base64. Their ASCII case does not matter.
    fn loop_mark(&self, parts: [&str; 3]) -> String {
        let mut text = parts.join("\0");
        text.make_ascii_lowercase();
        URL_SAFE_NO_PAD.encode(&hmac::sign(&self.key, text.as_bytes()).as_ref()[..MARK_BYTES])
    }

    /// Returns the field for a message that a list has made for one of its addresses.
    pub(crate) fn passing_field(&self, id: MessageId, address: &str) -> String {
        let salt = id.to_string();
        format!("{FIELD}: {salt} {}\r\n", self.loop_mark([&salt, "", address]))
    }

    /// Whether a header has the [`Self::passing_field`] for an address.
    pub(crate) fn has_passed(&self, header: &[u8], address: &str) -> bool {
        field_texts(header, FIELD).iter().take(RECEIVED_FIELDS_MAX as usize).any(|field| {
            let words = field.trim().split_once(' ');
            words.is_some_and(|(salt, mark)| mark == self.loop_mark([salt, "", address]))
        })
    }

    /// Puts the marks of a delivery before its other added fields.
    pub(crate) fn add_loop_marks(
        &self,
        message: &QueuedMessage,
        delivery: &Delivery,
        fields: Bytes,
    ) -> Bytes {
        let carries_marks =
            matches!(delivery.destination.protocol, Protocol::Smtp | Protocol::Lmtp);
        let mut redirected =
            delivery.addresses.iter().flat_map(|it| redirections(message, it)).peekable();
        if !carries_marks || redirected.peek().is_none() {
            return fields;
        }

        let salt = message.id.to_string();
        let is_shared = is_shared_copy(message, delivery);
        let hashed_salt = if is_shared { &salt_for_shared_copy(&salt) } else { &salt };

        // One redirection of each recipient is enough to recognise it.
        let mut marked_recipients = BTreeSet::new();
        let mut marks: BTreeSet<String> = BTreeSet::new();
        for (recipient, to) in redirected {
            if marked_recipients.insert(recipient) {
                marks.insert(self.loop_mark([hashed_salt, recipient, to]));
            }
        }
        if message.envelope.recipients.len() > 1 {
            pad_with_random_marks(&mut marks);
        }
        let field = folded_field(&salt, &marks);
        [field.as_bytes(), b"\r\n", &fields].concat().into()
    }

    /// Fails the addresses of a plan to which a recipient has already sent this message.
    pub(crate) async fn fail_looping_addresses(
        &self,
        replica: &Arc<Replica>,
        message: &QueuedMessage,
        plan: &mut Plan,
    ) {
        // A message without `Received` fields cannot have been here before.
        if message.envelope.received_count == 0 || all_redirections(message, plan).next().is_none()
        {
            return;
        }
        // If the message cannot be read, its delivery is deferred for that reason.
        let Ok(header) =
            Box::pin(read_header(&mut BodyReader::new(Arc::clone(replica), message))).await
        else {
            return;
        };

        let looping = self.looping_recipients(message, plan, &header);
        fail_addresses(message, plan, &looping);
    }

    /// Returns the recipients for which the marks in `header` prove a loop.
    fn looping_recipients<'m>(
        &self,
        message: &'m QueuedMessage,
        plan: &Plan,
        header: &[u8],
    ) -> BTreeSet<&'m str> {
        // Recompute the mark of each planned redirection with the salt of each field, both as an
        // unshared and as a shared copy, and add up the weights of the matches by recipient.
        let is_resent = !field_texts(header, "Resent-From").is_empty();
        let unshared_weight = if is_resent { WEAK_WEIGHT } else { PROOF_WEIGHT };
        let mut evidence: BTreeMap<&str, u32> = BTreeMap::new();
        for field in field_texts(header, FIELD).iter().take(FIELDS_MAX) {
            let Some((salt, marks)) = field.trim_start().split_once(char::is_whitespace) else {
                continue;
            };
            let marks: BTreeSet<&str> = marks.split_whitespace().collect();
            let shared_salt = salt_for_shared_copy(salt);
            for recipient in self.marked_recipients(message, plan, salt, &marks) {
                *evidence.entry(recipient).or_default() += unshared_weight;
            }
            for recipient in self.marked_recipients(message, plan, &shared_salt, &marks) {
                *evidence.entry(recipient).or_default() += WEAK_WEIGHT;
            }
        }
        evidence.retain(|_, weight| *weight >= PROOF_WEIGHT);
        evidence.into_keys().collect()
    }

    /// Returns the recipients that have a planned redirection whose mark is among `marks`.
    fn marked_recipients<'m>(
        &self,
        message: &'m QueuedMessage,
        plan: &Plan,
        hashed_salt: &str,
        marks: &BTreeSet<&str>,
    ) -> BTreeSet<&'m str> {
        let mut repeated: BTreeSet<&str> = BTreeSet::new();
        for (recipient, to) in all_redirections(message, plan) {
            if marks.contains(&*self.loop_mark([hashed_salt, recipient, to])) {
                repeated.insert(recipient);
            }
        }
        repeated
    }
}

/// Whether the addresses of a delivery come from more than one original recipient.
fn is_shared_copy(message: &QueuedMessage, delivery: &Delivery) -> bool {
    let numbers = delivery.addresses.iter().flat_map(|address| &address.recipients);
    let mut originals = numbers.map(|number| original_address(message, *number));
    let first = originals.next();
    originals.any(|other| Some(other) != first)
}

fn pad_with_random_marks(marks: &mut BTreeSet<String>) {
    while !marks.len().is_multiple_of(MARKS_STEP) {
        marks.insert(URL_SAFE_NO_PAD.encode(rand::random::<[u8; MARK_BYTES]>()));
    }
}

/// Returns the field, folded after the first mark and then after every [`MARKS_STEP`] marks.
fn folded_field(salt: &str, marks: &BTreeSet<String>) -> String {
    let mut field = format!("{FIELD}: {salt}");
    for (number, mark) in marks.iter().enumerate() {
        field.push_str(if number % MARKS_STEP == 1 { "\r\n " } else { " " });
        field.push_str(mark);
    }
    field
}

/// Fails the addresses of a plan to which only `looping` recipients lead.
fn fail_addresses(message: &QueuedMessage, plan: &mut Plan, looping: &BTreeSet<&str>) {
    // `reported` holds the recipients that need no further bounce. It starts with the planned
    // addresses, because a recipient who keeps a copy gets this one too.
    let mut reported = BTreeSet::new();
    if !looping.is_empty() {
        for address in addresses_of(plan) {
            reported.insert(address.rcpt.address.to_ascii_lowercase());
        }
    }

    // Fail the looping addresses. `is_blind` suppresses all but one bounce for each recipient.
    let Plan { deliveries, unsent, .. } = plan;
    for delivery in &mut *deliveries {
        let failed =
            delivery.addresses.extract_if(.., |address| is_looping(message, address, looping));
        for mut address in failed {
            let recipient =
                address.recipients.first().map_or("", |number| original_address(message, *number));
            let needs_bounce = reported.insert(recipient.to_ascii_lowercase());
            address.is_blind = !needs_bounce;
            let text = format!("mail forwarding loop: the message has already passed {recipient}");
            unsent.push(UnsentAddress {
                missing_hop: None,
                address,
                text,
                decision: UnsentReason::Failed(Some(Status::LOOP)),
            });
        }
    }
    deliveries.retain(|delivery| !delivery.addresses.is_empty());
}

/// Whether all recipients that lead to an address are among those that are in a loop.
fn is_looping(message: &QueuedMessage, address: &Address, looping: &BTreeSet<&str>) -> bool {
    let redirected =
        redirections(message, address).filter(|(recipient, _)| looping.contains(*recipient));
    redirected.count() == address.recipients.len()
}

/// Returns the salt that is hashed for a shared copy. The field still shows the plain salt, so it
/// does not disclose that there are other recipients.
fn salt_for_shared_copy(salt: &str) -> String {
    format!("{salt} shared")
}

fn addresses_of(plan: &Plan) -> impl Iterator<Item = &Address> {
    plan.deliveries.iter().flat_map(|delivery| &delivery.addresses)
}

/// Returns the [`redirections`] to all addresses that a plan delivers.
fn all_redirections<'m, 'a>(
    message: &'m QueuedMessage,
    plan: &'a Plan,
) -> impl Iterator<Item = (&'m str, &'a str)> {
    addresses_of(plan).flat_map(move |address| redirections(message, address))
}

/// Returns the recipients that were redirected to an address, each paired with that address. Blind
/// copies do not count, and neither do posts of lists, which have their own guard.
fn redirections<'m, 'a>(
    message: &'m QueuedMessage,
    address: &'a Address,
) -> impl Iterator<Item = (&'m str, &'a str)> {
    let is_guarded = !address.is_blind && kind_of(&message.envelope) != SenderKind::ListPost;
    let to = address.rcpt.address.as_str();
    address.recipients.iter().filter_map(move |number| {
        if !is_guarded || (address.parents.is_empty() && message.expansion_of(*number).is_none()) {
            return None;
        }
        let recipient = original_address(message, *number);
        if recipient.eq_ignore_ascii_case(to) { None } else { Some((recipient, to)) }
    })
}

/// Returns the address with which the message arrived for a recipient.
fn original_address(message: &QueuedMessage, mut number: u32) -> &str {
    // Follow expansions back to the recipient that they began with.
    while let Some(from) = message.expansion_of(number).filter(|from| from.recipient < number) {
        number = from.recipient;
    }
    message.recipients.get(number as usize).map_or("", |entry| &entry.recipient.address)
}
