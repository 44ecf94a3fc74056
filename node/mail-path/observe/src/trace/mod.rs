//! Live traces of SMTP sessions, incoming and outgoing (`ppswctl trace`).
//!
//! Each session has a [`Tap`]. While nobody watches, a line costs only one relaxed load. During a
//! trace, the session keeps its recent lines, because its sender and recipients become known only
//! after some of them. It copies the lines to all watchers whose filters match. Slow watchers lose
//! lines and are told so; a session never waits for them.

mod filter;
mod line;
mod recent;
mod tap;
#[cfg(test)]
mod tests;
mod tracer;

pub use filter::{Direction, Names};
pub use tap::Tap;
pub use tracer::Tracer;
