//! The scrub reads the whole log now and then, to find damage while other replicas are intact.
//!
//! It has its own thread, because it reads files and mostly sleeps. It checks the same things as
//! opening: header, every flush with its marker, and seal. In the last segment it stops at the last
//! synced flush. It repairs what this node can repair alone, and notes damaged entries, which the
//! groups get from other nodes.
//!
//! When a check fails, the segment is first read again, up to [`LOG_READ_TRIES`] times in all. Then
//! the fault is repaired or noted, and the check of the segment starts over. If neither is
//! possible, the log ends as damaged.
//!
//! Once a segment is released, the writer may reuse its file at any moment.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, PoisonError, mpsc},
    time::Duration,
};

use ppsw_base::{Clock, UnixMs};

use super::{
    Log, LogError,
    fault::ReadFault,
    patch::Patch,
    record::{
        ALIGN, FlushSummary, HEADER, Kind, MARKER_CHECK, RecordHeader, Stamp, correct_bit,
        damaged_entry, field, padded, parse, u32_at,
    },
    scrub_date::{Basis, ScrubDate},
    segment::{self, SEGMENT_HEADER},
    writer::Shared,
};
use crate::{
    env::DiskFile,
    limits::{
        LOG_READ_TRIES, LOG_RECORD_BYTES_MAX, SCRUB_BYTES_PER_SECOND, SCRUB_READ_BYTES,
        SCRUB_START_SPREAD,
    },
};

/// State of the scrub, for operators.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubStatus {
    /// Whether it is reading now.
    pub running: bool,
    /// When it last read the whole log, perhaps in an earlier process.
    pub completed: Option<UnixMs>,
}

/// State that the scrub and its callers share, behind the log's mutex.
#[derive(Default)]
pub(super) struct ScrubState {
    is_requested: bool,
    status: ScrubStatus,
}

impl ScrubState {
    /// Requests a scrub if `wanted` is true. Passing false does not cancel an earlier request.
    pub(super) fn want(&mut self, wanted: bool) {
        self.is_requested |= wanted;
    }
}

impl Log {
    /// Starts a thread that reads the whole log once in each `period`. Damage that cannot be
    /// repaired ends the log. The thread ends with the log. Call this once.
    ///
    /// # Errors
    /// `Disk` if the thread cannot be started.
    pub fn start_scrub(&self, clock: Arc<dyn Clock>, period: Duration) -> Result<(), LogError> {
        let shared = Arc::clone(&self.inner.shared);
        let scrub = Scrub { shared, clock, period, bytes_per_second: SCRUB_BYTES_PER_SECOND };
        std::thread::Builder::new()
            .name("ppsw-scrub".to_owned())
            .spawn(move || scrub.run())
            .map_err(|e| LogError::Disk(format!("starting the log's scrub: {e}")))?;
        Ok(())
    }

    /// Starts a scrub now, unless one is running. Needs [`Self::start_scrub`].
    pub fn scrub_now(&self) {
        self.inner.shared.lock().scrub.want(true);
        self.inner.shared.scrubs.notify_all();
    }

    /// State of the scrub.
    #[must_use]
    pub fn scrub_status(&self) -> ScrubStatus {
        self.inner.shared.lock().scrub.status
    }
}

/// State of the scrub thread.
pub(super) struct Scrub {
    pub(super) shared: Arc<Shared>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) period: Duration,
    pub(super) bytes_per_second: u64,
}

/// Reason why a scrub did not finish.
#[derive(Debug)]
pub(super) enum Stop {
    /// The log was closed or has failed.
    Ended,
    /// A segment contains invalid bytes, or cannot be read.
    Fault { generation: u64, offset: u64, fault: ReadFault },
}

/// A segment to check.
pub(super) struct ScrubTarget {
    file: Arc<dyn DiskFile>,
    stamp: Stamp,
    end: End,
    /// Offsets of entries that are known to be damaged, with the lengths of their payloads.
    damaged: BTreeMap<u64, usize>,
}

/// How the end of a segment's records is found.
enum End {
    /// The segment ends where the first record of the next one says, with a seal.
    Sealed { next: Arc<dyn DiskFile>, stamp: Stamp },
    /// The segment is being written and is synced up to this offset.
    Synced(u64),
}

