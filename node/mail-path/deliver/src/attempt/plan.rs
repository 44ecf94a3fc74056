//! Turns the routes of the recipients that are due into the plan for one round of an attempt.
//!
//! A *recipient* is an entry of the queued message. Routing leads it to one or more targets, as
//! with an alias. Each target has a *key*, under which the queue remembers that it is finished.
//! [`plan`] skips the targets that are finished or not due, and sorts the others into three kinds:
//!
//! * Addresses with a destination are grouped into [`Delivery`]s, one for each transaction.
//! * Addresses that routing has failed or deferred become [`UnsentAddress`]es.
//! * Expansions add their members to the message as new recipients. They are recorded in the queue
//!   before anything is sent.
//!
//! A key is normally the address itself. For the copy that a router with `unseen` makes besides the
//! normal delivery, it is `bob@example.org via ROUTER`, so that the two are tracked separately.
//!
//! The types of a plan come first, then [`plan`], and then its two helpers: `DeliveryGrouper` forms
//! the transactions, and `Expansions` decides which members become recipients.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
};

use ppsw_base::{Expansion, Recipient, Ret, UnixMs};
use ppsw_client::{commands::is_sendable, envelope::Rcpt};
use ppsw_mail::{
    AddrSpec, canonical_address,
    message::{
        Status,
        bounce::{Event, ReturnPath, asks, passed_notify, passed_ret},
    },
};
use ppsw_policy::{
    limits::ROUTE_CHILDREN_MAX,
    route::{Destination, Protocol, RouteResult, Target},
};
use ppsw_sign_and_verify::provenance;
use ppsw_soft_state::grace::Period;
use ppsw_spool::{
    limits::{EXPANDED_BYTES_MAX, RECIPIENT_OVERHEAD},
    queue::{Expand, FinalAddress, QueuedMessage, RecipientEntry, Schedule},
};
use tokio::{sync::OnceCell, task::coop::consume_budget};

use super::{
    dsn_options::{
        NextHopDsn, SuccessRecipient, has_dsn_requests, has_sibling_addresses, sender_for,
        target_for_success_report,
    },
    grace::ProtectedAddresses,
    next_sender::NextSender,
    round::FinalDot,
};
use crate::traits::Routing;

/// The work of one round.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    pub(crate) routed_at: UnixMs,
    /// Expansions to record. While there are any, the attempt does nothing else.
    pub(crate) expansions: Vec<Expand>,
    /// One for each destination and sender.
    pub(crate) deliveries: Vec<Delivery>,
    /// Addresses that routing decided without a transaction.
    pub(crate) unsent: Vec<UnsentAddress>,
    /// For each recipient that was routed: the keys of all addresses that it leads to.
    pub(crate) keys_by_recipient: BTreeMap<u32, Vec<String>>,
    /// The keys of the addresses that have received the message through any of its recipients.
    pub(crate) delivered_keys: HashSet<String>,
    /// The addresses that a grace period protects. They are looked for only if one is about to
    /// fail, so that other mail does not pay for the comparison.
    protected: OnceCell<ProtectedAddresses>,
}

/// The targets of the recipients that were due at some moment.
pub(crate) struct Routed {
    pub(crate) at: UnixMs,
    pub(crate) recipients: Vec<u32>,
    /// The targets of each of `recipients`, in the same order.
    pub(crate) targets: Vec<Vec<Target>>,
    /// If false, slow lookups were given up, so each recipient may have further addresses.
    pub(crate) is_whole: bool,
}

/// The addresses that get the message at one destination, normally in one transaction.
#[derive(Debug)]
pub(crate) struct Delivery {
    pub(crate) destination: Destination,
    /// Sender of the transaction.
    pub(crate) return_path: String,
    pub(crate) addresses: Vec<Address>,
    /// `RET` for the next hop.
    pub(crate) ret: Option<Ret>,
    pub(crate) final_dot: FinalDot,
}

impl Delivery {
    /// Whether a redirection has led to another mail server.
    pub(crate) fn is_forwarded(&self, message: &QueuedMessage) -> bool {
        self.destination.protocol == Protocol::Smtp
            && self.addresses.iter().any(|address| address.is_redirected(message))
    }

