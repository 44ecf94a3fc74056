//! The pages of the help desk (`/manage/helpdesk`). None of them shows the content of a message.

mod clean_up;
pub(crate) mod create;
mod member;
pub(crate) mod messages;
pub(crate) mod spam;
mod term;
pub(crate) mod users;
