//! Renders the console's page about destinations, which are the domains and hosts that get mail.
//!
//! Its sections show the waiting mail, the destinations that limits slow down, what the nodes
//! remember about failing servers, and the suspensions that operators have ordered. Throughout,
//! `name` is the destination that was searched for, and is empty if all are shown.

use std::collections::{BTreeMap, BTreeSet};

use axum::response::Response;
use maud::{Html, html};
use ppsw_base::NodeId;
use ppsw_control::{
    listing::span,
    report::{Destinations, QueueGroup, QueueGroups, Remembered},
    slowed::Slowed,
    state::node_names,
};
use ppsw_proto::control::{QueueItem, StandingRule};

use super::frame::{
    DESTINATIONS, Frame, QUEUE, command_hint, missing_partitions_warning, table_head, warning,
};
use crate::{
    entry::Problem,
    form::Form,
    pages::{address, fields::Field, paging, query, success, time},
    selection::shell_word,
};

/// The durations of a suspension: in minutes, as `ppswctl` takes them, and in words.
pub(crate) const DURATIONS: [(u64, &str, &str); 4] =
    [(60, "1h", "1 hour"), (240, "4h", "4 hours"), (1_440, "1d", "1 day"), (4_320, "3d", "3 days")];

const ROWS_MAX: usize = 50;

pub(crate) struct DestinationsPage<'a> {
    /// The query, or a form that has `problems`.
    pub(crate) form: &'a Form,
    pub(crate) problems: &'a [Problem],
    /// The groups of waiting mail, and a sample of its messages. It is `None` if the search text is
    /// neither empty nor a domain.
    pub(crate) queue: Option<(QueueGroups, Vec<QueueItem>)>,
    pub(crate) slowed: Vec<Slowed>,
    /// The nodes' records of servers that are down or throttle them.
    pub(crate) known: Destinations,
    pub(crate) suspensions: Vec<StandingRule>,
}

pub(crate) fn page(frame: &Frame, view: &DestinationsPage<'_>) -> Response {
    let name = view.form.get("q").trim();
    let done = match view.form.get("done") {
        "suspended" => Some("Deliveries are suspended. The mail waits in the queue."),
        "resumed" => Some("The suspension has ended."),
        _ => None,
    };
    let body = html! {
        (success(done))
        (paging::search(DESTINATIONS, name, "Domain or host"))
        @if let Some((found, items)) = &view.queue {
            (missing_partitions_warning(found))
            section {
                @if name.is_empty() { (waiting_by_destination(frame, found)) }
                @else { (waiting_by_reason(frame, name, found, items)) }
            }
        }
        @if !view.slowed.is_empty() {
            section {
                h2 { "All slowed destinations" }
                (slowed_table(&view.slowed))
                (command_hint(&["queue summary"]))
            }
        }
        section { h2 { "What the nodes have learned" } (findings_table(frame, name, &view.known)) }
        section {
            h2 { "Suspensions" }
            (suspensions_table(frame, name, &view.suspensions))
            (suspension_form(frame, name, view))
        }
    };
    frame.page("Destinations", body)
}

fn destination_link(name: &str) -> String {
    format!("{DESTINATIONS}?{}", query(&[("q", name)]))
}

fn waiting_by_destination(frame: &Frame, found: &QueueGroups) -> Html {
    html! {
        h2 { "Waiting for delivery: " (found.total()) }
        (frame.groups("Destination", &found.groups, &|group| Some(destination_link(&group.value))))
        p.soft { "Held mail is not counted here." }
        (command_hint(&["queue groups --by destination --state queued"]))
    }
}

/// Returns the link to the queued mail that waits for a domain for the reason of this group.
fn queue_link(frame: &Frame, domain: &str, group: &QueueGroup) -> String {
    let query =
        query(&[(frame.destination_field(), domain), ("cause", &group.value), ("by", "sender")]);
    format!("{QUEUE}?{query}")
}

/// Renders why the mail for one destination waits, with a recent error from each node.
fn waiting_by_reason(frame: &Frame, name: &str, found: &QueueGroups, items: &[QueueItem]) -> Html {
    let error_by_node = error_by_node(items);
    html! {
        h2 { (address(name)) ": " (found.total()) }
        (frame.groups("Reason", &found.groups, &|group| Some(queue_link(frame, name, group))))
        @if !error_by_node.is_empty() {
            table.answers {
                (table_head(&["Node", "The last error of one of its messages"]))
                tbody {
                    @for (node, error) in error_by_node {
                        tr { th scope="row" { (frame.node(node)) } td { bdi { (error) } } }
                    }
                }
            }
        }
        (command_hint(&[format!("queue groups --by reason --{}", frame.destination_field()), shell_word(name)]))
    }
}

/// Returns one error for each node that has tried to deliver any of the `items`.
fn error_by_node(items: &[QueueItem]) -> BTreeMap<NodeId, &str> {
    let mut errors = BTreeMap::new();
    for item in items {
        let deferred = item
            .recipients
            .iter()
            .flat_map(ppsw_control::listing::members_of)
            .find(|it| it.attempts > 0);
        if let Some(recipient) = deferred {
            errors.insert(item.node, recipient.last_error.as_str());
        }
    }
    errors
}

fn slowed_table(all: &[Slowed]) -> Html {
    html! {
        table {
            (table_head(&["Destination", "Slowed to", "Waiting", "Reason"]))
            tbody {
                @for slowed in all.iter().take(ROWS_MAX) {
                    tr {
                        th scope="row" { (address(&slowed.0.name)) }
                        td data-label="Slowed to" { (slowed.limits()) }
                        td data-label="Waiting" {
                            (slowed.0.waiting)
                            @if let Some(left) = slowed.empty_in().filter(|left| !left.is_zero()) {
                                span.soft { "for about " (span(left.as_secs().saturating_mul(1_000))) }
                            }
                        }
                        td data-label="Reason" { bdi { (slowed.reason()) } }
                    }
                }
            }
        }
    }
}

