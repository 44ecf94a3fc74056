//! Adds up the changes by their causes, and prints them.
//!
//! The worker threads add each [`Judgement`] to one [`Report`], which keeps a count and a few
//! examples for each cause. At the end, a [`Summary`] of it is printed as text or JSON.

use std::{cmp::Reverse, collections::BTreeMap, fmt, net::IpAddr, path::PathBuf};

use ppsw_base::units::counted;
use ppsw_mail::message::clean;
use ppsw_policy::offline::Unknown;
use serde::Serialize;

use super::{
    collector::Tally,
    compare::{Change, ChangeKind, MxDelivery},
    judge::Judgement,
    record::LogPosition,
};

/// The most causes that are reported separately. Further changes are grouped only by their kind.
const CAUSES_MAX: usize = 500;

/// The most pairs of a domain and a host that are kept for `--check-mx`.
const MX_PAIRS_MAX: usize = 100_000;

/// Longest text of a cause or in an example.
const TEXT_CHARS_MAX: usize = 600;

/// The result of a replay.
#[derive(Debug, Default)]
pub(super) struct Report {
    pub(super) tally: Tally,
    files: Vec<String>,
    examples_max: usize,
    recipients: usize,
    deliveries: usize,
    /// The changes by their kind and cause.
    groups: BTreeMap<(ChangeKind, String), Group>,
    /// The number of recipients whose result depends on each fact that the logs omit.
    not_compared: BTreeMap<Unknown, usize>,
    /// The deliveries that the policy would route by MX records, keyed by domain and logged host.
    pub(super) by_mx: BTreeMap<(String, String), MxHostUsage>,
    /// The number of deliveries by MX records whose hosts were not compared.
    ///
    /// Every such delivery is counted here at first, even if `by_mx` has no room for it. After the
    /// replay, the module `mx` subtracts those that it could judge.
    pub(super) mx_unchecked: usize,
    /// Whether MX records were looked up, as `--check-mx` requests.
    pub(super) has_checked_mx: bool,
}

/// The deliveries for one domain to one host, and the first of them.
#[derive(Debug)]
pub(super) struct MxHostUsage {
    pub(super) count: usize,
    pub(super) host_address: Option<IpAddr>,
    pub(super) place: LogPosition,
    pub(super) origin: String,
    pub(super) recipient: String,
}

/// The changes of one kind that have the same cause.
#[derive(Debug, Default)]
struct Group {
    count: usize,
    /// The earliest changes in the logs, keyed by position and recipient, so that the order in
    /// which the threads finish does not matter.
    examples: BTreeMap<(LogPosition, String), Example>,
}

/// One change in words: the client and sender (`origin`), the logged outcome (`was`), and the
/// outcome under the policy (`now`).
#[derive(Debug, Serialize)]
struct Example {
    origin: String,
    was: String,
    now: String,
}

impl Report {
    pub(super) fn new(files: &[PathBuf], examples_max: usize) -> Self {
        let files = files.iter().map(|path| path.display().to_string()).collect();
        Self { files, examples_max, ..Self::default() }
    }

    pub(super) fn add(&mut self, place: LogPosition, judgement: Judgement) {
        let Judgement { recipients, deliveries, origin, comparison, depends_on } = judgement;
        self.recipients += recipients;
        self.deliveries += deliveries;
        if let Some(fact) = depends_on {
            *self.not_compared.entry(fact).or_default() += recipients;
        }
        for change in &comparison.changes {
            self.add_change(place, &origin, change, 1);
        }
        for delivery in comparison.by_mx {
            self.add_mx_delivery(place, &origin, delivery);
        }
    }

    /// Counts a delivery by MX records and, if there is room, keeps its host for `--check-mx`.
    fn add_mx_delivery(&mut self, place: LogPosition, origin: &str, delivery: MxDelivery) {
        let MxDelivery { domain, host, host_address, recipient } = delivery;
        self.mx_unchecked += 1;
        let key = (domain, host);
        if self.by_mx.len() < MX_PAIRS_MAX || self.by_mx.contains_key(&key) {
            let usage = self.by_mx.entry(key).or_insert_with(|| MxHostUsage {
                count: 0,
                host_address,
                place,
                origin: origin.to_owned(),
                recipient,
            });
            usage.count += 1;
        }
    }

