//! Decides whose answer counts when a node's resolver has no records for a name.
//!
//! The node then asks up to two peers. A denial is *fatal* if mail would be refused or returned
//! because of it.
//!
//! The [`Health`] of the node's resolver decides where the burden of proof lies. An answer that is
//! *believed* is replaced only if both peers agree against it. One that is *doubted* gives way to a
//! single peer. In neither case does the denial of a peer alone make mail fail.
//!
//! The calls of `is_broken` guard deliberate bugs, which tests can switch on in a debug build.

use ppsw_base::NodeId;

use crate::rules::{Rule, is_broken};

/// The kind of answer that a resolver has given.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DnsAnswer {
    /// There is no answer, or none that can be trusted.
    Failure,
    /// The name does not exist (NXDOMAIN).
    NoName,
    /// The name exists, but has no records of this type (NODATA).
    NoRecord,
    Records,
    /// Mail hosts that have nothing in common with those that the other peer has found.
    OtherRecords,
}

/// The state of a node's own resolver, according to its checks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Health {
    #[default]
    Sound,
    /// It gives no answer for a name that must exist, or invents addresses. Its denials are still
    /// believed.
    Failing,
    /// It denies the root zone, which a peer finds.
    Lying,
}

/// A question for which a node's own resolver has no records.
#[derive(Clone, Copy, Debug)]
pub struct Question {
    /// The answer of the node's own resolver.
    pub own: DnsAnswer,
    pub health: Health,
    /// Mail is refused or returned if the name does not exist.
    pub needs_name: bool,
    /// Mail is refused or returned if the name has no records of this type.
    pub needs_records: bool,
}

/// Whose answer counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResolverChoice {
    /// The answer of the node's own resolver counts.
    Own,
    /// The answer of this peer counts.
    Borrowed(NodeId),
    /// Nobody can be believed, so the result is a temporary error.
    Unknown,
}

impl Question {
    /// Whether the answers of further peers could not change the verdict.
    #[must_use]
    pub fn is_settled(&self, peers: &[(NodeId, DnsAnswer)]) -> bool {
        self.is_believed()
            && peers.iter().any(|(_, answer)| self.confirms(*answer))
            && !is_broken(Rule::Difference)
    }

    /// Judges the answers of the peers that were asked, which are at most two.
    #[must_use]
    pub fn judge(&self, peers: &[(NodeId, DnsAnswer)]) -> ResolverChoice {
        if is_broken(Rule::Difference) {
            return peer_with_records(peers).map_or(ResolverChoice::Own, ResolverChoice::Borrowed);
        }
        if self.is_believed() { self.judge_believed(peers) } else { self.judge_doubted(peers) }
    }

    /// Lets the node's own answer stand, unless both peers agree in contradicting it.
    fn judge_believed(&self, peers: &[(NodeId, DnsAnswer)]) -> ResolverChoice {
        let objectors: Vec<_> =
            peers.iter().filter(|(_, answer)| self.contradicts(*answer)).collect();
        match objectors[..] {
            [(node, first), (_, second)] if first == second => ResolverChoice::Borrowed(*node),
            // Without a majority, mail must not fail for good.
            [_, ..] if !self.is_settled(peers) && self.is_fatal(self.own) => {
                ResolverChoice::Unknown
            }
            _ => ResolverChoice::Own,
        }
    }

    /// Prefers the answer of a peer, unless it is disputed or would make mail fail.
    fn judge_doubted(&self, peers: &[(NodeId, DnsAnswer)]) -> ResolverChoice {
        let denier = peers.iter().find(|(_, answer)| is_denial(*answer));
        if let Some(node) = peer_with_records(peers) {
            let is_disputed = peers.iter().any(|(_, answer)| *answer == DnsAnswer::OtherRecords);
            if denier.is_none() && !is_disputed {
                return ResolverChoice::Borrowed(node);
            }
        } else if let Some((node, _)) = peers.iter().find(|(_, answer)| self.contradicts(*answer)) {
            // Our resolver denies the name, but a peer has found that it exists.
            return ResolverChoice::Borrowed(*node);
        } else if let Some((node, denial)) = denier {
            // A peer's denial confirms our own. By itself, it counts only if it is not fatal.
            if is_denial(self.own) {
                return ResolverChoice::Own;
            }
            if !self.is_fatal(*denial) || is_broken(Rule::BorrowedPath) {
                return ResolverChoice::Borrowed(*node);
            }
        }

        // No peer's answer can be used, so the result must be a temporary error. A failure of our
        // resolver already is one.
        if self.own == DnsAnswer::Failure { ResolverChoice::Own } else { ResolverChoice::Unknown }
    }

    /// Whether the node's own answer stands unless a majority contradicts it.
    #[must_use]
    pub const fn is_believed(&self) -> bool {
        match self.health {
            Health::Sound => true,
            Health::Failing => is_denial(self.own),
            Health::Lying => false,
        }
    }

