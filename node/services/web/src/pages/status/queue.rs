//! The queue and the operator rules on the status page.

use maud::{Html, html};
use ppsw_base::units::{counted, format_size, millis};
use ppsw_control::{ClusterView, slowed::Slowed, unknown_partitions};
use ppsw_proto::control::{DomainSummary, QueueSummary, StandingRule};

use super::words;

/// Maximum number of destinations on the status page, the largest first. `ppswctl queue summary`
/// shows all.
pub(crate) const PAGE_DESTINATIONS_MAX: usize = 20;

/// Maximum number of standing rules that the status page lists. There can be a hundred.
const PAGE_RULES_MAX: usize = 20;

/// More deferred messages than this are a backlog. Some always wait: for greylisting, full
/// mailboxes and dead domains.
const BACKLOG_THRESHOLD: u64 = 100;

/// The threshold for a queue of which most is older than `OLD_MS`. It is higher, because such a
/// queue holds mail that has been undeliverable for days, and does not point to a new failure.
const OLD_QUEUE_BACKLOG_THRESHOLD: u64 = 1_000;
const OLD_MS: u64 = 24 * 3600 * 1000;

/// A long queue, such as after a newsletter, raises the threshold to one in this many messages.
const MESSAGES_PER_TOLERATED_DEFERRAL: u64 = 100;

/// Returns a warning such as "150 of 400 messages are deferred", or `None` if the number is normal.
///
/// Usually, up to 100 deferred messages are tolerated, or up to 1,000 if more than half of the
/// queue is at least a day old. One per cent of the queue is always tolerated, so a fresh queue of
/// 50,000 messages may have 500.
fn backlog_warning(queue: &QueueSummary) -> Option<String> {
    // Older versions do not report this number, in which case there is no warning.
    let deferred = queue.deferred.unwrap_or_default();
    let old = queue.ages.iter().filter(|age| age.from_ms >= OLD_MS);
    let old_messages: u64 = old.map(|age| age.messages).sum();
    let threshold = if old_messages > queue.messages / 2 {
        OLD_QUEUE_BACKLOG_THRESHOLD
    } else {
        BACKLOG_THRESHOLD
    };
    if deferred <= threshold.max(queue.messages / MESSAGES_PER_TOLERATED_DEFERRAL) {
        return None;
    }
    Some(format!(
        "{} of {} messages are deferred",
        words::count(deferred),
        words::count(queue.messages)
    ))
}

fn rate(per_second: Option<f64>) -> String {
    per_second.map_or_else(|| "–".to_owned(), words::rate)
}

