//! Decides by which paths a message tries its destination, and whose answer counts for each
//! recipient.
//!
//! A node always makes the attempts that it would make without peers. The address of a peer is only
//! an additional attempt, for the recipients that the node's own address cannot serve. So an answer
//! through a peer counts only if the server has accepted the message, or may have.
//!
//! The caller drives a [`Search`]. It tries each path that [`Search::next_path`] returns, reports
//! the outcomes to [`Search::hear`], and finally asks [`Search::choice`] for each recipient.

use std::collections::VecDeque;

use ppsw_base::NodeId;

use crate::rules::{Rule, is_broken};

/// The way in which a connection leaves the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Path {
    Direct,
    /// From the address of this peer.
    Through(NodeId),
}

/// A failure that another source address might not have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Obstacle {
    /// No server of the destination has answered.
    Unreachable,
    /// The server refuses the source address.
    Blocked,
}

/// The result of one path for one recipient, after all hosts were tried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathOutcome {
    Accepted,
    /// The server may have the message, or this node must stop. Nothing more may be tried.
    Uncertain,
    /// The server has not taken the message.
    Declined {
        is_permanent: bool,
        obstacle: Option<Obstacle>,
    },
    /// The path does not exist, for example because the peer lacks the source address.
    Unavailable,
}

/// The result that counts for a recipient.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Choice {
    /// The result of this path, unchanged.
    Of(Path),
    /// The refusal of the direct path, but as a temporary one, because a peer may be accepted
    /// later.
    Wait,
}

/// The progress of the search for one recipient.
#[derive(Clone, Copy, Debug, Default)]
struct Recipient {
    /// The outcome of the direct path, once that has been tried.
    direct_outcome: Option<PathOutcome>,
    /// The peer whose answer has ended the search.
    settled_by: Option<NodeId>,
    /// A peer has failed only temporarily, or is away.
    peer_may_succeed: bool,
}

/// The search for a path, for one message and one destination.
#[derive(Debug)]
pub struct Search {
    paths: VecDeque<Path>,
    recipients: Vec<Recipient>,
}

impl Search {
    /// Begins a search. `lenders` are the peers whose addresses may be used, in order. The direct
    /// path comes last if it is known to be unreachable, because it may take long to fail.
    #[must_use]
    pub fn new(recipient_count: usize, lenders: &[NodeId], is_unreachable: bool) -> Self {
        let mut paths: VecDeque<Path> = lenders.iter().copied().map(Path::Through).collect();
        if is_unreachable {
            paths.push_back(Path::Direct);
        } else {
            paths.push_front(Path::Direct);
        }
        Self { paths, recipients: vec![Recipient::default(); recipient_count] }
    }

    /// Returns the next path, and the indexes of the recipients that need it.
    pub fn next_path(&mut self) -> Option<(Path, Vec<usize>)> {
        let indexes = 0..self.recipients.len();
        let pending: Vec<usize> =
            indexes.filter(|index| self.recipients[*index].needs_another_path()).collect();
        let path = self.paths.pop_front()?;
        if pending.is_empty() { None } else { Some((path, pending)) }
    }

    /// Records the outcome of a path for the recipient at `index`.
    pub fn hear(&mut self, index: usize, path: Path, outcome: PathOutcome) {
        let recipient = &mut self.recipients[index];
        let Path::Through(node) = path else {
            recipient.direct_outcome = Some(outcome);
            return;
        };
        match outcome {
            PathOutcome::Accepted | PathOutcome::Uncertain => recipient.settled_by = Some(node),
            // This is a deliberate bug, which tests can switch on in a debug build.
            PathOutcome::Declined { obstacle: None, .. } if is_broken(Rule::BorrowedPath) => {
                recipient.settled_by = Some(node);
            }
            PathOutcome::Declined { is_permanent, .. } => {
                recipient.peer_may_succeed |= !is_permanent
            }
            PathOutcome::Unavailable => {}
        }
    }

