//! Mail that waits in the queue while a test harms the cluster, and must arrive afterwards.

use ppsw_tests::{
    client::send_message,
    cluster::{Cluster, PATIENCE},
    ledger::ARRIVAL,
    sink::ID_FIELD,
    wait_for,
};

const SENDER: &str = "a@example.org";
const DOMAIN: &str = "example.org";

/// The ids of the accepted messages.
pub(crate) struct Backlog(Vec<String>);

impl Backlog {
    /// Suspends the deliveries to the recipients' domain.
    pub(crate) fn begin(cluster: &Cluster) -> Self {
        cluster.ctl_json(&["suspend", DOMAIN, "--reason", "a test"]);
        Self(Vec::new())
    }

    /// Has each node accept a message. Waits for a node that defers it.
    pub(crate) fn add(&mut self, cluster: &Cluster, nodes: &[u64]) {
        for node in nodes {
            let id = format!("waiting-{}", self.0.len());
            let content = format!("{ID_FIELD}: {id}\r\n\r\nx\r\n");
            let (smart, to) = (cluster.node(*node).smart, [format!("b@{DOMAIN}")]);
            wait_for(&format!("node {node} to accept mail"), PATIENCE, || {
                send_message(smart, SENDER, &to, content.as_bytes()).ok()
            });
            self.0.push(id);
        }
    }

    /// Resumes the deliveries, and waits for all messages. Returns how many have arrived twice.
    pub(crate) fn arrives(&self, cluster: &Cluster) -> usize {
        wait_for("deliveries to resume", PATIENCE, || {
            (cluster.ctl(&["resume", DOMAIN]).0 == 0).then_some(())
        });
        let mut maildir = cluster.maildir();
        wait_for("all accepted mail", ARRIVAL, || {
            let counts = maildir.counts();
            self.0.iter().all(|id| counts.contains_key(id)).then_some(())
        });
        maildir.counts().values().filter(|count| **count > 1).count()
    }
}

/// Waits until `ppswctl status` prints a text.
pub(crate) fn wait_for_status(cluster: &Cluster, text: &str) {
    let mut shown = String::new();
    wait_for(&format!("the status to say {text:?}"), PATIENCE, || {
        let (_, status) = cluster.ctl(&["status"]);
        if status != shown {
            println!("{status}");
        }
        shown = status;
        shown.contains(text).then_some(())
    });
}
