//! The help desk's forms for a new list and a new domain.

use axum::response::Response;
use maud::{Html, html};

use super::{
    Visitor,
    fields::{Field, checkbox},
    help_desk::frame,
    success,
};
use crate::{entry::Problem, form::Form};

pub(crate) struct CreatePage<'a> {
    /// The input with which the fields are filled.
    pub(crate) typed: &'a Form,
    /// A problem with the field `take_over` asks for a confirmation. Its text is the name of a
    /// domain whose mail has so far gone to another server.
    pub(crate) problems: &'a [Problem],
    /// The sentence that confirms a creation.
    pub(crate) done: Option<String>,
    /// The domain of all lists, or `None` if the site has no lists.
    pub(crate) list_domain: Option<String>,
    /// The domains that may be created.
    pub(crate) patterns: Vec<String>,
}

impl CreatePage<'_> {
    fn field(&self, name: &str, label: &str, hint: &str) -> Html {
        Field { name, label, hint, problems: self.problems }.address(self.typed.get(name))
    }

    fn manager_field(&self, name: &str) -> Html {
        self.field(name, "First manager", "A user name or an address. They can add other managers.")
    }
}

pub(crate) fn create(visitor: &Visitor, view: &CreatePage<'_>) -> Response {
    let CreatePage { problems, done, list_domain, patterns, .. } = view;
    let body = html! {
        (success(done.as_deref()))
        section {
            h2 { "New mailing list" }
            @if let Some(domain) = list_domain {
                p { "The list starts without members. Posts of people who are not members wait for approval." }
                form method="post" action="/manage/helpdesk/create" {
                    (visitor.key_field())
                    (view.field("list", "Name of the list", &format!("Its address will be NAME@{domain}.")))
                    (view.manager_field("list_manager"))
                    button { "Create list" }
                }
            } @else {
                p { "This site has no mailing lists." }
            }
        }
        section {
            h2 { "New managed domain" }
            @if patterns.is_empty() {
                p { "The administrators have not allowed the help desk to create domains." }
            } @else {
                p { "Mail from outside arrives once the domain's MX records lead here. Its manager finds them on the page DNS." }
                form method="post" action="/manage/helpdesk/create" {
                    (visitor.key_field())
                    (view.field("domain", "Domain", &format!("It must match {}.", patterns.join(" or "))))
                    (view.manager_field("domain_manager"))
                    @let take_over = problems.iter().find(|problem| problem.field == "take_over");
                    @if let Some(Problem { text: domain, .. }) = take_over {
                        div.notice.warn role="alert" {
                            p { "Mail for " bdi { (domain) } " is passed to another server so far. Afterwards, only the addresses that its manager adds will work." }
                        }
                        (checkbox("take_over", domain, false, "The owners of the domain want this"))
                    }
                    button { "Create domain" }
                }
            }
        }
    };
    frame(visitor, "New list or domain", body)
}
