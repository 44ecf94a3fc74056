//! The limits of one destination on this node. Pure.
//!
//! The concurrency window follows the destination's answers. It starts small, grows by one with each
//! transaction that is answered, and halves after one that nobody answered. So a dead host occupies
//! only one slot. Large messages have a second window of the same size, because they may take minutes.
//! The limits of the policy ([`Pace`]) and the slowdowns come on top of that.

use std::{collections::HashMap, time::Instant};

use ppsw_base::MessageId;

use super::{
    line::{Lines, line_of},
    pace::{CONNECTIONS_MAX, Demand, Load, Pace},
    pattern::Pattern,
    pools::Slot,
    troubles::Troubles,
};
use crate::client::connections::Connections;

/// Transactions at once with a new destination: each answer allows one more.
pub(super) const WINDOW_FIRST: usize = 2;

/// Programs of one `pipe` transport at once: each is a process with its own memory.
const PIPES_MAX: usize = 8;

#[derive(Debug)]
pub(super) struct Queue {
    /// From 1 to `window_max`.
    window: usize,
    window_max: usize,
    /// Transactions that run, or that have been called.
    pub(super) running: usize,
    /// Those of them that have a large message.
    running_large: usize,
    /// Transactions in all lines.
    pub(super) waiting: usize,
    /// For long messages: their further transactions, which are in no line yet.
    pub(super) behind: HashMap<MessageId, usize>,
    /// The last transaction got an answer.
    pub(super) is_answering: bool,
    /// The queue is among those that the board serves in turn.
    pub(super) is_listed: bool,
    /// Counts the transactions that have left the lines.
    pub(super) turns: usize,
    /// The mail that no trouble holds back.
    pub(super) lines: Lines,
    pub(super) pace: Pace,
    pub(super) troubles: Troubles,
    pub(super) connections: Connections,
}

impl Queue {
    pub(super) fn new(is_program: bool, now: Instant) -> Self {
        Self {
            window: if is_program { PIPES_MAX } else { WINDOW_FIRST },
            window_max: if is_program { PIPES_MAX } else { CONNECTIONS_MAX as usize },
            running: 0,
            running_large: 0,
            waiting: 0,
            behind: HashMap::new(),
            is_answering: false,
            is_listed: false,
            turns: 0,
            lines: Lines::default(),
            pace: Pace::new(now),
            troubles: Troubles::default(),
            connections: Connections::default(),
        }
    }

    pub(super) fn load(&self, is_alone: bool, now: Instant) -> Load {
        let count = |count: usize| count.min(CONNECTIONS_MAX as usize * 2) as u32;
        let demand = Demand {
            wanted: count(self.running + self.waiting),
            open: count(self.connections.count().max(self.running)),
        };
        Load { demand, running: count(self.running), is_alone, now }
    }

    /// Whether the window has room for a transaction of this size. Large messages never take the last quarter of the slots.
    pub(super) fn has_room(&self, is_large: bool) -> bool {
        let has_room = match is_large {
            true => self.running_large < self.window.min(self.window_max * 3 / 4),
            false => self.running - self.running_large < self.window,
        };
        has_room && self.running < self.window_max
    }

    /// Returns the number of a trouble that holds this mail back.
    pub(super) fn obstacle(
        &self,
        mail: &Pattern<impl AsRef<str>>,
        is_retry: bool,
        load: Load,
    ) -> Option<usize> {
        let mut troubles = self.troubles.list.iter();
        troubles.position(|it| it.pattern.matches(mail) && !it.delay(is_retry, load).is_zero())
    }

    /// Whether other mail would be passed over if this started now.
    pub(super) fn has_mail_before(&self, mail: &Pattern<&str>) -> bool {
        let troubles = self.troubles.list.iter().filter(|it| it.pattern.matches(mail));
        let mut all = troubles.map(|it| &it.lines).chain([&self.lines]);
        let has_mail = |lines: &Lines, is_large| {
            [false, true].into_iter().any(|is_retry| !lines[line_of(is_retry, is_large)].is_empty())
        };
        // Mail whose window is full cannot use the slot.
        let could_start = |lines: &Lines| {
            [false, true]
                .into_iter()
                .any(|is_large| self.has_room(is_large) && has_mail(lines, is_large))
        };
        self.waiting > 0 && all.any(could_start)
    }

    /// Returns the lines of a trouble, or those of the other mail.
    pub(super) fn lines(&mut self, trouble: Option<usize>) -> &mut Lines {
        match trouble.and_then(|number| self.troubles.list.get_mut(number)) {
            Some(trouble) => &mut trouble.lines,
            None => &mut self.lines,
        }
    }

    /// Counts a transaction against all limits.
    pub(super) fn start(&mut self, mail: &Pattern<impl AsRef<str>>, slot: Slot, load: Load) {
        self.running += 1;
        self.running_large += usize::from(slot.class.is_large);
        self.pace.pay(load);
        let troubles = self.troubles.list.iter_mut().filter(|it| it.pattern.matches(mail));
        troubles.for_each(|trouble| trouble.start(load));
        self.allow_connections(load);
    }

    pub(super) fn finish(&mut self, slot: Slot) {
        self.running -= 1;
        self.running_large -= usize::from(slot.class.is_large);
    }

    /// Takes back [`Self::start`] for a transaction that has not taken place.
    pub(super) fn refund(&mut self, mail: &Pattern, slot: Slot, now: Instant) {
        self.finish(slot);
        self.pace.refund(now);
        let troubles = self.troubles.list.iter_mut().filter(|it| it.pattern.matches(mail));
        troubles.for_each(|trouble| trouble.pace.refund(now));
    }

    /// Tells the connection pool how many connections this node may have.
    pub(super) fn allow_connections(&self, Load { is_alone, now, .. }: Load) {
        let allowed = self.paces().filter_map(|pace| {
            let limits = pace.limits(now).filter(|limits| limits.connections.is_some())?;
            Some(pace.connections(limits, is_alone, now) as usize)
        });
        self.connections.allow(allowed.min().unwrap_or(usize::MAX));
    }

    fn paces(&self) -> impl Iterator<Item = &Pace> {
        std::iter::once(&self.pace).chain(self.troubles.list.iter().map(|trouble| &trouble.pace))
    }

    pub(super) fn answered(&mut self) {
        self.window = self.window_max.min(self.window + 1);
        self.is_answering = true;
    }

    pub(super) fn halve_window(&mut self) {
        self.window = (self.window / 2).max(1);
    }

    pub(super) const fn is_busy(&self) -> bool {
        self.running > 0 || self.waiting > 0
    }

    /// Whether the queue knows something about limits that must not be forgotten.
    pub(super) fn is_paced(&self, now: Instant) -> bool {
        self.paces().any(|pace| pace.matters(now))
            || self.pace.limits(now).is_some() && self.connections.count() > 0
    }

    /// Whether the next transaction may have to wait for longer than others take.
    pub(super) fn is_slow(&self, now: Instant) -> bool {
        self.paces().any(|pace| pace.limits(now).is_some_and(|limits| limits.rate.is_some()))
    }
}
