//! The busiest senders on the status page. The page has no login, so it shows only the local part
//! of a user, and only the domain of an envelope sender. `ppswctl top` shows whole addresses.

use std::collections::BTreeMap;

use maud::{Html, html};
use ppsw_control::ClusterView;
use ppsw_mail::AddrSpec;
use ppsw_proto::control::BusySender;

use super::words;

/// Maximum number of senders of each kind on the status page.
const PAGE_SENDERS_MAX: usize = 5;

struct Row {
    /// The kind of sender that the name stands for: a user, a domain or a client.
    kind: &'static str,
    name: String,
    recipients: u64,
}

pub(super) fn table(view: &ClusterView) -> Html {
    let busy = view.status.busy.clone().unwrap_or_default();
    let mut rows = busiest_rows("user", &busy.users, local_part);
    rows.extend(busiest_rows("sender's domain", &busy.senders, domain));
    rows.extend(busiest_rows("client", &busy.clients, str::to_owned));

    html! {
        @if rows.is_empty() { p.soft { "No mail in the last hour." } } @else {
            table {
                thead { tr { th { "by" } th { "name" } th.n { "recipients" } } }
                tbody {
                    @for Row { kind, name, recipients } in &rows {
                        tr {
                            td { (kind) }
                            td { bdi { (words::sanitized(name)) } }
                            td.n { (words::count(*recipients)) }
                        }
                    }
                }
            }
            p.note { "Recipients in the last hour. For full names, run " code { "ppswctl top" } }
        }
    }
}

fn local_part(address: &str) -> String {
    AddrSpec::new(address).local().to_owned()
}

fn domain(address: &str) -> String {
    let (_, domain) = AddrSpec::new(address).parts_or(address);
    domain.to_owned()
}

/// Adds up the senders that are shown by the same name, and returns the busiest.
fn busiest_rows(
    kind: &'static str,
    senders: &[BusySender],
    display_name: fn(&str) -> String,
) -> Vec<Row> {
    let mut recipients_by_name = BTreeMap::<String, u64>::new();
    for sender in senders {
        *recipients_by_name.entry(display_name(&sender.name)).or_default() += sender.recipients;
    }
    let mut rows: Vec<_> = recipients_by_name
        .into_iter()
        .map(|(name, recipients)| Row { kind, name, recipients })
        .collect();
    rows.sort_by_key(|row| std::cmp::Reverse(row.recipients));
    rows.truncate(PAGE_SENDERS_MAX);
    rows
}
