//! The frame of a user's own pages, and the pages with their mail and their lists.

use axum::response::Response;
use maud::{Html, html};
use ppsw_base::units::counted;
use ppsw_list_rules::List;
use ppsw_mail::AddrSpec;
use ppsw_policy::{Configuration, accounts::UserPage};

use super::{
    Visitor,
    outcome::{Row, gaps, sender},
    page, paging, quarantine, query, success, success_if, tabs,
};
use crate::quarantine::Listing;

/// The facts that all pages of a user show.
pub(crate) struct Frame<'a> {
    pub(crate) visitor: Visitor,
    pub(crate) configuration: &'a Configuration,
    pub(crate) addresses: &'a [String],
}

impl Frame<'_> {
    /// Puts a tab for each page that the site offers above some content.
    pub(super) fn page(&self, current_tab: &str, content: Html) -> Response {
        let optional_tabs = [
            (UserPage::Mail, ("My mail", "/mail")),
            (UserPage::Lists, ("My lists", "/lists")),
            (UserPage::Passwords, ("Application passwords", "/passwords")),
        ];
        let offered =
            optional_tabs.into_iter().filter(|(page, _)| self.configuration.offers(*page));
        let mut links = vec![("Settings", "")];
        if self.configuration.offers_quarantine() {
            links.push(("Quarantine", "/quarantine"));
        }
        links.extend(offered.map(|(_, link)| link));
        let title = self.addresses.first().map_or("", String::as_str);
        page(
            current_tab,
            Some(&self.visitor),
            html! { (tabs(title, "/manage/me", &links, current_tab)) (content) },
        )
    }
}

/// The content of the page "My mail".
pub(crate) struct MailPage<'a> {
    pub(crate) rows: &'a [Row],
    /// The end of the period for the next page.
    pub(crate) older_ms: Option<u64>,
    /// All logs could be searched.
    pub(crate) is_complete: bool,
    pub(crate) search: &'a str,
    /// The sentence that confirms the user's last action.
    pub(crate) done: Option<&'a str>,
    pub(crate) held: &'a Listing,
    /// The subjects of the held messages that are shown.
    pub(crate) subjects: &'a [String],
}

/// Renders the user's recent mail, below the newest messages in their quarantine.
pub(crate) fn mail(frame: &Frame<'_>, view: &MailPage<'_>) -> Response {
    let body = html! {
        (success(view.done))
        (gaps(view.is_complete && view.held.is_complete))
        @if !view.subjects.is_empty() {
            section {
                h2 { "Held as spam" }
                @let place = quarantine::Place::my_mail();
                (quarantine::table(frame, "The newest", &view.held.messages, view.subjects, place))
                p { a href=(quarantine::PATH) { (counted(view.held.messages.len(), "message")) " in your quarantine" } }
            }
        }
        section {
            h2 { "Mail of the last seven days" }
            (paging::search("/manage/me/mail", view.search, "Sender or domain"))
            @if view.rows.is_empty() && !view.search.is_empty() {
                p { "No mail from this sender was found." }
            } @else if view.rows.is_empty() {
                p { "Nothing was sent to you or by you in this time." }
            } @else {
                table {
                    thead { tr { th scope="col" { "Time" } th scope="col" { "From" } th scope="col" { "What became of it" } } }
                    tbody {
                        @for row in view.rows {
                            tr {
                                td.when { (row.when()) }
                                td data-label="From" { (readable_sender(row)) }
                                td { (row.outcomes(without_codes)) }
                            }
                        }
                    }
                }
            }
            @if let Some(ms) = view.older_ms {
                @let older = query(&[("q", view.search), ("until", &ms.to_string())]);
                p.pages { a href={ "/manage/me/mail?" (older) } { "Older mail" } }
            }
            p.soft { "Newsletters may appear under the name of the service that sends them." }
        }
    };
    frame.page("My mail", body)
}

/// Renders the sender of a row in a form that a user can recognise.
fn readable_sender(row: &Row) -> Html {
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
    let after_colons = reply.match_indices(": ").map(|(at, colon)| &reply[at + colon.len()..]);
    let mut candidates = [reply].into_iter().chain(after_colons);
    let Some(found) = candidates.find(|text| starts_with_error_code(text)) else { return reply };

    let text = &found["550 ".len()..];
    match text.split_once(' ') {
        Some((first, rest)) if is_enhanced_status(first) => rest,
        _ => text,
    }
}

fn starts_with_error_code(text: &str) -> bool {
    matches!(text.as_bytes(), [b'4' | b'5', b'0'..=b'9', b'0'..=b'9', b' ' | b'-', ..])
}

fn is_enhanced_status(word: &str) -> bool {
    word.starts_with(['4', '5']) && word.split('.').count() == 3
}

pub(crate) struct Membership<'a> {
    pub(crate) list: List<'a>,
    /// The address with which the user is subscribed.
    pub(crate) address: String,
    pub(crate) description: String,
}

/// Renders the user's lists, each with a button to leave it.
pub(crate) fn lists(frame: &Frame<'_>, memberships: &[Membership<'_>], has_left: bool) -> Response {
    let body = html! {
        (success_if(has_left, "You have left the list."))
        section {
            h2 { "Lists that you are a member of" }
            @if memberships.is_empty() {
                p { "You are not a member of any list." }
            } @else {
                table {
                    thead { tr { th scope="col" { "List" } th scope="col" { "Your address" } th scope="col" { "Action" } } }
                    tbody {
                        @for Membership { list, address, description } in memberships {
                            tr {
                                td {
                                    strong { bdi { (list.address()) } }
                                    span.soft { bdi { (description) } }
                                }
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
