//! Tells moderators about held messages: about each one, or in summaries when there are many.
//!
//! A summary is triggered by a message to `LIST-moderate+summary.TIME`. The list queues that
//! message together with a held one, and defers it until `TIME`. So the summary survives the
//! failure of a node.

use std::{cmp::Reverse, time::Duration};

use ppsw_base::{Envelope, MessageId, SenderKind, UnixMs, levels::SUMMARY_LEVEL};
use ppsw_client::envelope::RecipientResult;
use ppsw_interface::Cluster as _;
use ppsw_list_rules::{Notice, Received, Settings, Waiting};
use ppsw_mail::AddrSpec;
use ppsw_policy::{
    lists::{self, List},
    route::{MessageContext, RouteResult, route},
};
use ppsw_sys::blocking;
use tokio::time::timeout;

use super::{Job, ListError, done, held::held_recipients};

/// The prefix of the key in the address of a summary. The time follows it, in seconds since 1970.
const SUMMARY: &str = "summary.";

/// A summary waits this long after its period, so that the last held messages are stored.
const SUMMARY_DELAY: Duration = Duration::from_secs(5);

/// Held messages that a summary counts, and those that it shows.
const COUNTED_MAX: usize = 10_000;
const SHOWN_MAX: usize = 200;

/// How much of each held message is read to find its author and subject.
const HEAD_BYTES_MAX: usize = 32 << 10;

/// How long routing may take to find a moderator. After that, one is assumed to be reachable.
const ROUTING_TIMEOUT: Duration = Duration::from_secs(3);

/// The kinds of message that wait for a moderator.
#[derive(Clone, Copy)]
pub(super) enum HeldKind<'a> {
    Post {
        why: &'a str,
    },
    /// A request to subscribe.
    Request {
        subscriber: &'a str,
    },
}

/// The result that routing predicts for a notice. The best result among its recipients counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum NoticeFate {
    /// It waits in the queue, like a bounce that cannot be delivered.
    Fails,
    /// It reaches the posting address of a list.
    Discarded,
    MayArrive,
}

impl Job<'_> {
    /// Asks the moderators about the message that is held as `id`, now or in the next summary.
    pub(super) async fn tell_moderators(
        &mut self,
        id: MessageId,
        held: HeldKind<'_>,
    ) -> Result<(), ListError> {
        let deps = self.deps();
        let reply_to = self.moderation_address(id)?;

        // Send a notice now if summaries are switched off or not yet supported by the cluster, if
        // this attempt repeats an earlier one, or if the list is within its hourly limit.
        if !Settings::of(self.configuration.tables(), &self.list).batches_notices
            || !deps.plane.supports(SUMMARY_LEVEL)
            || deps.is_repeated_attempt(self.message.id, &self.list.other("moderators")).await
            || deps.may_notify(&self.list).await
        {
            let page = self.held_page();
            let list = &self.list;
            let page = page.as_deref();
            let notice = match held {
                HeldKind::Post { why } => Notice::held(list, &self.received, why, reply_to, page),
                HeldKind::Request { subscriber } => {
                    Notice::requested(list, subscriber, reply_to, page)
                }
            };
            return self.send_to_moderators(notice).await;
        }

        // Otherwise queue the trigger of a summary, unless a queued one will cover this message.
        let Some(due) = deps.next_summary(&self.list).await else { return Ok(()) };
        let ending = format!("moderate+{SUMMARY}{}", due.plus(SUMMARY_DELAY).0 / 1_000);
        let envelope = Envelope {
            sender: String::new(),
            message_id_field: String::new(),
            ..self.envelope_to(&ending)
        };
        let from = self.list.other("request");
        self.queue_own(envelope, &from, "Summary of held messages").await.map(drop)
    }

    /// Returns the time of the summary that this message stands for, if it does.
    pub(super) fn summary_time(&self, key: &str) -> Option<UnixMs> {
        let seconds: u64 =
            key.strip_prefix(SUMMARY).filter(|_| self.is_queued_by_list())?.parse().ok()?;
        Some(UnixMs(seconds.saturating_mul(1_000)))
    }

    /// Sends the summary of all held messages, or defers its trigger until it is `due`.
    pub(super) async fn summarise(&mut self, due: UnixMs) -> Result<RecipientResult, ListError> {
        if self.deps().clock.now() < due {
            let text = "the next summary for the moderators is not due yet".to_owned();
            return Ok(RecipientResult::Suspended { text, rule: None, until: due });
        }

        let plane = &self.deps().plane;
        let mut held = Vec::new();
        for recipient in held_recipients(&self.list) {
            held.extend(plane.held(recipient, COUNTED_MAX).await);
        }
        if held.is_empty() {
            return Ok(done("no summary is needed, because nothing is held"));
        }

        held.sort_by_key(|item| Reverse(item.received_ms));
        let mut newest = Vec::new();
        for id in held.iter().take(SHOWN_MAX).filter_map(|item| item.id.parse::<MessageId>().ok()) {
            let Some(head) = plane.read_message(id.to_string(), HEAD_BYTES_MAX).await else {
                continue;
            };
            let message = blocking::run(move || Received::read(&head)).await;
            newest.push(Waiting { message, decide: self.moderation_address(id)? });
        }

        let notice = Notice::summary(&self.list, held.len(), &newest, self.held_page().as_deref());
        self.send_to_moderators(notice).await?;
        Ok(done("sent a summary to the moderators"))
    }

    /// Sends a notice to the moderators, or to the managers if it reaches no moderator. If another list
    /// would discard that too, the postmaster gets it.
    async fn send_to_moderators(&mut self, mut notice: Notice) -> Result<(), ListError> {
        let has_moderators = self.configuration.tables().len(&self.list.table("moderators")) > 0;
        let mut fate = self.fate_of_notice(&notice.to).await;
        if has_moderators && fate != NoticeFate::MayArrive {
            notice.to = self.list.other("owner");
            fate = self.fate_of_notice(&notice.to).await;
        }
        if fate == NoticeFate::Discarded {
            notice.to = format!("postmaster@{}", self.configuration.options().qualify_domain);
        }
        self.send(&notice).await
    }

    async fn fate_of_notice(&self, address: &str) -> NoticeFate {
        let origin = self.deps().origin();
        let context = MessageContext {
            personality: &origin.personality,
            kind: Some(SenderKind::Notice),
            ..MessageContext::default()
        };
        let routing = route(self.configuration.routes(), &*self.deps().dns, &context, address);
        let Ok(targets) = timeout(ROUTING_TIMEOUT, Box::pin(routing)).await else {
            return NoticeFate::MayArrive;
        };
        let is_list = |address: &str| {
            let name = AddrSpec::new(address).local().to_ascii_lowercase();
            self.configuration.tables().has(&List { name: &name, ..self.list }.table("members"))
        };
        // Copies that a router with `unseen` makes do not count as reaching somebody.
        let fates = targets.iter().filter(|it| it.copy.is_none()).map(|it| match &it.result {
            RouteResult::Fail(_) => NoticeFate::Fails,
            RouteResult::Deliver(to)
                if to.transport == lists::TRANSPORT && is_list(&it.address) =>
            {
                NoticeFate::Discarded
            }
            _ => NoticeFate::MayArrive,
        });
        fates.max().unwrap_or(NoticeFate::Fails)
    }

    /// Returns the URL of the page with the list's held messages, if the site has web pages.
    fn held_page(&self) -> Option<String> {
        let url = &self.deps().site.settings.url;
        if url.is_empty() {
            return None;
        }
        Some(format!("{url}/manage/lists/{}/held", self.list.name))
    }
}
