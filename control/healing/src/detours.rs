//! Remembers the mail servers that have accepted a node's mail only from the address of a peer, and
//! decides whether that is the node's fault.
//!
//! One failure here and one success there prove nothing, because the server may drop connections at
//! random. So the node checks such a server again and again, and each time has the peer do the
//! same.
//!
//! A *detour* is such a server, together with the *lender*: the peer whose address it accepts. A
//! peer *rests* when it is not asked about a server for a while, because it had trouble there too.
//!
//! A detour begins when a server accepts a message from a peer's address ([`Detours::carried`]). It
//! ends when the direct path works again, or when no message has needed it for [`DETOUR_LIFETIME`].
//!
//! There are two kinds of [`Obstacle`], and they need different evidence. If a server is
//! *unreachable*, a connection without any mail can test that, so these checks are counted. If it
//! has *blocked* our address, there are no checks, and each message counts that it refuses from us
//! and then accepts from a peer.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use ppsw_base::{Cache, NodeId, lru_cache};
use ppsw_proto::control::{self as pb, FaultKind, NodeFault};

use crate::{
    fitness,
    paths::{Obstacle, PathOutcome},
    rules::{Rule, is_broken},
};

/// The number of checks in a row that the node must fail while the peer passes them. A server that
/// drops connections at random gets through this less than once in a million times.
const CHECKS_FOR_FAULT: u32 = 10;

/// The number of messages that must be refused here and accepted from a peer to confirm a fault.
const REFUSALS_FOR_FAULT: u32 = 2;

/// The pause between two checks of a server until a fault is confirmed.
const SUSPECTED_FAULT_PAUSE: Duration = Duration::from_secs(1);
/// The pause between two checks of a server once a fault is confirmed.
const CONFIRMED_FAULT_PAUSE: Duration = Duration::from_secs(10);

/// The maximum number of checks that begin at once. A blocked port affects thousands of servers,
/// and a few are enough to show it.
const CHECKS_AT_ONCE: usize = 4;

/// How long a peer is not asked about a server again after it has met an obstacle or a rate limit
/// there.
const REST_DURATION: Duration = Duration::from_secs(30);

/// How long a detour is kept after the last message that needed it.
const DETOUR_LIFETIME: Duration = Duration::from_secs(600);

/// The maximum number of detours, and also of rests, that are remembered.
const SERVERS_MAX: usize = 10_000;

/// The maximum number of detours that a node tells the others about.
const REPORTED_MAX: usize = 100;

/// The source address of this node, if it has chosen one, and the address of a server.
pub type Ends = (Option<IpAddr>, SocketAddr);

/// A message that a server has accepted from a peer's address.
#[derive(Clone, Debug)]
pub struct Carried<T> {
    pub host: String,
    /// The recipient's domain. Each customer of a provider may block other addresses.
    pub domain: String,
    /// The obstacle on the direct path.
    pub obstacle: Obstacle,
    /// The lender whose address the server has accepted.
    pub through: NodeId,
    /// The other peers that lend their addresses, and that the server has not turned away. If none
    /// of them is available, a drain of `through` warns that this mail depends on that node.
    pub untried: Vec<NodeId>,
    /// The caller's description of the connections with which it checks the server.
    pub way: T,
}

#[derive(Debug)]
struct Detour<T> {
    /// The last message that has taken the detour.
    last: Carried<T>,
    /// When that message was accepted.
    last_used: Instant,
    /// How many checks or refusals in a row have pointed to a fault of this node.
    evidence: u32,
    /// The peer has failed the last check.
    has_peer_failed: bool,
    next_check: Instant,
}

/// A server that this node must try to reach, without any mail.
#[derive(Clone, Debug)]
pub struct Check<T> {
    pub ends: Ends,
    pub way: T,
    /// The peer that must try too, if this node fails.
    pub peer: NodeId,
}

/// Identifies the rest of one peer at one server.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct RestKey {
    peer: NodeId,
    server: SocketAddr,
    /// The recipient's domain, if the failure may concern only that.
    domain: Option<String>,
}

#[derive(Clone, Debug)]
struct Rest {
    until: Instant,
    /// The outcome of the peer's attempt that started the rest.
    cause: PathOutcome,
}

/// The detours of a node. `T` is the caller's description of how to connect to a server.
#[derive(Debug)]
pub struct Detours<T> {
    detours: BTreeMap<Ends, Detour<T>>,
    rests: Cache<RestKey, Rest>,
}

impl<T> Default for Detours<T> {
    fn default() -> Self {
        Self { detours: BTreeMap::new(), rests: lru_cache(SERVERS_MAX as u64) }
    }
}

impl<T> Detour<T> {
    fn is_current(&self, now: Instant) -> bool {
        now < self.last_used + DETOUR_LIFETIME
    }

