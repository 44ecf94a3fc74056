//! Tells operators which mail waits and why, and ends slowdowns at their command.
//!
//! A *slowdown* is a limit that was learned from the refusals of a destination. A *throttle*
//! applies one to a part of its mail, such as that of one sender.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use ppsw_base::{MessageId, MutexExt as _};
use ppsw_interface::DestinationAction;
use ppsw_proto::control as pb;

use super::{
    DestinationQueues,
    allocator::{QueueEntry, SlotAllocator},
    limiter::RateLimiter,
    pattern::{DOMAIN, HOST, RECIPIENT},
    throttles::Throttle,
};

/// Slowed destinations that a node reports.
const REPORTED_MAX: usize = 100;

/// Limits of the policy are reported if this many transactions wait, or more than leave in a
/// second.
const LONG_QUEUE: usize = 8;

/// Why a message waits for its turn.
pub(crate) struct WaitReason {
    pub(crate) reason: String,
    /// How long the message has waited so far.
    pub(crate) duration: Duration,
}

impl DestinationQueues {
    /// Describes the mail that limits hold back, beginning with the longest queue.
    pub fn slowed_destinations(&self) -> Vec<pb::SlowedDestination> {
        let allocator = self.allocator.locked();
        let now = self.clock.instant();
        let waiting_by_throttle = count_waiting_by_throttle(&allocator, now);

        // Describe the limits of each queue as a whole, and then those of its throttles.
        let mut slowed = Vec::new();
        for (name, queue) in &allocator.queues {
            let waiting = queue.waiting + queue.following_transactions.values().sum::<usize>();
            slowed.extend(describe_limits(|| name.to_string(), &queue.limiter, waiting, now));
            for (index, throttle) in queue.throttles.throttles.iter().enumerate() {
                let id = ThrottleId { queue: name, index };
                let count = waiting_by_throttle.get(&id).copied().unwrap_or(0);
                // A throttle that holds back the whole queue is also charged with the transactions
                // that are not queued yet.
                let count = if count > 0 && count >= queue.waiting { waiting } else { count };
                slowed.extend(describe_limits(
                    || throttle.pattern.describe(name),
                    &throttle.limiter,
                    count,
                    now,
                ));
            }
        }

        slowed.sort_by_key(|destination| std::cmp::Reverse(destination.waiting));
        slowed.truncate(REPORTED_MAX);
        slowed
    }

    /// Explains why a message waits for its turn, if it does.
    pub fn why_waiting(&self, message: MessageId) -> Option<String> {
        self.wait_reason(message).map(|wait| wait.reason)
    }

    /// Explains the wait of the message's transaction that has been queued for the longest time.
    pub(crate) fn wait_reason(&self, message: MessageId) -> Option<WaitReason> {
        let allocator = self.allocator.locked();
        let now = self.clock.instant();
        let entry = allocator.entries_of(message).min_by_key(|entry| entry.enqueued_at)?;
        let reason = if let Some((_, throttle)) = strictest_throttle(&allocator, entry, now)
            && let Some(slowdown) = throttle.limiter.slowdown(now)
        {
            let name = throttle.pattern.describe(&entry.queue);
            let reply = &slowdown.reason;
            format!(", because {name} is slowed down; last: {reply}")
        } else {
            format!(" at {}", entry.queue)
        };
        let why = format!("not tried yet: the message waits for its turn{reason}");
        Some(WaitReason { reason: why, duration: now.saturating_duration_since(entry.enqueued_at) })
    }

    /// Returns the slowdowns that concern a name, or all if it is empty. With
    /// [`DestinationAction::Forget`], also lifts them, which the other nodes then adopt.
    pub fn list_or_clear_hints(
        &self,
        name: &str,
        action: DestinationAction,
    ) -> Vec<pb::Remembered> {
        let selection = if name.is_empty() { Selection::All } else { Selection::Named(name) };
        let forgets = action == DestinationAction::Forget;
        let retries_early = forgets && selection != Selection::All;
        self.with_allocator(|allocator, now| {
            let mut found = Vec::new();
            for (queue_name, queue) in &mut allocator.queues {
                let is_queue_selected = selection.includes_queue(queue_name);
                if is_queue_selected {
                    let subject = queue_name.to_string();
                    found.extend(list_or_clear_slowdown(subject, &mut queue.limiter, action, now));
                }

                let mut is_anything_selected = is_queue_selected;
                for throttle in &mut queue.throttles.throttles {
                    if !is_queue_selected && !selection.includes_throttle(throttle) {
                        continue;
                    }
                    is_anything_selected = true;
                    let subject = throttle.pattern.describe(queue_name);
                    let limiter = &mut throttle.limiter;
                    found.extend(list_or_clear_slowdown(subject, limiter, action, now));
                    if retries_early {
                        allocator.early_retries.extend(throttle.take_early_retries(now));
                    }
                }

                if is_anything_selected && forgets {
                    queue.throttles.forget_deferrals();
                }
            }
            found
        })
    }
}

