//! The pages of every user (`/manage/me`). They act only on the account of the session: no request names a user.

pub(crate) mod forwarding;
pub(crate) mod lists;
pub(crate) mod mail;
mod own_mail;
pub(crate) mod passwords;
pub(crate) mod quarantine;
mod settings;
pub(crate) mod spam;
mod visit;

pub(crate) use settings::page;
