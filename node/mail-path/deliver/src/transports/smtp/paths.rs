//! Tries a destination from the addresses of peers, if this node cannot connect to it or is blocked
//! by it. A path is either direct or through one peer, and a detour is a path through a peer that
//! is remembered because it has worked. [`ppsw_healing::paths`] makes the decisions.
//!
//! The peer only carries the bytes. This node still speaks SMTP and TLS, so its safeguards against
//! duplicate deliveries apply on every path.
//!
//! The direct path comes first, unless a detour shows that it is unreachable. If a recipient meets
//! an obstacle there, a [`Search`] names the further paths to try and is told each outcome. In the
//! end, it chooses for each recipient the path whose answer counts.

use std::time::Instant;

use ppsw_base::{MutexExt as _, NodeId};
use ppsw_client::{
    diagnostic::Diagnostic,
    envelope::{DeliveryAnswer, RecipientResult},
    hosts::{HostAddress, host_addresses},
    reply::printable,
};
use ppsw_healing::{
    detours::Carried,
    paths::{Choice, Obstacle, Path, PathOutcome, Search},
};
use ppsw_interface::Lenders;
use ppsw_mail::{AddrSpec, smtp::ServerReply};
use ppsw_policy::retry::Cause;

use super::{Transmission, Transmitter, checks::DetourConnections, is_without_route};

/// The answers of one path, for all recipients of the transmission.
struct PathAnswers {
    path: Path,
    results: Vec<DeliveryAnswer>,
}

/// A delivery that has succeeded through a peer.
struct PeerDelivery<'a> {
    /// The index of the recipient.
    index: usize,
    host: &'a HostAddress,
    peer: NodeId,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum AddressFamily {
    V4,
    V6,
}

fn family_of(host: &HostAddress) -> AddressFamily {
    if host.address.is_ipv6() { AddressFamily::V6 } else { AddressFamily::V4 }
}

impl Transmission<'_> {
    fn domain(&self, index: usize) -> &str {
        AddrSpec::new(&self.recipients[index].address).domain()
    }
}

impl Transmitter {
    /// Tries the hosts. Returns one answer for each recipient, in their order.
    pub(crate) async fn transmit(&self, transmission: &Transmission<'_>) -> Vec<DeliveryAnswer> {
        let started_at = self.clock.instant();
        let hosts = host_addresses(
            &transmission.destination.hosts,
            transmission.destination.client.ip_family,
        );
        let mut direct = None;
        if !self.is_unreachable(transmission, &hosts) {
            let all: Vec<usize> = (0..transmission.recipients.len()).collect();
            let results = self.try_directly(transmission, &hosts, &all, started_at).await;
            self.end_needless_detours(transmission, &results);
            let has_obstacle = results.iter().any(|result| obstacle(result).is_some());
            // A host has no `egress` if only this node may connect to it.
            if !has_obstacle || hosts.iter().all(|host| transmission.egress(host).is_none()) {
                return results;
            }
            direct = Some(results);
        }
        // Boxed, so that the future of every transmission does not grow.
        Box::pin(self.try_all_paths(transmission, &hosts, direct, started_at)).await
    }

    /// Tries the hosts from the addresses of this node.
    async fn try_directly(
        &self,
        transmission: &Transmission<'_>,
        hosts: &[HostAddress],
        recipient_indexes: &[usize],
        started_at: Instant,
    ) -> Vec<DeliveryAnswer> {
        let mut results =
            self.try_hosts(transmission, hosts, Path::Direct, recipient_indexes, started_at).await;
        if let Some(family) = results.iter().find_map(blocked_family) {
            // Boxed, so that the future of every transmission does not grow.
            Box::pin(self.try_other_family(transmission, hosts, family, &mut results, started_at))
                .await;
        }
        results
    }

    /// Retries, over the other IP family, the recipients that were refused because of our address
    /// in `refused_family`, as when an IPv6 address lacks a PTR record. The first refusal stands
    /// unless the mail has arrived over the other family, or still may.
    async fn try_other_family(
        &self,
        transmission: &Transmission<'_>,
        hosts: &[HostAddress],
        refused_family: AddressFamily,
        results: &mut [DeliveryAnswer],
        started_at: Instant,
    ) {
        let mut others = hosts.to_vec();
        others.retain(|host| family_of(host) != refused_family);
        if others.is_empty() {
            return;
        }
        let mut blocked = Vec::from_iter(0..results.len());
        blocked.retain(|index| blocked_family(&results[*index]) == Some(refused_family));
        // Record the deliveries so far before another transaction begins.
        transmission.fence.settled(results).await;
        let retry_results =
            self.try_hosts(transmission, &others, Path::Direct, &blocked, started_at).await;
        for index in blocked {
            if may_get_through(&retry_results[index]) {
                replace_refusal(&mut results[index], &retry_results[index]);
            }
        }
    }

