//! The parts that several pages of the console have.

use axum::response::Response;
use maud::{Html, html};
use ppsw_base::NodeId;
use ppsw_control::{
    listing::span,
    report::{QueueGroup, QueueGroups},
};
use ppsw_proto::control::Member;

use crate::{
    pages::{Visitor, address, page, tabs},
    selection::Selection,
};

pub(crate) const PATH: &str = "/manage/console";
pub(crate) const QUEUE: &str = "/manage/console/queue";
pub(crate) const DESTINATIONS: &str = "/manage/console/destinations";

/// How many groups are shown before the operator asks for more.
const GROUPS_UNFOLDED: usize = 8;

/// The facts that every page of the console needs.
pub(crate) struct Frame {
    pub(crate) visitor: Visitor,
    pub(crate) members: Vec<Member>,
    pub(crate) now_ms: u64,
    /// All nodes support the user filter `<>`, which selects mail that was sent without a login.
    pub(crate) can_select_no_user: bool,
    /// All nodes support the filter `final-domain`.
    pub(crate) can_select_final_domain: bool,
}

impl Frame {
    /// Returns the field of the filter that selects the mail which a destination's group counts.
    /// With `domain`, one of our own would also select the mail that its aliases forward.
    pub(super) const fn destination_field(&self) -> &'static str {
        if self.can_select_final_domain { "final-domain" } else { "domain" }
    }

    /// Puts the console's tabs above some content.
    pub(super) fn page(&self, current_tab: &str, content: Html) -> Response {
        let links = [
            ("Overview", ""),
            ("Queue", "/queue"),
            ("Destinations", "/destinations"),
            ("Traffic", "/traffic"),
            ("Applications", "/applications"),
        ];
        page(
            current_tab,
            Some(&self.visitor),
            html! { (tabs("Console", PATH, &links, current_tab)) div.console { (content) } },
        )
    }

    /// Returns the label of a node, with its name if it is a member of the cluster.
    pub(super) fn node(&self, node: NodeId) -> String {
        match self.members.iter().find(|member| member.id == node) {
            Some(member) => format!("{} (node {node})", member.known_as()),
            None => format!("node {node}"),
        }
    }

    /// Renders a table of message groups, with all but the first few folded away. `link` returns
    /// the URL to which the name of a group links, if any.
    pub(super) fn groups(
        &self,
        title: &str,
        all: &[QueueGroup],
        link: &dyn Fn(&QueueGroup) -> Option<String>,
    ) -> Html {
        let (first, rest) = all.split_at(all.len().min(GROUPS_UNFOLDED));
        html! {
            @if !first.is_empty() { (self.group_table(title, first, link)) }
            @if !rest.is_empty() {
                details {
                    summary { "The next " (rest.len()) }
                    (self.group_table(title, rest, link))
                }
            }
        }
    }

    fn group_table(
        &self,
        title: &str,
        groups: &[QueueGroup],
        link: &dyn Fn(&QueueGroup) -> Option<String>,
    ) -> Html {
        html! {
            table.groups {
                (table_head(&[title, "Messages", "Oldest", "Why the oldest waits"]))
                tbody {
                    @for group in groups {
                        tr {
                            th scope="row" {
                                @if group.condition == "user" { span.soft { "user " } }
                                // A star is a wildcard in a filter, so such a name gets no link.
                                @let is_exact = !group.value.is_empty() && !group.value.contains('*');
                                @match link(group).filter(|_| is_exact) {
                                    Some(target) => { a href=(target) { (address(&group.value)) } }
                                    None => { (address(&group.value)) }
                                }
                            }
                            td.brief data-label="Messages" { (group.messages) }
                            @let age_ms = self.now_ms.saturating_sub(group.oldest.0);
                            td.brief data-label="Oldest" { (span(age_ms)) }
                            td.soft { bdi { (group.why) } }
                        }
                    }
                }
            }
        }
    }
}

/// Renders the head of a table.
pub(super) fn table_head(columns: &[&str]) -> Html {
    html! { thead { tr { @for column in columns { th scope="col" { (column) } } } } }
}

/// Shows the command that does the same as a part of the page.
pub(super) fn command_hint(words: &[impl AsRef<str>]) -> Html {
    html! { p.command { code { "ppswctl" @for word in words { " " bdi { (word.as_ref()) } } } } }
}

pub(super) fn warning(text: &str) -> Html {
    html! { div.notice.warn role="alert" { p { (text) } } }
}

/// Warns if a part of the queue was not searched.
pub(super) fn missing_partitions_warning(found: &QueueGroups) -> Html {
    html! {
        @if !found.missing_partitions.is_empty() {
            div.notice.warn {
                p { "A part of the queue has no leader, so its messages are missing here. The " a href=(PATH) { "overview" } " says why." }
            }
        }
    }
}

/// Renders the selection as hidden fields, so that a form leads back to the same list of messages.
pub(super) fn selection_fields(selection: Selection<'_>) -> Html {
    html! { @for (name, value) in selection.place() { input type="hidden" name=(name) value=(value); } }
}
