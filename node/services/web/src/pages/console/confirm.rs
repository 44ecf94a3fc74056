//! The actions on queued messages, and the page that asks before one is carried out.

use axum::response::Response;
use maud::{Html, html};
use ppsw_base::units::counted;
use ppsw_control::report::QueueGroups;
use ppsw_interface::Verb;

use super::frame::{
    Frame, QUEUE, command_hint, missing_partitions_warning, selection_fields, warning,
};
use crate::{
    entry::Problem,
    pages::fields::{Field, checkbox},
    selection::{Selection, shell_word},
};

/// Something that an operator can do to queued messages, with the texts that describe it.
pub(crate) struct Action {
    pub(crate) verb: Verb,
    /// Its name in forms and in `ppswctl queue`.
    pub(crate) word: &'static str,
    pub(super) label: &'static str,
    effect: &'static str,
}

pub(super) static ACTIONS: [Action; 5] = [
    Action {
        verb: Verb::Retry,
        word: "retry",
        label: "Retry",
        effect: "Delivery is attempted now. Held messages stay held.",
    },
    Action {
        verb: Verb::Hold,
        word: "hold",
        label: "Hold",
        effect: "These messages are not delivered to any of their recipients until somebody releases them.",
    },
    Action {
        verb: Verb::Release,
        word: "release",
        label: "Release",
        effect: "Held messages are delivered to all their recipients, whatever they were held for.",
    },
    Action {
        verb: Verb::Bounce,
        word: "bounce",
        label: "Bounce",
        effect: "The matching recipients never get these messages, and the senders get a bounce. This cannot be undone.",
    },
    Action {
        verb: Verb::Drop,
        word: "drop",
        label: "Drop",
        effect: "The matching recipients never get these messages, and nobody is told. This cannot be undone.",
    },
];

impl Action {
    pub(crate) fn named(word: &str) -> Option<&'static Self> {
        ACTIONS.iter().find(|action| action.word == word)
    }

    /// Whether the action abandons mail, which cannot be undone.
    pub(crate) const fn is_final(&self) -> bool {
        self.verb.is_about_recipients()
    }

    /// Whether the action must not affect more messages than the operator has confirmed.
    pub(crate) fn needs_exact_count(&self) -> bool {
        self.is_final() || self.verb == Verb::Release
    }

    /// Returns the arguments with which `ppswctl` does the same.
    pub(crate) fn command(&self, selection: Selection<'_>, reason: &str) -> Vec<String> {
        let mut words = selection.arguments();
        if words.is_empty() {
            words.push("--all".to_owned());
        }
        if !reason.is_empty() {
            words.push(format!("--reason {}", shell_word(reason)));
        }
        words.insert(0, format!("queue {}", self.word));
        words
    }
}

/// The content of the page that asks the operator to confirm an action.
pub(crate) struct Confirmation<'a> {
    pub(crate) selection: Selection<'a>,
    pub(crate) action: &'static Action,
    /// When the matching messages were counted. Mail that arrives later is not affected.
    pub(crate) counted_ms: u64,
    /// The id of the list of counted recipients, which the leaders of the queue partitions keep so
    /// that the action affects only those.
    pub(crate) remembered: Option<u64>,
    pub(crate) found: &'a QueueGroups,
    pub(crate) problems: &'a [Problem],
    /// Why the operator has to confirm the action a second time.
    pub(crate) why_again: Option<&'a str>,
}

/// Describes the selection in words that complete the sentence "This covers the mail …".
fn describe_selection(selection: Selection<'_>) -> Html {
    html! {
        @for (index, (words, value)) in selection.conditions().into_iter().enumerate() {
            @if index > 0 { " and " }
            (words)
            @if !value.is_empty() { " " strong { bdi { (value) } } }
        }
    }
}

pub(crate) fn page(frame: &Frame, view: &Confirmation<'_>) -> Response {
    let Confirmation { selection, action, found, problems, .. } = *view;
    let Selection(form) = selection;
    let hint = if action.is_final() {
        "It is logged with your name."
    } else {
        "Optional. It is logged with your name."
    };
    let body = html! {
        (missing_partitions_warning(found))
        @if let Some(text) = view.why_again { (warning(text)) }
        section {
            h2 { (action.label) " " (found.total()) "?" }
            @if !selection.arguments().is_empty() { p { "This covers the mail " (describe_selection(selection)) "." } }
            p { (action.effect) " Only the messages and recipients that are counted here are affected." }
            @if selection.arguments().is_empty() { (warning("No filter is set, so this is the whole queue.")) }
            (frame.groups("Reason", &found.groups, &|_| None))
            form method="post" action=(QUEUE) {
                (frame.visitor.key_field())
                (selection_fields(selection))
                @for name in ["id", "all"] {
                    @for value in form.all(name) { input type="hidden" name=(name) value=(value); }
                }
                input type="hidden" name="verb" value=(action.word);
                input type="hidden" name="counted" value=(view.counted_ms);
                input type="hidden" name="count" value=(found.messages);
                @if let Some(number) = view.remembered { input type="hidden" name="list" value=(number); }
                (Field { name: "reason", label: "Reason", hint, problems }.input("text", form.get("reason")))
                @let stops_mail = action.is_final() || action.verb == Verb::Hold;
                @if let Some(user) = selection.lockable_user().filter(|_| stops_mail) {
                    (checkbox("lock", "yes", form.has("lock"), &format!("Also lock {user}, so that nobody can log in as this user")))
                }
                div.row {
                    button.danger[action.is_final()] {
                        (action.label) " " (counted(found.messages, "message"))
                    }
                    a href={ (QUEUE) "?" (selection.query(&[])) } { "Cancel" }
                }
            }
            (command_hint(&action.command(selection, if action.is_final() { "REASON" } else { "" })))
        }
    };
    frame.page("Queue", body)
}
