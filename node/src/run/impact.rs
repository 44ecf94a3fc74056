//! Estimates the impact of a new version of the configuration, before it is pushed.
//!
//! Two samples of recipients are run through both the running and the new version: one from the
//! queue, and one from recent arrivals in the mail log. Those that would be refused or routed
//! differently are counted.

use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use ppsw_base::{Clock as _, SystemClock, UnixMs};
use ppsw_client::reply::printable;
use ppsw_control::limits::IMPACT_ADDRESSES_MAX;
use ppsw_deliver::traits::{context_of, recipients_of};
use ppsw_interface::deferrals::person_of;
use ppsw_log_search::{Place, Since, newest_lines};
use ppsw_mail::message::date::rfc3339;
use ppsw_policy::{
    Configuration,
    offline::{Client, Comparison, Difference, Envelope},
    route::{MessageContext, QueuedRecipient},
};
use ppsw_proto::control as pb;
use ppsw_spool::queue::Partition;
use serde::Deserialize;

/// The time limit for each of the two samples. It is short because an operator is waiting.
const SAMPLE_TIME: Duration = Duration::from_millis(200);

/// Recipients in each sample.
const SAMPLE_RECIPIENTS_MAX: u64 = 5_000;

/// Recipients of one message in a sample, so that a mailing list does not fill it.
const RECIPIENTS_PER_MESSAGE_MAX: usize = 100;

/// The end of the mail log that is read, across rotations: some thousands of messages.
const LOG_BYTES: usize = 4 << 20;

/// The time for decompressing rotated files.
const LOG_TIME: Duration = Duration::from_millis(500);

/// Mail that is older than a day is not recent.
const RECENT_MS: u64 = 24 * 3_600_000;

/// The most refused recipients that a node reports as examples.
const EXAMPLES_MAX: usize = 3;

/// The fields of an event in the mail log on which rules can depend.
#[derive(Default, Deserialize)]
#[serde(default)]
struct LogEvent {
    time: String,
    event: String,
    sender: String,
    recipients: Vec<String>,
    client: Option<SocketAddr>,
    client_name: Option<String>,
    helo: Option<String>,
    server: Option<SocketAddr>,
    personality: String,
    tls: Option<String>,
    authenticated: Option<String>,
    discarded: bool,
}

impl LogEvent {
    /// Returns `None` for a message that has not come from a client.
    fn envelope(&self, recipient: &str) -> Option<Envelope> {
        let client = Client {
            name: self.client_name.clone(),
            server: self.server.map(|server| server.ip()),
            port: self.server.map(|server| server.port()),
            user: self.authenticated.clone(),
            tls: self.tls.is_some(),
            ..Client::new(self.client?.ip())
        };
        Some(Envelope {
            helo: self.helo.clone(),
            sender: self.sender.clone(),
            recipients: vec![recipient.to_owned()],
            ..Envelope::new(client)
        })
    }
}

/// A recipient in a sample.
struct Case<'a> {
    context: MessageContext<'a>,
    recipient: QueuedRecipient<'a>,
    /// The SMTP transaction to replay through the ACLs. With `None`, only the routing is compared:
    /// queued mail has passed the ACLs already, and mail without a client never meets them.
    envelope: Option<Envelope>,
}

impl Case<'_> {
    /// Returns how the later version in `comparison` treats this recipient differently, if it does.
    async fn difference(&self, comparison: &Comparison) -> Option<Difference> {
        if let Some(envelope) = &self.envelope
            && let Some(reply) = comparison.new_refusal(envelope).await
        {
            return Some(Difference::Refused(reply.summary()));
        }
        comparison.route(&self.context, &self.recipient).await
    }
}

/// The results of a sample so far, and its deadline.
struct Sample {
    counts: pb::ImpactCounts,
    /// The first few distinct addresses behind the counts. They let the control plane tell many
    /// messages for one person from a mistake that affects many people.
    addresses: pb::ImpactAddresses,
    deadline: Instant,
}

impl Sample {
    fn begin() -> Self {
        let deadline = SystemClock.instant() + SAMPLE_TIME;
        Self {
            counts: pb::ImpactCounts::default(),
            addresses: pb::ImpactAddresses::default(),
            deadline,
        }
    }

    fn has_reached_limit(&self) -> bool {
        self.counts.checked >= SAMPLE_RECIPIENTS_MAX || SystemClock.instant() >= self.deadline
    }
}

/// The check of one version on one node.
pub(super) struct Assessment {
    /// The running version compared with the new one.
    running_to_new: Comparison,
    impact: pb::PushImpact,
}

impl Assessment {
    pub(super) fn new(running: &Arc<Configuration>, new: &Arc<Configuration>) -> Self {
        Self { running_to_new: Comparison::new(running, new), impact: pb::PushImpact::default() }
    }

