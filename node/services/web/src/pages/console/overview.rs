//! Renders the console's first page: the health banner, the nodes, and busy or locked users.

use axum::response::Response;
use maud::{Html, html};
use ppsw_base::units::counted;
use ppsw_control::ClusterView;
use ppsw_proto::control::{NamedCount, UserLock};

use super::frame::{Frame, PATH, QUEUE, command_hint, table_head};
use crate::pages::{
    address, query,
    status::{nodes, verdict::verdict},
    success_if, time,
};

/// Renders the overview. `has_unlocked` means that the operator has just unlocked a user.
pub(crate) fn page(
    frame: &Frame,
    view: &ClusterView,
    busiest_users: &[NamedCount],
    locks: &[UserLock],
    has_unlocked: bool,
) -> Response {
    let status = &view.status;
    let messages: u64 = status.partitions.iter().map(|partition| partition.messages).sum();
    let body = html! {
        @if let Some(flow) = status.flow.clone() { (verdict(&flow.into(), "/manage/runbook")) }
        (success_if(has_unlocked, "The user is no longer locked."))
        section {
            h2 { "The queue has " (counted(messages, "message")) }
            p.row {
                @for by in ["destination", "sender", "reason"] { a.button href={ (QUEUE) "?by=" (by) } { "By " (by) } }
                a.button href="/manage/helpdesk" { "Find mail" }
            }
        }
        section { h2 { "Nodes" } (nodes::table(view)) (command_hint(&["status"])) }
        @if !busiest_users.is_empty() {
            section {
                h2 { "Busiest users in this hour and the last" }
                table {
                    (table_head(&["User", "Recipients"]))
                    tbody {
                        @for user in busiest_users {
                            tr {
                                th scope="row" { (user_queue_link(&user.name)) }
                                td data-label="Recipients" { (user.count) }
                            }
                        }
                    }
                }
            }
        }
        @if !locks.is_empty() {
            section {
                h2 { "Locked users" }
                (locks_table(frame, locks))
                (command_hint(&["user list"]))
                (command_hint(&["user unlock USER"]))
            }
        }
    };
    frame.page("Overview", body)
}

/// Renders a user's name as a link to their queued mail.
fn user_queue_link(user: &str) -> Html {
    html! { a href={ (QUEUE) "?" (query(&[("user", user)])) } { (address(user)) } }
}

fn locks_table(frame: &Frame, locks: &[UserLock]) -> Html {
    html! {
        p.soft { "Unlocking a user also lets their waiting mail go out." }
        table {
            (table_head(&["User", "Reason", "Action"]))
            tbody {
                @for lock in locks {
                    tr {
                        th scope="row" { (user_queue_link(&lock.user)) }
                        td {
                            bdi { (lock.reason) }
                            span.soft { bdi { (lock.by) } ", " (time(lock.since_ms)) }
                        }
                        td {
                            form method="post" action={ (PATH) "/unlock" } {
                                (frame.visitor.key_field())
                                input type="hidden" name="user" value=(lock.user);
                                input type="hidden" name="since" value=(lock.since_ms);
                                button.quiet aria-label={ "Unlock " (lock.user) } { "Unlock" }
                            }
                        }
                    }
                }
            }
        }
    }
}