    /// Whether a peer has found more than this node. The name alone can be enough: a domain without
    /// MX records takes mail at its own address (RFC 5321 §5.1).
    #[must_use]
    pub const fn contradicts(&self, answer: DnsAnswer) -> bool {
        match answer {
            DnsAnswer::Records => true,
            DnsAnswer::NoRecord => self.is_fatal(self.own) && !self.is_fatal(answer),
            DnsAnswer::Failure | DnsAnswer::NoName | DnsAnswer::OtherRecords => false,
        }
    }

    /// Whether a peer has fared like this node. A peer that fails does not confirm a denial.
    fn confirms(&self, answer: DnsAnswer) -> bool {
        answer == self.own || (is_denial(answer) && !self.contradicts(answer))
    }

    const fn is_fatal(&self, answer: DnsAnswer) -> bool {
        match answer {
            DnsAnswer::NoName => self.needs_name,
            DnsAnswer::NoRecord => self.needs_records,
            DnsAnswer::Failure | DnsAnswer::Records | DnsAnswer::OtherRecords => false,
        }
    }
}

fn peer_with_records(peers: &[(NodeId, DnsAnswer)]) -> Option<NodeId> {
    peers.iter().find(|(_, answer)| *answer == DnsAnswer::Records).map(|(node, _)| *node)
}

const fn is_denial(answer: DnsAnswer) -> bool {
    matches!(answer, DnsAnswer::NoName | DnsAnswer::NoRecord)
}

#[cfg(test)]
mod tests {
    use super::{DnsAnswer::*, Health::*, ResolverChoice::*, *};

    fn judge(
        own: DnsAnswer,
        health: Health,
        needs_name: bool,
        peers: &[DnsAnswer],
    ) -> ResolverChoice {
        let peers: Vec<_> = (2..).zip(peers.iter().copied()).collect();
        Question { own, health, needs_name, needs_records: false }.judge(&peers)
    }

    #[test]
    fn only_a_majority_overrules_a_sound_resolver() {
        assert_eq!(judge(NoName, Sound, true, &[Records, Records]), Borrowed(2));
        assert_eq!(judge(Failure, Sound, true, &[Records, Records]), Borrowed(2));
        assert_eq!(judge(NoName, Sound, true, &[Records, NoName]), Own);
        assert_eq!(judge(Failure, Sound, true, &[Failure, Records]), Own);
        assert_eq!(judge(NoName, Failing, true, &[NoName, Records]), Own);
        assert_eq!(judge(NoName, Sound, true, &[]), Own);
    }

    #[test]
    fn tie_defers_only_mail_that_would_fail() {
        assert_eq!(judge(NoName, Sound, true, &[Records, Failure]), Unknown);
        assert_eq!(judge(NoName, Sound, false, &[Records]), Own);
        assert_eq!(judge(NoRecord, Sound, true, &[Records]), Own);
    }

    #[test]
    fn resolver_that_fails_its_own_check_needs_only_peers_that_agree() {
        assert_eq!(judge(NoName, Lying, true, &[Failure, Records]), Borrowed(3));
        assert_eq!(judge(Failure, Failing, true, &[Records]), Borrowed(2));
        assert_eq!(judge(NoName, Lying, true, &[NoName, Records]), Unknown);
        assert_eq!(judge(Failure, Failing, true, &[Records, OtherRecords]), Own);
        assert_eq!(judge(NoName, Lying, true, &[NoName]), Own);
        assert_eq!(judge(NoName, Lying, true, &[]), Unknown);
    }

    #[test]
    fn domain_without_mx_records_is_not_missing() {
        assert_eq!(judge(NoName, Sound, true, &[NoRecord, NoRecord]), Borrowed(2));
        assert_eq!(judge(NoName, Sound, true, &[NoRecord, NoName]), Own);
        assert_eq!(judge(NoName, Sound, true, &[NoRecord, Failure]), Unknown);
        assert_eq!(judge(NoName, Sound, true, &[NoRecord, Records]), Unknown);
        assert_eq!(judge(NoName, Lying, true, &[Failure, NoRecord]), Borrowed(3));
        assert_eq!(judge(NoName, Lying, true, &[NoName, NoRecord]), Borrowed(3));
        assert_eq!(judge(NoName, Sound, false, &[NoRecord, NoRecord]), Own);
    }

    #[test]
    fn borrowed_denial_never_makes_mail_fail() {
        assert_eq!(judge(Failure, Failing, true, &[NoName, NoName]), Own);
        assert_eq!(judge(Failure, Failing, false, &[NoName, NoName]), Borrowed(2));
        assert_eq!(judge(Failure, Failing, true, &[NoRecord, NoRecord]), Borrowed(2));
    }
}
