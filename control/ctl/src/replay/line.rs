//! Finds out which program has written a line.

use std::collections::BTreeSet;

use super::{
    collector::{Collector, Tally},
    events, exim, journal,
    postfix::Postfix,
    record::Place,
    syntax::Syslog,
};

/// Instances of Postfix that the report names.
const INSTANCES_MAX: usize = 20;

/// Reads lines of any log.
pub(super) struct Parser<'a> {
    collector: Collector<'a>,
    postfix: Postfix,
    /// The instances of Postfix whose lines count. If it is empty, all do.
    selected: &'a [String],
    instances: BTreeSet<String>,
}

impl<'a> Parser<'a> {
    pub(super) fn new(collector: Collector<'a>, selected: &'a [String]) -> Self {
        Self { collector, postfix: Postfix::default(), selected, instances: BTreeSet::new() }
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
        if !line.starts_with('{') {
            return self.parse_text(Syslog::parse(line), line);
        }
        let Some(entry) = journal::Entry::parse(line) else {
            return events::parse(line, &mut self.collector);
        };
        let text = entry.text();
        let header = Syslog {
            host: &entry.host,
            program: &entry.program,
            process: entry.process(),
            text: &text,
        };
        self.parse_text(Some(header), &text)
    }

    fn parse_postfix(&mut self, line: &Syslog<'_>) -> Option<()> {
        let (instance, _) = line.program.split_once('/')?;
        if !self.selected.is_empty() && !self.selected.iter().any(|name| name == instance) {
            self.collector.unrelated();
            return Some(());
        }
        if line.program.ends_with("qmgr") && self.instances.len() < INSTANCES_MAX {
            self.instances.insert(instance.to_owned());
        }
        self.postfix.parse(line, &mut self.collector)
    }

    fn parse_text(&mut self, header: Option<Syslog<'_>>, line: &str) -> Option<()> {
        let collector = &mut self.collector;
        match (header, exim::after_time(line)) {
            (Some(line), _) if line.program.contains('/') => self.parse_postfix(&line),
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
        Tally { instances: self.instances, ..self.collector.finish() }
    }
}
