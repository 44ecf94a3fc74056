//! Writes the bounces, delay warnings and reports of success that the results of an attempt
//! require.
//!
//! This takes two steps, neither of which does I/O. [`AttemptContext::reports`] finds from the
//! results who has asked for which report. Only if there are any does the caller read the message.
//! [`AttemptContext::attach_reports`] then writes those that may be sent into the outcome, so that
//! they are queued together with the results.
//!
//! A result is about one final address, such as a member of the alias `staff@a.example`, while the
//! recipient in the queued message is the alias itself. The *addressee* is whoever gets the report:
//! the sender, or the owner that the alias names with `errors-to`.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use ppsw_base::{MessageId, UnixMs};
use ppsw_client::reply::printable;
use ppsw_mail::{
    AddrSpec,
    message::{
        STAMP_FIELD, Status,
        bounce::{
            Event, Forwarding, Kind, RETURNED_MESSAGE_BYTES_MAX, Report, Reported, ReturnPath,
            Returned, asks, divide, entitlement, wants_warning,
        },
        fields, header_and_body,
    },
};
use ppsw_policy::{AddressForm, Options, retry::DeliveryError, route::Target};
use ppsw_sign_and_verify::provenance::is_returned;
use ppsw_spool::queue::{AddressStatus, AttemptOutcome, Created, QueuedMessage};

use super::{
    own_mail::{form_in, rewrite_recipients},
    waiting::stored_address,
};
use crate::attempt::{
    dsn_options::{ReportedName, notify_of, recipients_at_lists, reported_name, sender_for},
    result::{AddressResult, AttemptContext},
};
use crate::traits::Routing;

/// A report that somebody has asked for.
#[derive(Debug)]
pub(crate) struct RequestedReport {
    kind: Kind,
    to: String,
    recipients: Vec<Reported>,
    /// For each of `recipients`, its index in the message and the key of its address in the
    /// outcome.
    keys: Vec<(u32, String)>,
    /// Set for the success of a recipient that has led to a list. No result belongs to this report,
    /// so it goes into the outcome that finishes the recipient.
    list_recipient: Option<u32>,
}

impl RequestedReport {
    pub(crate) fn is_warning(&self) -> bool {
        self.kind.event() == Event::Delay
    }
}

/// The facts about a message that only reports need.
#[derive(Debug)]
pub(crate) struct ReturnedMessage {
    /// Its beginning, with the whole header unless that is too long.
    pub(crate) first_bytes: Vec<u8>,
    pub(crate) is_whole: bool,
    /// Whether SPF suggests that the sender is forged, which restricts the reports that it gets.
    pub(crate) path: ReturnPath,
}

/// A report cannot be created, so the result that needs it must not be recorded.
#[derive(Debug, thiserror::Error)]
#[error("this node cannot create a report, because its number does not fit into message ids")]
pub(crate) struct NoMessageId;

/// The reports of an attempt while they are collected.
struct ReportCollector<'a> {
    routing: &'a dyn Routing,
    /// By kind and addressee.
    reports: BTreeMap<(Kind, String), RequestedReport>,
    /// The entries so far. A report names an alias once, however many of its members it is about.
    reported_aliases: BTreeSet<EntryKey>,
}

/// Identifies one recipient in one report.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct EntryKey {
    kind: Kind,
    to: String,
    /// The recipient's address and its `ORCPT`.
    identity: String,
}

/// Returns the size of the largest message that a report returns with its body.
pub(crate) fn return_limit(options: &Options) -> usize {
    let limit = usize::try_from(options.bounce_return_size_limit).unwrap_or(usize::MAX);
    limit.min(RETURNED_MESSAGE_BYTES_MAX)
}

