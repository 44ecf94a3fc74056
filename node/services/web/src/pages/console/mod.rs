//! The pages of the console.

pub(crate) mod applications;
pub(crate) mod confirm;
pub(crate) mod destinations;
mod frame;
pub(crate) mod overview;
pub(crate) mod queue;
pub(crate) mod traffic;

pub(crate) use frame::{DESTINATIONS, Frame, PATH, QUEUE};
