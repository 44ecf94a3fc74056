//! Counts what becomes of the mail on each path of a node. The control plane judges the counts of all
//! nodes, with the rule in [`measure`].

pub mod counts;
mod evidence;
pub mod measure;
mod node_report;
mod records;
mod window;

pub use self::{
    evidence::Waiting,
    records::{FlowRecords, RunningTransaction},
};