impl ReportCollector<'_> {
    /// Adds the recipients whose success this result decides to the reports for the sender.
    fn add_successes(&mut self, message: &QueuedMessage, result: &AddressResult) {
        let sender = &message.envelope.sender;
        for success_recipient in &result.address.success_recipients {
            let Some(kind) = success_kind(result, success_recipient.is_expanded) else {
                continue;
            };
            let number = success_recipient.recipient;
            self.add(kind, sender, reported_name(message, number), number, result);
        }
    }

    /// Adds a failure or a delay to the report for the return path, as far as that is asked for.
    fn add_problem(&mut self, kind: Kind, message: &QueuedMessage, result: &AddressResult) {
        let address = &result.address;
        let to = &address.return_path;
        // An application with a webhook gets events instead.
        if crate::applications::has_webhook(self.routing, message) && *to == message.envelope.sender
        {
            return;
        }
        for number in address.recipients.iter().copied() {
            let (name, notify) = if *to == sender_for(message, number) {
                (reported_name(message, number), notify_of(message, number))
            } else {
                // The owner of an alias has to know which of its members has failed. The sender's
                // `ORCPT` and `NOTIFY` do not apply to the owner, so both are empty, as if absent.
                (ReportedName { address: &address.rcpt.address, orcpt: "" }, "")
            };
            if asks(notify, kind.event()) {
                self.add(kind, to, name, number, result);
            }
        }
    }

    /// Adds the result for the recipient `number` to the report of this kind for `to`.
    fn add(
        &mut self,
        kind: Kind,
        to: &str,
        name: ReportedName<'_>,
        number: u32,
        result: &AddressResult,
    ) {
        let identity = format!("{} {}", name.address, name.orcpt);
        if !self.reported_aliases.insert(EntryKey { kind, to: to.to_owned(), identity }) {
            return;
        }
        let requested =
            self.reports.entry((kind, to.to_owned())).or_insert_with(|| RequestedReport {
                kind,
                to: to.to_owned(),
                recipients: Vec::new(),
                keys: Vec::new(),
                list_recipient: None,
            });
        requested.recipients.push(describe_recipient(kind, name, result, self.routing));
        requested.keys.push((number, result.address.key.clone()));
    }
}

/// Leaves out the fields above our stamp. They were added on the way through a mail store, and may
/// name the address to which it has forwarded the message.
fn as_first_received(content: &[u8]) -> &[u8] {
    let stamp = fields(header_and_body(content).0).find(|it| it.value_of(STAMP_FIELD).is_some());
    &content[stamp.map_or(0, |field| field.range.start)..]
}

/// Whether an outcome finishes a recipient without a result for any address but those of copies.
fn finishes_by_itself(outcome: &AttemptOutcome, number: u32) -> bool {
    let mut results = outcome.results.iter().filter(|result| result.recipient == number);
    outcome.finished.contains(&number) && results.all(|it| Target::is_key_of_copy(&it.address))
}

/// Returns the report for a recipient who has asked to hear of success, if it is ours to send.
fn success_kind(result: &AddressResult, is_expanded: bool) -> Option<Kind> {
    match result.verdict {
        // The next hop supports DSN and has taken over the request, so it will send the report.
        AddressStatus::Delivered if result.success_report.is_none() => None,
        // The expansion itself has succeeded, even if this member has failed.
        AddressStatus::Delivered | AddressStatus::Failed if is_expanded => Some(Kind::Expanded),
        AddressStatus::Delivered => result.success_report,
        AddressStatus::Failed | AddressStatus::Deferred { .. } => None,
    }
}

