//! Compares what became of an accepted message with what a policy would do.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ppsw_mail::AddrSpec;
use ppsw_policy::{
    offline::{Envelope, Fate, Outcome, Recipient, assumed_mx, describe, is_discarded},
    route::{Host, RouteResult, Target},
};

use super::record::{Accepted, End, Handling};

/// Final addresses that an example names.
const SHOWN_MAX: usize = 5;

/// The kinds of changes, beginning with those that lose mail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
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

impl Kind {
    /// Returns the name for scripts, and the words that follow "3 recipients".
    pub(super) const fn words(self) -> (&'static str, &'static str) {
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
    pub(super) kind: Kind,
    /// The same text for all changes with one cause.
    pub(super) cause: String,
    pub(super) recipient: String,
    pub(super) was: String,
    pub(super) now: String,
    /// The cause is the router that decides about this address, and is still to be found.
    pub(super) routed: Option<String>,
}

/// A delivery that the policy leaves to MX records.
#[derive(Clone, Debug)]
pub(super) struct ByMx {
    pub(super) domain: String,
    /// The host in the log.
    pub(super) host: String,
    pub(super) host_address: Option<IpAddr>,
    pub(super) recipient: String,
}

#[derive(Debug, Default)]
pub(super) struct Comparison {
    /// At most one for each recipient.
    pub(super) changes: Vec<Change>,
    pub(super) by_mx: Vec<ByMx>,
}

impl Comparison {
    pub(super) fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.by_mx.is_empty()
    }

    /// Says how far the outcome is from the log. A refusal hides everything behind it.
    pub(super) fn weight(&self) -> usize {
        self.changes.iter().map(|change| if change.kind == Kind::Refused { 2 } else { 1 }).sum()
    }
}

/// A kind of change, and its cause. Without one, the routers are the cause.
type Difference = (Kind, Option<String>);

/// The deliveries of one recipient in the log.
type Ends<'a> = Vec<(Option<&'a str>, &'a End)>;

/// Both sides of a message. Final addresses are compared for the message as a whole, because a
/// server logs only one delivery to an address that several recipients lead to.
struct Sides<'a> {
    logged: &'a Accepted,
    outcome: &'a Outcome,
    logged_addresses: BTreeSet<String>,
    targets: BTreeMap<String, Vec<&'a Target>>,
}

pub(super) fn compare(envelope: &Envelope, logged: &Accepted, outcome: &Outcome) -> Comparison {
    let key = |address: &str| AddrSpec::new(address).key();
    let mut sides =
        Sides { logged, outcome, logged_addresses: BTreeSet::new(), targets: BTreeMap::new() };
    outcome
        .targets()
        .for_each(|target| sides.targets.entry(key(&target.address)).or_default().push(target));
    let given: BTreeSet<String> = envelope.recipients.iter().map(|address| key(address)).collect();
    let mut ends: BTreeMap<String, Ends<'_>> = BTreeMap::new();
    for ((recipient, address), end) in &logged.deliveries {
        sides.logged_addresses.extend(address.as_deref().map(key));
        // Copies, and recipients that the server has rewritten, count for the first one.
        let owner = Some(key(recipient))
            .filter(|key| given.contains(key))
            .or_else(|| given.first().cloned());
        ends.entry(owner.unwrap_or_default()).or_default().push((address.as_deref(), end));
    }
    let mut comparison = Comparison::default();
    for (address, recipient) in envelope.recipients.iter().zip(&outcome.recipients) {
        let ends = ends.get(&key(address)).map_or(&[][..], Vec::as_slice);
        let mut by_mx = Vec::new();
        let Some((kind, cause)) = sides.difference(recipient, ends, &mut by_mx) else {
            let of = |used| ByMx { recipient: address.clone(), ..used };
            comparison.by_mx.extend(by_mx.into_iter().map(of));
            continue;
        };
        comparison.changes.push(Change {
            kind,
            routed: cause.is_none().then(|| recipient.address.clone()),
            cause: cause.unwrap_or_else(|| "no router takes the address".to_owned()),
            recipient: address.clone(),
            was: was(logged, ends, kind),
            now: if kind == Kind::Sender {
                format!("from <{}>", outcome.sender)
            } else {
                now(recipient, outcome)
            },
        });
    }
    comparison
}

