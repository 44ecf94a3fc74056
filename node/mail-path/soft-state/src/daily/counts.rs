//! Adds up the TLS sessions or DMARC results of the whole cluster, for the daily reports.
//!
//! Updates hold increments, because older versions add whatever they receive. Snapshots hold
//! totals. So that no event counts twice, the totals are kept for each run of a node, together with
//! the number of the last update that they may include.
//!
//! A [`Subject`] is the day, domain, host and result by which events are grouped.

use std::collections::{BTreeMap, HashMap};

use ppsw_proto::control as pb;

use super::Subject;

/// The most subjects that are kept, over all days. Events about further subjects are not counted.
pub(super) const SUBJECTS_MAX: usize = 100_000;

/// Stands for the process of counts that came without a stamp. Snapshots leave these out.
pub(super) const UNKNOWN_RUN: u64 = 0;

/// The random id of one process of a node.
type RunId = u64;

/// The number of events that each process has counted for one subject.
type TotalsByRun = BTreeMap<RunId, u32>;

#[derive(Debug, Default)]
pub(super) struct Counts {
    /// The totals of each subject, by process.
    totals: HashMap<Subject, TotalsByRun>,
    /// The number of the last update of each process.
    last_update_numbers: HashMap<RunId, u64>,
    /// The reports about this day and those before it have been sent.
    pub(super) last_reported_day: u64,
}

impl Counts {
    /// Adds increments, unless a snapshot has already brought them.
    pub(super) fn add(&mut self, stamp: Option<&pb::NewsStamp>, sessions: Vec<pb::TlsSessions>) {
        if sessions.is_empty() {
            return;
        }
        if let Some(stamp) = stamp {
            let is_new = self.record_stamp(stamp);
            if !is_new {
                return;
            }
        }
        let run = stamp.map_or(UNKNOWN_RUN, |stamp| stamp.run);
        self.update_totals(sessions, |totals, count| {
            let total = totals.entry(run).or_default();
            *total = total.saturating_add(count);
        });
    }

    /// Merges a snapshot of one process's totals. Totals only grow, so the larger value is kept.
    pub(super) fn merge(&mut self, stamp: &pb::NewsStamp, sessions: Vec<pb::TlsSessions>) {
        self.record_stamp(stamp);
        self.update_totals(sessions, |totals, count| {
            let total = totals.entry(stamp.run).or_default();
            let gain = count.saturating_sub(*total);
            *total += gain;
            // Before its upgrade, this node may have saved the same sessions without their process.
            totals.entry(UNKNOWN_RUN).and_modify(|total| *total = total.saturating_sub(gain));
        });
    }

    /// Records the number of a stamp. Returns whether it is new.
    fn record_stamp(&mut self, stamp: &pb::NewsStamp) -> bool {
        let last = self.last_update_numbers.entry(stamp.run).or_default();
        let is_new = stamp.number > *last;
        *last = stamp.number.max(*last);
        is_new
    }

    /// Calls `change` with the totals and the new count of each subject, unless its day has been
    /// reported or there is no room for it.
    fn update_totals(
        &mut self,
        sessions: Vec<pb::TlsSessions>,
        change: impl Fn(&mut TotalsByRun, u32),
    ) {
        for pb::TlsSessions { day, domain, host, dane, result, count } in sessions {
            let subject = Subject { day, domain, host, dane, result };
            let has_room = self.totals.len() < SUBJECTS_MAX || self.totals.contains_key(&subject);
            if day > self.last_reported_day && has_room {
                change(self.totals.entry(subject).or_default(), count);
            }
        }
    }

    /// Removes the counts of a day and of those before it, because they have been reported.
    pub(super) fn forget(&mut self, day: u64) {
        if day > self.last_reported_day {
            self.last_reported_day = day;
            self.totals.retain(|subject, _| subject.day > day);
            self.last_update_numbers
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
        let mut runs = BTreeMap::<RunId, Vec<_>>::new();
        for (subject, totals) in &self.totals {
            for (run, total) in totals {
                runs.entry(*run).or_default().push(to_proto((subject.clone(), *total)));
            }
        }
        runs.into_iter().map(|(run, sessions)| (self.last_stamp(run), sessions)).collect()
    }

    fn last_stamp(&self, run: RunId) -> pb::NewsStamp {
        let number = self.last_update_numbers.get(&run).copied().unwrap_or_default();
        pb::NewsStamp { run, number, ..Default::default() }
    }
}

pub(super) fn to_proto((subject, count): (Subject, u32)) -> pb::TlsSessions {
    let Subject { day, domain, host, dane, result } = subject;
    pb::TlsSessions { day, domain, host, dane, result, count }
}
