//! Compares what became of an accepted message with what a policy would do.
//!
//! For each final address of a recipient, the log gives a [`DeliveryEnd`] and the policy gives a
//! [`Target`].
//!
//! Only the first difference of each recipient is reported. The comparison goes in this order:
//! whether the mail is refused, discarded or held; where each logged delivery would go; whether the
//! policy adds final addresses; and whether it rewrites the sender differently.
//!
//! The simulator does not ask the DNS. Where the policy routes by MX records, it invents a host,
//! which [`assumed_mx`] recognises. Such a delivery cannot be compared here, so it is collected in
//! `by_mx`, and the module `mx` checks it after the replay.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ppsw_mail::AddrSpec;
use ppsw_policy::{
    offline::{Envelope, Fate, Recipient, SimulationResult, assumed_mx, describe, is_discarded},
    route::{Host, RouteResult, Target},
};

use super::record::{Accepted, DeliveryEnd, Handling};

/// The most final addresses that an example in the report names.
const SHOWN_ADDRESSES_MAX: usize = 5;

/// The kinds of changes, beginning with those that lose mail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ChangeKind {
    Refused,
    Discarded,
    Undeliverable,
    Addresses,
    NextHop,
    Held,
    Sender,
    Admitted,
    Kept,
    Released,
    Deliverable,
    OtherRefusal,
}

impl ChangeKind {
    /// Returns the name for scripts, and the words that follow "3 recipients".
    pub(super) const fn name_and_effect(self) -> (&'static str, &'static str) {
        match self {
            Self::Refused => ("refused", "would be refused instead of accepted"),
            Self::Discarded => ("discarded", "would be discarded"),
            Self::Undeliverable => ("undeliverable", "would bounce or stay in the queue"),
            Self::Addresses => ("other_addresses", "would lead to other addresses"),
            Self::NextHop => ("other_host", "would go to another host"),
            Self::Held => ("held", "would be held"),
            Self::Sender => ("other_sender", "would get another sender"),
            Self::Admitted => ("accepted", "would be accepted instead of refused"),
            Self::Kept => ("not_discarded", "would no longer be discarded"),
            Self::Released => ("not_held", "would no longer be held"),
            Self::Deliverable => ("deliverable", "would be delivered instead of bounced"),
            Self::OtherRefusal => {
                ("other_refusal", "would be deferred instead of rejected, or the reverse")
            }
        }
    }
}

/// A change for one recipient.
#[derive(Clone, Debug)]
pub(super) struct Change {
    pub(super) kind: ChangeKind,
    /// The cause in words. The report groups the changes by this text.
    pub(super) cause: String,
    pub(super) recipient: String,
    /// The outcome that the log shows, in words.
    pub(super) was: String,
    /// The outcome that the policy would give, in words.
    pub(super) now: String,
    /// Set if routing this address has caused the change. The caller then finds the responsible
    /// router, and names it in `cause`.
    pub(super) routed_address: Option<String>,
}

/// A delivery that the policy leaves to MX records.
#[derive(Clone, Debug)]
pub(super) struct MxDelivery {
    pub(super) domain: String,
    /// The host in the log.
    pub(super) host: String,
    pub(super) host_address: Option<IpAddr>,
    pub(super) recipient: String,
}

/// The differences between the log and the policy for one message.
#[derive(Debug, Default)]
pub(super) struct Comparison {
    /// The changes, of which each recipient has at most one.
    pub(super) changes: Vec<Change>,
    /// Deliveries that are unchanged only if the MX records lead to the logged host.
    pub(super) by_mx: Vec<MxDelivery>,
}

impl Comparison {
    pub(super) fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.by_mx.is_empty()
    }

    /// Measures how far the outcome is from the log. A refusal counts double, because it hides any
    /// differences in later stages.
    pub(super) fn distance(&self) -> usize {
        self.changes
            .iter()
            .map(|change| if change.kind == ChangeKind::Refused { 2 } else { 1 })
            .sum()
    }
}

/// How the policy departs from the log for one recipient.
struct Difference {
    kind: ChangeKind,
    /// `None` if a router is the cause, and it is not known yet which one.
    cause: Option<String>,
}