    /// Returns the return path without a VERP tag, which would make each copy of a newsletter look
    /// like unrelated mail. Both `news+42@x` and `news-bob=y@x` become `news@x`.
    pub(crate) fn sender_without_verp(&self) -> Cow<'_, str> {
        let path = self.addresses.first().map_or("", |address| &address.return_path);
        let spec = AddrSpec::new(path);
        let local = spec.local();
        let tag = local.find('+').or_else(|| local[..local.find('=')?].find('-'));
        match tag {
            Some(tag) => format!("{}@{}", &local[..tag], spec.domain()).into(),
            None => path.into(),
        }
    }
}

/// One final address and the recipients that lead to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Address {
    pub(crate) rcpt: Rcpt,
    /// Identifies the address in outcomes: its text, with the name of the router if it is a copy.
    pub(crate) key: String,
    /// Indexes of recipients; never empty.
    pub(crate) recipients: Vec<u32>,
    /// The addresses through which routing has reached this one, such as aliases.
    pub(crate) parents: Vec<String>,
    /// Receives bounces; empty: nobody does.
    pub(crate) return_path: String,
    /// The sender that the next hop gets, if it is a VERP, SRS or BATV form of `return_path`.
    pub(crate) tagged_sender: Option<String>,
    /// The sender must get no report about this address.
    pub(crate) is_blind: bool,
    /// The recipients for which its delivery is reported as a success.
    pub(crate) success_recipients: Vec<SuccessRecipient>,
    /// One of its recipients leads to other addresses too, so its failure says nothing about that
    /// recipient.
    pub(crate) has_sibling_addresses: bool,
    /// The largest number of addresses that routing has given to one of its recipients.
    pub(crate) alias_size: usize,
    /// Its state in the queue when it was planned.
    pub(crate) schedule: Schedule,
}

impl Address {
    /// Whether the queue keeps its state under its key, instead of in the fields of its recipients.
    pub(crate) const fn is_one_of_several(&self) -> bool {
        self.alias_size > 1
    }

    /// Returns the identifiers of this address in the queue, one for each of its recipients.
    ///
    /// If it is their only address, the number of a recipient identifies it, and the text is empty.
    pub(crate) fn in_queue(&self) -> impl Iterator<Item = FinalAddress> {
        let address = if self.is_one_of_several() { self.key.as_str() } else { "" };
        let recipients = self.recipients.iter().copied();
        recipients.map(move |recipient| FinalAddress { recipient, address: address.to_owned() })
    }

    /// Returns its key in a form that is the same for all spellings.
    pub(crate) fn normalised_key(&self) -> String {
        let (spec, rest) = self.key.split_at(AddrSpec::leading(&self.key).len());
        [&*AddrSpec::new(spec).meaning(), rest].concat()
    }

    /// Takes over the recipients of another route to the same address.
    fn merge(&mut self, other: Self) {
        self.recipients.extend(other.recipients);
        if !other.success_recipients.is_empty() && asks(&self.rcpt.notify, Event::Success) {
            // The next hop can report only one of them, so we report all.
            self.rcpt.notify = notify_without_success(&self.rcpt.notify);
        }
        self.success_recipients.extend(other.success_recipients);
        self.has_sibling_addresses |= other.has_sibling_addresses;
        self.alias_size = self.alias_size.max(other.alias_size);
    }

    fn is_redirected(&self, message: &QueuedMessage) -> bool {
        !self.parents.is_empty()
            || self.recipients.iter().any(|number| message.expansion_of(*number).is_some())
    }

    /// Returns the sender that the next hop gets.
    pub(crate) fn sender(&self) -> &str {
        self.tagged_sender.as_ref().unwrap_or(&self.return_path)
    }
}

/// An address that routing does not send anywhere now.
#[derive(Debug)]
pub(crate) struct UnsentAddress {
    pub(crate) address: Address,
    pub(crate) text: String,
    pub(crate) decision: UnsentReason,
    /// See [`Target::missing_hop`].
    pub(crate) missing_hop: Option<String>,
}

impl UnsentAddress {
    /// Takes the status code for `reason` from the beginning of `text`, if there is one.
    fn new(address: Address, text: &str, reason: fn(Option<Status>) -> UnsentReason) -> Self {
        let (status, text) = Status::split(text);
        Self { address, text: text.to_owned(), decision: reason(status), missing_hop: None }
    }
}

/// Decision about an address that is not sent anywhere now, with the status code of the reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UnsentReason {
    Failed(Option<Status>),
    Deferred(Option<Status>),
    /// An operator has suspended its destination.
    Suspended {
        rule: u64,
        until: UnixMs,
    },
}