    /// Notes that a peer is away. Its address may be the only one that the destination accepts.
    pub fn await_peer(&mut self) {
        for recipient in &mut self.recipients {
            recipient.peer_may_succeed = true;
        }
    }

    /// Returns the obstacle that the direct path has met.
    #[must_use]
    pub fn obstacle(&self, index: usize) -> Option<Obstacle> {
        match self.recipients[index].direct_outcome? {
            PathOutcome::Declined { obstacle, .. } => obstacle,
            _ => None,
        }
    }

    /// Returns the result that counts, after the last path.
    #[must_use]
    pub fn choice(&self, index: usize) -> Choice {
        let recipient = self.recipients[index];
        if let Some(node) = recipient.settled_by {
            return Choice::Of(Path::Through(node));
        }
        match recipient.direct_outcome {
            Some(PathOutcome::Declined { is_permanent: true, obstacle: Some(_) })
                if recipient.peer_may_succeed =>
            {
                Choice::Wait
            }
            _ => Choice::Of(Path::Direct),
        }
    }
}

impl Recipient {
    /// Whether a further path may still help this recipient.
    const fn needs_another_path(&self) -> bool {
        self.settled_by.is_none()
            && matches!(
                self.direct_outcome,
                None | Some(PathOutcome::Declined { obstacle: Some(_), .. })
            )
    }
}

#[cfg(test)]
mod tests {
    use super::{Choice::*, Path::*, PathOutcome::*, *};

    const UNREACHABLE: PathOutcome =
        Declined { is_permanent: false, obstacle: Some(Obstacle::Unreachable) };
    const LISTED: PathOutcome = Declined { is_permanent: true, obstacle: Some(Obstacle::Blocked) };
    const REFUSED: PathOutcome = Declined { is_permanent: true, obstacle: None };
    const DEFERRED: PathOutcome = Declined { is_permanent: false, obstacle: None };

    /// Returns the choice and the number of tries. The outcomes are those of the direct path, and
    /// of nodes 1 and 2.
    fn search(outcomes: [PathOutcome; 3], is_unreachable: bool) -> (Choice, usize) {
        let mut search = Search::new(1, &[1, 2], is_unreachable);
        let mut tries = 0;
        while let Some((path, _)) = search.next_path() {
            let number = if let Through(node) = path { node as usize } else { 0 };
            search.hear(0, path, outcomes[number]);
            tries += 1;
        }
        (search.choice(0), tries)
    }

    #[test]
    fn only_acceptance_by_a_peer_counts() {
        assert_eq!(search([UNREACHABLE, REFUSED, Accepted], false), (Of(Through(2)), 3));
        assert_eq!(search([UNREACHABLE, DEFERRED, Accepted], false), (Of(Through(2)), 3));
        assert_eq!(search([UNREACHABLE, REFUSED, REFUSED], false), (Of(Direct), 3));
        assert_eq!(search([Accepted, REFUSED, REFUSED], true), (Of(Direct), 3));
    }

    #[test]
    fn decision_about_the_mail_is_not_taken_to_a_peer() {
        assert_eq!(search([REFUSED, Accepted, Accepted], false), (Of(Direct), 1));
        assert_eq!(search([DEFERRED, Accepted, Accepted], false), (Of(Direct), 1));
    }

    #[test]
    fn message_that_may_have_arrived_is_not_sent_again() {
        assert_eq!(search([Accepted, Uncertain, Accepted], true), (Of(Through(1)), 1));
    }

    #[test]
    fn blocked_mail_waits_while_a_peer_may_still_be_accepted() {
        assert_eq!(search([LISTED, LISTED, DEFERRED], false).0, Wait);
        assert_eq!(search([LISTED, UNREACHABLE, LISTED], false).0, Wait);
        assert_eq!(search([LISTED, LISTED, REFUSED], false).0, Of(Direct));
        assert_eq!(search([LISTED, Unavailable, Unavailable], false).0, Of(Direct));
    }
}
