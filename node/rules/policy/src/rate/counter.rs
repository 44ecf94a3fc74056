//! Counts the events of one key on one node. The caller supplies the time.
//!
//! A counter limits the events of its node twice. First, no node alone lets more through than the
//! rate. Second, every event needs a token. The nodes own a fixed number of tokens for each key,
//! which are refilled at the pace of the rate, and lend them to each other. A token that is lent or
//! lost is never used twice, so all nodes together keep to the rate, whoever fails.
//!
//! An event takes a token from the node's own *pool*, whose size is its [`Quota`], or else from a
//! [`Loan`]. A node borrows ahead of need, and returns what is left when the loan ends. If it has no
//! token at all, the event waits while a [`Search`] asks the other nodes. No timer runs: the
//! counter catches up with the time that has passed whenever it is used.
//!
//! An event *on credit* is let through without a token, which leaves the pool in debt. This happens
//! only on a node whose quota is empty, and which has not heard from the owners of the tokens.

use std::time::{Duration, Instant};

use ppsw_base::NodeId;

use super::{
    Answer, Rate, RateOutcome,
    search::{Peers, Progress, Search},
};

/// A cluster has a quarter more tokens than the rate allows events, so that clients of one node get
/// nearly the whole rate while another node, with its tokens, is down.
const EVENTS_PER_SPARE_TOKEN: u64 = 4;

/// Tokens that are worth borrowing at once: a message has up to 100 recipients (RFC 5321
/// §4.5.3.1.8), and its client may not wait for each reply.
const BURST: f64 = 100.0;

/// How long tokens may be borrowed. A node that needs them for longer asks again.
const LOAN_TIME_MAX: Duration = Duration::from_secs(2);

/// The lender refills its tokens meanwhile, so a loan is short compared with the rate's time.
const LOANS_PER_PERIOD: u32 = 20;

/// Pause after a request that brought nothing.
const ASK_PAUSE: Duration = Duration::from_secs(1);

/// Rounding errors must not cost an event.
const EPSILON: f64 = 1e-6;

/// The part of a limit that a node owns.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Quota {
    /// Tokens when nothing is used.
    tokens: f64,
    /// Tokens of all nodes.
    cluster_tokens: f64,
    /// There are fewer tokens than nodes.
    is_scarce: bool,
}

impl Quota {
    /// Returns the quota of the node at `node_index` among `nodes`. `seed` is the same on all
    /// nodes, and decides who gets the tokens that cannot be divided.
    ///
    /// For example, three nodes with a limit of 100 events share 125 tokens as 42, 42 and 41.
    pub(super) fn new(rate: Rate, nodes: u64, node_index: u64, seed: u64) -> Self {
        let times = u64::from(rate.times.get());
        let nodes = nodes.max(1);
        let total = if nodes == 1 { times } else { times + times / EVENTS_PER_SPARE_TOKEN };
        let rank = node_index.wrapping_add(seed) % nodes;
        let tokens = total / nodes + u64::from(rank < total % nodes);
        Self { tokens: tokens as f64, cluster_tokens: total as f64, is_scarce: total < nodes }
    }

    /// This node never has a token of its own, because there are fewer tokens than nodes.
    pub(super) fn is_empty(self) -> bool {
        self.tokens == 0.0
    }
}

/// The state of one key under one rate.
#[derive(Debug)]
pub(super) struct Counter {
    rate: Rate,
    /// When `used` and `tokens` were computed.
    updated_at: Instant,
    /// The events of this node that still count. The number falls steadily at the pace of the rate.
    used: f64,
    /// The events of this node, fading exponentially. Unlike `used`, this can be summed over the
    /// nodes: both a full burst and a steady stream at the rate add up to the rate's count.
    recent: f64,
    /// The pool of tokens that this node may use or lend. It is negative after events on credit.
    tokens: f64,
    /// The number of tokens that the pool may hold beyond the node's quota.
    ///
    /// A refund always goes into this node's pool, even if the event had used a borrowed token.
    /// Without extra room, a full pool would lose that token. The room shrinks as fast as the other
    /// nodes refill their pools, because the lender is replacing the token meanwhile.
    extra_room: f64,
    loans: Vec<Loan>,
    /// When an event last happened or was expected here. With an empty quota, a request from
    /// another node counts too.
    last_active: Option<Instant>,
    /// When other nodes may be asked again.
    next_request_at: Instant,
    /// The latest search for tokens on other nodes. It is boxed, because few counters have one.
    search: Option<Box<Search>>,
    /// An event waits for the next token.
    has_waiting_event: bool,
    /// Whether an event on credit is ruled out.
    ///
    /// This is set when a node that owns tokens answers, and when another node sends a request,
    /// which shows that the key is in use there. An event on credit sets it too, so that there is
    /// only one. It is cleared after a whole period without activity.
    has_heard_from_peers: bool,
    /// It has changed since it was last saved.
    is_unsaved: bool,
}

