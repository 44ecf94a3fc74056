//! Everything that belongs to one person, for `ppswctl user` and for the help desk.

mod change;
mod in_use;
mod mentions;
pub(crate) mod named;
mod places;
mod report;

pub use change::{abridged, change_user};
pub use report::show_user;
