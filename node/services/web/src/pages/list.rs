//! The settings of a mailing list.

use axum::response::Response;
use maud::html;
use ppsw_list_rules::{Posting, Settings, Subscription};

use super::{Visitor, domain::saved, fields::Field, heading, page};
use crate::{entry::Problem, history::Record, rights::ManagedObject};

/// The content of the page.
pub(crate) struct SettingsForm<'a> {
    pub(crate) object: &'a ManagedObject,
    pub(crate) address: &'a str,
    /// The URL at which people subscribe.
    pub(crate) public_page: &'a str,
    /// The values of the fields by their names.
    pub(crate) values: &'a [(&'static str, String)],
    /// The hashes of the saved values. The form sends them back, which reveals concurrent changes.
    pub(crate) was: &'a str,
    /// The keys of saved settings that cannot be read, and why.
    pub(crate) invalid: &'a [(String, String)],
    pub(crate) saved: Option<&'a Record>,
    pub(crate) problems: &'a [Problem],
}

impl SettingsForm<'_> {
    fn field<'a>(&'a self, name: &'a str, label: &'a str, hint: &'a str) -> Field<'a> {
        Field { name, label, hint, problems: self.problems }
    }

    fn value(&self, name: &str) -> &str {
        self.values.iter().find(|(key, _)| *key == name).map_or("", |(_, value)| value.as_str())
    }
}

pub(crate) fn settings(visitor: &Visitor, view: &SettingsForm<'_>) -> Response {
    let subscription_hint =
        format!("Unless nobody may, people subscribe by mail or at {}.", view.public_page);
    let body = html! {
        (heading(view.object, view.address, "Settings"))
        @if let Some(record) = view.saved { (saved(visitor, view.object, record)) }
        @if !view.invalid.is_empty() {
            div.notice.bad role="alert" {
                p { "These settings cannot be read, so all posts are held and nobody can subscribe. Saving this form replaces them." }
                ul { @for (_, why) in view.invalid { li { (why) } } }
            }
        }
        section {
            form method="post" action=(view.object.page()) {
                (visitor.key_field())
                input type="hidden" name="was" value=(view.was);
                (view.field("posting", "Who may post?", "Posts from anyone else are held for moderation.")
                    .choice(&Posting::ALL, view.value("posting")))
                (view.field("subscription", "Who may subscribe?", &subscription_hint)
                    .choice(&Subscription::ALL, view.value("subscription")))
                (view.field("replies", "Reply to", "The address that mail clients use for replies.")
                    .choice(&Settings::REPLIES, view.value("replies")))
                (view.field("description", "Description", "A few words.")
                    .input("text", view.value("description")))
                (view.field("prefix", "Subject prefix", "For example [punting]. Optional.")
                    .input("text", view.value("prefix")))
                (view.field("footer", "Footer", "Optional.").text(3, view.value("footer")))
                (view.field("size", "Maximum message size", "In KiB.")
                    .input("text", view.value("size")))
                (view.field("automatic", "Posts from programs", "Such as newsletters and notifications.")
                    .choice(&Settings::AUTOMATIC, view.value("automatic")))
                (view.field("notices", "Mail to moderators", "About posts that wait for them.")
                    .choice(&Settings::NOTICES, view.value("notices")))
                button name="action" value="save" { "Save" }
            }
        }
    };
    page(view.object.name.as_str(), Some(visitor), body)
}