/// The part of a counter that outlasts a restart.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Balance {
    /// The time since the other fields were computed.
    pub age: Duration,
    /// The events of this node that still count.
    pub used: f64,
    /// The events of this node, fading exponentially.
    pub recent: f64,
    /// The unused tokens, including borrowed ones.
    pub tokens: f64,
    /// The number of tokens that the pool may hold beyond the quota.
    pub extra_room: f64,
}

/// Tokens of another node.
#[derive(Debug)]
struct Loan {
    from: NodeId,
    /// The tokens that have not been used yet.
    unused_tokens: u32,
    until: Instant,
}

impl Loan {
    fn is_usable(&self, now: Instant) -> bool {
        self.unused_tokens > 0 && now < self.until
    }
}

impl Counter {
    pub(super) fn new(rate: Rate, quota: Quota, now: Instant) -> Self {
        Self {
            rate,
            updated_at: now,
            used: 0.0,
            recent: 0.0,
            tokens: quota.tokens,
            extra_room: 0.0,
            loans: Vec::new(),
            last_active: None,
            next_request_at: now,
            search: None,
            has_waiting_event: false,
            has_heard_from_peers: false,
            is_unsaved: false,
        }
    }

    /// Continues the counter of an earlier process, unless it has expired or is damaged.
    pub(super) fn restored(
        rate: Rate,
        quota: Quota,
        balance: Balance,
        now: Instant,
    ) -> Option<Self> {
        let Balance { age, used, recent, tokens, extra_room } = balance;
        let valid = 0.0..=f64::from(u32::MAX);
        let is_intact = [used, recent, tokens.abs(), extra_room].iter().all(|n| valid.contains(n));
        if age >= rate.time || !is_intact {
            return None;
        }
        let updated_at = now.checked_sub(age).unwrap_or(now);
        let blank = Self::new(rate, quota, updated_at);
        Some(Self {
            used,
            recent,
            tokens,
            extra_room,
            last_active: Some(updated_at),
            has_heard_from_peers: true,
            ..blank
        })
    }

    /// Returns the balance for saving. With `only_changed`, it must have changed since the last time.
    pub(super) fn save(
        &mut self,
        quota: Quota,
        only_changed: bool,
        now: Instant,
    ) -> Option<Balance> {
        let has_changed = std::mem::take(&mut self.is_unsaved);
        if only_changed && !has_changed {
            return None;
        }
        // A restart ends the loans, so their tokens stay here, like refunded ones.
        let borrowed: f64 = self.loans.iter().map(|loan| f64::from(loan.unused_tokens)).sum();
        let tokens = self.tokens + borrowed;
        Some(Balance {
            age: now.saturating_duration_since(self.updated_at),
            used: self.used,
            recent: self.recent,
            tokens,
            extra_room: self.extra_room.max(tokens - quota.tokens),
        })
    }

    /// Counts an event if it is within the rate. Unless the result is [`Progress::Ended`], other
    /// nodes must answer first, and the caller tries again a little later.
    pub(super) fn charge(&mut self, quota: Quota, peers: &Peers, now: Instant) -> Progress {
        self.advance(quota, now);
        let progress = if self.used + 1.0 > self.event_limit() + EPSILON {
            Progress::Ended(RateOutcome::Over)
        } else if self.take_token(now) {
            Progress::Ended(RateOutcome::Within)
        } else {
            self.search(quota, peers, now)
        };
        if progress == Progress::Ended(RateOutcome::Within) {
            self.count_event();
        }
        self.has_waiting_event = !matches!(progress, Progress::Ended(_));
        progress
    }

    /// Counts an event, without taking a token.
    pub(super) fn count_event(&mut self) {
        self.used += 1.0;
        self.recent += 1.0;
        self.is_unsaved = true;
    }

    /// Takes back an event, as far as it still counts.
    pub(super) fn refund(&mut self, quota: Quota, now: Instant) {
        self.advance(quota, now);
        let refunded = self.used.min(1.0);
        self.used -= refunded;
        self.recent = (self.recent - refunded).max(0.0);
        self.tokens += refunded;
        self.extra_room = self.extra_room.max(self.tokens - quota.tokens);
        self.is_unsaved = true;
    }

    /// Returns the number of whole tokens in the pool.
    fn whole_tokens(&self) -> u32 {
        // A refunded token in the extra room begins to shrink at once, so that a moment later only
        // 0.999 of it is left. Truncating that would make the refund useless. While there is such a
        // token, we therefore round to the nearest whole number.
        let tolerance = if self.extra_room > 0.5 { 0.5 } else { EPSILON };
        // The cast truncates, and turns a debt into 0.
        (self.tokens + tolerance) as u32
    }

