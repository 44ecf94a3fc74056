//! Renders the page with a user's forwarding and their choices about spam.
//!
//! The page has two forms, of which only that for the forwarding has a field `address`. Each has a
//! hidden field `seen` with the saved values, so that a form in an old browser tab does not
//! silently overwrite a later change.

use axum::response::Response;
use maud::{Html, html};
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
    /// The submitted form, which is shown again if it has `problems`.
    pub(crate) typed: &'a Form,
    pub(crate) problems: &'a [Problem],
    /// The confirmation of the change that was just saved.
    pub(crate) done: Option<&'a str>,
    pub(crate) aliases: Vec<String>,
    /// Where the routers send the user's mail now.
    pub(crate) delivery: Delivery,
    /// The site's default spam thresholds, and whether the user's mail is scored at all.
    pub(crate) limits: SpamLimits,
    /// Whether the site lets users have their spam held.
    pub(crate) may_hold: bool,
    /// Whether forged bounces are refused, or `None` if the site cannot recognise them.
    pub(crate) tags: Option<bool>,
}

impl SettingsPage<'_> {
    /// Whether the spam form was submitted with problems, so that its input is shown again.
    fn repeats_spam_form(&self) -> bool {
        !self.problems.is_empty() && !self.typed.has("address")
    }

    /// Returns the value to show in a field of the spam form.
    fn shown_value(&self, name: &str, saved: String) -> String {
        if self.repeats_spam_form() { self.typed.get(name).to_owned() } else { saved }
    }

    /// Renders the drop-down list for a spam threshold. Its empty value means the site's default.
    fn threshold_field(
        &self,
        name: &str,
        label: &str,
        hint: &str,
        saved: Option<i32>,
        default: SiteLimit,
    ) -> Html {
        let options = threshold_options(saved, default);
        // `Field::choice` ignores the first element of each option.
        let options: Vec<_> =
            options.iter().map(|it| ((), it.value.as_str(), it.label.as_str())).collect();

        let chosen =
            self.shown_value(name, saved.map(|score| score.to_string()).unwrap_or_default());
        Field { name, label, hint, problems: self.problems }.choice(&options, &chosen)
    }

    fn senders_field(&self, name: &str, label: &str, hint: &str, saved: &[String]) -> Html {
        let value = self.shown_value(name, saved.join("\n"));
        Field { name, label, hint, problems: self.problems }.addresses(4, &value)
    }
}

pub(crate) fn settings(frame: &Frame<'_>, view: &SettingsPage<'_>) -> Response {
    let body = html! {
        (success(view.done))
        p { @if frame.addresses.len() > 1 { "Your addresses are " } @else { "Your address is " } bdi { (frame.addresses.join(", ")) } "." }
        @if !view.aliases.is_empty() { p { "You also get the mail for " bdi { (view.aliases.join(", ")) } "." } }
        @if frame.configuration.offers(UserPage::Forwarding) {
            (forwarding_section(frame, view))
        } @else {
            (describe(&view.delivery))
        }
        @if frame.configuration.offers(UserPage::Spam) { (spam_section(frame, view)) }
    };
    frame.page("Settings", body)
}

/// Explains why the route differs from the user's choice, if it does.
fn forwarding_mismatch(delivery: &Delivery, chosen: Option<&Forwarding>) -> Html {
    let mut reaches_chosen = false;
    let mut reaches_others = false;
    for address in delivery.routes.iter().flat_map(|route| &route.ordinary.forwarded) {
        if chosen.is_some_and(|it| AddrSpec::new(address).is_same(&it.address)) {
            reaches_chosen = true;
        } else {
            reaches_others = true;
        }
    }

    let ineffective = if reaches_chosen { None } else { chosen };
    html! {
        @if let Some(chosen) = ineffective {
            div.notice.warn {
                p { "Your forwarding to " bdi { (chosen.address) } " has no effect at the moment. Choose another address, or ask your help desk." }
            }
        }
        @if reaches_others {
            p.soft { "Ask your help desk to change a forwarding that was not set up on this page." }
        }
    }
}

/// One entry in the drop-down list for a spam threshold.
struct ThresholdOption {
    value: String,
    label: String,
}

