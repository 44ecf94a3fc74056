//! The page with a user's forwarding and their choices about spam.

use axum::response::Response;
use maud::{Markup, html};
use ppsw_mail::AddrSpec;
use ppsw_policy::{
    Delivery, Scoring, SiteLimit, SpamLimits,
    accounts::{Forwarding, Record, UserPage},
};

use super::{
    delivery::describe,
    fields::{Field, checkbox},
    me::Frame,
    query, success, time,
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
    pub(crate) aliases: Vec<String>,
    pub(crate) delivery: Delivery,
    pub(crate) limits: SpamLimits,
    pub(crate) may_hold: bool,
    /// Whether forged bounces are refused. `None`: the site cannot do that.
    pub(crate) tags: Option<bool>,
}

pub(crate) fn settings(frame: &Frame<'_>, what: &SettingsPage<'_>) -> Response {
    let body = html! {
        (success(what.done))
        p { @if frame.addresses.len() > 1 { "Your addresses are " } @else { "Your address is " } bdi { (frame.addresses.join(", ")) } "." }
        @if !what.aliases.is_empty() { p { "You also get the mail for " bdi { (what.aliases.join(", ")) } "." } }
        @if frame.configuration.offers(UserPage::Forwarding) { (forwarding(frame, what)) } @else { (describe(&what.delivery)) }
        @if frame.configuration.offers(UserPage::Spam) { (spam(frame, what)) }
    };
    frame.page("Settings", body)
}

/// Explains why the route differs from the user's choice, if it does.
fn difference(delivery: &Delivery, chosen: Option<&Forwarding>) -> Markup {
    let forwarded = || delivery.routes.iter().flat_map(|route| &route.ordinary.forwarded);
    let is_chosen =
        |address: &String| chosen.is_some_and(|it| AddrSpec::new(address).is_same(&it.address));
    html! {
        @if let Some(chosen) = chosen.filter(|_| !forwarded().any(is_chosen)) {
            div.notice.warn {
                p { "Your forwarding to " bdi { (chosen.address) } " has no effect at the moment. Choose another address, or ask your help desk." }
            }
        }
        @if !forwarded().all(is_chosen) {
            p.soft { "Ask your help desk to change a forwarding that was not set up on this page." }
        }
    }
}

/// Names the administrators' limit, which applies unless the user chooses one.
fn default_limit(limit: SiteLimit) -> String {
    match limit {
        SiteLimit::Over(score) => format!("Default: over {} points", f64::from(score) / 100.0),
        SiteLimit::OfFilter => "Default: the filter decides".to_owned(),
        SiteLimit::Unset => "Default: no limit is set".to_owned(),
    }
}

fn forwarding(
    frame: &Frame<'_>,
    SettingsPage { record, typed, problems, delivery, .. }: &SettingsPage<'_>,
) -> Markup {
    let current = record.forwarding.as_ref();
    let (address, keeps_copy) = match typed.has("address") {
        true => (typed.get("address"), typed.has("keep")),
        false => current.map_or(("", false), |it| (it.address.as_str(), it.keeps_copy)),
    };
    let hint = "An outside address first gets a mail with a link, with which you confirm it. If mail to it fails, a bounce from its provider may show it to the sender.";
    html! {
        section {
            h2 { "Forwarding" }
            (describe(delivery))
            (difference(delivery, current))
            @if let Some(pending) = &record.unconfirmed_forwarding {
                form.notice.warn method="post" action="/manage/me/forwarding" {
                    (frame.visitor.key_field())
                    p { bdi { (pending.forwarding.address) } " is waiting for your confirmation until " (time(pending.until_ms)) "." }
                    button.quiet name="action" value="cancel" { "Withdraw the request" }
                }
            }
            form method="post" action="/manage/me/forwarding" {
                (frame.visitor.key_field())
                input type="hidden" name="seen" value=(seen_forwarding(record));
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
            p {
                "You have asked to forward " @if forwarding.keeps_copy { "a copy of " }
                "your mail to " strong { bdi { (forwarding.address) } } "."
            }
            form method="post" action="/manage/me/forwarding/confirm" {
                (frame.visitor.key_field())
                input type="hidden" name="link" value=(link);
                button { "Confirm" }
            }
        }
    };
    frame.page("Settings", body)
}

/// Encodes the saved choices, by which the form can later tell what the user has changed in it.
fn seen_choices(what: &SettingsPage<'_>) -> String {
    let choices = &what.record.spam;
    let [junk, hold, reject] = [choices.junk, choices.hold, choices.reject]
        .map(|score| score.map(|it| it.to_string()).unwrap_or_default());
    query(&[
        ("junk", &junk),
        ("hold", &hold),
        ("reject", &reject),
        ("accept", &choices.accepted.join("\n")),
        ("refuse", &choices.refused.join("\n")),
        ("tag", if what.tags == Some(true) { "yes" } else { "" }),
    ])
}

/// Encodes the saved forwarding for the same purpose.
pub(crate) fn seen_forwarding(record: &Record) -> String {
    record
        .forwarding
        .as_ref()
        .map(|it| format!("{} {}", it.keeps_copy, it.address))
        .unwrap_or_default()
}

fn spam(frame: &Frame<'_>, what: &SettingsPage<'_>) -> Markup {
    let SettingsPage { record, typed, problems, limits, .. } = *what;
    let (is_typed, choices) = (!problems.is_empty() && !typed.has("address"), &record.spam);
    let value =
        |name: &str, saved: String| if is_typed { typed.get(name).to_owned() } else { saved };
    let threshold =
        |name: &str, label: &str, hint: &str, saved: Option<i32>, default: SiteLimit| {
            let mut options = vec![(String::new(), default_limit(default))];
            let other = saved.filter(|score| THRESHOLDS.iter().all(|(known, _)| known != score));
            let all = THRESHOLDS.into_iter().chain(other.map(|score| (score, "Your own limit")));
            options.extend(
                all.map(|(score, text)| {
                    (score.to_string(), format!("{text} (over {score} points)"))
                }),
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
            p { "These choices apply to mail from outside to your own addresses, but not to mail through a list or a shared address. The organisation's rules can be stricter." }
            @match limits.scoring {
                Scoring::Scored => {}
                Scoring::MilterOnly => { p.soft { "Your mail passes through a filter that decides by itself and reports no points. Your limits and accepted senders have no effect on it, but refused senders are refused." } }
                Scoring::NoFilter => { p.soft { "These servers give your mail no spam points, so the limits have no effect." } }
            }
            form method="post" action="/manage/me/spam" {
                (frame.visitor.key_field())
                input type="hidden" name="seen" value=(value("seen", seen_choices(what)));
                (threshold("junk", "Mark as spam", "It usually goes to your spam folder.", choices.junk, limits.junk))
                @if what.may_hold { (threshold("hold", "Hold back", "You can release it under Quarantine.", choices.hold, limits.hold)) }
                (threshold("reject", "Reject", "Its sender is told. If other recipients accept it, it goes to your quarantine.", choices.reject, limits.reject))
                div.columns {
                    (senders("accept", "Always accept", "Addresses or domains. Viruses and forged mail are still stopped.", &choices.accepted))
                    (senders("refuse", "Always refuse", "Addresses, or domains with their subdomains. Their mail is rejected.", &choices.refused))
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
