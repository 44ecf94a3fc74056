//! Tells a machine about changes of leadership, in order, and notices when a group has stopped for
//! good.
//!
//! A newly elected leader is reported as leading only after it has applied an entry of its own
//! term. Until then, its state machine may lack entries that earlier leaders have committed.

use std::sync::Arc;

use openraft::{
    async_runtime::watch::WatchReceiver,
    metrics::{RaftDataMetrics, RaftServerMetrics},
};
use ppsw_base::NodeId;

use super::{Group, Leadership, Machine, types::TypeConfig};

/// Follows a group until it ends. Calls `on_failure` if anything but [`Group::stop`] ended it.
pub(super) fn watch(
    group: Group,
    machine: Arc<dyn Machine>,
    on_failure: impl FnOnce(String) + Send + 'static,
) -> tokio::task::JoinHandle<()> {
    tokio::spawn(async move {
        let mut server = group.raft().server_metrics();
        let mut data = group.raft().data_metrics();
        let mut notifier = LeadershipNotifier::new(group.clone(), machine);
        loop {
            // openraft publishes the applied entries (`data`) before the leader (`server`). Reading
            // them in the opposite order ensures that `data` is at least as new as `server`.
            let (change, awaits_entry) = {
                let server = server.borrow_watched();
                notifier.term.set(server.vote.leader_id.term as f64);
                leadership(&server, &data.borrow_watched())
            };
            notifier.report_if_changed(change);
            let can_continue = tokio::select! {
                changed = server.changed() => changed.is_ok(),
                // Changes with each commit, so it is watched only until the first entry of a new
                // term is applied.
                changed = data.changed(), if awaits_entry => changed.is_ok(),
            };
            if !can_continue {
                break;
            }
        }

        notifier.report_if_changed(Leadership::Following { leader: None });
        notifier.clear_metrics();
        if !group.is_stopping() {
            let running_state = group.raft().metrics().borrow_watched().running_state.clone();
            match running_state {
                Err(fatal) => on_failure(fatal.to_string()),
                Ok(()) => on_failure("its task has panicked".into()),
            }
        }
    })
}

/// The leadership, and whether this replica leads but waits for the first entry of its term.
fn leadership(
    server: &RaftServerMetrics<TypeConfig>,
    data: &RaftDataMetrics<TypeConfig>,
) -> (Leadership, bool) {
    let term = server.vote.leader_id.term;
    let leads = server.state.is_leader() && server.current_leader == Some(server.id);
    if !leads {
        let leader = server.current_leader.filter(|leader| *leader != server.id);
        return (Leadership::Following { leader }, false);
    }

    if data.last_applied.as_ref().is_some_and(|id| *id.leader_id == term) {
        (Leadership::Leading { term }, false)
    } else {
        (Leadership::Following { leader: None }, true)
    }
}

/// Passes each change of leadership to the machine once, and updates the metrics.
struct LeadershipNotifier {
    group: Group,
    machine: Arc<dyn Machine>,
    last_reported: Option<Leadership>,
    /// The last known leader. It is kept during elections, so a re-election counts as no change.
    last_known_leader: Option<NodeId>,
    term: metrics::Gauge,
    leading: metrics::Gauge,
    changes: metrics::Counter,
}

impl LeadershipNotifier {
    fn new(group: Group, machine: Arc<dyn Machine>) -> Self {
        let label = group.id().to_string();
        Self {
            group,
            machine,
            last_reported: None,
            last_known_leader: None,
            term: metrics::gauge!("ppsw_raft_term", "group" => label.clone()),
            leading: metrics::gauge!("ppsw_raft_leading", "group" => label.clone()),
            changes: metrics::counter!("ppsw_raft_leader_changes_total", "group" => label),
        }
    }

    fn report_if_changed(&mut self, change: Leadership) {
        if self.last_reported == Some(change) {
            return;
        }
        let was_leading = matches!(self.last_reported, Some(Leadership::Leading { .. }));
        if was_leading && matches!(change, Leadership::Leading { .. }) {
            // This replica was deposed and elected again between two checks. The work of the old
            // term must end all the same.
            self.report(Leadership::Following { leader: None });
        }
        self.report(change);
    }

    /// Clears the metrics, because the group no longer runs here. 0 would mean that this node
    /// follows another leader.
    fn clear_metrics(&self) {
        self.leading.set(f64::NAN);
        self.term.set(f64::NAN);
    }

    /// Tells the machine and the group handle about a change, and updates the metrics.
    fn report(&mut self, change: Leadership) {
        // The lease ends before the machine hears that it no longer leads, and begins after it
        // hears that it leads. In between, `has_lease` returns false.
        let leader = match change {
            Leadership::Leading { term } => {
                self.machine.leadership(change);
                self.group.set_led_term(term);
                self.leading.set(1.0);
                Some(self.group.node())
            }
            Leadership::Following { leader } => {
                // Term 0 means that this replica does not lead.
                self.group.set_led_term(0);
                self.machine.leadership(change);
                self.leading.set(0.0);
                leader
            }
        };
        if leader.is_some() && leader != self.last_known_leader {
            self.last_known_leader = leader;
            self.changes.increment(1);
        }
        self.last_reported = Some(change);
    }
}
