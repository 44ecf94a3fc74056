//! The commands of `ppswd` that do not run a node.

pub mod dev;
pub mod explode;
pub mod runner;
pub mod salvage;
pub mod sendmail;
pub mod setup;
