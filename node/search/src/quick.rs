//! Searches for the web pages, which use the index and end in time. Like other searches, they have two passes.

use std::collections::{BTreeSet, HashMap};

use crate::{
    event::{Event, Id},
    files::{self, Place, Since, time_of},
    index::{Block, Index, Reader, each_line},
    needle::Needle,
    progress::received,
    token::{Token, Tokenizer},
};

/// Deliveries and deferrals that are read of all messages together, besides those of the addresses in question.
const ATTEMPTS_MAX: usize = 10_000;

/// Size of all lines that the second pass returns.
const LINES_BYTES_MAX: usize = 8 << 20;

/// The files to search.
pub enum Source<'a> {
    Indexed(&'a Index),
    /// The message history has no index, because it is needed only while a node is down.
    Plain(Place),
}

impl Source<'_> {
    fn scan(&self, since: &Since, reader: &mut dyn Reader, goes_on: &dyn Fn() -> bool) -> bool {
        let place = match self {
            Self::Indexed(index) => return index.scan(since, reader, goes_on),
            Self::Plain(place) => place,
        };
        let (mut opened, problems) = files::open(place, since);
        // Their names have the time.
        opened.sort_by(|one, other| other.path.cmp(&one.path));
        let mut read = |lines: &[u8]| {
            reader.read(lines);
            goes_on()
        };
        opened.into_iter().all(|file| file.read(&mut read).is_ok() && goes_on())
            && problems.is_empty()
    }
}

/// The messages and refusals to find.
pub struct Wanted {
    pub since: Since,
    /// The first and the last time of reception, written like [`Event::time`].
    pub period: (String, String),
    /// Each line that matches has one of these. Without any, all lines are read.
    pub tokens: Vec<Token>,
    /// Each line that matches has this text.
    pub needle: Needle,
    pub matches: Box<dyn Fn(&Event) -> bool + Send + Sync>,
    pub limit: usize,
}

/// A message, or the line of a refusal.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hit {
    Message(Id),
    Refusal(Vec<u8>),
}

/// The result of the first pass.
#[derive(Debug, Default)]
pub struct Hits {
    /// Each with its time.
    pub newest: BTreeSet<(String, Hit)>,
    /// Older ones were left out.
    pub more: bool,
    /// The search has neither run out of time nor missed a part of the log.
    pub is_complete: bool,
}

/// Finds the newest messages and refusals that match.
pub fn find(source: &Source<'_>, wanted: &Wanted, goes_on: &dyn Fn() -> bool) -> Hits {
    let mut finder = Finder { wanted, sieve: Sieve::new(&wanted.tokens), hits: Hits::default() };
    let is_complete = source.scan(&wanted.since, &mut finder, goes_on);
    Hits { is_complete, ..finder.hits }
}

/// Selects the lines that have one of some tokens.
struct Sieve<'a> {
    wanted: &'a [Token],
    tokenizer: Tokenizer,
    found: Vec<Token>,
}

impl<'a> Sieve<'a> {
    fn new(wanted: &'a [Token]) -> Self {
        Self { wanted, tokenizer: Tokenizer::new(), found: Vec::new() }
    }

    fn is_in(&self, block: &Block) -> bool {
        self.wanted.iter().any(|token| block.has(*token))
    }

    fn passes(&mut self, line: &[u8]) -> bool {
        self.found.clear();
        self.tokenizer.add(line, &mut self.found);
        self.wanted.iter().any(|token| self.found.contains(token))
    }
}

struct Finder<'a> {
    wanted: &'a Wanted,
    sieve: Sieve<'a>,
    hits: Hits,
}

impl Finder<'_> {
    /// Whether something of this time can be among the newest. No line of a message is older than the message.
    fn is_recent(&self, time: &str) -> bool {
        !self.hits.more
            || self.hits.newest.first().is_none_or(|(oldest, _)| time >= oldest.as_str())
    }

    fn consider(&mut self, line: &[u8]) -> Option<()> {
        let (time, hit) = match Id::of_line(line) {
            Some(id) => (received(id.as_str()), Hit::Message(id)),
            None => {
                (String::from_utf8_lossy(time_of(line)?).into_owned(), Hit::Refusal(line.to_vec()))
            }
        };
        let (first, last) = &self.wanted.period;
        let is_wanted = (first..=last).contains(&&time) && self.is_recent(&time);
        let found = (time, hit);
        if is_wanted
            && !self.hits.newest.contains(&found)
            && (self.wanted.matches)(&Event::parse(line)?)
        {
            self.hits.newest.insert(found);
        }
        if self.hits.newest.len() > self.wanted.limit {
            self.hits.newest.pop_first();
            self.hits.more = true;
        }
        Some(())
    }
}

impl Reader for Finder<'_> {
    fn wants(&self, block: &Block) -> bool {
        self.is_recent(&block.times.1)
            && match self.wanted.tokens.is_empty() {
                true => *block.times.0 <= *self.wanted.period.1,
                false => self.sieve.is_in(block),
            }
    }

    fn read(&mut self, lines: &[u8]) {
        let wanted = self.wanted;
        let lines: Vec<&[u8]> = wanted.needle.lines(lines).collect();
        for line in lines.into_iter().rev() {
            if wanted.tokens.is_empty() || self.sieve.passes(line) {
                self.consider(line);
            }
        }
    }
}

/// Returns the lines about some messages, and whether the search was complete. Of a message with very many
/// recipients, it returns the newest deliveries and deferrals, and those that have one of the `tokens`.
pub fn read(
    source: &Source<'_>,
    since: &Since,
    ids: &[Id],
    tokens: &[Token],
    goes_on: &dyn Fn() -> bool,
) -> (Vec<u8>, bool) {
    let message = |id: &Id| {
        let (main, attempts) = (Token::message(*id, false), Token::message(*id, true));
        (*id, Message { main, attempts, room: ATTEMPTS_MAX / ids.len() })
    };
    let messages = ids.iter().map(message).collect();
    let mut collector = Collector { messages, sieve: Sieve::new(tokens), lines: Vec::new() };
    let is_complete = source.scan(since, &mut collector, goes_on);
    let fits = collector.lines.len() < LINES_BYTES_MAX;
    (collector.lines, is_complete && fits)
}

struct Message {
    main: Token,
    attempts: Token,
    /// The number of attempts that may still be read.
    room: usize,
}

struct Collector<'a> {
    messages: HashMap<Id, Message>,
    sieve: Sieve<'a>,
    lines: Vec<u8>,
}

impl Reader for Collector<'_> {
    fn wants(&self, block: &Block) -> bool {
        let has = |message: &Message| {
            block.has(message.main)
                || block.has(message.attempts) && (message.room > 0 || self.sieve.is_in(block))
        };
        self.lines.len() < LINES_BYTES_MAX && self.messages.values().any(has)
    }

    fn read(&mut self, lines: &[u8]) {
        for line in each_line(lines) {
            let Some(message) = Id::of_line(line).and_then(|id| self.messages.get_mut(&id)) else {
                continue;
            };
            if self.sieve.tokenizer.is_attempt(line) && !self.sieve.passes(line) {
                let Some(room) = message.room.checked_sub(1) else { continue };
                message.room = room;
            }
            if self.lines.len() < LINES_BYTES_MAX {
                self.lines.extend_from_slice(line);
                self.lines.push(b'\n');
            }
        }
    }
}

#[cfg(test)]
#[path = "quick_tests.rs"]
mod tests;