impl Plan {
    pub(crate) fn addresses(&self) -> impl Iterator<Item = &Address> {
        let sent = self.deliveries.iter().flat_map(|delivery| &delivery.addresses);
        sent.chain(self.unsent.iter().map(|unsent| &unsent.address))
    }

    /// Finds the addresses that grace periods protect, for [`Self::period_of`].
    pub(crate) async fn find_protected(&self, message: &QueuedMessage, routing: &dyn Routing) {
        let Some((grace, running)) = routing.grace().zip(routing.configuration()) else { return };
        let recipients: BTreeSet<u32> =
            self.addresses().flat_map(|address| &address.recipients).copied().collect();
        let recipients = Vec::from_iter(recipients);
        let find = || ProtectedAddresses::find(grace, &running, message, &recipients);
        self.protected.get_or_init(find).await;
    }

    pub(crate) fn period_of(&self, address: &Address) -> Option<&Period> {
        self.protected.get()?.period_of(&address.key)
    }

    /// Moves an address that cannot be sent now into `unsent`. Returns any other address, together
    /// with its destination.
    fn keep_if_unsent(
        &mut self,
        address: Address,
        route: RouteResult,
        missing_hop: Option<String>,
    ) -> Option<(Box<Destination>, Address)> {
        if !is_sendable(&address.rcpt.address) || !is_sendable(&address.return_path) {
            let why = "the address cannot be written in SMTP";
            let text = format!("{} {why}", Status::BAD_SYNTAX);
            self.unsent.push(UnsentAddress::new(address, &text, UnsentReason::Failed));
            return None;
        }
        let unsent = match route {
            RouteResult::Deliver(destination) => return Some((destination, address)),
            RouteResult::Fail(text) => UnsentAddress::new(address, &text, UnsentReason::Failed),
            RouteResult::Defer(text) => UnsentAddress {
                missing_hop,
                ..UnsentAddress::new(address, &text, UnsentReason::Deferred)
            },
            // `Expansions::absorb` has already taken all expansions.
            RouteResult::Expand(_) => return None,
        };
        self.unsent.push(unsent);
        None
    }

    /// Removes the addresses with these normalised keys, because another round has them.
    pub(crate) fn subtract(&mut self, taken: &HashSet<String>) {
        if taken.is_empty() {
            return;
        }
        for delivery in &mut self.deliveries {
            delivery.addresses.retain(|address| !taken.contains(&address.normalised_key()));
        }
        self.deliveries.retain(|delivery| !delivery.addresses.is_empty());
        self.unsent.retain(|unsent| !taken.contains(&unsent.address.normalised_key()));
    }
}

/// Returns the numbers of the recipients that are due.
pub(crate) fn due_recipients(message: &QueuedMessage, now: UnixMs) -> Vec<u32> {
    let mut due = Vec::new();
    for (number, entry) in (0_u32..).zip(&message.recipients) {
        if entry.is_due(now) {
            due.push(number);
        }
    }
    due
}

