//! The settings of a mailing list.

use axum::response::Response;
use maud::html;
use ppsw_lists::{Posting, Settings, Subscription};

use super::{Visitor, domain::saved, fields::Field, heading, page};
use crate::{entry::Problem, history::Record, rights::ManagedObject};

/// The content of the page.
pub(crate) struct SettingsForm<'a> {
    pub(crate) subject: &'a ManagedObject,
    pub(crate) address: &'a str,
    /// The URL at which people subscribe.
    pub(crate) public_page: &'a str,
    /// The values of the fields by their names.
    pub(crate) values: &'a [(&'static str, String)],
    /// Identifies the saved values, so that the changes of others are noticed.
    pub(crate) was: &'a str,
    /// The keys of saved settings that cannot be read, and why.
    pub(crate) invalid: &'a [(String, String)],
    pub(crate) saved: Option<&'a Record>,
    pub(crate) problems: &'a [Problem],
}

pub(crate) fn settings(visitor: &Visitor, what: &SettingsForm<'_>) -> Response {
    let value = |name: &str| {
        what.values.iter().find(|(key, _)| *key == name).map_or("", |(_, value)| value.as_str())
    };
    let field = |name, label, hint| Field { name, label, hint, problems: what.problems };
    let joining =
        format!("Unless nobody may, people subscribe by mail or at {}.", what.public_page);
    let body = html! {
        (heading(what.subject, what.address, "Settings"))
        @if let Some(record) = what.saved { (saved(visitor, what.subject, record)) }
        @if !what.invalid.is_empty() {
            div.notice.bad role="alert" {
                p { "These settings cannot be read, so all posts are held and nobody can subscribe. Saving this form replaces them." }
                ul { @for (_, why) in what.invalid { li { (why) } } }
            }
        }
        section {
            form method="post" action=(what.subject.page()) {
                (visitor.key_field())
                input type="hidden" name="was" value=(what.was);
                (field("posting", "Who may post?", "Posts from anyone else are held for moderation.").choice(&Posting::ALL, value("posting")))
                (field("subscription", "Who may subscribe?", joining.as_str()).choice(&Subscription::ALL, value("subscription")))
                (field("replies", "Reply to", "The address that mail clients use for replies.").choice(&Settings::REPLIES, value("replies")))
                (field("description", "Description", "A few words.").input("text", value("description")))
                (field("prefix", "Subject prefix", "For example [punting]. Optional.").input("text", value("prefix")))
                (field("footer", "Footer", "Optional.").text(3, value("footer")))
                (field("size", "Maximum message size", "In KiB.").input("text", value("size")))
                (field("automatic", "Posts from programs", "Such as newsletters and notifications.").choice(&Settings::AUTOMATIC, value("automatic")))
                (field("notices", "Mail to moderators", "About posts that wait for them.").choice(&Settings::NOTICES, value("notices")))
                button name="action" value="save" { "Save" }
            }
        }
    };
    page(what.subject.name.as_str(), Some(visitor), body)
}
