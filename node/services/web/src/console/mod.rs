//! The console, in which the people in `users/console` have the rights of the role `operator`.

pub(crate) mod actions;
pub(crate) mod applications;
pub(crate) mod destinations;
pub(crate) mod overview;
pub(crate) mod queue;
mod visit;
