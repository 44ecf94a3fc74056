//! Decides whether one final address was tried at the right times, from what its server and the operator have seen.

use std::{ops::Range, time::Duration};

pub(super) const RETRY: Duration = Duration::from_secs(40);

/// How long an address may stay untried although nothing keeps it waiting.
const PROMISE: Duration = Duration::from_secs(3);

/// The time after a change of leader in which a message may be left alone.
const TAKEOVER_GRACE: Duration = Duration::from_secs(31);

/// Events that are this close may have happened in either order.
const BLUR: Duration = Duration::from_millis(250);

const TICK: Duration = Duration::from_millis(100);

pub(super) type Span = Range<Duration>;

/// Something that has happened to a message, to the hosts of a zone, or to the partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Event {
    Hold(usize),
    Release(usize),
    Retry(usize),
    Drop(usize, u32),
    /// A command has stopped the transactions of the message, without changing when anything is due.
    Interruption(usize),
    Suspend(&'static str),
    Resume(&'static str),
    Election,
}

type History = [(Span, Event)];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Deferred,
    Failed,
    Accepted,
}

/// An `RCPT` command.
#[derive(Clone, Copy, Debug)]
pub(super) struct Try {
    pub(super) at: Duration,
    pub(super) answer: Answer,
}

#[derive(Clone, Debug)]
pub(super) struct Mailbox {
    pub(super) message: usize,
    pub(super) recipients: &'static [u32],
    pub(super) zone: &'static str,
    /// Its host refuses connections until then.
    pub(super) opens: Duration,
    pub(super) rcpt_delay: Duration,
    pub(super) dot_delay: Duration,
    /// The number of tries that are deferred.
    pub(super) deferrals: usize,
    pub(super) is_unknown: bool,
    pub(super) tries: Vec<Try>,
    /// The times of its final dots.
    pub(super) deliveries: Vec<Duration>,
}

/// Returns the last event of some kinds that was complete before a time.
fn last_before(history: &History, time: Duration, wanted: fn(&Event) -> bool) -> Option<&Event> {
    history.iter().rfind(|(span, event)| span.end < time && wanted(event)).map(|it| &it.1)
}

/// Whether an event of some kinds has overlapped a span.
fn happens_in(history: &History, span: &Span, wanted: fn(&Event) -> bool) -> bool {
    history.iter().any(|(at, event)| at.start <= span.end && span.start <= at.end && wanted(event))
}

const fn wakes(event: &Event) -> bool {
    matches!(event, Event::Release(_) | Event::Retry(_))
}

/// Whether an event may end a transaction before its answer has been read.
const fn interrupts(event: &Event) -> bool {
    matches!(event, Event::Hold(_) | Event::Drop(..) | Event::Interruption(_) | Event::Election)
}

impl Mailbox {
    pub(super) fn is_concerned(&self, event: &Event) -> bool {
        match event {
            Event::Hold(message)
            | Event::Release(message)
            | Event::Retry(message)
            | Event::Drop(message, _)
            | Event::Interruption(message) => *message == self.message,
            Event::Suspend(zone) | Event::Resume(zone) => *zone == self.zone,
            Event::Election => true,
        }
    }

    /// `history` has the events that concern this mailbox.
    pub(super) fn judge(&self, history: &History, end: Duration) -> Result<(), String> {
        self.check_prohibitions(history)?;
        self.check_retry_times(history)?;
        self.check_duties(history, end)
    }

    fn is_dropped(&self, history: &History, time: Duration) -> bool {
        self.recipients.iter().all(|recipient| {
            let drop = Event::Drop(self.message, *recipient);
            history.iter().any(|(span, event)| span.end < time && *event == drop)
        })
    }

    /// Whether a command that has returned forbids a transaction.
    fn is_forbidden(&self, history: &History, time: Duration) -> bool {
        let hold =
            last_before(history, time, |it| matches!(it, Event::Hold(_) | Event::Release(_)));
        let rule =
            last_before(history, time, |it| matches!(it, Event::Suspend(_) | Event::Resume(_)));
        matches!(hold, Some(Event::Hold(_)))
            || matches!(rule, Some(Event::Suspend(_)))
            || self.is_dropped(history, time)
    }

    fn check_prohibitions(&self, history: &History) -> Result<(), String> {
        if self.deliveries.len() > 1 {
            return Err("it got several copies".to_owned());
        }
        let tries = self.tries.iter().map(|it| it.at);
        for at in tries.clone().chain(self.deliveries.iter().copied()) {
            let just_after = at + Duration::from_millis(1);
            if self.is_forbidden(history, at) && self.is_forbidden(history, just_after) {
                return Err(format!("it was tried at {at:?}, against a command"));
            }
        }
        if self.deliveries.first().is_some_and(|delivery| tries.max() > Some(*delivery)) {
            return Err("it was tried after its delivery".to_owned());
        }
        Ok(())
    }

    fn is_interrupted(&self, history: &History, one: Try) -> bool {
        happens_in(history, &(one.at..one.at + self.rcpt_delay + BLUR), interrupts)
    }

    fn check_retry_times(&self, history: &History) -> Result<(), String> {
        for (one, next) in self.tries.iter().zip(self.tries.iter().skip(1)) {
            let is_early = match one.answer {
                _ if self.is_interrupted(history, *one) => false,
                Answer::Failed => true,
                Answer::Accepted => false,
                Answer::Deferred => {
                    next.at + BLUR < one.at + self.rcpt_delay + RETRY
                        && !happens_in(history, &(one.at.saturating_sub(BLUR)..next.at), wakes)
                }
            };
            if is_early {
                return Err(format!("it was tried at {:?}, before its time", next.at));
            }
        }
        Ok(())
    }

    /// Whether an address has to be tried at a moment, unless something keeps it waiting.
    fn is_due(&self, history: &History, time: Duration) -> bool {
        if self.deliveries.first().is_some_and(|at| *at <= time) {
            return false;
        }
        let Some(last) = self.tries.iter().rfind(|it| it.at <= time) else {
            // A host that was closed is probed at least as often as the retry rule says.
            return self.opens.is_zero() || time > self.opens + RETRY;
        };
        let answered = last.at + self.rcpt_delay;
        match last.answer {
            _ if time < answered => false,
            Answer::Failed => false,
            Answer::Accepted => true,
            Answer::Deferred => {
                time > answered + RETRY || happens_in(history, &(last.at + BLUR..time), wakes)
            }
        }
    }

    fn check_duties(&self, history: &History, end: Duration) -> Result<(), String> {
        let mut overdue = Duration::ZERO;
        let mut time = Duration::ZERO;
        while time < end {
            time += TICK;
            let grace = time.saturating_sub(TAKEOVER_GRACE)..time;
            let is_excused = self.is_forbidden(history, time)
                || happens_in(history, &(time..time), |_| true)
                || happens_in(history, &grace, |it| *it == Event::Election)
                || self.tries.iter().any(|it| it.at <= time && time < it.at + TICK);
            overdue = if self.is_due(history, time) && !is_excused {
                overdue + TICK
            } else {
                Duration::ZERO
            };
            if overdue > PROMISE {
                return Err(format!("it has been due for {overdue:?} at {time:?}"));
            }
        }
        Ok(())
    }
}
