//! The frame of a user's own pages, and the pages with their mail and their lists.

use axum::response::Response;
use maud::{Markup, html};
use ppsw_lists::List;
use ppsw_policy::{Configuration, accounts::UserPage};

use super::{
    Visitor,
    outcome::{Row, gaps, sender},
    page, success, tabs,
};

/// The facts that all pages of a user show.
pub(crate) struct Frame<'a> {
    pub(crate) visitor: Visitor,
    pub(crate) configuration: &'a Configuration,
    pub(crate) addresses: &'a [String],
}

impl Frame<'_> {
    /// Puts the links to the pages that are offered above some content. `here` is the name of this one.
    pub(super) fn page(&self, here: &str, content: Markup) -> Response {
        let others = [
            (UserPage::Mail, ("My mail", "/mail")),
            (UserPage::Lists, ("My lists", "/lists")),
            (UserPage::Passwords, ("Application passwords", "/passwords")),
        ];
        let offered = others.into_iter().filter(|(page, _)| self.configuration.offers(*page));
        let links: Vec<_> =
            [("Settings", "")].into_iter().chain(offered.map(|(_, link)| link)).collect();
        let title = self.addresses.first().map_or("", String::as_str);
        page(
            here,
            Some(&self.visitor),
            html! { (tabs(title, "/manage/me", &links, here)) (content) },
        )
    }
}

pub(crate) struct MailPage<'a> {
    pub(crate) rows: &'a [Row],
    /// The end of the period for the next page.
    pub(crate) older_ms: Option<u64>,
    pub(crate) is_complete: bool,
    pub(crate) has_released: bool,
}

pub(crate) fn mail(frame: &Frame<'_>, what: &MailPage<'_>) -> Response {
    let body = html! {
        (success(what.has_released.then_some("The message is on its way to you.")))
        (gaps(what.is_complete))
        section {
            h2 { "Mail of the last seven days" }
            @if what.rows.is_empty() {
                p { "No mail was sent to you or by you." }
            } @else {
                table {
                    thead { tr { th scope="col" { "Time" } th scope="col" { "From" } th scope="col" { "What became of it" } } }
                    tbody {
                        @for row in what.rows {
                            tr {
                                td.when { (row.when()) }
                                td data-label="From" { (origin(row)) }
                                td { (row.outcomes(|detail| detail)) (release(frame, row)) }
                            }
                        }
                    }
                }
            }
            @if let Some(ms) = what.older_ms { p.pages { a href={ "/manage/me/mail?until=" (ms) } { "Older mail" } } }
            p.soft { "The sender is the address for bounces, which can differ from the one that your mail program shows." }
        }
    };
    frame.page("My mail", body)
}

fn origin(row: &Row) -> Markup {
    html! {
        @if row.is_sent { strong { "You" } span.soft { bdi { (row.sender) } } } @else { (sender(&row.sender)) }
        @if let Some((author, subject)) = &row.content {
            @if !author.is_empty() && *author != row.sender { span.soft { "Claims to be " bdi { (author) } } }
            span.soft { "Subject: " bdi { (subject) } }
        }
    }
}

fn release(frame: &Frame<'_>, row: &Row) -> Markup {
    html! {
        @if !row.releasable.is_empty() {
            form method="post" action="/manage/me/mail" {
                (frame.visitor.key_field())
                input type="hidden" name="id" value=(row.id);
                @for address in &row.releasable { input type="hidden" name="address" value=(address); }
                button.quiet aria-label={ "Release the message from " (row.sender) " of " (row.when()) } { "Release" }
            }
        }
    }
}

pub(crate) struct Membership<'a> {
    pub(crate) list: List<'a>,
    /// The user's address in it.
    pub(crate) address: String,
    pub(crate) description: String,
}

pub(crate) fn lists(frame: &Frame<'_>, all: &[Membership<'_>], has_left: bool) -> Response {
    let body = html! {
        (success(has_left.then_some("You have left the list.")))
        section {
            h2 { "Lists that you are a member of" }
            @if all.is_empty() {
                p { "You are not a member of any list." }
            } @else {
                table {
                    thead { tr { th scope="col" { "List" } th scope="col" { "Your address" } th scope="col" { "Action" } } }
                    tbody {
                        @for Membership { list, address, description } in all {
                            tr {
                                td { strong { bdi { (list.address()) } } span.soft { bdi { (description) } } }
                                td data-label="Your address" { bdi { (address) } }
                                td {
                                    form method="post" action="/manage/me/lists" {
                                        (frame.visitor.key_field())
                                        input type="hidden" name="list" value=(list.name);
                                        input type="hidden" name="address" value=(address);
                                        button.quiet aria-label={ "Leave " (list.name) } { "Leave" }
                                    }
                                }
                            }
                        }
                    }
                }
            }
            p.soft { "Lists that have another address of yours are not shown. Their posts have a link with which you can leave." }
        }
    };
    frame.page("My lists", body)
}
