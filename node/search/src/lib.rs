//! Finds messages in the files of one node: the mail log (`events.jsonl`), also after its rotation,
//! and the message history, which this crate writes as well. Knows nothing of the cluster.

mod event;
mod files;
mod find;
mod history;
mod line;
mod needle;

pub use event::{Event, Id, Kind};
pub use files::{Place, Since};
pub use find::{Found, Newest, Query, Test, find, newest, read};
pub use history::History;
pub use line::Line;
pub use needle::Needle;