impl Scrub {
    fn run(self) {
        let mut date = self.first_date();
        while self.wait_until_due(date) {
            if self.pass().is_err() {
                return;
            }
            let now = self.clock.now();
            date = ScrubDate { basis: Basis::Completed, at: now };
            self.store_date(date);
            // Written first, because a caller that sees the new status may end the process.
            self.report_completed(now);
        }
    }

    fn report_completed(&self, at: UnixMs) {
        self.shared.lock().scrub.status.completed = Some(at);
        metrics::gauge!("ppsw_log_scrub_completed_timestamp_seconds").set(at.0 as f64 / 1e3);
    }

    /// Returns the date from which the period counts. It is stored on disk: otherwise a node that
    /// restarts more than once in a period would never finish. A new log gets a random date, so
    /// that the nodes of a cluster scrub at different times.
    pub(super) fn first_date(&self) -> ScrubDate {
        let now = self.clock.now();
        let stored_date = ScrubDate::read(&*self.shared.disk, &self.shared.dir);
        // A date in the future is treated like a missing one. Counting from it would postpone the
        // next scrub by more than a period.
        let Some(stored_date) = stored_date.filter(|stored_date| stored_date.at <= now) else {
            let ago = self.period.mul_f64(rand::random());
            let at = UnixMs(now.0.saturating_sub(u64::try_from(ago.as_millis()).unwrap_or(now.0)));
            let date = ScrubDate { basis: Basis::Begun, at };
            self.store_date(date);
            return date;
        };
        if stored_date.basis == Basis::Completed {
            self.report_completed(stored_date.at);
        }
        stored_date
    }

    /// Stores the date. Failures are only logged: the next scrub comes too early or too late.
    fn store_date(&self, date: ScrubDate) {
        if let Err(error) = date.write(&*self.shared.disk, &self.shared.dir) {
            tracing::warn!(%error, "cannot record the time of the last scrub");
        }
    }

    /// When the next scrub begins. An overdue one is delayed, because a node that starts is busy.
    pub(super) fn due(&self, date: ScrubDate) -> UnixMs {
        let now = self.clock.now();
        let due = date.at.plus(self.period);
        let spread = SCRUB_START_SPREAD.min(self.period).mul_f64(rand::random());
        if due < now { now.plus(spread) } else { due }
    }

    /// Waits until a scrub is due or requested. Returns false if the log has ended.
    fn wait_until_due(&self, date: ScrubDate) -> bool {
        let max_wait = self.due(date).since(self.clock.now());
        let begun = self.clock.instant();
        loop {
            // Use the monotonic clock: the wall clock may jump.
            let waited = self.clock.instant().saturating_duration_since(begun);
            let left = max_wait.saturating_sub(waited);
            let mut state = self.shared.lock();
            if !state.is_open() {
                return false;
            }
            if left.is_zero() || state.scrub.is_requested {
                state.scrub.is_requested = false;
                return true;
            }
            let woken = self.shared.scrubs.wait_timeout(state, left);
            drop(woken.unwrap_or_else(PoisonError::into_inner));
        }
    }

    /// Reads the whole log.
    ///
    /// # Errors
    /// `Ended` if the log was closed or has failed, which includes damage beyond repair.
    pub(super) fn pass(&self) -> Result<(), Stop> {
        self.shared.lock().scrub.status.running = true;
        let mut next = 0;
        let done = loop {
            let Some(generation) = self.shared.lock().index.segment_from(next) else {
                break Ok(());
            };
            if let Err(stop) = self.scrub_segment(generation) {
                break Err(stop);
            }
            next = generation + 1;
        };
        self.shared.lock().scrub.status.running = false;
        done
    }