    /// Whether the destination is known to need a peer, so that the message need not wait for
    /// timeouts first.
    fn is_unreachable(&self, transmission: &Transmission<'_>, hosts: &[HostAddress]) -> bool {
        let detours = self.detours.locked();
        if detours.is_empty() {
            return false;
        }
        for host in hosts {
            if let Some(endpoints) = self.connection_addresses(transmission, host)
                && detours.is_unreachable(endpoints, self.clock.instant())
            {
                return true;
            }
        }
        false
    }

    /// Tries the paths in turn, until no recipient needs another one.
    ///
    /// `direct` has the answers of the direct path if the caller has tried it. The search then
    /// names that path first, and these answers are used instead of sending again. `None` means
    /// that the hosts are known to be unreachable from here, so the direct path comes last.
    async fn try_all_paths(
        &self,
        transmission: &Transmission<'_>,
        hosts: &[HostAddress],
        mut direct: Option<Vec<DeliveryAnswer>>,
        started_at: Instant,
    ) -> Vec<DeliveryAnswer> {
        let Lenders { mut present, is_one_away } = self.connector.lenders();
        let accepted_peers = self.recently_accepted_peers(transmission, hosts);
        // Peers whose addresses the destination has recently accepted are tried first.
        present.sort_by_key(|node| !accepted_peers.contains(node));

        let is_unreachable = direct.is_none();
        let mut search = Search::new(transmission.recipients.len(), &present, is_unreachable);
        let search_started_at = self.clock.instant();
        let mut tried: Vec<PathAnswers> = Vec::new();
        while let Some((path, recipient_indexes)) = search.next_path() {
            if let Some(last) = tried.last() {
                // Record the deliveries of the previous path before the next one begins.
                transmission.fence.settled(&last.results).await;
            }
            let recipient_indexes = self.without_backed_off_recipients(
                transmission,
                hosts,
                path,
                recipient_indexes,
                &mut search,
            );
            let results = match direct.take() {
                Some(results) => results,
                None if path == Path::Direct => {
                    self.try_directly(transmission, hosts, &recipient_indexes, started_at).await
                }
                None => {
                    self.try_through_peer(
                        transmission,
                        hosts,
                        path,
                        &recipient_indexes,
                        started_at,
                        search_started_at,
                    )
                    .await
                }
            };

            for index in recipient_indexes {
                let outcome = outcome(&results[index], path);
                search.hear(index, path, outcome);
                self.note_peer_backoff(transmission.domain(index), path, &results[index], outcome);
            }
            if path == Path::Direct && is_unreachable {
                self.end_needless_detours(transmission, &results);
            }
            tried.push(PathAnswers { path, results });
        }

        // A peer that is drained or silent now may have the only address that the host accepts.
        // This does not wait for it, but makes a permanent block of our address count as a
        // deferral.
        if is_one_away {
            search.await_peer();
        }
        self.note_delivering_peer(transmission, hosts, &search, &tried, &present);
        let chosen =
            (0..transmission.recipients.len()).map(|index| best_answer(index, &search, &tried));
        chosen.collect()
    }

    /// Returns the peers whose addresses the destination has accepted of late.
    fn recently_accepted_peers(
        &self,
        transmission: &Transmission<'_>,
        hosts: &[HostAddress],
    ) -> Vec<NodeId> {
        let detours = self.detours.locked();
        let mut peers = Vec::new();
        for host in hosts {
            if let Some(endpoints) = self.connection_addresses(transmission, host)
                && let Some(peer) = detours.lender(endpoints, self.clock.instant())
            {
                peers.push(peer);
            }
        }
        peers
    }

    /// Removes the recipients for which the peer on `path` is backing off after a recent failure.
    /// For each of them, `search` is told the outcome of that failure instead of a new one.
    fn without_backed_off_recipients(
        &self,
        transmission: &Transmission<'_>,
        hosts: &[HostAddress],
        path: Path,
        mut recipient_indexes: Vec<usize>,
        search: &mut Search,
    ) -> Vec<usize> {
        let Path::Through(peer) = path else { return recipient_indexes };
        let detours = self.detours.locked();
        let now = self.clock.instant();
        recipient_indexes.retain(|index| {
            for host in hosts {
                if let Some(outcome) =
                    detours.resting(peer, host.address, transmission.domain(*index), now)
                {
                    search.hear(*index, path, outcome);
                    return false;
                }
            }
            true
        });
        recipient_indexes
    }

