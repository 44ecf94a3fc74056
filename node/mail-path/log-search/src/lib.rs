//! Finds messages in the files of one node: the mail log (`events.jsonl`), also after its rotation,
//! and the message history, which this crate writes as well. Then puts the events together that
//! several nodes have found.
//!
//! As a crate of the mail path, it must not know web pages, importers, or how the control plane
//! works inside.

mod event;
mod files;
mod find;
mod history;
mod index;
mod line;
mod needle;
mod party;
mod progress;
mod source;
pub mod story;
mod token;

pub use event::{Event, Id, Kind};
pub use files::{Place, Since, newest_lines};
pub use find::{Hit, Hits, Query};
pub use history::History;
pub use index::Index;
pub use line::Line;
pub use needle::Needle;
pub use party::Party;
pub use progress::{Collected, End, MessageHistory, Recipient, State};
pub use source::{INCOMPLETE, Source};
pub use token::Token;
