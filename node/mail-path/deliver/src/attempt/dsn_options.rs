//! How the sender's request for notifications follows a recipient through aliases (RFC 3461
//! §5.2.7).
//!
//! The sender knows a recipient by its *given* address, which may lead to several *final* ones.
//! Reports use the given address, so that they reveal neither the members of an alias nor blind
//! copies. A list with `errors-to` starts afresh: its owner gets the reports, and they name the
//! members. Throughout, `number` is the index of a recipient in the queued message.

use std::collections::{BTreeMap, HashSet};

use ppsw_base::{Expansion, Recipient};
use ppsw_client::envelope::Rcpt;
use ppsw_mail::{
    AddrSpec,
    message::{
        bounce::{Event, ReturnPath, asks, passed_notify},
        orcpt,
    },
};
use ppsw_policy::route::{RouteResult, Target};
use ppsw_spool::queue::QueuedMessage;

use crate::traits::Routing;

/// A recipient who is reported as a success when a certain one of its final addresses is delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SuccessRecipient {
    pub(crate) recipient: u32,
    /// The recipient leads to further addresses, so it is reported even if the chosen one fails.
    pub(crate) is_expanded: bool,
}

/// A recipient as the reader of a report knows it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReportedName<'a> {
    pub(crate) address: &'a str,
    /// `ORCPT`, as the client has given it.
    pub(crate) orcpt: &'a str,
}

/// Returns the index of the recipient that has led to this one: an address that the sender has
/// used, or the member of a list that has a return path of its own.
fn reported_recipient_index(message: &QueuedMessage, mut number: u32) -> u32 {
    // An expansion always comes from an earlier recipient, so this ends.
    while let Some(expansion) =
        message.expansion_of(number).filter(|expansion| expansion.recipient < number)
    {
        if expansion.errors_to.is_some() {
            break;
        }
        number = expansion.recipient;
    }
    number
}

/// Returns the name of the recipient at [`reported_recipient_index`].
pub(crate) fn reported_name(message: &QueuedMessage, number: u32) -> ReportedName<'_> {
    let number = reported_recipient_index(message, number);
    // The envelope still has the address after an operator has redirected it.
    let mut recipient = message.envelope.recipients.get(number as usize);
    if recipient.is_none() {
        recipient = message.recipients.get(number as usize).map(|entry| &entry.recipient);
    }
    ReportedName {
        address: recipient.map_or("", Recipient::as_given),
        orcpt: recipient.map_or("", |recipient| &recipient.original),
    }
}

/// Returns the address by which the sender has reached the mailbox `mailbox`, to which these
/// recipients lead. It is `mailbox` itself if the sender has used that, or where any other could
/// disclose a second recipient.
pub(crate) fn original_recipient<'a>(
    message: &'a QueuedMessage,
    recipients: &[u32],
    mailbox: &'a str,
) -> &'a str {
    let mut first_given = None;
    for &number in recipients {
        let number = reported_recipient_index(message, number);
        if shares_given_address(message, number) {
            continue;
        }
        let given = reported_name(message, number).address;
        if given == mailbox {
            return mailbox;
        }
        if first_given.is_none() {
            first_given = Some(given);
        }
    }
    first_given.unwrap_or(mailbox)
}

/// Returns the sender for a recipient: `errors-to` of the nearest list that it comes from, or the
/// sender of the message.
pub(crate) fn sender_for(message: &QueuedMessage, number: u32) -> String {
    let sender = &message.envelope.sender;
    if sender.is_empty() {
        return String::new();
    }
    let mut number = number;
    // An expansion always comes from an earlier recipient, so this ends.
    while let Some(expansion) =
        message.expansion_of(number).filter(|expansion| expansion.recipient < number)
    {
        if let Some(errors_to) = &expansion.errors_to {
            return errors_to.clone();
        }
        number = expansion.recipient;
    }
    sender.clone()
}

/// Returns the recipient's `NOTIFY`.
pub(crate) fn notify_of(message: &QueuedMessage, number: u32) -> &str {
    message.recipients.get(number as usize).map_or("", |entry| &entry.recipient.notify)
}

/// Whether the sender has asked for notifications or for the whole message in a bounce. A forged
/// sender could use either to direct mail at a victim.
pub(crate) fn has_dsn_requests(message: &QueuedMessage) -> bool {
    message.envelope.ret == Some(ppsw_base::Ret::Full)
        || message
            .envelope
            .recipients
            .iter()
            .any(|to| !to.notify.is_empty() && to.notify != "NEVER")
}

/// Whether routers have left the recipient as it is.
const fn is_unchanged(target: &Target) -> bool {
    target.parents.is_empty() && target.copy.is_none()
}

/// Whether the address by which reports name this recipient leads to more than one final address.
pub(crate) fn has_sibling_addresses(
    message: &QueuedMessage,
    number: u32,
    targets: &[Target],
) -> bool {
    let mut visible = targets.iter().filter(|target| !target.is_blind).map(|it| &it.address);
    let first = visible.next();
    if visible.any(|address| Some(address) != first) {
        return true;
    }
    if let Some(expansion) = message.expansion_of(number) {
        return expansion.errors_to.is_none();
    }
    shares_given_address(message, number)
}

