//! The state of a domain's DNS records, and what other servers report about it.

use axum::response::Response;
use maud::{Html, html};
use ppsw_base::units::counted;
use ppsw_proto::control::{DnsFinding, ReportedSource, dns_finding::State};

use super::{Visitor, heading, page};
use crate::rights::ManagedObject;

/// Renders the results of the DNS checks, and the DMARC and TLS reports of other providers.
/// `findings` is `None` if the node could not check the records.
pub(crate) fn dns(
    visitor: &Visitor,
    object: &ManagedObject,
    findings: Option<&[DnsFinding]>,
    reported: &[ReportedSource],
) -> Response {
    let error_count =
        findings.map(|all| all.iter().filter(|it| it.state() == State::Error).count());
    let body = html! {
        (heading(object, &object.name, "DNS"))
        @match error_count {
            None => { div.notice.warn { p { "The records cannot be checked now. Try again in a minute." } } }
            Some(0) => { div.notice.good { p { "The DNS records of this domain have no errors." } } }
            Some(error_count) => {
                div.notice.bad {
                    p {
                        "The check found " (counted(error_count, "error")) ". Other servers may refuse mail "
                        "until that is repaired. Give this page to whoever looks after the DNS of the domain."
                    }
                }
            }
        }
        @if let Some(findings) = findings {
            table {
                caption { "DNS records" }
                thead { tr { th scope="col" { "Check" } th scope="col" { "State" } th scope="col" { "Details" } } }
                tbody {
                    @for finding in findings {
                        tr {
                            th scope="row" { (finding.check.to_uppercase()) }
                            td data-label="State" {
                                @match finding.state() {
                                    State::Ok => { "Good" }
                                    State::Warning => { "Warning" }
                                    State::Error => { strong { "Error" } }
                                }
                            }
                            td data-label="Details" {
                                bdi { (finding.message) }
                                @for line in finding.fix.lines() { p { "Publish " code { (line) } } }
                            }
                        }
                    }
                }
            }
        }
        section {
            h2 { "Who sends in your name" }
            p {
                "Other providers report on the mail that claims to come from this domain. Mail that fails is either "
                "forged, or comes from a service that your SPF and DKIM records do not cover yet."
            }
            (reports_table(reported, "dmarc", "Sending address"))
        }
        section {
            h2 { "Encryption of incoming mail" }
            (reports_table(reported, "tls", "Provider"))
        }
    };
    page(&object.name, Some(visitor), body)
}

/// Renders the reports of one kind, `dmarc` or `tls`. `title` heads the column of their sources.
fn reports_table(reported: &[ReportedSource], kind: &str, title: &str) -> Html {
    let sources = Vec::from_iter(reported.iter().filter(|it| it.kind == kind));
    html! {
        @if sources.is_empty() {
            p.soft { "No reports have arrived in the last 30 days." }
        } @else {
            table {
                caption { "The last 30 days, beginning with the most failures" }
                thead { tr {
                    @for name in [title, "Passed", "Failed", "Problems", "Reported by"] { th scope="col" { (name) } }
                } }
                tbody {
                    @for report in sources {
                        tr {
                            th scope="row" { (report.source) }
                            td data-label="Passed" { (report.passed) }
                            td data-label="Failed" { (report.failed) }
                            td data-label="Problems" { (report.problems.join(", ")) }
                            td data-label="Reported by" { (report.reporters.join(", ")) }
                        }
                    }
                }
            }
        }
    }
}