    fn is_check_due(&self, now: Instant) -> bool {
        self.avoids(Obstacle::Unreachable, now) && self.next_check <= now
    }

    /// Whether the detour is current, and leads around this kind of obstacle.
    fn avoids(&self, obstacle: Obstacle, now: Instant) -> bool {
        self.last.obstacle == obstacle && self.is_current(now)
    }
}

impl<T: Clone> Detours<T> {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.detours.is_empty()
    }

    /// Returns the peer whose address a server has accepted last.
    #[must_use]
    pub fn lender(&self, ends: Ends, now: Instant) -> Option<NodeId> {
        let detour = self.detours.get(&ends)?;
        if detour.is_current(now) { Some(detour.last.through) } else { None }
    }

    /// Whether this node has not reached a server since a peer has.
    #[must_use]
    pub fn is_unreachable(&self, ends: Ends, now: Instant) -> bool {
        self.detours.get(&ends).is_some_and(|detour| detour.avoids(Obstacle::Unreachable, now))
    }

    /// Notes that a server has accepted a message from a peer's address, which is the only proof
    /// that a path works. Returns whether the detour is new.
    pub fn carried(&mut self, ends: Ends, mut last: Carried<T>, now: Instant) -> bool {
        if self.detours.len() >= SERVERS_MAX && !self.detours.contains_key(&ends) {
            self.forget_oldest();
        }

        // Evidence carries over only from a detour that is still current and has the same obstacle.
        // Otherwise failed checks and refusals would be added up in one counter.
        let previous =
            self.detours.remove(&ends).filter(|detour| detour.avoids(last.obstacle, now));
        if let Some(previous) = &previous
            && previous.last.through == last.through
        {
            // The last lender is asked first, so the others were not asked this time. Those that
            // were turned away earlier must not count as untried.
            last.untried.retain(|node| previous.last.untried.contains(node));
        }

        // A refusal is evidence by itself. For an unreachable server, only checks count.
        let refusals = u32::from(last.obstacle == Obstacle::Blocked);
        let evidence =
            previous.as_ref().map_or(0, |previous| previous.evidence).saturating_add(refusals);
        let next_check = previous.as_ref().map_or(now, |previous| previous.next_check);
        let detour = Detour { last, last_used: now, evidence, has_peer_failed: false, next_check };
        self.detours.insert(ends, detour);
        previous.is_none()
    }

    fn forget_oldest(&mut self) {
        let oldest = self.detours.iter().min_by_key(|(_, detour)| detour.last_used);
        if let Some((&oldest, _)) = oldest {
            self.detours.remove(&oldest);
        }
    }

    /// Notes that a server has spoken to this node. Returns whether that ends a detour.
    ///
    /// An answer disproves only that the server is unreachable. A server that blocks us answers
    /// too, so that kind of detour stays until [`Self::accepted`] ends it.
    pub fn reached(&mut self, ends: Ends) -> bool {
        self.end_if(ends, |last| last.obstacle == Obstacle::Unreachable)
    }

    /// Notes that a server has accepted mail from this node's own address. Returns whether that
    /// ends a detour.
    ///
    /// One server may host many domains, each with its own block list. Mail that is accepted for
    /// another domain shows that this node is not blocked in general, so the evidence is reset. But
    /// the detour stays, because the domain that has refused us still needs it.
    pub fn accepted(&mut self, ends: Ends, domain: &str) -> bool {
        if let Some(detour) = self.detours.get_mut(&ends) {
            detour.evidence = 0;
        }
        self.end_if(ends, |last| last.obstacle == Obstacle::Unreachable || last.domain == domain)
    }

    /// Removes a detour if `is_over` holds for its last message. Returns whether it was removed.
    fn end_if(&mut self, ends: Ends, is_over: impl Fn(&Carried<T>) -> bool) -> bool {
        let must_end = self.detours.get(&ends).is_some_and(|detour| is_over(&detour.last));
        if must_end {
            self.detours.remove(&ends);
        }
        must_end
    }

    /// Returns the detours that an operator has named, each with the time that it has left. Unless
    /// `only_lists` is set, forgets them and ends all rests.
    pub fn list_or_clear_hints(
        &mut self,
        is_named: impl Fn(Ends, &Carried<T>) -> bool,
        only_lists: bool,
        now: Instant,
    ) -> Vec<(Ends, Carried<T>, Duration)> {
        let mut matching = Vec::new();
        // One pass both collects the named detours and, when clearing, removes them.
        self.detours.retain(|ends, detour| {
            let is_named = is_named(*ends, &detour.last);
            if is_named && detour.is_current(now) {
                matching.push((
                    *ends,
                    detour.last.clone(),
                    detour.last_used + DETOUR_LIFETIME - now,
                ));
            }
            only_lists || !is_named
        });
        if !only_lists {
            self.rests = lru_cache(SERVERS_MAX as u64);
        }
        matching
    }

    /// Lets a peer rest that has met an obstacle or a rate limit. Its own mail would suffer if ours
    /// went on.
    pub fn rest(
        &mut self,
        peer: NodeId,
        to: SocketAddr,
        domain: &str,
        outcome: PathOutcome,
        now: Instant,
    ) {
        // A block may concern only one of the domains that the server hosts.
        let is_blocked =
            matches!(outcome, PathOutcome::Declined { obstacle: Some(Obstacle::Blocked), .. });
        let domain = if is_blocked { Some(domain.to_owned()) } else { None };
        let rest = Rest { until: now + REST_DURATION, cause: outcome };
        self.rests.insert(RestKey { peer, server: to, domain }, rest);
    }

    /// Returns the outcome because of which a peer rests at a server, if it still does.
    #[must_use]
    pub fn resting(
        &self,
        peer: NodeId,
        to: SocketAddr,
        domain: &str,
        now: Instant,
    ) -> Option<PathOutcome> {
        let for_server = self.rests.get(&RestKey { peer, server: to, domain: None });
        let for_domain =
            self.rests.get(&RestKey { peer, server: to, domain: Some(domain.to_owned()) });
        let rest = for_server.into_iter().chain(for_domain).find(|rest| now < rest.until)?;
        Some(rest.cause)
    }

    /// Returns the checks that must begin now. The caller reports each result to [`Self::reached`]
    /// or [`Self::missed`].
    pub fn begin_checks(&mut self, now: Instant) -> Vec<Check<T>> {
        self.detours.retain(|_, detour| detour.is_current(now));
        let is_at_fault = self.has_fault(Obstacle::Unreachable, now);

        // Only a few checks begin at once, so the order matters. A single server can confirm a
        // fault, so until then those with the most evidence come first. Afterwards, all servers
        // that have confirmed it come first (`false` sorts before `true`) and take turns, because
        // the fault lasts as long as any of their detours.
        let mut due: Vec<_> =
            self.detours.iter_mut().filter(|(_, detour)| detour.is_check_due(now)).collect();
        if is_at_fault {
            due.sort_by_key(|(_, detour)| (detour.evidence < CHECKS_FOR_FAULT, detour.next_check));
        } else {
            due.sort_by_key(|(_, detour)| (Reverse(detour.evidence), detour.next_check));
        }

        let pause = if is_at_fault { CONFIRMED_FAULT_PAUSE } else { SUSPECTED_FAULT_PAUSE };
        let mut checks = Vec::new();
        for (ends, detour) in due.into_iter().take(CHECKS_AT_ONCE) {
            detour.next_check = now + pause;
            checks.push(Check {
                ends: *ends,
                way: detour.last.way.clone(),
                peer: detour.last.through,
            });
        }
        checks
    }

    /// Notes that this node has failed a check, and whether the peer has passed it. Returns whether
    /// the peer is back after a failure of its own, so that waiting mail should be tried again.
    pub fn missed(&mut self, ends: Ends, has_peer_passed: bool) -> bool {
        let detour = self.detours.get_mut(&ends);
        let Some(detour) = detour.filter(|detour| detour.last.obstacle == Obstacle::Unreachable)
        else {
            return false;
        };

        let had_peer_failed = std::mem::replace(&mut detour.has_peer_failed, !has_peer_passed);
        if !has_peer_passed {
            // The server may be down for everybody. But a confirmed fault stays confirmed.
            if detour.evidence < CHECKS_FOR_FAULT {
                detour.evidence = 0;
            }
            return false;
        }
        detour.evidence = detour.evidence.saturating_add(1);

        let (_, server) = ends;
        let peer = detour.last.through;
        let has_rested = self.end_rest_for_unreachable(peer, server);
        had_peer_failed || has_rested
    }

    /// Ends a rest that began because the peer could not reach the server. Returns whether there
    /// was one.
    fn end_rest_for_unreachable(&self, peer: NodeId, server: SocketAddr) -> bool {
        let key = RestKey { peer, server, domain: None };
        match self.rests.get(&key).map(|rest| rest.cause) {
            Some(PathOutcome::Declined { obstacle: Some(Obstacle::Unreachable), .. }) => {
                self.rests.remove(&key).is_some()
            }
            _ => false,
        }
    }

    /// Whether there is enough evidence that an obstacle is this node's own fault.
    fn has_fault(&self, obstacle: Obstacle, now: Instant) -> bool {
        let detours = self.detours.values().filter(|detour| detour.avoids(obstacle, now));
        let mut evidence = detours.map(|detour| detour.evidence);
        // Tests can switch on this deliberate bug in a debug build. It blames the node for any
        // detour, without waiting for evidence that its peers fare better.
        if is_broken(Rule::Difference) {
            return evidence.next().is_some();
        }
        // Checks must fail in a row at one server, because random failures at many servers would
        // soon add up. Refusals are summed over all servers.
        match obstacle {
            Obstacle::Unreachable => evidence.any(|checks| checks >= CHECKS_FOR_FAULT),
            Obstacle::Blocked => evidence.fold(0, u32::saturating_add) >= REFUSALS_FOR_FAULT,
        }
    }

    /// Describes the faults that are confirmed, in one sentence for each kind of obstacle.
    #[must_use]
    pub fn faults(&self, now: Instant) -> Vec<NodeFault> {
        let mut faults = Vec::new();
        for obstacle in [Obstacle::Unreachable, Obstacle::Blocked] {
            if self.has_fault(obstacle, now) {
                faults.extend(self.describe_fault(obstacle, now));
            }
        }
        faults
    }

    /// Names the server with the most evidence for an obstacle, and the lenders in use.
    ///
    /// The text continues a sentence that begins with the node, for example "cannot connect to port
    /// 25 of mx.example and 2 more; that mail leaves through node 1".
    fn describe_fault(&self, obstacle: Obstacle, now: Instant) -> Option<NodeFault> {
        let matching = self.detours.iter().filter(|(_, detour)| detour.avoids(obstacle, now));
        let ((_, to), clearest) = matching.clone().max_by_key(|(_, detour)| detour.evidence)?;
        let hosts = match matching.clone().count() - 1 {
            0 => clearest.last.host.clone(),
            more => format!("{} and {more} more", clearest.last.host),
        };
        let nodes: BTreeSet<NodeId> = matching.map(|(_, detour)| detour.last.through).collect();

        let (kind, text) = match obstacle {
            Obstacle::Unreachable => {
                (FaultKind::Connect, format!("cannot connect to port {} of {hosts}", to.port()))
            }
            Obstacle::Blocked => (FaultKind::Blocked, format!("is blocked by {hosts}")),
        };
        let text = format!("{text}; that mail leaves through {}", fitness::nodes(&nodes));
        Some(NodeFault { kind: kind.into(), text })
    }

    /// Returns the newest detours, from which the cluster learns which nodes it needs.
    #[must_use]
    pub fn report(&self, now: Instant) -> Vec<pb::Detour> {
        let mut current: Vec<_> =
            self.detours.iter().filter(|(_, detour)| detour.is_current(now)).collect();
        current.sort_by_key(|(_, detour)| Reverse(detour.last_used));
        let reported = current.into_iter().take(REPORTED_MAX).map(|((_, to), detour)| pb::Detour {
            address: to.to_string(),
            host: detour.last.host.clone(),
            through: detour.last.through,
            untried: detour.last.untried.clone(),
        });
        reported.collect()
    }
}

