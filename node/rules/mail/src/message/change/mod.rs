//! Changes one copy of a message: for a mailing list, or for a transport.
//!
//! A body is never in memory as a whole, so adding a text takes three readings. A
//! [`MimeScan`](super::MimeScan) finds the parts, a [`Survey`] finds the places in their texts, and a
//! [`BodyEditor`] writes the copy.

mod addition;
mod charset;
mod claim;
mod editor;
mod fields;
mod html;
mod long_lines;
mod own_part;
mod recode;
mod repetition;
mod selection;
mod survey;
#[cfg(test)]
mod tests;
mod text_part;

pub use addition::{Addition, AdditionError, Purpose};
pub use editor::{BodyEdit, BodyEditor, Changed};
pub use fields::{NewAuthor, ORIGINAL_FROM, replace_author, tag_subject};
pub use long_lines::{LongLineSurvey, Shortened};
pub(super) use recode::Encoder;
pub use selection::is_invitation;
pub use survey::Survey;