/// Plans the addresses that were due when they were routed, and that `message` still has to be sent
/// to.
pub(crate) async fn plan(message: &QueuedMessage, routing: &dyn Routing, routed: Routed) -> Plan {
    let Routed { at: routed_at, recipients: due, targets: mut targets_by_recipient, is_whole } =
        routed;
    let path = trust_in_return_path(message, routing).await;
    let delivered_keys = delivered_keys(message);
    let mut plan = Plan { routed_at, delivered_keys, ..Plan::default() };
    super::duplicates::unify_spellings(&mut targets_by_recipient, &plan.delivered_keys);

    let mut deliveries = DeliveryGrouper::default();
    let mut expansions = Expansions::new(message);
    let mut next_sender = NextSender::new(message, routing);
    for (recipient_index, targets) in due.into_iter().zip(targets_by_recipient) {
        // A long list must not keep other tasks waiting.
        consume_budget().await;
        let entry = message.recipients.get(recipient_index as usize);
        let Some(entry) = entry.filter(|entry| entry.is_open()) else { continue };
        // These keys later decide whether the recipient is finished. An incomplete set could finish
        // it before the addresses behind a slow lookup have got the message.
        if is_whole {
            let keys = targets.iter().map(Target::key).collect();
            plan.keys_by_recipient.insert(recipient_index, keys);
        }

        let alias_size = targets.len();
        let next_hop_dsn = NextHopDsn {
            message,
            routing,
            path,
            recipient_index,
            has_sibling_addresses: has_sibling_addresses(message, recipient_index, &targets),
        };
        // A sender who has asked for a report of success gets one for each recipient, however many
        // members an alias has. So one of the targets is chosen to stand for the recipient.
        let success_target = target_for_success_report(message, recipient_index, &targets);
        for (index, target) in targets.into_iter().enumerate() {
            let success_recipient = match success_target {
                Some((chosen, recipient)) if chosen == index => Some(recipient),
                _ => None,
            };
            let key = target.key();
            let schedule = entry.schedule_of(&key);
            let is_finished = plan.delivered_keys.contains(&key) || entry.done.contains(&key);
            if is_finished || !schedule.is_due(routed_at) {
                continue;
            }

            let return_path = return_path(message, recipient_index, &target);
            let Some(mut target) = expansions.absorb(
                recipient_index,
                target,
                success_recipient.is_some(),
                &mut plan.expansions,
            ) else {
                continue;
            };

            let missing_hop = target.missing_hop.take();
            let (address, result) =
                planned_address(next_hop_dsn, target, key, return_path, success_recipient);
            let address = Address { alias_size, schedule, ..address };
            let Some((destination, mut address)) =
                plan.keep_if_unsent(address, result, missing_hop)
            else {
                continue;
            };
            // A content filter returns the message to this node, which then routes it again. The
            // sender is rewritten (VERP, SRS or BATV) only for that second delivery.
            if !destination.client.is_content_filter {
                address.tagged_sender =
                    next_sender.tagged(recipient_index, &address, &destination).await;
            }
            deliveries.add(destination, address);
        }
    }

    if !is_whole {
        // An address may look deferred only because its lookup was given up. The complete routing
        // is still running, and its plan will decide about all addresses that are not sent now.
        plan.unsent.clear();
    }
    plan.deliveries = deliveries.into_deliveries(passed_ret(&message.envelope, path));
    let order = &routing.options().remote_sort_domains;
    if !order.is_empty() {
        plan.deliveries.sort_by_key(|delivery| sort_position(order, delivery));
    }
    plan
}

/// Returns how far the sender's address can be trusted, which decides which requests for
/// notifications are passed on. Without such requests, nothing is looked up.
async fn trust_in_return_path(message: &QueuedMessage, routing: &dyn Routing) -> ReturnPath {
    match provenance::return_path(&message.envelope) {
        Some(recorded) => recorded,
        None if has_dsn_requests(message) => routing.return_path(&message.envelope).await,
        None => ReturnPath::Plausible,
    }
}

/// Position of the first domain of a delivery in `remote_sort_domains`. Domains that are not listed
/// come last.
fn sort_position(order: &[String], delivery: &Delivery) -> usize {
    let address = delivery.addresses.first().map_or("", |address| address.rcpt.address.as_str());
    let domain = AddrSpec::new(address).domain().to_ascii_lowercase();
    for (position, pattern) in order.iter().enumerate() {
        let matches = match pattern.strip_prefix('*') {
            Some(end) => domain.ends_with(end),
            None => domain == *pattern,
        };
        if matches {
            return position;
        }
    }
    order.len()
}

/// Returns the keys of the addresses that have received the message, so that nobody gets it twice
/// when a second alias leads to the same address later. An address that has failed, or was dropped,
/// is tried again for another recipient.
pub(crate) fn delivered_keys(message: &QueuedMessage) -> HashSet<String> {
    let mut delivered = HashSet::new();
    for entry in &message.recipients {
        // Earlier versions recorded domains as they were written.
        delivered.extend(entry.done.difference(&entry.failed).map(|key| canonical_key(key)));
        if has_delivered_own_address(entry) {
            delivered.insert(canonical_key(&entry.recipient.address));
        }
    }
    delivered
}

/// Whether the message was delivered to the recipient's own address.
///
/// This has to be inferred, because the queue drops that key from a finished recipient. If `done`
/// has any key besides those of copies, routing has led the recipient to other addresses, and its
/// own is not assumed to have the message.
fn has_delivered_own_address(entry: &RecipientEntry) -> bool {
    !entry.is_open()
        && !entry.has_failed_itself()
        && entry.done.iter().all(|key| Target::is_key_of_copy(key))
}

