//! Pages of a mailing list.

use axum::response::Response;
use maud::{Markup, html};
use ppsw_lists::{Join, List, Posting, Received, Settings, Subscription};

use super::{Visitor, domain::saved, field, heading, page, time};
use crate::{cluster::Held, entry::Problem, history::Record, rights::ManagedObject};

pub(crate) fn settings(
    visitor: &Visitor,
    subject: &ManagedObject,
    list: &List<'_>,
    settings: &Settings,
    record: Option<&Record>,
    problems: &[Problem],
) -> Response {
    let posting = Posting::ALL.map(|(value, word, text)| (value == settings.posting, word, text));
    let subscription =
        Subscription::ALL.map(|(value, word, text)| (value == settings.subscription, word, text));
    let replies = [
        (!settings.replies_to_list, "author", "The author"),
        (settings.replies_to_list, "list", "The list"),
    ];
    let text = |name: &'static str, label: &str, hint: &str, value: &str| {
        field(
            name,
            label,
            hint,
            problems,
            |ids| html! { input id=(name) name=(name) value=(value) aria-describedby=(ids); },
        )
    };
    let body = html! {
        (heading(subject, &list.address(), "Settings"))
        @if let Some(record) = record { (saved(visitor, subject, record)) }
        section {
            form method="post" action=(subject.page()) {
                (visitor.key_field())
                (choice("posting", "Who may post?", "Posts from anyone else are held for moderation.", problems, &posting))
                (choice("subscription", "Who may subscribe?", "People subscribe by writing to the list's -subscribe address.", problems, &subscription))
                (choice("replies", "Reply to", "The address that mail clients use for replies.", problems, &replies))
                (text("description", "Description", "A few words.", &settings.description))
                (text("prefix", "Subject prefix", "For example [punting]. Optional.", &settings.prefix))
                (field("footer", "Footer", "Optional.", problems, |ids| html! {
                    textarea #footer name="footer" rows="3" aria-describedby=(ids) { "\n" (settings.footer) }
                }))
                (text("size", "Maximum message size", "In KiB.", &settings.size_kib.to_string()))
                button name="action" value="save" { "Save" }
            }
        }
    };
    page(subject.name.as_str(), Some(visitor), body)
}

/// A field in which one of these values is chosen.
fn choice(
    name: &str,
    label: &str,
    hint: &str,
    problems: &[Problem],
    values: &[(bool, &str, &str)],
) -> Markup {
    field(name, label, hint, problems, |ids| {
        html! {
            select id=(name) name=(name) aria-describedby=(ids) {
                @for (is_chosen, value, text) in values { option value=(value) selected[*is_chosen] { (text) } }
            }
        }
    })
}

/// Lists held messages. Moderators who are not managers cannot open the other pages of the list.
pub(crate) fn held(
    visitor: &Visitor,
    (subject, is_manager): (&ManagedObject, bool),
    messages: &[(&Held, Received)],
    problem: Option<&str>,
) -> Response {
    let body = html! {
        @if is_manager {
            (heading(subject, &subject.name, "Held messages"))
        } @else {
            h1 { bdi { (subject.name) } }
        }
        @if let Some(problem) = problem { div.notice.warn role="alert" { p { (problem) } } }
        @if messages.is_empty() { p { "No messages are waiting for moderation." } }
        @for (held, message) in messages {
            section {
                h2 { bdi { (if message.subject.is_empty() { "(no subject)" } else { &message.subject }) } }
                p.soft { "From " bdi { (message.authors.join(", ")) } ", " (time(held.received_ms)) }
                p.soft { (held.reason) }
                details {
                    summary { "Text" }
                    pre { (message.text) }
                }
                form.row method="post" action={ (subject.page()) "/held" } {
                    (visitor.key_field())
                    input type="hidden" name="id" value=(held.id);
                    button name="decision" value="approve" { "Approve" }
                    button.quiet name="decision" value="reject" { "Reject" }
                    button.quiet name="decision" value="discard" { "Discard" }
                }
            }
        }
    };
    page("Held messages", Some(visitor), body)
}

/// Asks somebody who has opened a signed link.
pub(crate) fn confirm(join: &Join, list: &str) -> Response {
    let (title, button) = if join.joins {
        ("Subscribe to a list", "Subscribe")
    } else {
        ("Unsubscribe from a list", "Unsubscribe")
    };
    let body = html! {
        h1 { (title) }
        p { "List: " bdi { (list) } }
        p { "Your address: " bdi { (join.address) } }
        form method="post" { button { (button) } }
    };
    page(title, None, body)
}

/// Says that it is done.
pub(crate) fn confirmed(join: &Join, list: &str) -> Response {
    let done = if join.joins { "has been subscribed to" } else { "has been unsubscribed from" };
    page(
        "Done",
        None,
        html! { h1 { "Done" } p { bdi { (join.address) } " " (done) " " bdi { (list) } "." } },
    )
}