impl Difference {
    const fn caused_by(kind: ChangeKind, cause: String) -> Self {
        Self { kind, cause: Some(cause) }
    }

    const fn in_routing(kind: ChangeKind) -> Self {
        Self { kind, cause: None }
    }
}

/// One logged delivery of a recipient.
struct LoggedDelivery<'a> {
    /// The final address, if the log names it.
    address: Option<&'a str>,
    end: &'a DeliveryEnd,
}

/// The logged and the simulated result of a message. Final addresses are compared for the whole
/// message, because a server logs only one delivery to an address that several recipients lead to.
struct LogAndSimulation<'a> {
    logged: &'a Accepted,
    outcome: &'a SimulationResult,
    logged_addresses: BTreeSet<String>,
    /// The simulated targets, keyed by the [`address_key`] of their final address.
    targets: BTreeMap<String, Vec<&'a Target>>,
}

/// Returns the form in which addresses are compared.
fn address_key(address: &str) -> String {
    AddrSpec::new(address).key()
}

/// Finds the first difference between the log and the simulated outcome for each recipient.
pub(super) fn compare(
    envelope: &Envelope,
    logged: &Accepted,
    outcome: &SimulationResult,
) -> Comparison {
    let sides = LogAndSimulation::new(logged, outcome);
    let by_recipient = deliveries_by_recipient(envelope, logged);

    let mut comparison = Comparison::default();
    for (address, recipient) in envelope.recipients.iter().zip(&outcome.recipients) {
        let ends = by_recipient.get(&address_key(address)).map_or(&[][..], Vec::as_slice);
        let mut by_mx = Vec::new();
        let Some(Difference { kind, cause }) = sides.difference(recipient, ends, &mut by_mx) else {
            for delivery in by_mx {
                comparison.by_mx.push(MxDelivery { recipient: address.clone(), ..delivery });
            }
            continue;
        };
        comparison.changes.push(Change {
            kind,
            routed_address: if cause.is_none() { Some(recipient.address.clone()) } else { None },
            cause: cause.unwrap_or_else(|| "no router takes the address".to_owned()),
            recipient: address.clone(),
            was: describe_logged(logged, ends, kind),
            now: if kind == ChangeKind::Sender {
                format!("from <{}>", outcome.sender)
            } else {
                describe_simulated(recipient, outcome)
            },
        });
    }
    comparison
}

/// Groups the logged deliveries by the [`address_key`] of their recipient.
fn deliveries_by_recipient<'a>(
    envelope: &Envelope,
    logged: &'a Accepted,
) -> BTreeMap<String, Vec<LoggedDelivery<'a>>> {
    let given: BTreeSet<String> =
        envelope.recipients.iter().map(|address| address_key(address)).collect();
    let mut by_recipient: BTreeMap<String, Vec<LoggedDelivery<'_>>> = BTreeMap::new();
    for ((recipient, address), end) in &logged.deliveries {
        // A delivery whose recipient is not in the envelope, such as a copy or a rewritten address,
        // is attributed to the recipient that sorts first.
        let owner = given.get(&address_key(recipient)).or_else(|| given.first()).cloned();
        let delivery = LoggedDelivery { address: address.as_deref(), end };
        by_recipient.entry(owner.unwrap_or_default()).or_default().push(delivery);
    }
    by_recipient
}

impl<'a> LogAndSimulation<'a> {
    fn new(logged: &'a Accepted, outcome: &'a SimulationResult) -> Self {
        let mut targets: BTreeMap<String, Vec<&Target>> = BTreeMap::new();
        for target in outcome.targets() {
            targets.entry(address_key(&target.address)).or_default().push(target);
        }
        let mut logged_addresses = BTreeSet::new();
        for (_, address) in logged.deliveries.keys() {
            logged_addresses.extend(address.as_deref().map(address_key));
        }
        Self { logged, outcome, logged_addresses, targets }
    }

