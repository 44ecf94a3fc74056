//! The events of one key on one node. Pure: the caller says what time it is.
//!
//! A counter limits the events of its node twice. First, no node alone lets more through than the
//! rate. Second, every event needs a token. The nodes own a fixed number of tokens for each key,
//! which are refilled at the pace of the rate, and lend them to each other. A token that is lent or
//! lost is never used twice, so all nodes together keep to the rate, whoever fails.

use std::time::{Duration, Instant};

use ppsw_base::NodeId;

use super::Rate;

/// A quarter more tokens than events in a burst, so that clients of one node get nearly the whole
/// rate while another node, with its tokens, is down.
const SPARE: u64 = 4;

/// Tokens that are worth borrowing at once: a message has up to 100 recipients (RFC 5321
/// §4.5.3.1.8), and its client may not wait for each reply.
const BURST: f64 = 100.0;

/// How long tokens may be borrowed. Who needs them longer asks again.
const LOAN_TIME_MAX: Duration = Duration::from_secs(2);

/// The lender refills its tokens meanwhile, so a loan is short compared with the rate's time.
const LOAN_TIME_PART: u32 = 20;

/// Pause after a request that brought nothing.
const ASK_PAUSE: Duration = Duration::from_secs(1);

/// How long an event of a node without tokens waits for those of other nodes.
const ANSWER_TIME_MAX: Duration = Duration::from_millis(100);

/// Rounding errors must not cost an event.
const EPSILON: f64 = 1e-6;

/// The part of a limit that a node owns.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Part {
    /// Tokens when nothing is used.
    tokens: f64,
    /// Tokens of all nodes.
    all: f64,
    /// There are fewer tokens than nodes.
    scarce: bool,
}

impl Part {
    /// Returns the part of the node at `place`, from 0, of `nodes`. `seed` is the same on all nodes,
    /// and decides who gets the tokens that cannot be divided.
    pub(super) fn new(rate: Rate, nodes: u64, place: u64, seed: u64) -> Self {
        let (times, nodes) = (u64::from(rate.times.get()), nodes.max(1));
        let all = if nodes == 1 { times } else { times + times / SPARE };
        let rank = place.wrapping_add(seed) % nodes;
        let tokens = all / nodes + u64::from(rank < all % nodes);
        Self { tokens: tokens as f64, all: all as f64, scarce: all < nodes }
    }

    /// This node never has a token of its own, because there are fewer tokens than nodes.
    pub(super) fn is_empty(self) -> bool {
        self.tokens == 0.0
    }
}

#[derive(Debug)]
pub(super) struct Counter {
    rate: Rate,
    /// When `used` and `tokens` were computed.
    at: Instant,
    /// Events of this node that still count.
    used: f64,
    /// Own tokens that are neither used nor lent.
    tokens: f64,
    /// Refunded tokens that had been borrowed. They dwindle as fast as their owners refill them.
    refunded: f64,
    loans: Vec<Loan>,
    /// Last event here, or preparation for one.
    active: Option<Instant>,
    /// When other nodes may be asked again.
    ask_at: Instant,
    /// Nodes with tokens that have not answered the last request.
    unheard: f64,
    /// When the last request was made.
    asked: Option<Instant>,
    /// Other nodes have said how much is left, or have asked themselves.
    known: bool,
}

/// Tokens of another node.
#[derive(Debug)]
struct Loan {
    from: NodeId,
    left: u32,
    until: Instant,
}

impl Counter {
    pub(super) fn new(rate: Rate, part: Part, now: Instant) -> Self {
        Self {
            rate,
            at: now,
            used: 0.0,
            tokens: part.tokens,
            refunded: 0.0,
            loans: Vec::new(),
            active: None,
            ask_at: now,
            unheard: 0.0,
            asked: None,
            known: false,
        }
    }

    /// Counts an event, unless it exceeds the rate.
    pub(super) fn is_over(&mut self, part: Part, now: Instant) -> bool {
        self.advance(part, now);
        let over = self.used + 1.0 > self.times() + EPSILON || !self.take(part, now);
        if !over {
            self.used += 1.0;
        }
        over
    }

    /// Takes back an event, as far as it still counts.
    pub(super) fn refund(&mut self, part: Part, now: Instant) {
        self.advance(part, now);
        let event = self.used.min(1.0);
        self.used -= event;
        self.refunded += event;
        self.top_up(part);
    }

    /// Replaces own tokens by refunded ones, so that those can be lent too.
    fn top_up(&mut self, part: Part) {
        let moved = self.refunded.min(part.tokens - self.tokens);
        self.tokens += moved;
        self.refunded -= moved;
    }

    /// Takes one token, if there is any.
    fn take(&mut self, part: Part, now: Instant) -> bool {
        if self.tokens >= 1.0 - EPSILON {
            self.tokens -= 1.0;
            return true;
        }
        // This is rounded, because a single refunded token begins to dwindle at once.
        if self.refunded > 0.5 {
            self.refunded = (self.refunded - 1.0).max(0.0);
            return true;
        }
        if let Some(loan) = self.loans.iter_mut().find(|loan| loan.left > 0 && now < loan.until) {
            loan.left -= 1;
            return true;
        }
        // The nodes with tokens do not answer. The first event of a key must not be refused for that,
        // so it is let through on credit, unless another node has had one.
        let on_credit = part.is_empty() && !self.known;
        if on_credit {
            self.known = true;
            self.tokens -= 1.0;
        }
        on_credit
    }

