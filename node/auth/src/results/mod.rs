//! The field `Authentication-Results` (RFC 8601).

mod read;
mod write;

pub(crate) use read::confirmed_authors;
pub use write::results;
