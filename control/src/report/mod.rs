//! The results of the commands that `ppswctl` and the console share. `Display` gives the text of a
//! report and `Serialize` its JSON. The console makes its page from the same fields.

mod destinations;
mod flow;
mod queue;
mod time;
mod traffic;

pub use self::{
    destinations::{Destinations, Remembered},
    flow::{Flow, Problem},
    queue::{QueueGroup, QueueGroups},
    time::Time,
    traffic::{Count, Series, Traffic},
};

/// The result of a command, for people and for scripts.
pub trait Report: std::fmt::Display + serde::Serialize {}

impl<T: std::fmt::Display + serde::Serialize> Report for T {}
