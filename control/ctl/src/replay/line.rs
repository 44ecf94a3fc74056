//! Finds out which program has written a line.

use super::{
    collector::{Collector, Tally},
    events, exim,
    postfix::Postfix,
    record::Place,
    syntax::Syslog,
};

/// Reads lines of any log.
pub(super) struct Parser<'a> {
    collector: Collector<'a>,
    postfix: Postfix,
}

impl<'a> Parser<'a> {
    pub(super) fn new(collector: Collector<'a>) -> Self {
        Self { collector, postfix: Postfix::default() }
    }

    /// Counts each line exactly once. `None` is a line that is too long.
    pub(super) fn line(&mut self, place: Place, line: Option<&str>) {
        self.collector.place = place;
        self.collector.line_bytes = line.map_or(0, str::len);
        if line.and_then(|line| self.parse(line)).is_none() {
            self.collector.unreadable();
        }
    }

    fn parse(&mut self, line: &str) -> Option<()> {
        let collector = &mut self.collector;
        if line.starts_with('{') {
            return events::parse(line, collector);
        }
        match (Syslog::of(line), exim::after_time(line)) {
            (Some(line), _) if line.program.contains('/') => self.postfix.parse(&line, collector),
            (Some(line), _) if line.program.starts_with("exim") => {
                exim::parse(exim::after_time(line.text).unwrap_or(line.text), collector)
            }
            (_, Some(text)) => exim::parse(text, collector),
            (None, None) if !line.is_empty() => None,
            (_, None) => {
                collector.unrelated();
                Some(())
            }
        }
    }

    pub(super) fn finish(self) -> Tally {
        self.collector.finish()
    }
}
