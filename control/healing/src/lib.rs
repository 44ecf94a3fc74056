//! The decisions by which a node works around its own faults. docs/guides/self-healing.md states
//! their rules.
//!
//! It must not know sockets, disks or Raft.
//!
//! Nothing here does I/O or reads a clock, so `ppsw-chaos compare` can run these decisions on a
//! simulated one, and compare the result with doing nothing.

pub mod detours;
pub mod fitness;
pub mod names;
pub mod paths;
mod rules;
