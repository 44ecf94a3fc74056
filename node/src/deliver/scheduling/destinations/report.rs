//! Tells operators which mail waits and why, and ends slowdowns at their command.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use ppsw_base::{MessageId, MutexExt as _};
use ppsw_control::Recall;
use ppsw_proto::control as pb;

use super::{
    DestinationQueues,
    board::{Board, Ticket},
    pace::Pace,
    pattern::{DOMAIN, HOST, RECIPIENT},
    troubles::Trouble,
};

/// Slowed destinations that a node reports.
const REPORTED_MAX: usize = 100;

/// Limits of the policy are reported if this many transactions wait, or more than leave in a second.
const LONG_LINE: usize = 8;

/// Why a message waits for its turn.
pub(crate) struct Wait {
    pub(crate) why: String,
    pub(crate) time: Duration,
}

impl DestinationQueues {
    /// Describes the mail that limits hold back, beginning with the longest queue.
    pub(crate) fn slowed(&self) -> Vec<pb::SlowedDestination> {
        let board = self.board.locked();
        let now = self.clock.instant();
        let mut under: HashMap<(&str, usize), usize> = HashMap::new();
        if board.queues.values().any(|queue| queue.waiting > 0 && !queue.troubles.list.is_empty()) {
            for ticket in board.tickets() {
                if let Some((number, _)) = trouble_of(&board, ticket, now) {
                    *under.entry((&ticket.queue, number)).or_default() += 1;
                }
            }
        }
        let mut slowed = Vec::new();
        for (name, queue) in &board.queues {
            let waiting = queue.waiting + queue.behind.values().sum::<usize>();
            slowed.extend(describe(|| name.to_string(), &queue.pace, waiting, now));
            for (number, trouble) in queue.troubles.list.iter().enumerate() {
                let count = under.get(&(name, number)).copied().unwrap_or(0);
                let count = if count > 0 && count >= queue.waiting { waiting } else { count };
                slowed.extend(describe(
                    || trouble.pattern.describe(name),
                    &trouble.pace,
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
    pub(crate) fn why_waiting(&self, message: MessageId) -> Option<String> {
        self.wait_of(message).map(|wait| wait.why)
    }

    pub(crate) fn wait_of(&self, message: MessageId) -> Option<Wait> {
        let board = self.board.locked();
        let now = self.clock.instant();
        let ticket = board.tickets_of(message).min_by_key(|ticket| ticket.since)?;
        let slowed = trouble_of(&board, ticket, now).and_then(|(_, trouble)| {
            let name = trouble.pattern.describe(&ticket.queue);
            let reply = &trouble.pace.slowdown(now)?.reason;
            Some(format!(", because {name} is slowed down; last: {reply}"))
        });
        let reason = slowed.unwrap_or_else(|| format!(" at {}", ticket.queue));
        let why = format!("not tried yet: the message waits for its turn{reason}");
        Some(Wait { why, time: now.saturating_duration_since(ticket.since) })
    }

    /// Returns the slowdowns that concern a name, or all if it is empty. Forgetting them reaches the other nodes.
    pub(crate) fn recall(&self, name: &str, recall: Recall) -> Vec<pb::Remembered> {
        self.change(|board, now| {
            let mut found = Vec::new();
            let mut note = |subject: String, pace: &mut Pace| {
                found.extend(pace.slowdown(now).map(|slowdown| pb::Remembered {
                    kind: "slowed".to_owned(),
                    subject,
                    reason: slowdown.reason.clone(),
                    seconds_left: slowdown.ends.saturating_duration_since(now).as_secs(),
                    node: 0,
                }));
                if recall == Recall::Forget {
                    pace.lift_slowdown(now);
                }
            };
            for (queue_name, queue) in &mut board.queues {
                let first_word = queue_name.split([' ', ':']).next().unwrap_or_default();
                let is_named = name.is_empty()
                    || [first_word, queue_name].iter().any(|it| it.eq_ignore_ascii_case(name));
                if is_named {
                    note(queue_name.to_string(), &mut queue.pace);
                }
                let mut is_concerned = is_named;
                for trouble in &mut queue.troubles.list {
                    let mut parts = [HOST, DOMAIN, RECIPIENT]
                        .into_iter()
                        .filter_map(|part| trouble.pattern.part(part));
                    if is_named || parts.any(|part| part.eq_ignore_ascii_case(name)) {
                        is_concerned = true;
                        note(trouble.pattern.describe(queue_name), &mut trouble.pace);
                        if recall == Recall::Forget && !name.is_empty() {
                            board.woken.extend(trouble.wake(now));
                        }
                    }
                }
                if is_concerned && recall == Recall::Forget {
                    queue.troubles.forget_evidence();
                }
            }
            found
        })
    }
}

/// Returns the strictest trouble that concerns a ticket, with its number.
fn trouble_of<'a>(board: &'a Board, ticket: &Ticket, now: Instant) -> Option<(usize, &'a Trouble)> {
    let troubles = board.queues.get(&ticket.queue)?.troubles.list.iter().enumerate();
    let concerning = troubles.filter(|(_, it)| it.pattern.matches(&ticket.mail));
    let rates =
        concerning.filter_map(|(number, it)| Some((it.pace.slowdown(now)?.rate(), (number, it))));
    rates.min_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, found)| found)
}

/// Describes a slowdown, or limits for which mail is waiting.
fn describe(
    name: impl Fn() -> String,
    pace: &Pace,
    waiting: usize,
    now: Instant,
) -> Option<pb::SlowedDestination> {
    let limits = pace.limits(now)?;
    let slowdown = pace.slowdown(now);
    let per_hour = |rate: f64| (rate * 3_600.0).round() as u64;
    let is_long = waiting >= LONG_LINE || limits.rate.is_some_and(|rate| waiting as f64 > rate);
    // A suspicion that delays nothing is not worth an operator's attention.
    let is_slowed = slowdown.is_some_and(|slowdown| !slowdown.is_tentative || waiting > 0);
    (is_slowed || is_long).then(|| pb::SlowedDestination {
        name: name(),
        reply: slowdown.map(|slowdown| slowdown.reason.clone()).unwrap_or_default(),
        connections: limits.connections.unwrap_or(0),
        allowed_per_hour: limits.rate.map_or(0, |rate| per_hour(rate).max(1)),
        delivered_per_hour: per_hour(pace.measured(now)),
        waiting: waiting as u64,
    })
}