    /// Makes a peer back off from a host and domain if it could not connect, or was blocked or
    /// throttled.
    fn note_peer_backoff(
        &self,
        domain: &str,
        path: Path,
        result: &DeliveryAnswer,
        outcome: PathOutcome,
    ) {
        let Path::Through(peer) = path else { return };
        let Some(host) = &result.host else { return };
        if matches!(outcome, PathOutcome::Declined { obstacle: Some(_), .. })
            || result.is_throttled()
        {
            self.detours.locked().rest(peer, host.address, domain, outcome, self.clock.instant());
        }
    }

    /// Ends the detours that the answers of the direct path have shown to be needless.
    fn end_needless_detours(&self, transmission: &Transmission<'_>, results: &[DeliveryAnswer]) {
        let mut detours = self.detours.locked();
        if detours.is_empty() {
            return;
        }
        for (index, result) in results.iter().enumerate() {
            if matches!(result.answer, RecipientResult::Delivered(_))
                && let Some(host) = &result.host
                && let Some(endpoints) = self.connection_addresses(transmission, host)
                && detours.accepted(endpoints, transmission.domain(index))
            {
                tracing::info!(address = %host.address, "delivering directly again");
            }
        }
    }

    /// Records a detour if a peer has delivered the message. If the detour is new, the mail that
    /// waits for these hosts is retried.
    fn note_delivering_peer(
        &self,
        transmission: &Transmission<'_>,
        hosts: &[HostAddress],
        search: &Search,
        tried: &[PathAnswers],
        peers: &[NodeId],
    ) {
        let now = self.clock.instant();
        let delivered = first_delivered_by_peer(transmission, search, tried);
        let Some(PeerDelivery { index, host, peer }) = delivered else { return };
        let Ok(direct) = self.connection_key(transmission, host, Path::Direct) else { return };
        let Ok(borrowed) = self.connection_key(transmission, host, Path::Through(peer)) else {
            return;
        };

        let endpoints = (direct.from, host.address);
        // The search knows no obstacle if the direct path was skipped because it is unreachable.
        let obstacle = search.obstacle(index).unwrap_or(Obstacle::Unreachable);
        let carried = Carried {
            host: printable(&host.name),
            domain: transmission.domain(index).to_owned(),
            obstacle,
            through: peer,
            // The peers before this one have not delivered the mail, so only those after it remain.
            untried: peers.iter().copied().skip_while(|node| *node != peer).skip(1).collect(),
            way: DetourConnections { name: host.name.clone(), direct, borrowed }.into(),
        };
        let is_new_detour = self.detours.locked().carried(endpoints, carried, now);
        if is_new_detour {
            tracing::warn!(host = host.name, address = %host.address, ?obstacle, node = peer, "delivering through another node");
            for host in hosts {
                self.down_hosts.retry_waiting_mail(host.address);
            }
        }
    }
}

/// Replaces a refusal with the answer over the other IP family, and keeps its text for the log.
fn replace_refusal(result: &mut DeliveryAnswer, retry_result: &DeliveryAnswer) {
    let refused = std::mem::replace(result, retry_result.clone());
    let Some(host) = refused.host else { return };
    let Some(why) = refused.answer.diagnostic() else { return };
    let reply = &why.text;
    tracing::warn!(address = %host.address, reply, "our address is refused, so the other IP family is used");
    result.other_host_replies.push((host, reply.clone()));
}

fn first_delivered_by_peer<'a>(
    transmission: &Transmission<'_>,
    search: &Search,
    tried: &'a [PathAnswers],
) -> Option<PeerDelivery<'a>> {
    for index in 0..transmission.recipients.len() {
        let Choice::Of(path @ Path::Through(peer)) = search.choice(index) else { continue };
        let Some(answers) = tried.iter().find(|it| it.path == path) else { continue };
        let result = &answers.results[index];
        if let Some(host) = &result.host
            && matches!(result.answer, RecipientResult::Delivered(_))
        {
            return Some(PeerDelivery { index, host, peer });
        }
    }
    None
}

/// Returns the obstacle that a recipient has met. After one, the host certainly lacks the message.
fn obstacle(result: &DeliveryAnswer) -> Option<Obstacle> {
    let why = match &result.answer {
        RecipientResult::Deferred { .. } if result.is_unreached => {
            return Some(Obstacle::Unreachable);
        }
        RecipientResult::Failed(why) => why,
        // The server has refused only because TLS has failed.
        RecipientResult::Deferred { cause: Cause::Tls, .. } => return None,
        // `elsewhere` means that the host has not taken the message. Without it, as when the reply
        // to the final dot is lost, trying another path could deliver a duplicate.
        RecipientResult::Deferred { why, elsewhere: true, .. } => why,
        _ => return None,
    };
    if why.reply.as_ref()?.blocks_our_address() { Some(Obstacle::Blocked) } else { None }
}

