//! Background tasks that bring the real state of the cluster closer to the wanted one.

pub(crate) mod agent;
pub(crate) mod census;
pub(crate) mod certificates;
pub(crate) mod checkup;
pub(crate) mod clocks;
pub(crate) mod departure;
pub(crate) mod drain;
mod group;
pub(crate) mod health;
pub(crate) mod outdated;
pub(crate) mod rescue;
pub(crate) mod witness;
