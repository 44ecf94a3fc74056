//! Finds out which program has written a log line, and passes the line to the parser for it.
//!
//! The parsing methods return `None` if they do not understand a line.

use std::collections::BTreeSet;

use super::{
    collector::{Collector, Tally},
    events, exim, journal,
    postfix::Postfix,
    record::LogPosition,
    syntax::Syslog,
};

/// The most Postfix instances that the report names. An instance is identified by the first part of
/// its syslog name, such as `postfix-out` in `postfix-out/smtp`.
const INSTANCES_MAX: usize = 20;

/// Reads lines of any log.
pub(super) struct Parser<'a> {
    collector: Collector<'a>,
    postfix: Postfix,
    /// The instances of Postfix whose lines count. If it is empty, all do.
    selected_instances: &'a [String],
    instances: BTreeSet<String>,
}

impl<'a> Parser<'a> {
    pub(super) fn new(collector: Collector<'a>, selected_instances: &'a [String]) -> Self {
        Self {
            collector,
            postfix: Postfix::default(),
            selected_instances,
            instances: BTreeSet::new(),
        }
    }

    /// Counts each line exactly once. `None` is a line that is too long.
    pub(super) fn line(&mut self, place: LogPosition, line: Option<&str>) {
        self.collector.place = place;
        self.collector.line_bytes = line.map_or(0, str::len);
        let parsed = line.and_then(|line| self.parse(line));
        if parsed.is_none() {
            self.collector.count_unreadable();
        }
    }

    /// Parses a line of text, or a JSON line from either the journal or the event log of ppswitch.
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
        if !self.selected_instances.is_empty()
            && !self.selected_instances.iter().any(|name| name == instance)
        {
            self.collector.count_unrelated();
            return Some(());
        }
        if line.program.ends_with("qmgr") && self.instances.len() < INSTANCES_MAX {
            self.instances.insert(instance.to_owned());
        }
        self.postfix.parse(line, &mut self.collector)
    }

    fn parse_text(&mut self, header: Option<Syslog<'_>>, line: &str) -> Option<()> {
        let collector = &mut self.collector;
        match (header, exim::strip_timestamp(line)) {
            // Postfix logs under names such as `postfix/smtpd`.
            (Some(line), _) if line.program.contains('/') => self.parse_postfix(&line),
            (Some(line), _) if line.program.starts_with("exim") => {
                exim::parse(exim::strip_timestamp(line.text).unwrap_or(line.text), collector)
            }
            // Exim's own log files have a timestamp but no syslog header.
            (_, Some(text)) => exim::parse(text, collector),
            (None, None) if !line.is_empty() => None,
            (_, None) => {
                collector.count_unrelated();
                Some(())
            }
        }
    }

    pub(super) fn finish(self) -> Tally {
        Tally { instances: self.instances, ..self.collector.finish() }
    }
}
