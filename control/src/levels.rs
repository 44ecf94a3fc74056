//! Keeps programs below the cluster's feature level away from it.
//!
//! From [`ADMISSION_LEVEL`] on, a program states its level in each request. An older program states
//! none, and tells its level only in its report. A member that is found to be too old in either way
//! is *outdated*: its requests are refused, it gets no Raft messages, and it counts as down. So it
//! can neither lead nor be ready. The refusal is an ordinary error, which changes nothing on the
//! outdated node.

use std::{
    collections::BTreeSet,
    sync::{
        Mutex,
        atomic::{AtomicU32, Ordering},
    },
};

use ppsw_base::{
    MutexExt as _, NodeId,
    levels::{ADMISSION_LEVEL, FEATURE_LEVEL},
};
use tonic::{
    Status,
    codegen::http::{HeaderMap, header::USER_AGENT},
};

use crate::state::Refusal;

/// The level follows this in the `user-agent` field, which a channel adds to all its requests.
const PRODUCT: &str = "ppsw-level/";

/// Metadata key of a refusal, whose value is the cluster's level.
const NEEDED_LEVEL_MARK: &str = "ppsw-needed-level";

/// Returns the `user-agent` that states this program's level.
pub(crate) fn user_agent() -> String {
    format!("{PRODUCT}{FEATURE_LEVEL}")
}

/// The feature level that a request states for its sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StatedLevel(pub(crate) Option<u32>);

impl StatedLevel {
    pub(crate) fn of(headers: &HeaderMap) -> Self {
        let agent = headers.get(USER_AGENT).and_then(|value| value.to_str().ok());
        let level = agent.and_then(|agent| agent.strip_prefix(PRODUCT)?.split(' ').next());
        Self(level.and_then(|level| level.parse().ok()))
    }

    /// Whether the request proves that its sender is below the level `needed`.
    pub(crate) fn is_below(self, needed: u32) -> bool {
        self.0.unwrap_or(ADMISSION_LEVEL - 1) < needed
    }
}

/// The knowledge that a node has of the cluster's level, and of the members that are below it.
#[derive(Debug, Default)]
pub(crate) struct Levels {
    /// The highest level that the cluster is known to have reached.
    needed: AtomicU32,
    outdated: Mutex<BTreeSet<NodeId>>,
}

impl Levels {
    pub(crate) fn needed(&self) -> u32 {
        self.needed.load(Ordering::Relaxed)
    }

    /// Notes that the cluster has reached a level.
    pub(crate) fn raise(&self, level: u32) {
        let before = self.needed.fetch_max(level, Ordering::Relaxed);
        if level > before
            && let Some(why) = own_shortfall(level)
        {
            tracing::error!("{why}");
        }
    }

    /// Notes the cluster's level if a node has refused this one as outdated.
    pub(crate) fn note_refusal(&self, refusal: &Status) {
        let mark = refusal.metadata().get(NEEDED_LEVEL_MARK);
        if let Some(level) = mark.and_then(|value| value.to_str().ok()?.parse().ok()) {
            self.raise(level);
        }
    }

    pub(crate) fn is_outdated(&self, node: NodeId) -> bool {
        self.outdated.locked().contains(&node)
    }

    pub(crate) fn set_outdated(&self, node: NodeId, is_outdated: bool) {
        let mut outdated = self.outdated.locked();
        if !is_outdated {
            outdated.remove(&node);
        } else if outdated.insert(node) {
            tracing::warn!(node, "node runs a program below the feature level, and is shut out");
        }
    }

    /// Refuses the request of a member that is outdated.
    pub(crate) fn check(&self, node: NodeId, stated: StatedLevel) -> Result<(), Status> {
        let needed = self.needed();
        if stated.is_below(needed) || (stated.0.is_none() && self.is_outdated(node)) {
            self.set_outdated(node, true);
            return Err(refusal(needed));
        }
        Ok(())
    }
}

/// The refusal of a program below the level `needed`. Released programs show its text.
pub(crate) fn refusal(needed: u32) -> Status {
    let mut status = Status::failed_precondition(Refusal::ProgramTooOld(needed));
    status.metadata_mut().insert(NEEDED_LEVEL_MARK, needed.into());
    status
}

/// Explains that this program is too old for a cluster of the level `needed`, if it is.
pub(crate) fn own_shortfall(needed: u32) -> Option<String> {
    if needed <= FEATURE_LEVEL {
        return None;
    }
    Some(shortfall("this node", env!("CARGO_PKG_VERSION"), FEATURE_LEVEL, needed))
}

/// Explains that `who` runs a program below the level `needed`.
pub(crate) fn shortfall(who: &str, version: &str, level: u32, needed: u32) -> String {
    format!(
        "{who} runs ppswd {version} with feature level {level}, below the cluster's level \
         {needed}: upgrade it, and keep its data"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stated(agent: &str) -> StatedLevel {
        StatedLevel::of(&HeaderMap::from_iter([(USER_AGENT, agent.parse().unwrap())]))
    }

    #[test]
    fn request_states_its_level() {
        let own = format!("{} tonic/0.14.11", user_agent());
        assert_eq!(stated(&own), StatedLevel(Some(FEATURE_LEVEL)));
        assert_eq!(stated("tonic/0.14.11"), StatedLevel(None));
        assert_eq!(stated("ppsw-level/99999999999"), StatedLevel(None));
    }

    #[test]
    fn released_program_is_refused_only_if_it_is_known_to_be_too_old() {
        let levels = Levels::default();
        levels.raise(ADMISSION_LEVEL - 1);
        assert!(levels.check(2, StatedLevel(None)).is_ok());
        levels.set_outdated(2, true);
        assert!(levels.check(2, StatedLevel(None)).is_err());
        assert!(levels.check(2, StatedLevel(Some(ADMISSION_LEVEL))).is_ok(), "it was upgraded");

        levels.raise(ADMISSION_LEVEL);
        assert!(levels.check(3, StatedLevel(None)).is_err());
        assert!(levels.is_outdated(3));
    }

    #[test]
    fn this_program_learns_that_a_later_cluster_refuses_it() {
        let (later, own) = (Levels::default(), Levels::default());
        later.raise(FEATURE_LEVEL + 1);
        own.raise(FEATURE_LEVEL);
        assert_eq!(own_shortfall(own.needed()), None);
        own.note_refusal(&later.check(2, StatedLevel(Some(FEATURE_LEVEL))).unwrap_err());
        assert!(own_shortfall(own.needed()).unwrap().contains("upgrade it"));
    }
}