    /// Checks one segment. Skips it if it is released meanwhile.
    fn scrub_segment(&self, generation: u64) -> Result<(), Stop> {
        let mut tries = 1;
        let mut repaired = BTreeSet::new();
        while let Some(target) = self.target(generation)? {
            let Err(stop) = self.check(&target) else { return Ok(()) };
            // The fault may be in the head of the next segment, which the check reads too.
            let Stop::Fault { generation: faulty_generation, offset, fault } = stop else {
                return Err(stop);
            };
            // The file may have been released and reused while it was read.
            if self.target(generation)?.is_none() {
                return Ok(());
            }
            if tries < LOG_READ_TRIES {
                metrics::counter!("ppsw_log_read_retries_total").increment(1);
                tries += 1;
                self.sleep(fault.pause())?;
                continue;
            }
            // If the same place is damaged again, the disk does not keep what is written.
            let is_recurring = !repaired.insert((faulty_generation, offset));
            let can_continue = if is_recurring {
                false
            } else {
                self.repair_or_note(faulty_generation, offset, &fault)?
            };
            if !can_continue {
                self.shared.fail_as_damaged(&segment::name(faulty_generation), offset, fault);
                return Err(Stop::Ended);
            }
            tries = 1;
        }
        Ok(())
    }

    /// Repairs a record if this node can do that alone, or notes a damaged entry so that it is
    /// fetched from another node. Returns false if neither is possible.
    fn repair_or_note(
        &self,
        generation: u64,
        offset: u64,
        fault: &ReadFault,
    ) -> Result<bool, Stop> {
        // Only wrong bytes can be repaired. The other faults mean that the file is too short or
        // that the disk reports read errors.
        if !matches!(fault, ReadFault::Wrong(_)) {
            return Ok(false);
        }

        let state = self.shared.lock();
        // A segment that has been released meanwhile needs no repair.
        let Some(segment) = state.index.segment(generation) else { return Ok(true) };
        let entry = state.index.entry_at(generation, offset);
        let file = Arc::clone(&segment.file);
        let stamp = segment.stamp;
        drop(state);

        // The segment's header can be rebuilt from memory.
        if offset == 0 {
            let bytes = segment::header(stamp).to_vec();
            self.apply_patch(Patch { generation, offset, bytes })?;
            return Ok(true);
        }

        // The record's length field may be the damaged part, so read as much as any record can
        // occupy.
        let left = file.len().unwrap_or_default().saturating_sub(offset);
        let longest = padded(LOG_RECORD_BYTES_MAX);
        let mut bytes = vec![0; usize::try_from(left).unwrap_or(longest).min(longest)];
        if file.read_at(offset, &mut bytes).is_err() {
            return Ok(false);
        }
        // Larger damage can pass for a single flipped bit, and the risk grows with the length of
        // the record. Other nodes may have an exact copy of a long entry, so this tells
        // `correct_bit` not to search the payload of one.
        let is_last_copy = false;
        if let Some(record) = correct_bit(stamp, &mut bytes, is_last_copy) {
            bytes.truncate(padded(record.len));
            self.apply_patch(Patch { generation, offset, bytes })?;
            return Ok(true);
        }

        // Only entries can be fetched from other nodes; a vote, for example, is this node's own.
        // Later checks need the entry's length in order to skip it. The index in memory is the
        // reliable source, but it has forgotten entries that were purged or truncated. For those,
        // the damaged header has to do.
        let len = if let Some(entry) = entry {
            entry.payload_len
        } else if let Some(header) = damaged_entry(stamp, &bytes) {
            header.len
        } else {
            return Ok(false);
        };
        self.shared.lock().damaged.insert((generation, offset), len);
        Ok(true)
    }

    /// Queues a patch for the writer thread, and waits until it has been written.
    fn apply_patch(&self, patch: Patch) -> Result<(), Stop> {
        let (sender, receiver) = mpsc::channel();
        self.shared.repair(
            patch,
            Box::new(move |done| {
                // The receiver waits below.
                let _ = sender.send(done);
            }),
        );
        match receiver.recv() {
            Ok(Ok(())) => Ok(()),
            _ => Err(Stop::Ended),
        }
    }