    /// Whether other nodes should be asked for tokens now, because events happen or are about to.
    /// True once for each request.
    pub(super) fn asks(&mut self, part: Part, now: Instant) -> bool {
        self.advance(part, now);
        self.active = Some(now);
        // What has to go back soon is replaced before.
        let soon = now + self.loan_time() / 4;
        let lent = self.loans.iter().filter(|loan| soon < loan.until).map(|loan| loan.left);
        let here = self.tokens + f64::from(lent.sum::<u32>());
        let useful = (self.times() - self.used).min(BURST).floor();
        // Where tokens are scarce, nodes without any must hear that others use theirs.
        let asks = (part.scarce || useful >= 1.0 && here < useful) && self.ask_at <= now;
        if asks {
            self.ask_at = now + ASK_PAUSE;
            self.asked = Some(now);
            // Each of them has one token.
            self.unheard = if part.scarce { part.all } else { 0.0 };
        }
        asks
    }

    /// Whether an event should wait, because this node has no token and may get one soon.
    pub(super) fn awaits_answer(&self, now: Instant) -> bool {
        let lent = self.loans.iter().any(|loan| loan.left > 0 && now < loan.until);
        let asked = self.asked.is_some_and(|asked| now < asked + ANSWER_TIME_MAX);
        !lent && self.unheard > 0.0 && asked
    }

    /// Lends tokens to another node, if it `wants` some. `back` were lent to it before.
    pub(super) fn lend(&mut self, part: Part, back: u32, wants: bool, now: Instant) -> u32 {
        self.advance(part, now);
        self.known = true;
        self.tokens = (self.tokens + f64::from(back)).min(part.tokens);
        if part.is_empty() {
            // Remember this for the time of the rate.
            self.active = Some(now);
        }
        if !wants {
            return 0;
        }
        // Only half of them, because the next client may come here. The cast truncates.
        let spare = (self.tokens + EPSILON).max(0.0) as u32;
        let busy = self.was_active(self.loan_time(), now);
        let lent = if busy { spare / 2 } else { spare.div_ceil(2) };
        self.tokens -= f64::from(lent);
        lent
    }

    /// Takes tokens from another node, which owns `part`. Returns when they have to go back.
    pub(super) fn borrow(
        &mut self,
        from: NodeId,
        part: Part,
        lent: u32,
        now: Instant,
    ) -> Option<Instant> {
        if !part.is_empty() {
            self.known = true;
            self.unheard -= 1.0;
        }
        if lent == 0 {
            return None;
        }
        // There may be more.
        self.ask_at = now;
        // Events on credit are paid first.
        let debt = (-self.tokens).max(0.0).min(f64::from(lent));
        self.tokens += debt;
        let until = now + self.loan_time();
        self.loans.push(Loan { from, left: lent - debt as u32, until });
        Some(until)
    }

    /// Returns the tokens whose time is over.
    pub(super) fn give_back(&mut self, now: Instant) -> Vec<(NodeId, u32)> {
        let ended = self.loans.extract_if(.., |loan| loan.until <= now);
        ended.filter(|loan| loan.left > 0).map(|loan| (loan.from, loan.left)).collect()
    }

    /// Whether a new counter would behave the same.
    pub(super) fn is_blank(&mut self, part: Part, now: Instant) -> bool {
        self.advance(part, now);
        let full = self.used == 0.0 && self.tokens >= part.tokens;
        // A node without tokens must remember that others have used theirs.
        let matters = part.is_empty() && self.was_active(self.rate.time, now);
        self.loans.is_empty() && !matters && (full || part.is_empty())
    }

    /// Whether the counter is blank, and no session has prepared it for an event lately.
    pub(super) fn is_obsolete(&mut self, part: Part, now: Instant) -> bool {
        !self.was_active(self.rate.time, now) && self.is_blank(part, now)
    }

    fn advance(&mut self, part: Part, now: Instant) {
        let passed = now.saturating_duration_since(self.at);
        self.at = self.at.max(now);
        let events = passed.as_secs_f64() / self.rate.time.as_secs_f64() * self.times();
        self.used = (self.used - events).max(0.0);
        self.tokens = (self.tokens + events * part.tokens / part.all).min(part.tokens);
        self.refunded = (self.refunded - events * (1.0 - part.tokens / part.all)).max(0.0);
        self.top_up(part);
        // Events on credit are forgotten like all others.
        self.tokens = self.tokens.max(-self.used);
        self.known &= self.was_active(self.rate.time, now);
    }

    pub(super) fn rate(&self) -> Rate {
        self.rate
    }

    fn was_active(&self, within: Duration, now: Instant) -> bool {
        self.active.is_some_and(|active| now.saturating_duration_since(active) < within)
    }

    fn loan_time(&self) -> Duration {
        (self.rate.time / LOAN_TIME_PART).min(LOAN_TIME_MAX)
    }

    fn times(&self) -> f64 {
        f64::from(self.rate.times.get())
    }
}
