//! The two passes of a search. The first finds messages and refusals, and the second reads the
//! lines about the messages that any node has found.
//!
//! Two passes are needed because only some lines of a message match a query, and its other lines
//! may be in the logs of other nodes. A *refusal* is a line without a message id, such as that of a
//! rejected recipient. It stands alone, so the first pass returns the line itself.
//!
//! Each pass is a [`Reader`], to which a [`Source`] feeds blocks of lines, possibly from several
//! threads. The [`Finder`] keeps only the newest hits of each query, and parses a line only if the
//! cheaper tests have passed. The [`Collector`] selects lines by their id without parsing them. For
//! a web page, it makes an *excerpt*, which leaves out most deliveries of a post to a large list.
//!
//! A [`Token`] is the hash of an address, a user or an id. The index lists the tokens of each
//! block, so that most blocks need not be read. An *attempt* is a delivery or a deferral.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    mem,
    ops::RangeInclusive,
    sync::{
        Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use ppsw_base::MutexExt as _;

use crate::{
    event::{Event, Id},
    files::{Since, parse_time, timestamp_text},
    index::{Block, Reader, ShouldContinue, lines_in_reverse},
    needle::Needle,
    source::{INCOMPLETE, Source},
    token::{Token, TokenFilter},
};

/// Size of the refusals that a query keeps. It is enough for the largest limit, unless most lines
/// have hundreds of recipients.
const REFUSALS_BYTES_MAX: usize = 16 << 20;

/// The most deliveries and deferrals in an excerpt, not counting those that have one of its tokens.
const EXCERPT_ATTEMPTS_MAX: usize = 10_000;

/// Size of all lines in an excerpt.
const EXCERPT_BYTES_MAX: usize = 8 << 20;

/// The messages and refusals to find.
pub struct Query {
    /// Whether lines with a message id are tested.
    pub finds_messages: bool,
    /// Whether lines without a message id are tested.
    pub finds_refusals: bool,
    /// Unless this is empty, no other messages are found.
    pub ids: HashSet<String>,
    /// The time of the refusal, or the time in the message's id, in milliseconds since 1970.
    pub period: RangeInclusive<u64>,
    /// Unless this is empty, each line that matches has one of these tokens.
    pub tokens: Vec<Token>,
    /// Each line that matches has this text.
    pub needle: Needle,
    /// The final test, which gets the parsed line.
    pub matches: Box<dyn Fn(&Event) -> bool + Send + Sync>,
    /// The most hits that are kept.
    pub limit: usize,
}

/// A message, or the line of a refusal with its line end.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hit {
    Message(Id),
    Refusal(Vec<u8>),
}

impl Hit {
    /// Returns the size that counts towards [`REFUSALS_BYTES_MAX`].
    fn bytes(&self) -> usize {
        match self {
            Self::Message(_) => 0,
            Self::Refusal(line) => line.len(),
        }
    }
}

/// The result of a query.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Hits {
    /// Each hit with its time.
    pub newest: BTreeSet<(u64, Hit)>,
    /// Older hits were left out.
    pub more: bool,
    /// The total size of the refusals among the hits.
    bytes: usize,
}

impl Source {
    /// Returns the newest hits of each query, and the reasons why some may be missing.
    pub fn find(
        &self,
        queries: &[Query],
        should_continue: ShouldContinue<'_>,
    ) -> (Vec<Hits>, Vec<String>) {
        let start_ms = queries.iter().map(|query| *query.period.start()).min();
        let Some(start_ms) = start_ms else { return Default::default() };
        let searches = queries.iter().map(|query| Search { query, hits: Mutex::default() });
        let finder = Finder { searches: searches.collect() };
        let problems = self.feed(Since::new(start_ms), &finder, should_continue);
        let hits = finder.searches.iter().map(|search| mem::take(&mut *search.hits.locked()));
        (hits.collect(), problems)
    }

