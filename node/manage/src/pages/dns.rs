//! The state of a domain's DNS records.

use axum::response::Response;
use maud::html;
use ppsw_proto::control::{DnsFinding, dns_finding::State};

use super::{Visitor, counted, heading, page};
use crate::rights::ManagedObject;

/// `findings` is `None` if the node could not check.
pub(crate) fn dns(
    visitor: &Visitor,
    subject: &ManagedObject,
    findings: Option<&[DnsFinding]>,
) -> Response {
    let errors = findings.map(|all| all.iter().filter(|it| it.state() == State::Error).count());
    let body = html! {
        (heading(subject, &subject.name, "DNS"))
        @match errors {
            None => { div.notice.warn { p { "The records cannot be checked now. Try again in a minute." } } }
            Some(0) => { div.notice.good { p { "The DNS records of this domain have no errors." } } }
            Some(errors) => {
                div.notice.bad {
                    p {
                        "The check found " (counted(errors, "error", "errors")) ". Other servers may refuse mail "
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
    };
    page(&subject.name, Some(visitor), body)
}
