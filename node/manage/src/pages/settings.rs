//! The page with a user's forwarding and their choices about spam.

use axum::response::Response;
use maud::{Markup, html};
use ppsw_policy::accounts::{Forwarding, Record, UserPage};

use super::{
    fields::{Field, checkbox},
    me::Frame,
    success, time,
};
use crate::{entry::Problem, form::Form};

/// Scores of SpamAssassin and Rspamd, with what they mean.
const THRESHOLDS: [(i32, &str); 5] = [
    (3, "Anything slightly suspicious"),
    (5, "Likely spam"),
    (8, "Very likely spam"),
    (10, "Almost certain spam"),
    (15, "Only blatant spam"),
];

pub(crate) struct SettingsPage<'a> {
    pub(crate) record: &'a Record,
    /// One of the two forms, if it has `problems`.
    pub(crate) typed: &'a Form,
    pub(crate) problems: &'a [Problem],
    pub(crate) done: Option<&'a str>,
    pub(crate) has_spam_filter: bool,
    pub(crate) may_hold: bool,
    /// Whether forged bounces are refused. `None`: the site cannot do that.
    pub(crate) tags: Option<bool>,
}

pub(crate) fn settings(frame: &Frame<'_>, what: &SettingsPage<'_>) -> Response {
    let body = html! {
        (success(what.done))
        p { @if frame.addresses.len() > 1 { "Your addresses are " } @else { "Your address is " } bdi { (frame.addresses.join(" and ")) } "." }
        @if frame.configuration.offers(UserPage::Forwarding) { (forwarding(frame, what)) }
        @if frame.configuration.offers(UserPage::Spam) { (spam(frame, what)) }
    };
    frame.page("Settings", body)
}

/// Says where mail goes.
pub(super) fn destination(forwarding: Option<&Forwarding>) -> Markup {
    html! {
        @match forwarding {
            Some(Forwarding { address, keeps_copy }) => {
                "Mail is forwarded to " strong { bdi { (address) } }
                @if *keeps_copy { ", and a copy stays in the mailbox." } @else { ", and nothing stays in the mailbox." }
            }
            None => "Mail is not forwarded.",
        }
    }
}

fn forwarding(
    frame: &Frame<'_>,
    SettingsPage { record, typed, problems, .. }: &SettingsPage<'_>,
) -> Markup {
    let current = record.forwarding.as_ref();
    let (address, keeps_copy) = match typed.has("address") {
        true => (typed.get("address"), typed.has("keep")),
        false => current.map_or(("", false), |it| (it.address.as_str(), it.keeps_copy)),
    };
    let hint = "An outside address first gets a mail with a link, with which you confirm it. If mail to it fails, the sender sees the address.";
    html! {
        section {
            h2 { "Forwarding" }
            p { (destination(current)) }
            @if let Some(pending) = &record.pending {
                form.notice.warn method="post" action="/manage/me/forwarding" {
                    (frame.visitor.key_field())
                    p { bdi { (pending.forwarding.address) } " is waiting for your confirmation until " (time(pending.until_ms)) "." }
                    button.quiet name="action" value="cancel" { "Withdraw the request" }
                }
            }
            form method="post" action="/manage/me/forwarding" {
                (frame.visitor.key_field())
                (Field { name: "address", label: "Forward my mail to", hint, problems }.address(address))
                (checkbox("keep", "yes", keeps_copy, "Keep a copy in my mailbox"))
                div.row {
                    button { "Save forwarding" }
                    @if current.is_some() { button.quiet name="action" value="stop" { "Stop forwarding" } }
                }
            }
        }
    }
}

pub(crate) fn confirm(frame: &Frame<'_>, forwarding: &Forwarding, link: &str) -> Response {
    let body = html! {
        section {
            h2 { "Confirm the forwarding" }
            p { "This is what happens once you confirm: " (destination(Some(forwarding))) }
            form method="post" action="/manage/me/forwarding/confirm" {
                (frame.visitor.key_field())
                input type="hidden" name="link" value=(link);
                button { "Confirm" }
            }
        }
    };
    frame.page("Settings", body)
}

fn spam(frame: &Frame<'_>, what: &SettingsPage<'_>) -> Markup {
    let SettingsPage { record, typed, problems, .. } = *what;
    let (is_typed, choices) = (!problems.is_empty() && !typed.has("address"), &record.spam);
    let value =
        |name: &str, saved: String| if is_typed { typed.get(name).to_owned() } else { saved };
    let threshold = |name: &str, label: &str, hint: &str, saved: Option<i32>| {
        let mut options = vec![(String::new(), "As the administrators have decided".to_owned())];
        let other = saved.filter(|score| THRESHOLDS.iter().all(|(known, _)| known != score));
        let all = THRESHOLDS.into_iter().chain(other.map(|score| (score, "Your own limit")));
        options.extend(
            all.map(|(score, text)| (score.to_string(), format!("{text} (over {score} points)"))),
        );
        let options: Vec<_> =
            options.iter().map(|(value, text)| ((), value.as_str(), text.as_str())).collect();
        let chosen = value(name, saved.map(|score| score.to_string()).unwrap_or_default());
        Field { name, label, hint, problems }.choice(&options, &chosen)
    };
    let senders = |name: &str, label: &str, hint: &str, saved: &[String]| {
        Field { name, label, hint, problems }.addresses(4, &value(name, saved.join("\n")))
    };
    html! {
        section {
            h2 { "Spam" }
            p { "These choices apply to mail from outside that is sent to your own address, but not to mail through a list or an alias." }
            @if !what.has_spam_filter { p.soft { "No spam filter is running at the moment, so the limits have no effect yet." } }
            form method="post" action="/manage/me/spam" {
                (frame.visitor.key_field())
                (threshold("junk", "Mark as spam", "It usually goes to your spam folder.", choices.junk))
                @if what.may_hold { (threshold("hold", "Hold back", "You can release it under My mail.", choices.hold)) }
                (threshold("reject", "Reject", "Its sender is told, and you never get it.", choices.reject))
                div.columns {
                    (senders("accept", "Always accept", "Addresses or domains. Viruses and forged mail are still stopped.", &choices.accepted))
                    (senders("refuse", "Always refuse", "Addresses, or domains with their subdomains. The sender is told.", &choices.refused))
                }
                @if let Some(tags) = what.tags {
                    (checkbox("tag", "yes", if is_typed { typed.has("tag") } else { tags }, "Refuse bounces of mail that I have not sent"))
                    p.soft { "This takes full effect after 30 days. Use it only if you send all your mail through our servers." }
                }
                button { "Save spam settings" }
            }
        }
    }
}