/// If a recipient has failed for good because of our address, returns the family of that address.
fn blocked_family(result: &DeliveryAnswer) -> Option<AddressFamily> {
    let RecipientResult::Failed(why) = &result.answer else { return None };
    let family = family_of(result.host.as_ref()?);
    if why.reply.as_ref()?.blocks_our_address() { Some(family) } else { None }
}

/// Whether a server has the message, may have it, or may take it later on the same path.
fn may_get_through(result: &DeliveryAnswer) -> bool {
    match outcome(result, Path::Direct) {
        PathOutcome::Accepted | PathOutcome::Uncertain => true,
        // Waiting does not help if this machine lacks the IP family.
        _ if is_without_route(&result.answer) => false,
        // A 5xx reply to the whole session only defers the mail, but it is a refusal too.
        _ => matches!(&result.answer, RecipientResult::Deferred { why, .. }
            if why.reply.as_ref().is_none_or(|reply| reply.code < 500)),
    }
}

/// Reduces an answer to what the search for a path needs to know.
fn outcome(result: &DeliveryAnswer, path: Path) -> PathOutcome {
    let is_through_peer = path != Path::Direct;
    match &result.answer {
        RecipientResult::Delivered(_) => PathOutcome::Accepted,
        // The peer cannot make this connection, for example because it lacks the source address.
        // That says nothing about the host.
        answer if is_through_peer && is_without_route(answer) => PathOutcome::Unavailable,
        RecipientResult::Failed(_) => {
            PathOutcome::Declined { is_permanent: true, obstacle: obstacle(result) }
        }
        RecipientResult::Deferred { why, elsewhere: true, .. } => {
            // A 5xx reply to the whole session, such as a 554 greeting, only defers the mail. But
            // through a peer it counts as permanent, so that mail which the direct path has failed
            // does not keep waiting in the hope that this peer will be accepted.
            let is_refused = why.reply.as_ref().is_some_and(|reply| reply.code >= 500);
            PathOutcome::Declined {
                is_permanent: is_through_peer && is_refused,
                obstacle: obstacle(result),
            }
        }
        _ => PathOutcome::Uncertain,
    }
}

/// Returns the result that counts for a recipient. The answers on the other paths go to the mail
/// log.
fn best_answer(index: usize, search: &Search, tried: &[PathAnswers]) -> DeliveryAnswer {
    let choice = search.choice(index);
    let path = if let Choice::Of(path) = choice { path } else { Path::Direct };
    let Some(chosen) = tried.iter().find(|it| it.path == path) else {
        return DeliveryAnswer::new(RecipientResult::Fenced);
    };
    let mut result = chosen.results[index].clone();
    if matches!(choice, Choice::Wait)
        && let RecipientResult::Failed(why) = &mut result.answer
    {
        why.text.push_str(" (the mail waits, because another node may be accepted)");
        result.answer = RecipientResult::deferred(std::mem::take(why));
    }

    for other in tried.iter().filter(|it| it.path != path) {
        add_reply_of_other_path(&mut result, other.path, &other.results[index]);
    }
    result
}

/// Adds to `result` the diagnostic that the same recipient got on a path that was not chosen.
fn add_reply_of_other_path(result: &mut DeliveryAnswer, path: Path, other: &DeliveryAnswer) {
    let Some(host) = &other.host else { return };
    let Some(diagnostic) = other.answer.diagnostic() else { return };
    let text = match path {
        Path::Direct => diagnostic.text.clone(),
        Path::Through(node) => format!("through node {node}: {diagnostic}"),
    };
    match &mut result.answer {
        // Our own error only says that we cannot connect. The reply that a peer got tells people
        // why the mail still waits, so the text becomes "<our error>; through node 2: <reply>".
        RecipientResult::Deferred { why, .. }
            if diagnostic.reply.is_some() && result.is_unreached =>
        {
            why.text = format!("{why}; {text}");
        }
        // The mail fails anyway, because our address is blocked. If a peer got further, and was
        // told that the recipient does not exist, that is the more useful reason for the bounce.
        RecipientResult::Failed(why)
            if let Some(reply) = &diagnostic.reply
                && is_about_recipient(reply) =>
        {
            *why = Diagnostic { text, ..diagnostic.clone() };
            return;
        }
        _ => {}
    }
    result.other_host_replies.push((host.clone(), text));
}

/// Whether a reply permanently refuses the mail address rather than our IP address.
fn is_about_recipient(reply: &ServerReply) -> bool {
    reply.code >= 500 && reply.meaning().scope.is_about_address() && !reply.blocks_our_address()
}
