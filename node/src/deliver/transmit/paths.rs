//! Tries a host from the addresses of other nodes, if this node cannot connect to it or is blocked
//! by it.
//!
//! The other node only carries the bytes. This one speaks SMTP and TLS, so its lease and attempt
//! mark apply as always.

use std::net::IpAddr;

use ppsw_mail::{
    AddrSpec,
    message::reply_in,
    smtp::scope::{Step, blocks_our_address},
};
use ppsw_policy::retry::Cause;
use ppsw_proto::control::NodeFault;

use super::{HostReplies, Transmission, Transmitter, is_without_route};
use crate::client::{
    connect::{Connector, Exit},
    detours::{Obstacle, Path},
    down::Way,
    envelope::RecipientResult,
    hosts::Candidate,
    race::Ends,
    session::{ConnectionKey, GREETING, SessionError},
};

impl HostReplies {
    /// Returns the obstacle that the recipient at an index has met. After one, the host certainly
    /// lacks the message.
    fn obstacle(&self, index: usize) -> Option<Obstacle> {
        let step = match self.failure.as_deref() {
            Some((_, error)) if is_unreached(error) => return Some(Obstacle::Unreachable),
            Some((_, SessionError::Refused { .. })) => Step::Connect,
            Some(_) => return None,
            None => Step::Rcpt,
        };
        let reply = self.refusal(index)?;
        blocks_our_address(step, reply.get(..3)?.parse().ok()?, reply).then_some(Obstacle::Blocked)
    }

    fn refusal(&self, index: usize) -> Option<&str> {
        match self.answers.get(index)? {
            RecipientResult::Failed(text)
            | RecipientResult::Deferred { text, elsewhere: true, .. } => reply_in(text),
            _ => None,
        }
    }

    /// Returns the words of a refusal without its addresses and ids, so that it can be compared.
    fn wording(&self, index: usize) -> Option<String> {
        let words = self.refusal(index)?.split(' ');
        Some(words.filter(|word| word.chars().all(char::is_alphabetic)).collect())
    }

    /// Returns the indexes of the recipients that have met an obstacle.
    fn hindered(&self) -> Vec<usize> {
        (0..self.answers.len()).filter(|index| self.obstacle(*index).is_some()).collect()
    }

    /// Takes the answers that another path has got for the recipients at these indexes.
    fn replace(&mut self, indexes: &[usize], other: Self) {
        if indexes.len() == self.answers.len() {
            *self = other;
            return;
        }
        for (index, answer) in indexes.iter().zip(other.answers) {
            self.answers[*index] = answer;
        }
    }

    /// Makes refusals of our address temporary.
    fn defer_hindered(&mut self) {
        for index in self.hindered() {
            if let RecipientResult::Failed(text) = &self.answers[index] {
                let text = format!("{text} (no other node has confirmed this yet)");
                self.answers[index] =
                    RecipientResult::Deferred { text, elsewhere: true, cause: Cause::Other };
            }
        }
    }
}

impl Transmitter {
    /// Describes the hosts that this node reaches only through others.
    pub(crate) fn faults(&self) -> Vec<NodeFault> {
        self.detours.faults(self.clock.instant())
    }

    /// Runs a transaction by the path that worked last, and by the others if that one meets an
    /// obstacle.
    pub(super) async fn transact_by_any_path(
        &self,
        what: &Transmission<'_>,
        host: &Candidate,
        direct: &dyn Connector,
        asked: &[usize],
    ) -> HostReplies {
        let ends = self.ends(what, host);
        let path =
            ends.map_or(Path::Direct, |ends| self.detours.choose(ends, self.clock.instant()));
        let (path, connector) = match path {
            Path::Through(node) if self.connector.substitutes().contains(&node) => {
                (path, &*self.connector)
            }
            Path::Through(_) => (Path::Trial, direct),
            Path::Direct | Path::Trial => (path, direct),
        };
        let mut heard = self.transact(what, host, connector, path, asked).await;
        let Some(ends) = ends else { return heard };
        if !heard.hindered().is_empty() {
            // Boxed, so that the future of every transaction does not grow.
            Box::pin(self.try_other_paths(what, host, (ends, path), asked, &mut heard)).await;
        } else if path == Path::Trial {
            self.detours.end(ends);
        }
        heard
    }

