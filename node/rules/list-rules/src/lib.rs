//! Mailing lists: what the addresses of a list are for, who may post, what members receive, and the
//! list's own notices. Decides and writes texts, but sends nothing.
//!
//! As a crate of the rules, it must not know sockets, disks or the cluster.
//!
//! A message to `LIST@DOMAIN` becomes a new one for `LIST-outgoing@DOMAIN`, whose router leads to
//! the members. If a moderator has to decide, the queue holds this new message until then.

mod admission;
mod automatic;
mod bounce;
mod compose;
mod decision;
mod join;
mod member;
pub mod membership;
mod notice;
mod purpose;
mod received;
mod verdict;

pub use admission::{Admission, admission, is_banned};
pub use automatic::Automatic;
pub use bounce::{ReportedFailure, failed_members, is_from_mail_system, reported_failure};
pub use compose::{Author, compose, personal_fields};
pub use decision::Instruction;
pub use join::MembershipRequest;
pub use member::return_path;
pub use notice::{Notice, Waiting, Writer};
pub use ppsw_policy::lists::{
    InvalidSetting, List, Posting, SETTINGS, SettingError, Settings, Subscription, ban,
};
pub use purpose::{Purpose, purpose, short_reply_address, with_full_name};
pub use received::Received;
pub use verdict::{PostVerdict, judge, judge_envelope};

/// Protocol of the messages that lists make, in logs and envelopes.
pub const PROTOCOL: &str = "list";

/// Splits the reason with which a list holds a message into the list and its own reason.
pub fn holder_in(reason: &str) -> Option<(List<'_>, &str)> {
    let (address, why) = reason.split_once(": ")?;
    let (name, domain) = ppsw_mail::AddrSpec::new(address).parts()?;
    Some((List { name, domain }, why))
}