/// Groups addresses by destination and sender, each address once.
#[derive(Default)]
struct DeliveryGrouper {
    /// The addresses of each delivery.
    addresses_by_delivery: Vec<Vec<Address>>,
    /// The index of each group in `addresses_by_delivery`.
    by_destination: BTreeMap<GroupKey, usize>,
    /// The position of each address, by its key.
    positions_by_address: HashMap<String, AddressPosition>,
}

/// Addresses can share a transaction only if they have these in common.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct GroupKey {
    return_path: String,
    destination: Box<Destination>,
}

struct AddressPosition {
    delivery_index: usize,
    address_index: usize,
}

impl DeliveryGrouper {
    /// Adds an address. Two recipients that lead to the same address get one copy.
    fn add(&mut self, destination: Box<Destination>, address: Address) {
        if let Some(position) = self.positions_by_address.get(&address.key) {
            let existing =
                &mut self.addresses_by_delivery[position.delivery_index][position.address_index];
            existing.merge(address);
            return;
        }

        let group_key = GroupKey { return_path: address.sender().to_owned(), destination };
        let delivery_index =
            *self.by_destination.entry(group_key).or_insert(self.addresses_by_delivery.len());
        if delivery_index == self.addresses_by_delivery.len() {
            self.addresses_by_delivery.push(Vec::with_capacity(1));
        }
        let address_index = self.addresses_by_delivery[delivery_index].len();
        let position = AddressPosition { delivery_index, address_index };
        self.positions_by_address.insert(address.key.clone(), position);
        self.addresses_by_delivery[delivery_index].push(address);
    }

    /// Returns the deliveries in the order of their first addresses.
    fn into_deliveries(self, ret: Option<Ret>) -> Vec<Delivery> {
        let mut groups = Vec::from_iter(self.by_destination);
        groups.sort_unstable_by_key(|(_, delivery_index)| *delivery_index);
        let mut deliveries = Vec::with_capacity(groups.len());
        let keys = groups.into_iter().map(|(key, _)| key);
        for (key, addresses) in keys.zip(self.addresses_by_delivery) {
            let GroupKey { return_path, destination } = key;
            let recipients_max = recipients_per_transaction(&destination);
            let mut rest = addresses.into_iter();
            while rest.len() > recipients_max {
                let destination = (*destination).clone();
                let return_path = return_path.clone();
                let addresses = rest.by_ref().take(recipients_max).collect();
                let final_dot = FinalDot::default();
                deliveries.push(Delivery { destination, return_path, addresses, ret, final_dot });
            }
            let addresses = rest.collect();
            let destination = *destination;
            let final_dot = FinalDot::default();
            deliveries.push(Delivery { destination, return_path, addresses, ret, final_dot });
        }
        deliveries
    }
}

fn recipients_per_transaction(destination: &Destination) -> usize {
    // A program gets one address at a time, as in Exim, because its environment names the address.
    if destination.program.is_some() || destination.protocol.is_built_in() {
        return 1;
    }
    destination.client.max_recipients.max(1).into()
}

/// Returns a value of `NOTIFY` without its request for a report of success.
fn notify_without_success(notify: &str) -> String {
    let others = notify.split(',').filter(|word| !asks(word, Event::Success));
    let others = others.collect::<Vec<_>>().join(",");
    if others.is_empty() { "NEVER".to_owned() } else { others }
}

/// Whether a message takes an expansion.
enum Admission {
    /// It does, and this entry must be recorded.
    Accepted(Expand),
    /// Another recipient leads to the same list.
    Duplicate,
    TooLarge {
        from: Expansion,
        why: String,
    },
}

/// The expansions of one attempt.
struct Expansions<'a> {
    message: &'a QueuedMessage,
    /// Addresses that are recipients already, and have not failed.
    existing_addresses: HashSet<String>,
    /// Addresses that this attempt expands.
    newly_expanded: HashSet<String>,
    /// Number of recipients that the message will have.
    recipient_count: usize,
    /// Bytes of the recipients that come from expansions.
    expanded_bytes: usize,
}

impl<'a> Expansions<'a> {
    fn new(message: &'a QueuedMessage) -> Self {
        let from_expansions = message.recipients.iter().filter(|entry| entry.expansion.is_some());
        let expanded_bytes =
            from_expansions.map(|entry| entry.recipient.address.len() + RECIPIENT_OVERHEAD).sum();
        Self {
            message,
            existing_addresses: HashSet::new(),
            newly_expanded: HashSet::new(),
            recipient_count: message.recipients.len(),
            expanded_bytes,
        }
    }