/// One reply of a server, with the nodes that remember it and the destinations that it concerns.
struct Finding<'a> {
    /// The first record with this reply, which represents the others in the table.
    first: &'a Remembered,
    nodes: BTreeSet<NodeId>,
    subjects: BTreeSet<&'a str>,
}

/// Groups what the nodes remember by its kind and reason, in the order of first appearance.
fn findings(known: &Destinations) -> Vec<Finding<'_>> {
    let mut groups: Vec<Finding<'_>> = Vec::new();
    let mut group_indexes = BTreeMap::new();
    for entry in &known.remembered {
        let index = *group_indexes.entry((&entry.kind, &entry.reason)).or_insert(groups.len());
        if index == groups.len() {
            groups.push(Finding {
                first: entry,
                nodes: BTreeSet::new(),
                subjects: BTreeSet::new(),
            });
        }
        groups[index].nodes.insert(entry.node);
        groups[index].subjects.insert(&entry.subject);
    }
    groups
}

/// Renders what the nodes have learned about servers that are down or throttle them.
fn findings_table(frame: &Frame, name: &str, known: &Destinations) -> Html {
    let findings = findings(known);
    let omitted = known.omitted + findings.len().saturating_sub(ROWS_MAX) as u64;
    html! {
        @for node in &known.silent { (warning(&format!("{} has not answered.", frame.node(*node)))) }
        @if !known.remembered.is_empty() {
            table.answers {
                (table_head(&["Destination", "Nodes", "Answer"]))
                tbody {
                    @for Finding { first, nodes, subjects } in findings.iter().take(ROWS_MAX) {
                        tr {
                            th scope="row" {
                                bdi { (first.subject) }
                                @if subjects.len() > 1 { span.soft { "and " (subjects.len() - 1) " more" } }
                                span.soft { (first.kind) ", " (first.validity()) }
                            }
                            td { (node_names(&Vec::from_iter(nodes.iter().copied()))) }
                            td { bdi { (first.reason) } }
                        }
                    }
                }
            }
        } @else if name.is_empty() {
            p { "No server is known to be down or to throttle us." }
        } @else {
            p { "Nothing is known under this name. Trouble with a whole server is listed under its host name." }
        }
        @if omitted > 0 { p.soft { "Another " (omitted) " are not shown. Search for a name." } }
        @if name.is_empty() { (command_hint(&["destination show"])) } @else { (command_hint(&["destination show", &shell_word(name)])) }
    }
}

/// Lists the suspensions in force, each with a button that ends it.
fn suspensions_table(frame: &Frame, name: &str, rules: &[StandingRule]) -> Html {
    html! {
        @if !rules.is_empty() {
            table {
                (table_head(&["Destination", "Until", "Reason", "Action"]))
                tbody {
                    @for rule in rules {
                        tr {
                            th scope="row" { (address(&rule.destination)) }
                            td data-label="Until" { (time(rule.until_ms)) }
                            td { bdi { (rule.reason) } span.soft { bdi { (rule.by) } } }
                            td {
                                form method="post" action=(DESTINATIONS) {
                                    (frame.visitor.key_field())
                                    input type="hidden" name="q" value=(name);
                                    input type="hidden" name="resume" value=(rule.id);
                                    button.quiet aria-label={ "Resume " (rule.destination) } { "Resume" }
                                }
                            }
                        }
                    }
                }
            }
            (command_hint(&["resume DESTINATION"]))
        }
    }
}

/// Renders the form that suspends a destination.
fn suspension_form(
    frame: &Frame,
    name: &str,
    DestinationsPage { form, problems, .. }: &DestinationsPage<'_>,
) -> Html {
    let destination = if form.has("destination") { form.get("destination") } else { name };
    let shell_argument =
        shell_word(if destination.is_empty() { "DESTINATION" } else { destination });
    html! {
        form method="post" action=(DESTINATIONS) {
            (frame.visitor.key_field())
            input type="hidden" name="q" value=(name);
            div.columns {
                (Field { name: "destination", label: "Destination", hint: "A domain or a host", problems }.address(destination))
                (Field { name: "for", label: "Duration", hint: "Its mail waits for this long", problems }.choice(&DURATIONS, form.get("for")))
                (Field { name: "reason", label: "Reason", hint: "It is logged with your name", problems }.input("text", form.get("reason")))
            }
            button { "Suspend" }
        }
        (command_hint(&["suspend", &shell_argument, "--for 1h --reason REASON"]))
    }
}

#[cfg(test)]
mod tests {
    use ppsw_interface::DestinationAction;
    use ppsw_proto::control as pb;

    use super::*;

    #[test]
    fn one_answer_is_one_row_for_all_nodes_and_recipients() {
        let mut reply = pb::DestinationReply::default();
        for (node, subject, reason) in
            [(1, "a@x", "452"), (2, "a@x", "452"), (2, "b@x", "452"), (3, "a@x", "421")]
        {
            let (subject, reason) = (subject.to_owned(), reason.to_owned());
            reply.remembered.push(pb::Remembered { node, subject, reason, ..<_>::default() });
        }
        let known = Destinations::new(reply, DestinationAction::Show);
        let rows = findings(&known);
        let rows = rows.iter().map(|it| (&*it.first.reason, it.nodes.len(), it.subjects.len()));
        assert_eq!(Vec::from_iter(rows), [("452", 2, 2), ("421", 1, 1)]);
    }
}