    /// Returns a segment to check, unless it has been released.
    pub(super) fn target(&self, generation: u64) -> Result<Option<ScrubTarget>, Stop> {
        let state = self.shared.lock();
        if !state.is_open() {
            return Err(Stop::Ended);
        }
        let Some(segment) = state.index.segment(generation) else { return Ok(None) };
        let end = match state.index.segment(generation + 1) {
            Some(next) => End::Sealed { next: Arc::clone(&next.file), stamp: next.stamp },
            None => End::Synced(state.synced),
        };
        let damaged = state.damaged.range((generation, 0)..(generation + 1, 0));
        let damaged = damaged.map(|((_, offset), len)| (*offset, *len)).collect();
        Ok(Some(ScrubTarget {
            file: Arc::clone(&segment.file),
            stamp: segment.stamp,
            end,
            damaged,
        }))
    }

    /// Reads a segment once, up to its first fault.
    pub(super) fn check(&self, target: &ScrubTarget) -> Result<(), Stop> {
        let ScrubTarget { file, stamp, end, damaged } = target;
        let mut check = SegmentCheck::new(self, &**file, *stamp);
        check.check_header()?;
        match end {
            End::Synced(end) => check.check_flushes(*end, damaged),
            End::Sealed { next, stamp } => {
                // The next segment is checked later. Here only its head is needed, to find the end
                // of this one.
                let head = SegmentCheck::new(self, &**next, *stamp).head()?;
                // A head uses its field `index` for the offset at which the previous segment ends.
                let segment_end = head.index;
                check.check_flushes(segment_end, damaged)?;
                check.check_seal()
            }
        }
    }

    /// Sleeps. Returns an error if the log ends.
    fn sleep(&self, time: Duration) -> Result<(), Stop> {
        let state = self.shared.lock();
        let woken = self.shared.scrubs.wait_timeout_while(state, time, |state| state.is_open());
        let (state, _) = woken.unwrap_or_else(PoisonError::into_inner);
        if state.is_open() { Ok(()) } else { Err(Stop::Ended) }
    }

    /// Reads from the medium instead of the page cache, and does not fill the cache.
    fn read_uncached(&self, file: &dyn DiskFile, at: u64, buf: &mut [u8]) -> Result<(), ReadFault> {
        let len = buf.len() as u64;
        file.uncache(at, len);
        file.read_at(at, buf)?;
        file.uncache(at, len);
        metrics::counter!("ppsw_log_scrub_bytes_total").increment(len);
        Ok(())
    }

    /// Sleeps for as long as reading this many bytes may take.
    fn throttle(&self, bytes: usize) -> Result<(), Stop> {
        let rate = self.bytes_per_second.max(1) as f64;
        self.sleep(Duration::from_secs_f64(bytes as f64 / rate))
    }
}

/// Checks a segment record by record. Holds only a window of the file in memory.
struct SegmentCheck<'a> {
    scrub: &'a Scrub,
    file: &'a dyn DiskFile,
    stamp: Stamp,
    /// Offset of the next record.
    at: u64,
    /// Do not read beyond this offset.
    limit: u64,
    /// The part of the file that was read last.
    window: Vec<u8>,
    /// Offset of `window` in the file.
    window_offset: u64,
}

impl<'a> SegmentCheck<'a> {
    fn new(scrub: &'a Scrub, file: &'a dyn DiskFile, stamp: Stamp) -> Self {
        let at = SEGMENT_HEADER as u64;
        Self { scrub, file, stamp, at, limit: at, window: Vec::new(), window_offset: 0 }
    }

    fn check_header(&mut self) -> Result<(), Stop> {
        let mut bytes = [0; SEGMENT_HEADER];
        self.at = 0;
        self.read(&mut bytes)?;
        if bytes != segment::header(self.stamp) {
            return Err(self.invalid_data("the segment's header is not the one that was written"));
        }
        self.at = SEGMENT_HEADER as u64;
        Ok(())
    }

    /// Reads the segment's first record.
    fn head(&mut self) -> Result<RecordHeader, Stop> {
        self.limit = self.at + padded(0) as u64;
        let (parsed, _) = self.read_record()?;
        if parsed.kind == Kind::Head { Ok(parsed) } else { Err(self.invalid_data("it is no head")) }
    }

