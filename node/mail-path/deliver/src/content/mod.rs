//! The content that a transport sends: the stored message, with its signatures and the changes for
//! one destination.

pub(crate) mod additions;
pub mod copy;
pub mod derived;
pub(crate) mod journal;
pub(crate) mod rewriting;
pub(crate) mod short_domains;
pub(crate) mod signing;
