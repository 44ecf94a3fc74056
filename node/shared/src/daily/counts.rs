//! Adds up the daily counts of the whole cluster.
//!
//! Updates hold increments, because older versions add whatever they receive. Snapshots hold
//! totals. So that no event counts twice, the totals are kept for each *run* (a process of a node),
//! together with the number of the last update that they may include.

use std::collections::{BTreeMap, HashMap};

use ppsw_proto::control as pb;

use super::Subject;

/// The most subjects that are kept, over all days. Events about further subjects are not counted.
pub(super) const SUBJECTS_MAX: usize = 100_000;

/// Stands for the process of counts that came without a stamp. Snapshots leave these out.
pub(super) const UNKNOWN_RUN: u64 = 0;

#[derive(Debug, Default)]
pub(super) struct Counts {
    /// The totals of each subject, by process.
    totals: HashMap<Subject, BTreeMap<u64, u32>>,
    /// The number of the last update of each process.
    numbers: HashMap<u64, u64>,
    /// The reports about this day and those before it have been sent.
    pub(super) reported: u64,
}

impl Counts {
    /// Adds increments, unless a snapshot has already brought them.
    pub(super) fn add(&mut self, stamp: Option<&pb::NewsStamp>, sessions: Vec<pb::TlsSessions>) {
        if sessions.is_empty() || stamp.is_some_and(|stamp| !self.advance(stamp)) {
            return;
        }
        let run = stamp.map_or(UNKNOWN_RUN, |stamp| stamp.run);
        self.update(sessions, |totals, count| {
            let total = totals.entry(run).or_default();
            *total = total.saturating_add(count);
        });
    }

    /// Merges a snapshot of one process's totals. Totals only grow, so the larger value is kept.
    pub(super) fn merge(&mut self, stamp: &pb::NewsStamp, sessions: Vec<pb::TlsSessions>) {
        self.advance(stamp);
        self.update(sessions, |totals, count| {
            let total = totals.entry(stamp.run).or_default();
            let gain = count.saturating_sub(*total);
            *total += gain;
            // Before its upgrade, this node may have saved the same sessions without their process.
            totals.entry(UNKNOWN_RUN).and_modify(|total| *total = total.saturating_sub(gain));
        });
    }

    /// Records the number of a stamp. Returns whether it is new.
    fn advance(&mut self, stamp: &pb::NewsStamp) -> bool {
        let last = self.numbers.entry(stamp.run).or_default();
        let is_new = stamp.number > *last;
        *last = stamp.number.max(*last);
        is_new
    }

    /// Calls `change` with the totals and the new count of each subject, unless its day has been
    /// reported or there is no room for it.
    fn update(&mut self, all: Vec<pb::TlsSessions>, change: impl Fn(&mut BTreeMap<u64, u32>, u32)) {
        for pb::TlsSessions { day, domain, host, dane, result, count } in all {
            let subject = Subject { day, domain, host, dane, result };
            let has_room = self.totals.len() < SUBJECTS_MAX || self.totals.contains_key(&subject);
            if day > self.reported && has_room {
                change(self.totals.entry(subject).or_default(), count);
            }
        }
    }

    /// Removes the counts of a day and of those before it, because they have been reported.
    pub(super) fn forget(&mut self, day: u64) {
        if day > self.reported {
            self.reported = day;
            self.totals.retain(|subject, _| subject.day > day);
            self.numbers
                .retain(|run, _| self.totals.values().any(|by_run| by_run.contains_key(run)));
        }
    }

    /// Returns the sums of the days before this one, in the order of days and domains.
    pub(super) fn finished(&self, today: u64) -> Vec<(Subject, u32)> {
        let mut sums = Vec::new();
        for (subject, by_run) in self.totals.iter().filter(|(subject, _)| subject.day < today) {
            let sum = by_run.values().copied().fold(0, u32::saturating_add);
            sums.push((subject.clone(), sum));
        }
        sums.sort();
        sums
    }

    /// Returns the totals of each process, with the stamp of its last update.
    pub(super) fn by_run(&self) -> Vec<(pb::NewsStamp, Vec<pb::TlsSessions>)> {
        let mut runs = BTreeMap::<u64, Vec<_>>::new();
        for (subject, totals) in &self.totals {
            for (run, total) in totals {
                runs.entry(*run).or_default().push(to_proto((subject.clone(), *total)));
            }
        }
        runs.into_iter().map(|(run, sessions)| (self.last_stamp(run), sessions)).collect()
    }

    fn last_stamp(&self, run: u64) -> pb::NewsStamp {
        let number = self.numbers.get(&run).copied().unwrap_or_default();
        pb::NewsStamp { run, number, ..Default::default() }
    }
}

pub(super) fn to_proto((subject, count): (Subject, u32)) -> pb::TlsSessions {
    let Subject { day, domain, host, dane, result } = subject;
    pb::TlsSessions { day, domain, host, dane, result, count }
}