    /// Checks all flushes up to `end`, except for the entries that are known to be damaged.
    fn check_flushes(&mut self, end: u64, damaged: &BTreeMap<u64, usize>) -> Result<(), Stop> {
        self.limit = end;
        // The summary accumulates the values that the flush's marker must repeat. Flushes are
        // numbered from 0 in each segment.
        let mut flush = FlushSummary::new(0, self.at);
        let mut is_whole = true;
        while self.at < end {
            if let Some(len) = damaged.get(&self.at) {
                flush.count += 1;
                is_whole = false;
                self.at += padded(*len) as u64;
                continue;
            }

            let (parsed, bytes) = self.read_record()?;
            if parsed.kind != Kind::Commit {
                flush.add(bytes);
                self.at += padded(parsed.len) as u64;
                continue;
            }

            if !is_whole {
                // The marker's checksum includes the skipped records, so it cannot be verified.
                // Copying it from the marker makes that comparison pass, while the other fields,
                // such as the number of records, are still checked.
                flush.check = u32_at(bytes, MARKER_CHECK);
            }
            if !flush.matches(&parsed, bytes) {
                return Err(
                    self.invalid_data("the commit marker does not fit the records before it")
                );
            }
            self.at += padded(parsed.len) as u64;
            flush = FlushSummary::new(flush.number + 1, self.at);
            is_whole = true;
        }
        if flush.count == 0 {
            Ok(())
        } else {
            Err(self.invalid_data("the last flush has no commit marker"))
        }
    }

    /// Checks that a seal follows the last flush. A seal has no payload, and stores its own offset
    /// in the field `index`.
    fn check_seal(&mut self) -> Result<(), Stop> {
        self.limit = self.at + padded(0) as u64;
        let (parsed, _) = self.read_record()?;
        if parsed.kind == Kind::Seal && parsed.index == self.at {
            return Ok(());
        }
        Err(self.invalid_data("the segment's seal is damaged"))
    }

    /// The record at the current offset, with its bytes.
    fn read_record(&mut self) -> Result<(RecordHeader, &[u8]), Stop> {
        let len = u32_at(self.peek(HEADER)?, field::LEN) as usize;
        // A longer record is invalid, and `parse` reports that without the payload.
        let available = self.peek(padded(len.min(LOG_RECORD_BYTES_MAX + ALIGN)))?.len();
        let bytes = self.buffered(available);
        match parse(self.stamp, bytes) {
            Ok(parsed) => Ok((parsed, bytes)),
            Err(fault) => Err(self.invalid_data(&fault.to_string())),
        }
    }

    /// Reads at the current offset.
    fn read(&self, buf: &mut [u8]) -> Result<(), Stop> {
        self.scrub.read_uncached(self.file, self.at, buf).map_err(|fault| self.fault(fault))?;
        self.scrub.throttle(buf.len())
    }

    /// Returns `wanted` bytes at the current offset, or fewer if the limit comes first.
    fn peek(&mut self, wanted: usize) -> Result<&[u8], Stop> {
        let left = self.limit.saturating_sub(self.at);
        let wanted = wanted.min(usize::try_from(left).unwrap_or(usize::MAX));
        let window_end = self.window_offset + self.window.len() as u64;
        if self.at < self.window_offset || self.at + wanted as u64 > window_end {
            let len = (wanted.max(SCRUB_READ_BYTES) as u64).min(left);
            let mut window = std::mem::take(&mut self.window);
            window.resize(usize::try_from(len).unwrap_or(wanted), 0);
            self.read(&mut window)?;
            self.window = window;
            self.window_offset = self.at;
        }
        Ok(self.buffered(wanted))
    }

    /// Returns `len` bytes at the current offset, which must be in the window.
    fn buffered(&self, len: usize) -> &[u8] {
        let from = usize::try_from(self.at - self.window_offset).unwrap_or(usize::MAX);
        self.window.get(from..).and_then(|rest| rest.get(..len)).unwrap_or_default()
    }

    fn invalid_data(&self, what: &str) -> Stop {
        self.fault(ReadFault::Wrong(what.to_owned()))
    }

    const fn fault(&self, fault: ReadFault) -> Stop {
        Stop::Fault { generation: self.stamp.generation, offset: self.at, fault }
    }
}
