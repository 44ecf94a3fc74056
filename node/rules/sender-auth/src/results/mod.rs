//! The field `Authentication-Results` (RFC 8601).

mod read;
#[cfg(test)]
mod tests;
mod write;

pub(crate) use read::confirmed_authors;
pub use write::results;
