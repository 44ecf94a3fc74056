//! Finds the events that the results of an attempt require, for the application that has sent the
//! message. Like bounces, they enter the queue together with those results.

use std::collections::BTreeSet;

use ppsw_base::{EventKind, Status, Submission, UnixMs};
use ppsw_mail::{
    AddrSpec,
    message::bounce::{self, Kind, asks},
    smtp::scope::{Step, names_dead_mailbox},
};
use ppsw_policy::route::Target;
use ppsw_spool::queue::{AddressStatus, Announcement, AttemptOutcome, QueuedMessage};

use super::dsn::{NoMessageId, describe_recipient};
use crate::{
    attempt::{
        dsn_options::{ReportedName, notify_of},
        result::{AddressResult, AttemptContext},
    },
    traits::ApplicationProgram,
};

/// A report to an application about one recipient.
#[derive(Clone, Debug)]
pub struct Event<'a> {
    pub kind: EventKind,
    pub submission: &'a Submission,
    /// The `Message-ID` of the message.
    pub message_id: &'a str,
    /// When the message was accepted.
    pub received: UnixMs,
    /// The recipient, as the application has named it.
    pub to: &'a str,
    /// The reason for a failure or a delay.
    pub text: String,
    /// The reply of the server that `text` is about, if the application may see it.
    pub reply: Option<String>,
    /// The application must not write to this recipient again.
    pub suppresses: bool,
}

impl AttemptContext<'_> {
    /// Adds the events for these results to their outcome. `current` is the message with all that has
    /// been announced so far.
    pub(crate) fn attach_events(
        &self,
        current: &QueuedMessage,
        results: &[AddressResult],
        program: &dyn ApplicationProgram,
        outcome: &mut AttemptOutcome,
    ) -> Result<(), NoMessageId> {
        let mut made = BTreeSet::new();
        for result in results {
            for &recipient in &result.address.recipients {
                let Some(event) = self.event_for(result, recipient) else { continue };
                let announcement = Announcement { recipient, kind: event.kind };
                if current.is_unannounced(announcement)
                    && made.insert((current.root_of(recipient), event.kind))
                {
                    let mut created = program.write_event(&event).ok_or(NoMessageId)?;
                    created.announces = Some(announcement);
                    created.about = vec![(recipient, result.address.key.clone())];
                    outcome.creates.push(created);
                }
            }
        }
        Ok(())
    }

    fn event_for(&self, result: &AddressResult, recipient: u32) -> Option<Event<'_>> {
        let envelope = &self.message.envelope;
        let submission = envelope.submission()?;
        let address = &result.address;
        let to = envelope.recipients.get(self.message.root_of(recipient) as usize)?.as_given();
        let is_hidden = address.is_blind
            || Target::is_key_of_copy(&address.key)
            || submission.unnamed.iter().any(|unnamed| unnamed == to);
        // The problems of a list's members concern its owner.
        let reports_problems = address.return_path == envelope.sender
            && asks(notify_of(self.message, recipient), bounce::Event::Failure);
        let kind = match result.verdict {
            _ if is_hidden || result.is_discarded => return None,
            // The message comes back from the filter, and is delivered then.
            AddressStatus::Delivered if result.is_at_content_filter => return None,
            AddressStatus::Delivered => EventKind::Delivered,
            _ if !reports_problems => return None,
            AddressStatus::Deferred { .. } => EventKind::Delayed,
            AddressStatus::Failed if is_suppressed(result) => EventKind::Suppressed,
            AddressStatus::Failed => EventKind::Bounced,
        };

        let suppresses = kind == EventKind::Bounced
            && result.status.is_permanent()
            && !address.has_sibling_addresses
            && AddrSpec::new(to).is_same(&address.rcpt.address)
            && result.reply.as_deref().is_some_and(|reply| {
                reply.code >= 500
                    && matches!(reply.step, Step::Rcpt | Step::Data)
                    && names_dead_mailbox(Status::find(&reply.text), &reply.text)
            });
        if !submission.wants_events && !suppresses {
            return None;
        }
        // This conceals the addresses behind an alias, as a bounce does.
        let name = ReportedName { address: to, orcpt: "" };
        let reported = describe_recipient(Kind::Failed, name, result, self.routing);
        Some(Event {
            kind,
            submission,
            message_id: &envelope.message_id_field,
            received: envelope.received,
            to,
            text: reported.text,
            reply: reported.reply,
            suppresses,
        })
    }
}

/// Whether this node has failed an address because it is suppressed.
pub(crate) fn is_suppressed(result: &AddressResult) -> bool {
    result.status == Status::SUPPRESSED && result.transport.is_empty()
}
