//! Mailing lists: what the addresses of a list are for, who may post, what members receive, and the list's own notices.
//! Decides and writes texts, but sends nothing.
//!
//! A message to `LIST@DOMAIN` becomes a new one for `LIST-outgoing@DOMAIN`, whose router leads to the members. If a
//! moderator has to decide, the queue holds this new message until then.

mod admission;
mod compose;
mod escape;
mod footer;
mod join;
mod member;
pub mod membership;
mod notice;
mod purpose;
mod received;
mod settings;
mod verdict;

pub use admission::{Admission, admission, ban, is_banned};
pub use compose::{Author, Composed, Post, compose, personal_fields};
pub use join::Join;
pub use member::{failed_members, return_path};
pub use notice::{Notice, Writer};
pub use purpose::{Purpose, purpose};
pub use received::Received;
pub use settings::{InvalidSetting, Posting, SETTINGS, SettingError, Settings, Subscription};
pub use verdict::{Verdict, judge, judge_envelope};

/// Protocol of the messages that lists make, in logs and envelopes.
pub const PROTOCOL: &str = "list";

/// A list, by its address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct List<'a> {
    /// Name of its directory, and local part of its address.
    pub name: &'a str,
    pub domain: &'a str,
}

impl List<'_> {
    /// Returns the address of the list.
    #[must_use]
    pub fn address(&self) -> String {
        format!("{}@{}", self.name, self.domain)
    }

    /// Returns one of its other addresses, such as `LIST-request@DOMAIN`.
    #[must_use]
    pub fn other(&self, ending: &str) -> String {
        format!("{}-{ending}@{}", self.name, self.domain)
    }

    /// Returns the name of one of its tables.
    #[must_use]
    pub fn table(&self, name: &str) -> String {
        format!("lists/{}/{name}", self.name)
    }
}
