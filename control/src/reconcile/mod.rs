//! Background tasks that bring the real state of the cluster closer to the wanted one.

pub(crate) mod agent;
pub(crate) mod certificates;
pub(crate) mod clocks;
mod drain;
mod group;
pub(crate) mod health;
