//! Renders the console's page about the queue: a filter, the matching mail in groups, and one page
//! of its messages.
//!
//! The whole state of the page is the [`Selection`] in its URL, of which each link changes a part.
//! The buttons only open a confirmation, so their forms use GET.

use axum::response::Response;
use maud::{Html, html};
use ppsw_base::units::{counted, format_size};
use ppsw_control::{
    listing::{members_of, other_members, scheduler_state, shown},
    report::{QueueGroup, QueueGroups},
};
use ppsw_interface::Pattern;
use ppsw_proto::control::{QueueItem, browse_request::Grouping};

use super::{
    confirm::{ACTIONS, Action},
    frame::{
        Frame, QUEUE, command_hint, missing_partitions_warning, selection_fields, table_head,
        warning,
    },
};
use crate::{
    entry::Problem,
    pages::{address, fields::Field, success, time},
    selection::Selection,
};

/// Messages on a page.
pub(crate) const PAGE_SIZE: usize = 20;

const CONFIRM: &str = "/manage/console/queue/confirm";

/// One way to group the queue.
#[derive(Clone, Copy)]
pub(crate) struct GroupingTab {
    pub(crate) grouping: Grouping,
    /// Its name in URLs and in `ppswctl queue groups`.
    word: &'static str,
    title: &'static str,
}

const GROUPINGS: [GroupingTab; 3] = [
    GroupingTab { grouping: Grouping::Destination, word: "destination", title: "Destination" },
    GroupingTab { grouping: Grouping::Sender, word: "sender", title: "Sender" },
    GroupingTab { grouping: Grouping::Reason, word: "reason", title: "Reason" },
];

/// The name, the label and the hint of each text field of the filter.
const FIELDS: [(&str, &str, &str); 9] = [
    ("sender", "Sender", "An address, @domain or <>"),
    ("recipient", "Recipient", "An address or @domain"),
    ("domain", "Destination", "A domain, such as *.example.org"),
    ("final-domain", "Final destination", "A domain, without its aliases"),
    ("user", "User", "The login, or <> for none"),
    ("client", "Client", "An address, network or host"),
    ("cause", "Reason", "Such as spam, locked or 4.4.1"),
    ("age", "Age", "Older (2h) or younger (-5m)"),
    ("ids", "Ids", "With spaces between them"),
];

pub(crate) struct QueuePage<'a> {
    pub(crate) selection: Selection<'a>,
    pub(crate) warning: Option<String>,
    pub(crate) problems: Vec<Problem>,
    /// The groups of matching mail and one page of its messages, or `None` if the filter is
    /// invalid.
    pub(crate) found: Option<(QueueGroups, Vec<QueueItem>)>,
}

/// Returns the chosen grouping, which is by destination unless another is named.
pub(crate) fn chosen_tab(selection: Selection<'_>) -> GroupingTab {
    GROUPINGS.into_iter().find(|tab| tab.word == selection.get("by")).unwrap_or(GROUPINGS[0])
}

pub(crate) fn page(frame: &Frame, view: &QueuePage<'_>) -> Response {
    let body = html! {
        (success(describe_last_action(view.selection).as_deref()))
        @if let Some(text) = &view.warning { (warning(text)) }
        (filter_form(frame, view))
        @if let Some((found, items)) = &view.found {
            (missing_partitions_warning(found))
            (groups_section(frame, view.selection, found))
            @if found.messages > 0 { (messages_section(frame, view.selection, items)) }
            p.soft { "Mail that has left the queue is under " a href="/manage/helpdesk" { "Find mail" } "." }
        }
    };
    frame.page("Queue", body)
}

/// Describes the action that has led to this page.
fn describe_last_action(selection: Selection<'_>) -> Option<String> {
    let past_participle = Action::named(selection.get("verb"))?.verb.past();
    Some(match selection.get("done") {
        "running" => {
            format!(
                "The messages are being {past_participle}. Reload this page to see the progress."
            )
        }
        "0" => format!("No message was {past_participle}."),
        "1" => format!("1 message was {past_participle}."),
        count => format!("{} messages were {past_participle}.", count.parse::<u64>().ok()?),
    })
}

/// Returns the URL of this page with some parameters replaced. An empty value removes one.
fn link(selection: Selection<'_>, changes: &[(&str, &str)]) -> String {
    format!("{QUEUE}?{}", selection.query(changes))
}

/// Renders the form for the filter, which is folded away unless the filter is invalid.
fn filter_form(
    frame: &Frame,
    QueuePage { selection, problems, found, .. }: &QueuePage<'_>,
) -> Html {
    let conditions = selection.arguments();
    html! {
        details.filter open[found.is_none()] {
            summary {
                "Filter: "
                @if conditions.is_empty() { "none" }
                @for condition in &conditions { code { bdi { (condition) } } " " }
            }
            form method="get" action=(QUEUE) role="search" {
                input type="hidden" name="by" value=(chosen_tab(*selection).word);
                div.columns {
                    @for (name, label, hint) in FIELDS {
                        (Field { name, label, hint, problems }.address(selection.get(name)))
                    }
                    (state_field(selection.get("state"), problems))
                    (node_field(frame, selection.get("node"), problems))
                }
                div.row { button { "Apply" } a href=(QUEUE) { "Show all" } }
            }
        }
    }
}

fn state_field(chosen: &str, problems: &[Problem]) -> Html {
    // Each option consists of data that is not needed here, its value in the form, and its label.
    let states = [
        ((), "", "Any"),
        ((), "new", "New"),
        ((), "deferred", "Deferred"),
        ((), "held", "Held"),
        ((), "queued", "Not held"),
    ];
    Field { name: "state", label: "State", hint: "New mail has not been tried", problems }
        .choice(&states, chosen)
}