    /// Returns the keys of an expanded address and of all addresses that have led to it.
    fn ancestor_keys(&self, from: &Expansion) -> HashSet<String> {
        let mut keys = HashSet::new();
        for ancestor in self.message.ancestors(from.recipient) {
            keys.insert(canonical_key(ancestor));
        }
        for address in &from.parents {
            keys.insert(canonical_key(address));
        }
        keys.insert(canonical_key(&from.address));
        if let Some(parent) = self.message.recipients.get(from.recipient as usize) {
            keys.insert(canonical_key(&parent.recipient.address));
        }
        keys
    }

    /// Moves a target that is an expansion into `to_record`, and returns any other one. An
    /// expansion that is too large for the message is returned too, as a deferred address.
    fn absorb(
        &mut self,
        recipient: u32,
        target: Target,
        reports_success: bool,
        to_record: &mut Vec<Expand>,
    ) -> Option<Target> {
        let Target { result: RouteResult::Expand(into), address, parents, errors_to, .. } = target
        else {
            return Some(target);
        };
        let from = Expansion { recipient, address, parents, errors_to };
        match self.add(from, into, reports_success) {
            Admission::Accepted(expand) => {
                to_record.push(expand);
                None
            }
            Admission::Duplicate => None,
            Admission::TooLarge { from, why } => Some(Target {
                address: from.address,
                copy: None,
                is_blind: false,
                parents: from.parents,
                errors_to: from.errors_to,
                result: RouteResult::Defer(format!("{} {why}", Status::LIST)),
                status: Some(Status::LIST),
                missing_hop: None,
            }),
        }
    }

    /// Returns the members of an expansion that are not recipients yet. With
    /// `reports_success`, the first one inherits the request for a report of success.
    fn new_members(
        &mut self,
        from: &Expansion,
        ancestors: &HashSet<String>,
        into: Vec<String>,
        reports_success: bool,
    ) -> Vec<Recipient> {
        // The set is filled on first use, because most messages have no expansion.
        if self.existing_addresses.is_empty() {
            self.existing_addresses = self
                .message
                .recipients
                .iter()
                .filter(|entry| entry.is_open() || !entry.has_failed_itself())
                .map(|entry| canonical_key(&entry.recipient.address))
                .collect();
        }

        // A member that is a recipient already is left out, so that it gets only one copy. The
        // exception is an address that has led to this expansion, as when `bob` expands to `bob`
        // and `carol`. The existing `bob` has only been expanded, so without the new one his
        // mailbox would get nothing.
        let number = from.recipient;
        let parent = self.message.recipients.get(number as usize).map(|entry| &entry.recipient);
        let mut seen = HashSet::new();
        let mut new_members = Vec::new();
        for address in into {
            let key = canonical_key(&address);
            if seen.insert(key.clone())
                && (ancestors.contains(&key) || !self.existing_addresses.contains(&key))
            {
                // An expansion with its own address for bounces (`errors_to`) is a mailing list.
                // Its members do not inherit the sender's requests for notifications, whereas those
                // of an alias do (RFC 3461 §5.2.7).
                let inherited = if from.errors_to.is_none() { parent } else { None };
                let notify = inherited.map_or("", |parent| &parent.notify);
                let success = reports_success && new_members.is_empty();
                let envelope = &self.message.envelope;
                new_members.push(Recipient {
                    address,
                    notify: passed_notify(notify, success, envelope, ReturnPath::Plausible),
                    original: inherited.map(|parent| parent.original.clone()).unwrap_or_default(),
                    ..Recipient::default()
                });
            }
        }
        new_members
    }