/// Lists the site's default, the usual thresholds, and the saved one if it is not among them.
fn threshold_options(saved: Option<i32>, default: SiteLimit) -> Vec<ThresholdOption> {
    let mut thresholds = THRESHOLDS.to_vec();
    if let Some(score) = saved
        && THRESHOLDS.iter().all(|(known, _)| *known != score)
    {
        thresholds.push((score, "Your own limit"));
    }

    let mut options =
        vec![ThresholdOption { value: String::new(), label: default_limit_label(default) }];
    for (score, text) in thresholds {
        let label = format!("{text} (over {score} points)");
        options.push(ThresholdOption { value: score.to_string(), label });
    }
    options
}

/// Names the administrators' limit, which applies unless the user chooses one.
fn default_limit_label(limit: SiteLimit) -> String {
    match limit {
        SiteLimit::Over(score) => format!("Default: over {} points", f64::from(score) / 100.0),
        SiteLimit::OfFilter => "Default: the filter decides".to_owned(),
        SiteLimit::Unset => "Default: no limit is set".to_owned(),
    }
}

/// Renders where the user's mail goes now, and the form that changes it.
fn forwarding_section(
    frame: &Frame<'_>,
    SettingsPage { record, typed, problems, delivery, .. }: &SettingsPage<'_>,
) -> Html {
    let current = record.forwarding.as_ref();
    let (address, keeps_copy) = if typed.has("address") {
        (typed.get("address"), typed.has("keep"))
    } else {
        current.map_or(("", false), |it| (it.address.as_str(), it.keeps_copy))
    };
    let hint = "An outside address first gets a mail with a link, with which you confirm it. If mail to it fails, a bounce from its provider may show it to the sender.";
    html! {
        section {
            h2 { "Forwarding" }
            (describe(delivery))
            (forwarding_mismatch(delivery, current))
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

/// Renders the page that a confirmation link opens.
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
fn seen_choices(view: &SettingsPage<'_>) -> String {
    let choices = &view.record.spam;
    let [junk, hold, reject] = [choices.junk, choices.hold, choices.reject]
        .map(|score| score.map(|it| it.to_string()).unwrap_or_default());
    query(&[
        ("junk", &junk),
        ("hold", &hold),
        ("reject", &reject),
        ("accept", &choices.accepted.join("\n")),
        ("refuse", &choices.refused.join("\n")),
        ("tag", if view.tags == Some(true) { "yes" } else { "" }),
    ])
}

/// Encodes the saved forwarding, so that a change since the form was opened is noticed.
pub(crate) fn seen_forwarding(record: &Record) -> String {
    record
        .forwarding
        .as_ref()
        .map(|it| format!("{} {}", it.keeps_copy, it.address))
        .unwrap_or_default()
}

/// Renders the form with the spam thresholds and the lists of senders.
fn spam_section(frame: &Frame<'_>, view: &SettingsPage<'_>) -> Html {
    let SettingsPage { record, typed, limits, .. } = *view;
    let repeats_input = view.repeats_spam_form();
    let choices = &record.spam;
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
                input type="hidden" name="seen" value=(view.shown_value("seen", seen_choices(view)));
                (view.threshold_field("junk", "Mark as spam", "It usually goes to your spam folder.", choices.junk, limits.junk))
                @if view.may_hold { (view.threshold_field("hold", "Hold back", "You can release it under Quarantine.", choices.hold, limits.hold)) }
                (view.threshold_field("reject", "Reject", "Its sender is told. If other recipients accept it, it goes to your quarantine.", choices.reject, limits.reject))
                div.columns {
                    (view.senders_field("accept", "Always accept", "Addresses or domains. Viruses and forged mail are still stopped.", &choices.accepted))
                    (view.senders_field("refuse", "Always refuse", "Addresses, or domains with their subdomains. Their mail is rejected.", &choices.refused))
                }
                @if let Some(refuses_forged) = view.tags {
                    (checkbox("tag", "yes", if repeats_input { typed.has("tag") } else { refuses_forged }, "Refuse bounces of mail that I have not sent"))
                    p.soft { "This takes full effect after 30 days. Use it only if you send all your mail through our servers." }
                }
                button { "Save spam settings" }
            }
        }
    }
}