    async fn try_other_paths(
        &self,
        what: &Transmission<'_>,
        host: &Candidate,
        (ends, tried): (Ends, Path),
        asked: &[usize],
        heard: &mut HostReplies,
    ) {
        let hindered = heard.hindered();
        let again: Vec<usize> = hindered.iter().map(|index| asked[*index]).collect();
        let Some(first) = hindered.first().and_then(|index| heard.obstacle(*index)) else { return };
        let finding = |index: &usize| {
            let domain = AddrSpec::new(&what.recipients[asked[*index]].address).domain();
            (ends, heard.wording(*index).map(|wording| (domain.to_owned(), wording)))
        };
        let findings: Vec<_> = hindered.iter().map(finding).collect();
        let is_confirmed =
            findings.iter().all(|it| self.detours.is_confirmed(it, self.clock.instant()));
        if is_confirmed || what.egress(host).is_none() || can_do_without(what, host, heard) {
            return;
        }
        let trial = matches!(tried, Path::Through(_)).then_some(Path::Trial);
        let others = self.connector.substitutes().into_iter().map(Path::Through);
        let mut own_obstacle = first;
        let mut met = Vec::new();
        let mut is_alike = false;
        for path in trial.into_iter().chain(others).filter(|path| *path != tried) {
            let other = self.transact(what, host, &*self.connector, path, &again).await;
            if other.hindered().len() < again.len() {
                match path {
                    _ if other.answers.contains(&RecipientResult::Fenced) => {}
                    Path::Through(node) => self.detours.begin(
                        ends,
                        &host.name,
                        own_obstacle,
                        node,
                        self.clock.instant(),
                    ),
                    Path::Direct | Path::Trial => self.detours.end(ends),
                }
                heard.replace(&hindered, other);
                if first == Obstacle::Unreachable {
                    heard.defer_hindered();
                }
                return;
            }
            if path == Path::Trial {
                own_obstacle = other.obstacle(0).unwrap_or(first);
            }
            is_alike |= other.wording(0) == heard.wording(hindered[0]);
            // A node without a route or source address for the host cannot be asked.
            met.extend(other.obstacle(0).filter(|_| !other.answers.iter().any(is_without_route)));
        }
        if !met.is_empty() && !met.contains(&first) {
            heard.defer_hindered();
        } else if is_alike {
            // A refusal for another reason settles these recipients, but says nothing about the
            // next ones.
            findings.into_iter().for_each(|it| self.detours.confirm(it, self.clock.instant()));
        }
    }

    /// Whether another node can connect to a host that a probe has not reached.
    pub(super) async fn is_reached_by_another(&self, way: &Way) -> bool {
        let ends = (way.line.from, way.line.to);
        let finding = (ends, None);
        let Some(egress) = &way.egress else { return false };
        if self.detours.is_confirmed(&finding, self.clock.instant()) {
            return false;
        }
        for node in self.connector.substitutes() {
            let exit = Some(Box::new(Exit { node, egress: egress.clone() }));
            let line = ConnectionKey { exit, ..way.line.clone() };
            if self.greet(&line, &way.name).await.is_ok() {
                self.detours.begin(
                    ends,
                    &way.name,
                    Obstacle::Unreachable,
                    node,
                    self.clock.instant(),
                );
                return true;
            }
        }
        self.detours.confirm(finding, self.clock.instant());
        false
    }
}

/// Whether no server has spoken. A firewall's proxy may accept the connection before it closes it.
pub(super) fn is_unreached(error: &SessionError) -> bool {
    matches!(error, SessionError::Connect { .. } | SessionError::Broken { stage: GREETING, .. })
}

/// A machine without IPv6 has no fault, as long as the destination also has IPv4.
fn can_do_without(what: &Transmission<'_>, host: &Candidate, heard: &HostReplies) -> bool {
    let mut addresses = what.destination.hosts.iter().flat_map(|host| &host.addresses);
    host.address.is_ipv6()
        && heard.answers.iter().any(is_without_route)
        && addresses.any(IpAddr::is_ipv4)
}
