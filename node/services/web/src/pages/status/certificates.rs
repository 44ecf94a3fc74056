//! Certificates on the status page. The page has no login, so it does not name the operators who
//! have credentials.

use maud::{Html, html};
use ppsw_base::UnixMs;
use ppsw_control::{ClusterView, expiry, flow::certificate_warnings};

use super::words;

/// Maximum number of certificates on the status page. `ppswctl status` shows all that need
/// attention.
const PAGE_CERTIFICATES_MAX: usize = 10;

/// Renders the warnings about certificates or, if there are none, the next certificate to expire.
pub(super) fn markup(view: &ClusterView) -> Html {
    let warnings = certificate_warnings(&view.status, view.taken);
    let expiring = expiry::public_certificates(&view.status)
        .map(|(_, info)| info)
        .filter(|info| info.expires_ms > 0);
    html! {
        @if !warnings.is_empty() {
            ul.plain { @for text in warnings.iter().take(PAGE_CERTIFICATES_MAX) { li { (words::sanitized(text)) } } }
            (words::omitted_rows_note(warnings.len(), PAGE_CERTIFICATES_MAX))
        } @else if let Some(first) = expiring.min_by_key(|info| info.expires_ms) {
            p {
                "Next to expire: " (words::sanitized(&expiry::subject(&first))) ", in "
                (words::count(UnixMs(first.expires_ms).since(view.taken).as_secs() / (24 * 3600)))
                " days."
            }
        } @else { p.soft { "Unknown." } }
    }
}