    /// Counts the new members of an expansion against the limits of the message.
    fn add(&mut self, from: Expansion, into: Vec<String>, reports_success: bool) -> Admission {
        if self.newly_expanded.contains(&from.address) {
            return Admission::Duplicate;
        }
        let ancestors = self.ancestor_keys(&from);
        let new_members = self.new_members(&from, &ancestors, into, reports_success);

        let mut expanded_bytes = self.expanded_bytes;
        for member in &new_members {
            expanded_bytes += member.address.len()
                + member.notify.len()
                + member.original.len()
                + RECIPIENT_OVERHEAD;
        }
        let count = self.recipient_count + new_members.len();
        if count > ROUTE_CHILDREN_MAX + self.message.envelope.recipients.len() + 1
            || expanded_bytes > EXPANDED_BYTES_MAX
        {
            let why = format!(
                "{} expands to {} addresses, more than a message can have; shorten its lists",
                from.address,
                new_members.len()
            );
            return Admission::TooLarge { from, why };
        }

        // Members count as recipients only now, so that a refused list hides none from other lists.
        let keys = new_members.iter().map(|member| canonical_key(&member.address));
        self.existing_addresses.extend(keys.filter(|key| !ancestors.contains(key)));
        let first = u32::try_from(self.recipient_count).unwrap_or(u32::MAX);
        self.expanded_bytes = expanded_bytes;
        self.recipient_count = count;
        self.newly_expanded.insert(from.address.clone());
        Admission::Accepted(Expand {
            replaces: Vec::new(),
            message: self.message.id,
            from,
            into: new_members,
            due: self.message.envelope.received,
            first,
            partial: false,
        })
    }
}

/// Canonical form of a key: texts that mean the same address become equal, because a domain has one
/// canonical form. Text behind the address stays as it is.
fn canonical_key(key: &str) -> String {
    let (address, rest) = key.split_at(AddrSpec::leading(key).len());
    [&*canonical_address(address), rest].concat()
}

/// Returns the sender for a target. A bounce keeps its null sender whatever `errors-to` says:
/// otherwise it could be bounced in turn.
pub(crate) fn return_path(message: &QueuedMessage, number: u32, target: &Target) -> String {
    let sender = &message.envelope.sender;
    if sender.is_empty() {
        return String::new();
    }
    match &target.errors_to {
        Some(errors_to) => errors_to.clone(),
        None => sender_for(message, number),
    }
}

/// Splits a target into its address and its route. The caller sets `alias_size` and `schedule`.
fn planned_address(
    next_hop_dsn: NextHopDsn<'_>,
    target: Target,
    key: String,
    return_path: String,
    success_recipient: Option<SuccessRecipient>,
) -> (Address, RouteResult) {
    let address = Address {
        rcpt: next_hop_dsn.rcpt_for(&target, &return_path, success_recipient),
        key,
        recipients: vec![next_hop_dsn.recipient_index],
        parents: target.parents,
        return_path,
        tagged_sender: None,
        is_blind: target.is_blind,
        success_recipients: Vec::from_iter(success_recipient),
        has_sibling_addresses: next_hop_dsn.has_sibling_addresses,
        alias_size: 1,
        schedule: Schedule::default(),
    };
    (address, target.result)
}

/// Routes and plans all that is due.
#[cfg(test)]
pub(crate) async fn plan_due(message: &QueuedMessage, routing: &dyn Routing, at: UnixMs) -> Plan {
    let recipients = due_recipients(message, at);
    let targets = routing.route(message, &recipients).await;
    plan(message, routing, Routed { at, recipients, targets, is_whole: true }).await
}

#[cfg(test)]
mod tests {
    use ppsw_policy::route::{ClientOptions, Tls};

    use super::*;

    #[test]
    fn transactions_have_as_many_recipients_as_the_transport_allows() {
        for (max_recipients, expected) in [(2, vec![2, 2, 1]), (100, vec![5])] {
            let destination = Destination {
                router: String::new(),
                transport: String::new(),
                protocol: Protocol::Smtp,
                hosts: Vec::new(),
                has_fixed_route: false,
                strip_nul: false,
                tls: Tls::May,
                client: ClientOptions { max_recipients, ..ClientOptions::default() },
                program: None,
            };
            let mut deliveries = DeliveryGrouper::default();
            for number in 0..5 {
                let address = format!("{number}@a.example");
                let address = Address {
                    rcpt: Rcpt { address: address.clone(), ..Rcpt::default() },
                    key: address,
                    recipients: vec![number],
                    parents: Vec::new(),
                    return_path: "s@b.example".to_owned(),
                    tagged_sender: None,
                    is_blind: false,
                    success_recipients: Vec::new(),
                    has_sibling_addresses: false,
                    alias_size: 1,
                    schedule: Schedule::default(),
                };
                deliveries.add(Box::new(destination.clone()), address);
            }
            let divided = deliveries.into_deliveries(None);
            let sizes: Vec<usize> = divided.iter().map(|d| d.addresses.len()).collect();
            assert_eq!(sizes, expected);
            let all = divided.iter().flat_map(|delivery| &delivery.addresses);
            assert!(all.map(|address| address.recipients[0]).eq(0..5));
        }
    }
}