impl Sides<'_> {
    fn difference(
        &self,
        recipient: &Recipient,
        ends: &[(Option<&str>, &End)],
        by_mx: &mut Vec<ByMx>,
    ) -> Option<Difference> {
        let by_rule = |kind| Some((kind, Some(recipient.cause())));
        let own = || recipient.targets().iter().filter(|target| target.copy.is_none());
        let was_dropped = self.logged.handling == Handling::Discarded
            || (!ends.is_empty() && ends.iter().all(|(_, end)| **end == End::Discarded));
        match (&recipient.fate, self.logged.handling, &recipient.held) {
            (Fate::Refused(..), ..) => return by_rule(Kind::Refused),
            _ if was_dropped && own().all(is_discarded) => return None,
            // Exim also lists the recipients that it has discarded.
            (Fate::Discarded, ..) if ends.is_empty() && !self.logged.deliveries.is_empty() => {
                return None;
            }
            (Fate::Discarded, ..) => return by_rule(Kind::Discarded),
            (_, Handling::Discarded, _) => return by_rule(Kind::Kept),
            (_, Handling::Held, None) => return by_rule(Kind::Released),
            (_, Handling::Queued, Some(reason)) => return Some((Kind::Held, Some(reason.clone()))),
            _ => {}
        }
        for (address, end) in ends {
            let found = match address {
                Some(address) => self.targets.get(&AddrSpec::new(address).key()).map(Vec::as_slice),
                // The log does not say which of the final addresses it was.
                None if **end == End::Local
                    && !own().any(|to| is_delivered(to) || is_discarded(to)) =>
                {
                    return Some((Kind::Undeliverable, None));
                }
                None => continue,
            };
            let mut all =
                found.unwrap_or_default().iter().map(|target| end_difference(end, target, by_mx));
            match all.next() {
                // Servers differ in the address that they name for mail that goes nowhere.
                None if is_lost(end) && own().any(|target| !is_delivered(target)) => {}
                None if own().all(is_discarded) => return Some((Kind::Discarded, None)),
                None if !own().any(is_delivered) => return Some((Kind::Undeliverable, None)),
                None => return Some((Kind::Addresses, None)),
                Some(Some(difference)) if all.all(|other| other.is_some()) => {
                    return Some(difference);
                }
                Some(_) => {}
            }
        }
        let added = self.outcome.added.iter().flat_map(Recipient::targets);
        let is_new = |target: &Target| {
            !self.logged_addresses.contains(&AddrSpec::new(&target.address).key())
                && !is_discarded(target)
                && (is_delivered(target) || !ends.iter().any(|(_, end)| is_lost(end)))
        };
        if self.logged.is_complete && recipient.targets().iter().chain(added).any(is_new) {
            return Some((Kind::Addresses, None));
        }
        // A held message of Postfix shows its sender only as the client gave it.
        let sender = self.logged.sender.as_ref().filter(|_| !ends.is_empty())?;
        let is_other = sender.contains('@') && !AddrSpec::new(sender).is_same(&self.outcome.sender);
        is_other.then(|| (Kind::Sender, Some("the rewriting rules".to_owned())))
    }
}

fn is_delivered(target: &Target) -> bool {
    matches!(target.result, RouteResult::Deliver(_)) && !is_discarded(target)
}

fn is_lost(end: &End) -> bool {
    matches!(end, End::Discarded | End::Unroutable | End::Failed)
}

/// Compares both ends of one final address.
fn end_difference(end: &End, target: &Target, by_mx: &mut Vec<ByMx>) -> Option<Difference> {
    let to = match (&target.result, end) {
        (_, End::Discarded | End::Local) if is_discarded(target) => return None,
        _ if is_discarded(target) => return Some((Kind::Discarded, None)),
        (_, End::Discarded) => return Some((Kind::Kept, None)),
        (RouteResult::Deliver(_), End::Unroutable) => return Some((Kind::Deliverable, None)),
        (RouteResult::Deliver(to), _) => to,
        (RouteResult::Defer(_), End::Waiting) | (_, End::Unroutable | End::Failed) => return None,
        _ => return Some((Kind::Undeliverable, None)),
    };
    let is_same = match end {
        End::Host { name, address, port } => {
            let name = name.trim_end_matches('.').to_ascii_lowercase();
            let on_port =
                || to.hosts.iter().filter(|host| port.is_none_or(|port| port == host.port));
            let is_it = |host: &Host| {
                host.name.eq_ignore_ascii_case(&name)
                    || address.is_some_and(|address| host.addresses.contains(&address))
            };
            on_port().any(is_it)
                || on_port().find_map(assumed_mx).is_some_and(|domain| {
                    by_mx.push(ByMx {
                        domain: domain.to_owned(),
                        host: name.clone(),
                        host_address: *address,
                        recipient: target.address.clone(),
                    });
                    true
                })
        }
        // Mailboxes must be somewhere else now, but the MX records of their domain lead to us.
        End::Local => !to.hosts.iter().any(|host| {
            assumed_mx(host).is_some_and(|domain| {
                domain.eq_ignore_ascii_case(AddrSpec::new(&target.address).domain())
            })
        }),
        _ => true,
    };
    if is_same {
        return None;
    }
    let hosts = if to.hosts.iter().any(|host| assumed_mx(host).is_some()) {
        "uses MX records".to_owned()
    } else {
        describe(target)
    };
    Some((Kind::NextHop, Some(format!("router {}: the mail {hosts}", to.router))))
}

fn was(logged: &Accepted, ends: &[(Option<&str>, &End)], kind: Kind) -> String {
    let each = ends.iter().map(|(address, end)| format!("{} {end}", address.unwrap_or("it")));
    match logged.handling {
        _ if kind == Kind::Sender => {
            format!("from <{}>", logged.sender.as_deref().unwrap_or_default())
        }
        Handling::Held => "held".to_owned(),
        Handling::Discarded => "discarded".to_owned(),
        Handling::Queued => listed(each),
    }
}

/// Says what the policy does with a recipient.
pub(super) fn now(recipient: &Recipient, outcome: &Outcome) -> String {
    let targets =
        recipient.targets().iter().chain(outcome.added.iter().flat_map(Recipient::targets));
    match (&recipient.fate, &recipient.held) {
        (Fate::Refused(_, reply), _) if reply.code() >= 500 => {
            format!("rejected: {}", reply.summary())
        }
        (Fate::Refused(_, reply), _) => format!("deferred: {}", reply.summary()),
        (Fate::Discarded, _) => "discarded".to_owned(),
        (_, Some(reason)) => format!("held: {reason}"),
        (_, None) => {
            listed(targets.map(|target| format!("{} {}", target.address, describe(target))))
        }
    }
}

fn listed(mut all: impl Iterator<Item = String>) -> String {
    let shown = all.by_ref().take(SHOWN_MAX).collect::<Vec<_>>().join("; ");
    match all.count() {
        _ if shown.is_empty() => "accepted".to_owned(),
        0 => shown,
        more => format!("{shown}; and {more} more"),
    }
}