    /// Sends the lines about some messages, and returns the reasons why some may be missing.
    ///
    /// If `excerpt` is `None`, all lines are sent. Otherwise their size is limited, and each
    /// message gets an equal share of the room for deliveries and deferrals. Those with one of the
    /// given tokens do not count towards that share. For example, the token of a subscriber's
    /// address keeps the delivery to that subscriber among the thousands of a post to a list.
    pub fn read(
        &self,
        ids: &[Id],
        excerpt: Option<&[Token]>,
        should_continue: ShouldContinue<'_>,
        send: &(dyn Fn(&[u8]) + Sync),
    ) -> Vec<String> {
        let messages = ids
            .iter()
            .map(|id| (*id, WantedMessage::new(*id, EXCERPT_ATTEMPTS_MAX / ids.len())))
            .collect();
        let collector = Collector { messages, excerpt, unsent: Mutex::default(), send };
        let start_ms = ids.iter().filter_map(|id| id.received_ms()).min().unwrap_or(0);
        let mut problems = self.feed(Since::new(start_ms), &collector, should_continue);

        let unsent = collector.unsent.locked();
        if unsent.len() >= EXCERPT_BYTES_MAX {
            problems.push(INCOMPLETE.to_owned());
        }
        send(&unsent);
        problems
    }
}

impl Query {
    fn allows_id(&self, id: Id) -> bool {
        self.ids.is_empty() || self.ids.contains(id.as_str())
    }

    /// Whether the index leaves it possible that a block has a matching line.
    fn may_match(&self, block: &Block) -> bool {
        if self.tokens.is_empty() {
            block.first_ms <= *self.period.end()
        } else {
            block.has_any_token(&self.tokens)
        }
    }

    /// Returns the time and the hit for a line, unless it can be ruled out without parsing it.
    fn candidate(&self, line: &[u8]) -> Option<(u64, Hit)> {
        let (time, hit) = match Id::find_in_line(line) {
            Some(id) if self.finds_messages && self.allows_id(id) => {
                (id.received_ms()?, Hit::Message(id))
            }
            None if self.finds_refusals => {
                (parse_time(timestamp_text(line)?)?, Hit::Refusal([line, b"\n"].concat()))
            }
            _ => return None,
        };
        if self.period.contains(&time) { Some((time, hit)) } else { None }
    }
}

impl Hits {
    /// Whether a hit of this time can be among the newest.
    ///
    /// Until a hit has been dropped, any time will do, even if the limit has just been reached. The
    /// search must find one hit too many to know that there are `more`.
    fn is_recent(&self, time: u64) -> bool {
        !self.more || self.newest.first().is_none_or(|(oldest, _)| time >= *oldest)
    }

    /// Whether a hit is recent enough to be kept, and is not known yet.
    fn would_keep(&self, hit: &(u64, Hit)) -> bool {
        self.is_recent(hit.0) && !self.newest.contains(hit)
    }

    /// Adds a hit, and drops the oldest ones that exceed the limits.
    fn add(&mut self, hit: (u64, Hit), limit: usize) {
        let bytes = hit.1.bytes();
        if self.newest.insert(hit) {
            self.bytes += bytes;
        }
        while (self.newest.len() > limit || self.bytes > REFUSALS_BYTES_MAX)
            && let Some((_, oldest)) = self.newest.pop_first()
        {
            self.bytes -= oldest.bytes();
            self.more = true;
        }
    }
}

/// The first pass, which collects the hits of each query.
struct Finder<'a> {
    searches: Vec<Search<'a>>,
}

impl Reader for Finder<'_> {
    fn wants(&self, block: &Block) -> bool {
        self.searches.iter().any(|search| search.may_gain_hits(block))
    }

    fn read(&self, lines: &[u8]) {
        for search in &self.searches {
            search.add_hits(lines);
        }
    }
}

/// One query, with its hits so far.
struct Search<'a> {
    query: &'a Query,
    hits: Mutex<Hits>,
}

