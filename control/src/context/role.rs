//! The part that this node plays: whether it is a witness, and where it votes.

use ppsw_base::levels::SITE_LEVEL;

use super::Context;
use crate::state::State;

impl Context {
    /// Whether this node only votes, and neither takes mail nor leads. The other nodes learn that a
    /// moment after its start.
    pub(crate) const fn is_witness(&self) -> bool {
        self.options.location.witness
    }

    /// Whether this node does the work that falls to the leader of the control group.
    pub(crate) fn leads_control(&self) -> bool {
        self.control.leads() && self.control.has_lease() && !self.is_witness()
    }

    /// Explains why the cluster cannot learn that this node is a witness.
    pub(super) fn unknown_as_witness(&self) -> Option<String> {
        let state = self.state();
        if self.is_witness() && state.known() && state.require_level(SITE_LEVEL).is_err() {
            return Some("a witness needs ppswd 0.3.0 or newer on all nodes".to_owned());
        }
        None
    }

    /// Whether this node has replicas or is about to get some, so that an empty log at its next
    /// start would mean lost data. Only a witness can be without any.
    pub(crate) fn has_replicas(&self, state: &State) -> bool {
        !self.is_witness()
            || !self.groups.log().groups().is_empty()
            || state.partitions.values().any(|voters| voters.contains(&self.node))
            || state.layout().control_voters().contains(&self.node)
    }

    /// Whether the leader of the control group keeps this replica up to date. A voter is not told
    /// when it loses its vote, so it assumes the loss if it hears from no leader and the layout no
    /// longer lists it as a voter.
    pub(crate) fn has_control_vote(&self) -> bool {
        if !self.control.status().voters.contains(&self.node) {
            return false;
        }
        if self.control.leads() || self.control.is_led() {
            return true;
        }
        let state = self.state();
        !state.known() || state.layout().control_voters().contains(&self.node)
    }
}
