//! Certificates on the status page. The page has no login, so it does not name the operators who have credentials.

use std::collections::{BTreeMap, BTreeSet};

use maud::{Markup, html};
use ppsw_base::UnixMs;
use ppsw_control::{ClusterView, expiry};
use ppsw_proto::control::CertificateInfo;

use super::words;

/// Maximum number of certificates on the status page. `ppswctl status` shows all that need attention.
const PAGE_CERTIFICATES_MAX: usize = 10;

/// Returns the present and coming problems of certificates, the most urgent first.
pub(super) fn warnings(view: &ClusterView) -> Vec<String> {
    let mut found = BTreeMap::<(u64, String), BTreeSet<u64>>::new();
    for (node, info) in all(view) {
        let Some(text) = expiry::warning(&info, view.taken) else { continue };
        let urgency = if info.problem.is_empty() { info.expires_ms } else { 0 };
        found.entry((urgency, words::name(&text))).or_default().extend(node);
    }
    let line = |((_, text), nodes): (_, BTreeSet<u64>)| {
        let list = nodes.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
        match nodes.len() {
            0 => text,
            1 => format!("{text} (node {list})"),
            _ => format!("{text} (nodes {list})"),
        }
    };
    found.into_iter().map(line).collect()
}

pub(super) fn markup(view: &ClusterView) -> Markup {
    let warnings = warnings(view);
    let expiring = all(view).map(|(_, info)| info).filter(|info| info.expires_ms > 0);
    html! {
        @if !warnings.is_empty() {
            ul.plain { @for text in warnings.iter().take(PAGE_CERTIFICATES_MAX) { li { (text) } } }
            (words::more(warnings.len(), PAGE_CERTIFICATES_MAX))
        } @else if let Some(first) = expiring.min_by_key(|info| info.expires_ms) {
            p {
                "Next to expire: " (words::name(&expiry::subject(&first))) ", in "
                (words::count(UnixMs(first.expires_ms).since(view.taken).as_secs() / (24 * 3600)))
                " days."
            }
        } @else { p.soft { "Unknown." } }
    }
}

/// All certificates, those of a single node with its number. The name of a node's own certificate says enough.
fn all(view: &ClusterView) -> impl Iterator<Item = (Option<u64>, CertificateInfo)> + '_ {
    let reports = view.status.nodes.iter().filter_map(|node| node.report.as_ref());
    let of_nodes = reports.flat_map(|report| {
        let one = |info: &CertificateInfo| {
            (Some(report.node).filter(|_| info.kind != "node"), info.clone())
        };
        report.certificates.iter().map(one)
    });
    let shared = view.status.certificates.iter().map(|info| {
        let name = if info.kind == "credential" { "of an operator" } else { info.name.as_str() };
        (None, CertificateInfo { name: name.to_owned(), ..info.clone() })
    });
    of_nodes.chain(shared)
}