    /// Takes one token, if there is any.
    fn take_token(&mut self, now: Instant) -> bool {
        if self.whole_tokens() > 0 {
            self.tokens -= 1.0;
            return true;
        }
        if let Some(loan) = self.loans.iter_mut().find(|loan| loan.is_usable(now)) {
            loan.unused_tokens -= 1;
            return true;
        }
        false
    }

    /// Looks for a token on the other nodes.
    fn search(&mut self, quota: Quota, peers: &Peers, now: Instant) -> Progress {
        if peers.is_empty() {
            return Progress::Ended(RateOutcome::Over);
        }
        let lifetime = self.loan_time().min(ASK_PAUSE);
        // Finding no token does not prove that the rate is exceeded, because tokens can be lost in
        // a restart. The search reports `Over` only if the `recent` events of all nodes add up to
        // more than a threshold, and `Unknown` otherwise.
        //
        // The limit itself would be too high a threshold, because `recent` starts to fade at once.
        // We use the amount that is left of a full burst when the rate allows the next event. With
        // a limit of 10 events, that is 10 × e^(-1/10), or about 9.05.
        let threshold = self.event_limit() * (-1.0 / self.event_limit()).exp();
        self.search.take_if(|search| search.has_expired(now));
        let search = self.search.get_or_insert_with(|| Box::new(Search::new(lifetime, now)));
        let progress = search.step(peers, threshold - self.recent, now);
        // With a limit of one event among three nodes, two nodes own no token. If the owner is
        // down, they would have to refuse even the very first event of the key. Such a node
        // therefore lets one event through on credit, unless it has heard about the key from
        // another node.
        if progress == Progress::Ended(RateOutcome::Unknown)
            && quota.is_empty()
            && !self.has_heard_from_peers
        {
            self.has_heard_from_peers = true;
            self.tokens -= 1.0;
            return Progress::Ended(RateOutcome::Within);
        }
        progress
    }

    /// Marks the counter as active, and returns whether the caller must now ask other nodes for
    /// tokens. If so, the next request is put off by [`ASK_PAUSE`].
    pub(super) fn begin_request_if_due(&mut self, quota: Quota, now: Instant) -> bool {
        self.advance(quota, now);
        self.last_active = Some(now);
        let runs_low = self.runs_low(now);
        // Where tokens are scarce, nodes without any must hear that others use theirs.
        let is_due = (quota.is_scarce || runs_low) && self.next_request_at <= now;
        if is_due {
            self.next_request_at = now + ASK_PAUSE;
        }
        is_due
    }

    /// Whether the pool and the loans have too few tokens for a burst that the rate would allow.
    fn runs_low(&self, now: Instant) -> bool {
        // Loans that end soon do not count, so that they are replaced in time.
        let soon = now + self.loan_time() / 4;
        let lent =
            self.loans.iter().filter(|loan| soon < loan.until).map(|loan| loan.unused_tokens);
        let available = self.tokens + f64::from(lent.sum::<u32>());
        let wanted_tokens = (self.event_limit() - self.used).min(BURST).floor();
        wanted_tokens >= 1.0 && available < wanted_tokens
    }

    /// Ends the loans that this node holds, because another one needs tokens. Returns whether there
    /// are any to give back.
    pub(super) fn recall_loans(&mut self, now: Instant) -> bool {
        // An event here is waiting for these tokens, and takes one only when it next polls. If we
        // gave them back first, two nodes could take the last token from each other again and
        // again, without either using it.
        if self.has_waiting_event {
            return false;
        }
        let running = self.loans.iter_mut().filter(|loan| loan.is_usable(now));
        let mut has_recalled = false;
        for loan in running {
            loan.until = now;
            has_recalled = true;
        }
        has_recalled
    }

    /// Answers another node: takes back the tokens that it returns, and lends some if it wants any.
    pub(super) fn lend(
        &mut self,
        quota: Quota,
        returned_tokens: u32,
        wants_tokens: bool,
        now: Instant,
    ) -> Answer {
        self.advance(quota, now);
        self.has_heard_from_peers = true;
        self.refill(quota, f64::from(returned_tokens));
        self.is_unsaved |= returned_tokens > 0;
        if quota.is_empty() {
            // This keeps `has_heard_from_peers` set for one period of the rate.
            self.last_active = Some(now);
        }
        if !wants_tokens {
            return Answer { lent: 0, recent: self.recent };
        }
        // Lend only half of the tokens, because the next client may come to this node. Rounding up
        // lets the last token go to a node that needs it, unless an event is waiting for it here.
        let spare = self.whole_tokens();
        let lent = if self.has_waiting_event { spare / 2 } else { spare.div_ceil(2) };
        self.tokens -= f64::from(lent);
        self.is_unsaved |= lent > 0;
        Answer { lent, recent: self.recent }
    }

