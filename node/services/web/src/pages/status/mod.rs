//! The status page: the whole cluster as this node sees it. It uses no scripts and no external
//! resources, and its `Content-Security-Policy` forbids them. It shows no mail addresses.
//!
//! The console shows the same verdict and the same table of nodes.

mod certificates;
mod charts;
pub(crate) mod nodes;
mod queue;
mod senders;
pub(crate) mod verdict;
mod words;

use std::{sync::LazyLock, time::Duration};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use maud::{DOCTYPE, Html, html};
use ppsw_control::{ClusterView, report::Flow};
use sha2::{Digest, Sha256};

/// How often browsers reload the status page. All of them get the same cached view.
pub const PAGE_REFRESH: Duration = Duration::from_secs(10);

/// The query with which the page does not reload. Readers must be able to stop that (WCAG 2.2.1).
pub const NO_REFRESH_QUERY: &str = "refresh=off";

const STYLE: &str = include_str!("page.css");

/// `Content-Security-Policy` of the page. Allows only its own style sheet, by hash.
pub static POLICY: LazyLock<String> = LazyLock::new(|| {
    let hash = BASE64_STANDARD.encode(Sha256::digest(STYLE));
    format!(
        "default-src 'none'; style-src 'sha256-{hash}'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    )
});

/// Renders the page. `not_ready_reasons` is the current answer of `/readyz`, whereas `view` may be
/// a few seconds old. `refreshes` says whether the browser is told to reload the page.
pub fn render(not_ready_reasons: &[String], view: &ClusterView, refreshes: bool) -> String {
    let flow = view.status.flow.clone().map(Flow::from);
    let cluster = words::sanitized(&view.status.cluster);
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="robots" content="noindex";
                title { (flow.as_ref().map_or("unknown", |flow| flow.level)) " · " (cluster) " · ppswitch" }
                style { (Html::from_already_escaped_const(STYLE)) }
            }
            body {
                header {
                    h1 { "ppswitch cluster " bdi { (cluster) } }
                    p.note { "Reported by " (reporting_node_name(view)) " at " (words::utc_time(view.taken.0)) }
                    p.note {
                        @if refreshes {
                            "This page refreshes every " (PAGE_REFRESH.as_secs()) " s. " a href={ "?" (NO_REFRESH_QUERY) } { "Stop refreshing" }
                        } @else {
                            a href="?" { "Refresh every " (PAGE_REFRESH.as_secs()) " s" }
                        }
                    }
                }
                main {
                    @if let Some(flow) = &flow { (verdict::verdict(flow, "runbook")) }
                    h2 { "Queue" } (queue::tiles(view))
                    section #traffic { h2 { "Traffic" } (charts::markup(&view.traffic, view.taken.0)) }
                    section #destinations { h2 { "Queue by destination" } (queue::destinations(view)) }
                    (queue::slowed(view))
                    section #nodes { h2 { "Nodes" } (nodes::table(view)) }
                    div.pair {
                        section #ages { h2 { "Queue by age" } (queue::ages(view)) }
                        section #senders { h2 { "Busiest senders" } (senders::table(view)) }
                    }
                    section #groups { h2 { "Groups" } (nodes::groups(view)) }
                    div.pair {
                        section #rules { h2 { "Operator rules" } (queue::rules(view)) }
                        section #certificates { h2 { "Certificates" } (certificates::markup(view)) }
                    }
                }
                (footer(not_ready_reasons, view))
            }
        }
    };
    page.into_string()
}

/// Names the node that was asked for the status, by its number and its name if it has one.
fn reporting_node_name(view: &ClusterView) -> String {
    let node = view.status.asked;
    let members = view.status.nodes.iter().filter_map(|node| node.member.as_ref());
    match members.into_iter().find(|member| member.id == node) {
        Some(member) if !member.known_as().is_empty() => {
            format!("node {node} ({})", words::sanitized(member.known_as()))
        }
        _ => format!("node {node}"),
    }
}

fn footer(not_ready_reasons: &[String], view: &ClusterView) -> Html {
    html! {
        footer {
            p {
                @if not_ready_reasons.is_empty() {
                    "Node " (view.status.asked) " accepts new connections."
                } @else {
                    "Node " (view.status.asked) " accepts no new connections: "
                    (words::sanitized(&not_ready_reasons.join("; "))) "."
                }
            }
            p {
                "For this node only: " a href="/readyz" { "readiness" } ", " a href="/metrics" { "metrics" }
                "."
            }
        }
    }
}

#[cfg(test)]
mod tests;