fn node_field(frame: &Frame, chosen: &str, problems: &[Problem]) -> Html {
    let names: Vec<_> =
        frame.members.iter().map(|it| (it.id.to_string(), frame.node(it.id))).collect();
    let mut nodes = vec![((), "", "Any")];
    nodes.extend(names.iter().map(|(id, name)| ((), id.as_str(), name.as_str())));
    Field { name: "node", label: "Node", hint: "The one that delivers it", problems }
        .choice(&nodes, chosen)
}

/// Returns the link that narrows the selection to one group, and groups that in another way.
fn group_link(frame: &Frame, selection: Selection<'_>, group: &QueueGroup) -> String {
    let chosen = chosen_tab(selection).word;
    let next_grouping = if chosen == "destination" { "reason" } else { "destination" };
    let field =
        if group.condition == "domain" { frame.destination_field() } else { group.condition };
    // `after` is the id after which the list begins, so clearing it leads to the first page.
    let mut changes = vec![(field, &*group.value), ("by", next_grouping), ("after", "")];
    // Authenticated mail with the same sender is in the group of its user.
    if group.condition == "sender" && frame.can_select_no_user {
        changes.push(("user", Pattern::NOBODY));
    }
    link(selection, &changes)
}

/// Renders the groups of the selected messages, and the buttons that act on all of them.
fn groups_section(frame: &Frame, selection: Selection<'_>, found: &QueueGroups) -> Html {
    let GroupingTab { word: chosen, title, .. } = chosen_tab(selection);
    html! {
        section {
            h2 { (found.total()) }
            @if found.messages > 0 {
                nav aria-label="Grouping" {
                    ul {
                        @for GroupingTab { word, .. } in GROUPINGS {
                            @let target = link(selection, &[("by", word)]);
                            @let current = if word == chosen { Some("true") } else { None };
                            li { a href=(target) aria-current=[current] { "By " (word) } }
                        }
                    }
                }
                (frame.groups(title, &found.groups, &|group| Some(group_link(frame, selection, group))))
                form method="get" action=(CONFIRM) {
                    (selection_fields(selection))
                    input type="hidden" name="all" value="yes";
                    (action_buttons("all"))
                }
            }
            (command_hint(&[vec![format!("queue groups --by {chosen}")], selection.arguments()].concat()))
        }
    }
}

/// Renders a button for each action. `scope` ends their labels, as in "Retry all".
fn action_buttons(scope: &str) -> Html {
    html! {
        div.row.actions {
            @for action in &ACTIONS {
                button.quiet.danger[action.is_final()] name="verb" value=(action.word) {
                    (action.label) " " (scope)
                }
            }
        }
    }
}

/// Renders one page of messages. `items` has one more than is shown if there is a further page.
fn messages_section(frame: &Frame, selection: Selection<'_>, items: &[QueueItem]) -> Html {
    html! {
        section #messages {
            h2 { "Messages, the oldest first" }
            @if items.is_empty() {
                p { "There are no newer messages." }
            } @else {
                form method="get" action=(CONFIRM) {
                    (selection_fields(selection))
                    table.messages {
                        (table_head(&["Message", "Recipients, and why they wait", "Next attempt", "Expires"]))
                        tbody { @for item in items.iter().take(PAGE_SIZE) { (message_row(frame, item)) } }
                    }
                    (action_buttons("selected"))
                }
            }
            p.row.pages {
                @if !selection.get("after").is_empty() {
                    a href={ (link(selection, &[("after", "")])) "#messages" } { "Oldest messages" }
                }
                @if items.len() > PAGE_SIZE {
                    @let next_page = link(selection, &[("after", &items[PAGE_SIZE - 1].id)]);
                    a href={ (next_page) "#messages" } { "Newer messages" }
                }
            }
            (command_hint(&[vec!["queue list".to_owned()], selection.arguments()].concat()))
        }
    }
}

fn message_row(frame: &Frame, item: &QueueItem) -> Html {
    let user = item.origin.as_ref().map_or("", |origin| &origin.authenticated);
    let is_held = !item.reason.is_empty();
    html! {
        tr {
            td {
                label { input type="checkbox" name="id" value=(item.id); code { (item.id) } }
                div { (address(&shown(if item.sender.is_empty() { "<>" } else { &item.sender }))) }
                span.soft { @if !user.is_empty() { "user " bdi { (user) } " · " } (format_size(item.size)) }
                span.soft { (time(item.received_ms)) }
            }
            td {
                @for recipient in &item.recipients {
                    @for member in members_of(recipient) {
                        div {
                            "to " (address(&shown(&member.address)))
                            @if member.address != recipient.address && !other_members(recipient).is_empty() {
                                " through " (address(&shown(&recipient.address)))
                            }
                        }
                        @if member.held {
                            span.soft { "held by an operator" }
                        } @else if !is_held {
                            span.soft {
                                @if member.last_error.is_empty() { "waiting for the first attempt" }
                                @else { bdi { (member.last_error) } }
                            }
                        }
                    }
                }
                @if item.omitted_recipients > 0 { div { "and " (counted(item.omitted_recipients, "other")) } }
                @if is_held { span.soft { "Held: " bdi { (item.reason) } } }
            }
            td data-label="Next attempt" {
                @if is_held { "after its release" }
                @else if item.next_retry_ms > frame.now_ms { (time(item.next_retry_ms)) }
                @else { (scheduler_state(item).unwrap_or("due now")) }
            }
            td data-label="Expires" { @if item.given_up_ms == 0 { "not set" } @else { (time(item.given_up_ms)) } }
        }
    }
}