    /// Finds the first difference for a recipient, whose logged deliveries are `ends`.
    fn difference(
        &self,
        recipient: &Recipient,
        ends: &[LoggedDelivery<'_>],
        by_mx: &mut Vec<MxDelivery>,
    ) -> Option<Difference> {
        if matches!(recipient.fate, Fate::Refused(..)) {
            return Some(difference_by_rule(ChangeKind::Refused, recipient));
        }
        if self.is_discarded_by_both(recipient, ends) {
            return None;
        }
        if let Some(difference) = self.handling_difference(recipient) {
            return Some(difference);
        }

        for LoggedDelivery { address, end } in ends {
            if let Some(difference) = self.delivery_difference(recipient, *address, end, by_mx) {
                return Some(difference);
            }
        }

        // Now look the other way, for targets that the log lacks, including those of recipients
        // that rules have added. Their absence proves something only if the log is known to list
        // all final addresses of the message.
        let added = self.outcome.added.iter().flat_map(Recipient::targets);
        let mut targets = recipient.targets().iter().chain(added);
        if self.logged.is_complete && targets.any(|target| self.is_new_target(target, ends)) {
            return Some(Difference::in_routing(ChangeKind::Addresses));
        }

        // Without deliveries, as for a held message, Postfix logs the sender only before rewriting.
        if ends.is_empty() {
            return None;
        }
        self.sender_difference()
    }

    /// Whether the log and the policy agree that the mail for a recipient is discarded.
    fn is_discarded_by_both(&self, recipient: &Recipient, ends: &[LoggedDelivery<'_>]) -> bool {
        let was_discarded = self.logged.handling == Handling::Discarded
            || (!ends.is_empty() && ends.iter().all(|it| *it.end == DeliveryEnd::Discarded));
        if was_discarded && targets_without_copies(recipient).all(is_discarded) {
            return true;
        }
        // Exim's arrival line also lists the recipients that it has discarded. If the message has
        // deliveries, but none for this recipient, the log is thus consistent with a discard.
        let only_others_have_deliveries = ends.is_empty() && !self.logged.deliveries.is_empty();
        matches!(recipient.fate, Fate::Discarded) && only_others_have_deliveries
    }

    /// Checks whether only one side discards or holds the mail, given that not both discard it.
    fn handling_difference(&self, recipient: &Recipient) -> Option<Difference> {
        if matches!(recipient.fate, Fate::Discarded) {
            return Some(difference_by_rule(ChangeKind::Discarded, recipient));
        }
        match (self.logged.handling, &recipient.held) {
            (Handling::Discarded, _) => Some(difference_by_rule(ChangeKind::Kept, recipient)),
            (Handling::Held, None) => Some(difference_by_rule(ChangeKind::Released, recipient)),
            (Handling::Queued, Some(reason)) => {
                Some(Difference::caused_by(ChangeKind::Held, reason.clone()))
            }
            (Handling::Held, Some(_)) | (Handling::Queued, None) => None,
        }
    }

    /// Checks whether the policy rewrites the sender differently.
    ///
    /// Only a logged sender with a domain is compared, which leaves out the null sender of bounces.
    fn sender_difference(&self) -> Option<Difference> {
        let sender = self.logged.sender.as_ref()?;
        if sender.contains('@') && !AddrSpec::new(sender).is_same(&self.outcome.sender) {
            return Some(Difference::caused_by(
                ChangeKind::Sender,
                "the rewriting rules".to_owned(),
            ));
        }
        None
    }

    /// Checks whether the policy would repeat one logged delivery of a recipient.
    fn delivery_difference(
        &self,
        recipient: &Recipient,
        address: Option<&str>,
        end: &DeliveryEnd,
        by_mx: &mut Vec<MxDelivery>,
    ) -> Option<Difference> {
        let Some(address) = address else {
            return unnamed_difference(recipient, end);
        };
        let Some([first, others @ ..]) = self.targets.get(&address_key(address)).map(Vec::as_slice)
        else {
            return missing_target_difference(recipient, end);
        };

        // If several targets have this address, it is enough that one of them matches the log.
        let difference = end_difference(end, first, by_mx)?;
        for other in others {
            // A match ends the search with `None`, and may add a delivery to `by_mx`.
            end_difference(end, other, by_mx)?;
        }
        Some(difference)
    }

    /// Whether the policy leads to a final address that the log does not account for.
    ///
    /// A discarded target never counts, because nobody would get mail through it. A target that
    /// would fail or be deferred is excused if the log also shows mail of this recipient going
    /// nowhere. That may well be the same failure, since servers differ in the address that they
    /// name for it.
    fn is_new_target(&self, target: &Target, ends: &[LoggedDelivery<'_>]) -> bool {
        !self.logged_addresses.contains(&AddrSpec::new(&target.address).key())
            && !is_discarded(target)
            && (is_delivered(target) || !ends.iter().any(|delivery| is_lost(delivery.end)))
    }
}

/// Checks a logged delivery whose final address the log does not name, so that any target will do.
fn unnamed_difference(recipient: &Recipient, end: &DeliveryEnd) -> Option<Difference> {
    let mut targets = targets_without_copies(recipient);
    let (has_match, kind) = match end {
        DeliveryEnd::Local => {
            (targets.any(|to| is_delivered(to) || is_discarded(to)), ChangeKind::Undeliverable)
        }
        DeliveryEnd::Unroutable => (targets.any(|to| !is_delivered(to)), ChangeKind::Deliverable),
        DeliveryEnd::Discarded => (targets.any(is_discarded), ChangeKind::Kept),
        _ => return None,
    };
    if has_match { None } else { Some(Difference::in_routing(kind)) }
}

/// Classifies a logged delivery to an address that the policy does not lead to.
fn missing_target_difference(recipient: &Recipient, end: &DeliveryEnd) -> Option<Difference> {
    // Servers differ in the address that they name for mail that goes nowhere.
    if is_lost(end) && targets_without_copies(recipient).any(|target| !is_delivered(target)) {
        return None;
    }
    let kind = if targets_without_copies(recipient).all(is_discarded) {
        ChangeKind::Discarded
    } else if targets_without_copies(recipient).any(is_delivered) {
        ChangeKind::Addresses
    } else {
        ChangeKind::Undeliverable
    };
    Some(Difference::in_routing(kind))
}

/// Returns a difference whose cause is the ACL rule that decided about the recipient.
fn difference_by_rule(kind: ChangeKind, recipient: &Recipient) -> Difference {
    Difference::caused_by(kind, recipient.cause())
}

/// Returns the targets of a recipient without the copies that the policy adds.
fn targets_without_copies(recipient: &Recipient) -> impl Iterator<Item = &Target> {
    recipient.targets().iter().filter(|target| target.copy.is_none())
}

fn is_same_host(host: &Host, name: &str, address: Option<IpAddr>) -> bool {
    host.name.eq_ignore_ascii_case(name)
        || address.is_some_and(|address| host.addresses.contains(&address))
}

fn is_delivered(target: &Target) -> bool {
    matches!(target.result, RouteResult::Deliver(_)) && !is_discarded(target)
}

/// Whether the logged mail went nowhere: it was discarded, or it bounced before any host was asked.
fn is_lost(end: &DeliveryEnd) -> bool {
    matches!(end, DeliveryEnd::Discarded | DeliveryEnd::Unroutable | DeliveryEnd::Failed)
}

/// Compares the logged end of a final address with its target. If the answer depends on MX records,
/// the delivery is added to `by_mx` for a later check.
fn end_difference(
    end: &DeliveryEnd,
    target: &Target,
    by_mx: &mut Vec<MxDelivery>,
) -> Option<Difference> {
    // First compare whether the mail is delivered at all, and then the next hop.
    let to = match (&target.result, end) {
        // A local delivery is consistent with a discard, because the record does not tell a mailbox
        // from an alias to `/dev/null`.
        (_, DeliveryEnd::Discarded | DeliveryEnd::Local) if is_discarded(target) => return None,
        _ if is_discarded(target) => return Some(Difference::in_routing(ChangeKind::Discarded)),
        (_, DeliveryEnd::Discarded) => return Some(Difference::in_routing(ChangeKind::Kept)),
        (RouteResult::Deliver(_), DeliveryEnd::Unroutable) => {
            return Some(Difference::in_routing(ChangeKind::Deliverable));
        }
        // This includes `Failed`. Unlike `Unroutable`, it may have been due to the DNS of that day,
        // so a route for the address is no sign that the configuration differs.
        (RouteResult::Deliver(to), _) => to,
        // The policy does not deliver the mail, and neither did the logged server.
        (RouteResult::Defer(_), DeliveryEnd::Waiting)
        | (_, DeliveryEnd::Unroutable | DeliveryEnd::Failed) => return None,
        _ => return Some(Difference::in_routing(ChangeKind::Undeliverable)),
    };
    if check_next_hop(end, target, &to.hosts, by_mx) {
        return None;
    }

    let hosts = if to.hosts.iter().any(|host| assumed_mx(host).is_some()) {
        "uses MX records".to_owned()
    } else {
        describe(target)
    };
    Some(Difference::caused_by(
        ChangeKind::NextHop,
        format!("router {}: the mail {hosts}", to.router),
    ))
}

/// Returns whether the `hosts` of a target agree with the log. A route by MX records passes for
/// now, and is added to `by_mx`.
fn check_next_hop(
    end: &DeliveryEnd,
    target: &Target,
    hosts: &[Host],
    by_mx: &mut Vec<MxDelivery>,
) -> bool {
    match end {
        DeliveryEnd::Host { name, address, port } => {
            let name = name.trim_end_matches('.').to_ascii_lowercase();
            let mut on_port = hosts.iter().filter(|host| port.is_none_or(|port| port == host.port));
            if on_port.clone().any(|host| is_same_host(host, &name, *address)) {
                true
            } else if let Some(domain) = on_port.find_map(assumed_mx) {
                by_mx.push(MxDelivery {
                    domain: domain.to_owned(),
                    host: name,
                    host_address: *address,
                    recipient: target.address.clone(),
                });
                true
            } else {
                false
            }
        }
        // Local mailboxes must have moved to another host. Any route will do, except the MX records
        // of their own domain, which lead back to us.
        DeliveryEnd::Local => !hosts.iter().any(|host| {
            assumed_mx(host).is_some_and(|domain| {
                domain.eq_ignore_ascii_case(AddrSpec::new(&target.address).domain())
            })
        }),
        // The log names no host, so there is nothing that the route could contradict.
        _ => true,
    }
}

/// Says what the log shows for a recipient.
fn describe_logged(logged: &Accepted, ends: &[LoggedDelivery<'_>], kind: ChangeKind) -> String {
    if kind == ChangeKind::Sender {
        return format!("from <{}>", logged.sender.as_deref().unwrap_or_default());
    }
    let descriptions = ends
        .iter()
        .map(|LoggedDelivery { address, end }| format!("{} {end}", address.unwrap_or("it")));
    match logged.handling {
        Handling::Held => "held".to_owned(),
        Handling::Discarded => "discarded".to_owned(),
        Handling::Queued => join_deliveries(descriptions),
    }
}

/// Says what the policy does with a recipient.
pub(super) fn describe_simulated(recipient: &Recipient, outcome: &SimulationResult) -> String {
    let targets =
        recipient.targets().iter().chain(outcome.added.iter().flat_map(Recipient::targets));
    match (&recipient.fate, &recipient.held) {
        (Fate::Refused(_, reply), _) if reply.code() >= 500 => {
            format!("rejected: {}", reply.summary())
        }
        (Fate::Refused(_, reply), _) => format!("deferred: {}", reply.summary()),
        (Fate::Discarded, _) => "discarded".to_owned(),
        (_, Some(reason)) => format!("held: {reason}"),
        (_, None) => join_deliveries(
            targets.map(|target| format!("{} {}", target.address, describe(target))),
        ),
    }
}

/// Joins the first few deliveries, and counts the rest.
fn join_deliveries(mut all: impl Iterator<Item = String>) -> String {
    let shown = all.by_ref().take(SHOWN_ADDRESSES_MAX).collect::<Vec<_>>().join("; ");
    match all.count() {
        _ if shown.is_empty() => "accepted".to_owned(),
        0 => shown,
        more => format!("{shown}; and {more} more"),
    }
}
