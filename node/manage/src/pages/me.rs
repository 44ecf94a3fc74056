//! The frame of a user's own pages, and the pages with their mail and their lists.

use axum::response::Response;
use maud::{Markup, html};
use ppsw_base::units::counted;
use ppsw_lists::List;
use ppsw_mail::AddrSpec;
use ppsw_policy::{Configuration, accounts::UserPage};

use super::{
    Visitor,
    outcome::{Row, gaps, sender},
    page, paging, quarantine, query, success, tabs,
};
use crate::quarantine::Listing;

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
        let mut links = vec![("Settings", "")];
        links.extend(
            self.configuration.offers_quarantine().then_some(("Quarantine", "/quarantine")),
        );
        links.extend(offered.map(|(_, link)| link));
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
    pub(crate) search: &'a str,
    pub(crate) done: Option<&'a str>,
    pub(crate) held: &'a Listing,
    /// The subjects of the held messages that are shown.
    pub(crate) subjects: &'a [String],
}

pub(crate) fn mail(frame: &Frame<'_>, what: &MailPage<'_>) -> Response {
    let body = html! {
        (success(what.done))
        (gaps(what.is_complete && what.held.is_complete))
        @if !what.subjects.is_empty() {
            section {
                h2 { "Held as spam" }
                (quarantine::table(frame, "The newest", &what.held.messages, what.subjects, quarantine::Place::my_mail()))
                p { a href=(quarantine::PATH) { (counted(what.held.messages.len(), "message")) " in your quarantine" } }
            }
        }
        section {
            h2 { "Mail of the last seven days" }
            (paging::search("/manage/me/mail", what.search, "Sender or domain"))
            @if what.rows.is_empty() && !what.search.is_empty() {
                p { "No mail from this sender was found." }
            } @else if what.rows.is_empty() {
                p { "Nothing was sent to you or by you in this time." }
            } @else {
                table {
                    thead { tr { th scope="col" { "Time" } th scope="col" { "From" } th scope="col" { "What became of it" } } }
                    tbody {
                        @for row in what.rows {
                            tr {
                                td.when { (row.when()) }
                                td data-label="From" { (origin(row)) }
                                td { (row.outcomes(without_codes)) }
                            }
                        }
                    }
                }
            }
            @if let Some(ms) = what.older_ms { p.pages { a href={ "/manage/me/mail?" (query(&[("q", what.search), ("until", &ms.to_string())])) } { "Older mail" } } }
            p.soft { "Newsletters may appear under the name of the service that sends them." }
        }
    };
    frame.page("My mail", body)
}

fn origin(row: &Row) -> Markup {
    let (local, domain) = AddrSpec::new(&row.sender).parts_or("");
    // Return paths for VERP, SRS and BATV mean nothing to people.
    let is_generated = local.contains('=') || local.contains("bounce") || local.len() > 40;
    html! {
        @if row.is_sent {
            strong { "You" } span.soft { bdi { (row.sender) } }
        } @else if is_generated {
            details { summary { bdi { (domain) } } bdi { (row.sender) } }
        } @else {
            (sender(&row.sender))
        }
    }
}

/// Returns the words of an SMTP reply, without the command before it and without its codes.
fn without_codes(reply: &str) -> &str {
    let is_reply = |text: &&str| {
        matches!(text.as_bytes(), [b'4' | b'5', b'0'..=b'9', b'0'..=b'9', b' ' | b'-', ..])
    };
    let later = reply.match_indices(": ").map(|(at, _)| &reply[at + 2..]);
    let Some(found) = [reply].into_iter().chain(later).find(is_reply) else { return reply };
    let text = &found[4..];
    let is_status = |word: &str| word.starts_with(['4', '5']) && word.split('.').count() == 3;
    text.split_once(' ').filter(|(word, _)| is_status(word)).map_or(text, |(_, words)| words)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_shown_without_their_codes() {
        for reply in ["552 Box full", "after RCPT TO:<a@b>: 452 4.2.2 Box full", "Box full"] {
            assert_eq!(without_codes(reply), "Box full");
        }
    }
}
