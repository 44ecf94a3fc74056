//! The scheduler: decides when each transaction starts, so that trouble delays only the mail that it concerns, and no
//! destination gets more than it allows. docs/internals/scheduler.md explains it.
//!
//! The `board` keeps a `line` of waiting transactions for the `queue` of each destination, and gives them slots from the
//! `pools`. A `permit` tells the queue how the destination has answered. From that `evidence` come its `troubles`, each a
//! `slowdown` for a `pattern` of mail. `pace` divides the limits among the nodes, which talk through `sharing`.

mod board;
mod evidence;
mod line;
mod pace;
mod pattern;
mod permit;
pub(crate) mod pools;
mod queue;
mod report;
mod sharing;
mod slowdown;
mod troubles;

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::{Arc, Mutex},
    time::Instant,
};

use ppsw_base::{Clock, MessageId, MutexExt as _, PartitionId, Reason};
use ppsw_mail::AddrSpec;
use ppsw_policy::destinations::DestinationLimits;
use ppsw_spool::{queue::QueuedMessage, ticks};
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

use crate::{
    client::down::MessageKey,
    deliver::attempt::plan::{Address, Delivery},
    sys::limits::FENCE_POLL,
};
use board::{Answer, Board, Wish};
use pace::Limits;
use pattern::Pattern;
pub(crate) use permit::Permit;
pub(crate) use report::Wait;
pub(crate) use sharing::Pacing;

/// A larger message may keep a connection to a slow host busy for many seconds.
const LARGE_BYTES: u64 = 256 << 10;

pub(crate) struct DestinationQueues {
    clock: Arc<dyn Clock>,
    board: Mutex<Board>,
    /// Wakes whoever waits in [`Self::calls`].
    changed: Notify,
}

/// A transaction that needs a permit.
#[derive(Clone, Copy)]
pub(crate) struct Request<'a> {
    pub(crate) partition: PartitionId,
    pub(crate) message: &'a QueuedMessage,
    pub(crate) delivery: &'a Delivery,
    /// See [`Delivery::origin`].
    pub(crate) sender: &'a str,
    pub(crate) limits: &'a DestinationLimits,
    /// The mail is for our own domains.
    pub(crate) is_own: bool,
    pub(crate) position: Position,
}

/// The position of a transaction among those of its message to the same hosts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Position {
    /// The number of those that follow it.
    pub(crate) behind: usize,
    /// An earlier one has been left to wait for its turn.
    pub(crate) follows_waiting: bool,
}

/// Messages that the deliverer must take up.
#[derive(Debug)]
pub(crate) struct Calls {
    /// Their turn has come.
    pub(crate) called: Vec<MessageKey>,
    /// They were deferred, but their destination takes mail again.
    pub(crate) woken: Vec<MessageKey>,
}

impl<'a> Request<'a> {
    /// Returns what these addresses of the transaction have in common.
    fn pattern(&self, addresses: &'a [Address]) -> Pattern<&'a str> {
        let mut recipients = addresses.iter().map(|address| address.rcpt.address.as_str());
        let first = recipients.next();
        let domain_of = |address| AddrSpec::new(address).domain();
        let is_shared =
            |domain: &&str| recipients.all(|to| domain_of(to).eq_ignore_ascii_case(domain));
        let destination = &self.delivery.destination;
        let host = destination.best_host().map_or(&destination.transport, |host| &host.name);
        let domain = first.map(domain_of).filter(is_shared);
        let recipient = first.filter(|_| addresses.len() == 1);
        let parts = [Some(host.as_str()), domain, recipient, Some(self.sender)];
        Pattern { is_own: self.is_own, parts }
    }

    /// Returns how often an address was tried, and why it waits.
    fn history(&self, address: &Address) -> (u32, Reason) {
        let number = address.recipients.first().map_or(0, |number| *number as usize);
        self.message
            .recipients
            .get(number)
            .map_or((0, Reason::Other), |it| (it.attempts, it.reason))
    }
}

impl DestinationQueues {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { board: Mutex::new(Board::new(clock.instant())), clock, changed: Notify::new() }
    }

