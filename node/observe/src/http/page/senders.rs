//! The busiest senders on the status page. The page has no login, so it shows no whole mail addresses:
//! of users the name, of envelope senders the domain. `ppswctl top` shows all of them.

use std::collections::BTreeMap;

use maud::{Markup, html};
use ppsw_control::ClusterView;
use ppsw_mail::AddrSpec;
use ppsw_proto::control::BusySender;

use super::words;

/// Maximum number of senders of each kind on the status page.
const PAGE_SENDERS_MAX: usize = 5;

pub(super) fn table(view: &ClusterView) -> Markup {
    let busy = view.status.busy.clone().unwrap_or_default();
    let user = |name: &str| AddrSpec::new(name).local().to_owned();
    let domain = |name: &str| AddrSpec::new(name).parts_or(name).1.to_owned();
    let rows: Vec<(&str, String, u64)> = sums("user", &busy.users, user)
        .into_iter()
        .chain(sums("sender's domain", &busy.senders, domain))
        .chain(sums("client", &busy.clients, str::to_owned))
        .collect();
    html! {
        @if rows.is_empty() { p.soft { "No mail in the last hour." } } @else {
            table {
                thead { tr { th { "by" } th { "name" } th.n { "recipients" } } }
                tbody {
                    @for (kind, name, recipients) in &rows {
                        tr {
                            td { (kind) }
                            td { bdi { (words::name(name)) } }
                            td.n { (words::count(*recipients)) }
                        }
                    }
                }
            }
            p.note { "Recipients in the last hour. For full names, run " code { "ppswctl top" } }
        }
    }
}

/// Adds up the senders that are shown by the same name.
fn sums<'a>(
    kind: &'a str,
    senders: &[BusySender],
    shown: impl Fn(&str) -> String,
) -> Vec<(&'a str, String, u64)> {
    let mut sums = BTreeMap::<String, u64>::new();
    for sender in senders {
        *sums.entry(shown(&sender.name)).or_default() += sender.recipients;
    }
    let mut rows: Vec<_> =
        sums.into_iter().map(|(name, recipients)| (kind, name, recipients)).collect();
    rows.sort_by_key(|(_, _, recipients)| std::cmp::Reverse(*recipients));
    rows.truncate(PAGE_SENDERS_MAX);
    rows
}
