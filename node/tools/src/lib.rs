//! The commands of `ppswd` that do not run a node.

pub mod container;
pub mod dev;
pub mod explode;
mod probe;
pub mod runner;
pub mod salvage;
pub mod sendmail;
pub mod setup;