    /// Gets a permit. `stays` says whether the attempt still waits for it; its argument tells whether the wait is likely to
    /// be short. After `None`, the transaction keeps its place, and [`Self::calls`] returns the message in its turn.
    pub(crate) async fn enter<'a>(
        &'a self,
        request: Request<'a>,
        stays: impl Fn(bool) -> bool,
    ) -> Option<Permit<'a>> {
        let Request { partition, message, delivery, sender, limits, is_own, position } = request;
        let first = delivery.addresses.first()?;
        let (queue, rule) = limits.of(&delivery.destination, is_own);
        let rate = rule.and_then(|rule| rule.rate);
        let mut hasher = DefaultHasher::new();
        let envelope = &message.envelope;
        first.key.hash(&mut hasher);
        let user = Some(&envelope.origin.authenticated).filter(|user| !user.is_empty());
        let wish = Wish {
            key: (message.id, hasher.finish()),
            partition,
            queue: &queue,
            is_program: delivery.destination.program.is_some(),
            limits: Limits {
                connections: rule.and_then(|rule| rule.connections),
                rate: rate.map(|rate| f64::from(rate.times.get()) / rate.time.as_secs_f64()),
            },
            mail: request.pattern(&delivery.addresses),
            sender: user.map_or(sender, String::as_str),
            is_retry: request.history(first).0 > 0,
            is_large: message.size > LARGE_BYTES,
            behind: position.behind,
            may_join: !position.follows_waiting,
        };
        loop {
            match self.change(|board, now| board.ask(&wish, now)) {
                Answer::Start(queue, slot) => return Some(Permit::new(self, request, queue, slot)),
                Answer::NoTicket => return None,
                Answer::Wait { bell, is_short } => loop {
                    if !stays(is_short) {
                        self.board.locked().stop_listening(wish.key);
                        return None;
                    }
                    if timeout(FENCE_POLL, bell.notified()).await.is_ok() && stays(is_short) {
                        break;
                    }
                },
            }
        }
    }

    /// Ends an attempt. With `keeps`, its waiting transactions keep their places. Returns whether there are any.
    pub(crate) fn end_attempt(&self, message: MessageId, keeps: bool) -> bool {
        self.change(|board, now| board.end_attempt(message, keeps, now))
    }

    /// Forgets the waiting mail of all partitions but these.
    pub(crate) fn keep_partitions(&self, kept: &[PartitionId]) {
        self.change(|board, now| board.keep_partitions(kept, now));
    }

    /// Has deferred messages tried again now.
    pub(crate) fn wake(&self, messages: Vec<MessageKey>) {
        self.change(|board, _| board.woken.extend(messages));
    }

    /// Waits until there may be calls, which is never long, and takes them.
    pub(crate) async fn calls(&self) -> Calls {
        let pause = {
            let board = self.board.locked();
            let until_round = board.next_round.saturating_duration_since(self.clock.instant());
            if board.is_idle() { ticks::pause(until_round) } else { sleep(until_round) }
        };
        tokio::select! {
            () = self.changed.notified() => {}
            () = pause => {}
        }
        let mut board = self.board.locked();
        let now = self.clock.instant();
        if now >= board.next_round {
            board.round(now);
        }
        Calls { called: std::mem::take(&mut board.calls), woken: std::mem::take(&mut board.woken) }
    }

    fn change<T>(&self, change: impl FnOnce(&mut Board, Instant) -> T) -> T {
        let mut board = self.board.locked();
        let round = board.next_round;
        let was_idle = board.is_idle();
        let result = change(&mut board, self.clock.instant());
        let is_sooner = board.next_round < round || (was_idle && !board.is_idle());
        if is_sooner || !board.calls.is_empty() || !board.woken.is_empty() {
            self.changed.notify_one();
        }
        result
    }
}
