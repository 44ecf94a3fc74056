//! Keeps recent lines of a session during a trace, and how far each watcher has got.
//!
//! A filter may match only late in a session, for example at `RCPT`. Lines are therefore buffered,
//! so that the watcher also gets the dialogue that led up to the match. The buffer begins with the
//! *preamble*, the lines before the first `MAIL`, and continues with the current transaction.

use std::{collections::VecDeque, sync::Arc};

use ppsw_proto::control as pb;

use super::{
    filter::SessionFacts,
    tracer::{TRACE_LINES_WAITING, Watch},
};

/// Maximum number of lines that a session keeps. A submission has 35 before its first transaction.
pub(crate) const TRACE_KEPT_LINES: usize = 128;

const _: () = assert!(TRACE_KEPT_LINES >= 16 && TRACE_LINES_WAITING > TRACE_KEPT_LINES);

/// Recent lines of a session: those before its first transaction, and those of the current one.
#[derive(Debug)]
pub(super) struct RecentLines {
    /// Identifies the uninterrupted period of tracing on this node in which the lines were
    /// recorded.
    pub(super) watch_period: u64,
    lines: VecDeque<Line>,
    /// The length of the preamble in `lines`, or `None` until the first transaction begins.
    preamble_length: Option<usize>,
    /// Number of lines of the session so far.
    lines_seen: u64,
    /// The sender of the current transaction.
    pub(super) sender: Option<String>,
    cursors: Vec<Cursor>,
}

#[derive(Debug)]
struct Line {
    number: u64,
    line: pb::TraceLine,
    /// Number of lines before this one that were dropped for lack of space.
    dropped_before: u64,
}

/// How much of this session one watcher has got.
#[derive(Debug)]
struct Cursor {
    watch_id: u64,
    /// Whether its filter has matched, so that it gets the lines of this session.
    matches: bool,
    /// Number of the next line to send.
    next: u64,
}

impl RecentLines {
    pub(super) fn new(watch_period: u64) -> Self {
        Self {
            watch_period,
            lines: VecDeque::new(),
            preamble_length: None,
            lines_seen: 0,
            sender: None,
            cursors: Vec::new(),
        }
    }

    /// Starts a transaction. Drops the lines of the previous one; filters for sender or recipient
    /// must match anew.
    pub(super) fn begin_transaction(&mut self, sender: &str, watches: &[Arc<Watch>]) {
        // The preamble stays for the whole session, so it may fill only half of the buffer.
        while self.preamble_length.is_none() && self.lines.len() > TRACE_KEPT_LINES / 2 {
            self.drop_line(0);
        }
        let preamble_length = *self.preamble_length.get_or_insert(self.lines.len());
        self.lines.truncate(preamble_length);

        self.sender = Some(sender.to_owned());
        for cursor in &mut self.cursors {
            let watch = watches.iter().find(|watch| watch.id == cursor.watch_id);
            cursor.matches &= watch.is_some_and(|watch| !watch.filter.is_per_transaction());
        }
    }

    /// Adds a line, and drops an older one if there is no room.
    pub(super) fn push(&mut self, line: pb::TraceLine) {
        if self.lines.len() == TRACE_KEPT_LINES {
            // Keep MAIL and its reply, which say most about a long transaction, and drop the line
            // after them. Before the first transaction, drop the oldest line.
            self.drop_line(self.preamble_length.map_or(0, |preamble_length| preamble_length + 2));
        }
        self.lines.push_back(Line { number: self.lines_seen, line, dropped_before: 0 });
        self.lines_seen += 1;
    }

    /// Drops a line, and adds it to the `dropped_before` count of the line that follows it.
    fn drop_line(&mut self, at: usize) {
        let removed = self.lines.remove(at).map_or(0, |removed| removed.dropped_before + 1);
        if let Some(next) = self.lines.get_mut(at) {
            next.dropped_before += removed;
        }
    }

    /// Sends new lines to the watchers whose filters match.
    pub(super) fn send_to_watchers(&mut self, watches: &[Arc<Watch>], facts: &SessionFacts<'_>) {
        // Forget the cursors of traces that have ended.
        self.cursors.retain(|cursor| watches.iter().any(|watch| watch.id == cursor.watch_id));
        for watch in watches {
            let at = self.cursors.iter().position(|cursor| cursor.watch_id == watch.id);
            let at = at.unwrap_or_else(|| {
                self.cursors.push(Cursor { watch_id: watch.id, matches: false, next: 0 });
                self.cursors.len() - 1
            });
            let Some(cursor) = self.cursors.get_mut(at) else { continue };

            cursor.matches |= watch.filter.matches(facts);
            if !cursor.matches {
                continue;
            }
            for line in self.lines.iter().filter(|line| line.number >= cursor.next) {
                watch.send(&line.line, line.dropped_before);
            }
            cursor.next = self.lines_seen;
        }
    }
}