    /// Checks the oldest mail in `partitions`, and the newest in the mail log. Blocks.
    pub(super) async fn run(mut self, partitions: &[Partition], log: &Place) -> pb::PushImpact {
        let queued = self.sample_queued(partitions).await;

        let oldest = UnixMs(SystemClock.now().0.saturating_sub(RECENT_MS));
        let deadline = SystemClock.instant() + LOG_TIME;
        let (lines, problems) =
            newest_lines(log, Since::new(oldest.0), LOG_BYTES, || SystemClock.instant() < deadline);
        self.impact.gaps.extend(problems);
        let recent = self.sample_recent(&lines, oldest).await;

        pb::PushImpact {
            queued: Some(queued.counts),
            queued_addresses: Some(queued.addresses),
            recent: Some(recent.counts),
            recent_addresses: Some(recent.addresses),
            ..self.impact
        }
    }

    /// Samples the unfinished recipients in the queue. The sample is `partial` if it omits any.
    async fn sample_queued(&mut self, partitions: &[Partition]) -> Sample {
        let mut sample = Sample::begin();
        for partition in partitions {
            self.impact.partitions.push(partition.id());
            // Events do not pass the routers.
            for message in partition.messages().filter(|it| it.envelope.event_for().is_none()) {
                let unfinished = std::iter::zip(0_u32.., &message.recipients)
                    .filter(|(_, state)| state.is_open());
                let mut unfinished = unfinished.map(|(number, _)| number);
                let numbers: Vec<u32> =
                    unfinished.by_ref().take(RECIPIENTS_PER_MESSAGE_MAX).collect();
                sample.counts.partial |= unfinished.next().is_some();
                for recipient in recipients_of(&message, &numbers) {
                    if sample.has_reached_limit() {
                        sample.counts.partial = true;
                        return sample;
                    }
                    let case = Case { context: context_of(&message), recipient, envelope: None };
                    self.check(&case, &mut sample).await;
                }
            }
        }
        sample
    }

    /// Samples the arrivals in these lines of the mail log, from the newest back to `oldest`.
    async fn sample_recent(&mut self, lines: &[u8], oldest: UnixMs) -> Sample {
        let mut sample = Sample::begin();
        let oldest = rfc3339(oldest);
        for line in lines.rsplit(|byte| *byte == b'\n') {
            // The first and the last line may be incomplete, and other events have other members.
            let Ok(logged) = serde_json::from_slice::<LogEvent>(line) else { continue };
            // Both times are in UTC with a fixed width, so they can be compared as strings.
            if logged.time < oldest {
                return sample;
            }
            if logged.event != "arrival" || logged.discarded {
                continue;
            }

            sample.counts.partial |= logged.recipients.len() > RECIPIENTS_PER_MESSAGE_MAX;
            let context = MessageContext {
                sender: &logged.sender,
                personality: &logged.personality,
                ..MessageContext::default()
            };
            for address in logged.recipients.iter().take(RECIPIENTS_PER_MESSAGE_MAX) {
                if sample.has_reached_limit() {
                    sample.counts.partial = true;
                    return sample;
                }
                let recipient = QueuedRecipient::new(address);
                let case = Case { context, recipient, envelope: logged.envelope(address) };
                self.check(&case, &mut sample).await;
            }
        }
        // We ran out of lines before reaching `oldest`. If that is due to the limit on reading, the
        // log may contain recent mail that we have not seen.
        sample.counts.partial |= lines.len() >= LOG_BYTES;
        sample
    }

    /// Compares how the versions treat one recipient, and adds the result to the counts.
    async fn check(&mut self, case: &Case<'_>, sample: &mut Sample) {
        let Sample { counts, addresses, .. } = sample;
        // Variants of an address in case or subaddress are listed only once.
        let base_address = person_of(case.recipient.address);
        counts.checked += 1;
        add_address(&mut addresses.checked, &base_address);
        // Mail is *withheld* if it is deferred because its address has changed owner.
        if self.running_to_new.withholds(&case.context, &case.recipient).await {
            counts.withheld += 1;
        }

        match case.difference(&self.running_to_new).await {
            Some(Difference::Refused(why)) => {
                counts.refused += 1;
                add_address(&mut addresses.refused, &base_address);
                add_address(&mut addresses.affected, &base_address);
                self.add_example(case.recipient.address, &why);
            }
            Some(Difference::Rerouted) => {
                counts.rerouted += 1;
                add_address(&mut addresses.affected, &base_address);
            }
            None => {}
        }
    }

    fn add_example(&mut self, address: &str, why: &str) {
        let examples = &mut self.impact.examples;
        if examples.len() < EXAMPLES_MAX
            && !examples.iter().any(|example| example.starts_with(address))
        {
            examples.push(printable(&format!("{address}: {why}")));
        }
    }
}

/// Adds an address to a list, unless it is already there or the list is full.
fn add_address(list: &mut Vec<String>, address: &str) {
    if list.len() < IMPACT_ADDRESSES_MAX && !list.iter().any(|listed| listed == address) {
        list.push(address.to_owned());
    }
}