/// Totals of the queue, and rates.
pub(super) fn tiles(view: &ClusterView) -> Html {
    let queue = &view.queue;
    html! {
        dl.tiles {
            div { dt { "messages" } dd #messages { (words::count(queue.messages)) } }
            div { dt { "deferred" } dd #deferred { (words::count(queue.deferred.unwrap_or_default())) } }
            div { dt { "held" } dd { (words::count(queue.held)) } }
            div { dt { "oldest" } dd { (age(queue.oldest_ms, view)) } }
            div { dt { "size" } dd { (format_size(queue.bytes)) } }
            div { dt { "accepted/s" } dd #accepted { (rate(view.rates.map(|rates| rates.accepted))) } }
            div { dt { "delivered/s" } dd #delivered { (rate(view.rates.map(|rates| rates.delivered))) } }
        }
        p.note {
            @match &view.rates {
                Some(rates) => {
                    "Rates of all nodes over the last " (words::duration(millis(rates.over))) "."
                }
                None => { "Rates appear when the page refreshes." }
            }
            @if queue.bounces > 0 {
                " Undeliverable bounces: " (words::count(queue.bounces)) "."
            }
        }
        @if let Some(text) = backlog_warning(queue) { p.note #backlog { (text) "." } }
        @for node in silent_leaders(view) { p.note { "Node " (node) " did not report its queue in time, so the totals exclude it." } }
        @if is_incomplete(view) {
            p.note {
                "Some partitions are unknown. " (words::count(queue.unconfirmed))
                " of these messages are unconfirmed, and there may be more."
            }
        }
    }
}

/// Returns the nodes whose messages are missing from the totals. Those of a node that has lost its
/// partition are reported by the new leader.
fn silent_leaders(view: &ClusterView) -> impl Iterator<Item = u64> {
    let leads = |node: &u64| view.status.partitions.iter().any(|group| group.leader == *node);
    view.queue.silent.iter().copied().filter(leads)
}

/// Whether there may be messages that no node reports.
///
/// A single replica may lag behind the others, so even an empty list does not prove that the queue
/// is empty.
fn is_incomplete(view: &ClusterView) -> bool {
    !unknown_partitions(&view.status).is_empty()
}

/// Names a range of ages. The last range has no end.
fn age_label(from_ms: u64, to_ms: Option<u64>) -> String {
    match to_ms {
        Some(to_ms) if from_ms == 0 => format!("less than {}", words::coarse_duration(to_ms)),
        Some(to_ms) => {
            format!("{} to {}", words::coarse_duration(from_ms), words::coarse_duration(to_ms))
        }
        None => format!("{} or more", words::coarse_duration(from_ms)),
    }
}

/// Renders the number of messages in each range of ages.
pub(super) fn ages(view: &ClusterView) -> Html {
    let ages = &view.queue.ages;
    let most = ages.iter().map(|age| age.messages).max().unwrap_or(0).max(1);
    html! {
        table {
            thead { tr { th { "age" } th.n { "messages" } td {} } }
            tbody {
                @for (index, age) in ages.iter().enumerate() {
                    tr {
                        @let to_ms = ages.get(index + 1).map(|next| next.from_ms);
                        td { (age_label(age.from_ms, to_ms)) }
                        td.n { (words::count(age.messages)) }
                        td.wide { (bar(age.messages, most)) }
                    }
                }
            }
        }
    }
}

/// Renders a bar whose length shows `part` relative to `most`.
///
/// It is drawn in SVG, where the width is an ordinary attribute, because the page's Content
/// Security Policy forbids inline styles. The length is in thousandths, to match the `viewBox`.
fn bar(part: u64, most: u64) -> Html {
    let length = u128::from(part) * 1000 / u128::from(most.max(1));
    html! {
        svg.bar viewBox="0 0 1000 10" preserveAspectRatio="none" aria-hidden="true" {
            rect width=(length) height="10" rx="2" {}
        }
    }
}

/// Says how long the mail for a slowed destination will take to leave.
fn time_until_empty(slowed: &Slowed) -> String {
    match slowed.empty_in() {
        Some(time) if slowed.0.waiting > 0 => words::duration(millis(time)),
        _ => "–".to_owned(),
    }
}

/// A section about the destinations that limits hold back, if there are any.
pub(super) fn slowed(view: &ClusterView) -> Html {
    let slowed = Slowed::all(&view.status);
    html! {
        @if !slowed.is_empty() {
            section #slowed {
                h2 { "Slowed destinations" }
                div.box tabindex="0" role="region" aria-label="Table of slowed destinations" {
                    table.lines {
                        thead { tr {
                            th { "destination" } th { "limits" } th.n { "waiting" }
                            th.n { "empty in" } th { "reason" }
                        } }
                        tbody {
                            @for destination in slowed.iter().take(PAGE_DESTINATIONS_MAX) {
                                (slowed_row(destination))
                            }
                        }
                    }
                }
                (words::omitted_rows_note(slowed.len(), PAGE_DESTINATIONS_MAX))
            }
        }
    }
}

fn slowed_row(destination: &Slowed) -> Html {
    html! {
        tr {
            td.name { bdi { (words::sanitized(&destination.0.name)) } }
            td data-label="limits" { (destination.limits()) }
            td.n data-label="waiting" { (words::count(destination.0.waiting)) }
            td.n data-label="empty in" { (time_until_empty(destination)) }
            td data-label="reason" { bdi { (destination.reason()) } }
        }
    }
}

/// Renders the domains for which most mail is queued, and a total for the others.
pub(super) fn destinations(view: &ClusterView) -> Html {
    // A summary names a limited number of domains, and counts the others as `*`.
    let (unnamed_domains, domains): (Vec<&DomainSummary>, Vec<&DomainSummary>) =
        view.queue.domains.iter().partition(|domain| domain.domain == "*");
    html! {
        @if domains.is_empty() && is_incomplete(view) { p.soft { "Unknown." } }
        @else if domains.is_empty() { p.soft { "The queue is empty." } }
        @else {
            div.box tabindex="0" role="region" aria-label="Table of destinations" {
                table.lines {
                    thead { tr {
                        th { "domain" } th.n { "recipients" } th.n { "deferred" } th.n { "oldest" }
                        th.n { "next retry" } th { "last error" }
                    } }
                    tbody {
                        @for domain in domains.iter().take(PAGE_DESTINATIONS_MAX) {
                            (destination_row(domain, view))
                        }
                    }
                }
            }
            (other_domains_note(&domains, &unnamed_domains))
        }
    }
}

/// Sums up the domains that have no row: those beyond the limit, and those counted as `*`.
///
/// The note reads "and 340 recipients in 12 other domains". The entry `*` does not say how many
/// domains it stands for, so if it is present, the note says "more than 12 other domains".
fn other_domains_note(domains: &[&DomainSummary], unnamed_domains: &[&DomainSummary]) -> Html {
    let hidden = domains.iter().skip(PAGE_DESTINATIONS_MAX).chain(unnamed_domains);
    let hidden_recipients: u64 = hidden.map(|domain| domain.recipients).sum();
    html! {
        @if domains.len() > PAGE_DESTINATIONS_MAX || !unnamed_domains.is_empty() {
            p.note {
                "and " (words::count(hidden_recipients)) " recipients in "
                @if !unnamed_domains.is_empty() { "more than " }
                (domains.len().saturating_sub(PAGE_DESTINATIONS_MAX)) " other domains"
            }
        }
    }
}

fn destination_row(domain: &DomainSummary, view: &ClusterView) -> Html {
    html! {
        tr {
            td.name {
                bdi { (domain_label(&domain.domain)) }
                @if domain.bounces > 0 {
                    div.note { "undeliverable bounces: " (words::count(domain.bounces)) }
                }
            }
            td.n data-label="recipients" { (words::count(domain.recipients)) }
            td.n data-label="deferred" { (words::count(domain.deferred)) }
            td.n data-label="oldest" { (age(domain.oldest_ms, view)) }
            td.n data-label="next retry" { (next_retry_label(domain.next_retry_ms, view)) }
            td.why {
                @if domain.last_error.is_empty() { "–" }
                @else { bdi { (words::sanitized(&domain.last_error)) } }
            }
        }
    }
}

fn domain_label(domain: &str) -> String {
    if domain.is_empty() { "(no domain)".to_owned() } else { words::sanitized(domain) }
}

/// Lists the rules that are in force. Those that act on selected messages are only counted.
///
/// The latter are the rules with an `order`, which is a queue command such as "hold", together with
/// the filter that selects its messages.
pub(super) fn rules(view: &ClusterView) -> Html {
    let (shown, message_rules): (Vec<&StandingRule>, Vec<&StandingRule>) =
        view.standing.iter().partition(|rule| rule.order.is_none());
    html! {
        @if view.standing.is_empty() { p.soft { "None." } } @else {
            ul.plain {
                @for rule in shown.iter().take(PAGE_RULES_MAX) { li { (rule_line(rule, view)) } }
                // Not shown, because their filters may contain mail addresses.
                @if !message_rules.is_empty() {
                    li {
                        (counted(message_rules.len(), "standing rule"))
                        " for messages: " code { "ppswctl queue rules" }
                    }
                }
            }
            (words::omitted_rows_note(shown.len(), PAGE_RULES_MAX))
        }
    }
}

/// Describes a standing rule.
fn rule_line(rule: &StandingRule, view: &ClusterView) -> Html {
    let time_left = words::duration(rule.until_ms.saturating_sub(view.taken.0));
    html! {
        // A rule has no field for its kind, which follows from the field that is set. If none of
        // these three is, the rule suspends deliveries to its destination.
        @match &rule.shed {
            Some(shed) => {
                span.chip.warn { "shed" } " " (shed.percent) " % of the sessions of "
                bdi { (words::sanitized(&shed.personality)) }
            }
            None if rule.grace.is_some() => {
                span.chip.warn { "grace period" } " defers the failures that a push has caused"
            }
            None if rule.soft_bounce => {
                span.chip.warn { "soft bounce" } " instead of rejections and bounces"
            }
            None => {
                span.chip.warn { "suspended" } " deliveries to " bdi { (words::sanitized(&rule.destination)) }
            }
        }
        span.note { " for another " (time_left) }
    }
}

/// Says when an attempt is due. `due_ms` is 0 if none is, or if an older node has not reported it.
fn next_retry_label(due_ms: u64, view: &ClusterView) -> String {
    if due_ms == 0 {
        return "–".to_owned();
    }
    match due_ms.saturating_sub(view.taken.0) {
        0 => "now".to_owned(),
        wait => format!("in\u{a0}{}", words::duration(wait)),
    }
}

/// Formats the time that has passed. `since_ms` is 0 if there is no message.
fn age(since_ms: u64, view: &ClusterView) -> String {
    if since_ms == 0 {
        "–".to_owned()
    } else {
        words::duration(view.taken.0.saturating_sub(since_ms))
    }
}