/// Whether a rule or a filter has changed or added this recipient, and another has the same given
/// address.
fn shares_given_address(message: &QueuedMessage, number: u32) -> bool {
    let accepted = &message.envelope.recipients;
    let given = accepted.get(number as usize).map_or("", |recipient| &recipient.given);
    !given.is_empty() && accepted.iter().filter(|other| other.as_given() == given).count() > 1
}

/// How well a target stands for its recipient in a report. The best rank sorts first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum TargetRank {
    Unchanged,
    Redirected,
    /// Its members inherit no requests, so it is reported by [`recipients_at_lists`].
    List,
    Copied,
}

impl TargetRank {
    const fn of(target: &Target) -> Self {
        if matches!(target.result, RouteResult::Expand(_)) && target.errors_to.is_some() {
            Self::List
        } else if is_unchanged(target) {
            Self::Unchanged
        } else if target.copy.is_none() {
            Self::Redirected
        } else {
            Self::Copied
        }
    }
}

/// Chooses the one target whose delivery counts as the success of a recipient, and returns its
/// index. So the sender gets one report, however many members an alias has.
pub(crate) fn target_for_success_report(
    message: &QueuedMessage,
    number: u32,
    targets: &[Target],
) -> Option<(usize, SuccessRecipient)> {
    if !asks(notify_of(message, number), Event::Success) {
        return None;
    }
    let visible = targets.iter().enumerate().filter(|(_, target)| !target.is_blind);
    let (index, chosen) = visible.min_by_key(|(_, target)| TargetRank::of(target))?;
    let has_others = !is_unchanged(chosen)
        && targets.iter().any(|it| !it.is_blind && it.address != chosen.address);
    let is_expanded = has_others || message.expansion_of(number).is_some();
    Some((index, SuccessRecipient { recipient: number, is_expanded }))
}

/// Returns the unfinished recipients who have asked for a report of success, and have so far led
/// only to recorded lists with `errors-to`, apart from copies. No member stands for them, because
/// the arrival at a list is the delivery (RFC 3461 §5.2.7.1).
pub(crate) fn recipients_at_lists(message: &QueuedMessage) -> Vec<u32> {
    let mut lists = BTreeMap::<u32, HashSet<String>>::new();
    for list in message.expansions.iter().filter(|list| list.errors_to.is_some()) {
        if asks(notify_of(message, list.recipient), Event::Success) {
            lists.entry(list.recipient).or_default().insert(Expansion::key(&list.address));
        }
    }
    lists.retain(|number, keys| {
        message.recipients.get(*number as usize).is_some_and(|entry| {
            let mut done = entry.done.iter();
            entry.is_open() && done.all(|key| keys.contains(key) || Target::is_key_of_copy(key))
        })
    });
    lists.into_keys().collect()
}

/// The facts that decide what the next hop may report about a recipient.
#[derive(Clone, Copy)]
pub(crate) struct NextHopDsn<'a> {
    pub(crate) message: &'a QueuedMessage,
    pub(crate) routing: &'a dyn Routing,
    /// How far the sender's address can be trusted.
    pub(crate) path: ReturnPath,
    pub(crate) recipient_index: u32,
    /// See [`has_sibling_addresses`].
    pub(crate) has_sibling_addresses: bool,
}

impl NextHopDsn<'_> {
    /// Returns the `RCPT` command for a final address with this return path.
    pub(crate) fn rcpt_for(
        self,
        target: &Target,
        return_path: &str,
        success_recipient: Option<SuccessRecipient>,
    ) -> Rcpt {
        let Self { message, recipient_index, .. } = self;
        let address = target.address.clone();
        if target.is_blind {
            return Rcpt { address, notify: "NEVER".to_owned(), original: String::new() };
        }
        let reported = reported_name(message, recipient_index);
        let is_changed = !AddrSpec::new(reported.address).is_same(&address);
        let original =
            if is_changed { self.orcpt_after_change(reported) } else { reported.orcpt.to_owned() };
        if return_path != message.envelope.sender {
            // The sender's options do not apply to another return path (RFC 3461 §5.2.7.3).
            let is_member = return_path == sender_for(message, recipient_index);
            let original = if is_member { original } else { String::new() };
            return Rcpt { address, notify: String::new(), original };
        }
        // The next hop would name the final address in its report.
        let is_private = is_changed && !self.is_same_mailbox(reported.address, &address);
        let may_report_success = !is_private && success_recipient.is_some_and(|it| !it.is_expanded);
        let notify = passed_notify(
            notify_of(message, recipient_index),
            may_report_success,
            &message.envelope,
            self.path,
        );
        Rcpt { address, notify, original }
    }

    /// Returns the `ORCPT` for a final address that differs from the given one.
    fn orcpt_after_change(self, reported: ReportedName<'_>) -> String {
        if !reported.orcpt.is_empty() {
            return reported.orcpt.to_owned();
        }
        // Without an `ORCPT` from the client, the given address serves as one. That is skipped if
        // it is shared with another recipient, who may be a blind copy.
        if shares_given_address(self.message, self.recipient_index) {
            return String::new();
        }
        orcpt(reported.address)
    }

    /// Whether an address has only moved to another one of our domains, such as that of a mail
    /// store.
    fn is_same_mailbox(self, given: &str, final_address: &str) -> bool {
        let final_address = AddrSpec::new(final_address);
        AddrSpec::new(given).local().eq_ignore_ascii_case(final_address.local())
            && self.routing.is_own_domain(final_address.domain())
    }
}