impl Search<'_> {
    fn may_gain_hits(&self, block: &Block) -> bool {
        // No line of a message is older than the message, so a block's last time bounds its hits.
        self.hits.locked().is_recent(block.last_ms) && self.query.may_match(block)
    }

    fn add_hits(&self, lines: &[u8]) {
        let Self { query, hits } = self;
        let mut filter = TokenFilter::new(&query.tokens);
        let lines: Vec<&[u8]> = query.needle.lines(lines).collect();
        // Once the newest lines have reached the limit, older ones need not be parsed.
        for line in lines.into_iter().rev() {
            if !query.tokens.is_empty() && !filter.passes(line) {
                continue;
            }
            let Some(hit) = query.candidate(line) else { continue };
            if !hits.locked().would_keep(&hit) {
                continue;
            }
            // Tokens are hashes, and can match by accident, so only the parsed line decides. The
            // lock is free during this slow step, and `add` copes if another thread has found the
            // same hit meanwhile.
            if Event::parse(line).is_some_and(|event| (query.matches)(&event)) {
                hits.locked().add(hit, query.limit);
            }
        }
    }
}

/// The second pass, which collects the lines of the wanted messages.
struct Collector<'a> {
    messages: HashMap<Id, WantedMessage>,
    /// For an excerpt, the tokens of the attempts that must not be left out.
    excerpt: Option<&'a [Token]>,
    /// The selected lines that have not been passed to `send` yet.
    unsent: Mutex<Vec<u8>>,
    send: &'a (dyn Fn(&[u8]) + Sync),
}

/// A message whose lines are collected.
struct WantedMessage {
    /// The token of its lines other than deliveries and deferrals.
    main_token: Token,
    /// The token of its deliveries and deferrals.
    attempts_token: Token,
    /// The number of attempts for which an excerpt still has room.
    attempts_left: AtomicUsize,
}

impl WantedMessage {
    fn new(id: Id, attempts_left: usize) -> Self {
        Self {
            main_token: Token::queue_id(id),
            attempts_token: Token::attempt_id(id),
            attempts_left: AtomicUsize::new(attempts_left),
        }
    }

    /// Uses up the room for one attempt. Returns false if there is none left.
    fn try_count_attempt(&self) -> bool {
        self.attempts_left.try_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok()
    }
}

impl Collector<'_> {
    /// Returns the lines of the wanted messages, the last one first. In an excerpt, an attempt
    /// without one of its tokens uses up room, and is left out if its message has none left.
    fn select_lines<'l>(&self, lines: &'l [u8]) -> Vec<&'l [u8]> {
        let mut filter = self.excerpt.map(TokenFilter::new);
        let mut selected = Vec::new();
        for line in lines_in_reverse(lines) {
            let Some(message) = Id::find_in_line(line).and_then(|id| self.messages.get(&id)) else {
                continue;
            };
            let needs_room =
                filter.as_mut().is_some_and(|filter| filter.is_unmatched_attempt(line));
            if needs_room {
                let had_room = message.try_count_attempt();
                if !had_room {
                    continue;
                }
            }
            selected.push(line);
        }
        selected
    }

    /// Whether a block has lines of a message that would be sent.
    fn has_wanted_lines(&self, block: &Block, message: &WantedMessage) -> bool {
        if block.has_token(message.main_token) {
            return true;
        }
        if !block.has_token(message.attempts_token) {
            return false;
        }
        // The block has only attempts of this message. Once their room is used up, it matters only
        // if it may have one that the excerpt must keep. Without an excerpt, `attempts_left` is
        // never reduced.
        message.attempts_left.load(Relaxed) > 0
            || self.excerpt.is_some_and(|tokens| block.has_any_token(tokens))
    }
}

impl Reader for Collector<'_> {
    fn wants(&self, block: &Block) -> bool {
        // The size limit stops only an excerpt, because `read` otherwise empties `unsent` each
        // time.
        self.unsent.locked().len() < EXCERPT_BYTES_MAX
            && self.messages.values().any(|message| self.has_wanted_lines(block, message))
    }

    fn read(&self, lines: &[u8]) {
        let selected = self.select_lines(lines);
        let mut unsent = self.unsent.locked();
        for line in selected.into_iter().rev() {
            if self.excerpt.is_none() || unsent.len() < EXCERPT_BYTES_MAX {
                unsent.extend_from_slice(line);
                unsent.push(b'\n');
            }
        }

        // An excerpt is sent at the end, so that a slow network does not use up the search's time.
        if self.excerpt.is_none() {
            (self.send)(&mem::take(&mut *unsent));
        }
    }
}

#[cfg(test)]
#[path = "find_tests.rs"]
mod tests;