/// Describes a result to somebody who knows the recipient as `name`. If the mail was forwarded from
/// there, the addresses behind that name are concealed.
pub(super) fn describe_recipient(
    kind: Kind,
    name: ReportedName<'_>,
    result: &AddressResult,
    routing: &dyn Routing,
) -> Reported {
    let reported = Reported {
        recipient: name.address.to_owned(),
        original: name.orcpt.to_owned(),
        forwarding: Forwarding::No,
        text: result.text.clone(),
        status: result.status,
        remote: result.host.as_ref().map(|host| host.name.clone()),
        reply: result.reply.as_ref().map(|reply| printable(&reply.to_string())),
        output: result.program_output.clone(),
    };
    let address = &result.address;
    if kind != Kind::Expanded && AddrSpec::new(name.address).is_same(&address.rcpt.address) {
        return reported;
    }
    if kind.event() == Event::Success {
        // The words of the next hop would tell the sender nothing but where the mail has gone.
        let text = "The message was accepted.".to_owned();
        let status = Status::SUCCESS;
        let output = String::new();
        return Reported { text, status, remote: None, reply: None, output, ..reported };
    }
    let private_addresses =
        address.parents.iter().chain([&address.rcpt.address]).map(String::as_str);
    let is_ours = is_within_own_domain(AddrSpec::new(&address.rcpt.address).domain(), routing)
        || !result.program_output.is_empty()
        || result.host.is_none() && matches!(result.status, Status::LOOP | Status::REFUSED);
    let mut reported =
        if is_ours { reported.concealing(private_addresses) } else { reported.with_status_only() };
    if !is_ours && kind == Kind::Failed && !result.status.is_permanent() {
        reported.text.insert_str(0, "retry timeout exceeded; last: ");
    }
    // A loop is a fault of the alias as a whole.
    if !address.has_sibling_addresses || result.status == Status::LOOP {
        return reported;
    }
    // Only one of several members of the alias has this problem, but the report names the alias. A
    // program that read "5.1.1 user unknown" here would stop writing to an alias that works, so the
    // reply is left out, and the status becomes 5.2.4, a problem with the expansion of a list.
    Reported { status: Status::LIST, reply: None, forwarding: Forwarding::ToSeveral, ..reported }
}

/// Whether a domain is ours, or lies below one of ours, as that of a mail store often does.
fn is_within_own_domain(domain: &str, routing: &dyn Routing) -> bool {
    let mut names = std::iter::successors(Some(domain), |name| Some(name.split_once('.')?.1));
    names.any(|name| routing.is_own_domain(name))
}