/// The slowdowns that an operator's command is about.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Selection<'a> {
    All,
    Named(&'a str),
}

impl Selection<'_> {
    /// Whether it selects a queue with all its throttles, by the queue's name or its first word.
    fn includes_queue(self, queue_name: &str) -> bool {
        let Self::Named(name) = self else { return true };
        let first_word = queue_name.split([' ', ':']).next().unwrap_or_default();
        first_word.eq_ignore_ascii_case(name) || queue_name.eq_ignore_ascii_case(name)
    }

    /// Whether it selects a single throttle, by its host, domain or recipient.
    fn includes_throttle(self, throttle: &Throttle) -> bool {
        let Self::Named(name) = self else { return true };
        let mut values =
            [HOST, DOMAIN, RECIPIENT].into_iter().filter_map(|part| throttle.pattern.part(part));
        values.any(|value| value.eq_ignore_ascii_case(name))
    }
}

/// Describes the slowdown of a limiter, if it has one, and lifts it if the operator wants it
/// forgotten.
fn list_or_clear_slowdown(
    subject: String,
    limiter: &mut RateLimiter,
    action: DestinationAction,
    now: Instant,
) -> Option<pb::Remembered> {
    let slowdown = limiter.slowdown(now)?;
    let remembered = pb::Remembered {
        kind: "slowed".to_owned(),
        subject,
        reason: slowdown.reason.clone(),
        seconds_left: slowdown.ends_at.saturating_duration_since(now).as_secs(),
        node: 0,
    };
    if action == DestinationAction::Forget {
        limiter.lift_slowdown(now);
    }
    Some(remembered)
}

#[derive(PartialEq, Eq, Hash)]
struct ThrottleId<'a> {
    queue: &'a str,
    /// The position among the throttles of that queue.
    index: usize,
}

/// Attributes each waiting transaction to its strictest throttle.
fn count_waiting_by_throttle(
    allocator: &SlotAllocator,
    now: Instant,
) -> HashMap<ThrottleId<'_>, usize> {
    let mut counts = HashMap::new();
    let mut queues = allocator.queues.values();
    if !queues.any(|queue| queue.waiting > 0 && !queue.throttles.throttles.is_empty()) {
        return counts;
    }
    for entry in allocator.entries() {
        if let Some((index, _)) = strictest_throttle(allocator, entry, now) {
            *counts.entry(ThrottleId { queue: &entry.queue, index }).or_default() += 1;
        }
    }
    counts
}

/// Returns the strictest throttle that concerns an entry, with its index.
fn strictest_throttle<'a>(
    allocator: &'a SlotAllocator,
    entry: &QueueEntry,
    now: Instant,
) -> Option<(usize, &'a Throttle)> {
    let queue = allocator.queues.get(&entry.queue)?;
    let mut strictest = None;
    let mut lowest_rate = f64::INFINITY;
    for (index, throttle) in queue.throttles.throttles.iter().enumerate() {
        if throttle.pattern.matches(&entry.mail.unpack())
            && let Some(slowdown) = throttle.limiter.slowdown(now)
            && let rate = slowdown.rate()
            && rate < lowest_rate
        {
            lowest_rate = rate;
            strictest = Some((index, throttle));
        }
    }
    strictest
}

/// Describes a slowdown, or limits for which mail is waiting.
fn describe_limits(
    name: impl Fn() -> String,
    limiter: &RateLimiter,
    waiting: usize,
    now: Instant,
) -> Option<pb::SlowedDestination> {
    let limits = limiter.limits(now)?;
    let slowdown = limiter.slowdown(now);
    let is_long = waiting >= LONG_QUEUE || limits.rate.is_some_and(|rate| waiting as f64 > rate);
    // A tentative slowdown that delays no mail is not worth an operator's attention.
    let is_slowed = slowdown.is_some_and(|slowdown| !slowdown.is_tentative || waiting > 0);
    if !is_slowed && !is_long {
        return None;
    }
    Some(pb::SlowedDestination {
        name: name(),
        reply: slowdown.map(|slowdown| slowdown.reason.clone()).unwrap_or_default(),
        connections: limits.connections.unwrap_or(0),
        allowed_per_hour: limits.rate.map_or(0, |rate| per_hour(rate).max(1)),
        delivered_per_hour: per_hour(limiter.measured_rate(now)),
        waiting: waiting as u64,
    })
}

fn per_hour(rate: f64) -> u64 {
    (rate * 3_600.0).round() as u64
}