    /// Records the answer of the node `from`, which owns `quota`, to a request for tokens. Returns
    /// when the new loan ends, or `None` if nothing was lent.
    pub(super) fn borrow(
        &mut self,
        from: NodeId,
        quota: Quota,
        Answer { lent, recent }: Answer,
        requested_at: Instant,
        now: Instant,
    ) -> Option<Instant> {
        self.has_heard_from_peers |= !quota.is_empty();
        // At a high rate, even a node that has run out can lend what has been refilled since the
        // request. Only a larger loan shows that tokens are left, and ends the search.
        if f64::from(lent) > self.events_in(now.saturating_duration_since(requested_at)) {
            self.search = None;
        } else if let Some(search) = &mut self.search {
            search.record_empty_answer(from, recent, requested_at, now);
        }
        if lent == 0 {
            return None;
        }
        // The lender may have more, so it can be asked again at once.
        self.next_request_at = now;
        Some(self.add_loan(from, lent, now))
    }

    /// Pays for events on credit with lent tokens, and keeps the rest as a loan. Returns its end.
    fn add_loan(&mut self, from: NodeId, lent: u32, now: Instant) -> Instant {
        self.is_unsaved = true;
        let debt = (-self.tokens).max(0.0).min(f64::from(lent));
        self.tokens += debt;
        let until = now + self.loan_time();
        self.loans.push(Loan { from, unused_tokens: lent - debt as u32, until });
        until
    }

    /// Removes the loans that have ended, and returns each lender with its unused tokens.
    pub(super) fn give_back(&mut self, now: Instant) -> Vec<(NodeId, u32)> {
        self.is_unsaved = true;
        let ended = self.loans.extract_if(.., |loan| loan.until <= now);
        ended
            .filter(|loan| loan.unused_tokens > 0)
            .map(|loan| (loan.from, loan.unused_tokens))
            .collect()
    }

    /// Brings the counter up to `now`, and returns whether a new one would behave the same.
    pub(super) fn is_blank(&mut self, quota: Quota, now: Instant) -> bool {
        self.advance(quota, now);
        let full = self.used == 0.0 && self.tokens >= quota.tokens;
        // A node without tokens must remember that others have used theirs.
        let must_remember = quota.is_empty() && self.was_active(self.rate.time, now);
        self.loans.is_empty() && !must_remember && (full || quota.is_empty())
    }

    /// Whether the counter behaves like a new one, and has been inactive for a whole period.
    pub(super) fn is_obsolete(&mut self, quota: Quota, now: Instant) -> bool {
        !self.was_active(self.rate.time, now) && self.is_blank(quota, now)
    }

    /// Brings the counter up to `now`: events fade, and tokens are refilled.
    fn advance(&mut self, quota: Quota, now: Instant) {
        let elapsed = now.saturating_duration_since(self.updated_at);
        self.updated_at = self.updated_at.max(now);
        let events = self.events_in(elapsed);
        self.used = (self.used - events).max(0.0);
        self.recent *= (-events / self.event_limit()).exp();
        // The cluster as a whole regains one token for each event that the rate allows. This node
        // gets its proportion of them, such as 42 of every 125, and the rest appear on other nodes.
        let refilled_here = events * quota.tokens / quota.cluster_tokens;
        self.extra_room = (self.extra_room - (events - refilled_here)).max(0.0);
        self.refill(quota, refilled_here);
        // A node with an empty quota gets no refill with which to pay off an event on credit.
        // Capping the debt at `used` makes it disappear when that event no longer counts.
        self.tokens = self.tokens.max(-self.used);
        self.has_heard_from_peers &= self.was_active(self.rate.time, now);
    }

    /// Adds tokens to the pool, as far as it has room.
    fn refill(&mut self, quota: Quota, tokens: f64) {
        self.tokens = (self.tokens + tokens).min(quota.tokens + self.extra_room);
    }

    pub(super) fn rate(&self) -> Rate {
        self.rate
    }

    fn was_active(&self, within: Duration, now: Instant) -> bool {
        self.last_active.is_some_and(|active| now.saturating_duration_since(active) < within)
    }

    /// Returns how many events the rate allows in this time.
    fn events_in(&self, time: Duration) -> f64 {
        time.as_secs_f64() / self.rate.time.as_secs_f64() * self.event_limit()
    }

    fn loan_time(&self) -> Duration {
        (self.rate.time / LOANS_PER_PERIOD).min(LOAN_TIME_MAX)
    }

    /// Returns the number of events that the rate allows within its time.
    fn event_limit(&self) -> f64 {
        f64::from(self.rate.times.get())
    }
}