    /// Adds `count` changes with the same cause, and one of them as an example.
    pub(super) fn add_change(
        &mut self,
        place: LogPosition,
        origin: &str,
        change: &Change,
        count: usize,
    ) {
        let mut key = (change.kind, truncate(&change.cause));
        if self.groups.len() >= CAUSES_MAX && !self.groups.contains_key(&key) {
            "other causes".clone_into(&mut key.1);
        }
        let group = self.groups.entry(key).or_default();
        group.count += count;

        // Judgements do not arrive in the order of the logs. So even a full group takes a change
        // that comes before its last example, and then drops that example.
        let precedes_last_example =
            group.examples.last_key_value().is_some_and(|((last, _), _)| place < *last);
        if group.examples.len() < self.examples_max || precedes_last_example {
            let example = Example {
                origin: truncate(origin),
                was: truncate(&change.was),
                now: truncate(&change.now),
            };
            group.examples.insert((place, truncate(&change.recipient)), example);
        }
        if group.examples.len() > self.examples_max {
            group.examples.pop_last();
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.recipients == 0
    }

    /// Returns the number of recipients with a change.
    pub(super) fn changed(&self) -> usize {
        self.groups.values().map(|group| group.count).sum()
    }

    /// Says how many lines were used, and why the others were not.
    pub(super) fn lines(&self) -> String {
        let Tally { used, unrelated, incomplete, unreadable, first_unreadable, .. } = self.tally;
        let first = first_unreadable.map(|place| format!(" (first: {})", self.format_place(place)));
        format!(
            "{}: {used} used, {unrelated} without an envelope, {incomplete} of local or incomplete messages, {unreadable} not understood{}.",
            counted(used + unrelated + incomplete + unreadable, "line"),
            first.unwrap_or_default()
        )
    }

    pub(super) fn summary(&self) -> Summary<'_> {
        let changes = self.sorted_groups().into_iter().map(|((kind, cause), group)| {
            let (kind, effect) = kind.name_and_effect();
            let examples = group.examples.iter().map(|((place, recipient), example)| {
                PlacedExample { place: self.format_place(*place), recipient, example }
            });
            Cause { kind, cause, recipients: group.count, examples: examples.collect(), effect }
        });
        let Tally { used, unrelated, incomplete, unreadable, first_unreadable, .. } = self.tally;
        let first_unreadable = first_unreadable.map(|place| self.format_place(place));
        let not_compared = self.not_compared.iter().map(|(fact, count)| {
            let (name, _) = name_and_description(*fact);
            (name, *count)
        });
        Summary {
            recipients: self.recipients,
            deliveries: Deliveries {
                compared: self.deliveries,
                not_compared: self.tally.deliveries.saturating_sub(self.deliveries),
            },
            changed: self.changed(),
            changes: changes.collect(),
            not_compared: not_compared.collect(),
            mx_not_compared: self.mx_unchecked,
            lines: Lines { used, unrelated, incomplete, unreadable, first_unreadable },
            report: self,
        }
    }

    /// Returns the groups by kind, and within a kind the largest first.
    fn sorted_groups(&self) -> Vec<(&(ChangeKind, String), &Group)> {
        let mut groups: Vec<_> = self.groups.iter().collect();
        groups.sort_by_key(|((kind, _), group)| (*kind, Reverse(group.count)));
        groups
    }

    fn format_place(&self, (file, line): LogPosition) -> String {
        format!("{}:{line}", self.files.get(file).map_or("", String::as_str))
    }
}

/// The printed form of a report.
#[derive(Serialize)]
pub(super) struct Summary<'a> {
    recipients: usize,
    deliveries: Deliveries,
    changed: usize,
    changes: Vec<Cause<'a>>,
    not_compared: BTreeMap<&'static str, usize>,
    mx_not_compared: usize,
    lines: Lines,
    #[serde(skip)]
    report: &'a Report,
}

