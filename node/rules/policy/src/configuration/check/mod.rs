//! The checks of `policy check`, which find mistakes in a configuration that loads.

pub(super) mod actions;
pub(super) mod bypasses;
pub(super) mod examples;
pub(super) mod expressions;
#[cfg(test)]
mod label_tests;
pub(super) mod labels;
pub(crate) mod open_relay;
pub(super) mod relay_lists;
pub(crate) mod review;
#[cfg(test)]
mod warning_tests;