#[cfg(test)]
mod tests {
    use ppsw_base::{Clock as _, SystemClock};

    use super::*;

    const ENDS: Ends =
        (None, SocketAddr::new(IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1)), 25));

    fn carried(obstacle: Obstacle) -> Carried<()> {
        let host = "mx.example".to_owned();
        Carried { host, domain: "example".into(), obstacle, through: 1, untried: vec![2], way: () }
    }

    #[test]
    fn node_is_blamed_only_after_it_has_failed_many_checks_that_the_peer_has_passed() {
        let now = SystemClock.instant();
        let mut detours = Detours::default();
        detours.carried(ENDS, carried(Obstacle::Unreachable), now);
        for has_peer_passed in [[true; 9].as_slice(), &[false], &[true; 9]].concat() {
            detours.missed(ENDS, has_peer_passed);
            assert_eq!(detours.faults(now), []);
        }
        detours.missed(ENDS, true);
        let text = "cannot connect to port 25 of mx.example; that mail leaves through node 1";
        assert_eq!(detours.faults(now)[0].text, text);
        assert!(detours.reached(ENDS));
        assert_eq!(detours.faults(now), []);
    }

    #[test]
    fn block_by_one_customer_of_a_provider_is_no_fault_but_is_remembered() {
        let now = SystemClock.instant();
        let mut detours = Detours::default();
        for _ in 0..3 {
            detours.carried(ENDS, carried(Obstacle::Blocked), now);
            assert_eq!(detours.faults(now), []);
            assert!(!detours.accepted(ENDS, "other.example"));
        }
        assert_eq!(detours.lender(ENDS, now), Some(1));
        assert!(detours.accepted(ENDS, "example"));
        assert_eq!(detours.lender(ENDS, now), None);
    }
}