impl fmt::Display for Summary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for cause in &self.changes {
            writeln!(f, "{cause}")?;
        }
        let recipients = counted(self.recipients, "recipient");
        match self.changed {
            0 => writeln!(f, "No change for {recipients}.")?,
            changed => writeln!(f, "Of {recipients}, {changed} would be treated differently.")?,
        }
        writeln!(
            f,
            "Compared {} of {}; {} could not be compared.",
            self.deliveries.compared,
            counted(self.report.tally.deliveries, "delivery"),
            self.deliveries.not_compared
        )?;
        for (fact, count) in &self.report.not_compared {
            let (_, description) = name_and_description(*fact);
            writeln!(f, "Not compared: {count}, because the log does not show {description}.")?;
        }
        if self.mx_not_compared > 0 {
            let why = if self.report.has_checked_mx {
                "their lookup failed"
            } else {
                "--check-mx looks them up"
            };
            let deliveries = counted(self.mx_not_compared, "delivery");
            writeln!(f, "Not compared: the hosts of {deliveries} by MX records; {why}.")?;
        }
        if self.report.tally.instances.len() > 1 {
            let names =
                Vec::from_iter(self.report.tally.instances.iter().map(String::as_str)).join(", ");
            let names = printable(&names);
            writeln!(f, "The logs mix the instances {names}; --instance selects one.")?;
        }
        writeln!(f, "{}", self.report.lines())
    }
}

/// The logged deliveries. One is not compared if the log omits its final address, or if its message
/// cannot be replayed or depends on a fact that the log omits.
#[derive(Serialize)]
struct Deliveries {
    compared: usize,
    not_compared: usize,
}

#[derive(Serialize)]
struct Lines {
    used: u64,
    unrelated: u64,
    incomplete: u64,
    unreadable: u64,
    first_unreadable: Option<String>,
}

/// The printed form of a [`Group`], for example:
///
/// ```text
/// 3 recipients would be refused instead of accepted
///   cause: THE RULE THAT REFUSES THEM
///   mail.log:17 [192.0.2.1]: <a@example.net> to <b@example.org>
///     was: b@example.org went to store.example.org:25
///     now: rejected: 550 unknown user
/// ```
#[derive(Serialize)]
struct Cause<'a> {
    kind: &'static str,
    cause: &'a str,
    recipients: usize,
    examples: Vec<PlacedExample<'a>>,
    #[serde(skip)]
    effect: &'static str,
}

impl fmt::Display for Cause<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} {}", counted(self.recipients, "recipient"), self.effect)?;
        writeln!(f, "  cause: {}", printable(self.cause))?;
        for PlacedExample { place, recipient, example } in &self.examples {
            writeln!(f, "  {place} {} to <{}>", clean(&example.origin), clean(recipient))?;
            writeln!(f, "    was: {}\n    now: {}", clean(&example.was), clean(&example.now))?;
        }
        Ok(())
    }
}

#[derive(Serialize)]
struct PlacedExample<'a> {
    place: String,
    recipient: &'a str,
    #[serde(flatten)]
    example: &'a Example,
}

fn truncate(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}

/// Replaces control characters, but leaves the backslashes of a rule as they are.
fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Returns the name of a fact for scripts, and for people.
const fn name_and_description(fact: Unknown) -> (&'static str, &'static str) {
    match fact {
        Unknown::Helo => ("helo", "the HELO name"),
        Unknown::Tls => ("tls", "TLS and client certificates"),
        Unknown::User => ("user", "the login"),
        Unknown::ClientName => ("client_name", "the name of the client"),
        Unknown::Server => ("server", "the server address, which --server gives"),
        Unknown::Service => ("service", "the port"),
        Unknown::Envelope => ("envelope", "the addresses as the client gave them"),
        Unknown::Size => ("size", "the size"),
        Unknown::Content => {
            ("content", "what header checks, filters and sender authentication saw")
        }
        Unknown::DnsList => ("dns_list", "the answers of DNS lists"),
        Unknown::Dns => ("dns", "the answers of the DNS"),
        Unknown::History => ("history", "the state of rates, greylisting and reputations"),
        Unknown::Callout => ("callout", "the answers to callouts"),
        Unknown::PolicyService => ("policy_service", "the answers of policy services"),
        Unknown::Trouble => {
            ("trouble", "what would have happened without a failure or an operator")
        }
        Unknown::Secret => ("secret", "the secret of signed return paths"),
    }
}
