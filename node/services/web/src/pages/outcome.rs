//! A line in a table of mail: a message or a refusal, with the fate of its recipients.

use maud::{Html, html};
use ppsw_base::units::counted;
use ppsw_log_search::{End, Event, MessageHistory, Recipient, State};
use ppsw_policy::{Configuration, lists::TRANSPORT};

use super::time;
use crate::search::time_ms;

/// The most recipients of one message that a table shows.
const OUTCOMES_MAX: usize = 10;

/// A message or a refusal in a table of mail.
#[derive(Debug, Default)]
pub(crate) struct Row {
    pub(crate) time_ms: u64,
    /// The id of the message, which is empty for a refusal.
    pub(crate) id: String,
    /// The envelope sender.
    pub(crate) sender: String,
    /// The user who views the table has sent this message.
    pub(crate) is_sent: bool,
    pub(crate) outcomes: Vec<RecipientOutcome>,
}

/// The outcome of a message for one recipient.
#[derive(Debug)]
pub(crate) struct RecipientOutcome {
    /// Empty if the client was refused before it named a recipient.
    pub(crate) address: String,
    pub(crate) status: DeliveryStatus,
    /// The reply of a server, or a reason.
    pub(crate) detail: String,
}

/// The state of a delivery, in the terms in which users and the help desk see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DeliveryStatus {
    Queued,
    Held,
    HeldAsSpam,
    Released,
    /// It was held as spam, and has been deleted or has expired.
    Deleted,
    Deferred,
    Bounced,
    Delivered,
    Forwarded,
    /// An operator, an alias or a router has sent it to another address instead.
    Redirected,
    /// The list may have sent it to its members, or may hold it.
    AtList,
    Rejected,
    RejectedForNow,
}

impl DeliveryStatus {
    /// Returns the status for one address of a message. `end` is the latest state of the delivery
    /// to that address.
    pub(crate) fn at_end(history: &MessageHistory, end: &End) -> Self {
        let events = &history.events;
        // The log events behind `end` tell a real delivery from a discard or a handover to a list.
        let final_events = events.iter().filter(|it| it.time == end.time && it.text == end.reply);
        match end.state {
            State::New => Self::Queued,
            State::Held if events.iter().any(|event| event.held_as_spam) => Self::HeldAsSpam,
            State::Held => Self::Held,
            State::Deferred => Self::Deferred,
            State::Bounced | State::Replaced => Self::Bounced,
            State::Delivered if final_events.clone().any(|it| it.discarded) => Self::Bounced,
            State::Delivered if final_events.clone().any(|it| it.transport == TRANSPORT) => {
                Self::AtList
            }
            State::Delivered => Self::Delivered,
        }
    }

    /// Describes a recipient to the help desk. A person's mail that has gone to somebody else must
    /// not appear as delivered.
    pub(crate) fn for_recipient(
        configuration: &Configuration,
        history: &MessageHistory,
        recipient: &Recipient,
    ) -> Self {
        // Mail is diverted if the address led to other addresses, none of which is the owner's
        // mailbox.
        let is_diverted = recipient.owner.account().is_some_and(|id| {
            let mut targets = recipient.led_to.keys();
            !recipient.led_to.is_empty()
                && !targets.any(|target| configuration.is_same_mailbox(&id.address, target))
        });
        match Self::at_end(history, &recipient.end) {
            Self::Delivered if is_diverted || recipient.is_redirected => Self::Redirected,
            status => status,
        }
    }

    pub(super) fn markup(self) -> Html {
        let (class, text) = match self {
            Self::Queued => ("warn", "On its way"),
            Self::Held => ("warn", "Held for review"),
            Self::HeldAsSpam => ("warn", "Held as spam"),
            Self::Released => ("good", "Released"),
            Self::Deleted => ("bad", "Deleted from quarantine"),
            Self::Deferred => ("warn", "Delayed"),
            Self::Bounced => ("bad", "Not delivered"),
            Self::Delivered => ("good", "Delivered"),
            Self::Forwarded => ("good", "Forwarded"),
            Self::Redirected => ("warn", "Sent to another address"),
            Self::AtList => ("good", "Passed to the list"),
            Self::Rejected => ("bad", "Rejected"),
            Self::RejectedForNow => ("warn", "Rejected for now"),
        };
        html! { span class={ "fate " (class) } { (text) } }
    }
}

impl Row {
    pub(crate) fn from_refusal(event: &Event) -> Self {
        let status =
            if event.permanent { DeliveryStatus::Rejected } else { DeliveryStatus::RejectedForNow };
        let mut addresses: Vec<String> = event.all_addresses().cloned().collect();
        // A single recipient is logged in two fields.
        addresses.dedup();
        if addresses.is_empty() {
            addresses.push(String::new());
        }

        let outcomes = addresses.into_iter().map(|address| RecipientOutcome {
            address,
            status,
            detail: event.text.clone(),
        });
        Self {
            time_ms: time_ms(&event.time),
            // Before `MAIL`, only the client is known.
            sender: event.sender.clone().unwrap_or_else(|| event.client.clone()),
            outcomes: outcomes.collect(),
            ..Self::default()
        }
    }

    pub(super) fn when(&self) -> String {
        time(self.time_ms)
    }

    /// Lists the recipients. `visible_part` returns the part of a detail that the reader may see.
    pub(super) fn outcomes(&self, visible_part: fn(&str) -> &str) -> Html {
        let omitted = self.outcomes.len().saturating_sub(OUTCOMES_MAX);
        // If the list is cut short, move successful deliveries to its end, so that failures stay
        // visible. The first recipient keeps its place.
        let mut outcomes: Vec<&RecipientOutcome> = self.outcomes.iter().collect();
        if omitted > 0
            && let Some(others) = outcomes.get_mut(1..)
        {
            others.sort_by_key(|outcome| outcome.status == DeliveryStatus::Delivered);
        }
        html! {
            ul.outcomes {
                @for RecipientOutcome { address, status, detail } in outcomes.into_iter().take(OUTCOMES_MAX) {
                    li {
                        (status.markup()) " " bdi { (address) }
                        @let has_arrived = matches!(
                            status,
                            DeliveryStatus::Delivered | DeliveryStatus::Redirected | DeliveryStatus::AtList
                        );
                        @if !has_arrived && !detail.is_empty() {
                            span.soft { bdi { (visible_part(detail)) } }
                        }
                    }
                }
                @if omitted > 0 { li.soft { "and " (counted(omitted, "more recipient")) } }
            }
        }
    }
}

/// Renders an envelope sender, and explains the empty one.
pub(super) fn sender(address: &str) -> Html {
    html! { @if address.is_empty() { "A mail system (bounce or notice)" } @else { bdi { (address) } } }
}

/// Warns that a search has missed a part of the logs.
pub(super) fn gaps(is_complete: bool) -> Html {
    html! {
        @if !is_complete {
            div.notice.warn role="alert" {
                p { "Some mail may be missing here, because a server is down, has just started, or has run out of time. Try again in a minute." }
            }
        }
    }
}
