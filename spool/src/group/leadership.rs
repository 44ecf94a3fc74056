//! Tells a machine about changes of leadership, in order, and notices when a group has stopped for
//! good.

use std::sync::Arc;

use openraft::{
    async_runtime::watch::WatchReceiver,
    metrics::{RaftDataMetrics, RaftServerMetrics},
};
use ppsw_base::NodeId;

use super::{Group, Leadership, Machine, types::TypeConfig};

/// Follows a group until it ends. Calls `failed` if anything but [`Group::stop`] ended it.
pub(super) fn watch(
    group: Group,
    machine: Arc<dyn Machine>,
    failed: impl FnOnce(String) + Send + 'static,
) -> tokio::task::JoinHandle<()> {
    tokio::spawn(async move {
        let mut server = group.raft().server_metrics();
        let mut data = group.raft().data_metrics();
        let mut herald = LeadershipNotifier::new(group.clone(), machine);
        loop {
            // openraft publishes applied entries before the leader, so what is read here is never
            // behind.
            let (change, awaits_entry) = {
                let server = server.borrow_watched();
                herald.term.set(server.vote.leader_id.term as f64);
                leadership(&server, &data.borrow_watched())
            };
            herald.tell(change);
            let goes_on = tokio::select! {
                changed = server.changed() => changed.is_ok(),
                // Changes with each commit, so it is watched only until the first entry of a new
                // term is applied.
                changed = data.changed(), if awaits_entry => changed.is_ok(),
            };
            if !goes_on {
                break;
            }
        }
        herald.tell(Leadership::Following { leader: None });
        herald.leave();
        if !group.is_stopping() {
            let ended = group.raft().metrics().borrow_watched().running_state.clone();
            failed(
                ended.map_or_else(|fatal| fatal.to_string(), |()| "its task has panicked".into()),
            );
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
    let applied = data.last_applied.as_ref().is_some_and(|id| *id.leader_id == term);
    match (leads, applied) {
        (true, true) => (Leadership::Leading { term }, false),
        (true, false) => (Leadership::Following { leader: None }, true),
        (false, _) => {
            let leader = server.current_leader.filter(|leader| *leader != server.id);
            (Leadership::Following { leader }, false)
        }
    }
}

/// The leadership notifier. Remembers what it told the machine last.
struct LeadershipNotifier {
    group: Group,
    machine: Arc<dyn Machine>,
    told: Option<Leadership>,
    leader: Option<NodeId>,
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
            told: None,
            leader: None,
            term: metrics::gauge!("ppsw_raft_term", "group" => label.clone()),
            leading: metrics::gauge!("ppsw_raft_leading", "group" => label.clone()),
            changes: metrics::counter!("ppsw_raft_leader_changes_total", "group" => label),
        }
    }

    fn tell(&mut self, change: Leadership) {
        if self.told == Some(change) {
            return;
        }
        if let (Some(Leadership::Leading { .. }), Leadership::Leading { .. }) = (self.told, change)
        {
            // This replica was deposed and elected again between two checks. The work of the old
            // term must end all the same.
            self.deliver(Leadership::Following { leader: None });
        }
        self.deliver(change);
    }

    /// Clears the metrics, because the group no longer runs here. 0 would mean that this node
    /// follows another leader.
    fn leave(&self) {
        self.leading.set(f64::NAN);
        self.term.set(f64::NAN);
    }

    fn deliver(&mut self, change: Leadership) {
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
                self.group.set_led_term(0);
                self.machine.leadership(change);
                self.leading.set(0.0);
                leader
            }
        };
        if leader.is_some() && leader != self.leader {
            self.leader = leader;
            self.changes.increment(1);
        }
        self.told = Some(change);
    }
}
