//! The result of `destination show` and `destination forget`.

use std::{fmt, time::Duration};

use ppsw_base::{NodeId, units::format_duration};
use ppsw_proto::control as pb;
use serde::Serialize;

use ppsw_interface::DestinationAction;

/// The facts about destinations that the nodes have learned, or have just forgotten.
#[derive(Clone, Debug, Serialize)]
pub struct Destinations {
    pub remembered: Vec<Remembered>,
    /// The number of further entries that are not listed.
    pub omitted: u64,
    /// The nodes that have not answered.
    pub silent: Vec<NodeId>,
    #[serde(skip)]
    action: DestinationAction,
}

/// Something that a node has learned about a destination.
#[derive(Clone, Debug, Serialize)]
pub struct Remembered {
    pub node: NodeId,
    pub kind: String,
    pub subject: String,
    pub reason: String,
    pub seconds_left: u64,
}

impl Destinations {
    #[must_use]
    pub fn new(reply: pb::DestinationReply, action: DestinationAction) -> Self {
        let mut remembered = Vec::new();
        for pb::Remembered { node, kind, subject, reason, seconds_left } in reply.remembered {
            remembered.push(Remembered { node, kind, subject, reason, seconds_left });
        }
        Self { remembered, omitted: reply.omitted, silent: reply.silent, action }
    }
}

impl Remembered {
    /// Says for how long the node will act on this entry.
    #[must_use]
    pub fn validity(&self) -> String {
        let left = format_duration(Duration::from_secs(self.seconds_left));
        if self.kind == "down" {
            format!("next probe in {left}")
        } else {
            format!("for another {left}")
        }
    }
}

impl fmt::Display for Destinations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.remembered.is_empty() && self.silent.is_empty() {
            writeln!(f, "The cluster remembers no trouble and no callout under this name.")?;
            writeln!(
                f,
                "Trouble with a whole server is listed under its host name, which `ppswctl route` shows."
            )?;
        }
        for entry in &self.remembered {
            let Remembered { node, kind, subject, reason, .. } = entry;
            let state = match self.action {
                DestinationAction::Show => entry.validity(),
                DestinationAction::Forget => "forgotten".to_owned(),
            };
            writeln!(f, "node {node}: {kind}: {subject} ({state})\n    {reason}")?;
        }
        if self.omitted > 0 {
            writeln!(f, "{} more are not shown.", self.omitted)?;
        }
        Ok(())
    }
}
