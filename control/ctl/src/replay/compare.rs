//! Compares what became of an accepted message with what a policy would do.
//!
//! A recipient leads to one or more *final addresses*, for example through aliases. For each of
//! them, the log gives a [`DeliveryEnd`] and the policy gives a [`Target`].
//!
//! Only the first difference of each recipient is reported. The comparison goes in this order:
//! whether the mail is refused, discarded or held; where each logged delivery would go; whether the
//! policy adds final addresses; and whether it rewrites the sender differently.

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

/// The logged deliveries of one recipient, each with its final address if the log names that.
type LoggedDeliveries<'a> = Vec<(Option<&'a str>, &'a DeliveryEnd)>;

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
    let mut sides = LogAndSimulation {
        logged,
        outcome,
        logged_addresses: BTreeSet::new(),
        targets: BTreeMap::new(),
    };
    for target in outcome.targets() {
        sides.targets.entry(address_key(&target.address)).or_default().push(target);
    }

    let given: BTreeSet<String> =
        envelope.recipients.iter().map(|address| address_key(address)).collect();
    let mut ends: BTreeMap<String, LoggedDeliveries<'_>> = BTreeMap::new();
    for ((recipient, address), end) in &logged.deliveries {
        sides.logged_addresses.extend(address.as_deref().map(address_key));
        // A delivery whose recipient is not in the envelope, such as a copy or a rewritten address,
        // is attributed to the recipient that sorts first.
        let owner = given.get(&address_key(recipient)).or_else(|| given.first()).cloned();
        ends.entry(owner.unwrap_or_default()).or_default().push((address.as_deref(), end));
    }

    let mut comparison = Comparison::default();
    for (address, recipient) in envelope.recipients.iter().zip(&outcome.recipients) {
        let ends = ends.get(&address_key(address)).map_or(&[][..], Vec::as_slice);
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

impl LogAndSimulation<'_> {
    /// Finds the first difference for a recipient, whose logged deliveries are `ends`.
    fn difference(
        &self,
        recipient: &Recipient,
        ends: &[(Option<&str>, &DeliveryEnd)],
        by_mx: &mut Vec<MxDelivery>,
    ) -> Option<Difference> {
        let was_discarded = self.logged.handling == Handling::Discarded
            || (!ends.is_empty() && ends.iter().all(|(_, end)| **end == DeliveryEnd::Discarded));
        match (&recipient.fate, self.logged.handling, &recipient.held) {
            (Fate::Refused(..), ..) => {
                return Some(difference_by_rule(ChangeKind::Refused, recipient));
            }
            _ if was_discarded && targets_without_copies(recipient).all(is_discarded) => {
                return None;
            }
            // Exim also lists the recipients that it has discarded.
            (Fate::Discarded, ..) if ends.is_empty() && !self.logged.deliveries.is_empty() => {
                return None;
            }
            (Fate::Discarded, ..) => {
                return Some(difference_by_rule(ChangeKind::Discarded, recipient));
            }
            (_, Handling::Discarded, _) => {
                return Some(difference_by_rule(ChangeKind::Kept, recipient));
            }
            (_, Handling::Held, None) => {
                return Some(difference_by_rule(ChangeKind::Released, recipient));
            }
            (_, Handling::Queued, Some(reason)) => {
                return Some(Difference::caused_by(ChangeKind::Held, reason.clone()));
            }
            _ => {}
        }

        for (address, end) in ends {
            if let Some(difference) = self.delivery_difference(recipient, *address, end, by_mx) {
                return Some(difference);
            }
        }

        let added = self.outcome.added.iter().flat_map(Recipient::targets);
        let mut targets = recipient.targets().iter().chain(added);
        if self.logged.is_complete && targets.any(|target| self.is_new_target(target, ends)) {
            return Some(Difference::in_routing(ChangeKind::Addresses));
        }

        // Without deliveries, as for a held message, Postfix logs the sender only before rewriting.
        if ends.is_empty() {
            return None;
        }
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
            // The log does not say which of the final addresses it was, so any of them will do.
            let is_routed =
                targets_without_copies(recipient).any(|to| is_delivered(to) || is_discarded(to));
            if *end == DeliveryEnd::Local && !is_routed {
                return Some(Difference::in_routing(ChangeKind::Undeliverable));
            }
            return None;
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
    fn is_new_target(&self, target: &Target, ends: &[(Option<&str>, &DeliveryEnd)]) -> bool {
        !self.logged_addresses.contains(&AddrSpec::new(&target.address).key())
            && !is_discarded(target)
            && (is_delivered(target) || !ends.iter().any(|(_, end)| is_lost(end)))
    }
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
        (_, DeliveryEnd::Discarded | DeliveryEnd::Local) if is_discarded(target) => return None,
        _ if is_discarded(target) => return Some(Difference::in_routing(ChangeKind::Discarded)),
        (_, DeliveryEnd::Discarded) => return Some(Difference::in_routing(ChangeKind::Kept)),
        (RouteResult::Deliver(_), DeliveryEnd::Unroutable) => {
            return Some(Difference::in_routing(ChangeKind::Deliverable));
        }
        (RouteResult::Deliver(to), _) => to,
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
        _ => true,
    }
}

/// Says what the log shows for a recipient.
fn describe_logged(
    logged: &Accepted,
    ends: &[(Option<&str>, &DeliveryEnd)],
    kind: ChangeKind,
) -> String {
    let descriptions =
        ends.iter().map(|(address, end)| format!("{} {end}", address.unwrap_or("it")));
    match logged.handling {
        _ if kind == ChangeKind::Sender => {
            format!("from <{}>", logged.sender.as_deref().unwrap_or_default())
        }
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