impl AttemptContext<'_> {
    /// Returns the reports that are asked for (RFC 3461 §4.1), one for each kind and addressee.
    /// [`Self::attach_reports`] decides which of them are sent.
    pub(crate) fn reports(&self, results: &[AddressResult]) -> Vec<RequestedReport> {
        if self.is_bounce() {
            return Vec::new();
        }
        let mut reports = self.reports_about(results);
        let at_lists = recipients_at_lists(self.message);
        reports.extend(at_lists.into_iter().map(|number| self.success_at_list(number)));
        reports
    }

    /// Whether somebody has asked for a report about this result.
    pub(crate) fn needs_report(&self, result: &AddressResult) -> bool {
        !self.is_bounce() && !self.reports_about(std::slice::from_ref(result)).is_empty()
    }

    fn success_at_list(&self, number: u32) -> RequestedReport {
        let kind = Kind::Expanded;
        let address = stored_address(self.message, number, "");
        let result = AddressResult::without_host(address, AddressStatus::Delivered, String::new());
        let name = reported_name(self.message, number);
        RequestedReport {
            kind,
            to: self.message.envelope.sender.clone(),
            recipients: vec![describe_recipient(kind, name, &result, self.routing)],
            keys: Vec::new(),
            list_recipient: Some(number),
        }
    }

    fn reports_about(&self, results: &[AddressResult]) -> Vec<RequestedReport> {
        let message = self.message;
        let is_warning_due =
            !message.warned && self.known_age() >= self.routing.options().delay_warning;
        let delayed = if is_warning_due {
            Some(Kind::Delayed { until: self.give_up_time(results) })
        } else {
            None
        };
        let mut collector = ReportCollector {
            routing: self.routing,
            reports: BTreeMap::new(),
            reported_aliases: BTreeSet::new(),
        };
        for result in results {
            let address = &result.address;
            if address.is_blind {
                // A report would reveal the copy.
                continue;
            }

            collector.add_successes(message, result);
            if address.return_path.is_empty() {
                // Nobody wants to hear of problems after `errors-to=""`.
                continue;
            }
            match (&result.verdict, delayed) {
                (AddressStatus::Failed, _) => collector.add_problem(Kind::Failed, message, result),
                (AddressStatus::Deferred { .. }, Some(delayed)) => {
                    collector.add_problem(delayed, message, result);
                }
                _ => {}
            }
        }
        collector.reports.into_values().collect()
    }

    /// Returns when the last of the deferred addresses will be given up.
    fn give_up_time(&self, results: &[AddressResult]) -> UnixMs {
        let mut longest = Duration::ZERO;
        for result in results {
            if matches!(result.verdict, AddressStatus::Deferred { .. }) {
                let rule =
                    self.routing.retry(&result.address.rcpt.address, &DeliveryError::default());
                longest = longest.max(rule.expires_after());
            }
        }
        self.message.envelope.received.plus(longest)
    }

    /// Adds those reports to an outcome to which their addressees are entitled.
    pub(crate) fn attach_reports(
        &self,
        outcome: &mut AttemptOutcome,
        requested: Vec<RequestedReport>,
        original: &ReturnedMessage,
        new_id: &dyn Fn() -> Option<MessageId>,
    ) -> Result<(), NoMessageId> {
        for report in requested {
            if report.list_recipient.is_some_and(|number| !finishes_by_itself(outcome, number)) {
                continue;
            }
            if report.is_warning() {
                // This is set even if no warning is sent, so that the decision is made only once.
                outcome.warned = true;
                // Mail whose header shows that a program or a mailing list sent it gets no warning.
                if !wants_warning(&original.first_bytes) {
                    continue;
                }
            }
            self.write_if_entitled(outcome, report, original, new_id)?;
        }
        Ok(())
    }

    /// Writes one report into an outcome, with as much of the original as its addressee may get.
    fn write_if_entitled(
        &self,
        outcome: &mut AttemptOutcome,
        requested: RequestedReport,
        original: &ReturnedMessage,
        new_id: &dyn Fn() -> Option<MessageId>,
    ) -> Result<(), NoMessageId> {
        let RequestedReport { kind, to, recipients, keys, .. } = requested;
        let options = self.routing.options();
        let envelope = &self.message.envelope;
        // Only the sender can be forged. Any other addressee comes from our own policy.
        let is_for_sender = to == envelope.sender;
        let path = if is_for_sender { original.path } else { ReturnPath::Plausible };
        // A sender that appears to be forged hears only of failures, and gets only the header back.
        let Some(extent) = entitlement(kind.event(), envelope, path) else { return Ok(()) };
        let content = if is_returned(envelope) {
            as_first_received(&original.first_bytes)
        } else {
            &original.first_bytes
        };
        let mut returned = Returned::of(content, original.is_whole, extent, return_limit(options));
        // If mail that we sent has come back to us, its sender may be one of our own SRS or BATV
        // addresses. Nobody else would decode that, so the report goes to the address behind it.
        let configuration = self.routing.configuration();
        let untagged = configuration.as_ref().and_then(|it| it.untagged(&to));
        let to = untagged.unwrap_or(to);
        let form = if is_for_sender { form_in(envelope, &to) } else { AddressForm::Original };

        let mut keys = keys.into_iter();
        // Too many recipients for one report are spread over several.
        for recipients in divide(&recipients) {
            let id = new_id().ok_or(NoMessageId)?;
            let report = Report {
                kind,
                id,
                to: &to,
                reporter: self.own_hostname,
                domain: &options.qualify_domain,
                reply_to: options.errors_reply_to.as_deref(),
                wording: options.texts.wording(kind),
                about: self.message.id,
                envelope,
                recipients,
                returned: &returned,
                now: self.now,
            };
            let (mut envelope, content) = report.to_message();
            if let Some(configuration) = &configuration {
                rewrite_recipients(configuration, &mut envelope, form);
            }
            let mut created = Created::new(id, envelope, content);
            // A large outcome is split over several log entries. This keeps each report in the same
            // entry as its results, so that no failure is recorded without its bounce.
            created.about = keys.by_ref().take(recipients.len()).collect();
            outcome.creates.push(created);
            if returned.bytes().len() > RETURNED_MESSAGE_BYTES_MAX {
                // Only a very long header can exceed this limit, and only the first report returns
                // it. A long list may need hundreds of reports, which are all in memory at once.
                returned = Returned::Nothing;
            }
        }
        Ok(())
    }
}
